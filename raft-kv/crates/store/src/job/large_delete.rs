//! Deletes a range, or the keys of an ended lease, when there are too many keys for one batch.
//!
//! These deletes run as [jobs](super), and create one revision like any other delete.

use bytes::Bytes;
use raft_kv_types::error::StorageFailure;
use raft_kv_types::{DeleteRequest, DeleteResponse, KeyRange};

use super::record::{DeleteTarget, StagedRevision, Work};
use crate::apply::batch::ApplyBatch;
use crate::apply::error::ApplyError;
use crate::apply::request_budget::RequestBudget;
use crate::command::{Command, CommandResponse, may_take_steps};
use crate::kv::versions::{Versions, is_deleted, versions};
use crate::limits::APPLY_STEP_BYTES;
use crate::sizes::{change_size, disk_size};
use crate::tables::StateView;
use crate::tables::format::VersionRecord;
use crate::{kv, lease};

impl DeleteTarget {
    /// Its keys from `place` on, or all for an empty one.
    fn keys<'v>(&self, view: &'v dyn StateView, place: &Bytes) -> Versions<'v> {
        match self {
            Self::Range(range) => {
                let key = place.max(&range.key).clone();
                versions(view, &KeyRange { key, end: range.end.clone() }, None)
            }
            Self::Lease(id) => lease::attached_versions(view, *id, place),
        }
    }

    /// Whether this one of its keys is deleted.
    fn deletes(&self, key: &[u8], version: &VersionRecord) -> bool {
        match self {
            Self::Range(range) => is_deleted(range, key, version),
            Self::Lease(_) => true,
        }
    }
}

/// The keys of one step.
struct StepKeys {
    keys: Vec<(Bytes, VersionRecord)>,
    /// The first key of the next step, if there is one.
    next: Option<Bytes>,
}

impl StepKeys {
    fn read(
        batch: &ApplyBatch,
        target: &DeleteTarget,
        place: &Bytes,
    ) -> Result<Self, StorageFailure> {
        let mut keys = Vec::new();
        let mut bytes = 0;
        for pair in target.keys(batch.view(), place) {
            let (key, version) = pair?;
            if keys.len() >= batch.options.step_keys || bytes >= APPLY_STEP_BYTES {
                return Ok(Self { keys, next: Some(key) });
            }

            // The values are not read here, but a watcher may get all of a step's values at once.
            bytes += change_size(key.len(), version.value_len());
            keys.push((key, version));
        }
        Ok(Self { keys, next: None })
    }
}

/// Whether a delete has to run as a job, because it has more keys than one step.
pub fn is_large(batch: &ApplyBatch, request: &DeleteRequest) -> Result<bool, StorageFailure> {
    if !may_take_steps(request) {
        return Ok(false);
    }
    let target = DeleteTarget::Range(request.range.clone());
    Ok(StepKeys::read(batch, &target, &Bytes::new())?.next.is_some())
}

/// What a delete that may run as a job writes to the disk, in bytes; 0 for other commands.
pub fn disk_growth(view: &dyn StateView, command: &Command) -> Result<u64, StorageFailure> {
    let target = match command {
        Command::Delete(request) if may_take_steps(request) => {
            DeleteTarget::Range(request.range.clone())
        }
        Command::LeaseRevoke { id } => DeleteTarget::Lease(*id),
        _ => return Ok(0),
    };
    let size = |(key, version): (Bytes, VersionRecord)| disk_size(key.len(), version.value_len());
    target.keys(view, &Bytes::new()).map(|pair| pair.map(size)).sum()
}

/// Starts a delete that [is large](is_large), unless it exceeds the limits of its caller.
pub fn start(
    batch: &mut ApplyBatch,
    request: &DeleteRequest,
) -> Result<CommandResponse, ApplyError> {
    if batch.command.is_limited {
        let mut budget = RequestBudget::for_steps(true);
        kv::search_deletes(batch.view(), request, &mut budget, &mut |_, _| {})?;
    }
    let target = DeleteTarget::Range(request.range.clone());
    batch.start_job(Work::Delete { target, next_key: Bytes::new() })
}

/// Deletes the next keys. Returns the response if they were the last ones.
pub fn step(
    batch: &mut ApplyBatch,
    target: &DeleteTarget,
    next_key: &mut Bytes,
    staged: &mut Option<StagedRevision>,
) -> Result<Option<CommandResponse>, ApplyError> {
    let staged = staged.get_or_insert_with(|| StagedRevision::new(batch.next()));
    let StepKeys { mut keys, next } = StepKeys::read(batch, target, next_key)?;

    keys.retain(|(key, version)| target.deletes(key, version));
    batch.stage(staged, next.is_none(), |batch| {
        keys.into_iter().try_for_each(|(key, version)| batch.delete(key, version))
    })?;
    if let Some(next) = next {
        *next_key = next;
        return Ok(None);
    }

    Ok(Some(match target {
        DeleteTarget::Range(_) => {
            let deleted = staged.summary.deletes as i64;
            CommandResponse::Delete(DeleteResponse { deleted, prevs: Vec::new() })
        }
        DeleteTarget::Lease(id) => {
            lease::changes::remove(batch, *id);
            CommandResponse::Done
        }
    }))
}
