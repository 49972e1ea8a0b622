//! What a controller must remember about its own writes: which revisions and object statuses it has
//! written, and which writes may still commit although nobody is waiting for them any more.

use std::collections::BTreeSet;

use bytes::Bytes;
use parking_lot::Mutex;
use raft_kv_types::error::Error;
use raft_kv_types::{Compare, IdempotencyKey, Revision, Txn, TxnOp};

use crate::records::layout;
use crate::store::KeyValueStore;
use crate::transaction::commit_state::CommitState;
use crate::transaction::txn_builder::TxnBuilder;

/// The writes of one controller on one member. They outlast a term, as the cache does.
#[derive(Debug, Default)]
pub struct ControllerWrites {
    /// The keys and values of the statuses that the cache has not received yet. They are recorded
    /// before they are sent, because the watch can be faster than the response.
    statuses: Mutex<Vec<(Bytes, Bytes)>>,
    /// The revisions of the recent commits.
    revisions: Mutex<BTreeSet<Revision>>,
    /// The writes whose outcome was unknown when their call ended or was dropped.
    unsettled: Mutex<Vec<(IdempotencyKey, Effects)>>,
}

/// The effects of a transaction that concern the controller.
#[derive(Clone, Debug)]
pub struct Effects {
    pub changes_reserved_keys: bool,
    statuses: Vec<(Bytes, Bytes)>,
}

/// A write in progress. If it is dropped before it is finished, it counts as unsettled.
pub struct PendingWrite<'a> {
    writes: &'a ControllerWrites,
    key: IdempotencyKey,
    effects: Option<Effects>,
}

impl Effects {
    pub fn of<S: KeyValueStore>(txn: &TxnBuilder<'_, S>) -> Self {
        Self { changes_reserved_keys: txn.changes_reserved_keys(), statuses: txn.object_statuses() }
    }
}

impl ControllerWrites {
    /// Records a write that is about to be sent.
    pub fn begin(&self, key: IdempotencyKey, effects: Effects) -> PendingWrite<'_> {
        self.statuses.lock().extend(effects.statuses.iter().cloned());
        PendingWrite { writes: self, key, effects: Some(effects) }
    }

    /// Returns whether the controller itself has written this status, and forgets that write.
    pub fn take_status(&self, key: &Bytes, value: &Bytes) -> bool {
        let mut statuses = self.statuses.lock();
        let found = statuses.iter().position(|written| (&written.0, &written.1) == (key, value));
        found.map(|position| statuses.remove(position)).is_some()
    }

    /// Forgets all statuses, because the cache has skipped the revisions that contain them.
    pub fn clear_statuses(&self) {
        self.statuses.lock().clear();
    }

    /// Whether the controller itself has committed this recent `revision`.
    pub fn has_committed(&self, revision: Revision) -> bool {
        self.revisions.lock().contains(&revision)
    }

    /// Forgets the commits before `revision`.
    pub fn forget_commits_before(&self, revision: Revision) {
        let mut revisions = self.revisions.lock();
        *revisions = revisions.split_off(&revision);
    }

    /// Makes sure that each unsettled write has either committed or never will. The committed writes
    /// are recorded in `commits`, so that the cache waits for them. Cancel safe.
    pub async fn settle(
        &self,
        store: &impl KeyValueStore,
        commits: &CommitState,
    ) -> Result<(), Error> {
        loop {
            let Some((key, effects)) = self.unsettled.lock().first().cloned() else {
                return Ok(());
            };

            // If the write has been executed, the store repeats its response. Otherwise, this
            // request uses up the key, and the write will be ignored if it still arrives.
            match store.txn_once(key, failing_write()).await {
                Ok((header, response)) if response.succeeded => {
                    self.revisions.lock().insert(header.revision);
                    if effects.changes_reserved_keys {
                        commits.changed_reserved_keys(header.revision);
                    }
                }
                Ok(_) | Err(Error::Rejected(_)) => self.forget(&effects),
                Err(error) => return Err(error),
            }
            self.unsettled.lock().remove(0);
        }
    }

    fn forget(&self, uncommitted: &Effects) {
        for (key, value) in &uncommitted.statuses {
            self.take_status(key, value);
        }
    }
}

impl PendingWrite<'_> {
    /// Records the known outcome of the write: its revision, or `None` if it was not committed.
    pub fn finish(mut self, committed: Option<Revision>) {
        self.writes.revisions.lock().extend(committed);
        if let Some(effects) = self.effects.take()
            && committed.is_none()
        {
            self.writes.forget(&effects);
        }
    }
}

impl Drop for PendingWrite<'_> {
    fn drop(&mut self) {
        let unfinished = self.effects.take().map(|effects| (self.key, effects));
        self.writes.unsettled.lock().extend(unfinished);
    }
}

/// Returns a transaction whose condition never holds. It contains a write, because the store ignores
/// the idempotency key of a read.
fn failing_write() -> Txn {
    let no_task = layout::task("");
    let never = Compare::mod_revision(no_task.clone()).equals(Revision::MAX);
    Txn::new().when([never]).then([TxnOp::delete(no_task)])
}
