//! TLS verification in both directions.
//!
//! The rules are in `pki`; this module connects them to the rustls handshake. Sessions are never
//! resumed and early data is disabled, so that each connection is verified with the current
//! credentials and roots.
//!
//! Members use TLS 1.3 (RFC 8446) within QUIC (RFC 9001).

use std::sync::Arc;
use std::time::SystemTime;

use parking_lot::Mutex;
use quinn::crypto::rustls::{HandshakeData, QuicClientConfig, QuicServerConfig};
use raft_kv_types::error::{Error, Rejection};
use raft_kv_types::{ClusterId, KeyDigest, NodeId};
use rustls::client::danger::{ServerCertVerified, ServerCertVerifier};
use rustls::crypto::CryptoProvider;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, PrivatePkcs8KeyDer, ServerName, UnixTime};
use rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use rustls::server::{ClientHello, NoServerSessionStorage, ResolvesServerCert};
use rustls::sign::CertifiedKey;
use rustls::{CertificateError, DistinguishedName, OtherError, SupportedCipherSuite};

use crate::access::Access;
use crate::admission::PeerLeaf;
use crate::chain_verifier::{
    ChainVerifier, TlsCredentials, bad, certificate_error, certificates, provider,
    verify_signatures,
};
use crate::client_certificate::ClientCertificate;
use crate::client_policy::ClientPolicy;
use crate::live_trust::LiveTrust;
use crate::pki::{
    ConnectionPurpose, Credentials, Identity, JoinToken, RootDigest, admit, check_server_identity,
    has_alternative_name, key_digest_of, pinned_root, predecessor_dns_name,
};

/// A peer whose certificate was verified in the handshake. Its cluster and role are valid for the
/// purpose of the connection. Only this module creates values of this type.
#[derive(Clone, Debug)]
pub struct VerifiedPeer {
    identity: Identity,
    certificate: ClientCertificate,
    key: KeyDigest,
    chain: Arc<[CertificateDer<'static>]>,
}

impl VerifiedPeer {
    /// The node that the certificate was issued to.
    pub fn identity(&self) -> Identity {
        self.identity
    }

    /// The certificate, for the permissions of the peer's requests.
    pub fn certificate(&self) -> &ClientCertificate {
        &self.certificate
    }

    /// The public key of the certificate.
    pub fn key(&self) -> KeyDigest {
        self.key
    }

    pub(crate) fn leaf(&self) -> PeerLeaf<'_> {
        PeerLeaf { identity: self.identity, key: self.key, der: &self.chain[0] }
    }

    fn of(connection: &quinn::Connection) -> Result<Option<Self>, Rejection> {
        // rustls has verified this chain with the verifiers below, or there is no chain.
        let Some(chain) = connection.peer_identity() else { return Ok(None) };
        let chain =
            chain.downcast::<Vec<CertificateDer<'static>>>().expect("the type that rustls returns");
        let leaf = chain.first().ok_or_else(|| bad("there is no certificate"))?;

        let identity = Identity::from_cert(leaf)?;
        let key = key_digest_of(leaf)?;
        let certificate =
            ClientCertificate::new(identity, key).received_from(connection.remote_address());
        Ok(Some(Self { identity, certificate, key, chain: (*chain).into() }))
    }

    /// Verifies a connection accepted by this node after its handshake. Returns a peer for every
    /// purpose except [`ConnectionPurpose::Join`], which needs no certificate.
    pub(crate) fn accept(
        connection: &quinn::Connection,
        live: &LiveTrust,
    ) -> Result<(ConnectionPurpose, Option<Self>), Error> {
        let handshake =
            connection.handshake_data().and_then(|data| data.downcast::<HandshakeData>().ok());
        let protocol = handshake.and_then(|handshake| handshake.protocol);
        let purpose = protocol
            .and_then(|name| ConnectionPurpose::from_alpn(&name))
            .ok_or_else(|| bad("the client did not request a supported protocol"))?;
        if purpose == ConnectionPurpose::Join {
            return Ok((purpose, None));
        }

        let peer = Self::of(connection)?.ok_or_else(|| bad("no certificate was presented"))?;
        let is_predecessor = |cluster| live.is_predecessor(cluster);
        admit(&peer.identity, purpose, live.identity().cluster, is_predecessor)?;
        live.screen(&peer.identity).map_err(|denial| live.explain(denial, &peer.identity))?;
        Ok((purpose, Some(peer)))
    }

    /// Records which root the peer's chain leads to, and the first use of its key.
    pub(crate) fn record_certificate(&self, live: &LiveTrust) {
        live.record_certificate(&self.identity, &self.key, &self.chain);
    }

    /// Verifies the peer's chain again, with the roots that are trusted now.
    pub(crate) fn verify_chain(&self, live: &LiveTrust, outgoing: bool) -> Result<(), Rejection> {
        let trust = live.current();
        trust.verifier.verify(&self.chain[0], &self.chain[1..], UnixTime::now(), outgoing)?;
        Ok(())
    }

    /// Returns the access that the peer has now, provided that it includes `needed`.
    pub(crate) fn admit(&self, live: &LiveTrust, needed: Access) -> Result<Access, Error> {
        live.admit(self.leaf(), needed, SystemTime::now())
            .map_err(|denial| live.explain(denial, &self.identity))
    }

    /// Returns the peer of a connection opened by this node. The verifier has already checked it in
    /// the handshake.
    pub(crate) fn outgoing(connection: &quinn::Connection) -> Result<Self, Rejection> {
        Self::of(connection)?.ok_or_else(|| bad("the server presented no certificate"))
    }
}

/// TLS configuration of a listener. It is built only once, because both parts read [`LiveTrust`]
/// in each handshake.
pub(crate) fn listener_config(
    verifier: Arc<dyn ClientCertVerifier>,
    resolver: impl ResolvesServerCert + 'static,
    protocols: &[&[u8]],
    cipher_suites: Vec<SupportedCipherSuite>,
) -> rustls::ServerConfig {
    let versions: Vec<_> = cipher_suites.iter().map(SupportedCipherSuite::version).collect();
    let provider = CryptoProvider { cipher_suites, ..CryptoProvider::clone(&provider()) };
    let mut config = rustls::ServerConfig::builder_with_provider(Arc::new(provider))
        .with_protocol_versions(&versions)
        .expect("each version has a suite")
        .with_client_cert_verifier(verifier)
        .with_cert_resolver(Arc::new(resolver));

    config.alpn_protocols = protocols.iter().map(|name| name.to_vec()).collect();
    config.session_storage = Arc::new(NoServerSessionStorage {});
    config.send_tls13_tickets = 0;
    config.max_early_data_size = 0;
    config
}

/// Configuration of the QUIC listener.
pub(crate) fn server_config(live: LiveTrust) -> quinn::ServerConfig {
    let verifier = ClientVerifier {
        live: live.clone(),
        // A joining node has no certificate yet. `VerifiedPeer::accept` requires one for all other
        // purposes.
        is_mandatory: false,
        verify: |live, leaf, others, now| live.current().verifier.verify_client(leaf, others, now),
    };
    let protocols = ConnectionPurpose::ALL.map(ConnectionPurpose::alpn);
    let suites = ClientPolicy::default().cipher_suites;
    let config = listener_config(Arc::new(verifier), QuicServerTls(live), &protocols, suites);
    let crypto = QuicServerConfig::try_from(config).expect("TLS 1.3 has the suite that QUIC needs");
    quinn::ServerConfig::with_crypto(Arc::new(crypto))
}

#[derive(Debug)]
struct QuicServerTls(LiveTrust);

impl ResolvesServerCert for QuicServerTls {
    fn resolve(&self, hello: ClientHello<'_>) -> Option<Arc<CertifiedKey>> {
        let trust = self.0.current();
        let joins = hello
            .alpn()
            .is_some_and(|mut names| names.any(|name| name == ConnectionPurpose::Join.alpn()));
        Some(if joins { self.0.key_for_joiners() } else { trust.key.clone() })
    }
}

pub(crate) type VerifyClient = fn(
    &LiveTrust,
    &CertificateDer,
    &[CertificateDer],
    UnixTime,
) -> Result<ClientCertVerified, rustls::Error>;

/// Verifies the certificates of a listener's clients.
#[derive(Debug)]
pub(crate) struct ClientVerifier {
    pub(crate) live: LiveTrust,
    pub(crate) is_mandatory: bool,
    pub(crate) verify: VerifyClient,
}

impl ClientCertVerifier for ClientVerifier {
    fn client_auth_mandatory(&self) -> bool {
        self.is_mandatory
    }

    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        // Unauthenticated clients learn nothing about the cluster.
        &[]
    }

    fn verify_client_cert(
        &self,
        leaf: &CertificateDer<'_>,
        others: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<ClientCertVerified, rustls::Error> {
        (self.verify)(&self.live, leaf, others, now)
    }

    verify_signatures!();
}

/// What a connecting node expects of the listener.
#[derive(Debug)]
pub(crate) enum ExpectedServer {
    /// A chain to a trusted root, the same cluster, and this node if given. With `successors`,
    /// clusters that were restored from this one are accepted too.
    Member { trust: Arc<ChainVerifier>, cluster: ClusterId, node: Option<NodeId>, successors: bool },
    /// A chain to the root that a join token pins.
    Pinned(RootDigest),
    /// Any server. It is not trusted, and gets no secret.
    Unverified,
}

impl ExpectedServer {
    pub(crate) fn member(credentials: &Credentials) -> Result<Self, Rejection> {
        let cluster = credentials.identity()?.cluster;
        Ok(Self::Member {
            trust: Arc::new(ChainVerifier::new(credentials)?),
            cluster,
            node: None,
            successors: true,
        })
    }

    pub(crate) fn member_of(trust: &TlsCredentials, node: Option<NodeId>) -> Self {
        let cluster = trust.identity.cluster;
        Self::Member { trust: trust.verifier.clone(), cluster, node, successors: false }
    }
}

/// Verifies the listener during the handshake, before this side sends its own certificate. It
/// stores the reason for a rejection, because TLS does not transmit it.
#[derive(Debug)]
pub(crate) struct DialVerifier {
    expect: ExpectedServer,
    why: Mutex<Option<Rejection>>,
}

impl DialVerifier {
    pub(crate) fn new(expect: ExpectedServer) -> Arc<Self> {
        Arc::new(Self { expect, why: Mutex::new(None) })
    }

    /// Whether the listener's certificate is verified.
    pub(crate) fn verifies(&self) -> bool {
        !matches!(self.expect, ExpectedServer::Unverified)
    }

    /// The reason, if the listener was rejected.
    pub(crate) fn rejection(&self) -> Option<Rejection> {
        self.why.lock().clone()
    }

    fn check(
        &self,
        leaf: &CertificateDer<'_>,
        others: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<(), Rejection> {
        let (trust, cluster, node) = match &self.expect {
            ExpectedServer::Member { trust, cluster, node, successors } => {
                // A cluster that was restored from the expected one has another ID, and names the
                // old one.
                let is_successor =
                    *successors && has_alternative_name(leaf, &predecessor_dns_name(*cluster));
                (trust.clone(), Some(*cluster).filter(|_| !is_successor), *node)
            }
            ExpectedServer::Pinned(digest) => {
                // The server sends its root, and the token has the digest of the right one.
                let root = pinned_root(others.iter().map(AsRef::as_ref), digest).ok_or_else(|| {
                    bad("the server does not belong to the token's cluster, or the cluster's root \
                         was replaced since the token was created; nothing was sent to it")
                })?;
                let roots = vec![root.to_vec()];
                let pinned = ChainVerifier::new(&Credentials { roots, ..Credentials::default() })?;
                (Arc::new(pinned), None, None)
            }
            ExpectedServer::Unverified => return Ok(()),
        };

        trust.verify_server(leaf, others, now).map_err(|error| {
            let why = certificate_error(&error);
            let advice = match error {
                // A custom root can have the name of the previous one, but another key.
                rustls::Error::InvalidCertificate(
                    CertificateError::UnknownIssuer | CertificateError::BadSignature,
                ) if cluster.is_some() => REPLACED_ROOT_ADVICE,
                _ => "",
            };
            bad(format!("the server's certificate {why}{advice}"))
        })?;

        let server = Identity::from_cert(leaf)?;
        check_server_identity(&server, cluster, node)
    }
}

impl ServerCertVerifier for DialVerifier {
    fn verify_server_cert(
        &self,
        leaf: &CertificateDer<'_>,
        others: &[CertificateDer<'_>],
        _: &ServerName<'_>,
        _: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, rustls::Error> {
        if let Err(rejection) = self.check(leaf, others, now) {
            *self.why.lock() = Some(rejection.clone());
            return Err(CertificateError::Other(OtherError(Arc::new(rejection))).into());
        }
        Ok(ServerCertVerified::assertion())
    }

    verify_signatures!();
}

/// TLS configuration for connecting. Without `credentials`, only [`ConnectionPurpose::Join`] is
/// admitted.
pub(crate) fn client_config(
    purpose: ConnectionPurpose,
    credentials: Option<&Credentials>,
    verifier: Arc<DialVerifier>,
) -> Result<quinn::ClientConfig, Rejection> {
    let config = dial_config(purpose.alpn(), credentials, verifier)?;
    let crypto = QuicClientConfig::try_from(config).expect("TLS 1.3 has the suite that QUIC needs");
    Ok(quinn::ClientConfig::new(Arc::new(crypto)))
}

/// TLS configuration for HTTP/2 to the client port of a manager. It verifies the server as a
/// connection over QUIC does. Ask for the name [`TLS_NAME`](crate::pki::TLS_NAME).
///
/// # Errors
/// [`Rejection::CertificateRejected`] if the credentials can't be used.
pub fn manager_tls_config(
    credentials: &Credentials,
) -> Result<Arc<rustls::ClientConfig>, Rejection> {
    let verifier = DialVerifier::new(ExpectedServer::member(credentials)?);
    dial_config(b"h2", Some(credentials), verifier).map(Arc::new)
}

/// TLS configuration for HTTP/2 to a manager of the cluster whose root `token` pins. The handshake
/// fails with any other server. Ask for the name [`ENROLLMENT_NAME`](crate::pki::ENROLLMENT_NAME).
pub fn enrollment_tls_config(token: &JoinToken) -> Arc<rustls::ClientConfig> {
    let verifier = DialVerifier::new(ExpectedServer::Pinned(token.root));
    Arc::new(dial_config(b"h2", None, verifier).expect("only credentials can be unusable"))
}

/// The same for a manager that the roots of `credentials` lead to. It presents no certificate.
///
/// # Errors
/// [`Rejection::CertificateRejected`] if the credentials can't be used.
pub fn readmission_tls_config(
    credentials: &Credentials,
) -> Result<Arc<rustls::ClientConfig>, Rejection> {
    let verifier = DialVerifier::new(ExpectedServer::member(credentials)?);
    dial_config(b"h2", None, verifier).map(Arc::new)
}

/// Why a handshake with one of these configurations has failed. `None` if the cause was not TLS, but
/// for example the network.
pub fn tls_failure(error: &std::io::Error) -> Option<Rejection> {
    let why = match error.get_ref()?.downcast_ref()? {
        rustls::Error::InvalidCertificate(CertificateError::Other(OtherError(cause))) => {
            match cause.downcast_ref() {
                Some(Rejection::CertificateRejected { why }) => why.clone(),
                _ => cause.to_string(),
            }
        }
        other => other.to_string(),
    };
    Some(Rejection::HandshakeFailed { why })
}

fn dial_config(
    alpn: &[u8],
    credentials: Option<&Credentials>,
    verifier: Arc<DialVerifier>,
) -> Result<rustls::ClientConfig, Rejection> {
    let builder = rustls::ClientConfig::builder_with_provider(provider())
        .with_protocol_versions(&[&rustls::version::TLS13])
        .expect("the provider supports TLS 1.3")
        .dangerous()
        .with_custom_certificate_verifier(verifier);

    let mut config = match credentials {
        Some(own) => {
            let key = PrivateKeyDer::Pkcs8(PrivatePkcs8KeyDer::from(own.key.clone()));
            builder
                .with_client_auth_cert(certificates(own.split_chain().0), key)
                .map_err(|error| bad(error.to_string()))?
        }
        None => builder.with_no_client_auth(),
    };

    config.alpn_protocols = vec![alpn.to_vec()];
    config.resumption = rustls::client::Resumption::disabled();
    config.enable_early_data = false;
    Ok(config)
}

/// What to do if the cluster's root was replaced.
const REPLACED_ROOT_ADVICE: &str = ". On a member's machine, `raft-kv cert issue NAME --out DIR \
                                    --data-dir D` creates a new certificate. To keep the ID \
                                    instead, run `raft-kv node readmit NODE` there, then `raft-kv \
                                    cert renew --token-file FILE`, or for a member `raft-kv start \
                                    --token-file FILE`";

/// Translates a TLS alert from the peer into a rejection; `None` if the alert is not about this
/// side's certificate or protocol. Alerts are defined in RFC 8446, §6.
pub(crate) fn alert_rejection(alert: u64) -> Option<Rejection> {
    use rustls::AlertDescription::*;

    let why = match u8::try_from(alert).ok()?.into() {
        CertificateExpired => {
            "it has expired, or a clock is wrong; get a new one with a token: `raft-kv enroll`, \
             for a member `raft-kv start --token-file FILE`; or use `raft-kv cert issue NAME --out \
             DIR --data-dir D` on a machine that runs a member"
        }
        UnknownCA | DecryptError => {
            return Some(bad(format!(
                "the peer does not trust its root: it belongs to another cluster, or the cluster's \
                 root was replaced{REPLACED_ROOT_ADVICE}"
            )));
        }
        CertificateRevoked => "it was revoked",
        BadCertificate | UnsupportedCertificate | CertificateUnknown | AccessDenied => {
            "the peer rejected it"
        }
        CertificateRequired => "the peer requires a certificate",
        NoApplicationProtocol => {
            "the peer does not support this protocol; check that both run the same version"
        }
        _ => return None,
    };
    Some(bad(why))
}
