//! The part of the log and of the state that a witness has: members, certificates and users, but no
//! keys, leases or history.
//!
//! The commands that it gets must depend only on the records that it has, and no other command may
//! change these. It then computes the same records as every other member.

use bytes::Bytes;
use raft_kv_types::codec::Wire;
use raft_kv_types::error::StorageFailure;
use raft_kv_types::{Effect, NodeId, Operation, StateClass, witness_in};

use super::kinds::kinds;
use crate::command::Command;
use crate::command::proposal::EntryData;
use crate::history::compact::{CompactionProgress, NEVER};
use crate::quota::live_usage::LiveUsage;
use crate::tables::format::{class_of, class_of_table, meta};
use crate::tables::{StateBatch, StateView, Table};

/// Whether a witness applies this command.
pub fn applies(command: &Command) -> bool {
    command.rules().is_for_witness
}

/// The data of a log entry with only the proposals that a witness applies; empty if there are none.
pub fn reduce_entry(data: &Bytes) -> Bytes {
    // The first entry of a leader has no data.
    let mut entry = EntryData::from_bytes(data.clone()).unwrap_or_default();
    entry.proposals.retain(|proposal| applies(&proposal.command));
    if entry.proposals.is_empty() { Bytes::new() } else { entry.to_bytes() }
}

/// The state of a witness after the same entry as `view`.
pub fn reduce_state(view: &dyn StateView) -> Result<StateBatch, StorageFailure> {
    let without_keys = [
        (meta::REVISION, 1i64.to_bytes()),
        (meta::COMPACTED, NEVER.to_bytes()),
        (meta::COLLECTED, CompactionProgress::default().to_bytes()),
        (meta::USED, LiveUsage::default().to_bytes()),
        (meta::QUOTA, None::<u64>.to_bytes()),
    ];
    let mut writes =
        Vec::from(without_keys.map(|(key, value)| (Table::Meta, key.into(), Some(value))));
    let is_copied = |class: StateClass| class.effect(Operation::WitnessSnapshot) == Effect::Copied;
    for table in Table::ALL.into_iter().filter(|table| class_of_table(*table).is_none_or(is_copied))
    {
        for pair in view.scan(table, b"", None) {
            let (key, value) = pair?;
            writes.extend(is_copied(class_of(table, &key)).then_some((table, key, Some(value))));
        }
    }
    Ok(StateBatch { writes })
}

/// Whether this member is the witness.
pub fn is_witness(view: &dyn StateView, id: NodeId) -> Result<bool, StorageFailure> {
    Ok(witness_in(&kinds(view)?) == Some(id))
}
