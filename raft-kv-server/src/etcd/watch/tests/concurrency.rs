//! Tests of locks and elections with a real member.

use raft_kv::auth::AuthChange;
use raft_kv_grpc::v3electionpb::election_server::Election;
use raft_kv_grpc::v3electionpb::{
    CampaignRequest, LeaderKey, LeaderRequest, ProclaimRequest, ResignRequest,
};
use raft_kv_grpc::v3lockpb::lock_server::Lock;
use raft_kv_grpc::v3lockpb::{LockRequest, UnlockRequest};
use tonic::{Code, Request};

use super::*;
use crate::etcd::kv::tests::{by, enable_auth, rejection};

async fn keys(member: &TestMember, prefix: &str) -> usize {
    let range = raft_kv::RangeRequest::prefix(prefix.to_owned());
    member.kv.range(range).await.unwrap().body.kvs.len()
}

async fn until_keys(member: &TestMember, prefix: &str, count: usize) {
    let deadline = tokio::time::Instant::now() + TIMEOUT;
    while keys(member, prefix).await != count {
        assert!(tokio::time::Instant::now() < deadline, "not {count} keys under {prefix}");
        tokio::task::yield_now().await;
    }
}

#[tokio::test]
async fn lock_has_one_holder_at_a_time() {
    let member = TestMember::new().await;
    let service = &member.service;
    let lock = |lease| {
        let service = service.clone();
        async move { service.lock(Request::new(LockRequest { name: "l".into(), lease })).await }
    };
    for lease in [1, 2, 3, 4] {
        member.kv.grant_lease_with(lease, Duration::from_secs(60)).await.unwrap();
    }

    let first = lock(1).await.unwrap().into_inner();
    assert_eq!(first.key, "l/1");
    // The same session already holds the lock.
    assert_eq!(lock(1).await.unwrap().into_inner().key, "l/1");

    let second = tokio::spawn(lock(2));
    until_keys(&member, "l/", 2).await;
    let third = tokio::spawn(lock(3));
    until_keys(&member, "l/", 3).await;

    // A caller that disconnects while it waits leaves no key behind.
    let gone = tokio::spawn(lock(4));
    until_keys(&member, "l/", 4).await;
    gone.abort();
    until_keys(&member, "l/", 3).await;

    // A caller whose lease expires while it waits does not get the lock.
    member.kv.revoke_lease(2).await.unwrap();
    assert!(!third.is_finished() && !second.is_finished());
    service.unlock(Request::new(UnlockRequest { key: first.key })).await.unwrap();
    assert_eq!(
        rejection(second.await.unwrap()),
        (Code::Unknown, "mutex: session is expired".into())
    );
    assert_eq!(third.await.unwrap().unwrap().into_inner().key, "l/3");

    let unlocked = service.unlock(Request::new(UnlockRequest { key: Default::default() })).await;
    assert_eq!(rejection(unlocked), (Code::Unknown, "etcdserver: key is not provided".into()));

    // Without a lease, the service grants one.
    let own = service.lock(Request::new(LockRequest { name: "m".into(), lease: 0 })).await.unwrap();
    assert!(own.into_inner().key.starts_with(b"m/"));

    assert_eq!(rejection(lock(99).await).0, Code::Unknown);
}

#[tokio::test]
async fn election_has_one_leader() {
    let member = TestMember::new().await;
    let service = &member.service;
    let campaign = |lease, value: &'static str| {
        let service = service.clone();
        let request = CampaignRequest { name: "e".into(), lease, value: value.into() };
        async move { service.campaign(Request::new(request)).await }
    };
    let name = || Request::new(LeaderRequest { name: "e".into() });
    for lease in [1, 2] {
        member.kv.grant_lease_with(lease, Duration::from_secs(60)).await.unwrap();
    }

    assert_eq!(
        rejection(service.leader(name()).await),
        (Code::Unknown, "election: no leader".into())
    );
    let mut observed = service.observe(name()).await.unwrap().into_inner();

    let leader = campaign(1, "a").await.unwrap().into_inner().leader.unwrap();
    assert_eq!(leader.key.as_ref(), &b"e/1"[..]);
    assert_eq!(leader.lease, 1);
    let other = tokio::spawn(campaign(2, "c"));
    until_keys(&member, "e/", 2).await;

    let proclaim = |leader: &LeaderKey, value: &'static str| {
        let request = ProclaimRequest { leader: Some(leader.clone()), value: value.into() };
        service.proclaim(Request::new(request))
    };
    let mut values = Vec::new();
    values.push(observed.next().await.unwrap().unwrap().kv.unwrap().value);
    proclaim(&leader, "b").await.unwrap();
    values.push(observed.next().await.unwrap().unwrap().kv.unwrap().value);
    assert!(!other.is_finished());

    service.resign(Request::new(ResignRequest { leader: Some(leader.clone()) })).await.unwrap();
    values.push(observed.next().await.unwrap().unwrap().kv.unwrap().value);
    assert_eq!(values, ["a", "b", "c"]);
    assert_eq!(other.await.unwrap().unwrap().into_inner().leader.unwrap().lease, 2);

    assert_eq!(
        rejection(proclaim(&leader, "x").await),
        (Code::Unknown, "election: not leader".into())
    );
    // Resigning twice has no effect.
    service.resign(Request::new(ResignRequest { leader: Some(leader) })).await.unwrap();

    let missing = (Code::Unknown, "\"leader\" field must be provided".to_owned());
    assert_eq!(
        rejection(service.resign(Request::new(ResignRequest { leader: None })).await),
        missing
    );
    let request = ProclaimRequest { leader: None, value: "x".into() };
    assert_eq!(rejection(service.proclaim(Request::new(request)).await), missing);

    let now = service.leader(name()).await.unwrap().into_inner().kv.unwrap();
    assert_eq!(now.value, "c");
}

/// A caller that waits for a long time must still have its permission at the end.
#[tokio::test]
async fn waiting_callers_are_checked_again_when_permissions_change() {
    let member = TestMember::new().await;
    let bob = enable_auth(&member.kv, KeyRange::prefix("l/")).await;
    let service = &member.service;
    for lease in [1, 2, 3] {
        member.kv.grant_lease_with(lease, Duration::from_secs(60)).await.unwrap();
    }

    service.lock(by(&bob, LockRequest { name: "l".into(), lease: 1 })).await.unwrap();
    let (etcd, request) = (service.clone(), by(&bob, LockRequest { name: "l".into(), lease: 2 }));
    let lock = tokio::spawn(async move { etcd.lock(request).await.map(drop) });
    let request = by(&bob, CampaignRequest { name: "l".into(), lease: 3, value: "v".into() });
    let etcd = service.clone();
    let campaign = tokio::spawn(async move { etcd.campaign(request).await.map(drop) });

    let name = LeaderRequest { name: "l".into() };
    let mut observed = service.observe(by(&bob, name)).await.unwrap().into_inner();
    assert_eq!(observed.next().await.unwrap().unwrap().kv.unwrap().key, "l/1");

    // Changes that do not affect bob's permissions interrupt no wait, whenever they happen.
    for number in 0..30 {
        member
            .kv
            .change_auth(AuthChange::RoleAdd { role: format!("other{number}") })
            .await
            .unwrap();
    }
    until_keys(&member, "l/", 3).await;
    assert!(!lock.is_finished() && !campaign.is_finished());

    let revoke = AuthChange::UserRevoke { name: "bob".into(), role: "b".into() };
    member.kv.change_auth(revoke).await.unwrap();
    let denied = (Code::PermissionDenied, "etcdserver: permission denied".to_owned());
    let ended = async |waits: tokio::task::JoinHandle<Result<(), Status>>| {
        tokio::time::timeout(TIMEOUT, waits).await.expect("it ends").unwrap()
    };
    assert_eq!(rejection(ended(lock).await), denied);
    assert_eq!(rejection(ended(campaign).await), denied);
    let last = tokio::time::timeout(TIMEOUT, observed.next()).await.expect("it ends").unwrap();
    assert_eq!(rejection(last), denied);
}

#[tokio::test]
async fn a_lock_that_exceeds_the_quota_leaves_no_lease() {
    let member = TestMember::new().await;
    let bob = enable_auth(&member.kv, KeyRange::span("a", "z")).await;
    member.kv.set_quota(Some(1)).await.unwrap();

    let locked = member.service.lock(by(&bob, LockRequest { name: "full".into(), lease: 0 })).await;
    assert!(locked.unwrap_err().message().contains("space exceeded"));
    assert!(member.kv.leases().await.unwrap().body.is_empty());
}
