//! Tests each matcher with a pair of responses as the two servers sent them, and with pairs that
//! differ from it in one detail.

use std::fmt::Debug;

use raft_kv_grpc::authpb::Permission;
use raft_kv_grpc::etcdserverpb::request_op::Request;
use raft_kv_grpc::etcdserverpb::response_op::Response;
use raft_kv_grpc::etcdserverpb::*;
use raft_kv_grpc::mvccpb::KeyValue;

use super::{Alarms, Comparison, find_known_difference, table};
use crate::endpoint::header_of;
use crate::request::{ApiRequest, ApiResponse};
use crate::txn_checks::tests::{op, put, txn};

const REVISION: i64 = 20;

/// A pair of responses that the two servers really sent. The slightest change must make it an
/// unknown difference.
trait Example: Clone + Debug {
    /// The known difference that it matches.
    fn name(&self) -> Option<&'static str>;

    fn with(&self, change: impl FnOnce(&mut Self)) -> Self {
        let mut changed = self.clone();
        change(&mut changed);
        changed
    }

    #[track_caller]
    fn assert_known(&self, name: &str) {
        assert_eq!(self.name(), Some(name));
    }

    #[track_caller]
    fn assert_unknown_if(&self, change: impl FnOnce(&mut Self)) {
        let changed = self.with(change);
        assert_eq!(changed.name(), None, "{changed:?}");
    }
}

/// Both responses to `request`, sent as `user`. Authentication is enabled if there is a user.
#[derive(Clone, Debug)]
struct ResponsePair {
    request: ApiRequest,
    user: Option<&'static str>,
    alarms: Alarms,
    etcd: ApiResponse,
    ours: ApiResponse,
}

impl ResponsePair {
    fn new(request: ApiRequest, etcd: ApiResponse, ours: ApiResponse) -> Self {
        Self { request, user: None, alarms: Alarms::default(), etcd, ours }
    }

    fn of_range(request: &RangeRequest, etcd: &RangeResponse, ours: &RangeResponse) -> Self {
        let [etcd, ours] = [etcd, ours].map(|range| ApiResponse::Range(range.clone()));
        Self::new(ApiRequest::Range(request.clone()), etcd, ours)
    }

    fn range_request(&mut self) -> &mut RangeRequest {
        let ApiRequest::Range(request) = &mut self.request else { panic!("not a range") };
        request
    }
}

impl Example for ResponsePair {
    fn name(&self) -> Option<&'static str> {
        find_known_difference(&Comparison {
            request: Some(&self.request),
            user: self.user,
            auth: self.user.is_some(),
            revision: REVISION,
            compacted: 5,
            alarms: self.alarms,
            answers: Some((&self.etcd, &self.ours)),
            ..Comparison::default()
        })
    }
}

fn error(code: i32, text: &str) -> ApiResponse {
    ApiResponse::Error { code, text: text.to_owned() }
}

fn header() -> Option<ResponseHeader> {
    Some(ResponseHeader { cluster_id: 1, member_id: 1, revision: REVISION, raft_term: 1 })
}

fn invalid_token() -> ApiResponse {
    error(16, "etcdserver: invalid auth token")
}

fn denied() -> ApiResponse {
    error(7, "etcdserver: permission denied")
}

fn no_space() -> ApiResponse {
    error(8, "etcdserver: mvcc: database space exceeded")
}

#[test]
fn document_contains_the_same_table() {
    let document = include_str!("../../../../docs/src/reference/etcd-differences.md");
    assert!(
        document.contains(&table()),
        "docs/src/reference/etcd-differences.md must contain:\n{}",
        table()
    );
}

#[test]
fn names_are_unique() {
    let names: std::collections::BTreeSet<_> =
        super::KNOWN_DIFFERENCES.iter().map(|entry| entry.name).collect();
    assert_eq!(names.len(), super::KNOWN_DIFFERENCES.len());
}

#[test]
fn bad_token() {
    let request = txn(vec![put("a"), put("a")]);
    let duplicate = error(3, "etcdserver: duplicate key given in txn request");
    let real = ResponsePair::new(ApiRequest::Txn(request), duplicate, invalid_token())
        .with(|pair| pair.user = Some("u0"));
    real.assert_known("bad-token");
    real.assert_unknown_if(|pair| pair.user = None);
    real.assert_unknown_if(|pair| pair.user = Some("root"));
    real.assert_unknown_if(|pair| pair.request = ApiRequest::Txn(txn(vec![put("a")])));
    real.assert_unknown_if(|pair| pair.request = ApiRequest::Put(PutRequest::default()));
    real.assert_unknown_if(|pair| pair.etcd = error(3, "etcdserver: key is not provided"));
    real.assert_unknown_if(|pair| pair.etcd = denied());
    real.assert_unknown_if(|pair| pair.ours = denied());
    real.assert_unknown_if(|pair| pair.ours = error(16, "etcdserver: invalid token"));
}

fn permission(perm_type: i32, key: &'static str, range_end: &'static str) -> Permission {
    Permission { perm_type, key: key.into(), range_end: range_end.into() }
}

fn role(perm: Vec<Permission>) -> ApiResponse {
    ApiResponse::RoleGet(AuthRoleGetResponse { header: header(), perm })
}

fn perms(response: &mut ApiResponse) -> &mut Vec<Permission> {
    match response {
        ApiResponse::RoleGet(role) => &mut role.perm,
        other => panic!("not a role: {other:?}"),
    }
}

#[test]
fn member_address() {
    let request = ApiRequest::MemberAdd(MemberAddRequest::default());
    let etcd = error(3, "etcdserver: given member URLs are invalid");
    let real = ResponsePair::new(request, etcd, denied()).with(|pair| pair.user = Some("u0"));
    real.assert_known("member-address");
    real.assert_unknown_if(|pair| pair.user = None);
    real.assert_unknown_if(|pair| pair.user = Some("root"));
    real.assert_unknown_if(|pair| {
        pair.request = ApiRequest::MemberRemove(MemberRemoveRequest::default())
    });
    real.assert_unknown_if(|pair| pair.etcd = invalid_token());
    real.assert_unknown_if(|pair| pair.ours = no_space());
    real.assert_unknown_if(|pair| std::mem::swap(&mut pair.etcd, &mut pair.ours));
    assert_eq!(real.with(|pair| pair.ours = invalid_token()).name(), Some("member-address"));
}

#[test]
fn permission_order() {
    let (one, two) = (permission(2, "a/3", "a/3\0"), permission(1, "a/3", ""));
    let request = ApiRequest::RoleGet(AuthRoleGetRequest { role: "r0".into() });
    let real =
        ResponsePair::new(request, role(vec![one.clone(), two.clone()]), role(vec![two, one]));
    real.assert_known("permission-order");
    real.assert_unknown_if(|pair| perms(&mut pair.ours)[0].perm_type = 0);
    real.assert_unknown_if(|pair| perms(&mut pair.ours)[0].range_end = "b".into());
    real.assert_unknown_if(|pair| perms(&mut pair.ours).truncate(1));
    real.assert_unknown_if(|pair| perms(&mut pair.etcd)[1] = permission(2, "a/3", "a/3\0"));
    real.assert_unknown_if(|pair| {
        // The keys are equal on both sides, but not in their order.
        perms(&mut pair.etcd).push(permission(0, "b", ""));
        perms(&mut pair.ours).insert(0, permission(0, "b", ""));
    });
}

#[test]
fn alarm_first() {
    let request = ApiRequest::Grant(LeaseGrantRequest { ttl: 9_000_000_001, id: 3 });
    let real = ResponsePair::new(request, no_space(), error(11, "etcdserver: too large lease TTL"))
        .with(|pair| pair.alarms.no_space = true);
    real.assert_known("alarm-first");

    real.assert_unknown_if(|pair| pair.alarms = Alarms { no_space: false, corrupt: true });
    real.assert_unknown_if(|pair| {
        pair.request = ApiRequest::Grant(LeaseGrantRequest { ttl: 9_000_000_000, id: 3 })
    });
    real.assert_unknown_if(|pair| {
        pair.ours = error(11, "etcdserver: mvcc: required revision has been compacted")
    });
    real.assert_unknown_if(|pair| pair.ours = no_space());
    real.assert_unknown_if(|pair| pair.etcd = error(8, "etcdserver: too many requests"));
    real.assert_unknown_if(|pair| pair.etcd = ApiResponse::Grant(LeaseGrantResponse::default()));
    real.assert_unknown_if(|pair| pair.etcd = error(15, "etcdserver: corrupt cluster"));

    let corrupt = real.with(|pair| {
        pair.alarms = Alarms { no_space: false, corrupt: true };
        pair.etcd = error(15, "etcdserver: corrupt cluster");
    });
    corrupt.assert_known("alarm-first");
    corrupt.assert_unknown_if(|pair| pair.alarms = Alarms { no_space: true, corrupt: false });
}

fn kv(key: &'static str, value: &'static str, mod_revision: i64) -> KeyValue {
    KeyValue {
        key: key.into(),
        value: value.into(),
        mod_revision,
        version: 1,
        ..Default::default()
    }
}

fn found(kvs: Vec<KeyValue>, count: i64) -> RangeResponse {
    RangeResponse { header: header(), more: count > kvs.len() as i64, kvs, count }
}

fn range(response: &mut ApiResponse) -> &mut RangeResponse {
    match response {
        ApiResponse::Range(range) => range,
        other => panic!("not a range: {other:?}"),
    }
}

/// The response to a transaction that succeeded and read this range.
fn in_txn(range: RangeResponse) -> ApiResponse {
    let responses = vec![ResponseOp { response: Some(Response::ResponseRange(range)) }];
    ApiResponse::Txn(TxnResponse { header: header(), succeeded: true, responses })
}

#[test]
fn corrupt_reads() {
    let request = ApiRequest::Range(RangeRequest { key: "a".into(), ..Default::default() });
    let etcd = ApiResponse::Range(found(vec![kv("a", "v", 3)], 1));
    let real = ResponsePair::new(request, etcd, error(15, "etcdserver: corrupt cluster"))
        .with(|pair| pair.alarms.corrupt = true);
    real.assert_known("corrupt-reads");

    real.assert_unknown_if(|pair| pair.alarms = Alarms { no_space: true, corrupt: false });
    real.assert_unknown_if(|pair| {
        pair.request = ApiRequest::Range(RangeRequest { serializable: true, ..Default::default() })
    });
    real.assert_unknown_if(|pair| pair.request = ApiRequest::Put(PutRequest::default()));
    real.assert_unknown_if(|pair| pair.ours = error(15, "etcdserver: corrupt"));
    real.assert_unknown_if(|pair| pair.ours = error(8, "etcdserver: corrupt cluster"));
    real.assert_unknown_if(|pair| pair.etcd = denied());
    real.assert_unknown_if(|pair| pair.etcd = error(15, "etcdserver: something else"));
    real.assert_unknown_if(|pair| range(&mut pair.etcd).header.as_mut().unwrap().revision += 1);

    let read = txn(vec![op(Request::RequestRange(Default::default()))]);
    let txn = real.with(|pair| {
        pair.request = ApiRequest::Txn(read);
        pair.etcd = ApiResponse::Txn(TxnResponse { header: header(), ..Default::default() });
    });
    txn.assert_known("corrupt-reads");
    txn.assert_unknown_if(|pair| {
        pair.request = ApiRequest::Txn(TxnRequest { failure: vec![put("a")], ..Default::default() })
    });
    txn.assert_unknown_if(|pair| pair.etcd = ApiResponse::Txn(TxnResponse::default()));
    txn.assert_unknown_if(|pair| {
        pair.etcd = ApiResponse::Range(RangeResponse { header: header(), ..Default::default() })
    });
}

#[test]
fn keys_only_lease() {
    let asked = RangeRequest { key: "a".into(), keys_only: true, ..Default::default() };
    let leased = KeyValue { lease: 7, ..kv("a", "", 3) };
    let (etcd, ours) = (found(vec![kv("a", "", 3)], 1), found(vec![leased], 1));
    let real = ResponsePair::of_range(&asked, &etcd, &ours);
    real.assert_known("keys-only-lease");
    real.assert_unknown_if(|pair| pair.range_request().keys_only = false);
    real.assert_unknown_if(|pair| pair.range_request().sort_target = 4);
    real.assert_unknown_if(|pair| std::mem::swap(&mut pair.etcd, &mut pair.ours));
    real.assert_unknown_if(|pair| range(&mut pair.ours).count = 2);
    real.assert_unknown_if(|pair| range(&mut pair.ours).kvs[0].version = 9);
    real.assert_unknown_if(|pair| range(&mut pair.ours).kvs.clear());
    let request = txn(vec![op(Request::RequestRange(asked))]);
    let real = ResponsePair::new(ApiRequest::Txn(request), in_txn(etcd), in_txn(ours));
    real.assert_known("keys-only-lease");
    real.assert_unknown_if(|pair| {
        let ApiRequest::Txn(asked) = &mut pair.request else { unreachable!() };
        std::mem::swap(&mut asked.success, &mut asked.failure);
    });
}

#[test]
fn ties() {
    let asked = RangeRequest {
        key: "\0".into(),
        range_end: "\0".into(),
        sort_order: 2,
        sort_target: 4,
        ..Default::default()
    };
    let (one, two, low) = (kv("k1", "v4", 134), kv("z", "v4", 161), kv("a", "v1", 3));
    let etcd = found(vec![two.clone(), one.clone(), low.clone()], 3);
    let ours = found(vec![one, two, low], 3);
    let real = ResponsePair::of_range(&asked, &etcd, &ours);
    real.assert_known("sort-ties");

    real.assert_unknown_if(|pair| range(&mut pair.ours).count = 4);
    real.assert_unknown_if(|pair| range(&mut pair.ours).more = true);
    real.assert_unknown_if(|pair| range(&mut pair.ours).kvs[0].lease = 7);
    real.assert_unknown_if(|pair| range(&mut pair.ours).kvs[0].version = 9);
    real.assert_unknown_if(|pair| range(&mut pair.ours).kvs[0].key = "other".into());
    real.assert_unknown_if(|pair| range(&mut pair.ours).kvs[1] = kv("k1", "v4", 134));
    real.assert_unknown_if(|pair| range(&mut pair.ours).kvs.swap(0, 2));
    real.assert_unknown_if(|pair| drop(range(&mut pair.ours).kvs.pop()));
    real.assert_unknown_if(|pair| range(&mut pair.ours).header.as_mut().unwrap().revision += 1);
    real.assert_unknown_if(|pair| pair.range_request().sort_target = 0);

    // The limit cuts through keys with equal sort values. Any of them may be returned; the other
    // keys must agree.
    let cut = real.with(|pair| {
        *range(&mut pair.etcd) = found(vec![kv("b", "v9", 1), kv("c", "v4", 2)], 9);
        *range(&mut pair.ours) = found(vec![kv("b", "v9", 1), kv("d", "v4", 5)], 9);
    });
    cut.assert_known("sort-ties");
    cut.assert_unknown_if(|pair| range(&mut pair.ours).kvs[0] = kv("e", "v9", 1));
    cut.assert_unknown_if(|pair| range(&mut pair.ours).kvs[1] = kv("d", "v3", 5));
    cut.assert_unknown_if(|pair| range(&mut pair.ours).kvs[1] = kv("b", "v4", 5));
    cut.assert_unknown_if(|pair| pair.range_request().range_end = "d".into());

    let request = ApiRequest::Txn(txn(vec![op(Request::RequestRange(asked))]));
    let within = ResponsePair::new(request, in_txn(etcd), in_txn(ours));
    within.assert_known("sort-ties");
    within.assert_unknown_if(|pair| {
        let ApiResponse::Txn(txn) = &mut pair.ours else { unreachable!() };
        txn.succeeded = false;
    });
    within.assert_unknown_if(|pair| {
        let ApiResponse::Txn(txn) = &mut pair.ours else { unreachable!() };
        txn.responses.push(ResponseOp { response: None });
    });
    within.assert_unknown_if(|pair| {
        let ApiResponse::Txn(txn) = &mut pair.ours else { unreachable!() };
        let Some(Response::ResponseRange(range)) = &mut txn.responses[0].response else {
            unreachable!()
        };
        range.kvs[0].value = "v5".into();
    });
}

#[test]
fn no_key() {
    let nothing = RangeRequest { key: "a/3".into(), range_end: "a/3".into(), ..Default::default() };
    let real = ResponsePair::new(
        ApiRequest::Range(nothing),
        denied(),
        ApiResponse::Range(found(vec![], 0)),
    )
    .with(|pair| pair.user = Some("u0"));
    real.assert_known("empty-range");

    real.assert_unknown_if(|pair| pair.user = Some("root"));
    real.assert_unknown_if(|pair| pair.user = None);
    real.assert_unknown_if(|pair| pair.range_request().range_end = "b".into());
    real.assert_unknown_if(|pair| range(&mut pair.ours).count = 1);
    real.assert_unknown_if(|pair| range(&mut pair.ours).kvs.push(kv("a", "v", 1)));
    real.assert_unknown_if(|pair| range(&mut pair.ours).more = true);
    real.assert_unknown_if(|pair| range(&mut pair.ours).header.as_mut().unwrap().revision += 1);
    real.assert_unknown_if(|pair| pair.ours = error(3, "etcdserver: key is not provided"));
    real.assert_unknown_if(|pair| pair.etcd = error(7, "etcdserver: permission not given"));
    real.assert_unknown_if(|pair| pair.etcd = invalid_token());

    let future = error(11, "etcdserver: mvcc: required revision is a future revision");
    assert_eq!(real.with(|pair| pair.ours = future).name(), Some("empty-range"));

    let delete =
        DeleteRangeRequest { key: "b".into(), range_end: "a".into(), ..Default::default() };
    let deleted = |deleted| {
        ApiResponse::Delete(DeleteRangeResponse { header: header(), deleted, ..Default::default() })
    };
    let delete =
        real.with(|pair| (pair.request, pair.ours) = (ApiRequest::Delete(delete), deleted(0)));
    delete.assert_known("empty-range");
    delete.assert_unknown_if(|pair| pair.ours = deleted(1));
    delete.assert_unknown_if(|pair| header_of(&mut pair.ours).unwrap().revision += 1);
}

#[test]
fn seconds() {
    let granted = LeaseTimeToLiveResponse {
        header: header(),
        id: 7,
        ttl: 60,
        granted_ttl: 60,
        keys: vec!["a".into()],
    };
    let left = |ttl| ApiResponse::TimeToLive(LeaseTimeToLiveResponse { ttl, ..granted.clone() });
    let request = ApiRequest::TimeToLive(LeaseTimeToLiveRequest { id: 7, keys: true });
    let real = ResponsePair::new(request, left(20), left(18));

    fn lease(pair: &mut ResponsePair) -> &mut LeaseTimeToLiveResponse {
        match &mut pair.ours {
            ApiResponse::TimeToLive(left) => left,
            other => panic!("not a lease: {other:?}"),
        }
    }

    real.assert_known("lease-seconds");
    real.assert_unknown_if(|pair| lease(pair).ttl = 17);
    real.assert_unknown_if(|pair| lease(pair).granted_ttl = 61);
    real.assert_unknown_if(|pair| lease(pair).keys.clear());
    real.assert_unknown_if(|pair| lease(pair).id = 8);
    real.assert_unknown_if(|pair| lease(pair).header = None);
    real.assert_unknown_if(|pair| lease(pair).header.as_mut().unwrap().revision += 1);
    real.assert_unknown_if(|pair| (pair.etcd, pair.ours) = (left(1), left(-1)));
}

#[test]
fn no_password() {
    let request = ApiRequest::Authenticate(AuthenticateRequest {
        name: "u1".into(),
        password: "p-u1".into(),
    });
    let etcd = error(2, "auth: authentication failed, password was given for no password user");
    let ours = error(3, "etcdserver: authentication failed, invalid user ID or password");
    let real = ResponsePair::new(request, etcd, ours);
    real.assert_known("no-password");

    real.assert_unknown_if(|pair| pair.request = ApiRequest::AuthDisable(AuthDisableRequest {}));
    real.assert_unknown_if(|pair| pair.etcd = error(2, "auth: authentication failed"));
    real.assert_unknown_if(|pair| {
        pair.etcd = error(9, "etcdserver: authentication is not enabled")
    });
    real.assert_unknown_if(|pair| pair.ours = error(3, "etcdserver: user name is empty"));
    real.assert_unknown_if(|pair| {
        pair.ours = error(16, "etcdserver: authentication failed, invalid user ID or password")
    });
    real.assert_unknown_if(|pair| {
        pair.ours = ApiResponse::Authenticate(AuthenticateResponse::default())
    });
}

mod streams;
