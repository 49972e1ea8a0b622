//! TLS for the embedding program's own connections, such as a manager's API. It uses the member's
//! certificate, and admits only peers that the member's own ports would admit.

use std::fmt;
use std::sync::Arc;
use std::time::SystemTime;

use raft_kv_pki::tls::{TlsRole, bad_certificate, provider};
use raft_kv_pki::{Identity, check_cluster, key_digest_of, verify_signatures};
use raft_kv_types::error::Error;
use rustls::client::danger::{ServerCertVerified, ServerCertVerifier};
use rustls::client::{ResolvesClientCert, Resumption};
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use rustls::server::{ClientHello, ResolvesServerCert};
use rustls::sign::CertifiedKey;
use rustls::{
    CertificateError, ClientConfig, DistinguishedName, OtherError, ServerConfig, SignatureScheme,
};

use crate::access::Access;
use crate::admission::PeerLeaf;
use crate::client_policy::ClientPolicy;
use crate::live_trust::LiveTrust;
use crate::tls::listener_config;

/// The program's own rule for which nodes it talks to.
type Accept = Box<dyn Fn(Identity) -> bool + Send + Sync>;

impl LiveTrust {
    /// Returns a server configuration without any ALPN protocols. It requires a certificate of the
    /// cluster for which `accept` returns true.
    pub fn application_server_config(&self, accept: Accept) -> ServerConfig {
        let verifier = Arc::new(PeerVerifier { live: self.clone(), accept });
        let suites = ClientPolicy::default().cipher_suites;
        listener_config(verifier, OwnCertificate(self.clone()), &[], suites)
    }

    /// Returns the corresponding client configuration. It ignores the server's host name.
    pub fn application_client_config(&self, accept: Accept) -> ClientConfig {
        let mut config = ClientConfig::builder_with_provider(provider())
            .with_protocol_versions(&[&rustls::version::TLS13])
            .expect("the provider supports TLS 1.3")
            .dangerous()
            .with_custom_certificate_verifier(Arc::new(PeerVerifier { live: self.clone(), accept }))
            .with_client_cert_resolver(Arc::new(OwnCertificate(self.clone())));

        // A resumed session would skip the verification.
        config.resumption = Resumption::disabled();
        config
    }
}

/// Presents the certificate that the member has at the time of the handshake.
#[derive(Debug)]
struct OwnCertificate(LiveTrust);

impl ResolvesServerCert for OwnCertificate {
    fn resolve(&self, hello: ClientHello<'_>) -> Option<Arc<CertifiedKey>> {
        Some(self.0.current().key_for_host(hello.server_name(), self.0.hides_addresses()))
    }
}

impl ResolvesClientCert for OwnCertificate {
    fn resolve(&self, _: &[&[u8]], _: &[SignatureScheme]) -> Option<Arc<CertifiedKey>> {
        Some(self.0.current().key.clone())
    }

    fn has_certs(&self) -> bool {
        true
    }
}

struct PeerVerifier {
    live: LiveTrust,
    accept: Accept,
}

impl PeerVerifier {
    fn verify(
        &self,
        leaf: &CertificateDer<'_>,
        others: &[CertificateDer<'_>],
        now: UnixTime,
        peer_role: TlsRole,
    ) -> Result<(), Error> {
        let trust = self.live.current();
        trust.verifier.verify(leaf, others, now, peer_role)?;

        let identity = Identity::from_cert(leaf)?;
        let is_predecessor = |cluster| self.live.is_predecessor(cluster);
        check_cluster(&identity, trust.identity.cluster, is_predecessor)?;

        let peer = PeerLeaf { identity, key: key_digest_of(leaf)?, der: leaf };
        let admitted = self.live.admit(peer, Access::Full, SystemTime::now());
        admitted.map_err(|denial| self.live.explain(denial, &identity))?;

        if !(self.accept)(identity) {
            let Identity { role, node, .. } = identity;
            let why = format!("this program does not accept the {role} {node}");
            return Err(bad_certificate(why).into());
        }
        Ok(())
    }
}

fn handshake_failure(error: Error) -> rustls::Error {
    CertificateError::Other(OtherError(Arc::new(error))).into()
}

impl ClientCertVerifier for PeerVerifier {
    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        &[]
    }

    fn verify_client_cert(
        &self,
        leaf: &CertificateDer<'_>,
        others: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<ClientCertVerified, rustls::Error> {
        self.verify(leaf, others, now, TlsRole::Client).map_err(handshake_failure)?;
        Ok(ClientCertVerified::assertion())
    }

    verify_signatures!();
}

impl ServerCertVerifier for PeerVerifier {
    fn verify_server_cert(
        &self,
        leaf: &CertificateDer<'_>,
        others: &[CertificateDer<'_>],
        _host_name: &ServerName<'_>,
        _ocsp_response: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, rustls::Error> {
        self.verify(leaf, others, now, TlsRole::Server).map_err(handshake_failure)?;
        Ok(ServerCertVerified::assertion())
    }

    verify_signatures!();
}

impl fmt::Debug for PeerVerifier {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("PeerVerifier").finish_non_exhaustive()
    }
}
