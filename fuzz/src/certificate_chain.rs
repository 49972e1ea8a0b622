//! Certificate chains and certificate requests from untrusted peers.
//!
//! The chains consist of real certificates in any order, some of them damaged. A certificate may be
//! accepted only if it was signed by a trusted root, or by a root that a trusted root has
//! cross-signed.

use std::sync::LazyLock;
use std::time::{Duration, SystemTime};

use arbitrary::{Result, Unstructured};
use bytes::Bytes;
use raft_kv_pki::tls::{ChainUsage, check_chain, direct_root_of};
use raft_kv_pki::{self as pki, Credentials, Identity, NodeKey, RootKey, Sha256Digest, Subject};
use raft_kv_sim::stream;
use raft_kv_types::{ClusterId, KeyDigest, NodeId, Role, RootDigest};

use crate::choices::noise;

const DAY: Duration = Duration::from_secs(24 * 3600);
/// The positions of certificates in [`TestCertificates::all`].
const OLD_LEAF: usize = 0;
const NEW_LEAF: usize = 1;
const CROSS: usize = 2;
const CLIENT_LEAF: usize = 3;

/// Two roots, the new one cross-signed by the old one, and the certificates that they have issued.
/// They are created once per process, because certificates expire.
struct TestCertificates {
    old: Vec<u8>,
    new: Vec<u8>,
    new_key: KeyDigest,
    all: Vec<Vec<u8>>,
    public: Vec<u8>,
    request: Vec<u8>,
}

static CERTIFICATES: LazyLock<TestCertificates> = LazyLock::new(|| {
    let now = SystemTime::now();
    let [old, new, foreign] = [0; 3].map(|_| RootKey::generate(ClusterId(7), now));
    let key = NodeKey::generate();

    let leaf = |root: &RootKey, node: u64, role: Role, at: SystemTime| {
        let name = "c".to_owned();
        let subject =
            Subject { cluster: ClusterId(7), node: NodeId(node), name, role, hosts: vec![] };
        pki::issue(root, &subject, &key.public(), at, DAY, &mut stream(node, "serials"))
            .expect("the certificate is valid")
    };

    let cross = old.cross_sign(new.cert_der(), now, DAY).expect("the certificate is valid");
    let all = vec![
        leaf(&old, 1, Role::Manager, now),
        leaf(&new, 2, Role::Manager, now),
        cross,
        leaf(&old, 3, Role::Client, now),
        leaf(&old, 4, Role::Manager, now - 3 * DAY),
        leaf(&foreign, 5, Role::Manager, now),
        old.cert_der().to_vec(),
        new.cert_der().to_vec(),
        foreign.cert_der().to_vec(),
    ];

    TestCertificates {
        new_key: pki::key_digest_of(new.cert_der()).expect("the certificate is valid"),
        old: old.cert_der().to_vec(),
        new: new.cert_der().to_vec(),
        all,
        public: key.public(),
        request: key.request(),
    }
});

/// Changes some bytes, or none.
fn damaged(u: &mut Unstructured, bytes: &[u8]) -> Result<Vec<u8>> {
    let mut bytes = bytes.to_vec();
    if u.ratio(1, 4)? {
        for _ in 0..u.int_in_range(1..=3)? {
            let at = u.int_in_range(0..=bytes.len() - 1)?;
            bytes[at] = u.arbitrary()?;
        }
    }
    Ok(bytes)
}

fn check_random_chain(u: &mut Unstructured) -> Result<()> {
    let test_certificates = &*CERTIFICATES;
    let (old, new) = *u.choose(&[(true, false), (false, true), (true, true)])?;
    let revoked_keys =
        if !new && u.arbitrary()? { vec![test_certificates.new_key] } else { vec![] };

    let roots = [(old, &test_certificates.old), (new, &test_certificates.new)];
    let roots: Vec<Vec<u8>> =
        roots.iter().filter(|(held, _)| *held).map(|(_, root)| root.to_vec()).collect();

    let positions =
        (0..u.int_in_range(0..=4)?).map(|_| u.int_in_range(0..=test_certificates.all.len() - 1));
    let positions = positions.collect::<Result<Vec<_>>>()?;
    let chain = positions
        .iter()
        .map(|at| damaged(u, &test_certificates.all[*at]))
        .collect::<Result<Vec<_>>>()?;

    let credentials =
        Credentials { revoked_keys: revoked_keys.clone(), roots, ..Credentials::default() };
    let server = u.arbitrary()?;
    let usage = if server { ChainUsage::ClientAndServer } else { ChainUsage::Client };
    let accepted = check_chain(&credentials, &chain, usage);

    let by_cross = old && revoked_keys.is_empty() && positions.contains(&CROSS);
    let first = positions.first().copied().unwrap_or(usize::MAX);
    let is_valid = match first {
        OLD_LEAF => old,
        NEW_LEAF => new || by_cross,
        // A client's certificate is not valid for a server.
        CLIENT_LEAF => old && !server,
        _ => false,
    };
    assert!(
        accepted.is_err() || is_valid,
        "{positions:?} accepted with old {old}, new {new}, distrusted \
                                    {revoked_keys:?}"
    );

    // Conversely, an undamaged chain without extra certificates must be accepted.
    let is_intact =
        positions.iter().zip(&chain).all(|(at, given)| *given == test_certificates.all[*at]);
    let short = positions.len() == 1 || positions == [NEW_LEAF, CROSS];
    assert!(
        accepted.is_ok() || !(is_valid && is_intact && short),
        "{positions:?} rejected: {accepted:?}"
    );

    if let (Ok(()), Some(leaf)) = (&accepted, chain.first()) {
        let right =
            Identity::from_cert(&test_certificates.all[first]).expect("the certificate is valid");
        assert_eq!(
            Identity::from_cert(leaf),
            Ok(right),
            "the name of another certificate was accepted"
        );
    }

    let pinned = pki::pinned_root(
        chain.iter().map(|cert| &cert[..]),
        &RootDigest::of(&test_certificates.old),
    );
    assert!(
        pinned.is_none_or(|root| root == test_certificates.old),
        "a root other than the pinned one was accepted"
    );

    let _ = direct_root_of(&Credentials { chain, ..credentials });
    Ok(())
}

fn check_random_request(u: &mut Unstructured) -> Result<()> {
    let request = damaged(u, &CERTIFICATES.request)?;
    if let Ok(key) = pki::request_public_key(&request) {
        assert_eq!(key, CERTIFICATES.public, "a key was accepted without a proof of possession");
    }
    Ok(())
}

/// Parses a custom CA that an operator provides.
fn parse_custom_root(bytes: &[u8]) {
    let _ = pki::split_certificates(&Bytes::copy_from_slice(bytes));
    let Ok(text) = std::str::from_utf8(bytes) else { return };
    let (cert, key) = text.split_once('\0').unwrap_or((text, ""));
    if let Ok(own) = pki::custom_root_from_pem(cert, Some(key).filter(|key| !key.is_empty()), None)
    {
        let _ = pki::check_custom_root(&own, SystemTime::UNIX_EPOCH + 20_000 * DAY);
    }
}

/// The fuzz target. The first choice selects the kind of input.
pub fn certificate_chain(bytes: &[u8]) {
    let u = &mut Unstructured::new(bytes);
    let _ = match u.int_in_range(0..=7) {
        Ok(0) => check_random_request(u),
        Ok(1) => {
            parse_custom_root(&bytes[1..]);
            Ok(())
        }
        _ => check_random_chain(u),
    };
}

/// Random choices, and a root in PEM.
pub fn seeds() -> Vec<Vec<u8>> {
    let leaf = include_bytes!("leaf.der").to_vec();
    let pem = Credentials { chain: vec![leaf], ..Credentials::default() }.to_pem().cert;
    [noise(8, 40), vec![[&[1][..], pem.as_bytes()].concat()]].concat()
}
