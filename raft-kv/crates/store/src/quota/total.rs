//! The quota on live bytes, which are the size of the current version of each key.
//!
//! A write is rejected if it increases the usage and the result exceeds the quota. Other writes are
//! accepted, even if the usage already exceeds the quota. This means that writes work again as soon
//! as enough keys have been deleted.

use raft_kv_types::AlarmKind;
use raft_kv_types::error::Rejection;

use super::alarm;
use super::disk::{self, DiskUse};
use crate::apply::batch::ApplyBatch;
use crate::apply::error::ApplyError;
use crate::command::{Command, CommandResponse};
use crate::job::record::RollbackPlan;
use crate::mutation;
use crate::tables::Table;
use crate::tables::format::meta;

/// Sets the quota.
pub fn set(batch: &mut ApplyBatch, bytes: Option<u64>) -> CommandResponse {
    batch.state.quota = bytes;
    batch.overlay.put(Table::Meta, meta::QUOTA, &bytes);
    CommandResponse::Done
}

/// Rejects a command whose changes exceed the quota; the caller reverts them. Leases use no live
/// bytes, but none is granted while the quota leaves no space for a key.
pub fn check(batch: &ApplyBatch, command: &Command) -> Result<(), ApplyError> {
    if mutation!(SkipQuotaOnApply) {
        return Ok(());
    }
    let Some(quota) = batch.state.quota else { return Ok(()) };

    // A running rollback can no longer be rejected, so the space that it needs counts as used.
    let reserved = batch.state.job.as_ref().map_or(0, |job| job.reserved_bytes());
    let before = batch.used_before.bytes + reserved;
    let after = batch.state.used.bytes + reserved;
    let over = match command {
        Command::LeaseGrant { .. } => after >= quota,
        _ => after > before && after > quota,
    };
    if over { Err(Rejection::QuotaExceeded { live: before, quota }.into()) } else { Ok(()) }
}

/// Rejects a rollback that would exceed the quota, or for which the disks have no room.
/// [`alarm::check`] must have passed.
pub fn check_rollback(batch: &ApplyBatch, plan: RollbackPlan) -> Result<(), ApplyError> {
    if plan.growth <= 0 {
        return Ok(disk::check_room(batch, DiskUse::Delete, plan.disk_bytes)?);
    }

    let live = batch.state.used.bytes;
    if let Some(quota) = batch.state.quota
        && live.saturating_add_signed(plan.growth) > quota
    {
        return Err(Rejection::QuotaExceeded { live, quota }.into());
    }
    if alarm::is_disk_low(batch) {
        return Err(Rejection::AlarmActive { kind: AlarmKind::DiskLow }.into());
    }
    Ok(disk::check_room(batch, DiskUse::Growth, plan.disk_bytes)?)
}
