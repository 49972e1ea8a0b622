//! Notifies watchers once a batch has been stored. The watchers then fetch their events themselves,
//! either from the cache of recent changes or, if they are far behind, from the store. A watcher
//! that does not fetch its events costs only its entry in the registry.

use std::collections::HashMap;
use std::sync::Arc;

use parking_lot::{Mutex, MutexGuard};
use raft_kv_net::{FairBudget, FairQueue};
use raft_kv_store::LargeRevision;
use raft_kv_store::watch::{WatchHub, WatchHubOptions, WatcherId};
use raft_kv_types::error::Rejection;
use raft_kv_types::{NodeId, Revision, RevisionEvents, WatchRequest};
use tokio::sync::Notify;

use super::history_searcher::HistorySearcher;

/// Maximum number of concurrent reads of history for watchers on one node. Each holds about
/// `WATCH_BATCH_BYTES`.
const MAX_WATCH_READS: usize = 8;

/// Tells the consumer of a set of watchers which of them may have events. The consumer adds them to
/// its own queue, because no write could be published while the registry did that.
#[derive(Default)]
pub(crate) struct WatchNotifier {
    /// The watchers that were woken since the consumer last checked, by the IDs that it chose.
    pub(crate) woken: Mutex<Vec<i64>>,
    pub(crate) notify: Notify,
}

impl WatchNotifier {
    fn notify(&self, id: i64) {
        self.woken.lock().push(id);
        self.notify.notify_one();
    }
}

pub(crate) struct RegistryState {
    pub(crate) hub: WatchHub,
    /// The consumer of each watcher, and its ID there.
    notifiers: HashMap<WatcherId, (Arc<WatchNotifier>, i64)>,
}

impl RegistryState {
    /// Adds a watcher, which its consumer knows as `id`.
    pub(crate) fn add(
        &mut self,
        request: WatchRequest,
        notifier: &Arc<WatchNotifier>,
        id: i64,
    ) -> Result<WatcherId, Rejection> {
        let watcher = self.hub.add(request)?;
        self.notifiers.insert(watcher, (notifier.clone(), id));
        if !self.hub.is_idle(watcher) {
            notifier.notify(id);
        }
        Ok(watcher)
    }

    pub(crate) fn remove(&mut self, id: WatcherId) {
        self.hub.remove(id);
        self.notifiers.remove(&id);
    }

    fn notify(&self, watchers: Vec<WatcherId>) {
        for watcher in watchers {
            let (notifier, id) = &self.notifiers[&watcher];
            notifier.notify(*id);
        }
    }
}

/// The limits on watchers, which depend on the node's memory.
#[derive(Clone, Copy, Debug)]
pub struct WatchCapacity {
    /// The maximum number of watchers.
    pub watchers: usize,
    /// The maximum number of matches that all history searches can hold together.
    pub matches: usize,
    /// The size of the recent events that they share, in bytes.
    pub recent_bytes: usize,
}

/// All watchers of a node.
pub struct WatchRegistry {
    inner: Mutex<RegistryState>,
    /// Each node's share of the watchers. `None` stands for this process.
    pub(crate) shares: Arc<FairBudget<Option<NodeId>>>,
    pub(crate) searcher: Arc<HistorySearcher>,
    /// See [`WatchCapacity::matches`].
    pub(crate) max_matches: usize,
    /// Limits concurrent reads of history.
    pub(crate) reads: FairQueue<Option<NodeId>>,
}

impl WatchRegistry {
    pub(super) fn new(head: Revision, capacity: WatchCapacity) -> Self {
        let hub = WatchHub::new(WatchHubOptions { recent_bytes: capacity.recent_bytes }, head);
        Self {
            inner: Mutex::new(RegistryState { hub, notifiers: HashMap::new() }),
            shares: FairBudget::new(capacity.watchers, capacity.watchers / 8),
            searcher: Arc::default(),
            max_matches: capacity.matches,
            reads: FairQueue::new(MAX_WATCH_READS, MAX_WATCH_READS),
        }
    }

    pub(crate) fn lock(&self) -> MutexGuard<'_, RegistryState> {
        self.inner.lock()
    }

    /// Publishes the next revisions, and wakes the watchers that they concern.
    pub(super) fn publish(&self, changes: Vec<RevisionEvents>) {
        if changes.is_empty() {
            return;
        }

        let mut inner = self.lock();
        let woken = inner.hub.publish(changes);
        inner.notify(woken);
    }

    /// Publishes a revision with too many events to hold in memory: the watchers of its keys read
    /// them from the store.
    pub(super) fn publish_large(&self, large: &LargeRevision) {
        let mut inner = self.lock();
        let woken = inner.hub.publish_large(large);
        inner.notify(woken);
    }

    /// Wakes the watchers after a snapshot has replaced the whole state.
    pub(super) fn replaced(&self, head: Revision) {
        let mut inner = self.lock();
        let woken = inner.hub.advance(head);
        inner.notify(woken);
    }

    /// The number of watchers.
    pub(crate) fn len(&self) -> usize {
        self.lock().hub.len()
    }
}

#[cfg(test)]
mod tests {
    use raft_kv_types::{Event, EventKind, KeyValue};

    use super::*;

    #[test]
    fn a_consumer_that_does_not_look_is_told_once() {
        let capacity = WatchCapacity { watchers: 100, matches: 100, recent_bytes: 1 << 20 };
        let registry = WatchRegistry::new(1, capacity);
        let notifier = Arc::new(WatchNotifier::default());
        for (id, key) in [(7, "a"), (8, "b")] {
            let request = WatchRequest::key(key);
            registry.lock().add(request, &notifier, id).unwrap();
        }
        for revision in 2..5 {
            let kv = KeyValue { key: "a".into(), mod_revision: revision, ..KeyValue::default() };
            let events = vec![Event { kind: EventKind::Put, kv, prev: None }];
            registry.publish(vec![RevisionEvents { revision, events }]);
        }
        assert_eq!(*notifier.woken.lock(), [7]);
    }
}
