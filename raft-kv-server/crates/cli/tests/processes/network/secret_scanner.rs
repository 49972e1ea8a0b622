//! Searches bytes for secrets in every encoding in which they could appear.

use base64::Engine;
use base64::engine::general_purpose::{STANDARD_NO_PAD, URL_SAFE_NO_PAD};

/// The minimum length of a secret in bytes. Shorter ones would be found by chance.
const MIN_SECRET_BYTES: usize = 12;

/// The secrets to search for, with their names.
#[derive(Clone, Default)]
pub struct Secrets(Vec<(String, Vec<u8>)>);

impl Secrets {
    /// Adds a secret. Of a long one, only its beginning and its end are searched for, because it
    /// may be split over packets.
    pub fn add(&mut self, what: impl Into<String>, secret: impl AsRef<[u8]>) {
        let (what, secret) = (what.into(), secret.as_ref());
        assert!(secret.len() >= MIN_SECRET_BYTES, "{what} is too short for a search");
        let long = secret.len().min(32);
        for part in [&secret[..long], &secret[secret.len() - long..]] {
            if !self.0.iter().any(|(_, known)| known == part) {
                self.0.push((what.clone(), part.to_vec()));
            }
        }
    }

    /// Adds the private scalar of a key in PKCS #8 format.
    pub fn add_key(&mut self, what: impl Into<String>, der: &[u8]) {
        self.add(what, private_scalar(der));
    }

    /// Adds the secret part of a join token, as text and as bytes.
    pub fn add_token(&mut self, what: &str, token: &str) {
        let secret = token.rsplit('-').next().expect("one part at least");
        self.add(format!("{what} (text)"), &secret[..32]);
        self.add(format!("{what} (bytes)"), &from_base32(secret)[..20]);
    }

    /// The secrets whose names match `keep`.
    pub fn only(&self, keep: impl Fn(&str) -> bool) -> Self {
        Self(self.0.iter().filter(|(what, _)| keep(what)).cloned().collect())
    }

    pub fn len(&self) -> usize {
        self.0.len()
    }

    pub fn iter(&self) -> impl Iterator<Item = (&str, &[u8])> {
        self.0.iter().map(|(what, secret)| (what.as_str(), secret.as_slice()))
    }

    /// Creates a scanner for these secrets.
    pub fn scanner(&self) -> Scanner {
        let mut scanner = Scanner { needles: Vec::new(), by_prefix: vec![Vec::new(); 65_536] };
        for (what, secret) in &self.0 {
            for (form, needle) in encodings(secret) {
                let begins = usize::from(needle[0]) << 8 | usize::from(needle[1]);
                scanner.by_prefix[begins].push(scanner.needles.len());
                scanner.needles.push((format!("{what}, {form}"), needle));
            }
        }
        scanner
    }
}

/// The private scalar of a P-256 key in PKCS #8 format: 32 bytes after a fixed prefix.
pub fn private_scalar(der: &[u8]) -> Vec<u8> {
    let at =
        der.windows(5).position(|part| part == [0x02, 0x01, 0x01, 0x04, 0x20]).expect("an EC key");
    der[at + 5..at + 37].to_vec()
}

fn from_base32(text: &str) -> Vec<u8> {
    data_encoding::BASE32_NOPAD_NOCASE.decode(text.as_bytes()).expect("base32")
}

/// A secret in every encoding in which it could be written.
pub fn encodings(secret: &[u8]) -> Vec<(&'static str, Vec<u8>)> {
    let hex: String = secret.iter().map(|byte| format!("{byte:02x}")).collect();
    let listed: Vec<String> = secret.iter().map(u8::to_string).collect();
    let mut all = vec![
        ("as it is", secret.to_vec()),
        ("in HEX", hex.to_uppercase().into_bytes()),
        ("in hex", hex.into_bytes()),
        // The format in which `Debug` prints bytes.
        ("as a list", listed.join(", ").into_bytes()),
    ];

    for (shift, unclear) in [(0, 0), (1, 2), (2, 3)] {
        // The offset of the secret within a base64 group is not known. Characters that also depend
        // on the neighboring bytes are left out.
        let moved = [&vec![0; shift][..], secret].concat();
        let whole = &moved[..moved.len() / 3 * 3];
        all.push(("in base64", STANDARD_NO_PAD.encode(whole).as_bytes()[unclear..].to_vec()));
        all.push((
            "in base64 for URLs",
            URL_SAFE_NO_PAD.encode(whole).as_bytes()[unclear..].to_vec(),
        ));
    }
    all
}

pub struct Scanner {
    needles: Vec<(String, Vec<u8>)>,
    /// The indexes of all needles, by their first two bytes.
    by_prefix: Vec<Vec<usize>>,
}

impl Scanner {
    /// The name of a secret that `bytes` contains.
    pub fn find(&self, bytes: &[u8]) -> Option<&str> {
        for at in 0..bytes.len().saturating_sub(1) {
            let begins = usize::from(bytes[at]) << 8 | usize::from(bytes[at + 1]);
            let needle = self.by_prefix[begins]
                .iter()
                .find(|needle| bytes[at..].starts_with(&self.needles[**needle].1));
            if let Some(needle) = needle {
                return Some(&self.needles[*needle].0);
            }
        }
        None
    }
}
