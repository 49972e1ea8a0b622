//! Applies a log without consensus, for a member that recovers from the loss of a quorum.

use raft_kv_consensus::files::Files;
use raft_kv_consensus::log::LogInspection;
use raft_kv_store::{StateMachine, StateStore};
use raft_kv_types::Revision;
use raft_kv_types::error::StorageFailure;

/// Applies every entry of `log` as if it were committed. Returns the revision of the last
/// entry that was certainly committed.
///
/// # Errors
/// An entry is damaged or can't be read, or the state can't be written.
pub fn apply_log(
    log: &LogInspection<impl Files>,
    machine: &mut StateMachine<impl StateStore>,
) -> Result<Revision, StorageFailure> {
    let mut committed_revision = machine.revision();

    loop {
        let mut applied = machine.applied();
        let mut entries = log.committed_entries(applied.index + 1, &mut applied.conf)?;

        // Stop at the commit index first, in order to learn its revision.
        if applied.index < log.hard.commit {
            entries.retain(|entry| entry.index <= log.hard.commit);
        }
        if entries.is_empty() {
            return Ok(committed_revision);
        }

        machine.apply(entries)?;
        if machine.applied().index <= log.hard.commit {
            committed_revision = machine.revision();
        }
    }
}
