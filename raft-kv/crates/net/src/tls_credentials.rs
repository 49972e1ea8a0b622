//! A member's credentials in the form that rustls uses, and the choice of the certificate to present.

use std::sync::Arc;

use raft_kv_pki::ext::CredentialsExt;
use raft_kv_pki::tls::{ChainVerifier, ExpectedServer, bad_certificate, certificates, provider};
use raft_kv_pki::{Credentials, Identity, TLS_NAME, has_alternative_name, has_ip_address};
use raft_kv_types::NodeId;
use raft_kv_types::error::Rejection;
use rustls::pki_types::{PrivateKeyDer, PrivatePkcs8KeyDer};
use rustls::sign::CertifiedKey;

/// A node's credentials in the form that rustls uses.
pub(crate) struct TlsCredentials {
    pub(crate) credentials: Credentials,
    pub(crate) identity: Identity,
    pub(crate) verifier: Arc<ChainVerifier>,
    pub(crate) key: Arc<CertifiedKey>,
    /// The same key with additional leaf certificates, which list this member's addresses and host
    /// names.
    host_keys: Vec<Arc<CertifiedKey>>,
    /// The same key with the root certificates appended to the chain, because a joining node knows
    /// only the digest of a root.
    pub(crate) key_for_joiners: Arc<CertifiedKey>,
}

impl TlsCredentials {
    pub(crate) fn new(credentials: Credentials) -> Result<Self, Rejection> {
        let identity = credentials.check()?;
        let verifier = Arc::new(ChainVerifier::new(&credentials)?);

        let key = PrivateKeyDer::Pkcs8(PrivatePkcs8KeyDer::from(credentials.key.clone()));
        let key = provider()
            .key_provider
            .load_private_key(key)
            .map_err(|error| bad_certificate(error.to_string()))?;

        let (own_chain, hosts) = credentials.split_chain();
        let chain = certificates(own_chain);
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

    /// Returns the expectation that a server is a member of this cluster, with the ID `node` if
    /// given.
    pub(crate) fn expect_member(&self, node: Option<NodeId>) -> ExpectedServer {
        let cluster = self.identity.cluster;
        ExpectedServer::Member { trust: self.verifier.clone(), cluster, node, successors: false }
    }

    /// Chooses the certificate to present to a client. `name` is the server name that the client
    /// requested, or `None` if it connected to an IP address. A client that requests none of this
    /// member's host names receives a certificate that does not reveal them.
    pub(crate) fn key_for_host(
        &self,
        name: Option<&str>,
        hides_addresses: bool,
    ) -> Arc<CertifiedKey> {
        let has_name = |key: &&Arc<CertifiedKey>| {
            let leaf = key.cert.first();
            name.is_none_or(|name| leaf.is_some_and(|leaf| has_alternative_name(leaf, name)))
        };

        // Every certificate contains the name that the cluster's own nodes request.
        let is_for_hosts = name.map_or(!hides_addresses, |name| name != TLS_NAME);
        let host_keys = if is_for_hosts { &self.host_keys[..] } else { &[] };
        let mut hosts = host_keys.iter();

        let is_hidden = |key: &&Arc<CertifiedKey>| {
            hides_addresses && key.cert.first().is_some_and(|leaf| has_ip_address(leaf))
        };

        hosts.find(|key| has_name(key) && !is_hidden(key)).unwrap_or(&self.key).clone()
    }
}
