//! Removes an unfinished job from a state that is being restored or recovered.
//!
//! No client has seen the job's changes in that state, and the job's remaining steps will never
//! arrive. The state therefore continues as if the job had never been started.

use bytes::Bytes;
use raft_kv_types::Revision;
use raft_kv_types::error::StorageFailure;

use super::record::Job;
use super::steps;
use crate::apply::batch::ApplyBatch;
use crate::history::points::forget_revisits;
use crate::tables::format::{
    ChangeRecord, SupersededVersion, attached_key, changed_key, damaged, load, log_key, past_key,
    value_key,
};
use crate::tables::{StateStore, Table};
use crate::{StateMachine, lease};

impl<S: StateStore> StateMachine<S> {
    /// Removes the running job, if there is one, together with everything that it has staged. This
    /// bypasses the log, so it is only for a state that no longer belongs to a running cluster.
    /// Nothing is flushed.
    pub fn discard_job(&mut self) -> Result<(), StorageFailure> {
        // Each part has its own batch, so this needs no more memory than the job did.
        while let Some(job) = self.state.job.as_deref().cloned() {
            self.write_directly(|batch| discard_last_part(batch, job))?;
        }
        Ok(())
    }
}

/// Reverts the last part that the job has staged, or removes the job if no part is left.
fn discard_last_part(batch: &mut ApplyBatch, mut job: Job) -> Result<(), StorageFailure> {
    batch.set_job(None);
    let Some(staged) = job.staged.as_mut().filter(|staged| staged.parts > 0) else {
        forget_revisits(&mut batch.overlay)?;
        return steps::remove(batch, &job);
    };

    staged.parts -= 1;
    let key = log_key(staged.summary.revision, staged.parts);
    for change in batch.read_part(&key)? {
        revert(batch, staged.summary.revision, change)?;
    }

    batch.overlay.remove(Table::Log, key);
    steps::save(batch, job);
    Ok(())
}

/// Makes the version that a staged change superseded the live version again.
fn revert(
    batch: &mut ApplyBatch,
    staged: Revision,
    ChangeRecord { key, superseded, .. }: ChangeRecord,
) -> Result<(), StorageFailure> {
    batch.overlay.remove(Table::Live, key.clone());
    batch.overlay.remove(Table::Values, value_key(&key, staged));
    if superseded == 0 {
        return Ok(());
    }

    let past = past_key(&key, superseded);
    let SupersededVersion { stored, .. } = load(batch.view(), Table::Past, &past)?
        .ok_or_else(|| damaged(Table::Past, "a current version is missing"))?;
    batch.overlay.remove(Table::Past, past);
    batch.overlay.put(Table::Live, key.clone(), &stored);

    if stored.lease != 0 {
        batch.overlay.write(Table::Attached, attached_key(stored.lease, &key), Some(Bytes::new()));
        lease::hold(&mut batch.overlay, stored.lease, &key, stored.value_len())?;
    }
    // If the job deleted the key, rollback points may have forgotten that it was ever created.
    if let Some(pin) = batch.state.pins.newest_before(&key, stored.mod_revision) {
        batch.overlay.put(Table::Changed, changed_key(pin, &key), &());
    }
    Ok(())
}
