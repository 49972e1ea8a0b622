//! The identity in a certificate, and the credentials of a node with their PEM files.

use std::time::SystemTime;

use easy_ext::ext;
use raft_kv_types::error::Rejection;
use raft_kv_types::{ClusterId, NodeId, Role};
use x509_parser::oid_registry::OID_X509_SERIALNUMBER;
use x509_parser::prelude::{FromDer, X509Certificate};

use super::node_key::NodeKey;
use crate::limits::MAX_AUTH_NAME_BYTES;

/// Identity of a node. The value itself proves nothing: only a TLS handshake verifies it.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub struct Identity {
    /// The cluster that the node belongs to.
    pub cluster: ClusterId,
    /// The node's ID; for members this is the Raft ID.
    pub node: NodeId,
    /// The role, which determines the node's permissions.
    pub role: Role,
}

fn reject<T>(why: impl Into<String>) -> Result<T, Rejection> {
    Err(Rejection::CertificateRejected { why: why.into() })
}

impl Identity {
    /// Reads the identity from a leaf certificate issued by the cluster's CA. The format is strict:
    /// each field exactly once, no other fields in the subject, no alternative spelling, and not a
    /// CA certificate.
    ///
    /// # Errors
    /// [`Rejection::CertificateRejected`] naming the field.
    pub fn from_cert(cert_der: &[u8]) -> Result<Self, Rejection> {
        let Ok((rest, cert)) = X509Certificate::from_der(cert_der) else {
            return reject("it can't be read");
        };
        if !rest.is_empty() {
            return reject("it has bytes after its end");
        }
        if cert.is_ca() {
            return reject("it is a CA certificate, not a node's");
        }

        let subject = cert.subject();
        let exactly_one = |mut values: Vec<&str>, field: &str| match values.len() {
            1 => Ok(values.remove(0).to_owned()),
            _ => reject(format!("its subject does not have exactly one {field}")),
        };
        let text = |attribute: &x509_parser::x509::AttributeTypeAndValue<'_>| {
            attribute.as_str().unwrap_or("").to_owned()
        };

        let serials: Vec<String> = subject.iter_by_oid(&OID_X509_SERIALNUMBER).map(text).collect();
        let names: Vec<String> = subject.iter_common_name().map(text).collect();
        let units: Vec<String> = subject.iter_organizational_unit().map(text).collect();
        let organizations: Vec<String> = subject.iter_organization().map(text).collect();

        let name = exactly_one(names.iter().map(String::as_str).collect(), "CN")?;
        let role = exactly_one(units.iter().map(String::as_str).collect(), "OU")?;
        let cluster = exactly_one(organizations.iter().map(String::as_str).collect(), "O")?;

        let Some(role) = Role::parse(&role) else {
            return reject("its OU is not a known role");
        };
        // Every subject contains CN, OU and O. A client's CN is its name, so its ID needs a fourth
        // field, serialNumber.
        let (node, fields) = match role {
            Role::Client if name.is_empty() => {
                return reject("its CN, the client's name, is empty");
            }
            Role::Client => {
                let serial =
                    exactly_one(serials.iter().map(String::as_str).collect(), "serialNumber")?;
                (hex_id(&serial, "serialNumber, the client's ID,")?, 4)
            }
            Role::Manager | Role::Worker => (hex_id(&name, "CN, the node's ID,")?, 3),
        };

        if subject.iter_attributes().count() != fields {
            return reject("its subject has fields that are not allowed for its role");
        }
        let cluster = ClusterId(hex_id(&cluster, "O, the cluster's ID,")?);
        Ok(Self { cluster, node: NodeId(node), role })
    }
}

/// Returns the client's name from a leaf that [`Identity::from_cert`] accepts, or `None` for other
/// roles and certificates. The name is only for display; the cluster's record of the node
/// determines what the client may do.
pub fn client_name_of(cert_der: &[u8]) -> Option<String> {
    let identity = Identity::from_cert(cert_der).ok()?;
    let (_, cert) = X509Certificate::from_der(cert_der).ok()?;
    let name = cert.subject().iter_common_name().next()?.as_str().ok()?;
    (identity.role == Role::Client).then(|| name.to_owned())
}

/// Returns the common name from a certificate of any CA. Returns `None` unless there is exactly
/// one, and it is short enough to be a user name.
pub fn common_name_of(cert_der: &[u8]) -> Option<String> {
    let (_, cert) = X509Certificate::from_der(cert_der).ok()?;
    let mut names = cert.subject().iter_common_name();
    let name = names.next()?.as_str().ok()?;
    let is_valid = names.next().is_none() && (1..=MAX_AUTH_NAME_BYTES).contains(&name.len());
    is_valid.then(|| name.to_owned())
}

fn is_self_issued(cert_der: &[u8]) -> bool {
    X509Certificate::from_der(cert_der)
        .is_ok_and(|(_, cert)| cert.subject().as_raw() == cert.issuer().as_raw())
}

/// Parses a nonzero ID that is written as exactly 16 lowercase hexadecimal digits. `field` is used
/// in the error.
fn hex_id(text: &str, field: &str) -> Result<u64, Rejection> {
    let is_lowercase_hex = |c: char| c.is_ascii_digit() || ('a'..='f').contains(&c);
    match u64::from_str_radix(text, 16) {
        Ok(id) if id != 0 && text.len() == 16 && text.chars().all(is_lowercase_hex) => Ok(id),
        _ => reject(format!("its {field} is not a nonzero ID of 16 lowercase hexadecimal digits")),
    }
}

/// A node's certificate chain, private key and trusted roots, all in DER.
#[derive(Clone, PartialEq, Eq, Default)]
pub struct Credentials {
    /// The leaf, followed by intermediate and cross certificates up to the root. Roots are not
    /// included. The chain of a member ends with more leaves for the same key, which contain its
    /// addresses and host names.
    pub chain: Vec<Vec<u8>>,
    /// The private key of the leaf, PKCS #8.
    pub key: Vec<u8>,
    /// The certificates of the trusted CAs: one CA, or several during a rotation. Not all of these
    /// certificates are trusted; see [`signing_certificates`](Self::signing_certificates).
    pub roots: Vec<Vec<u8>>,
    /// Revoked CA keys. They must not be part of any chain. They are not stored in the files,
    /// because connected nodes learn them from the cluster.
    pub revoked_keys: Vec<raft_kv_types::KeyDigest>,
    /// Roots that have been replaced. A member accepts a certificate from such a root only if it is
    /// the newest certificate of its node. They are not stored in the files.
    pub replaced_roots: Vec<Vec<u8>>,
}

impl std::fmt::Debug for Credentials {
    /// Shows the identity, never the key.
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Credentials").field("identity", &self.identity()).finish_non_exhaustive()
    }
}

/// [`Credentials`] as three PEM files.
#[derive(Clone, PartialEq, Eq)]
pub struct PemFiles {
    /// The trusted roots.
    pub cacert: String,
    /// The certificate chain, leaf first.
    pub cert: String,
    /// The private key. Only its owner may read it.
    pub key: String,
}

impl Credentials {
    /// Creates the credentials of the node that owns `key`. The certificates are in DER.
    pub fn new(key: &NodeKey, chain: &[impl AsRef<[u8]>], roots: &[impl AsRef<[u8]>]) -> Self {
        let chain = chain.iter().map(|cert| cert.as_ref().to_vec()).collect();
        let roots = roots.iter().map(|root| root.as_ref().to_vec()).collect();
        Self { chain, key: key.der().to_vec(), roots, ..Self::default() }
    }

    /// Returns the identity in the leaf.
    ///
    /// # Errors
    /// [`Rejection::CertificateRejected`] if there is no leaf or it can't be read.
    pub fn identity(&self) -> Result<Identity, Rejection> {
        match self.chain.first() {
            Some(leaf) => Identity::from_cert(leaf),
            None => reject("there is no certificate"),
        }
    }

    /// The certificates in [`roots`](Self::roots) that this node trusts.
    ///
    /// `roots` lists each CA from its signing certificate up to its self-signed root. Only the first
    /// certificate of each CA is trusted, because a company's root also certifies the CAs of other
    /// clusters. A root is therefore trusted only if it signs the certificates of nodes itself.
    pub fn signing_certificates(&self) -> Vec<Vec<u8>> {
        let authorities = self.roots.split_inclusive(|cert| is_self_issued(cert));
        authorities.map(|certificates| certificates[0].clone()).collect()
    }

    /// Encodes the three PEM files.
    pub fn to_pem(&self) -> PemFiles {
        let blocks = |tag: &str, all: &[Vec<u8>]| -> String {
            let config = pem::EncodeConfig::new().set_line_ending(pem::LineEnding::LF);
            all.iter()
                .map(|der| pem::encode_config(&pem::Pem::new(tag, der.clone()), config))
                .collect()
        };
        PemFiles {
            cacert: blocks("CERTIFICATE", &self.roots),
            cert: blocks("CERTIFICATE", &self.chain),
            key: blocks("PRIVATE KEY", std::slice::from_ref(&self.key)),
        }
    }

    /// Reads the three files and checks that the key belongs to the leaf and that the leaf has a
    /// valid identity. Whether a trusted root issued the leaf is left to the peer.
    ///
    /// # Errors
    /// [`Rejection::CertificateRejected`] naming the file and the problem.
    pub fn from_pem(files: &PemFiles) -> Result<Self, Rejection> {
        let roots = certificates(&files.cacert, "cacert")?;
        let chain = certificates(&files.cert, "cert")?;

        // While the files are being replaced one by one, the key file contains both the new and the
        // previous key.
        let keys = pem::parse_many(&files.key).unwrap_or_default();
        let key = match keys.as_slice() {
            [new, old] if [new, old].iter().all(|key| key.tag() == "PRIVATE KEY") => {
                let matches_leaf = |key: &&pem::Pem| {
                    let chain = chain.clone();
                    let key = key.contents().to_vec();
                    Self { chain, key, ..Self::default() }.check().is_ok()
                };
                [new, old].into_iter().find(matches_leaf).unwrap_or(new).contents().to_vec()
            }
            _ => Self::key_from_pem(&files.key)?,
        };

        let credentials = Self { chain, key, roots, ..Self::default() };
        credentials.check()?;
        Ok(credentials)
    }

    /// Checks that the key belongs to the leaf and that the leaf has a valid identity.
    ///
    /// # Errors
    /// [`Rejection::CertificateRejected`] if not.
    pub fn check(&self) -> Result<Identity, Rejection> {
        let identity = self.identity()?;
        let key = super::NodeKey::from_der(&self.key)?;
        let (_, leaf) = X509Certificate::from_der(&self.chain[0]).expect("read just above");
        if leaf.public_key().raw != key.public() {
            return reject("the private key belongs to another certificate");
        }
        Ok(identity)
    }
}

#[ext(CredentialsExt)]
#[doc(hidden)]
pub impl Credentials {
    /// Splits [`chain`](Self::chain) into the node's leaf with its issuers, and the additional
    /// leaves that contain a member's addresses and host names. The second part may be empty.
    fn split_chain(&self) -> (&[Vec<u8>], &[Vec<u8>]) {
        let first_host_leaf =
            self.chain.iter().skip(1).position(|cert| Identity::from_cert(cert).is_ok());
        self.chain.split_at(first_host_leaf.map_or(self.chain.len(), |at| at + 1))
    }

    /// Checks that the leaf is valid at `now`. `renew` is the advice on getting a new certificate
    /// that goes into the error.
    ///
    /// # Errors
    /// [`Rejection::CertificateRejected`] with the date.
    fn check_date(&self, now: SystemTime, renew: &str) -> Result<(), Rejection> {
        let Some(leaf) = self.chain.first() else {
            return reject("there is no certificate in the file");
        };

        let (from, until) = super::certificate_validity(leaf)?;
        if now >= until {
            return reject(format!("it expired on {}; {renew}", super::moment(until).date()));
        }
        if now < from {
            let why = "this machine's clock is behind, or the issuer's clock was ahead; correct \
                       the clock, or";
            return reject(format!(
                "it is not valid before {}: {why} {renew}",
                super::moment(from).date()
            ));
        }
        Ok(())
    }

    /// Reads a PEM file with exactly one private key. Returns it as PKCS #8 in DER.
    ///
    /// # Errors
    /// [`Rejection::CertificateRejected`] if there is none or more than one.
    fn key_from_pem(text: &str) -> Result<Vec<u8>, Rejection> {
        match pem::parse_many(text).unwrap_or_default().as_slice() {
            [key] if key.tag() == "PRIVATE KEY" => Ok(key.contents().to_vec()),
            _ => reject("the key file must contain exactly one private key (PKCS #8 in PEM)"),
        }
    }
}

fn certificates(text: &str, file: &str) -> Result<Vec<Vec<u8>>, Rejection> {
    let blocks = pem::parse_many(text).unwrap_or_default();
    if blocks.is_empty() || blocks.iter().any(|block| block.tag() != "CERTIFICATE") {
        return reject(format!("the {file} file must contain only certificates in PEM"));
    }
    Ok(blocks.into_iter().map(pem::Pem::into_contents).collect())
}

#[cfg(test)]
mod tests {
    use rcgen::{CertificateParams, DistinguishedName, DnType, KeyPair};

    use super::*;

    /// The name is used as a user name, so it must be unambiguous.
    #[test]
    fn a_certificate_has_a_name_only_with_exactly_one_common_name() {
        let name_of = |names: &[&str]| {
            // The same attribute twice, because the builder keeps one value for each.
            let kinds = [DnType::CommonName, DnType::CustomDnType(vec![2, 5, 4, 3])];
            let mut params = CertificateParams::default();
            params.distinguished_name = DistinguishedName::new();
            for (kind, name) in kinds.into_iter().zip(names) {
                params.distinguished_name.push(kind, *name);
            }
            common_name_of(params.self_signed(&KeyPair::generate().unwrap()).unwrap().der())
        };

        assert_eq!(name_of(&["alice"]).as_deref(), Some("alice"));
        assert_eq!(name_of(&[]), None);
        assert_eq!(name_of(&["alice", "root"]), None);
        assert_eq!(name_of(&[&"a".repeat(MAX_AUTH_NAME_BYTES + 1)]), None);
    }
}
