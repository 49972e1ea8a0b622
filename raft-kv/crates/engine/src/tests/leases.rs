//! Leases while the cluster applies nothing, as during a large rollback, and when the leader
//! changes.

use super::*;

const LEASE: LeaseId = 7;
const TTL: Duration = Duration::from_secs(3);
const RENEWAL: NodeRequest = NodeRequest::Lease { id: LEASE, renew: true };

/// A cluster with a lease, in which no member applies the write that follows.
fn stalled(size: u64) -> TestCluster {
    let mut cluster = TestCluster::new(size);
    let leader = cluster.leader().unwrap();
    cluster
        .ask(leader, Command::LeaseGrant { id: LEASE, ttl: TTL.as_secs() as i64 }.into())
        .unwrap();
    for id in 1..=size {
        cluster.hold_apply(NodeId(id));
    }
    cluster.request(leader, vec![put("k", 1)]);
    cluster.deliver();
    cluster
}

/// Sends a renewal, and returns the response that comes without any delay.
fn renew_now(cluster: &mut TestCluster, at: NodeId) -> Option<Result<NodeResponse, Error>> {
    let ticket = cluster.request(at, vec![RENEWAL])[0];
    cluster.deliver();
    cluster.response(at, ticket)
}

#[test]
fn renewals_are_answered_while_nothing_is_applied() {
    let mut cluster = stalled(3);
    let leader = cluster.leader().unwrap();
    cluster.request(leader, vec![put("k", limits::MAX_APPLY_LAG_BYTES / 32); 33]);
    cluster.deliver();
    assert!(cluster.members[&leader].engine.core.is_apply_queue_full());
    for member in [leader, cluster.follower()] {
        assert!(matches!(renew_now(&mut cluster, member), Some(Ok(_))));
    }
}

#[test]
fn a_lease_is_not_renewed_after_another_member_has_reported_its_revocation() {
    let mut cluster = stalled(3);
    let (leader, follower) = (cluster.leader().unwrap(), cluster.follower());
    cluster.resume_apply(follower);
    cluster.ask(follower, Command::LeaseRevoke { id: LEASE }.into()).unwrap();
    let ticket = cluster.request(follower, vec![RENEWAL])[0];
    cluster.deliver();
    cluster.resume_apply(leader);
    cluster.wait_for(follower, ticket).unwrap_err();
}

#[test]
fn a_new_leader_renews_no_lease_before_it_has_applied_the_entries_of_the_old_one() {
    let mut cluster = stalled(3);
    let (old, new) = (cluster.leader().unwrap(), cluster.follower());
    cluster.resume_apply(old);
    cluster.ask(old, Command::LeaseRevoke { id: LEASE }.into()).unwrap();
    cluster.ask(old, NodeRequest::Transfer { to: Some(new) }).unwrap();
    assert_eq!(renew_now(&mut cluster, new), None);
}

#[test]
fn a_lease_does_not_expire_while_the_cluster_is_forming() {
    let mut cluster = TestCluster::new(1);
    let grant = Command::LeaseGrant { id: LEASE, ttl: TTL.as_secs() as i64 };
    cluster.ask(NodeId(1), grant.into()).unwrap();

    let member = cluster.members.get_mut(&NodeId(1)).unwrap();
    raft_kv_store::await_members(member.applier.store(), 2).unwrap();
    member.restart();

    cluster.run_for(5 * TTL);
    cluster.ask(NodeId(1), RENEWAL).unwrap();
}

/// Whether the lease can be renewed after `pause`, and then expires in time.
fn survives(size: u64, pause: fn(&mut TestCluster)) -> bool {
    let mut cluster = stalled(size);
    pause(&mut cluster);
    for id in 1..=size {
        cluster.resume_apply(NodeId(id));
    }
    cluster.tick();
    let survived = cluster.ask(NodeId(1), RENEWAL).is_ok();
    cluster.run_for(TTL + 2 * limits::TICK);
    assert_eq!(cluster.ask(NodeId(1), RENEWAL), Err(Rejection::LeaseNotFound { id: LEASE }.into()));
    survived
}

#[test]
fn the_time_of_a_lease_stands_still_during_a_stall() {
    let applies_nothing = survives(3, |cluster| cluster.run_for(3 * TTL));
    let waits_for_its_disk = survives(1, |cluster| cluster.now += 3 * TTL);
    assert_eq!([applies_nothing, waits_for_its_disk], [true; 2]);
}

/// Something that happens to a cluster, given its first leader and a follower.
type Event = fn(&mut TestCluster, NodeId, NodeId);

const GRANT: Command = Command::LeaseGrant { id: LEASE, ttl: 60 };

/// The seconds that a lease of 60 s has left, if `event` happens after 20 of them.
fn remaining_after(event: impl FnOnce(&mut TestCluster, NodeId, NodeId)) -> u64 {
    let (mut cluster, old, new) = three_voters();
    cluster.ask(old, GRANT.into()).unwrap();
    cluster.run_for(Duration::from_secs(20));
    event(&mut cluster, old, new);
    cluster.until(|cluster| cluster.leader().is_some_and(|leader| leader != old));
    match cluster.ask(new, NodeRequest::Lease { id: LEASE, renew: false }) {
        Ok(NodeResponse::Lease(status)) => status.remaining.unwrap().as_secs(),
        other => panic!("{other:?}"),
    }
}

fn move_leader(cluster: &mut TestCluster, from: NodeId, to: NodeId) {
    cluster.ask(from, NodeRequest::Transfer { to: Some(to) }).unwrap();
}

#[test]
fn only_a_planned_handover_passes_on_the_remaining_time() {
    let stop: Event = |cluster, old, _| cluster.process(old, vec![EngineInput::Stop]);
    let crash: Event = |cluster, old, _| drop(cluster.members.remove(&old));
    let stall: Event =
        |cluster, old, _| cluster.process(old, vec![EngineInput::ClientThreadsHang(true)]);
    assert_eq!([move_leader, stop, crash, stall].map(remaining_after), [40, 40, 60, 60]);
}

#[test]
fn times_that_arrive_late_shorten_no_lease_that_has_begun_again() {
    let late_after = |event: Event| {
        remaining_after(|cluster, old, new| {
            let mut late = Vec::new();
            cluster.request(old, vec![NodeRequest::Transfer { to: Some(new) }]);
            cluster.deliver_if(|_, frame| {
                let is_late = matches!(frame, PeerFrame::LeaseTimes(_));
                late.extend(is_late.then(|| (old, frame.clone())));
                !is_late
            });
            event(cluster, old, new);
            cluster.process(new, vec![EngineInput::Frames(late)]);
        })
    };

    let renewal: Event = |cluster, _, new| drop(cluster.ask(new, RENEWAL));
    let new_grant: Event = |cluster, _, new| {
        cluster.ask(new, Command::LeaseRevoke { id: LEASE }.into()).unwrap();
        cluster.ask(new, GRANT.into()).unwrap();
    };
    let other_leader: Event = |cluster, old, new| {
        move_leader(cluster, new, old);
        cluster.ask(old, RENEWAL).unwrap();
        move_leader(cluster, old, new);
    };

    assert_eq!([renewal, new_grant, other_leader].map(late_after), [60; 3]);
}
