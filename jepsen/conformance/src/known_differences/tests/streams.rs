//! The same tests for watch streams.

use raft_kv_grpc::etcdserverpb::watch_request::RequestUnion;
use raft_kv_grpc::etcdserverpb::{WatchCancelRequest, WatchCreateRequest, WatchRequest};
use raft_kv_grpc::mvccpb::{Event, KeyValue};

use super::{Comparison, Example, find_known_difference};
use crate::watches::{StreamEnd, WatchItem, WatchItems};

const COMPACTED: i64 = 10;
const REVISION: i64 = 20;
const DENIED: &str = "rpc error: code = PermissionDenied desc = etcdserver: permission denied";
const TOKEN: &str = "rpc error: code = Unauthenticated desc = etcdserver: invalid auth token";
const EMPTY: &str = "mvcc: watcher range is empty";

/// The items that watch 0 or -1 received from both servers, on a stream of `user`. The ID -1 stands
/// for rejected watches.
#[derive(Clone, Debug)]
struct StreamLogs {
    user: Option<&'static str>,
    requests: Vec<WatchRequest>,
    etcd: WatchItems,
    ours: WatchItems,
    ends: (StreamEnd, StreamEnd),
}

impl StreamLogs {
    fn new(id: i64, etcd: Vec<WatchItem>, ours: Vec<WatchItem>) -> Self {
        let of = |items| WatchItems::from([(id, items), (5, vec![WatchItem::Created(REVISION)])]);
        Self {
            user: Some("u0"),
            requests: vec![create("a", "", 3)],
            etcd: of(etcd),
            ours: of(ours),
            ends: (None, None),
        }
    }
}

impl Example for StreamLogs {
    fn name(&self) -> Option<&'static str> {
        find_known_difference(&Comparison {
            user: self.user,
            auth: self.user.is_some(),
            revision: REVISION,
            compacted: COMPACTED,
            requests: &self.requests,
            items: Some((&self.etcd, &self.ours)),
            ends: self.ends.clone(),
            ..Comparison::default()
        })
    }
}

fn items(items: &mut WatchItems, id: i64) -> &mut Vec<WatchItem> {
    items.get_mut(&id).expect("the watch is there")
}

fn create(key: &'static str, range_end: &'static str, start_revision: i64) -> WatchRequest {
    let (key, range_end) = (key.into(), range_end.into());
    let create = WatchCreateRequest { key, range_end, start_revision, ..Default::default() };
    WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) }
}

fn created() -> WatchItem {
    WatchItem::Created(REVISION)
}

fn ended(reason: &str) -> WatchItem {
    WatchItem::Canceled { compact_revision: 0, reason: reason.to_owned() }
}

fn event(r#type: i32, mod_revision: i64, prev: Option<i64>) -> WatchItem {
    let kv = |mod_revision| KeyValue { key: "a".into(), mod_revision, ..Default::default() };
    WatchItem::Event(Event { r#type, kv: Some(kv(mod_revision)), prev_kv: prev.map(kv) })
}

fn put(revision: i64) -> WatchItem {
    event(0, revision, None)
}

#[test]
fn watch_ends_without_permission() {
    let etcd = vec![created(), put(21), put(22), put(23)];
    let real = StreamLogs::new(0, etcd, vec![created(), put(21), put(22), ended(DENIED)]);
    real.assert_known("watch-permission-revoked");

    // An event is lost, has another type, is added, or arrives in another order.
    real.assert_unknown_if(|logs| drop(items(&mut logs.ours, 0).remove(1)));
    real.assert_unknown_if(|logs| items(&mut logs.ours, 0)[2] = event(1, 22, None));
    real.assert_unknown_if(|logs| items(&mut logs.ours, 0).insert(3, put(29)));
    real.assert_unknown_if(|logs| items(&mut logs.ours, 0).swap(1, 2));

    // The stream stops without a cancellation, or the watch is canceled for another reason.
    real.assert_unknown_if(|logs| drop(items(&mut logs.ours, 0).pop()));
    real.assert_unknown_if(|logs| items(&mut logs.ours, 0)[3] = ended(""));
    real.assert_unknown_if(|logs| {
        items(&mut logs.ours, 0)[3] = ended("etcdserver: permission denied")
    });
    real.assert_unknown_if(|logs| {
        let reason = DENIED.to_owned();
        items(&mut logs.ours, 0)[3] = WatchItem::Canceled { compact_revision: 10, reason };
    });

    // An event follows the cancellation, no event arrives, or the watch was never created.
    real.assert_unknown_if(|logs| items(&mut logs.ours, 0).push(put(23)));
    real.assert_unknown_if(|logs| items(&mut logs.ours, 0).clear());
    real.assert_unknown_if(|logs| *items(&mut logs.ours, 0) = vec![ended(DENIED)]);

    // The user has all permissions.
    real.assert_unknown_if(|logs| logs.user = None);
    real.assert_unknown_if(|logs| logs.user = Some("root"));

    // Another watch of the stream differs.
    real.assert_unknown_if(|logs| items(&mut logs.etcd, 5).push(put(21)));
    real.assert_unknown_if(|logs| drop(logs.ours.remove(&5)));

    let mut token = real;
    items(&mut token.ours, 0)[3] = ended(TOKEN);
    assert_eq!(token.name(), Some("watch-permission-revoked"));
}

#[test]
fn stream_ends_without_login() {
    let unavailable = |text: &str| Some((14, text.to_owned()));
    let mut real = StreamLogs::new(0, vec![created(), put(21)], vec![created(), ended(TOKEN)]);
    items(&mut real.ours, 5).push(ended(TOKEN));
    real.ends.1 = unavailable("the stream has no valid login; log in first");
    real.assert_known("stream-without-login");

    // A watch was still running, or had received a wrong event.
    real.assert_unknown_if(|logs| drop(items(&mut logs.ours, 5).pop()));
    real.assert_unknown_if(|logs| items(&mut logs.ours, 0).insert(1, put(29)));
    // The stream has ended for another reason, or on etcd.
    real.assert_unknown_if(|logs| logs.ends.1 = unavailable("etcdserver: no leader"));
    real.assert_unknown_if(|logs| logs.ends.0 = unavailable("etcdserver: no leader"));
    real.assert_unknown_if(|logs| logs.ends = (logs.ends.1.take(), None));
}

#[test]
fn empty_range_is_a_reason() {
    let mut real = StreamLogs::new(
        -1,
        vec![created(), ended(DENIED), created()],
        vec![created(), ended(EMPTY), created()],
    );
    real.requests.push(create("b", "a", 0));
    real.assert_known("empty-range");
    real.assert_unknown_if(|logs| logs.requests = vec![create("a", "b", 0)]);
    real.assert_unknown_if(|logs| {
        items(&mut logs.ours, -1)[1] = ended("mvcc: duplicate watch ID provided on the WatchStream")
    });
    real.assert_unknown_if(|logs| items(&mut logs.ours, -1)[1] = ended(TOKEN));
    real.assert_unknown_if(|logs| drop(items(&mut logs.ours, -1).pop()));
    real.assert_unknown_if(|logs| items(&mut logs.ours, -1).push(created()));
    real.assert_unknown_if(|logs| items(&mut logs.ours, -1)[2] = WatchItem::Created(REVISION + 1));
    real.assert_unknown_if(|logs| logs.user = None);
    real.assert_unknown_if(|logs| logs.user = Some("root"));
    real.assert_unknown_if(|logs| drop(logs.ours.remove(&-1)));
}

#[test]
fn previous_values_at_the_compacted_revision() {
    for kind in [0, 1] {
        let etcd = vec![created(), event(kind, COMPACTED, None), put(11)];
        let mut real =
            StreamLogs::new(0, etcd, vec![created(), event(kind, COMPACTED, Some(9)), put(11)]);
        real.user = None;
        real.requests = vec![create("a", "", COMPACTED)];
        real.assert_known("previous-at-compaction");

        real.assert_unknown_if(|logs| {
            items(&mut logs.ours, 0)[1] = event(0, COMPACTED, Some(COMPACTED))
        });
        real.assert_unknown_if(|logs| items(&mut logs.ours, 0)[2] = event(0, 11, Some(COMPACTED)));
        real.assert_unknown_if(|logs| items(&mut logs.etcd, 0)[1] = event(0, COMPACTED, Some(8)));
        real.assert_unknown_if(|logs| drop(items(&mut logs.etcd, 0).remove(1)));
        real.assert_unknown_if(|logs| drop(items(&mut logs.ours, 0).pop()));
        real.assert_unknown_if(|logs| {
            items(&mut logs.ours, 0)[0] = WatchItem::Created(REVISION + 1)
        });
        real.assert_unknown_if(|logs| logs.requests.clear());
    }
}

#[test]
fn compacted_watch_is_canceled_once() {
    let compacted = WatchItem::Canceled { compact_revision: COMPACTED, reason: String::new() };
    let etcd = vec![created(), compacted.clone(), ended("")];
    let mut real = StreamLogs::new(0, etcd, vec![created(), compacted]);
    let cancel = WatchRequest {
        request_union: Some(RequestUnion::CancelRequest(WatchCancelRequest { watch_id: 0 })),
    };
    real.user = None;
    real.requests = vec![create("a", "", 3), cancel];
    real.assert_known("cancel-after-compaction");
    real.assert_unknown_if(|logs| drop(logs.requests.pop()));
    real.assert_unknown_if(|logs| drop(items(&mut logs.ours, 0).pop()));
    real.assert_unknown_if(|logs| items(&mut logs.ours, 0)[1] = ended(""));
    real.assert_unknown_if(|logs| items(&mut logs.etcd, 0)[2] = ended(DENIED));
    real.assert_unknown_if(|logs| items(&mut logs.etcd, 0).push(put(21)));
    real.assert_unknown_if(|logs| std::mem::swap(&mut logs.etcd, &mut logs.ours));
}
