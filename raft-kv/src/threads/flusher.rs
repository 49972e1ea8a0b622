//! Flushes the state and creates checkpoints in the background, so that entries can be applied during
//! the seconds that this may take.
//!
//! The Raft thread starts this work itself. A request to the apply thread would wait behind that
//! thread's backlog, which is longest just when the write buffer is filling up.

use std::sync::mpsc::Sender;

use raft_kv_consensus::log::Durable;
use raft_kv_engine::engine::EngineInput;
use raft_kv_rocks::state::StateDb;
use raft_kv_store::{StateStore, Table};
use raft_kv_types::SnapshotMeta;
use raft_kv_types::error::StorageFailure;

use super::shared::{RaftThreadMessage, RaftThreadSender, spawn};
use super::snapshots::CheckpointStore;

/// Runs each flush on a thread of its own, and reports its result to the Raft thread.
pub(super) struct Flusher {
    pub(super) state: StateDb,
    pub(super) back: RaftThreadSender,
    /// A shutdown waits until all clones of this sender have been dropped.
    pub(super) running: Sender<()>,
}

impl Flusher {
    /// Starts a flush. `applied` is an entry that the state already contains.
    pub(super) fn flush(&self, applied: SnapshotMeta) {
        self.start(Some(self.running.clone()), |state| {
            state.flush().map(|()| EngineInput::Flushed(applied))
        });
    }

    /// Like [`flush`](Self::flush), and also erases data that is sealed with a retired key. A
    /// shutdown does not wait for this, because it may in turn be waiting for a reader.
    pub(super) fn rewrite(&self, applied: SnapshotMeta) {
        self.start(None, |state| {
            state.rewrite(Table::Trust).map(|()| EngineInput::Flushed(applied))
        });
    }

    /// Starts a flush that ends with a new checkpoint in `checkpoints`.
    pub(super) fn checkpoint(&self, checkpoints: CheckpointStore) {
        self.start(Some(self.running.clone()), move |state| {
            checkpoints.make(state).map(EngineInput::CheckpointMade)
        });
    }

    /// Runs `work` on a new thread, which keeps `running` until it has finished.
    fn start(
        &self,
        running: Option<Sender<()>>,
        work: impl FnOnce(&StateDb) -> Result<EngineInput<Durable>, StorageFailure> + Send + 'static,
    ) {
        let (state, back) = (self.state.clone(), self.back.clone());
        spawn("raft-kv flush", move || {
            let message = match work(&state) {
                Ok(result) => RaftThreadMessage::Input(result),
                Err(failed) => RaftThreadMessage::StorageFailed(failed),
            };
            // The Raft thread may have ended in the meantime.
            let _ = back.send(message);

            // The database must be released before a shutdown can complete.
            drop(state);
            drop(running);
        });
    }
}
