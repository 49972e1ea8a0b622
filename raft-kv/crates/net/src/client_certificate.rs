//! The certificate that a client presented on an open connection. For one of the cluster, the
//! cluster's record of the node says what it allows. One of the client CA names a user.

use std::net::SocketAddr;
use std::sync::{Arc, OnceLock};

use raft_kv_types::IssuedFor;

use crate::pki::Identity;

/// A client certificate that was verified in a handshake. Clones belong to the same connection.
#[derive(Clone, Debug)]
pub struct ClientCertificate {
    identity: Identity,
    common_name: Option<Arc<str>>,
    issued_for: Arc<OnceLock<IssuedFor>>,
    remote: Option<SocketAddr>,
}

impl ClientCertificate {
    /// The certificate with this identity, which must have been verified.
    pub fn new(identity: Identity) -> Self {
        Self { identity, common_name: None, issued_for: Arc::default(), remote: None }
    }

    /// A certificate of the client CA with this common name, which is empty if it has none. Limits
    /// apply to `identity`, which is no node of the cluster.
    pub fn of_client_ca(identity: Identity, common_name: Arc<str>) -> Self {
        Self { common_name: Some(common_name), ..Self::new(identity) }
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
