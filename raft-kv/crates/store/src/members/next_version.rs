//! Simulates the next build for upgrade tests: a command that this build cannot decode, and an
//! existing command that it executes differently. Both write a value to the state, which members
//! compare.
//!
//! Only compiled with the feature `test-hooks`.

use super::cluster_version::{NEWEST, supported};
use crate::apply::batch::ApplyBatch;
use crate::apply::error::ApplyError;
use crate::command::{CommandResponse, FutureValue};
use crate::tables::Table;
use crate::tables::format::load;

/// The key of the value, after the members, alarms and incarnations.
const KEY: &[u8] = &[9];

/// Executes the new command.
pub fn mark(batch: &mut ApplyBatch, mark: FutureValue) -> Result<CommandResponse, ApplyError> {
    let before: u64 = load(batch.view(), Table::Members, KEY)?.unwrap_or_default();
    batch.overlay.put(Table::Members, KEY, &(before.rotate_left(5) ^ mark.0));
    Ok(CommandResponse::Done)
}

/// Executes a command that has no effect in this build.
pub fn noop(batch: &mut ApplyBatch) -> Result<CommandResponse, ApplyError> {
    let cluster_version = if crate::mutation!(ApplyUnsupportedVersion) {
        supported()
    } else {
        batch.state.cluster_version
    };
    if cluster_version > NEWEST { mark(batch, FutureValue(1)) } else { Ok(CommandResponse::Done) }
}
