//! The rules for fence keys. They apply to every writer, even within a member's own process.
//!
//! A fence can only rise until it is [`reset`]. The fence of the store's own control loops never
//! exceeds the Raft term, so the leader can always acquire it. No quota applies to fences, so their
//! number is limited instead.
//!
//! A fence is a fencing token, like the sequencers of Chubby (Burrows, OSDI 2006, §2.4).

use bytes::Bytes;
use raft_kv_types::codec::Wire;
use raft_kv_types::error::{Rejection, StorageFailure};
use raft_kv_types::{FenceRecord, KeyFamily, KeyRange, PutRequest, Revision};

use super::versions::{self, versions};
use crate::apply::batch::ApplyBatch;
use crate::apply::error::ApplyError;
use crate::limits::{MAX_FENCES, ORCHESTRATION_PREFIX};
use crate::mutation;
use crate::tables::format::{VersionRecord, decode};
use crate::tables::{StateView, Table};

/// Maximum by which the term of a fence can exceed the revision and the term of Raft.
const MAX_FENCE_LEAD: u64 = 1_000_000_000;
/// The key of the store's own fence, which is also the prefix of all other fence keys.
const STORE_FENCE: &[u8] = b"_rk/f";

/// Whether `key` holds a fence.
#[inline]
pub fn is_fence(key: &[u8]) -> bool {
    key.starts_with(STORE_FENCE) && KeyFamily::of(key) == Some(KeyFamily::Fence)
}

fn held(
    view: &dyn StateView,
    key: &[u8],
    version: &VersionRecord,
) -> Result<FenceRecord, StorageFailure> {
    decode(Table::Live, version.value(view, key)?)
}

/// Rejects a put of a fence's key, unless it raises the fence.
pub fn check_raise(batch: &ApplyBatch, request: &PutRequest) -> Result<(), ApplyError> {
    let is_allowed = |new: &FenceRecord| {
        let is_plain = request.lease == 0 && !request.ignore_value;
        is_plain && !new.is_closed && (request.key != STORE_FENCE || new.term <= batch.entry.term)
    };

    let Some(new) = FenceRecord::from_bytes(request.value.clone()).ok().filter(is_allowed) else {
        return Err(Rejection::invalid(
            "key",
            "it holds a fence; change it only with `Fence::acquire`",
        )
        .into());
    };

    if new.term > batch.entry.term.max(batch.state.revision as u64).saturating_add(MAX_FENCE_LEAD) {
        let why = "it is so high that later leaders may be unable to exceed it; use a revision \
                   rather than a time, for example the revision of the leader's election key";
        return Err(Rejection::invalid("term", why).into());
    }

    match batch
        .live(&request.key)?
        .map(|version| held(batch.view(), &request.key, &version))
        .transpose()?
    {
        Some(old) if old.term >= new.term => {
            Err(Rejection::Fenced { term: new.term, held: old.term }.into())
        }
        _ => Ok(()),
    }
}

/// Removes a manager's fence.
pub fn reset(batch: &mut ApplyBatch, key: &Bytes) -> Result<(), ApplyError> {
    let is_fence = KeyFamily::Fence.keys().contains(key);
    let (true, Some(version)) = (is_fence, batch.live(key)?) else {
        let what = "such fence; `raft-kv get _rk/f/ --prefix` lists them".into();
        return Err(Rejection::ObjectNotFound { what }.into());
    };
    batch.delete(key.clone(), version)?;
    Ok(())
}

/// Rejects a new key if it would exceed the limit on fences. The store's own fence does not count.
pub fn check_new_key(batch: &ApplyBatch, key: &[u8]) -> Result<(), ApplyError> {
    if is_fence(key) && key != STORE_FENCE && count(batch.view())? >= MAX_FENCES as u64 {
        return Err(Rejection::TooManyFences { max: MAX_FENCES as u64 }.into());
    }
    Ok(())
}

/// Returns the number of fences that managers have acquired, not counting the store's own fence.
pub fn count(view: &dyn StateView) -> Result<u64, StorageFailure> {
    Ok(versions::count(view, &KeyFamily::Fence.keys(), None)? as u64)
}

/// Closes all fences in `revision`, which must be a revision that no earlier cluster has used, and
/// which becomes the current revision.
///
/// The store's own fence is created if necessary, because workers that joined after a backup must
/// also learn of the restore. Nothing changes if the store has no orchestrator keys.
pub fn close_all(batch: &mut ApplyBatch, revision: Revision) -> Result<(), StorageFailure> {
    let reserved = versions(batch.view(), &KeyRange::prefix(ORCHESTRATION_PREFIX), None).next();
    if reserved.transpose()?.is_none() || mutation!(RestoreKeepsFences) {
        return Ok(());
    }

    let all = KeyRange::prefix(STORE_FENCE);
    let mut fences = versions(batch.view(), &all, None).collect::<Result<Vec<_>, _>>()?;
    fences.retain(|(key, _)| is_fence(key));

    batch.state.revision = revision - 1;
    if fences.iter().all(|(key, _)| key != STORE_FENCE) {
        let closed = FenceRecord { term: 0, is_closed: true };
        batch.put(STORE_FENCE.into(), closed.to_bytes(), 0, None)?;
    }
    for (key, version) in fences {
        let closed = FenceRecord { is_closed: true, ..held(batch.view(), &key, &version)? };
        batch.put(key, closed.to_bytes(), 0, Some(version))?;
    }
    batch.finish_revision();
    batch.write_history();
    Ok(())
}
