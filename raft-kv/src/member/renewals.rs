//! What each node may use of this member to keep its certificate current.
//!
//! Everything is counted by node, never by connection or stream. A node can open as many of those as
//! it likes, so a limit that depended on their number would be under its control.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::sync::Arc;
use std::time::{Instant, SystemTime};

use bytes::Bytes;
use parking_lot::Mutex;
use raft_kv_types::error::{Error, NotDone};
use raft_kv_types::ext::NotDoneExt;
use raft_kv_types::rate_limiter::RateLimiter;
use raft_kv_types::{NodeId, RootDigest};
use tokio::sync::watch;

use crate::internal_limits::{MIN_RENEWAL_INTERVAL, RENEWAL_BURST};

/// Maximum number of streams on which one member reports changes of the trusted roots to one node.
const MAX_CA_WATCHES_PER_NODE: usize = 16;
/// Maximum number of nodes whose recent renewals are remembered.
const MAX_TRACKED_NODES: usize = 4096;

/// The nodes that watch the trusted roots through this member, and the rate of their renewals.
#[derive(Debug)]
pub(crate) struct Renewals {
    /// The number of open watches of each node that has any.
    watches: Mutex<BTreeMap<NodeId, usize>>,
    rate: RateLimiter<NodeId>,
    /// What all watches send. They wait for this value rather than for changes of the state,
    /// because every renewal is such a change, and would wake the watches of the whole fleet.
    pub(crate) announcement: watch::Sender<Announcement>,
}

/// The part of the state that nodes watch.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub(crate) struct Announcement {
    pub(crate) roots: Vec<Bytes>,
    pub(crate) issuing: RootDigest,
    /// The deadline of the rotation in progress.
    pub(crate) deadline: Option<SystemTime>,
    pub(crate) managers: Vec<String>,
}

/// Counts as one watch of a node until it is dropped.
#[derive(Debug)]
pub(crate) struct WatchSlot {
    renewals: Arc<Renewals>,
    node: NodeId,
}

impl Default for Renewals {
    fn default() -> Self {
        let rate = RateLimiter::new(MIN_RENEWAL_INTERVAL * RENEWAL_BURST, MAX_TRACKED_NODES);
        Self { watches: Mutex::default(), rate, announcement: watch::Sender::default() }
    }
}

impl Renewals {
    /// Counts a renewal of `node`. Each renewal is a log entry.
    ///
    /// # Errors
    /// [`NotDone::LimitReached`] if the node has renewed too often.
    pub(crate) fn admit_renewal(&self, node: NodeId, now: Instant) -> Result<(), Error> {
        if !self.rate.wait(&node, MIN_RENEWAL_INTERVAL, now).is_zero() {
            return Err(Error::NotDone(NotDone::limit_reached(
                "certificate renewals of this node",
            )));
        }
        self.rate.charge(node, MIN_RENEWAL_INTERVAL, now);
        Ok(())
    }

    /// Counts a new watch of `node`.
    ///
    /// # Errors
    /// [`NotDone::LimitReached`] if the node has too many.
    pub(crate) fn admit_watch(self: &Arc<Self>, node: NodeId) -> Result<WatchSlot, Error> {
        let mut watches = self.watches.lock();
        let count = watches.entry(node).or_default();
        if *count >= MAX_CA_WATCHES_PER_NODE {
            return Err(Error::NotDone(NotDone::limit_reached("certificate watches of this node")));
        }

        *count += 1;
        Ok(WatchSlot { renewals: self.clone(), node })
    }

    /// The nodes that have a watch, and therefore renew their certificates automatically.
    pub(crate) fn watching_nodes(&self) -> Vec<NodeId> {
        self.watches.lock().keys().copied().collect()
    }
}

impl Drop for WatchSlot {
    fn drop(&mut self) {
        if let Entry::Occupied(mut count) = self.renewals.watches.lock().entry(self.node) {
            *count.get_mut() -= 1;
            if *count.get() == 0 {
                count.remove();
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const GREEDY: NodeId = NodeId(1);
    const OTHER: NodeId = NodeId(2);

    #[test]
    fn a_node_counts_once_however_many_watches_it_opens() {
        let renewals = Arc::new(Renewals::default());
        let slots: Vec<_> = (0..1000).filter_map(|_| renewals.admit_watch(GREEDY).ok()).collect();
        let _other = renewals.admit_watch(OTHER).unwrap();
        assert_eq!(slots.len(), MAX_CA_WATCHES_PER_NODE);
        assert_eq!(renewals.watching_nodes(), [GREEDY, OTHER]);

        drop(slots);
        assert_eq!(renewals.watching_nodes(), [OTHER]);
    }

    #[test]
    fn the_renewals_of_each_node_have_a_rate_limit() {
        let (renewals, now) = (Renewals::default(), Instant::now());
        let admitted = (0..1000).filter(|_| renewals.admit_renewal(GREEDY, now).is_ok()).count();
        assert_eq!(admitted, RENEWAL_BURST as usize);

        renewals.admit_renewal(OTHER, now).unwrap();
        renewals.admit_renewal(GREEDY, now + MIN_RENEWAL_INTERVAL).unwrap();
    }
}
