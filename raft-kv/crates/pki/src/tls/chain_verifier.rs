//! Verifies certificate chains against the trusted roots.

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::{Arc, LazyLock};
use std::time::{Duration, SystemTime};

use parking_lot::Mutex;
use raft_kv_types::KeyDigest;
use raft_kv_types::Role;
use raft_kv_types::error::Rejection;
use rustls::client::WebPkiServerVerifier;
use rustls::client::danger::ServerCertVerifier;
use rustls::crypto::CryptoProvider;
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::server::WebPkiClientVerifier;
use rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use rustls::{CertificateError, RootCertStore};

use crate::crypto::{Credentials, RootDigest, Sha256Digest, TLS_NAME, certificate_validity};

/// Maximum number of client chains whose verification is remembered.
const MAX_VERIFIED_CHAINS: usize = 1 << 16;

/// Creates a [`Rejection::CertificateRejected`] with the reason `why`.
pub fn bad_certificate(why: impl Into<String>) -> Rejection {
    Rejection::CertificateRejected { why: why.into() }
}

/// The crypto provider of all TLS connections. It is always passed explicitly, because a process
/// may link several.
pub fn provider() -> Arc<CryptoProvider> {
    static PROVIDER: LazyLock<Arc<CryptoProvider>> =
        LazyLock::new(|| Arc::new(rustls::crypto::aws_lc_rs::default_provider()));
    PROVIDER.clone()
}

/// Implements the methods of a rustls certificate verifier that check handshake signatures.
#[macro_export]
macro_rules! verify_signatures {
    () => {
        fn verify_tls12_signature(
            &self,
            message: &[u8],
            cert: &rustls::pki_types::CertificateDer<'_>,
            signature: &rustls::DigitallySignedStruct,
        ) -> Result<rustls::client::danger::HandshakeSignatureValid, rustls::Error> {
            let algorithms = $crate::tls::provider().signature_verification_algorithms;
            rustls::crypto::verify_tls12_signature(message, cert, signature, &algorithms)
        }

        fn verify_tls13_signature(
            &self,
            message: &[u8],
            cert: &rustls::pki_types::CertificateDer<'_>,
            signature: &rustls::DigitallySignedStruct,
        ) -> Result<rustls::client::danger::HandshakeSignatureValid, rustls::Error> {
            let algorithms = $crate::tls::provider().signature_verification_algorithms;
            rustls::crypto::verify_tls13_signature(message, cert, signature, &algorithms)
        }

        fn supported_verify_schemes(&self) -> Vec<rustls::SignatureScheme> {
            $crate::tls::provider().signature_verification_algorithms.supported_schemes()
        }
    };
}

/// The side of a TLS connection that presents a certificate.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum TlsRole {
    /// The side that opened the connection.
    Client,
    /// The side that accepted the connection.
    Server,
}

/// Verifies certificate chains against the trusted roots.
pub struct ChainVerifier {
    clients: Arc<dyn ClientCertVerifier>,
    servers: Arc<WebPkiServerVerifier>,
    /// One verifier for each root. Empty if there is only one root.
    single: Vec<(RootDigest, Arc<dyn ClientCertVerifier>)>,
    revoked_keys: Vec<KeyDigest>,
    /// The digest of each verified client chain, and the period in which all its certificates are
    /// valid. Open connections are checked again whenever any node changes, which would otherwise
    /// cost one signature verification per connection.
    verified: Mutex<BTreeMap<KeyDigest, Range<SystemTime>>>,
}

impl std::fmt::Debug for ChainVerifier {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("ChainVerifier(..)")
    }
}

/// A verifier of client certificates and a verifier of server certificates.
pub type Verifiers = (Arc<dyn ClientCertVerifier>, Arc<WebPkiServerVerifier>);

/// Creates verifiers that trust exactly `roots`.
pub fn verifiers(roots: &Arc<RootCertStore>) -> Result<Verifiers, Rejection> {
    let clients = WebPkiClientVerifier::builder_with_provider(roots.clone(), provider())
        .allow_unauthenticated()
        .build()
        .map_err(|error| bad_certificate(error.to_string()))?;
    let servers = WebPkiServerVerifier::builder_with_provider(roots.clone(), provider())
        .build()
        .map_err(|error| bad_certificate(error.to_string()))?;
    Ok((clients, servers))
}

impl ChainVerifier {
    /// Creates a verifier for the roots and the revoked keys in `credentials`.
    pub fn new(credentials: &Credentials) -> Result<Self, Rejection> {
        // A signature from a replaced root is not enough: the certificate's key must also match the
        // node's record. That check happens after the handshake, as it does for all certificates.
        let trusted = credentials.signing_certificates();
        let roots = [&trusted[..], &credentials.replaced_roots].concat();
        let (clients, servers) = verifiers(&root_store(&roots)?)?;

        let mut single = Vec::new();
        if trusted.len() > 1 {
            for root in trusted.iter() {
                let (clients, _) = verifiers(&root_store(std::slice::from_ref(root))?)?;
                single.push((RootDigest::of(root), clients));
            }
        }

        Ok(Self {
            clients,
            servers,
            single,
            revoked_keys: credentials.revoked_keys.clone(),
            verified: Mutex::default(),
        })
    }

    /// Whether more than one CA is trusted, as during a rotation.
    pub fn trusts_several(&self) -> bool {
        !self.single.is_empty()
    }

    /// Removes the certificates of revoked keys from a chain. Such a key belongs to a root that was
    /// introduced and then withdrawn, but which still has a certificate signed by the trusted root.
    fn without_revoked<'a, 'b>(
        &self,
        others: &'a [CertificateDer<'b>],
    ) -> Cow<'a, [CertificateDer<'b>]> {
        if self.revoked_keys.is_empty() {
            return Cow::Borrowed(others);
        }
        let is_revoked = |cert: &CertificateDer<'_>| {
            crate::crypto::key_digest_of(cert).is_ok_and(|key| self.revoked_keys.contains(&key))
        };
        Cow::Owned(others.iter().filter(|cert| !is_revoked(cert)).cloned().collect())
    }

    /// Checks that a client's chain is valid now and leads to a trusted root.
    pub fn verify_client(
        &self,
        leaf: &CertificateDer<'_>,
        others: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<ClientCertVerified, rustls::Error> {
        let chain = || std::iter::once(&leaf[..]).chain(others.iter().map(|cert| &cert[..]));
        let digest = KeyDigest::of(&Vec::from_iter(chain().flat_map(|cert| KeyDigest::of(cert).0)));
        let time = SystemTime::UNIX_EPOCH + Duration::from_secs(now.as_secs());
        if self.verified.lock().get(&digest).is_some_and(|valid| valid.contains(&time)) {
            return Ok(ClientCertVerified::assertion());
        }

        let proof = self.clients.verify_client_cert(leaf, &self.without_revoked(others), now)?;
        let end =
            chain().map(|cert| certificate_validity(cert).map_or(time, |(_, until)| until)).min();

        let mut verified = self.verified.lock();
        if verified.len() >= MAX_VERIFIED_CHAINS {
            verified.clear();
        }
        verified.insert(digest, time..end.unwrap_or(time));
        Ok(proof)
    }

    pub(super) fn verify_server(
        &self,
        leaf: &CertificateDer<'_>,
        others: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<(), rustls::Error> {
        let name = ServerName::try_from(TLS_NAME).expect("a fixed name");
        self.servers
            .verify_server_cert(leaf, &self.without_revoked(others), &name, &[], now)
            .map(drop)
    }

    /// Repeats the verification of the handshake for an open connection. `role` is the peer's role, so
    /// it is [`TlsRole::Server`] if this node opened the connection.
    pub fn verify(
        &self,
        leaf: &CertificateDer<'_>,
        others: &[CertificateDer<'_>],
        now: UnixTime,
        role: TlsRole,
    ) -> Result<(), Rejection> {
        let verified = match role {
            TlsRole::Server => self.verify_server(leaf, others, now),
            TlsRole::Client => self.verify_client(leaf, others, now).map(drop),
        };
        verified.map_err(|error| bad_certificate(format!("it {}", certificate_error(&error))))
    }

    /// Returns the root that a chain leads to directly, without a certificate from another root in
    /// between.
    pub fn direct_root(&self, chain: &[CertificateDer<'_>]) -> Option<RootDigest> {
        let (leaf, others) = chain.split_first()?;
        let now = UnixTime::now();
        let found = self
            .single
            .iter()
            .rev()
            .find(|(_, clients)| clients.verify_client_cert(leaf, others, now).is_ok());
        found.map(|(root, _)| *root)
    }
}

/// Returns the trusted root to which the leaf of `credentials` leads directly, if there is one.
///
/// # Errors
/// [`Rejection::CertificateRejected`] if a root can't be read.
pub fn direct_root_of(credentials: &Credentials) -> Result<Option<RootDigest>, Rejection> {
    let chain = certificates(&credentials.chain);
    let Some((leaf, others)) = chain.split_first() else { return Ok(None) };
    for root in credentials.signing_certificates().iter().rev() {
        let (clients, _) = verifiers(&root_store(std::slice::from_ref(root))?)?;
        if clients.verify_client_cert(leaf, others, UnixTime::now()).is_ok() {
            return Ok(Some(RootDigest::of(root)));
        }
    }
    Ok(None)
}

/// The TLS roles in which a certificate chain must be accepted.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum ChainUsage {
    /// The chain must be valid for a client.
    Client,
    /// The chain must be valid for both a client and a server, as a member's chain is.
    ClientAndServer,
}

impl ChainUsage {
    /// Returns the usage that the certificate of a node with `role` must allow.
    pub fn of(role: Role) -> Self {
        if role.is_member() { Self::ClientAndServer } else { Self::Client }
    }
}

/// Checks whether a node with the trusted roots of `trusting` currently accepts `chain` (leaf
/// first) for `usage`.
///
/// # Errors
/// [`Rejection::CertificateRejected`] with the reason.
pub fn check_chain(
    trusting: &Credentials,
    chain: &[Vec<u8>],
    usage: ChainUsage,
) -> Result<(), Rejection> {
    let verifier = ChainVerifier::new(trusting)?;
    let chain = certificates(chain);
    let (leaf, others) =
        chain.split_first().ok_or_else(|| bad_certificate("there is no certificate"))?;

    let now = UnixTime::now();
    verifier.verify(leaf, others, now, TlsRole::Client)?;
    match usage {
        ChainUsage::Client => Ok(()),
        ChainUsage::ClientAndServer => verifier.verify(leaf, others, now, TlsRole::Server),
    }
}

/// Converts DER certificates to the type that rustls uses.
pub fn certificates(all: &[Vec<u8>]) -> Vec<CertificateDer<'static>> {
    all.iter().cloned().map(CertificateDer::from).collect()
}

/// Parses DER roots. Fails if there is none, or if any of them is unreadable.
pub fn root_store(roots: &[Vec<u8>]) -> Result<Arc<RootCertStore>, Rejection> {
    let mut store = RootCertStore::empty();
    for root in certificates(roots) {
        store.add(root).map_err(|_| bad_certificate("a trusted root can't be read"))?;
    }
    if store.is_empty() {
        return Err(bad_certificate("there is no trusted root"));
    }
    Ok(Arc::new(store))
}

/// Describes why a certificate is invalid. The text completes "the certificate …".
pub fn certificate_error(error: &rustls::Error) -> String {
    use CertificateError::*;
    let rustls::Error::InvalidCertificate(kind) = error else {
        return format!("can't be verified ({error})");
    };
    match kind {
        Expired | ExpiredContext { .. } => "has expired, or this machine's clock is wrong".into(),
        NotValidYet | NotValidYetContext { .. } => {
            "is not valid yet, or this machine's clock is wrong".into()
        }
        // A custom root can have the same name as the previous root, but a different key.
        UnknownIssuer | BadSignature => {
            "is signed by an untrusted root: it belongs to another cluster, or \
                                         the cluster's root was replaced"
                .into()
        }
        other => format!("is not valid ({other})"),
    }
}
