//! The addresses at which a peer may be reached.
//!
//! The address in the cluster's records can be outdated or wrong, because a member that has moved
//! can update its record only after the other members have found it. Trying a wrong address does no
//! harm: a connection is used only if the peer's certificate contains the expected ID.

use std::sync::{Arc, Weak};

use parking_lot::Mutex;
use tokio::sync::watch;

use crate::connections::RegisteredConnection;

/// The addresses of one peer, in the order in which they are tried.
struct KnownAddresses {
    /// The address of the last successful connection to the peer.
    working: Option<String>,
    /// The address in the cluster's records.
    recorded: String,
    /// An address that the peer or another member has reported since the record was written.
    reported: Option<String>,
    /// The peer's most recent connection to this node. While it is open, the peer can be reached at
    /// its source address, because a node listens on the same socket that it connects from.
    incoming: Weak<RegisteredConnection>,
}

impl KnownAddresses {
    fn source(&self) -> Option<String> {
        let open =
            self.incoming.upgrade().filter(|connection| connection.quic.close_reason().is_none());
        open.map(|connection| connection.quic.remote_address().to_string())
    }
}

/// The addresses of a peer, shared with the task that connects to it.
pub(crate) struct PeerAddresses {
    known: Mutex<KnownAddresses>,
    /// Changes when there may be a new address, and when the peer connects to this node.
    found: watch::Sender<()>,
}

impl PeerAddresses {
    pub(crate) fn new(recorded: String, incoming: Weak<RegisteredConnection>) -> Self {
        let known = KnownAddresses { working: None, recorded, reported: None, incoming };
        Self { known: Mutex::new(known), found: watch::Sender::new(()) }
    }

    /// Sets the address from the cluster's records. A new address supersedes an earlier report.
    pub(crate) fn set_recorded(&self, addr: String) {
        let mut known = self.known.lock();
        if known.recorded != addr {
            known.recorded = addr;
            known.reported = None;
            self.found.send_replace(());
        }
    }

    /// Sets the reported address.
    pub(crate) fn set_reported(&self, addr: String) {
        let mut known = self.known.lock();
        let reported = Some(addr).filter(|addr| *addr != known.recorded);
        if known.reported != reported {
            known.reported = reported;
            self.found.send_replace(());
        }
    }

    /// Notes a connection from the peer.
    pub(crate) fn set_incoming(&self, connection: &Arc<RegisteredConnection>) {
        self.known.lock().incoming = Arc::downgrade(connection);
        self.found.send_replace(());
    }

    /// Notes that the peer was reached at this address.
    pub(crate) fn set_working(&self, addr: String) {
        self.known.lock().working = Some(addr);
    }

    /// The first address to try.
    pub(crate) fn first(&self) -> String {
        let known = self.known.lock();
        known.working.as_ref().unwrap_or(&known.recorded).clone()
    }

    /// Returns the first address that is not in `tried`, or `None` if all have been tried.
    pub(crate) fn next(&self, tried: &[String]) -> Option<String> {
        let known = self.known.lock();
        let recorded = Some(known.recorded.clone());
        let reported = known.reported.clone();
        let all = [known.working.clone(), recorded, reported, known.source()];
        all.into_iter().flatten().find(|addr| !tried.contains(addr))
    }

    /// Returns the address to pass on to other members: the reported address if there is one, and
    /// otherwise the address that works from here.
    pub(crate) fn for_others(&self) -> String {
        let reported = self.known.lock().reported.clone();
        reported.unwrap_or_else(|| self.first())
    }

    /// Waits until there is an address that is not in `tried`.
    pub(crate) async fn wait_for_next(&self, tried: &[String]) {
        let mut found = self.found.subscribe();
        while self.next(tried).is_none() {
            // This cannot fail, because `self` owns the sender.
            let _ = found.changed().await;
        }
    }

    /// Returns a receiver that is notified when it is worth connecting again without waiting for
    /// the backoff.
    pub(crate) fn changes(&self) -> watch::Receiver<()> {
        self.found.subscribe()
    }
}
