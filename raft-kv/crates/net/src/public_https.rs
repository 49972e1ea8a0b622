//! TLS for pages that anyone may read. Clients are not asked for a certificate, and nothing else
//! may be served on such a listener.

use std::sync::Arc;
use std::time::SystemTime;

use raft_kv_pki::tls::provider;
use raft_kv_pki::{LEAF_VALIDITY, RootKey, Subject};
use raft_kv_types::error::Rejection;
use raft_kv_types::{ClusterId, NodeId, Role};

use crate::https::HttpsServerTls;
use crate::live_trust::LiveTrust;

impl LiveTrust {
    /// Returns the TLS configuration for a listener that serves public pages. It presents the same
    /// certificates as the client listener, and stays valid when they are renewed.
    pub fn public_https_config(&self, alpn: &[&[u8]]) -> Arc<rustls::ServerConfig> {
        let mut config = rustls::ServerConfig::builder_with_provider(provider())
            .with_protocol_versions(&[&rustls::version::TLS13])
            .expect("the provider supports TLS 1.3")
            .with_no_client_auth()
            .with_cert_resolver(Arc::new(HttpsServerTls(self.clone())));

        config.alpn_protocols = alpn.iter().map(|name| name.to_vec()).collect();
        config.send_tls13_tickets = 0;
        Arc::new(config)
    }

    /// Creates a certificate that nobody trusts, for a listener that opens before its node has a
    /// certificate. The key of the issuing root is discarded immediately.
    ///
    /// # Errors
    /// [`Rejection::CertificateRejected`] if it can't be created.
    pub fn untrusted() -> Result<Self, Rejection> {
        let cluster = ClusterId(rand::random());
        let now = SystemTime::now();
        let node = NodeId(rand::random());
        let name = String::new();
        let hosts = Vec::new();
        let subject = Subject { cluster, node, role: Role::Manager, name, hosts };

        Self::new(RootKey::generate(cluster, now).issue_credentials(
            &subject,
            now,
            LEAF_VALIDITY,
        )?)
    }
}
