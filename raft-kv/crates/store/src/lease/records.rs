//! The records of leases, the keys that are attached to them, and the total size of those keys.

use bytes::Bytes;
use raft_kv_types::error::{Rejection, StorageFailure};
use raft_kv_types::footprint::Footprint;
use raft_kv_types::{KeyRange, LeaseId, NodeId, Revision};

use crate::apply::batch::ApplyBatch;
use crate::apply::error::ApplyError;
use crate::apply::overlay::Overlay;
use crate::apply::request_budget::RequestBudget;
use crate::auth::KeyRangeSet;
use crate::history;
use crate::job::record::{Job, Work};
use crate::kv::versions::{Versions, version_at};
use crate::limits::{CHANGE_OVERHEAD_BYTES, MAX_CLIENT_LEASE_BYTES};
use crate::tables::format::{
    LeaseRecord, attached_key, damaged, decode, from_lease_key, lease_key, load, load_meta, meta,
};
use crate::tables::{StateView, Table};

/// A lease that was granted, revoked or has expired. The leader updates its timers accordingly.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum LeaseChange {
    /// The lease was granted.
    Granted {
        /// The lease.
        id: LeaseId,
        /// The time to live, in seconds.
        ttl: i64,
        /// The node whose client requested it; `None` for a member itself.
        node: Option<NodeId>,
    },
    /// The lease was revoked or has expired.
    Ended {
        /// The lease.
        id: LeaseId,
    },
}

/// Whether the lease exists.
pub fn exists(view: &dyn StateView, id: LeaseId) -> Result<bool, StorageFailure> {
    Ok(id != 0 && view.get(Table::Lease, &lease_key(id))?.is_some())
}

/// The keys from `from` on that are attached to the lease, in ascending order.
pub fn attached<'a>(
    view: &'a dyn StateView,
    id: LeaseId,
    from: &[u8],
) -> impl Iterator<Item = Result<Bytes, StorageFailure>> + use<'a> {
    let to = id.checked_add(1).map(lease_key);
    view.scan(Table::Attached, &attached_key(id, from), to.as_deref())
        .map(|pair| Ok(pair?.0.slice(8..)))
}

/// Like [`attached`], with the current version of each key.
pub fn attached_versions<'a>(view: &'a dyn StateView, id: LeaseId, from: &[u8]) -> Versions<'a> {
    Box::new(attached(view, id, from).map(move |key| {
        let key = key?;
        let version = load(view, Table::Live, &key)?.ok_or_else(|| {
            damaged(Table::Attached, "a key that is attached to a lease does not exist")
        })?;
        Ok((key, version))
    }))
}

/// Calls `found` for each key that a running delete has already detached from the lease. At the
/// current revision, these keys still belong to the lease.
fn for_each_detached<E: From<StorageFailure>>(
    view: &dyn StateView,
    id: LeaseId,
    mut found: impl FnMut(&[u8]) -> Result<(), E>,
) -> Result<(), E> {
    if !matches!(Job::load(view)?, Some(Job { work: Work::Delete { .. }, .. })) {
        return Ok(());
    }

    let current: Revision = load_meta(view, meta::REVISION)?;
    for record in history::records(view, history::HistoryPosition::start_of(current + 1)) {
        for change in record?.changes_of(current + 1) {
            let version = version_at(view, &change.key, Some(current))?;
            if version.is_some_and(|version| version.lease == id) {
                found(&change.key)?;
            }
        }
    }
    Ok(())
}

/// Returns the keys of the lease in ascending order, unless they exceed the size of a response.
pub fn keys(view: &dyn StateView, id: LeaseId) -> Result<Vec<Bytes>, ApplyError> {
    let mut budget = RequestBudget::new();
    let mut keys = Vec::new();
    let mut add = |key: &[u8]| -> Result<(), ApplyError> {
        budget.take(key.len(), 0)?;
        keys.push(Bytes::copy_from_slice(key));
        Ok(())
    };

    for_each_detached(view, id, &mut add)?;
    for key in attached(view, id, b"") {
        add(&key?)?;
    }
    keys.sort();
    Ok(keys)
}

/// Returns whether `ranges` contains all keys that are attached to the lease. It examines only one
/// key per range, because a lease can have very many keys.
pub fn is_within(
    view: &dyn StateView,
    id: LeaseId,
    ranges: &KeyRangeSet,
) -> Result<bool, StorageFailure> {
    ranges.cover_all(|from| attached(view, id, from).next().transpose())
}

/// Returns whether `ranges` contains every key that [`keys`] returns. During a large delete, this
/// includes more keys than [`is_within`] examines, so it is too slow for lease renewals.
pub fn lists_only(
    view: &dyn StateView,
    id: LeaseId,
    ranges: &KeyRangeSet,
) -> Result<bool, StorageFailure> {
    let mut is_within = is_within(view, id, ranges)?;
    for_each_detached(view, id, |key| {
        is_within &= ranges.cover(&KeyRange::key(Bytes::copy_from_slice(key)));
        Ok::<_, StorageFailure>(())
    })?;
    Ok(is_within)
}

/// Adds a key to the size of its lease. This has no effect if the lease is being revoked.
pub fn hold(
    state: &mut Overlay,
    id: LeaseId,
    key: &[u8],
    value: usize,
) -> Result<(), StorageFailure> {
    counted(state, id, |held| held.saturating_add(leased_size(key.len(), value)))
}

/// Subtracts a key that is detached or deleted from the size of its lease.
pub fn release(
    state: &mut Overlay,
    id: LeaseId,
    key: &[u8],
    value: usize,
) -> Result<(), StorageFailure> {
    counted(state, id, |held| held.saturating_sub(leased_size(key.len(), value)))
}

fn counted(
    state: &mut Overlay,
    id: LeaseId,
    count: impl Fn(u64) -> u64,
) -> Result<(), StorageFailure> {
    let record: Option<LeaseRecord> = load(state, Table::Lease, &lease_key(id))?;
    if let Some(record) = record {
        let lease_bytes = count(record.held);
        state.put(Table::Lease, lease_key(id), &LeaseRecord { held: lease_bytes, ..record });
    }
    Ok(())
}

/// Rejects a key with which a limited caller would make its lease too large, because all writes
/// wait while a lease is being revoked. `before` is the length of the key's current value, if the
/// key is already attached to this lease.
pub fn check_lease_size(
    batch: &ApplyBatch,
    id: LeaseId,
    key: &[u8],
    value: usize,
    before: Option<usize>,
) -> Result<(), ApplyError> {
    if !batch.command.is_limited {
        return Ok(());
    }

    let lease_bytes = held(batch.view(), id)?;
    let others =
        lease_bytes.saturating_sub(before.map_or(0, |before| leased_size(key.len(), before)));
    if others.saturating_add(leased_size(key.len(), value))
        > lease_bytes.max(MAX_CLIENT_LEASE_BYTES as u64)
    {
        let why = format!(
            "its keys would exceed {MAX_CLIENT_LEASE_BYTES} bytes, counting at least \
             {CHANGE_OVERHEAD_BYTES} extra bytes per key, which is the limit for users that are \
             not administrators; attach the key to another lease"
        );
        return Err(Rejection::invalid("lease", why).into());
    }
    Ok(())
}

/// Returns all leases with their granted time to live in seconds, ordered by ID.
pub fn all(view: &dyn StateView) -> Result<Vec<(LeaseId, i64)>, StorageFailure> {
    records(view, |id, record| (id, record.ttl))
}

/// Returns the grants of all leases, ordered by ID.
pub fn grants(view: &dyn StateView) -> Result<Vec<LeaseChange>, StorageFailure> {
    records(view, |id, LeaseRecord { ttl, node, .. }| LeaseChange::Granted { id, ttl, node })
}

fn records<T>(
    view: &dyn StateView,
    item: fn(LeaseId, LeaseRecord) -> T,
) -> Result<Vec<T>, StorageFailure> {
    view.scan(Table::Lease, b"", None)
        .map(|pair| {
            let (key, value) = pair?;
            Ok(item(from_lease_key(&key)?, decode(Table::Lease, value)?))
        })
        .collect()
}

/// Returns what a key adds to the size of its lease, which is the memory needed to delete it, in
/// bytes.
fn leased_size(key_len: usize, value_len: usize) -> u64 {
    Footprint::Change.of(key_len, value_len) as u64
}

/// The sum of the [`Footprint`]s of a lease's keys, in bytes; 0 for an unknown lease.
pub fn held(view: &dyn StateView, id: LeaseId) -> Result<u64, StorageFailure> {
    Ok(load::<LeaseRecord>(view, Table::Lease, &lease_key(id))?.map_or(0, |record| record.held))
}

/// Returns the granted time to live of a lease in seconds, if the lease exists.
pub fn granted(view: &dyn StateView, id: LeaseId) -> Result<Option<i64>, StorageFailure> {
    Ok(load::<LeaseRecord>(view, Table::Lease, &lease_key(id))?.map(|record| record.ttl))
}
