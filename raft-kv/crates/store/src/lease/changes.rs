//! Granting, revoking and expiring leases. The state machine has no clock; the leader watches the
//! time and proposes the expiry.
//!
//! An expiry that was decided in an earlier term than that of its entry must be rejected, because a
//! newer leader may have renewed the lease since.

use raft_kv_types::error::Rejection;
use raft_kv_types::{LeaseId, Term};

use crate::apply::batch::ApplyBatch;
use crate::apply::error::ApplyError;
use crate::command::CommandResponse;
use crate::lease::{LeaseChange, attached_versions, exists};
use crate::limits::{MAX_EXPIRY_BYTES, MIN_LEASE_TTL};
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
    if !exists(batch.view(), id)? {
        return Err(Rejection::LeaseNotFound { id }.into());
    }
    end(batch, id)?;
    Ok(CommandResponse::Done)
}

/// Rejects an expiry that the leader of an earlier term `decided`.
pub fn check_term(batch: &ApplyBatch, decided: Term) -> Result<(), ApplyError> {
    let applied = batch.entry.term;
    if decided != applied {
        return Err(Rejection::StaleLeader { decided, applied }.into());
    }
    Ok(())
}

/// Ends the leases that the leader of term `decided` found expired, as far as their keys fit into
/// one batch. The leader proposes the others again, and the first one then ends
/// [in steps](crate::apply::large_delete).
pub fn expire(
    batch: &mut ApplyBatch,
    ids: &[LeaseId],
    decided: Term,
) -> Result<CommandResponse, ApplyError> {
    check_term(batch, decided)?;

    let mut left = MAX_EXPIRY_BYTES as u64;
    for &id in ids {
        let record = load::<LeaseRecord>(batch.view(), Table::Lease, &lease_key(id))?;
        let Some(rest) = record.and_then(|record| left.checked_sub(record.held)) else { continue };
        left = rest;

        // As in etcd, each lease that has keys ends in a revision of its own.
        end(batch, id)?;
        batch.finish_revision();
    }
    Ok(CommandResponse::Done)
}

/// Removes a lease, and deletes the keys that it still has.
pub fn end(batch: &mut ApplyBatch, id: LeaseId) -> Result<(), ApplyError> {
    let keys: Vec<_> = attached_versions(batch.view(), id, b"").collect::<Result<_, _>>()?;

    batch.overlay.remove(Table::Lease, lease_key(id));
    for (key, version) in keys {
        batch.delete(key, version)?;
    }
    batch.output.leases.push(LeaseChange::Ended { id });
    Ok(())
}
