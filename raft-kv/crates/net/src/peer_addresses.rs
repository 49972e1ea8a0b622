//! The addresses at which a peer may be reached.
//!
//! The address in the cluster's records can be outdated or wrong: a member that was moved can only
//! update it after the others have found the member. A wrong address does no harm, because a
//! connection is used only if the peer's certificate contains the expected ID.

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
    /// The address that the peer or another member has reported since.
    reported: Option<String>,
    /// The peer's last connection to this node. While it is open, the peer can be reached at its
    /// source, because a node listens on the socket that it connects from.
    incoming: Weak<RegisteredConnection>,
}

impl KnownAddresses {
    fn source(&self) -> Option<String> {
        let open =
            self.incoming.upgrade().filter(|connection| connection.quic.close_reason().is_none());
        open.map(|connection| connection.quic.remote_address().to_string())
    }
}

/// Where to connect to a peer, shared with the task that does it.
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

    /// Sets the address in the cluster's records. A new one replaces an earlier report.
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

    /// The next address to try after those in `tried`; `None` after the last one.
    pub(crate) fn next(&self, tried: &[String]) -> Option<String> {
        let known = self.known.lock();
        let recorded = Some(known.recorded.clone());
        let reported = known.reported.clone();
        let all = [known.working.clone(), recorded, reported, known.source()];
        all.into_iter().flatten().find(|addr| !tried.contains(addr))
    }

    /// The address for other members: the one that was reported, or the one that works here.
    pub(crate) fn for_others(&self) -> String {
        let reported = self.known.lock().reported.clone();
        reported.unwrap_or_else(|| self.first())
    }

    /// Waits until there is an address that is not in `tried`.
    pub(crate) async fn wait_for_next(&self, tried: &[String]) {
        let mut found = self.found.subscribe();
        while self.next(tried).is_none() {
            // The sender is `self`.
            let _ = found.changed().await;
        }
    }

    /// Changes when it makes sense to connect without waiting.
    pub(crate) fn changes(&self) -> watch::Receiver<()> {
        self.found.subscribe()
    }
}
