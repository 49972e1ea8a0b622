//! The sessions of a member, and which of them must be notified of a change. All sessions share one
//! watch of each kind.
//!
//! The registry collects the changes of each session's tasks. Whenever it may have missed a change,
//! the session reads its whole state again (see `worker_state`).

use std::collections::{BTreeMap, BTreeSet};

use parking_lot::Mutex;
use raft_kv_types::error::Rejection;
use raft_kv_types::{NodeId, Revision};
use tokio::sync::watch;

use crate::types::ObjectKey;

/// Identifies a session across all members. All sessions of one member have the same first number.
pub type SessionId = [u64; 2];

/// Notifications for a session.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct SessionSignal {
    /// Counts the changes that may affect the session.
    pub changes: u64,
    /// A newer session of the same node has replaced this one.
    pub replaced: bool,
}

/// Maximum number of changes that are collected for one session.
const MAX_COLLECTED: usize = 256;

/// A write in the index of tasks by node.
#[derive(Debug)]
pub struct TaskChange {
    pub id: String,
    pub revision: Revision,
    pub exists: bool,
}

#[derive(Debug)]
struct SessionEntry {
    /// All changes since the session last took them, or `None` if the list would be incomplete.
    collected: Option<Vec<TaskChange>>,
    id: SessionId,
    signal: watch::Sender<SessionSignal>,
    needs: BTreeSet<ObjectKey>,
    /// The revision of the record that marks the node as connected through this session. `None`
    /// until the record is written.
    recorded: Option<i64>,
    /// The newest record of another session of the node that the watch has delivered.
    other: i64,
}

impl SessionEntry {
    fn notify(&mut self, change: Option<TaskChange>) {
        match (&mut self.collected, change) {
            (Some(all), Some(change)) if all.len() < MAX_COLLECTED => all.push(change),
            _ => self.collected = None,
        }
        self.signal.send_modify(|signal| signal.changes += 1);
    }

    /// Ends the session if another one was recorded after it.
    fn compare(&self) {
        if self.recorded.is_some_and(|recorded| self.other > recorded) {
            self.signal.send_modify(|signal| signal.replaced = true);
        }
    }
}

#[derive(Debug, Default)]
struct Sessions {
    of_node: BTreeMap<NodeId, SessionEntry>,
    needing: BTreeMap<ObjectKey, BTreeSet<NodeId>>,
}

/// The sessions of one member.
#[derive(Debug, Default)]
pub struct SessionRegistry(Mutex<Sessions>);

impl SessionRegistry {
    /// Adds a session. An existing session of the same node ends.
    ///
    /// # Errors
    /// [`Rejection::TooManySessions`] if there are already `max` sessions of other nodes.
    pub fn add(
        &self,
        node: NodeId,
        id: SessionId,
        max: usize,
    ) -> Result<watch::Receiver<SessionSignal>, Rejection> {
        let mut sessions = self.0.lock();
        if sessions.of_node.len() >= max && !sessions.of_node.contains_key(&node) {
            return Err(Rejection::TooManySessions);
        }

        sessions.drop_of(node);
        let (signal, listen) = watch::channel(SessionSignal::default());
        let entry = SessionEntry {
            collected: None,
            id,
            signal,
            needs: BTreeSet::new(),
            recorded: None,
            other: 0,
        };
        sessions.of_node.insert(node, entry);
        Ok(listen)
    }

    /// Removes a session.
    pub fn remove(&self, node: NodeId, id: SessionId) {
        let mut sessions = self.0.lock();
        if sessions.of_node.get(&node).is_some_and(|entry| entry.id == id) {
            sessions.drop_of(node);
        }
    }

    /// Sets the objects that the session's worker needs. If any of them is new, the session is
    /// notified, because that object may have changed since the session read it.
    pub fn needs<'a>(
        &self,
        node: NodeId,
        id: SessionId,
        keys: impl Iterator<Item = &'a ObjectKey>,
    ) {
        let mut sessions = self.0.lock();
        let Sessions { of_node, needing } = &mut *sessions;
        let Some(entry) = of_node.get_mut(&node).filter(|entry| entry.id == id) else { return };

        let needed: BTreeSet<ObjectKey> = keys.cloned().collect();
        for gone in entry.needs.difference(&needed) {
            let is_unused = needing.get_mut(gone).map(|nodes| {
                nodes.remove(&node);
                nodes.is_empty()
            });
            if is_unused == Some(true) {
                needing.remove(gone);
            }
        }

        for new in needed.difference(&entry.needs) {
            needing.entry(new.clone()).or_default().insert(node);
        }

        if !needed.is_subset(&entry.needs) {
            entry.notify(None);
        }
        entry.needs = needed;
    }

    /// Notifies sessions of the changes of their tasks. A change from an incomplete revision is
    /// `None`.
    pub fn tasks_changed(&self, changes: Vec<(NodeId, Option<TaskChange>)>) {
        let mut sessions = self.0.lock();
        for (node, change) in changes {
            if let Some(entry) = sessions.of_node.get_mut(&node) {
                entry.notify(change);
            }
        }
    }

    /// All changes for a session since the last call; `None` if it must read its whole state.
    pub fn take_changes(&self, node: NodeId, id: SessionId) -> Option<Vec<TaskChange>> {
        self.0
            .lock()
            .of_node
            .get_mut(&node)
            .filter(|entry| entry.id == id)?
            .collected
            .replace(Vec::new())
    }

    /// Notifies all sessions whose worker needs this object.
    pub fn object_changed(&self, key: &ObjectKey) {
        let Sessions { of_node, needing } = &mut *self.0.lock();
        for node in needing.get(key).into_iter().flatten() {
            if let Some(entry) = of_node.get_mut(node) {
                entry.notify(None);
            }
        }
    }

    /// Notes that session `id` of the node, on any member, was recorded at `revision`. A session on
    /// this member that was recorded earlier ends. The watch may deliver the record of an older
    /// session late, so the revisions decide and not the order of the calls.
    pub fn recorded(&self, node: NodeId, id: SessionId, revision: i64) {
        let mut sessions = self.0.lock();
        let Some(entry) = sessions.of_node.get_mut(&node) else { return };
        if entry.id == id {
            entry.recorded = entry.recorded.max(Some(revision));
        } else {
            entry.other = entry.other.max(revision);
        }
        entry.compare();
    }

    /// Notifies all sessions, because any of their data may have changed.
    pub fn all_changed(&self) {
        for entry in self.0.lock().of_node.values_mut() {
            entry.notify(None);
        }
    }

    /// Number of sessions.
    pub fn len(&self) -> usize {
        self.0.lock().of_node.len()
    }
}

impl Sessions {
    fn drop_of(&mut self, node: NodeId) {
        let Some(entry) = self.of_node.remove(&node) else { return };
        entry.signal.send_modify(|signal| signal.replaced = true);
        for key in entry.needs {
            if let Some(nodes) = self.needing.get_mut(&key) {
                nodes.remove(&node);
                if nodes.is_empty() {
                    self.needing.remove(&key);
                }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn object(id: &str) -> ObjectKey {
        ObjectKey { kind: "secret".into(), id: id.into() }
    }

    #[test]
    fn only_affected_sessions_are_notified() {
        let registry = SessionRegistry::default();
        let one = registry.add(NodeId(1), [1, 0], 10).unwrap();
        let two = registry.add(NodeId(2), [2, 0], 10).unwrap();
        let changes = || (one.borrow().changes, two.borrow().changes);

        registry.needs(NodeId(1), [1, 0], [object("a"), object("b")].iter());
        registry.needs(NodeId(2), [2, 0], [object("b")].iter());
        assert_eq!(changes(), (1, 1), "new objects are read once more");

        registry.tasks_changed(vec![(NodeId(1), None)]);
        assert_eq!(changes(), (2, 1));
        registry.object_changed(&object("b"));
        assert_eq!(changes(), (3, 2));
        registry.object_changed(&object("a"));
        assert_eq!(changes(), (4, 2));

        registry.needs(NodeId(1), [1, 0], [object("b")].iter());
        registry.object_changed(&object("a"));
        assert_eq!(changes(), (4, 2));

        registry.remove(NodeId(1), [1, 0]);
        registry.remove(NodeId(2), [2, 0]);
        assert!(registry.0.lock().needing.is_empty());
        assert_eq!(registry.len(), 0);
    }

    #[test]
    fn a_newer_session_ends_the_older_one_and_their_number_is_limited() {
        let registry = SessionRegistry::default();
        let old = registry.add(NodeId(1), [1, 0], 2).unwrap();
        let new = registry.add(NodeId(1), [2, 0], 2).unwrap();
        assert!(old.borrow().replaced && !new.borrow().replaced);
        registry.remove(NodeId(1), [1, 0]);
        assert_eq!(registry.len(), 1, "the end of the old session does not affect the new one");
        registry.recorded(NodeId(1), [1, 0], 8);
        registry.recorded(NodeId(1), [2, 0], 9);
        assert!(!new.borrow().replaced, "the record of the old session arrived first");
        registry.recorded(NodeId(1), [1, 0], 8);
        assert!(!new.borrow().replaced, "the record of the old session arrived last");
        registry.recorded(NodeId(1), [3, 0], 10);
        assert!(new.borrow().replaced);
        let _other = registry.add(NodeId(2), [4, 0], 2).unwrap();
        assert_eq!(registry.add(NodeId(3), [5, 0], 2).map(drop), Err(Rejection::TooManySessions));
        assert!(registry.add(NodeId(2), [6, 0], 2).is_ok());
    }
}
