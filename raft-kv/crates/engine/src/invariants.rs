//! The invariants between the parts of an [`Engine`], which hold after each call to `process`.

use raft_kv_consensus::raft::LogView;
use raft_kv_types::RaftRole;

use crate::engine::Engine;

impl<L: LogView> Engine<L> {
    /// Returns the first invariant that does not hold. The simulator checks this after each step.
    pub fn broken_invariant(&self) -> Option<&'static str> {
        let raft = self.core.status();
        let leads = raft.role == RaftRole::Leader;
        let invariants = [
            ("the published leadership is that of Raft", self.leadership == self.core.leadership()),
            ("only a leader is ready", leads || !self.leadership.ready),
            ("only a leader keeps the proposals of others", leads || self.forwarded.is_empty()),
            ("only what Raft has handed out is applied", self.applied.index <= raft.handed_out),
            ("only what is committed is handed out", raft.handed_out <= raft.commit),
            ("the log has all that is committed", raft.commit <= raft.last_index),
            (
                "writes are held back only for a snapshot that is not applied",
                self.held_writes.is_empty() || self.applied.index < raft.handed_out,
            ),
            (
                "a member that may be an old copy does not lead",
                !leads || !self.directory_check.is_passive(),
            ),
        ];
        invariants.into_iter().find(|(_, holds)| !holds).map(|(invariant, _)| invariant)
    }
}
