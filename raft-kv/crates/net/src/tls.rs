//! TLS verification in both directions.
//!
//! The rules are in `pki`; this module connects them to the rustls handshake. Sessions are never
//! resumed and early data is disabled, so that each connection is verified with the current
//! credentials and roots.
//!
//! Members use TLS 1.3 (RFC 8446) within QUIC (RFC 9001).

use std::sync::Arc;
use std::time::SystemTime;

use quinn::crypto::rustls::{HandshakeData, QuicClientConfig, QuicServerConfig};
use raft_kv_pki::tls::{
    DialVerifier, REPLACED_ROOT_ADVICE, TlsRole, bad_certificate, dial_config, provider,
};
use raft_kv_pki::{
    ConnectionPurpose, Credentials, Identity, admit, key_digest_of, verify_signatures,
};
use raft_kv_types::KeyDigest;
use raft_kv_types::error::{Error, Rejection};
use rustls::crypto::CryptoProvider;
use rustls::pki_types::{CertificateDer, UnixTime};
use rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use rustls::server::{ClientHello, NoServerSessionStorage, ResolvesServerCert};
use rustls::sign::CertifiedKey;
use rustls::{DistinguishedName, SupportedCipherSuite};

use crate::access::Access;
use crate::admission::PeerLeaf;
use crate::client_certificate::ClientCertificate;
use crate::client_policy::ClientPolicy;
use crate::live_trust::LiveTrust;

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

    /// Returns the certificate, which determines the permissions of the peer's requests.
    pub fn certificate(&self) -> &ClientCertificate {
        &self.certificate
    }

    /// The public key of the certificate.
    pub fn key(&self) -> KeyDigest {
        self.key
    }

    /// The certificates that the peer has presented in DER form, leaf first.
    pub fn chain(&self) -> Vec<Vec<u8>> {
        self.chain.iter().map(|cert| cert.to_vec()).collect()
    }

    pub(crate) fn leaf(&self) -> PeerLeaf<'_> {
        PeerLeaf { identity: self.identity, key: self.key, der: &self.chain[0] }
    }

    fn of(connection: &quinn::Connection) -> Result<Option<Self>, Rejection> {
        // rustls has verified this chain with the verifiers below, or there is no chain.
        let Some(chain) = connection.peer_identity() else { return Ok(None) };
        let chain =
            chain.downcast::<Vec<CertificateDer<'static>>>().expect("the type that rustls returns");
        let leaf = chain.first().ok_or_else(|| bad_certificate("there is no certificate"))?;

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
            .ok_or_else(|| bad_certificate("the client did not request a supported protocol"))?;
        if purpose == ConnectionPurpose::Join {
            return Ok((purpose, None));
        }

        let peer =
            Self::of(connection)?.ok_or_else(|| bad_certificate("no certificate was presented"))?;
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
        let peer_role = if outgoing { TlsRole::Server } else { TlsRole::Client };
        trust.verifier.verify(&self.chain[0], &self.chain[1..], UnixTime::now(), peer_role)
    }

    /// Returns the access that the peer has now, provided that it includes `needed`.
    pub(crate) fn admit(&self, live: &LiveTrust, needed: Access) -> Result<Access, Error> {
        live.admit(self.leaf(), needed, SystemTime::now())
            .map_err(|denial| live.explain(denial, &self.identity))
    }

    /// Returns the peer of a connection opened by this node. The verifier has already checked it in
    /// the handshake.
    pub(crate) fn outgoing(connection: &quinn::Connection) -> Result<Self, Rejection> {
        Self::of(connection)?.ok_or_else(|| bad_certificate("the server presented no certificate"))
    }
}

/// Builds the TLS configuration of a listener. It never needs to be rebuilt, because both the
/// verifier and the resolver consult [`LiveTrust`] in each handshake.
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

/// Builds the TLS configuration for an outgoing connection. Without `credentials`, the listener
/// admits only [`ConnectionPurpose::Join`].
pub(crate) fn client_config(
    purpose: ConnectionPurpose,
    credentials: Option<&Credentials>,
    verifier: Arc<DialVerifier>,
) -> Result<quinn::ClientConfig, Rejection> {
    let config = dial_config(purpose.alpn(), credentials, verifier)?;
    let crypto = QuicClientConfig::try_from(config).expect("TLS 1.3 has the suite that QUIC needs");
    Ok(quinn::ClientConfig::new(Arc::new(crypto)))
}

/// Translates a TLS alert from the peer into a rejection; `None` if the alert is not about this
/// side's certificate or protocol. Alerts are defined in RFC 8446, §6.
pub(crate) fn alert_rejection(alert: u64) -> Option<Rejection> {
    use rustls::AlertDescription::*;

    let why = match u8::try_from(alert).ok()?.into() {
        CertificateExpired => {
            "it has expired, or a clock is wrong; get a new certificate with `raft-kv enroll` or \
             `raft-kv cert issue` (on a member: `raft-kv start --token-file FILE`)"
        }
        UnknownCA | DecryptError => {
            return Some(bad_certificate(format!(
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
    Some(bad_certificate(why))
}
