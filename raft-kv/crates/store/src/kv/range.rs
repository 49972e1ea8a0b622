//! Range reads: limit, sorting, filters and count, as in etcd.
//!
//! Memory use is bounded by the size of the response. If all keys must be sorted and there is a
//! limit, keys that cannot be in the response are dropped early. Values are read only for keys in
//! the response, not for counting or filtering.

use std::cmp::Ordering;
use std::ops::ControlFlow;

use bytes::Bytes;
use raft_kv_types::error::{Rejection, StorageFailure};
use raft_kv_types::ext::RangeRequestExt;
use raft_kv_types::footprint::Footprint;
use raft_kv_types::{
    KeyCollector, KeyRange, KeyValue, KeyValueRef, RangeRequest, RangeResponse, Revision,
    SortOrder, SortTarget,
};

use super::count_cache::range_after;
use super::versions::{count, version_at, versions};
use crate::apply::error::ApplyError;
use crate::apply::limited_view::record_cost;
use crate::apply::request_budget::RequestBudget;
use crate::history::points::pin_exists;
use crate::tables::format::{
    BorrowedValue, StoredValue, VersionRecord, borrow_version, separate_value,
};
use crate::tables::{StateView, Table};

/// A sum over the keys that match a range request.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct RangeMeasure {
    /// The sum over the keys in the response.
    pub sum: u64,
    /// The number of keys in the range, regardless of the limit.
    pub count: i64,
    /// Whether the limit leaves out some keys.
    pub more: bool,
}

/// Rejects a revision that cannot be read, because it is in the future, or because it is compacted
/// and no rollback point keeps it for this range.
pub fn check_revision(
    view: &dyn StateView,
    range: &KeyRange,
    revision: Revision,
    current: Revision,
    compacted: Revision,
) -> Result<(), ApplyError> {
    if revision <= 0 {
        return Ok(());
    }
    if revision > current {
        return Err(Rejection::FutureRevision { requested: revision, current }.into());
    }
    if revision < compacted && !pin_exists(view, revision, range)? {
        return Err(Rejection::Compacted { requested: revision, compacted }.into());
    }
    Ok(())
}

/// Like [`check_revision`], for a range within a transaction. As in etcd, a negative revision there
/// does not mean the current revision, but a revision before all readable revisions. Before the
/// first compaction, `compacted` is -1.
pub fn check_txn_revision(
    view: &dyn StateView,
    &RangeRequest { ref range, revision, .. }: &RangeRequest,
    current: Revision,
    compacted: Revision,
) -> Result<(), ApplyError> {
    if revision < 0 && revision < compacted {
        return Err(Rejection::Compacted { requested: revision, compacted }.into());
    }
    check_revision(view, range, revision, current, compacted)
}

/// Reads the keys for `request`, whose revision has been checked, and deducts the response from
/// `budget`. If the number of keys in the range is `known`, only the keys in the response are read.
pub fn range(
    view: &dyn StateView,
    request: &RangeRequest,
    known: Option<i64>,
    budget: &mut RequestBudget,
) -> Result<RangeResponse, ApplyError> {
    let (picked, count) = pick(view, request, known, budget)?;
    let (kvs, more) = picked.load(view)?;
    Ok(RangeResponse { kvs, more, count })
}

/// Like [`range`], but without reading the values of the response from disk. Returns how many keys
/// a [limited view](crate::apply::limited_view) would count for those values.
pub fn cost_of_values(
    view: &dyn StateView,
    request: &RangeRequest,
    budget: &mut RequestBudget,
) -> Result<u64, ApplyError> {
    let (picked, _) = pick(view, request, None, budget)?;
    if request.keys_only || request.sort_target == SortTarget::Value {
        return Ok(0);
    }

    let versions = picked.found.iter().map(|candidate| &candidate.stored);
    let separate = versions.filter(|stored| matches!(stored.value, StoredValue::Separate(_)));
    Ok(separate.map(|stored| record_cost(stored.value_len())).sum())
}

/// Selects the keys of the response, and deducts them from `budget`. Also returns the number of
/// keys in the range.
fn pick<'a>(
    view: &dyn StateView,
    request: &'a RangeRequest,
    known: Option<i64>,
    budget: &mut RequestBudget,
) -> Result<(RangeCollector<'a>, i64), ApplyError> {
    let at = (request.revision > 0).then_some(request.revision);
    let mut picked = RangeCollector::new(request);
    if request.count_only {
        return Ok((picked, known.map_or_else(|| count(view, &request.range, at), Ok)?));
    }

    let mut seen = 0;
    let mut rest = 0;
    for pair in versions(view, &request.range, at) {
        let (key, stored) = pair?;
        seen += 1;
        picked.offer(view, &key, stored, budget)?;
        if picked.is_complete() {
            if known.is_none() {
                rest = count(view, &range_after(&request.range, &key), at)?;
            }
            break;
        }
    }

    picked.truncate();
    for Candidate { key, stored, .. } in &picked.found {
        budget.take(key.len(), if request.keys_only { 0 } else { stored.value_len() })?;
    }
    Ok((picked, known.unwrap_or(seen + rest)))
}

/// Like [`range`], but reads at the revision `at` (`None` means the current revision) and collects
/// the keys into a `K`. Current keys that [come in order](RangeRequest::comes_in_order) are passed
/// to the collector directly from the store, without being copied first.
pub fn collect<K: KeyCollector>(
    view: &dyn StateView,
    request: &RangeRequest,
    at: Option<Revision>,
    known: Option<i64>,
    budget: &mut RequestBudget,
) -> Result<RangeResponse<K>, ApplyError> {
    let range = &request.range;
    let mut kvs = K::default();

    if request.count_only || !request.comes_in_order() || (at.is_some() && !range.is_single()) {
        let request = RangeRequest { revision: at.unwrap_or(0), ..request.clone() };
        let result = self::range(view, &request, known, budget)?;
        for kv in result.kvs {
            kvs.add_owned(kv);
        }
        return Ok(RangeResponse { kvs, more: result.more, count: result.count });
    }

    if range.is_single() {
        let Some(stored) = version_at(view, &range.key, at)? else {
            return Ok(RangeResponse { kvs, more: false, count: 0 });
        };
        let key = range.key.clone();
        kvs.add_owned(if request.keys_only {
            stored.without_value(key)
        } else {
            stored.load(view, key)?
        });
        return Ok(RangeResponse { kvs, more: false, count: 1 });
    }

    let limit =
        usize::try_from(request.limit).ok().filter(|limit| *limit > 0).unwrap_or(usize::MAX);
    let mut found = 0;
    let mut bytes = 0_usize;
    let mut add = |key: &[u8], record: &[u8]| -> Result<(), ApplyError> {
        let (kv, stored_value) = borrow_version(key, record)?;
        let separate;
        let value: &[u8] = match stored_value {
            _ if request.keys_only => &[],
            BorrowedValue::Inline(value) => value,
            BorrowedValue::Separate(bytes) => {
                separate = separate_value(view, key, kv.mod_revision, bytes)?;
                &separate[..]
            }
        };

        bytes = bytes.saturating_add(Footprint::Read.of(key.len(), value.len()));
        if bytes > budget.ranges() {
            return Err(budget.too_large().into());
        }
        kvs.add(KeyValueRef { value, ..kv });
        Ok(())
    };

    let mut result = Ok(());
    let mut more = false;
    view.visit(Table::Live, &range.key, range.upper().as_deref(), &mut |key, record| {
        more = found == limit;
        if more {
            return ControlFlow::Break(());
        }
        found += 1;
        result = add(key, record);
        if result.is_ok() { ControlFlow::Continue(()) } else { ControlFlow::Break(()) }
    })?;
    result?;

    let count = match (known, kvs.last_key()) {
        (Some(count), _) => count,
        (None, Some((_, last))) if more => {
            found as i64 + count(view, &range_after(range, last), None)?
        }
        _ => found as i64,
    };
    Ok(RangeResponse { kvs, more, count })
}

/// Reads keys in order at the revision `at`, where `None` means the current revision. Returns at
/// most `keys` keys and roughly `bytes` bytes, but at least one key, and whether there are more. It
/// does not count the keys in the range.
pub fn page(
    view: &dyn StateView,
    request: &RangeRequest,
    at: Option<Revision>,
    keys: usize,
    bytes: usize,
) -> Result<(Vec<KeyValue>, bool), StorageFailure> {
    let mut kvs: Vec<KeyValue> = Vec::new();
    let mut taken = 0;
    for pair in versions(view, &request.range, at) {
        let (key, stored) = pair?;
        if kvs.len() >= keys || taken >= bytes {
            return Ok((kvs, true));
        }
        let value = if request.keys_only { Bytes::new() } else { stored.value(view, &key)? };
        let kv = KeyValue { value, ..stored.without_value(key) };
        taken += Footprint::Read.of(kv.key.len(), kv.value.len());
        kvs.push(kv);
    }
    Ok((kvs, false))
}

/// Sums the results of `weigh` over the keys in the response, without reading any values. `weigh`
/// receives each key with an empty value, and the length in bytes that the value would have in the
/// response.
pub fn measure(
    view: &dyn StateView,
    request: &RangeRequest,
    at: Option<Revision>,
    weigh: fn(&KeyValue, u64) -> u64,
) -> Result<RangeMeasure, StorageFailure> {
    let limit = if request.limit > 0 { request.limit } else { i64::MAX };
    let mut measured = RangeMeasure::default();
    for pair in versions(view, &request.range, at) {
        let (key, stored) = pair?;
        measured.count += 1;
        if measured.count > limit {
            measured.more = true;
        } else {
            let value = if request.keys_only { 0 } else { stored.value_len() as u64 };
            measured.sum += weigh(&stored.without_value(key), value);
        }
    }
    Ok(measured)
}

/// Returns whether only the first `limit + 1` keys of the range are sorted. etcd does this if the
/// sort target is not the key and no order is given.
fn sorts_first(request: &RangeRequest) -> bool {
    request.sort_target != SortTarget::Key
        && request.sort_order == SortOrder::None
        && request.limit > 0
        && !request.has_filters()
}

/// A key that may be in the response.
struct Candidate {
    key: Bytes,
    stored: VersionRecord,
    /// The value, if it is the sort target.
    value: Bytes,
}

/// Collects the keys that may be in the response.
struct RangeCollector<'a> {
    request: &'a RangeRequest,
    limit: usize,
    found: Vec<Candidate>,
    bytes: usize,
    more: bool,
}

impl<'a> RangeCollector<'a> {
    fn new(request: &'a RangeRequest) -> Self {
        let limit = match usize::try_from(request.limit) {
            Ok(0) | Err(_) => usize::MAX,
            Ok(limit) => limit,
        };
        Self { request, limit, found: Vec::new(), bytes: 0, more: false }
    }

    /// Whether further keys cannot change the response.
    fn is_complete(&self) -> bool {
        self.more && (self.request.in_key_order() || sorts_first(self.request))
    }

    /// The size of a candidate in memory or in the response, in bytes.
    fn size(&self, candidate: &Candidate) -> usize {
        let has_value = !self.request.keys_only || self.request.sort_target == SortTarget::Value;
        let value = if has_value { candidate.stored.value_len() } else { 0 };
        Footprint::Read.of(candidate.key.len(), value)
    }

    fn offer(
        &mut self,
        view: &dyn StateView,
        key: &Bytes,
        mut stored: VersionRecord,
        budget: &RequestBudget,
    ) -> Result<(), ApplyError> {
        if !passes(self.request, &stored) {
            return Ok(());
        }
        if self.request.in_key_order() && self.found.len() == self.limit {
            self.more = true;
            return Ok(());
        }

        let value = match self.request.sort_target {
            SortTarget::Value => stored.value(view, key)?,
            _ => Bytes::new(),
        };
        if self.request.keys_only {
            // Drop an inline value, which would otherwise stay in memory without being counted.
            stored.value = StoredValue::Separate(stored.value_len() as u64);
        }

        let candidate = Candidate { key: key.clone(), stored, value };
        self.bytes = self.bytes.saturating_add(self.size(&candidate));
        self.found.push(candidate);

        let max_candidates = self.limit.saturating_mul(2).max(1024);
        let has_all_to_sort = sorts_first(self.request) && self.found.len() > self.limit;
        if has_all_to_sort || self.found.len() >= max_candidates || self.bytes > budget.ranges() {
            self.truncate();
        }

        // Reject the request early, so that memory use never exceeds the budget.
        if self.bytes > budget.ranges() { Err(budget.too_large().into()) } else { Ok(()) }
    }

    /// Sorts the collected keys and applies the limit.
    fn truncate(&mut self) {
        if !self.request.in_key_order() {
            let descend = self.request.sort_order == SortOrder::Descend;
            let target = self.request.sort_target;
            self.found.sort_by(|a, b| {
                let order = compare(target, a, b);
                if descend { order.reverse() } else { order }
            });
        }

        if self.found.len() > self.limit {
            self.found.truncate(self.limit);
            self.more = true;
        }
        self.bytes =
            self.found.iter().map(|candidate| self.size(candidate)).fold(0, usize::saturating_add);
    }

    /// Returns the response. Values are read only now, so only for keys in the response.
    fn load(self, view: &dyn StateView) -> Result<(Vec<KeyValue>, bool), StorageFailure> {
        let response = |candidate: Candidate| match self.request {
            RangeRequest { keys_only: true, .. } => {
                Ok(candidate.stored.without_value(candidate.key))
            }
            RangeRequest { sort_target: SortTarget::Value, .. } => Ok(KeyValue {
                value: candidate.value,
                ..candidate.stored.without_value(candidate.key)
            }),
            _ => {
                let value = candidate.stored.value(view, &candidate.key)?;
                Ok(KeyValue { value, ..candidate.stored.without_value(candidate.key) })
            }
        };

        let kvs = self.found.into_iter().map(response).collect::<Result<_, StorageFailure>>()?;
        Ok((kvs, self.more))
    }
}

fn compare(target: SortTarget, a: &Candidate, b: &Candidate) -> Ordering {
    match target {
        SortTarget::Key => a.key.cmp(&b.key),
        SortTarget::Version => a.stored.version.cmp(&b.stored.version),
        SortTarget::Create => a.stored.create_revision.cmp(&b.stored.create_revision),
        SortTarget::Mod => a.stored.mod_revision.cmp(&b.stored.mod_revision),
        SortTarget::Value => a.value.cmp(&b.value),
    }
}

/// Returns whether a version passes the request's revision filters, in which 0 means no bound.
fn passes(request: &RangeRequest, stored: &VersionRecord) -> bool {
    let at_least = |bound: Revision, found: Revision| bound == 0 || found >= bound;
    let at_most = |bound: Revision, found: Revision| bound == 0 || found <= bound;
    at_least(request.min_mod_revision, stored.mod_revision)
        && at_most(request.max_mod_revision, stored.mod_revision)
        && at_least(request.min_create_revision, stored.create_revision)
        && at_most(request.max_create_revision, stored.create_revision)
}
