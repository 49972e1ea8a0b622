//! Granting, revoking and expiring leases. The state machine has no clock, so the leader tracks the
//! time and proposes each expiry.
//!
//! If leadership changes between deciding on an expiry and appending it, the expiry is rejected,
//! because another leader may have renewed the lease in the meantime.

use bytes::Bytes;
use raft_kv_types::error::{Rejection, StorageFailure};
use raft_kv_types::{LeaseId, Term};

use crate::apply::batch::ApplyBatch;
use crate::apply::error::ApplyError;
use crate::command::CommandResponse;
use crate::job::record::{DeleteTarget, Work};
use crate::lease::{LeaseChange, attached, attached_versions, exists};
use crate::limits::{APPLY_STEP_BYTES, CHANGE_OVERHEAD_BYTES, MAX_EXPIRY_BYTES, MIN_LEASE_TTL};
use crate::quota::disk::{self, DiskUse};
use crate::tables::Table;
use crate::tables::format::{LeaseRecord, lease_key, load};

/// Grants a lease.
pub fn grant(batch: &mut ApplyBatch, id: LeaseId, ttl: i64) -> Result<CommandResponse, ApplyError> {
    if exists(batch.view(), id)? {
        return Err(Rejection::LeaseExists { id }.into());
    }
    let ttl = ttl.max(MIN_LEASE_TTL);
    let node = batch.command.sender;
    batch.overlay.put(Table::Lease, lease_key(id), &LeaseRecord { ttl, held: 0, node });
    batch.output.leases.push(LeaseChange::Granted { id, ttl, node });
    Ok(CommandResponse::Lease { id, ttl })
}

/// Revokes a lease and deletes its keys.
pub fn revoke(batch: &mut ApplyBatch, id: LeaseId) -> Result<CommandResponse, ApplyError> {
    let size = lease_size(batch, id)?.ok_or(Rejection::LeaseNotFound { id })?;
    check_disk(batch, size)?;

    if is_large(batch, id, size)? {
        return start_revoke_job(batch, id);
    }
    revoke_now(batch, id)?;
    Ok(CommandResponse::Done)
}

/// The [size](crate::lease::held) of a lease in bytes, if the lease exists.
fn lease_size(batch: &ApplyBatch, id: LeaseId) -> Result<Option<u64>, StorageFailure> {
    Ok(load::<LeaseRecord>(batch.view(), Table::Lease, &lease_key(id))?.map(|record| record.held))
}

/// Checks that the disks have room to delete the keys of a lease of `size` bytes. That room was
/// reserved when the keys were written, but another program may have taken it since.
fn check_disk(batch: &ApplyBatch, size: u64) -> Result<(), Rejection> {
    // The lease's size and the total size of all leased keys are both upper bounds on the space
    // that is needed. Using the smaller one avoids reading the keys.
    disk::check_room(batch, DiskUse::Delete, size.min(batch.state.used.leased))
}

/// Returns whether a lease of `size` bytes has too many keys or bytes to delete in one step of a
/// job.
fn is_large(batch: &ApplyBatch, id: LeaseId, size: u64) -> Result<bool, StorageFailure> {
    let step_keys = batch.options.step_keys;

    // Each key adds at least `CHANGE_OVERHEAD_BYTES`, so the keys of most leases need not be counted.
    if size <= (step_keys * CHANGE_OVERHEAD_BYTES) as u64 {
        return Ok(false);
    }
    if size > APPLY_STEP_BYTES as u64 {
        return Ok(true);
    }

    let mut keys = attached(batch.view(), id, b"").take(step_keys + 1);
    let key_count = keys.try_fold(0, |count, key| key.map(|_| count + 1))?;
    Ok(key_count > step_keys)
}

fn start_revoke_job(batch: &mut ApplyBatch, id: LeaseId) -> Result<CommandResponse, ApplyError> {
    batch.start_job(Work::Delete { target: DeleteTarget::Lease(id), next_key: Bytes::new() })
}

/// Rejects an expiry if `decided`, the term in which it was decided, is not its log entry's term.
fn check_term(batch: &ApplyBatch, decided: Term) -> Result<(), ApplyError> {
    let applied = batch.entry.term;
    if decided != applied {
        return Err(Rejection::StaleLeader { decided, applied }.into());
    }
    Ok(())
}

/// Revokes the leases that the leader found to have expired in the term `decided`.
///
/// A lease is skipped if its keys exceed the batch's remaining budget, or if there is too little
/// disk space to delete them. Large leases are skipped too, except that the first one starts a
/// [job](crate::job) if none is running. The leader proposes the skipped leases again later.
pub fn expire(
    batch: &mut ApplyBatch,
    ids: &[LeaseId],
    decided: Term,
) -> Result<CommandResponse, ApplyError> {
    check_term(batch, decided)?;

    let mut remaining_bytes = MAX_EXPIRY_BYTES as u64;
    let mut first_large = None;
    for &id in ids {
        if batch.state.is_out_of_revisions() {
            break;
        }
        let size = lease_size(batch, id)?.filter(|size| check_disk(batch, *size).is_ok());
        let Some(size) = size else { continue };
        if is_large(batch, id, size)? {
            first_large.get_or_insert((id, size));
            continue;
        }

        let Some(rest) = remaining_bytes.checked_sub(size) else { continue };
        remaining_bytes = rest;

        // As in etcd, each lease that has keys is revoked in its own revision.
        revoke_now(batch, id)?;
        batch.finish_revision();
    }

    match first_large {
        // Check the disk again, because the smaller leases may have used up the room for this
        // lease.
        Some((id, size)) if batch.state.job.is_none() && check_disk(batch, size).is_ok() => {
            start_revoke_job(batch, id)
        }
        _ => Ok(CommandResponse::Done),
    }
}

/// Removes a lease and deletes its keys.
fn revoke_now(batch: &mut ApplyBatch, id: LeaseId) -> Result<(), StorageFailure> {
    let keys: Vec<_> = attached_versions(batch.view(), id, b"").collect::<Result<_, _>>()?;

    remove(batch, id);
    keys.into_iter().try_for_each(|(key, version)| batch.delete(key, version))
}

/// Removes the record of a lease. The caller deletes its keys.
pub fn remove(batch: &mut ApplyBatch, id: LeaseId) {
    batch.overlay.remove(Table::Lease, lease_key(id));
    batch.output.leases.push(LeaseChange::Ended { id });
}
