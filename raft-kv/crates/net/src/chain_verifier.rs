//! Verifies certificate chains against the trusted roots, and holds a node's credentials in the
//! form that rustls uses.

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::{Arc, LazyLock};
use std::time::{Duration, SystemTime};

use parking_lot::Mutex;
use raft_kv_types::KeyDigest;
use raft_kv_types::error::Rejection;
use rustls::client::WebPkiServerVerifier;
use rustls::client::danger::ServerCertVerifier;
use rustls::crypto::CryptoProvider;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, PrivatePkcs8KeyDer, ServerName, UnixTime};
use rustls::server::WebPkiClientVerifier;
use rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use rustls::sign::CertifiedKey;
use rustls::{CertificateError, RootCertStore};

use crate::pki::{
    Credentials, Identity, RootDigest, Sha256Digest, TLS_NAME, certificate_validity,
    has_alternative_name, has_ip_address,
};

/// Maximum number of client chains whose verification is remembered.
const MAX_VERIFIED_CHAINS: usize = 1 << 16;

pub(crate) fn bad(why: impl Into<String>) -> Rejection {
    Rejection::CertificateRejected { why: why.into() }
}

/// The crypto provider of all TLS connections. It is always passed explicitly, because a process
/// may link several.
pub(crate) fn provider() -> Arc<CryptoProvider> {
    static PROVIDER: LazyLock<Arc<CryptoProvider>> =
        LazyLock::new(|| Arc::new(rustls::crypto::aws_lc_rs::default_provider()));
    PROVIDER.clone()
}

/// The methods of a certificate verifier that check signatures.
macro_rules! verify_signatures {
    () => {
        fn verify_tls12_signature(
            &self,
            message: &[u8],
            cert: &rustls::pki_types::CertificateDer<'_>,
            signature: &rustls::DigitallySignedStruct,
        ) -> Result<rustls::client::danger::HandshakeSignatureValid, rustls::Error> {
            let algorithms = $crate::chain_verifier::provider().signature_verification_algorithms;
            rustls::crypto::verify_tls12_signature(message, cert, signature, &algorithms)
        }

        fn verify_tls13_signature(
            &self,
            message: &[u8],
            cert: &rustls::pki_types::CertificateDer<'_>,
            signature: &rustls::DigitallySignedStruct,
        ) -> Result<rustls::client::danger::HandshakeSignatureValid, rustls::Error> {
            let algorithms = $crate::chain_verifier::provider().signature_verification_algorithms;
            rustls::crypto::verify_tls13_signature(message, cert, signature, &algorithms)
        }

        fn supported_verify_schemes(&self) -> Vec<rustls::SignatureScheme> {
            $crate::chain_verifier::provider().signature_verification_algorithms.supported_schemes()
        }
    };
}
pub(crate) use verify_signatures;

/// A node's credentials in the form that rustls uses.
pub(crate) struct TlsCredentials {
    pub(crate) credentials: Credentials,
    pub(crate) identity: Identity,
    pub(crate) verifier: Arc<ChainVerifier>,
    pub(crate) key: Arc<CertifiedKey>,
    /// The same key with other leaves, which contain the addresses and the host names of this
    /// member.
    host_keys: Vec<Arc<CertifiedKey>>,
    /// The same key with the roots appended to the chain. A joining node knows only the digest of a
    /// root.
    pub(crate) key_for_joiners: Arc<CertifiedKey>,
}

impl TlsCredentials {
    pub(crate) fn new(credentials: Credentials) -> Result<Self, Rejection> {
        let identity = credentials.check()?;
        let verifier = Arc::new(ChainVerifier::new(&credentials)?);
        let key = PrivateKeyDer::Pkcs8(PrivatePkcs8KeyDer::from(credentials.key.clone()));
        let key = provider().key_provider.load_private_key(key).map_err(|e| bad(e.to_string()))?;
        let (own, hosts) = credentials.split_chain();
        let chain = certificates(own);
        let hosts = certificates(hosts);
        let with_host = |leaf| {
            let chain = std::iter::once(leaf).chain(chain.iter().skip(1).cloned()).collect();
            Arc::new(CertifiedKey::new(chain, key.clone()))
        };
        let host_keys = hosts.into_iter().map(with_host).collect();
        let mut with_roots = chain.clone();
        with_roots.extend(certificates(&credentials.signing_certificates()));
        Ok(Self {
            identity,
            verifier,
            key: Arc::new(CertifiedKey::new(chain, key.clone())),
            host_keys,
            key_for_joiners: Arc::new(CertifiedKey::new(with_roots, key)),
            credentials,
        })
    }

    /// The certificate for a client that checks host names. `name` is the name that it asks for;
    /// `None` if it connects to an address. Others see no host names.
    pub(crate) fn key_for_host(
        &self,
        name: Option<&str>,
        hides_addresses: bool,
    ) -> Arc<CertifiedKey> {
        let has_name = |key: &&Arc<CertifiedKey>| {
            let leaf = key.cert.first();
            name.is_none_or(|name| leaf.is_some_and(|leaf| has_alternative_name(leaf, name)))
        };
        // Every certificate contains the name that the cluster's own nodes ask for.
        let is_for_hosts = name.map_or(!hides_addresses, |name| name != TLS_NAME);
        let mut hosts = self.host_keys.iter().filter(|_| is_for_hosts);
        let is_hidden = |key: &&Arc<CertifiedKey>| {
            hides_addresses && key.cert.first().is_some_and(|leaf| has_ip_address(leaf))
        };
        hosts.find(|key| has_name(key) && !is_hidden(key)).unwrap_or(&self.key).clone()
    }
}

/// Verifies certificate chains against the trusted roots.
pub(crate) struct ChainVerifier {
    clients: Arc<dyn ClientCertVerifier>,
    servers: Arc<WebPkiServerVerifier>,
    /// One verifier for each root. Empty if there is only one root.
    single: Vec<(RootDigest, Arc<dyn ClientCertVerifier>)>,
    revoked_keys: Vec<KeyDigest>,
    /// The digests of verified client chains, and when all their certificates are valid. Open
    /// connections are checked again at each change of any node, which would otherwise cost a
    /// signature each.
    verified: Mutex<BTreeMap<KeyDigest, Range<SystemTime>>>,
}

impl std::fmt::Debug for ChainVerifier {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("ChainVerifier(..)")
    }
}

pub(crate) type Verifiers = (Arc<dyn ClientCertVerifier>, Arc<WebPkiServerVerifier>);

pub(crate) fn verifiers(roots: &Arc<RootCertStore>) -> Result<Verifiers, Rejection> {
    let clients = WebPkiClientVerifier::builder_with_provider(roots.clone(), provider())
        .allow_unauthenticated()
        .build()
        .map_err(|error| bad(error.to_string()))?;
    let servers = WebPkiServerVerifier::builder_with_provider(roots.clone(), provider())
        .build()
        .map_err(|error| bad(error.to_string()))?;
    Ok((clients, servers))
}

impl ChainVerifier {
    pub(crate) fn new(credentials: &Credentials) -> Result<Self, Rejection> {
        // Replaced roots are not trusted: a certificate must also have the key in its node's
        // record. That is compared after the handshake, as for all certificates.
        let trusted = credentials.signing_certificates();
        let roots = [&trusted[..], &credentials.replaced_roots].concat();
        let (clients, servers) = verifiers(&root_store(&roots)?)?;
        let mut single = Vec::new();
        for root in trusted.iter().filter(|_| trusted.len() > 1) {
            let (clients, _) = verifiers(&root_store(std::slice::from_ref(root))?)?;
            single.push((RootDigest::of(root), clients));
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
    pub(crate) fn trusts_several(&self) -> bool {
        !self.single.is_empty()
    }

    /// Removes certificates of revoked keys from a chain. A root with such a key was introduced and
    /// then withdrawn, but it still has a certificate signed by the trusted root.
    fn without_revoked<'a, 'b>(
        &self,
        others: &'a [CertificateDer<'b>],
    ) -> Cow<'a, [CertificateDer<'b>]> {
        if self.revoked_keys.is_empty() {
            return Cow::Borrowed(others);
        }
        let is_revoked = |cert: &CertificateDer<'_>| {
            crate::pki::key_digest_of(cert).is_ok_and(|key| self.revoked_keys.contains(&key))
        };
        Cow::Owned(others.iter().filter(|cert| !is_revoked(cert)).cloned().collect())
    }

    /// Checks that a client's chain is valid now and leads to a trusted root.
    pub(crate) fn verify_client(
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

    pub(crate) fn verify_server(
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

    /// Repeats the verification of the handshake for an open connection. `server` is true if this
    /// node opened it.
    pub(crate) fn verify(
        &self,
        leaf: &CertificateDer<'_>,
        others: &[CertificateDer<'_>],
        now: UnixTime,
        server: bool,
    ) -> Result<(), Rejection> {
        let verified = if server {
            self.verify_server(leaf, others, now)
        } else {
            self.verify_client(leaf, others, now).map(drop)
        };
        verified.map_err(|error| bad(format!("it {}", certificate_error(&error))))
    }

    /// Returns the root that a chain leads to directly, without a certificate from another root in
    /// between.
    pub(crate) fn direct_root(&self, chain: &[CertificateDer<'_>]) -> Option<RootDigest> {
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

/// Returns the trusted root of `credentials` that their own leaf leads to directly, if any.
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

/// Checks whether a node with the trusted roots of `trusting` accepts `chain` (leaf first) now: as
/// a client certificate and, if `server` is true, also as a server certificate.
///
/// # Errors
/// [`Rejection::CertificateRejected`] with the reason.
pub fn check_chain(
    trusting: &Credentials,
    chain: &[Vec<u8>],
    server: bool,
) -> Result<(), Rejection> {
    let verifier = ChainVerifier::new(trusting)?;
    let chain = certificates(chain);
    let (leaf, others) = chain.split_first().ok_or_else(|| bad("there is no certificate"))?;
    let now = UnixTime::now();
    verifier.verify(leaf, others, now, false)?;
    if server { verifier.verify(leaf, others, now, true) } else { Ok(()) }
}

pub(crate) fn certificates(all: &[Vec<u8>]) -> Vec<CertificateDer<'static>> {
    all.iter().cloned().map(CertificateDer::from).collect()
}

pub(crate) fn root_store(roots: &[Vec<u8>]) -> Result<Arc<RootCertStore>, Rejection> {
    let mut store = RootCertStore::empty();
    for root in certificates(roots) {
        store.add(root).map_err(|_| bad("a trusted root can't be read"))?;
    }
    if store.is_empty() {
        return Err(bad("there is no trusted root"));
    }
    Ok(Arc::new(store))
}

pub(crate) fn certificate_error(error: &rustls::Error) -> String {
    use CertificateError::*;
    let rustls::Error::InvalidCertificate(kind) = error else {
        return format!("can't be verified ({error})");
    };
    match kind {
        Expired | ExpiredContext { .. } => "has expired, or this machine's clock is wrong".into(),
        NotValidYet | NotValidYetContext { .. } => {
            "is not valid yet, or this machine's clock is wrong".into()
        }
        // A custom root can have the name of the previous one, but another key.
        UnknownIssuer | BadSignature => {
            "is signed by an untrusted root: it belongs to another cluster, or \
                                         the cluster's root was replaced"
                .into()
        }
        other => format!("is not valid ({other})"),
    }
}
