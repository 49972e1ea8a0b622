//! The quota on live bytes, which are the size of the current version of each key.
//!
//! A write is rejected if it increases the usage and the result exceeds the quota. Other writes are
//! accepted, even if the usage already exceeds the quota. So writes work again as soon as enough
//! keys have been deleted.

use raft_kv_types::PointChange;
use raft_kv_types::error::Rejection;

use super::alarm;
use crate::apply::batch::ApplyBatch;
use crate::apply::error::ApplyError;
use crate::command::{Command, CommandResponse};
use crate::history::points::growth;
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
    let before = batch.used_before.bytes;
    let after = batch.state.used.bytes;
    let over = match command {
        Command::LeaseGrant { .. } => after >= quota,
        _ => after > before && after > quota,
    };
    if over { Err(Rejection::QuotaExceeded { live: before, quota }.into()) } else { Ok(()) }
}

/// Rejects a rollback before it begins if it would increase the usage above the quota, or increase
/// it at all while disk space is low. [`alarm::check`] has passed.
pub fn check_rollback(batch: &ApplyBatch, change: &PointChange) -> Result<(), ApplyError> {
    let PointChange::Rollback { .. } = change else { return Ok(()) };
    let used = batch.state.used;
    let quota = batch.state.quota.unwrap_or(u64::MAX);
    // Usually the largest state that any point can restore fits beside the keys that stay, so
    // nothing else must be checked.
    let most = used.peak.saturating_add(used.bytes);
    let disk = alarm::check_growth(batch);
    if most <= quota && disk.is_ok() {
        return Ok(());
    }
    let grown = growth(batch.view(), change)?;
    if grown <= 0 {
        return Ok(());
    }
    if i128::from(used.bytes) + grown > i128::from(quota) {
        return Err(Rejection::QuotaExceeded { live: used.bytes, quota }.into());
    }
    disk
}
