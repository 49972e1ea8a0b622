//! TLS over TCP for clients that speak HTTP: which clients may connect, and which may stay
//! connected.
//!
//! The same certificates, roots and rules apply as for QUIC, and each handshake uses their current
//! values. Sessions are never resumed. If the [`ClientPolicy`] requires a certificate, a client is
//! admitted in two cases: it presents a cluster certificate with a valid cluster ID and role whose
//! node has not been removed, or it presents a certificate from the client CA.

use std::fmt;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use raft_kv_pki::tls::certificate_error;
use raft_kv_pki::{
    Identity, Sha256Digest, TLS_NAME, certificate_validity, check_cluster, common_name_of,
    key_digest_of,
};
use raft_kv_types::error::Rejection;
use raft_kv_types::{KeyDigest, NodeId, Role};
use rustls::pki_types::{CertificateDer, UnixTime};
use rustls::server::danger::ClientCertVerified;
use rustls::server::{ClientHello, NoClientAuth, ResolvesServerCert};
use rustls::sign::CertifiedKey;
use rustls::{CertificateError, OtherError};

use crate::access::Access;
use crate::admission::{Denial, PeerLeaf};
use crate::client_certificate::ClientCertificate;
use crate::client_policy::ClientPolicy;
use crate::earlier_keys::EARLIER_KEY_CHECK_INTERVAL;
use crate::etcd_client_tls::unusable_leaf;
use crate::handshakes::source_of;
use crate::limits::REPLACED_CERTIFICATE_GRACE;
use crate::live_trust::LiveTrust;
use crate::tls::{ClientVerifier, VerifyClient, listener_config};
use crate::tls_credentials::TlsCredentials;

/// A client connected through TLS over TCP. Its certificate was verified in the handshake, so only
/// this module creates values of this type.
#[derive(Clone, Debug)]
pub struct HttpsPeer {
    certificate: ClientCertificate,
    key: KeyDigest,
    chain: Arc<[CertificateDer<'static>]>,
    expires: SystemTime,
}

impl HttpsPeer {
    /// Returns the node that the certificate was issued to. For a client-CA certificate, the ID is
    /// derived from the common name and does not belong to any node.
    pub fn identity(&self) -> Identity {
        self.certificate.identity()
    }

    /// Returns the certificate, which determines the permissions of the client's requests.
    pub fn certificate(&self) -> &ClientCertificate {
        &self.certificate
    }

    fn is_of_client_ca(&self) -> bool {
        self.certificate.common_name().is_some()
    }

    /// The client's leaf certificate in DER.
    pub fn leaf(&self) -> &[u8] {
        &self.chain[0]
    }

    fn leaf_to_admit(&self) -> PeerLeaf<'_> {
        PeerLeaf { identity: self.identity(), key: self.key, der: self.leaf() }
    }

    /// When the client's certificate expires.
    pub fn expires(&self) -> SystemTime {
        self.expires
    }
}

/// Value of [`HandshakeError::reason`] if the certificate chain ends in a root that is not trusted.
pub const UNKNOWN_ROOT: &str = "unknown_root";
/// Value of [`HandshakeError::reason`] if the node's record does not accept the certificate's key.
pub const REPLACED: &str = "replaced";

/// Why a TLS handshake failed.
#[derive(Clone, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub struct HandshakeError {
    /// The reason as one word, for metrics: `no_certificate`, `expired`, `unknown_root`,
    /// `other_cluster`, `role`, `removed`, `unknown`, `replaced`, `no_state`, `certificate`,
    /// `version`, `not_tls`, `broken_off`.
    pub reason: &'static str,
    /// A human-readable explanation.
    pub why: String,
}

impl fmt::Display for HandshakeError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.why)
    }
}

impl std::error::Error for HandshakeError {}

impl HandshakeError {
    /// Creates an error from its metrics label and its explanation.
    pub fn of(reason: &'static str, why: impl Into<String>) -> Self {
        Self { reason, why: why.into() }
    }

    /// Interprets the error of a handshake with [`LiveTrust::https_config`].
    pub fn from_io_error(error: &std::io::Error) -> Self {
        let cause = error.get_ref().and_then(|cause| cause.downcast_ref::<rustls::Error>());
        match cause {
            Some(rustls::Error::InvalidCertificate(CertificateError::Other(OtherError(cause)))) => {
                match cause.downcast_ref::<Self>() {
                    Some(fault) => fault.clone(),
                    None => Self::of("certificate", cause.to_string()),
                }
            }
            Some(rustls::Error::NoCertificatesPresented) => {
                Self::of("no_certificate", "the client presented no certificate")
            }
            Some(rustls::Error::InvalidMessage(_)) => {
                Self::of("not_tls", "the client did not send TLS")
            }
            Some(rustls::Error::PeerIncompatible(why)) => Self::of(
                "version",
                format!(
                    "the client supports no TLS version or cipher suite of this member ({why:?})"
                ),
            ),
            Some(rustls::Error::AlertReceived(alert)) => Self::of(
                "broken_off",
                format!(
                    "the client aborted the handshake ({alert:?}); check that it trusts the CA of \
                     this member's certificate"
                ),
            ),
            Some(other) => Self::of("certificate", other.to_string()),
            None => Self::of(
                "broken_off",
                format!("the connection was closed during the handshake ({error})"),
            ),
        }
    }
}

/// TLS for the etcd listener.
impl LiveTrust {
    /// Returns the TLS configuration for an HTTP listener. It stays valid when the credentials are
    /// replaced with [`swap`](Self::swap). `alpn` lists the supported protocols, the preferred one
    /// first. Clients that don't use ALPN are accepted too.
    pub fn https_config(&self, alpn: &[&[u8]], policy: &ClientPolicy) -> Arc<rustls::ServerConfig> {
        let is_mandatory = policy.requires_certificate;
        let verify: VerifyClient = if is_mandatory { verify_client } else { verify_if_node };
        let verifier = ClientVerifier { live: self.clone(), is_mandatory, verify };
        Arc::new(listener_config(
            Arc::new(verifier),
            HttpsServerTls(self.clone()),
            alpn,
            policy.cipher_suites.clone(),
        ))
    }

    /// Returns the TLS configuration for clients that request the server name
    /// [`ENROLLMENT_NAME`](raft_kv_pki::ENROLLMENT_NAME). It does not ask for a client certificate,
    /// so it must serve nothing but enrollment. The server's chain ends with the root certificates,
    /// one of which is pinned by the client's token.
    pub fn enrollment_config(&self, policy: &ClientPolicy) -> Arc<rustls::ServerConfig> {
        let (resolver, suites) = (EnrollmentServerTls(self.clone()), policy.cipher_suites.clone());
        Arc::new(listener_config(Arc::new(NoClientAuth), resolver, &[b"h2"], suites))
    }

    /// Returns a stand-in certificate for a client that presented none. Anonymous clients at the
    /// same address share their limits.
    pub fn anonymous_client(&self, from: IpAddr) -> ClientCertificate {
        let node = id_of("", &KeyDigest::of(source_of(from).to_string().as_bytes()));
        let identity = Identity { cluster: self.identity().cluster, node, role: Role::Client };
        ClientCertificate::of_client_ca(identity, "".into())
    }

    /// Identifies the client on a connection that has completed a handshake with the
    /// [`https_config`](Self::https_config) for the same `policy`. Returns `None` if the client
    /// presented no certificate that the policy takes into account.
    ///
    /// # Errors
    /// [`HandshakeError`] if a required certificate is missing, which the handshake should have
    /// prevented.
    pub fn https_peer(
        &self,
        connection: &rustls::ServerConnection,
        policy: &ClientPolicy,
    ) -> Result<Option<HttpsPeer>, HandshakeError> {
        let chain = connection.peer_certificates().unwrap_or_default();
        if !policy.requires_certificate && !chain.first().is_some_and(is_of_node) {
            return Ok(None);
        }

        let chain: Arc<[_]> = chain.iter().map(|cert| cert.clone().into_owned()).collect();
        let leaf =
            chain.first().ok_or(HandshakeError::of("no_certificate", "there is no certificate"))?;
        let invalid =
            |rejection: Rejection| HandshakeError::of("certificate", rejection.to_string());
        let key = key_digest_of(leaf).map_err(invalid)?;
        let expires = certificate_validity(leaf).map_err(invalid)?.1;

        let certificate = match Identity::from_cert(leaf) {
            Ok(identity) => ClientCertificate::new(identity, key),
            // It is not a node certificate but passed the handshake, so the client CA issued it.
            Err(_) => {
                let name = common_name_of(leaf).unwrap_or_default();
                let cluster = self.identity().cluster;
                let node = id_of(&name, &key);
                let identity = Identity { cluster, node, role: Role::Client };
                ClientCertificate::of_client_ca(identity, name.into())
            }
        };

        Ok(Some(HttpsPeer { certificate, key, chain, expires }))
    }

    /// Waits until this member knows that `peer` is admitted. Don't serve the client before this
    /// returns.
    ///
    /// # Errors
    /// [`HandshakeError`] if the member does not learn about the node in time.
    pub async fn https_admitted(&self, peer: &HttpsPeer) -> Result<(), HandshakeError> {
        if peer.is_of_client_ca() {
            return Ok(());
        }

        let identity = peer.identity();
        let admitted = self.wait_admitted(peer.leaf_to_admit(), Access::Full).await;
        admitted.map_err(|denial| self.handshake_error(denial, &identity))?;
        self.record_certificate(&identity, &peer.key, &peer.chain);
        Ok(())
    }

    /// Returns the time by which `peer` must be checked again. This is when its certificate expires,
    /// or sooner if the certificate has been renewed.
    pub fn check_again_at(&self, peer: &HttpsPeer) -> SystemTime {
        if peer.is_of_client_ca() {
            return peer.expires;
        }
        let Some(record) = self.record(peer.identity().node) else { return peer.expires };

        let sooner = if record.earlier_certificate(&peer.key).is_some() {
            // The check notes that the certificate is still in use.
            Some(SystemTime::now() + EARLIER_KEY_CHECK_INTERVAL)
        } else if record.previous_key == Some(peer.key) {
            record.replaced.and_then(|replaced| replaced.checked_add(REPLACED_CERTIFICATE_GRACE))
        } else {
            None
        };
        sooner.map_or(peer.expires, |sooner| sooner.min(peer.expires))
    }

    /// Whether `peer` would be admitted at time `now`. Call this for open connections whenever
    /// [`changed`](Self::changed) reports a change, and at the time that
    /// [`check_again_at`](Self::check_again_at) returns.
    ///
    /// # Errors
    /// [`HandshakeError`] with the reason.
    pub fn still_admits(&self, peer: &HttpsPeer, now: SystemTime) -> Result<(), HandshakeError> {
        let since_epoch = now.duration_since(SystemTime::UNIX_EPOCH).unwrap_or(Duration::ZERO);
        let time = UnixTime::since_unix_epoch(since_epoch);
        check(self, &self.current(), &peer.chain[0], &peer.chain[1..], time)?;

        if peer.is_of_client_ca() {
            return Ok(());
        }
        let admitted = self.admit(peer.leaf_to_admit(), Access::Full, now);
        admitted.map(drop).map_err(|denial| self.handshake_error(denial, &peer.identity()))
    }

    fn handshake_error(&self, denial: Denial, peer: &Identity) -> HandshakeError {
        let reason = match denial {
            Denial::Removed | Denial::Excluded | Denial::WrongRole => "removed",
            Denial::ReplacedKey | Denial::UnknownKey => REPLACED,
            Denial::UnknownNode => "unknown",
            Denial::NoState | Denial::Unavailable => "no_state",
        };
        let why = self.explain(denial, peer);
        HandshakeError::of(reason, format!("{} {}: {why}", peer.role, peer.node))
    }
}

/// Returns the ID under which the limits count a client with a client-CA certificate. It is derived
/// from the common name if there is one, because a client that can obtain one certificate can
/// usually obtain more for other keys.
fn id_of(name: &str, key: &KeyDigest) -> NodeId {
    let owner = if name.is_empty() { *key } else { KeyDigest::of(name.as_bytes()) };
    let (first, _) = owner.0.split_first_chunk().expect("a digest is longer");
    NodeId(u64::from_be_bytes(*first))
}

fn is_of_node(leaf: &CertificateDer<'_>) -> bool {
    Identity::from_cert(leaf).is_ok()
}

fn verify_client(
    live: &LiveTrust,
    leaf: &CertificateDer<'_>,
    others: &[CertificateDer<'_>],
    now: UnixTime,
) -> Result<ClientCertVerified, rustls::Error> {
    match check(live, &live.current(), leaf, others, now) {
        Ok(()) => Ok(ClientCertVerified::assertion()),
        Err(fault) => Err(CertificateError::Other(OtherError(Arc::new(fault))).into()),
    }
}

/// Verifies node certificates and lets all others pass, because etcd would not have asked for them.
/// [`LiveTrust::https_peer`] ignores them afterwards.
fn verify_if_node(
    live: &LiveTrust,
    leaf: &CertificateDer<'_>,
    others: &[CertificateDer<'_>],
    now: UnixTime,
) -> Result<ClientCertVerified, rustls::Error> {
    if is_of_node(leaf) {
        verify_client(live, leaf, others, now)
    } else {
        Ok(ClientCertVerified::assertion())
    }
}

/// Runs all checks on a client's certificate chain.
fn check(
    live: &LiveTrust,
    trust: &TlsCredentials,
    leaf: &CertificateDer<'_>,
    others: &[CertificateDer<'_>],
    now: UnixTime,
) -> Result<(), HandshakeError> {
    let failed = |error: &rustls::Error, why: &str| {
        HandshakeError::of(reason_of(error), format!("the client's certificate {why}"))
    };

    let etcd_clients = live.etcd_client_tls();
    if let Some(clients) = etcd_clients.verifier_for(leaf) {
        let verified = clients.verify_client_cert(leaf, others, now);
        verified.map_err(|error| match reason_of(&error) {
            UNKNOWN_ROOT => failed(&error, "is signed by neither the client CA nor the cluster"),
            _ => failed(&error, unusable_leaf(leaf).unwrap_or(&certificate_error(&error))),
        })?;

        if etcd_clients.is_issued_by_valid_ca(leaf, others, now) {
            return Ok(());
        }
        let why = "the client CA has expired, or this machine's clock is wrong";
        return Err(HandshakeError::of("expired", why));
    }

    let verified = trust.verifier.verify_client(leaf, others, now);
    verified.map_err(|error| failed(&error, &certificate_error(&error)))?;

    let identity = Identity::from_cert(leaf)
        .map_err(|rejection| HandshakeError::of("certificate", rejection.to_string()))?;
    let is_predecessor = |cluster| live.is_predecessor(cluster);
    check_cluster(&identity, trust.identity.cluster, is_predecessor).map_err(|rejection| {
        let why = format!("{} {}: {rejection}", identity.role, identity.node);
        HandshakeError::of("other_cluster", why)
    })?;

    live.screen(&identity).map_err(|denial| live.handshake_error(denial, &identity))
}

fn reason_of(error: &rustls::Error) -> &'static str {
    use CertificateError::*;
    match error {
        rustls::Error::InvalidCertificate(Expired | ExpiredContext { .. }) => "expired",
        rustls::Error::InvalidCertificate(UnknownIssuer | BadSignature) => UNKNOWN_ROOT,
        _ => "certificate",
    }
}

#[derive(Debug)]
pub(crate) struct HttpsServerTls(pub(crate) LiveTrust);

impl ResolvesServerCert for HttpsServerTls {
    fn resolve(&self, hello: ClientHello<'_>) -> Option<Arc<CertifiedKey>> {
        let name = hello.server_name();
        match self.0.etcd_client_tls().server_key() {
            // Workers request the name `TLS_NAME` and trust only the cluster's root, so they must
            // receive the cluster certificate.
            Some(key) if name != Some(TLS_NAME) => Some(key.clone()),
            _ => Some(self.0.current().key_for_host(name, self.0.hides_addresses())),
        }
    }
}

#[derive(Debug)]
struct EnrollmentServerTls(LiveTrust);

impl ResolvesServerCert for EnrollmentServerTls {
    fn resolve(&self, _: ClientHello<'_>) -> Option<Arc<CertifiedKey>> {
        Some(self.0.key_for_joiners())
    }
}
