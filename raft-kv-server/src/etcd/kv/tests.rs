//! Calls the service of a real member in this process, without a socket.

use bytes::Bytes;
use futures_util::StreamExt;
use raft_kv::auth::{AuthChange, Permission, PermissionKind};
use raft_kv::certificates::{Identity, IssuedFor, NodeKey};
use raft_kv::cluster::RaftRole;
use raft_kv::serving::ClientCertificate;
use raft_kv::{Client, Config, KeyRange, Leadership, Node, Role, Tuning};
use raft_kv_grpc::etcdserverpb as pb;
use raft_kv_grpc::etcdserverpb::compare::{CompareResult, CompareTarget, TargetUnion};
use raft_kv_grpc::etcdserverpb::request_op::Request as PbOp;
use tempfile::TempDir;
use tonic::Code;

use super::*;

/// A cluster with one member.
pub(crate) struct TestCluster {
    pub(crate) etcd: EtcdApi,
    pub(crate) node: Node,
    pub(crate) dir: TempDir,
}

impl TestCluster {
    pub(crate) async fn start() -> Self {
        Self::start_with(Tuning::default()).await
    }

    pub(crate) async fn start_with(tuning: Tuning) -> Self {
        let dir = tempfile::tempdir().unwrap();
        let config = Config::new(dir.path().join("data"), "one", test_kit::free_addr().unwrap());
        let node = Node::create(config.tuning(tuning)).await.unwrap();
        node.leadership().wait_for(|now| now.ready).await.unwrap();
        let etcd = EtcdApi::new(node.local(), node.cluster(), node.id());
        Self { etcd, node, dir }
    }

    /// The same member, as if its role and the leader were these.
    pub(crate) fn seen_as(&self, leader: bool, role: RaftRole) -> EtcdApi {
        let leader = leader.then(|| self.node.id());
        let (_, receiver) =
            tokio::sync::watch::channel(Leadership { term: 1, role, leader, ready: false });
        self.etcd.clone().with_leadership(receiver)
    }

    pub(crate) async fn auth(&self, change: AuthChange) {
        self.node.local().change_auth(change).await.unwrap();
    }

    /// See [`enable_auth`]. `bob` gets the keys from `b` to `c`.
    pub(crate) async fn enable_auth(&self) -> ClientCertificate {
        enable_auth(&self.node.client(), KeyRange::span("b", "c")).await
    }
}

/// Enables authentication with the users `root` and `bob`. With his role `b`, `bob` may read and
/// write the keys in `range`. Returns a certificate of `bob`.
pub(crate) async fn enable_auth(client: &Client, range: KeyRange) -> ClientCertificate {
    let kind = PermissionKind::ReadWrite;
    let user = |name: &str| AuthChange::UserAdd { name: name.into(), password: None };
    let role = |name: &str| AuthChange::RoleAdd { role: name.into() };
    let grant =
        |user: &str, role: &str| AuthChange::UserGrant { name: user.into(), role: role.into() };
    for change in [
        user("root"),
        role("root"),
        grant("root", "root"),
        user("bob"),
        role("b"),
        AuthChange::RoleGrant { role: "b".into(), permission: Permission { kind, range } },
        grant("bob", "b"),
        AuthChange::enable(),
    ] {
        client.change_auth(change).await.unwrap();
    }
    certificate_of(client, "bob").await
}

/// A new certificate that was issued for `user`.
pub(crate) async fn certificate_of(client: &Client, user: &str) -> ClientCertificate {
    let (request, issued_for) = (NodeKey::generate().request().into(), IssuedFor::user(user));
    let (chain, _) =
        client.issue_certificate("tool", Role::Client, issued_for, request).await.unwrap();
    ClientCertificate::from_leaf(&chain[0]).unwrap()
}

/// A request that arrived with this certificate.
pub(crate) fn by<T>(certificate: &ClientCertificate, message: T) -> Request<T> {
    let mut request = Request::new(message);
    request.extensions_mut().insert(certificate.clone());
    request
}

/// A request that arrived with the member's own certificate, which allows everything.
pub(crate) fn by_member<T>(etcd: &EtcdApi, message: T) -> Request<T> {
    let identity = Identity { cluster: etcd.cluster(), node: etcd.member(), role: Role::Manager };
    by(&ClientCertificate::new(identity, Default::default()), message)
}

/// The code and the text of a rejected call.
pub(crate) fn rejection<T: std::fmt::Debug>(response: Result<T, Status>) -> (Code, String) {
    let status = response.expect_err("the call is rejected");
    (status.code(), status.message().to_owned())
}

/// The error that etcd returns in the same case.
pub(crate) fn etcd_error(code: Code, text: &str) -> (Code, String) {
    (code, format!("etcdserver: {text}"))
}

fn put(key: &str, value: &str) -> Request<pb::PutRequest> {
    Request::new(pb::PutRequest {
        key: key.to_owned().into(),
        value: value.to_owned().into(),
        ..Default::default()
    })
}

fn get(key: &str) -> pb::RangeRequest {
    pb::RangeRequest { key: key.to_owned().into(), ..Default::default() }
}

fn prefix(key: &str) -> pb::RangeRequest {
    let range = KeyRange::prefix(key.to_owned());
    pb::RangeRequest { key: range.key, range_end: range.end, ..Default::default() }
}

fn op(request: PbOp) -> pb::RequestOp {
    pb::RequestOp { request: Some(request) }
}

/// The future of each request is moved several times. When it also contained the state of rare
/// paths, moving it took longer than the request itself.
#[tokio::test]
async fn futures_are_small() {
    let one = TestCluster::start().await;
    let client = one.etcd.own_client();
    for size in [
        size_of_val(&client.put_with(raft_kv::PutRequest::default())),
        size_of_val(&client.range(raft_kv::RangeRequest::default())),
        size_of_val(&client.txn(raft_kv::Txn::default())),
    ] {
        assert!(size <= 1536, "{size} bytes");
    }
}

#[tokio::test]
async fn key_is_written_read_deleted_and_compacted() {
    let one = TestCluster::start().await;
    let kv = KvService::new(one.etcd.clone());
    let first = kv.put(put("k", "1")).await.unwrap().into_inner();
    let header = first.header.unwrap();
    assert_eq!(header.cluster_id, one.node.cluster().0);
    assert_eq!(header.member_id, one.node.id().0);
    assert_eq!(header.revision, 2);
    assert_eq!(first.prev_kv, None);
    assert!(header.raft_term > 0);

    let mut again = put("k", "2");
    again.get_mut().prev_kv = true;
    let second = kv.put(again).await.unwrap().into_inner();
    assert_eq!(second.prev_kv.unwrap().value, "1");

    let old = pb::RangeRequest { revision: 2, ..get("k") };
    let read = kv.range(Request::new(old.clone())).await.unwrap().into_inner();
    assert_eq!(read.header.unwrap().revision, 3);
    assert_eq!(read.count, 1);
    assert!(!read.more);
    let found = &read.kvs[0];
    assert_eq!(found.value.as_ref(), &b"1"[..]);
    assert_eq!(found.version, 1);

    let future = pb::RangeRequest { revision: 9, ..get("k") };
    let in_future = etcd_error(Code::OutOfRange, "mvcc: required revision is a future revision");
    assert_eq!(rejection(kv.range(Request::new(future)).await), in_future);

    let compaction = |revision| Request::new(pb::CompactionRequest { revision, physical: true });
    let compacted = etcd_error(Code::OutOfRange, "mvcc: required revision has been compacted");
    kv.compact(compaction(3)).await.unwrap();
    assert_eq!(rejection(kv.compact(compaction(3)).await), compacted);
    assert_eq!(rejection(kv.compact(compaction(99)).await), in_future);
    assert_eq!(rejection(kv.range(Request::new(old)).await), compacted);

    let delete = || {
        Request::new(pb::DeleteRangeRequest {
            key: "k".into(),
            range_end: Bytes::new(),
            prev_kv: true,
        })
    };
    let deleted = kv.delete_range(delete()).await.unwrap().into_inner();
    assert_eq!(deleted.deleted, 1);
    assert_eq!(deleted.header.unwrap().revision, 4);
    assert_eq!(deleted.prev_kvs[0].value, "2");
    let nothing = kv.delete_range(delete()).await.unwrap().into_inner();
    assert_eq!(nothing.deleted, 0, "nothing changed");
    assert_eq!(nothing.header.unwrap().revision, 4, "nothing changed");
}

#[tokio::test]
async fn errors_equal_those_of_etcd() {
    let one = TestCluster::start().await;
    let kv = KvService::new(one.etcd.clone());

    let no_key = etcd_error(Code::InvalidArgument, "key is not provided");
    assert_eq!(rejection(kv.put(put("", "1")).await), no_key);
    assert_eq!(rejection(kv.range(Request::new(get(""))).await), no_key);

    let mut leased = put("k", "1");
    leased.get_mut().lease = 77;
    assert_eq!(
        rejection(kv.put(leased).await),
        etcd_error(Code::NotFound, "requested lease not found")
    );

    let mut kept = put("k", "");
    kept.get_mut().ignore_value = true;
    assert_eq!(rejection(kv.put(kept).await), etcd_error(Code::InvalidArgument, "key not found"));

    let large = "x".repeat(2 << 20);
    assert_eq!(
        rejection(kv.put(put("k", &large)).await),
        etcd_error(Code::InvalidArgument, "request is too large")
    );

    let twice = pb::TxnRequest {
        success: vec![op(PbOp::RequestPut(put("k", "1").into_inner())); 2],
        ..Default::default()
    };
    assert_eq!(
        rejection(kv.txn(Request::new(twice)).await),
        etcd_error(Code::InvalidArgument, "duplicate key given in txn request")
    );

    let header = kv.range(Request::new(get("k"))).await.unwrap().into_inner().header.unwrap();
    assert_eq!(header.revision, 1, "nothing of it changed the store");
}

#[tokio::test]
async fn transactions_of_kubernetes_succeed() {
    let one = TestCluster::start().await;
    let kv = KvService::new(one.etcd.clone());
    let txn = |revision: i64| {
        Request::new(pb::TxnRequest {
            compare: vec![pb::Compare {
                result: CompareResult::Equal as i32,
                target: CompareTarget::Mod as i32,
                key: "k".into(),
                target_union: Some(TargetUnion::ModRevision(revision)),
                range_end: Bytes::new(),
            }],
            success: vec![op(PbOp::RequestPut(put("k", "new").into_inner()))],
            failure: vec![op(PbOp::RequestRange(get("k")))],
        })
    };

    let response = kv.txn(txn(0)).await.unwrap().into_inner();
    assert!(response.succeeded);
    assert_eq!(response.header.unwrap().revision, 2);

    let late = kv.txn(txn(0)).await.unwrap().into_inner();
    assert!(!late.succeeded);
    assert_eq!(late.header.unwrap().revision, 2);

    let again = kv.txn(txn(2)).await.unwrap().into_inner();
    assert!(again.succeeded);
    assert_eq!(again.header.unwrap().revision, 3);

    let nothing = kv.txn(Request::new(pb::TxnRequest::default())).await.unwrap().into_inner();
    assert!(nothing.succeeded);
    assert_eq!(nothing.header.unwrap().revision, 3);
}

/// The smallest member reads about 2 MiB without a reservation, but refuses no more than others.
#[tokio::test]
async fn a_small_member_reserves_memory_before_a_large_read() {
    const KEYS: usize = 5;
    let memory = raft_kv::Memory(raft_kv::limits::MIN_MEMORY_BYTES);
    let one = TestCluster::start_with(Tuning::default().memory(memory)).await;
    let kv = KvService::new(one.etcd.clone());
    for n in 0..KEYS {
        kv.put(put(&format!("k/{n}"), &"v".repeat(1 << 20))).await.unwrap();
    }

    // Keys in order are sent while they are read.
    let page = pb::RangeRequest { limit: KEYS as i64 - 1, sort_order: 1, ..prefix("k/") };
    let mut response = kv.range(Request::new(page.clone())).await.unwrap();
    let large = response.extensions_mut().remove::<LargeRange>().unwrap();
    let json = axum::body::to_bytes(large.into_json().await.unwrap(), usize::MAX).await.unwrap();

    // With a filter they are not.
    let filtered = pb::RangeRequest { min_mod_revision: 1, ..page };
    let whole = kv.range(Request::new(filtered)).await.unwrap().into_inner();
    assert_eq!(whole.kvs.len(), KEYS - 1);
    assert!(whole.more);
    assert!(json == raft_kv_grpc::json::encode(&whole).unwrap());

    let success = vec![pb::RequestOp { request: Some(PbOp::RequestRange(prefix("k/"))) }];
    let response = kv.txn(Request::new(pb::TxnRequest { success, ..Default::default() })).await;
    assert!(prost::Message::encoded_len(response.unwrap().get_ref()) > KEYS << 20);
}

async fn streamed(kv: &KvService, request: pb::RangeRequest) -> Vec<pb::RangeResponse> {
    let stream = kv.range_stream(Request::new(request)).await.unwrap().into_inner();
    stream.map(|piece| piece.unwrap().range_response.unwrap()).collect().await
}

#[tokio::test]
async fn range_stream_equals_the_range() {
    let one = TestCluster::start().await;
    let kv = KvService::new(one.etcd.clone());
    for n in 0..100 {
        kv.put(put(&format!("k/{n:03}"), "v")).await.unwrap();
    }

    for (request, expect) in [
        (prefix("k/"), 100),
        (pb::RangeRequest { limit: 37, ..prefix("k/") }, 37),
        (pb::RangeRequest { limit: 10, ..prefix("k/") }, 10),
        (pb::RangeRequest { limit: 100, ..prefix("k/") }, 100),
        (pb::RangeRequest { revision: 50, keys_only: true, ..prefix("k/") }, 49),
        (pb::RangeRequest { count_only: true, ..prefix("k/") }, 0),
        (get("k/005"), 1),
        (get("none"), 0),
    ] {
        let response = kv.range(Request::new(request.clone())).await.unwrap().into_inner();
        let pieces = streamed(&kv, request.clone()).await;
        let (last, others) = pieces.split_last().unwrap();
        for piece in others {
            assert_eq!(&piece.header, &None);
            assert_eq!(piece.count, 0);
            assert!(!piece.more);
        }

        assert_eq!(last.count, response.count, "{request:?}");
        assert_eq!(last.more, response.more, "{request:?}");
        assert_eq!(
            last.header, response.header,
            "the current revision, also for a read at an old one"
        );
        let kvs: Vec<_> = pieces.iter().flat_map(|piece| piece.kvs.clone()).collect();
        assert_eq!(kvs.len(), expect, "{request:?}");
        assert_eq!(kvs, response.kvs);
    }

    let sorted = pb::RangeRequest { sort_order: 2, ..prefix("k/") };
    let rejected = kv.range_stream(Request::new(sorted)).await.map(|_| ()).unwrap_err();
    assert_eq!(rejected.code(), Code::Unimplemented);

    let compacted = pb::RangeRequest { revision: 500, ..prefix("k/") };
    let rejected = kv.range_stream(Request::new(compacted)).await.map(|_| ()).unwrap_err();
    assert_eq!(rejected.code(), Code::OutOfRange, "before the stream begins");
}

#[tokio::test]
async fn range_stream_reads_one_revision() {
    let one = TestCluster::start().await;
    let kv = KvService::new(one.etcd.clone());
    for n in 0..40 {
        kv.put(put(&format!("k/{n:03}"), "old")).await.unwrap();
    }
    let mut stream = kv.range_stream(Request::new(prefix("k/"))).await.unwrap().into_inner();
    let first = stream.next().await.unwrap().unwrap().range_response.unwrap();
    for n in 0..40 {
        kv.put(put(&format!("k/{n:03}"), "new")).await.unwrap();
    }
    kv.put(put("k/999", "new")).await.unwrap();
    let rest: Vec<_> = stream.map(|piece| piece.unwrap().range_response.unwrap()).collect().await;
    let kvs: Vec<_> = first.kvs.iter().chain(rest.iter().flat_map(|piece| &piece.kvs)).collect();
    assert_eq!(kvs.len(), 40);
    assert!(kvs.iter().all(|kv| kv.value == "old"));
    let last = rest.last().unwrap();
    assert_eq!(last.count, 40);
    assert_eq!(last.header.as_ref().unwrap().revision, 41);
}

/// Revoked permissions also apply to a range that is still being read.
#[tokio::test]
async fn range_stream_ends_when_the_permission_is_revoked() {
    let one = TestCluster::start().await;
    let kv = KvService::new(one.etcd.clone());
    for n in 0..40 {
        kv.put(put(&format!("b{n:03}"), "v")).await.unwrap();
    }
    let bob = one.enable_auth().await;
    let mut stream = kv.range_stream(by(&bob, prefix("b"))).await.unwrap().into_inner();
    stream.next().await.unwrap().unwrap();
    one.auth(AuthChange::RoleAdd { role: "other".into() }).await;
    stream.next().await.unwrap().unwrap();
    one.auth(AuthChange::UserRevoke { name: "bob".into(), role: "b".into() }).await;
    let rejected = stream.next().await.unwrap().unwrap_err();
    assert_eq!(rejected.code(), Code::PermissionDenied);
    assert_eq!(rejected.message(), "etcdserver: permission denied");
    assert!(stream.next().await.is_none());
}

#[tokio::test]
async fn requests_that_require_a_leader_fail_without_one() {
    let one = TestCluster::start().await;
    let asking = || {
        let mut request = Request::new(pb::RangeRequest { serializable: true, ..get("k") });
        request.metadata_mut().insert("hasleader", "true".parse().unwrap());
        request
    };
    KvService::new(one.etcd.clone()).range(asking()).await.unwrap();
    let leaderless = KvService::new(one.seen_as(false, RaftRole::Follower));
    assert_eq!(
        rejection(leaderless.range(asking()).await),
        etcd_error(Code::Unavailable, "no leader")
    );
    let quiet = Request::new(pb::RangeRequest { serializable: true, ..get("k") });
    leaderless.range(quiet).await.unwrap();
}

#[tokio::test]
async fn only_a_learner_that_waits_for_its_promotion_rejects_requests() {
    let one = TestCluster::start().await;
    KvService::new(one.seen_as(true, RaftRole::Learner)).put(put("k", "1")).await.unwrap();

    let addr = test_kit::free_addr().unwrap();
    let client = one.node.client();
    client.add_member(&addr.to_string(), true).await.unwrap();
    let token = client.join_token(Role::Manager).await.unwrap();
    let config =
        Config::new(one.dir.path().join("two"), "two", addr).join(token, [one.node.addr()]);
    let two = Node::start(config).await.unwrap();
    two.client().get("k").await.unwrap();
    let api = EtcdApi::new(two.local(), two.cluster(), two.id());
    let learner = KvService::new(api.clone());
    let serializable = Request::new(pb::RangeRequest { serializable: true, ..get("k") });
    learner.range(serializable).await.unwrap();
    let unsupported = etcd_error(Code::FailedPrecondition, "rpc not supported for learner");
    assert_eq!(rejection(learner.range(Request::new(get("k"))).await), unsupported);
    assert_eq!(rejection(learner.put(put("k", "1")).await), unsupported);
    let txn = learner.txn(Request::new(pb::TxnRequest::default())).await;
    assert_eq!(rejection(txn), unsupported);
    let grant =
        pb::lease_server::Lease::lease_grant(&api, Request::new(pb::LeaseGrantRequest::default()));
    assert_eq!(rejection(grant.await), unsupported);
}

/// etcd 3.7.4 returns the same results for these unknown relations and targets.
#[tokio::test]
async fn unknown_compares_behave_as_in_etcd() {
    let one = TestCluster::start().await;
    let kv = KvService::new(one.etcd.clone());
    kv.put(put("k", "v")).await.unwrap();

    let check =
        async |key: &str, result: i32, target: i32, given: Option<TargetUnion>, expect: bool| {
            let key: Bytes = key.to_owned().into();
            let compare =
                pb::Compare { result, target, key, target_union: given, range_end: Bytes::new() };
            let request = pb::TxnRequest { compare: vec![compare.clone()], ..Default::default() };
            let response = kv.txn(Request::new(request)).await.unwrap().into_inner();
            assert_eq!(response.succeeded, expect, "{compare:?}");
        };
    let value = |value: &'static str| Some(TargetUnion::Value(value.into()));

    check("k", 7, 0, Some(TargetUnion::Version(99)), true).await;
    check("none", 7, 3, value("v"), false).await;
    check("k", 7, 3, value("x"), true).await;
    check("k", 0, 7, None, true).await;
    check("k", 1, 7, None, false).await;
    check("k", 3, 7, None, false).await;
    check("none", 0, 7, None, true).await;
}
