//! Executes the next step of a job, and cleans up after the last step.

use raft_kv_types::error::StorageFailure;

use super::large_delete;
use super::record::{Job, StagedRevision, Work};
use crate::apply::batch::ApplyBatch;
use crate::apply::error::ApplyError;
use crate::command::{Command, CommandResponse};
use crate::history::points;
use crate::tables::Table;
use crate::tables::format::meta;

/// Executes one step, and returns the response if this was the last step. A step may reject the
/// command only as long as the job has staged nothing.
pub fn execute(
    batch: &mut ApplyBatch,
    job: &mut Job,
) -> Result<Option<CommandResponse>, ApplyError> {
    let response = match (&mut job.work, &job.proposal.command) {
        (Work::Delete { target, next_key }, _) => {
            return large_delete::step(batch, target, next_key, &mut job.staged);
        }
        (Work::MeasureDelete { range, next_key, disk_bytes }, _) => {
            // Taking the next revision blocks other writes, so the keys stay as they were measured.
            job.staged = Some(StagedRevision::new(batch.next()));
            job.work = large_delete::measure_step(batch, range.clone(), next_key, *disk_bytes)?;
            None
        }
        (Work::Rollback(rollback), Command::Point(change)) => {
            points::rollback_step(batch, change, rollback, &mut job.staged)?
        }
        (Work::CreatePoint { at, until, next_record }, Command::Point(change)) => {
            points::create_step(batch, change, (*at, *until), next_record)?
        }
        _ => unreachable!("only commands about rollback points start these jobs"),
    };
    Ok(response.map(CommandResponse::Point))
}

/// Stores a job that has more steps to go.
pub fn save(batch: &mut ApplyBatch, job: Job) {
    batch.overlay.put(Table::Meta, meta::JOB, &job);
    for (revision, prefix) in job.pins() {
        batch.pin(revision, prefix);
    }
    batch.set_job(Some(job));
}

/// Removes a job that has ended, and releases the versions that only the job needed.
pub fn remove(batch: &mut ApplyBatch, job: &Job) -> Result<(), StorageFailure> {
    batch.overlay.remove(Table::Meta, meta::JOB);
    batch.set_job(None);
    for (revision, prefix) in job.pins() {
        points::release_pin(batch, revision, prefix)?;
    }
    batch.repin()
}
