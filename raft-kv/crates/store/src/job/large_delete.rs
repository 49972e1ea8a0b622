//! Deletes a range, or the keys of a revoked or expired lease, if there are too many keys for one
//! batch.
//!
//! These deletes run as [jobs](super), and create one revision like any other delete.

use bytes::Bytes;
use raft_kv_types::error::StorageFailure;
use raft_kv_types::footprint::Footprint;
use raft_kv_types::{DeleteRequest, DeleteResponse, KeyRange};

use super::record::{DeleteTarget, StagedRevision, Work};
use crate::apply::batch::ApplyBatch;
use crate::apply::error::ApplyError;
use crate::apply::request_budget::RequestBudget;
use crate::command::{CommandResponse, may_take_steps};
use crate::disk_size::{disk_size, max_disk_size};
use crate::kv::versions::{Versions, is_deleted, versions};
use crate::limits::APPLY_STEP_BYTES;
use crate::quota::disk::{self, DiskUse};
use crate::tables::StateView;
use crate::tables::format::VersionRecord;
use crate::{kv, lease};

/// A measuring step covers this many times as many keys as a deleting step, because measuring is
/// much faster.
const MEASURED_KEYS_FACTOR: usize = 16;

impl DeleteTarget {
    /// Returns the target's keys starting at `from`, or all of its keys if `from` is empty.
    fn keys<'v>(&self, view: &'v dyn StateView, from: &Bytes) -> Versions<'v> {
        match self {
            Self::Range(range) => {
                let key = from.max(&range.key).clone();
                versions(view, &KeyRange { key, end: range.end.clone() }, None)
            }
            Self::Lease(id) => lease::attached_versions(view, *id, from),
        }
    }

    /// Returns whether this key, which belongs to the target, is actually deleted.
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
        from: &Bytes,
    ) -> Result<Self, StorageFailure> {
        let mut keys = Vec::new();
        let mut bytes = 0;
        for pair in target.keys(batch.view(), from) {
            let (key, version) = pair?;
            if keys.len() >= batch.options.step_keys || bytes >= APPLY_STEP_BYTES {
                return Ok(Self { keys, next: Some(key) });
            }

            // The values are not read here, but they count because a watcher may receive all of a
            // step's values at once.
            bytes += Footprint::Change.of(key.len(), version.value_len());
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

/// Starts a delete that [is large](is_large), unless it exceeds the limits of its caller.
pub fn start(
    batch: &mut ApplyBatch,
    request: &DeleteRequest,
) -> Result<CommandResponse, ApplyError> {
    if batch.command.is_limited {
        // This search changes nothing. It only fails if the delete would exceed the budget.
        let mut budget = RequestBudget::for_steps(batch.command.is_limited);
        kv::search_deletes(batch.view(), request, &mut budget, &mut |_, _| {})?;
    }

    // If there is room to delete every key in the store, the range need not be measured.
    let used = batch.state.used;
    let surely_fits = max_disk_size(used.keys, used.bytes) <= disk::room(batch, DiskUse::Delete);
    let (range, next_key) = (request.range.clone(), Bytes::new());
    batch.start_job(match surely_fits {
        true => Work::Delete { target: DeleteTarget::Range(range), next_key },
        false => Work::MeasureDelete { range, next_key, disk_bytes: 0 },
    })
}

/// Adds the disk space for deleting the next keys to `disk_bytes`, and returns the remaining work.
/// After the last key, it rejects the delete unless the disks have room for it.
pub fn measure_step(
    batch: &ApplyBatch,
    range: KeyRange,
    next_key: &Bytes,
    mut disk_bytes: u64,
) -> Result<Work, ApplyError> {
    let target = DeleteTarget::Range(range.clone());
    let max_keys = batch.options.step_keys.saturating_mul(MEASURED_KEYS_FACTOR);
    let mut key_bytes = 0;

    for (count, pair) in target.keys(batch.view(), next_key).enumerate() {
        let (key, version) = pair?;
        if count >= max_keys || key_bytes >= APPLY_STEP_BYTES {
            return Ok(Work::MeasureDelete { range, next_key: key, disk_bytes });
        }
        key_bytes += key.len();
        if target.deletes(&key, &version) {
            disk_bytes += disk_size(key.len(), version.value_len());
        }
    }

    disk::check_room(batch, DiskUse::Delete, disk_bytes)?;
    Ok(Work::Delete { target, next_key: Bytes::new() })
}

/// Deletes the next keys. Returns the response if no keys are left.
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
