//! Rejects commands for which no quorum of the voters has room on its disks.
//!
//! The state machine must be deterministic, so it cannot look at a disk. The leader, in turn, does
//! not know how much a short command such as a delete will write. They cooperate through
//! credit-based flow control, like QUIC's `MAX_DATA` (RFC 9000, §4.1):
//!
//! 1. The state counts the bytes that all changes of keys have ever written.
//! 2. Each member reports its value of that counter together with its free space. Their sum is the
//!    value up to which the member has room, no matter how many entries it still has to apply.
//! 3. The leader puts the highest value that a quorum reaches into each entry, as its [`DiskLimit`].
//! 4. Every member rejects a command that would take the counter beyond the limit of its entry.

use raft_kv_types::error::Rejection;

use super::alarm::{is_essential, needs_space};
use super::disk_limit::DiskLimit;
use crate::apply::batch::ApplyBatch;
use crate::command::Command;

/// The purpose for which a command needs disk space. Each purpose has its own field in
/// [`DiskLimit`].
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum DiskUse {
    Growth,
    Delete,
    Essential,
}

/// Returns how many bytes the current command may write.
pub fn room(batch: &ApplyBatch, disk_use: DiskUse) -> u64 {
    let DiskLimit { growth, deletes, essential } = batch.entry.disk_limit;
    let used = batch.used_before;

    // Neither a running job nor a lease's expiry can be rejected, so their space is already taken.
    let job = batch.state.job.as_deref();
    let staged = job.map_or(0, |job| job.staged_usage().written);
    let for_job = job.map_or(0, |job| job.reserved_disk_bytes()).max(staged);

    match disk_use {
        DiskUse::Growth => growth.saturating_sub(used.written + for_job + used.leased),
        DiskUse::Delete => deletes.saturating_sub(used.written + for_job),
        DiskUse::Essential => essential.saturating_sub(used.written + staged),
    }
}

/// Rejects the current command unless it has room to write `needed` bytes.
pub fn check_room(batch: &ApplyBatch, disk_use: DiskUse, needed: u64) -> Result<(), Rejection> {
    let room = room(batch, disk_use);
    if needed <= room { Ok(()) } else { Err(Rejection::NoDiskRoom { needed, room }) }
}

/// Rejects a command that has written more than there is room for; the caller then reverts its
/// changes. Jobs and lease revocations cannot be reverted, so they call [`check_room`] in advance
/// instead.
pub fn check(batch: &ApplyBatch, command: &Command) -> Result<(), Rejection> {
    let (before, after) = (batch.used_before, batch.state.used);
    let written = after.written - before.written;

    match command {
        _ if needs_space(command) => {
            let for_expiry = after.leased.saturating_sub(before.leased);
            check_room(batch, DiskUse::Growth, written + for_expiry)
        }
        _ if is_essential(command) => check_room(batch, DiskUse::Essential, written),
        Command::Delete(_) | Command::Txn(_) => check_room(batch, DiskUse::Delete, written),
        _ => Ok(()),
    }
}
