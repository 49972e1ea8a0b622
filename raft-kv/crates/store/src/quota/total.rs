//! The quota on live bytes, which are the size of the current version of each key.
//!
//! A write is rejected if it increases the usage and the result exceeds the quota. Other writes are
//! accepted, even if the usage already exceeds the quota. So writes work again as soon as enough
//! keys have been deleted.

use raft_kv_types::error::Rejection;

use super::alarm;
use crate::apply::batch::ApplyBatch;
use crate::apply::error::ApplyError;
use crate::command::{Command, CommandResponse};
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
    let Some(quota) = batch.state.quota.filter(|_| !mutation!(SkipQuotaOnApply)) else {
        return Ok(());
    };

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

/// Rejects a rollback that would add `growth` bytes to the usage if that exceeds the quota, or if
/// disk space is low. [`alarm::check`] has passed.
pub fn check_rollback(batch: &ApplyBatch, growth: i64) -> Result<(), ApplyError> {
    if growth <= 0 {
        return Ok(());
    }

    let live = batch.state.used.bytes;
    match batch.state.quota {
        Some(quota) if live.saturating_add_signed(growth) > quota => {
            Err(Rejection::QuotaExceeded { live, quota }.into())
        }
        _ => alarm::check_growth(batch),
    }
}
