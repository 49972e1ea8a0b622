//! Calls the service of a real member in this process, without a socket.

use std::sync::atomic::{AtomicUsize, Ordering};

use futures_util::stream;
use raft_kv::PutRequest;
use raft_kv::auth::{AuthChange, hash_password};
use raft_kv::limits::DEFAULT_REQUEST_TIMEOUT;
use raft_kv::serving::ClientCertificate;
use tokio::sync::mpsc;
use tokio_stream::wrappers::UnboundedReceiverStream;
use tonic::Code;

use super::super::kv::tests::{TestCluster, by, certificate_of, etcd_error, rejection};
use super::*;
use crate::api::CallerIdentity;

fn grant(id: i64, ttl: i64) -> Request<LeaseGrantRequest> {
    Request::new(LeaseGrantRequest { id, ttl })
}

fn revoke(id: i64) -> Request<LeaseRevokeRequest> {
    Request::new(LeaseRevokeRequest { id })
}

/// The client of the member itself, for all renewals of a stream.
fn own_client(one: &TestCluster) -> impl Fn() -> Result<LocalMember, Status> + Send {
    let client = one.etcd.own_client().clone();
    move || Ok(client.clone())
}

async fn attach(one: &TestCluster, key: &str, lease: i64) {
    let put = PutRequest { key: key.to_owned().into(), lease, ..PutRequest::default() };
    one.etcd.own_client().put_with(put).await.unwrap();
}

fn time_left(id: i64, keys: bool) -> Request<LeaseTimeToLiveRequest> {
    Request::new(LeaseTimeToLiveRequest { id, keys })
}

#[tokio::test]
async fn lease_is_granted_queried_and_revoked_with_its_keys() {
    let one = TestCluster::start().await;
    let leases = &one.etcd;
    let granted = leases.lease_grant(grant(7, 60)).await.unwrap().into_inner();
    assert_eq!(granted.id, 7, "no new revision");
    assert_eq!(granted.ttl, 60, "no new revision");
    assert_eq!(granted.header.unwrap().revision, 1, "no new revision");
    let chosen = leases.lease_grant(grant(0, 1)).await.unwrap().into_inner();
    assert!(chosen.id > 0);
    assert_eq!(chosen.ttl, 2, "raised to the shortest");
    for key in ["b", "a"] {
        attach(&one, key, 7).await;
    }
    let left = leases.lease_time_to_live(time_left(7, true)).await.unwrap().into_inner();
    assert_eq!(left.granted_ttl, 60);
    assert_eq!(left.keys, ["a", "b"]);
    assert!((58..=60).contains(&left.ttl), "{}", left.ttl);
    let all = leases.lease_leases(Request::new(LeaseLeasesRequest {})).await.unwrap().into_inner();
    assert_eq!(all.leases.len(), 2);

    let revoked = leases.lease_revoke(revoke(7)).await.unwrap().into_inner();
    assert_eq!(revoked.header.unwrap().revision, 4, "both keys in one revision");
    let gone = leases.lease_time_to_live(time_left(7, true)).await.unwrap().into_inner();
    assert_eq!(gone.id, 7, "no error");
    assert_eq!(gone.ttl, -1, "no error");
    assert_eq!(gone.granted_ttl, 0, "no error");
    assert!(gone.keys.is_empty(), "no error");
}

#[tokio::test]
async fn errors_equal_those_of_etcd() {
    let one = TestCluster::start().await;
    let leases = &one.etcd;
    leases.lease_grant(grant(7, 60)).await.unwrap();
    let again = rejection(leases.lease_grant(grant(7, 60)).await);
    assert_eq!(again, etcd_error(Code::FailedPrecondition, "lease already exists"));
    let long = rejection(leases.lease_grant(grant(8, 9_000_000_001)).await);
    assert_eq!(long, etcd_error(Code::OutOfRange, "too large lease TTL"));
    let unknown = rejection(leases.lease_revoke(revoke(9)).await);
    assert_eq!(unknown, etcd_error(Code::NotFound, "requested lease not found"));
}

/// More renewals than are processed at the same time, for existing and unknown leases.
#[tokio::test]
async fn renewals_keep_their_order_and_unknown_leases_have_no_ttl() {
    let one = TestCluster::start().await;
    let leases = &one.etcd;
    for id in (2..=300).step_by(2) {
        leases.lease_grant(grant(id, 60 + id)).await.unwrap();
    }
    let requests = (1..=300).map(|id| Ok(LeaseKeepAliveRequest { id }));
    let responses: Vec<_> =
        renewals(own_client(&one), DEFAULT_REQUEST_TIMEOUT, stream::iter(requests)).collect().await;
    assert_eq!(responses.len(), 300);
    for (id, response) in (1..).zip(responses) {
        let response = response.unwrap();
        let ttl = if id % 2 == 0 { 60 + id } else { 0 };
        assert_eq!(response.id, id);
        assert_eq!(response.ttl, ttl);
        assert_eq!(response.header.unwrap().revision, 1);
    }
}

#[tokio::test]
async fn concurrent_renewals_are_paid_from_the_share_of_their_caller() {
    let one = TestCluster::start().await;
    let certificate = one.enable_auth().await;
    let node = certificate.identity().node;
    let share = one.etcd.own_client().memory_pool().requests.clone();

    // Returns how many of 300 renewals a stream has read when it yields its first response.
    let read_ahead = async || {
        let (etcd, caller) = (one.etcd.clone(), CallerIdentity::of(&by(&certificate, ())));
        let read = AtomicUsize::new(0);
        let requests = stream::iter((1..=300).map(|id| Ok(LeaseKeepAliveRequest { id })));
        let requests = requests.inspect(|_| _ = read.fetch_add(1, Ordering::Relaxed));
        let client = move || etcd.client_for(&caller);
        let mut responses = Box::pin(renewals(client, DEFAULT_REQUEST_TIMEOUT, requests));

        responses.next().await.unwrap().unwrap();
        let ahead = read.load(Ordering::Relaxed);
        assert_eq!(responses.try_collect::<Vec<_>>().await.unwrap().len(), 299);
        ahead
    };

    assert_eq!(read_ahead().await, MAX_CONCURRENT_RENEWALS);
    let _whole_share = Vec::from_iter(std::iter::from_fn(|| share.try_take(node, 1 << 20)));
    assert_eq!(read_ahead().await, 2, "one is in progress, and the next waits for its permit");
}

#[tokio::test]
async fn renewal_stream_ends_with_its_first_error() {
    let one = TestCluster::start().await;
    let broken =
        stream::iter([Ok(LeaseKeepAliveRequest { id: 1 }), Err(Status::cancelled("gone"))]);
    let responses: Vec<_> =
        renewals(own_client(&one), DEFAULT_REQUEST_TIMEOUT, broken).collect().await;
    assert!(responses[0].is_ok());
    assert_eq!(responses[1].as_ref().unwrap_err().code(), Code::Cancelled);
}

/// A revoked lease is never renewed, and no response contains a revision at which the lease had
/// already ended.
#[tokio::test]
async fn renewal_never_reports_a_revision_after_the_revocation() {
    let one = TestCluster::start().await;
    let leases = &one.etcd;
    for id in 1..=20 {
        leases.lease_grant(grant(id, 60)).await.unwrap();
        attach(&one, "k", id).await;
        let requests = stream::iter((0..20).map(|_| Ok(LeaseKeepAliveRequest { id })));
        let (responses, revoked) = tokio::join!(
            renewals(own_client(&one), DEFAULT_REQUEST_TIMEOUT, requests).collect::<Vec<_>>(),
            leases.lease_revoke(revoke(id))
        );
        let revision = revoked.unwrap().into_inner().header.unwrap().revision;
        for response in responses {
            let response = response.unwrap();
            assert!(response.ttl == 0 || response.header.unwrap().revision < revision);
        }
    }
}

#[tokio::test]
async fn leases_are_listed_in_the_order_of_their_expiry() {
    let one = TestCluster::start().await;
    let leases = &one.etcd;
    for (id, ttl) in [(1, 300), (2, 100), (3, 200)] {
        leases.lease_grant(grant(id, ttl)).await.unwrap();
    }
    let all = leases.lease_leases(Request::new(LeaseLeasesRequest {})).await.unwrap().into_inner();
    assert_eq!(all.leases.iter().map(|lease| lease.id).collect::<Vec<_>>(), [2, 3, 1]);
}

/// Adds the certificate to a request, if there is one.
fn from<T>(certificate: Option<&ClientCertificate>, request: Request<T>) -> Request<T> {
    match certificate {
        Some(certificate) => by(certificate, request.into_inner()),
        None => request,
    }
}

/// Renews a lease on a stream of its own.
async fn renewed_by(
    one: &TestCluster,
    certificate: Option<&ClientCertificate>,
    id: i64,
) -> Result<i64, (Code, String)> {
    let caller = CallerIdentity::of(&from(certificate, Request::new(())));
    let etcd = one.etcd.clone();
    let requests = stream::iter([Ok(LeaseKeepAliveRequest { id })]);
    let response =
        Box::pin(renewals(move || etcd.client_for(&caller), DEFAULT_REQUEST_TIMEOUT, requests))
            .next()
            .await;
    response
        .expect("one response")
        .map(|renewed| renewed.ttl)
        .map_err(|status| (status.code(), status.message().to_owned()))
}

/// CVE-2026-33413 of etcd: leases were not protected. Its Go client logs in again only if it
/// receives exactly the first of these errors.
#[tokio::test]
async fn leases_of_others_are_protected() {
    let one = TestCluster::start().await;
    let leases = &one.etcd;
    for (id, key) in [(1, "b1"), (2, "other")] {
        leases.lease_grant(grant(id, 60)).await.unwrap();
        attach(&one, key, id).await;
    }
    let bob = one.enable_auth().await;
    let root = certificate_of(&one.node.client(), "root").await;
    let (bob, root) = (Some(&bob), Some(&root));
    let all = || Request::new(LeaseLeasesRequest {});

    let no_user = etcd_error(Code::InvalidArgument, "user name is empty");
    assert_eq!(rejection(leases.lease_grant(grant(0, 60)).await), no_user);
    assert_eq!(rejection(leases.lease_grant(grant(7, 60)).await), no_user);
    assert_eq!(rejection(leases.lease_revoke(revoke(1)).await), no_user);
    assert_eq!(rejection(leases.lease_time_to_live(time_left(1, false)).await), no_user);
    assert_eq!(rejection(leases.lease_leases(all()).await), no_user);
    assert_eq!(renewed_by(&one, None, 1).await, Err(no_user));

    let denied = etcd_error(Code::PermissionDenied, "permission denied");
    assert!(leases.lease_grant(from(bob, grant(0, 60))).await.unwrap().into_inner().id > 0);
    assert_eq!(renewed_by(&one, bob, 1).await, Ok(60));
    assert_eq!(renewed_by(&one, bob, 9).await, Ok(0), "an unknown lease");
    assert_eq!(renewed_by(&one, bob, 2).await, Err(denied.clone()));
    assert_eq!(renewed_by(&one, root, 2).await, Ok(60));
    leases.lease_time_to_live(from(bob, time_left(2, false))).await.unwrap();
    assert_eq!(rejection(leases.lease_time_to_live(from(bob, time_left(2, true))).await), denied);
    assert_eq!(rejection(leases.lease_leases(from(bob, all())).await), denied);
    assert_eq!(rejection(leases.lease_revoke(from(bob, revoke(2))).await), denied);
    leases.lease_revoke(from(root, revoke(2))).await.unwrap();
    let left = leases.lease_leases(from(bob, all())).await.unwrap().into_inner();
    assert_eq!(left.leases.len(), 2, "bob may read the keys of all leases that are left");
}

#[tokio::test]
async fn renewals_end_with_the_token() {
    let one = TestCluster::start().await;
    one.enable_auth().await;
    let (name, password) = ("carol".to_owned(), |text| Some(hash_password(text).unwrap().into()));
    one.auth(AuthChange::UserAdd { name: name.clone(), password: password("p") }).await;
    let token = one.etcd.own_client().authenticate(&name, "p").await.unwrap().body;

    let mut request = Request::new(());
    request.metadata_mut().insert("token", token.parse().unwrap());
    let (etcd, caller) = (one.etcd.clone(), CallerIdentity::of(&request));
    let (requests, received) = mpsc::unbounded_channel();
    let mut responses = Box::pin(renewals(
        move || etcd.client_for(&caller),
        DEFAULT_REQUEST_TIMEOUT,
        UnboundedReceiverStream::new(received),
    ));

    requests.send(Ok(LeaseKeepAliveRequest { id: 1 })).unwrap();
    responses.next().await.unwrap().unwrap();

    one.auth(AuthChange::UserPassword { name, password: password("q") }).await;
    requests.send(Ok(LeaseKeepAliveRequest { id: 1 })).unwrap();
    let error = responses.next().await.unwrap().unwrap_err();
    assert_eq!(error.code(), Code::Unauthenticated);
    assert_eq!(error.message(), "etcdserver: invalid auth token");
}
