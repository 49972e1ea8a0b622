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
use crate::lease::{LeaseChange, exists, keys};
use crate::limits::{MAX_DELETE_BYTES, MIN_LEASE_TTL};
use crate::tables::Table;
use crate::tables::format::{LeaseRecord, damaged, lease_key, load};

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

/// Ends the leases that the leader of term `decided` found expired. It ends as many as may be
/// deleted at once, but at least one; the leader proposes the others again.
pub fn expire(
    batch: &mut ApplyBatch,
    ids: &[LeaseId],
    decided: Term,
) -> Result<CommandResponse, ApplyError> {
    let applied = batch.entry.term;
    if decided != applied {
        return Err(Rejection::StaleLeader { decided, applied }.into());
    }
    let mut left = MAX_DELETE_BYTES as u64;
    for (at, &id) in ids.iter().enumerate() {
        let Some(record) = load::<LeaseRecord>(batch.view(), Table::Lease, &lease_key(id))? else {
            continue;
        };
        match left.checked_sub(record.held) {
            None if at > 0 => break,
            rest => left = rest.unwrap_or(0),
        }
        end(batch, id)?;
        batch.finish_revision();
    }
    Ok(CommandResponse::Done)
}

fn end(batch: &mut ApplyBatch, id: LeaseId) -> Result<(), ApplyError> {
    let keys = keys(batch.view(), id)?;
    batch.overlay.remove(Table::Lease, lease_key(id));
    for key in keys {
        let stored = batch.live(&key)?.ok_or_else(|| {
            damaged(Table::Attached, "a key that is attached to a lease does not exist")
        })?;
        batch.delete(key, stored)?;
    }
    batch.output.leases.push(LeaseChange::Ended { id });
    Ok(())
}
