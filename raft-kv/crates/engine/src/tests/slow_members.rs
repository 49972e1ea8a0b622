//! Members whose disk or state machine is slow, or hangs.

use raft_kv_types::{DeleteRequest, KeyRange, MemberRole};

use super::*;

const SECOND: Duration = Duration::from_secs(1);
const VOTERS: [NodeId; 3] = [NodeId(1), NodeId(2), NodeId(3)];

impl TestCluster {
    fn term(&self) -> u64 {
        self.members.values().map(|member| member.engine.leadership().term).max().unwrap()
    }

    /// The number of requests at a member that have succeeded.
    fn successes(&self, id: NodeId) -> usize {
        self.answers[&id].iter().filter(|(_, result)| result.is_ok()).count()
    }
}

/// Every sync takes 3 s. Returns the number of elections, and of the writes and renewals that
/// succeed in time.
fn with_slow_disks() -> (u64, usize) {
    let mut cluster = TestCluster::new(3);
    for member in cluster.members.values_mut() {
        member.engine.election_timeout = 5 * SECOND;
        member.restart();
    }
    cluster.until(|cluster| cluster.leader().is_some());

    let (term, at) = (cluster.term(), cluster.follower());
    cluster.ask(at, Command::LeaseGrant { id: 1, ttl: 10 }.into()).unwrap();

    let mut succeeded = 0;
    for _ in 0..10 {
        for id in VOTERS {
            cluster.sync_once(id);
        }
        cluster.request(at, vec![put("k", 1)]);
        cluster.run_for(SECOND);
        let before = cluster.successes(at);
        cluster.request(at, vec![NodeRequest::Lease { id: 1, renew: true }]);
        cluster.run_for(2 * SECOND);
        succeeded += cluster.successes(at) - before;
    }

    for id in VOTERS {
        cluster.sync_once(id);
    }
    cluster.deliver();
    (cluster.term() - term, succeeded + cluster.revision(at) as usize - 1)
}

#[test]
fn a_longer_election_timeout_suits_slow_disks() {
    assert_eq!(with_slow_disks(), (0, 20));
}

type Fault = fn(&mut TestCluster, NodeId);

const HANG_CLIENTS: Fault =
    |cluster, id| cluster.process(id, vec![EngineInput::ClientThreadsHang(true)]);
const FAULTS: [Fault; 3] = [TestCluster::sync_once, TestCluster::hold_apply, HANG_CLIENTS];

/// Whether a follower serves a write and a renewal 2 s after the leader has stalled.
fn recovers((mut cluster, leader, follower): (TestCluster, NodeId, NodeId), fault: Fault) -> bool {
    cluster.ask(leader, Command::LeaseGrant { id: 1, ttl: 2 }.into()).unwrap();
    fault(&mut cluster, leader);
    cluster.request(leader, vec![put("k", 1)]);
    cluster.run_for(2 * SECOND);
    let tickets =
        cluster.request(follower, vec![put("k", 1), NodeRequest::Lease { id: 1, renew: true }]);
    cluster.run_for(2 * limits::TICK);
    let serves =
        tickets.iter().all(|ticket| matches!(cluster.response(follower, *ticket), Some(Ok(_))));
    serves && cluster.leader() != Some(leader)
}

#[test]
fn a_stalled_leader_hands_over() {
    assert_eq!(FAULTS.map(|fault| recovers(three_voters(), fault)), [true; 3]);
}

#[test]
fn a_stalled_leader_stays_if_the_others_do_no_better() {
    let (mut cluster, leader, _) = three_voters();
    let term = cluster.term();
    for id in VOTERS {
        cluster.hold_apply(id);
    }
    cluster.request(leader, vec![put("k", 1)]);
    cluster.run_for(10 * SECOND);
    // The followers are done a moment earlier.
    for id in VOTERS.into_iter().filter(|id| *id != leader) {
        cluster.resume_apply(id);
    }
    cluster.run_for(SECOND / 2);
    assert_eq!(cluster.term(), term);
}

/// Members that are overloaded stall during their flushes, each at a different time.
#[test]
fn a_stalled_leader_stays_if_the_others_have_just_had_similar_stalls() {
    let (mut cluster, leader, _) = three_voters();
    let stall = |cluster: &mut TestCluster, id, time| {
        cluster.hold_apply(id);
        cluster.request(leader, vec![put("k", 1)]);
        cluster.run_for(time);
        cluster.resume_apply(id);
        cluster.run_for(2 * SECOND);
    };

    for _ in 0..5 {
        for follower in VOTERS.into_iter().filter(|id| *id != leader) {
            stall(&mut cluster, follower, 2 * SECOND);
        }
        stall(&mut cluster, leader, 2 * SECOND);
        assert_eq!(cluster.leader(), Some(leader));
    }

    stall(&mut cluster, leader, 5 * SECOND);
    assert_ne!(cluster.leader(), Some(leader), "a much longer stall is tolerated");
}

#[test]
fn the_leader_and_the_leases_stay_while_the_client_threads_of_all_members_hang() {
    let (mut cluster, leader, _) = three_voters();
    cluster.ask(leader, Command::LeaseGrant { id: 1, ttl: 2 }.into()).unwrap();
    let term = cluster.term();
    for id in VOTERS {
        HANG_CLIENTS(&mut cluster, id);
    }
    cluster.run_for(5 * SECOND);
    assert_eq!(cluster.term(), term);
    cluster.ask(leader, NodeRequest::Lease { id: 1, renew: true }).unwrap();
}

#[test]
fn the_leadership_stops_moving_if_every_new_leader_blocks_its_client_threads() {
    let (mut cluster, ..) = three_voters();
    let first_term = cluster.term();
    let block_for = |cluster: &mut TestCluster, time| {
        let leader = cluster.leader().unwrap();
        HANG_CLIENTS(cluster, leader);
        cluster.run_for(time);
        cluster.process(leader, vec![EngineInput::ClientThreadsHang(false)]);
        cluster.run_for(2 * SECOND);
        cluster.leader() != Some(leader)
    };

    while block_for(&mut cluster, 2 * SECOND) {
        assert!(cluster.term() <= first_term + 3, "a member has handed over twice");
    }
    assert!(block_for(&mut cluster, 10 * SECOND), "a much longer stall is tolerated");
}

#[test]
fn a_leader_with_a_hung_disk_stays_if_its_vote_is_needed() {
    let (mut cluster, leader, follower) = three_voters();
    let term = cluster.term();
    cluster.members.remove(&follower);
    cluster.sync_once(leader);
    cluster.request(leader, vec![put("k", 1)]);
    cluster.run_for(5 * SECOND);
    assert_eq!(cluster.term(), term);
    cluster.ask(leader, NodeRequest::Barrier).unwrap();
}

#[test]
fn a_leader_that_stops_chooses_a_successor_that_keeps_up() {
    for skipped in 0..2 {
        let (mut cluster, leader, _) = three_voters();
        let slow = VOTERS.into_iter().filter(|id| *id != leader).nth(skipped).unwrap();
        cluster.hold_apply(slow);
        cluster.ask(leader, put("k", 1)).unwrap();
        cluster.run_for(SECOND);
        cluster.process(leader, vec![EngineInput::Stop]);
        cluster.deliver();
        assert!(cluster.leader().is_some_and(|new| new != leader && new != slow));
    }
}

#[test]
fn a_leader_that_stops_prefers_a_successor_that_has_recovered_to_one_that_is_behind() {
    let hangs: Fault = |cluster, id| {
        cluster.hold_apply(id);
        cluster.request(cluster.leader().unwrap(), vec![put("k", 1)]);
        cluster.run_for(SECOND);
    };
    let lacks_entries: Fault = |cluster, id| {
        cluster.request(cluster.leader().unwrap(), vec![put("k", 1)]);
        (0..3).for_each(|_| cluster.tick_without(id));
    };

    for falls_behind in [hangs, lacks_entries] {
        let (mut cluster, leader, recovered) = three_voters();
        let behind = VOTERS.into_iter().find(|id| ![leader, recovered].contains(id)).unwrap();
        hangs(&mut cluster, recovered);
        cluster.run_for(2 * SECOND);
        cluster.resume_apply(recovered);
        cluster.run_for(SECOND);

        falls_behind(&mut cluster, behind);
        cluster.process(leader, vec![EngineInput::Stop]);
        cluster.deliver();
        assert_eq!(cluster.leader(), Some(recovered));
    }
}

#[test]
fn a_learner_gets_no_vote_while_it_lacks_entries_from_an_election_timeout_ago() {
    let mut cluster = TestCluster::with_learners(3, &[MemberKind::Learner]);
    let (leader, learner) = (cluster.leader().unwrap(), NodeId(4));
    cluster.run_for(SECOND);

    // The learner misses a single entry, which could be large and take long on a slow link.
    cluster.request(leader, vec![put("k", 1)]);
    let run_without_entries = |cluster: &mut TestCluster| {
        for _ in 0..2 * limits::ELECTION_TICKS {
            cluster.tick_without(learner);
        }
    };
    run_without_entries(&mut cluster);

    // From now on it is an ordinary learner, which the leader promotes automatically.
    cluster.members.get_mut(&leader).unwrap().engine.kinds.clear();
    run_without_entries(&mut cluster);
    assert_eq!(cluster.roles()[3], MemberRole::Learner);

    cluster.run_for(SECOND);
    assert_eq!(cluster.roles()[3], MemberRole::Voter);
}

#[test]
fn a_learner_gets_no_vote_while_it_is_unfit() {
    let is_promoted = |fault: Fault| {
        let mut cluster = TestCluster::with_learners(3, &[MemberKind::Learner]);
        fault(&mut cluster, NodeId(4));
        let leader = cluster.leader().unwrap();
        cluster.ask(leader, put("k", 1)).unwrap();
        cluster.run_for(Duration::from_secs(3));

        // From now on it is an ordinary learner, which the leader promotes on its own.
        cluster.members.get_mut(&leader).unwrap().engine.kinds.clear();
        cluster.run_for(Duration::from_secs(3));
        cluster.roles()[3] == MemberRole::Voter
    };
    let full_disk: Fault = |cluster, id| cluster.process(id, vec![measured(1 << 29, 1 << 30)]);
    let all = || [full_disk, TestCluster::hold_apply].map(is_promoted);
    assert_eq!(all(), [false; 2]);
    assert!(is_promoted(|_, _| {}));
}

/// A restored cluster accepts no deletes before it has its voters.
#[test]
fn a_forming_cluster_promotes_a_learner_with_a_low_disk_if_it_has_no_better_one() {
    let is_promoted = |is_other_low: bool| {
        let mut cluster = TestCluster::with_learners(3, &[MemberKind::Learner; 2]);
        let leader = cluster.leader().unwrap();
        for id in [NodeId(4)].into_iter().chain(is_other_low.then_some(NodeId(5))) {
            cluster.process(id, vec![measured(1 << 29, 1 << 30)]);
        }
        cluster.run_for(Duration::from_secs(3));

        let now = cluster.now;
        let engine = &mut cluster.members.get_mut(&leader).unwrap().engine;
        engine.kinds.clear();
        engine.is_forming = true;
        engine.may_get_vote(now, NodeId(4))
    };

    assert!(is_promoted(true));
    assert!(!is_promoted(false));
}

impl TestCluster {
    /// A member whose apply stage is held applies up to `count` entries.
    fn apply_some(&mut self, id: NodeId, count: usize) {
        let member = self.members.get_mut(&id).unwrap();
        let mut entries = member.take_held();
        let rest = entries.split_off(count.min(entries.len()));
        member.held = Some(vec![ApplyWork::Entries(rest)]);
        if !entries.is_empty() {
            let report = member.apply(ApplyWork::Entries(entries));
            self.process(id, vec![report]);
        }
    }

    fn backlog(&self, id: NodeId) -> u64 {
        let engine = &self.members[&id].engine;
        engine.last_index() - engine.last_applied().index
    }

    /// For one second, a client of `at` sends 20 writes in each tick, one after the other. The
    /// member `slow` applies 100 entries in that time. Returns the number of writes that succeed.
    fn write_for_a_second(&mut self, at: NodeId, slow: NodeId) -> usize {
        let before = self.successes(at);
        for _ in 0..20 {
            for _ in 0..20 {
                if self.members[&at].engine.pending.is_empty() {
                    self.request(at, vec![put("k", 1)]);
                    self.deliver_now();
                }
            }
            self.apply_some(slow, 5);
            self.tick();
        }
        self.successes(at) - before
    }
}

impl TestEngine {
    fn take_held(&mut self) -> Vec<CommittedEntry> {
        let entries =
            |work| if let ApplyWork::Entries(entries) = work { entries } else { unreachable!() };
        self.held.replace(Vec::new()).unwrap().into_iter().flat_map(entries).collect()
    }
}

/// A cluster in which the leader has a single successor. Returns it, the leader and the follower.
fn two_voters() -> (TestCluster, NodeId, NodeId) {
    let mut cluster = TestCluster::new(2);
    cluster.run_for(SECOND);
    let (leader, follower) = (cluster.leader().unwrap(), cluster.follower());
    (cluster, leader, follower)
}

/// The fewest writes in one of eight seconds, and the backlog of the slow member after them.
fn with_slow_follower((mut cluster, leader, slow): (TestCluster, NodeId, NodeId)) -> (usize, u64) {
    cluster.hold_apply(slow);
    let fewest = (0..8).map(|_| cluster.write_for_a_second(leader, slow)).min().unwrap();
    (fewest, cluster.backlog(slow))
}

#[test]
fn writers_slow_down_only_while_every_successor_lags() {
    let (fewest, backlog) = with_slow_follower(two_voters());
    assert!(
        fewest >= 45 && backlog <= 120,
        "{fewest} writes in a second, and a backlog of {backlog}"
    );
    assert_eq!(with_slow_follower(three_voters()).0, 400);
}

#[test]
fn writes_continue_while_the_only_successor_hangs_or_catches_up() {
    let (mut cluster, leader, slow) = two_voters();
    cluster.hold_apply(slow);
    for _ in 0..1000 {
        cluster.ask(leader, put("k", 1)).unwrap();
    }
    cluster.run_for(SECOND);
    for _ in 0..100 {
        cluster.ask(leader, put("k", 1)).unwrap();
    }
    let backlog = cluster.backlog(slow);
    cluster.write_for_a_second(leader, slow);
    for _ in 0..3 {
        assert!((45..=55).contains(&cluster.write_for_a_second(leader, slow)));
    }
    assert!(cluster.backlog(slow) < backlog);
}

#[test]
fn writes_continue_while_the_only_successor_takes_over_a_second_for_each_entry() {
    let (mut cluster, leader, slow) = two_voters();
    cluster.hold_apply(slow);
    cluster.write_for_a_second(leader, slow);

    for round in 0..8 {
        cluster.apply_some(slow, 1);
        cluster.run_for(SECOND / 2);
        let ticket = cluster.request(leader, vec![put("k", 1)])[0];
        cluster.run_for(SECOND);
        assert!(matches!(cluster.response(leader, ticket), Some(Ok(_))), "round {round}");
    }
}

/// A lease expires in every tick, and the only successor applies an entry in every second one.
/// Returns the writes that succeed in the last two of five seconds.
fn writes_between_expiries() -> usize {
    let (mut cluster, leader, slow) = two_voters();
    for id in 1..=120 {
        cluster.ask(leader, Command::LeaseGrant { id, ttl: 6 }.into()).unwrap();
        cluster.tick();
    }

    cluster.hold_apply(slow);
    let mut writes_in = |ticks: usize| {
        let before = cluster.successes(leader);
        for tick in 0..ticks {
            cluster.request(leader, vec![put("k", 1)]);
            cluster.apply_some(slow, tick % 2);
            cluster.tick();
        }
        cluster.successes(leader) - before
    };

    writes_in(60);
    let writes = writes_in(40);
    assert!(cluster.ask(leader, NodeRequest::Lease { id: 60, renew: true }).is_err());
    writes
}

#[test]
fn expiries_leave_room_for_writes_while_the_only_successor_lags() {
    let writes = writes_between_expiries();
    assert!(writes >= 30, "{writes} writes");
}

/// The writes in the 15th second for which the only successor has worked on one entry, or has hung.
fn writes_during_one_entry(works: bool) -> usize {
    let (mut cluster, leader, slow) = two_voters();
    cluster.hold_apply(slow);
    cluster.ask(leader, put("k", 1)).unwrap();
    for _ in 0..14 {
        cluster.run_for(SECOND);
        cluster.process(slow, Vec::from_iter(works.then_some(EngineInput::ApplyStep)));
    }
    let end = cluster.now + SECOND;
    (0..100).take_while(|_| cluster.ask(leader, put("k", 1)).is_ok() && cluster.now < end).count()
}

#[test]
fn a_slow_successor_is_not_taken_for_hung() {
    assert!((5..20).contains(&writes_during_one_entry(true)));
    assert_eq!(writes_during_one_entry(false), 100);
}

#[test]
fn a_forwarded_write_that_waits_for_flow_control_is_done_once() {
    let (mut cluster, leader, slow) = two_voters();
    cluster.hold_apply(slow);
    cluster.write_for_a_second(leader, slow);
    cluster.write_for_a_second(leader, slow);
    let ticket = cluster.request(slow, vec![put("once", 1)])[0];
    cluster.run_for(3 * SECOND / 2);
    cluster.resume_apply(slow);
    cluster.wait_for(slow, ticket).unwrap();
    cluster.run_for(3 * SECOND);
    assert_eq!(cluster.revision(leader), 2 + cluster.successes(leader) as i64);
}

#[test]
fn a_request_waits_for_its_job_unless_its_member_may_never_see_the_job_end() {
    let lose_leader: Fault = |cluster, id| cluster.members.retain(|other, _| *other == id);
    let fill_disk: Fault = |cluster, id| {
        cluster.members.get_mut(&id).unwrap().engine.disk.append(usize::MAX);
        cluster.process(id, vec![measured(0, 1 << 30)]);
    };

    for fault in [lose_leader, fill_disk] {
        let (mut cluster, leader, slow) = three_voters();
        let puts = (0..=2 * limits::APPLY_STEP_KEYS).map(|n| put(&format!("k{n}"), 1));
        cluster.request(leader, puts.collect());
        cluster.run_for(SECOND);

        // The member applies only the entry that starts the job.
        cluster.hold_apply(slow);
        let delete = DeleteRequest { range: KeyRange::prefix("k"), ..Default::default() };
        let ticket = cluster.request(slow, vec![Command::Delete(delete).into()])[0];
        cluster.run_for(SECOND);
        cluster.apply_some(slow, 1);
        cluster.run_for(60 * SECOND);
        assert_eq!(cluster.response(slow, ticket), None);

        fault(&mut cluster, slow);
        assert!(matches!(cluster.wait_for(slow, ticket), Err(Error::Unknown(_))));
    }
}

/// The most bytes that wait in memory at a follower that applies nothing. It catches up afterwards.
fn bytes_in_apply_queue() -> usize {
    let (mut cluster, leader, slow) = three_voters();
    cluster.hold_apply(slow);
    for _ in 0..48 {
        cluster.ask(leader, put("k", limits::MAX_APPLY_LAG_BYTES / 32)).unwrap();
    }

    let learner = MemberRecord {
        id: NodeId(9),
        name: "new".into(),
        addr: "new:1".into(),
        ..Default::default()
    };
    cluster.ask(leader, NodeRequest::Conf(ConfChange::AddLearner(learner))).unwrap();
    cluster.ask(leader, put("k", 1)).unwrap();

    let member = cluster.members.get_mut(&slow).unwrap();
    let entries = member.take_held();
    let bytes = entries.iter().map(CommittedEntry::size).sum();
    member.held = Some(vec![ApplyWork::Entries(entries)]);

    cluster.resume_apply(slow);
    assert_eq!(
        cluster.members[&slow].applier.applied(),
        cluster.members[&leader].applier.applied()
    );
    assert_eq!(cluster.revision(slow), cluster.revision(leader));
    bytes
}

#[test]
fn the_apply_queue_is_bounded() {
    let most = limits::MAX_APPLY_LAG_BYTES + limits::MAX_ENTRY_BYTES;
    assert!(bytes_in_apply_queue() <= most);
}

#[test]
fn requests_wait_while_the_apply_queue_is_full() {
    let (mut cluster, leader, follower) = three_voters();
    for id in VOTERS {
        cluster.hold_apply(id);
    }
    cluster.request(leader, vec![put("k", limits::MAX_APPLY_LAG_BYTES / 32); 33]);
    cluster.deliver();
    let backlog = cluster.backlog(leader);
    let waiting = [leader, follower]
        .map(|at| (at, cluster.request(at, vec![put("k", 1), NodeRequest::Barrier])));
    cluster.tick();
    assert_eq!(cluster.backlog(leader), backlog);
    let incarnation = raft_kv_types::Incarnation { number: 2, boot: 1 };
    let frame = PeerFrame::AnnounceIncarnation { incarnation, end: None };
    cluster.process(leader, vec![EngineInput::Frames(vec![(follower, frame)])]);
    assert_eq!(cluster.backlog(leader), backlog + 1, "the record of an incarnation does not wait");
    for id in VOTERS {
        cluster.resume_apply(id);
    }
    for (at, tickets) in waiting {
        assert!(tickets.into_iter().all(|ticket| cluster.wait_for(at, ticket).is_ok()));
    }
}
