//! The certificate that a client presented on an open connection.
//!
//! If the cluster issued the certificate, the cluster's record of the node determines what the
//! client may do. A certificate from the client CA identifies a user. A client without a
//! certificate is treated like a client-CA certificate that has no common name.

use std::net::SocketAddr;
use std::sync::{Arc, OnceLock};

use raft_kv_pki::{Identity, key_digest_of};
use raft_kv_types::error::Rejection;
use raft_kv_types::{IssuedFor, KeyDigest};

use crate::client_policy::ExternalRights;

/// A client certificate that was verified in a handshake. Clones belong to the same connection.
#[derive(Clone, Debug)]
pub struct ClientCertificate {
    identity: Identity,
    key: KeyDigest,
    common_name: Option<Arc<str>>,
    rights: ExternalRights,
    issued_for: Arc<OnceLock<IssuedFor>>,
    remote: Option<SocketAddr>,
}

impl ClientCertificate {
    /// Creates a cluster certificate from its identity and public key, which must have been
    /// verified.
    pub fn new(identity: Identity, key: KeyDigest) -> Self {
        Self {
            identity,
            key,
            common_name: None,
            rights: ExternalRights::Limited,
            issued_for: Arc::default(),
            remote: None,
        }
    }

    /// Parses the DER-encoded certificate `leaf`, which must have been verified.
    ///
    /// # Errors
    /// [`Rejection::CertificateRejected`] if it is not a node certificate.
    pub fn from_leaf(leaf: &[u8]) -> Result<Self, Rejection> {
        Ok(Self::new(Identity::from_cert(leaf)?, key_digest_of(leaf)?))
    }

    /// Creates a client-CA certificate with this common name, which may be empty. `identity` is not
    /// a node of the cluster; it only serves as the key for per-client limits.
    pub fn of_client_ca(identity: Identity, common_name: Arc<str>) -> Self {
        Self { common_name: Some(common_name), ..Self::new(identity, KeyDigest::default()) }
    }

    /// Sets the rights of an external client. They have no effect on a cluster certificate.
    #[must_use]
    pub fn with_rights(self, rights: ExternalRights) -> Self {
        Self { rights, ..self }
    }

    /// Returns the rights that apply if the cluster did not issue this certificate.
    pub fn rights(&self) -> ExternalRights {
        self.rights
    }

    /// Records the address of the client that presented the certificate.
    #[must_use]
    pub fn received_from(self, remote: SocketAddr) -> Self {
        Self { remote: Some(remote), ..self }
    }

    /// Returns the client's address, if known. Use it only for this node's log and limits.
    pub fn remote_addr(&self) -> Option<SocketAddr> {
        self.remote
    }

    /// The node that the certificate was issued to.
    pub fn identity(&self) -> Identity {
        self.identity
    }

    /// Returns the digest of the public key of a cluster certificate, or `None` for a client-CA
    /// certificate.
    pub fn key(&self) -> Option<KeyDigest> {
        self.common_name.is_none().then_some(self.key)
    }

    /// Returns the common name of a client-CA certificate, which may be empty, or `None` for a
    /// cluster certificate.
    pub fn common_name(&self) -> Option<&Arc<str>> {
        self.common_name.as_ref()
    }

    /// Returns the cache for the certificate's rights, which come from the node's record. They
    /// never change, so they are read only once per connection.
    pub fn issued_for(&self) -> &OnceLock<IssuedFor> {
        &self.issued_for
    }
}
