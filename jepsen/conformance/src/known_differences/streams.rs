//! Matchers for two watch streams. Every item that differs must be explained by a known difference.

use std::collections::BTreeSet;

use raft_kv_grpc::etcdserverpb::WatchCreateRequest;
use raft_kv_grpc::etcdserverpb::watch_request::RequestUnion;
use raft_kv_grpc::mvccpb::Event;
use tonic::Code;

use super::comparison::{
    Comparison, DOUBLE_CANCEL, EMPTY_RANGE, NO_LOGIN, PERMISSION_REVOKED, PREVIOUS_VALUE,
};
use crate::txn_checks::is_empty;
use crate::watches::{WatchItem, WatchItems};

/// The reason that both servers give for a watch that the user may not create.
const DENIED: &str = "rpc error: code = PermissionDenied desc = etcdserver: permission denied";
/// The reasons if the token is not valid or has expired.
const TOKEN_ERRORS: &[&str] = &[
    "rpc error: code = Unauthenticated desc = etcdserver: invalid auth token",
    "rpc error: code = InvalidArgument desc = etcdserver: user name is empty",
];
const EMPTY: &str = "mvcc: watcher range is empty";
const LOG_IN_FIRST: &str = "the stream has no valid login; log in first";

/// The watch ID of rejected watches.
const REJECTED_ID: i64 = -1;

/// Whether `name` is the first of the known differences that explain the two streams.
pub(super) fn matches(case: &Comparison<'_>, name: &str) -> bool {
    differences(case).and_then(|names| names.first().copied()) == Some(name)
}

/// The known differences that explain all items that differ. `None` if one item has no explanation.
fn differences(case: &Comparison<'_>) -> Option<BTreeSet<&'static str>> {
    let (etcd, ours) = case.items?;
    let items_of = |items: &WatchItems, id: &i64| items.get(id).cloned().unwrap_or_default();
    let ids: BTreeSet<i64> = etcd.keys().chain(ours.keys()).copied().collect();
    let mut names = BTreeSet::new();

    if case.ends.0 != case.ends.1 {
        names.insert(ends_without_login(case, ours).then_some(NO_LOGIN)?);
    }

    for id in ids {
        let (left, right) = (items_of(etcd, &id), items_of(ours, &id));
        if left == right {
            continue;
        }
        let rejected = id == REJECTED_ID;
        names.insert(if rejected {
            explain_rejections(case, &left, &right)?
        } else {
            explain_watch(case, id, &left, &right)?
        });
    }

    Some(names)
}

/// Whether only raft-kv has ended the stream, because it had no valid login and no remaining watch.
fn ends_without_login(case: &Comparison<'_>, ours: &WatchItems) -> bool {
    let expected = (None, Some((Code::Unavailable as i32, LOG_IN_FIRST.to_owned())));
    let is_over = |items: &Vec<WatchItem>| matches!(items.last(), Some(WatchItem::Canceled { .. }));

    // Skip the negative IDs, which also receive the progress of the whole stream.
    let has_no_watch = ours.range(0..).all(|(_, items)| is_over(items));
    case.may_be_denied() && case.ends == expected && has_no_watch
}

/// Compares rejected watches one by one. Only the reason for an empty range may differ.
fn explain_rejections(
    case: &Comparison<'_>,
    etcd: &[WatchItem],
    ours: &[WatchItem],
) -> Option<&'static str> {
    let has_reason = |item: &WatchItem, text: &str| {
        *item == WatchItem::Canceled { compact_revision: 0, reason: text.to_owned() }
    };
    let has_empty_range = creates(case).any(|create| is_empty(key_of(create), &create.range_end));
    let is_expected = case.may_be_denied()
        && has_empty_range
        && etcd.len() == ours.len()
        && etcd.iter().zip(ours).all(|(etcd, ours)| {
            etcd == ours || (has_reason(etcd, DENIED) && has_reason(ours, EMPTY))
        });
    is_expected.then_some(EMPTY_RANGE)
}

/// Returns the known difference that explains why the two servers sent different items to watch `id`.
fn explain_watch(
    case: &Comparison<'_>,
    id: i64,
    etcd: &[WatchItem],
    ours: &[WatchItem],
) -> Option<&'static str> {
    if cancels(case).any(|cancelled| cancelled == id) && is_canceled_twice(etcd, ours) {
        return Some(DOUBLE_CANCEL);
    }
    if case.may_be_denied() && ends_by_permission(etcd, ours) {
        return Some(PERMISSION_REVOKED);
    }
    let starts_at_compaction =
        case.compacted > 0 && creates(case).any(|create| create.start_revision == case.compacted);
    (starts_at_compaction && has_previous_values(etcd, ours, case.compacted))
        .then_some(PREVIOUS_VALUE)
}

/// Whether `ours` ended by compaction, and `etcd` reports a cancellation by the client after that.
fn is_canceled_twice(etcd: &[WatchItem], ours: &[WatchItem]) -> bool {
    let again = WatchItem::Canceled { compact_revision: 0, reason: String::new() };
    matches!(ours.last(), Some(WatchItem::Canceled { compact_revision: 1.., .. }))
        && etcd.split_last() == Some((&again, ours))
}

/// Whether `ours` has the first items of `etcd`, followed by a cancellation for a missing
/// permission.
fn ends_by_permission(etcd: &[WatchItem], ours: &[WatchItem]) -> bool {
    let Some((WatchItem::Canceled { compact_revision: 0, reason }, received)) = ours.split_last()
    else {
        return false;
    };
    let is_permission = reason == DENIED || TOKEN_ERRORS.contains(&reason.as_str());
    is_permission
        && matches!(received.first(), Some(WatchItem::Created(_)))
        && etcd.starts_with(received)
}

/// Whether `ours` equals `etcd` except for previous values of keys that changed at the compacted
/// revision.
fn has_previous_values(etcd: &[WatchItem], ours: &[WatchItem], compacted: i64) -> bool {
    let is_at_compaction = |item: &WatchItem| match item {
        WatchItem::Event(event) => event.kv.as_ref().is_some_and(|kv| kv.mod_revision == compacted),
        _ => false,
    };
    etcd.len() == ours.len()
        && etcd.iter().zip(ours).all(|(etcd, ours)| {
            etcd == ours || is_at_compaction(ours) && without_previous(ours).as_ref() == Some(etcd)
        })
}

/// Returns the event without its previous value, provided that the value belongs to the same key
/// and is older.
fn without_previous(item: &WatchItem) -> Option<WatchItem> {
    let WatchItem::Event(event) = item else { return None };
    let (kv, prev) = (event.kv.as_ref()?, event.prev_kv.as_ref()?);
    let is_older = prev.key == kv.key && prev.mod_revision < kv.mod_revision;
    is_older.then(|| WatchItem::Event(Event { prev_kv: None, ..event.clone() }))
}

fn creates<'a>(case: &Comparison<'a>) -> impl Iterator<Item = &'a WatchCreateRequest> {
    case.requests.iter().filter_map(|request| match &request.request_union {
        Some(RequestUnion::CreateRequest(create)) => Some(create),
        _ => None,
    })
}

fn cancels(case: &Comparison<'_>) -> impl Iterator<Item = i64> {
    case.requests.iter().filter_map(|request| match &request.request_union {
        Some(RequestUnion::CancelRequest(cancel)) => Some(cancel.watch_id),
        _ => None,
    })
}

/// The start of the range. An empty key stands for the smallest key.
fn key_of(create: &WatchCreateRequest) -> &[u8] {
    if create.key.is_empty() { b"\0" } else { &create.key }
}
