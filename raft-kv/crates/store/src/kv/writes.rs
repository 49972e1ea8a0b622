//! Puts and deletes, on their own or within a transaction.
//!
//! They add their changes to the revision in progress, which the enclosing command then completes.

use bytes::Bytes;
use raft_kv_types::error::Rejection;
use raft_kv_types::{DeleteRequest, DeleteResponse, PutRequest, PutResponse};

use super::fences;
use super::versions::{is_deleted, versions};
use crate::apply::batch::ApplyBatch;
use crate::apply::error::ApplyError;
use crate::apply::request_budget::RequestBudget;
use crate::lease;
use crate::tables::StateView;
use crate::tables::format::VersionRecord;

/// Rejects a put whose lease or key does not exist, or that would damage a fence.
pub fn check_put(batch: &ApplyBatch, request: &PutRequest) -> Result<(), ApplyError> {
    if fences::is_fence(&request.key) {
        return fences::check_raise(batch, request);
    }
    if request.lease != 0 && !lease::exists(batch.view(), request.lease)? {
        return Err(Rejection::LeaseNotFound { id: request.lease }.into());
    }
    if (request.ignore_value || request.ignore_lease) && batch.live(&request.key)?.is_none() {
        return Err(Rejection::KeyNotFound.into());
    }
    Ok(())
}

/// Writes a key. [`check_put`] must have passed.
pub fn put(
    batch: &mut ApplyBatch,
    request: &PutRequest,
    budget: &mut RequestBudget,
) -> Result<PutResponse, ApplyError> {
    let before = batch.live(&request.key)?;
    if before.is_none() {
        // This cannot be done in `check_put`, which does not see the earlier puts of the same
        // transaction.
        fences::check_new_key(batch, &request.key)?;
    }

    let mut value = request.value.clone();
    let mut lease = request.lease;
    if let Some(before) = &before {
        budget.take_replaced(before.value_len())?;
        if request.ignore_value {
            // The old value counts twice, because the new version holds a copy of it.
            budget.take_replaced(before.value_len())?;
            value = before.value(batch.view(), &request.key)?;
        }
        if request.ignore_lease {
            lease = before.lease;
        }
    }

    if lease != 0 {
        let same = before.as_ref().filter(|before| before.lease == lease);
        lease::check_lease_size(
            batch,
            lease,
            &request.key,
            value.len(),
            same.map(VersionRecord::value_len),
        )?;
    }

    let wanted = if request.prev_kv { before.as_ref() } else { None };
    let prev = wanted.map(|before| before.load(batch.view(), request.key.clone())).transpose()?;
    batch.put(request.key.clone(), value, lease, before)?;
    if let Some(prev) = &prev {
        budget.take_previous(prev.key.len(), prev.value.len())?;
    }
    Ok(PutResponse { prev })
}

/// Passes each key that a delete would remove to `found`. The delete is rejected if these keys do
/// not fit into memory at once, or if the response would be too large.
pub fn search_deletes(
    view: &dyn StateView,
    request: &DeleteRequest,
    budget: &mut RequestBudget,
    found: &mut dyn FnMut(Bytes, VersionRecord),
) -> Result<(), ApplyError> {
    if request.range.is_single() && fences::is_fence(&request.range.key) {
        return Err(
            Rejection::invalid("key", "it holds a fence; use `raft-kv state reset-fence`").into()
        );
    }

    budget.take_search(&request.range)?;
    for pair in versions(view, &request.range, None) {
        let (key, stored) = pair?;
        budget.take_delete(key.len(), stored.value_len())?;
        if !is_deleted(&request.range, &key, &stored) {
            continue;
        }
        if request.prev_kv {
            budget.take_previous(key.len(), stored.value_len())?;
        }
        found(key, stored);
    }
    Ok(())
}

/// Deletes the keys in the range. Any rejection happens before the first change.
pub fn delete(
    batch: &mut ApplyBatch,
    request: &DeleteRequest,
    budget: &mut RequestBudget,
) -> Result<DeleteResponse, ApplyError> {
    let mut found = Vec::new();
    search_deletes(batch.view(), request, budget, &mut |key, stored| found.push((key, stored)))?;

    let mut response = DeleteResponse { deleted: found.len() as i64, prevs: Vec::new() };
    for (key, stored) in found {
        if request.prev_kv {
            response.prevs.push(stored.clone().load(batch.view(), key.clone())?);
        }
        batch.delete(key, stored)?;
    }
    Ok(response)
}
