//! Deletes of more keys than one batch may hold: those of a range, and those of a lease that ends.
//!
//! They run [in steps](super::partial_entry), and are one revision like any other delete. Smaller
//! ones share a batch with their neighbours in the log.

use bytes::Bytes;
use raft_kv_types::error::StorageFailure;
use raft_kv_types::{DeleteResponse, KeyRange, LeaseId};

use super::batch::ApplyBatch;
use super::error::ApplyError;
use super::partial_entry::PartialEntry;
use super::request_budget::RequestBudget;
use crate::command::{Command, CommandResponse, may_take_steps};
use crate::kv::versions::{Versions, is_deleted, versions};
use crate::limits::APPLY_STEP_BYTES;
use crate::sizes::{change_size, disk_size};
use crate::tables::StateView;
use crate::tables::format::VersionRecord;
use crate::{kv, lease};

/// The keys that a command deletes.
#[derive(Clone, Copy)]
enum Target<'a> {
    Range(&'a KeyRange),
    Lease(LeaseId),
}

impl<'a> Target<'a> {
    /// That of a command that may run in steps. Of the leases in an expiry, only the first one that
    /// exists may be large.
    fn of(view: &dyn StateView, command: &'a Command) -> Result<Option<Self>, StorageFailure> {
        match command {
            Command::Delete(request) if may_take_steps(request) => {
                Ok(Some(Self::Range(&request.range)))
            }
            Command::LeaseRevoke { id } => Ok(Some(Self::Lease(*id))),
            Command::LeaseExpire { ids, .. } => {
                for &id in ids {
                    if lease::exists(view, id)? {
                        return Ok(Some(Self::Lease(id)));
                    }
                }
                Ok(None)
            }
            _ => Ok(None),
        }
    }

    /// Its keys from `place` on, or all for an empty one.
    fn keys<'v>(self, view: &'v dyn StateView, place: &Bytes) -> Versions<'v> {
        match self {
            Self::Range(range) => {
                let key = place.max(&range.key).clone();
                versions(view, &KeyRange { key, end: range.end.clone() }, None)
            }
            Self::Lease(id) => lease::attached_versions(view, id, place),
        }
    }

    /// Whether this one of its keys is deleted.
    fn deletes(self, key: &[u8], version: &VersionRecord) -> bool {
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
    fn read(batch: &ApplyBatch, target: Target, place: &Bytes) -> Result<Self, StorageFailure> {
        let mut keys = Vec::new();
        let mut bytes = 0;
        for pair in target.keys(batch.view(), place) {
            let (key, version) = pair?;
            if keys.len() >= batch.options.step_keys || bytes >= APPLY_STEP_BYTES {
                return Ok(Self { keys, next: Some(key) });
            }

            // The values are not read here, but a watcher may get those of a step at once.
            bytes += change_size(key.len(), version.value_len());
            keys.push((key, version));
        }
        Ok(Self { keys, next: None })
    }
}

/// Whether `command` would delete more keys now than one step does.
pub fn is_large(batch: &ApplyBatch, command: &Command) -> Result<bool, StorageFailure> {
    let Some(target) = Target::of(batch.view(), command)? else { return Ok(false) };
    Ok(StepKeys::read(batch, target, &Bytes::new())?.next.is_some())
}

/// What a command that may run in steps writes to the disk, in bytes; 0 for other commands.
pub fn disk_growth(view: &dyn StateView, command: &Command) -> Result<u64, StorageFailure> {
    let Some(target) = Target::of(view, command)? else { return Ok(0) };
    let size = |(key, version): (Bytes, VersionRecord)| disk_size(key.len(), version.value_len());
    target.keys(view, &Bytes::new()).map(|pair| pair.map(size)).sum()
}

/// Rejects a valid command that [is large](is_large), before its first step.
pub fn check(batch: &ApplyBatch, command: &Command) -> Result<(), ApplyError> {
    match command {
        Command::Delete(request) if batch.command.is_limited => {
            let mut budget = RequestBudget::for_steps(true);
            kv::search_deletes(batch.view(), request, &mut budget, &mut |_, _| {})
        }
        Command::LeaseExpire { term, .. } => lease::changes::check_term(batch, *term),
        _ => Ok(()),
    }
}

/// Executes one step of a command that [is large](is_large). Returns the response after the last.
pub fn step(
    batch: &mut ApplyBatch,
    command: &Command,
    progress: &mut PartialEntry,
) -> Result<Option<CommandResponse>, ApplyError> {
    // A lease exists until the last step, so each step finds the same one.
    let target = Target::of(batch.view(), command)?.expect("the command deletes many keys");
    let StepKeys { keys, next } = StepKeys::read(batch, target, &progress.place)?;

    // Watchers read these events from the store, and only those that want them load the values.
    let wants_previous = std::mem::replace(&mut batch.options.wants_previous, false);
    for (key, version) in keys {
        if target.deletes(&key, &version) {
            batch.delete(key, version)?;
        }
    }
    progress.add_part(batch, true);

    if let Some(next) = next {
        progress.place = next;
        return Ok(None);
    }
    progress.finish(batch);

    let Target::Lease(id) = target else {
        let response = DeleteResponse { deleted: progress.events as i64, prevs: Vec::new() };
        return Ok(Some(CommandResponse::Delete(response)));
    };
    lease::changes::end(batch, id)?;

    // The other leases, such as those of locks, must not have to wait for another expiry.
    if let Command::LeaseExpire { ids, term } = command {
        batch.options.wants_previous = wants_previous;
        batch.finish_revision();
        lease::changes::expire(batch, ids, *term)?;
    }
    Ok(Some(CommandResponse::Done))
}
