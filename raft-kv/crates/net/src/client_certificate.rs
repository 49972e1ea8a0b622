//! The certificate that a client presented on an open connection. For one of the cluster, the
//! cluster's record of the node says what it allows. One of the client CA names a user. A client
//! without any counts as one of the client CA without a name.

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
    /// The certificate with this identity and public key, which must have been verified.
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

    /// The certificate `leaf` (DER), which must have been verified.
    ///
    /// # Errors
    /// [`Rejection::CertificateRejected`] if it is not that of a node.
    pub fn from_leaf(leaf: &[u8]) -> Result<Self, Rejection> {
        Ok(Self::new(Identity::from_cert(leaf)?, key_digest_of(leaf)?))
    }

    /// A certificate of the client CA with this common name, which is empty if it has none. Limits
    /// apply to `identity`, which is no node of the cluster.
    pub fn of_client_ca(identity: Identity, common_name: Arc<str>) -> Self {
        Self { common_name: Some(common_name), ..Self::new(identity, KeyDigest::default()) }
    }

    /// The same certificate with other rights. They do not apply to one of the cluster.
    #[must_use]
    pub fn with_rights(self, rights: ExternalRights) -> Self {
        Self { rights, ..self }
    }

    /// The rights of a certificate that is not one of the cluster.
    pub fn rights(&self) -> ExternalRights {
        self.rights
    }

    /// The same certificate, with the address of the client that presented it.
    #[must_use]
    pub fn received_from(self, remote: SocketAddr) -> Self {
        Self { remote: Some(remote), ..self }
    }

    /// Address of the client; `None` if it is not known. Only for this node's log and limits.
    pub fn remote_addr(&self) -> Option<SocketAddr> {
        self.remote
    }

    /// The node that the certificate was issued to.
    pub fn identity(&self) -> Identity {
        self.identity
    }

    /// The digest of the public key in a certificate of the cluster; `None` for one of the client
    /// CA.
    pub fn key(&self) -> Option<KeyDigest> {
        self.common_name.is_none().then_some(self.key)
    }

    /// The common name in a certificate of the client CA, empty if it has none. `None` for a
    /// certificate of the cluster.
    pub fn common_name(&self) -> Option<&Arc<str>> {
        self.common_name.as_ref()
    }

    /// The rights of the certificate, once they were read from the record of the node. They never
    /// change, so they are read only once for each connection.
    pub fn issued_for(&self) -> &OnceLock<IssuedFor> {
        &self.issued_for
    }
}
