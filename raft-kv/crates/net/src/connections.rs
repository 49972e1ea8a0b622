//! The open connections of an endpoint, which can be listed and closed.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::sync::{Arc, Weak};

use parking_lot::Mutex;
use quinn::VarInt;
use raft_kv_pki::{ConnectionPurpose, Identity, TlsSessionId};
use raft_kv_types::NodeId;
use raft_kv_types::error::{Error, NotDone, Rejection};
use tokio::sync::watch;

use crate::access::Access;
use crate::fair_share::BudgetShare;
use crate::live_trust::LiveTrust;
use crate::memory_pool::ConnectionMemory;
use crate::refusal::refuse;
use crate::tls::VerifiedPeer;

/// Application close code: the connection is no longer needed.
pub(crate) const CLOSE_DONE: u32 = 0;
/// Application close code: this node has too many connections.
pub(crate) const CLOSE_BUSY: u32 = 2;
/// Application close code: this member has no state yet, so it admits no requests.
pub(crate) const CLOSE_NO_STATE: u32 = 3;
/// Stream reset code: the request was not read, because its sender has used up its memory.
pub(crate) const RESET_NO_MEMORY: u32 = 1;
/// The TLS exporter label with which both ends derive the [`TlsSessionId`].
const SESSION_LABEL: &[u8] = b"EXPORTER-raft-kv-token-proof";

/// An open connection, as [`Endpoint::connections`](crate::Endpoint::connections) lists it.
#[derive(Clone, Debug)]
pub struct ConnectionInfo {
    /// The verified peer; `None` for a joining node.
    pub peer: Option<VerifiedPeer>,
    /// The purpose of the connection.
    pub purpose: ConnectionPurpose,
    /// Whether this node opened the connection.
    pub outgoing: bool,
    /// Address of the peer. Use it only in this node's log.
    pub remote: SocketAddr,
}

/// The limit that an accepted connection counts toward, until this value is dropped.
#[derive(Debug)]
pub(crate) enum ConnectionSlot {
    /// A connection of a joining node. Only a small number of them are allowed.
    Joining { _place: BudgetShare<IpAddr> },
    /// A connection on which a client or a member sends requests.
    Client { _memory: ConnectionMemory },
    /// A connection for Raft messages or snapshots. It is never refused, because the cluster
    /// depends on it, and only members can open it.
    Replication,
}

/// The shares of common limits that an accepted connection holds.
#[derive(Debug)]
pub(crate) struct ConnectionShares {
    pub(crate) _slot: ConnectionSlot,
    /// The memory for its receive window. `None` if the connection has the minimum window or
    /// belongs to a member.
    pub(crate) _window: Option<BudgetShare<NodeId>>,
}

/// A registered connection. It is closed when the last reference is dropped.
#[derive(Debug)]
pub(crate) struct RegisteredConnection {
    pub(crate) quic: quinn::Connection,
    pub(crate) info: ConnectionInfo,
    /// The certificate that this side presented, in DER. Empty if unknown or if there was none.
    pub(crate) leaf: Vec<u8>,
    /// The result of the last check; `None` until the peer is admitted.
    access: Mutex<Option<Access>>,
    registry: Weak<Mutex<ConnectionRegistry>>,
    number: u64,
    _shares: Option<ConnectionShares>,
}

impl RegisteredConnection {
    pub(crate) fn identity(&self) -> Option<Identity> {
        self.info.peer.as_ref().map(VerifiedPeer::identity)
    }

    /// Returns the peer's level of access, or `None` if the peer has not been admitted yet or is a
    /// joining node.
    pub(crate) fn access(&self) -> Option<Access> {
        *self.access.lock()
    }

    /// Only a peer that sends requests to this member needs full access.
    fn needed_access(&self) -> Access {
        let receives_requests =
            self.info.purpose == ConnectionPurpose::Client && !self.info.outgoing;
        if receives_requests { Access::Full } else { Access::Replication }
    }

    /// Waits until the peer of a new connection is admitted. `trust_changes` must have been
    /// subscribed before the handshake began.
    pub(crate) async fn admit(
        &self,
        live: &LiveTrust,
        trust_changes: &watch::Receiver<u64>,
    ) -> Result<(), Error> {
        let Some(peer) = &self.info.peer else { return Ok(()) };
        let admitted = live.wait_admitted(peer.leaf(), self.needed_access()).await;
        let access = admitted.map_err(|denial| live.explain(denial, &peer.identity()))?;
        *self.access.lock() = Some(access);

        // Sweeps over the open connections skipped this connection while it was waiting for
        // admission, so check it now if the trust has changed in the meantime.
        match trust_changes.has_changed() {
            Ok(false) => Ok(()),
            _ => self.check_again(live),
        }
    }

    /// Checks that the peer of an open connection is still trusted and admitted, and updates its
    /// access. A connection that is still waiting for admission passes.
    pub(crate) fn check_again(&self, live: &LiveTrust) -> Result<(), Error> {
        let (Some(peer), Some(_)) = (&self.info.peer, self.access()) else { return Ok(()) };

        peer.verify_chain(live, self.info.outgoing)?;
        let access = peer.admit(live, self.needed_access())?;
        *self.access.lock() = Some(access);
        Ok(())
    }

    /// The ID of the TLS session.
    pub(crate) fn session_id(&self) -> TlsSessionId {
        // If the export fails, the ID keeps this random value, so that no proof is valid.
        let mut id: [u8; 32] = rand::random();
        let _ = self.quic.export_keying_material(&mut id, SESSION_LABEL, b"");
        TlsSessionId(id)
    }

    /// Closes the connection and sends the reason to the peer.
    pub(crate) fn refuse(&self, rejection: &Rejection) {
        refuse(&self.quic, rejection);
    }
}

impl Drop for RegisteredConnection {
    fn drop(&mut self) {
        self.quic.close(VarInt::from_u32(CLOSE_DONE), b"");
        if let Some(registry) = self.registry.upgrade() {
            registry.lock().open.remove(&self.number);
        }
    }
}

/// Closes a connection whose peer is not admitted, and tells the peer why.
pub(crate) fn turn_away(connection: &quinn::Connection, why: &Error) {
    let code = match why {
        Error::Rejected(rejection) => return refuse(connection, rejection),
        Error::NotDone(NotDone::NoState) => CLOSE_NO_STATE,
        _ => CLOSE_DONE,
    };
    connection.close(VarInt::from_u32(code), b"");
}

#[derive(Debug, Default)]
pub(crate) struct ConnectionRegistry {
    pub(crate) open: BTreeMap<u64, Weak<RegisteredConnection>>,
    pub(crate) next: u64,
}

/// Registers an open connection, so that it can be listed and closed. An accepted connection has
/// `shares`, an outgoing one has none.
pub(crate) fn register(
    registry: &Arc<Mutex<ConnectionRegistry>>,
    connection: quinn::Connection,
    peer: Option<VerifiedPeer>,
    purpose: ConnectionPurpose,
    shares: Option<ConnectionShares>,
    leaf: Vec<u8>,
) -> Arc<RegisteredConnection> {
    let remote = connection.remote_address();
    let info = ConnectionInfo { peer, purpose, outgoing: shares.is_none(), remote };

    let mut entries = registry.lock();
    let number = entries.next;
    entries.next += 1;

    let connection = Arc::new(RegisteredConnection {
        quic: connection,
        info,
        leaf,
        access: Mutex::default(),
        registry: Arc::downgrade(registry),
        number,
        _shares: shares,
    });

    entries.open.insert(number, Arc::downgrade(&connection));
    connection
}

/// A verified connection from another member.
#[derive(Debug)]
pub struct PeerConn(pub(crate) Arc<RegisteredConnection>);

impl PeerConn {
    /// The identity in the member's verified certificate.
    pub fn identity(&self) -> Identity {
        self.0.identity().expect("only joining nodes are unverified")
    }
}
