//! Members that are far behind: how long the leader keeps its log for them, and when it reports that
//! they cannot catch up.

use raft_kv_types::{CatchUpProblem, Index};

use super::*;

/// A leader whose log normally keeps 20 entries, and a follower that is receiving a snapshot.
struct SlowTransfer {
    cluster: TestCluster,
    leader: NodeId,
    receiver: NodeId,
    /// The last entry in the snapshot.
    index: Index,
}

impl SlowTransfer {
    fn new() -> Self {
        let (mut cluster, leader, receiver) = three_voters();
        let retention = LogRetention::default()
            .flush_bytes(1)
            .keep_for_followers(5)
            .keep_at_most(20)
            .keep_after_snapshot(200);
        cluster.members.get_mut(&leader).unwrap().engine.flushes.retention = retention;
        cluster.process(leader, vec![measured(3 << 30, 1 << 30)]);

        let mut transfer = Self { cluster, leader, receiver, index: 0 };
        transfer.write(50);
        transfer.index = transfer.engine().last_applied().index;
        transfer.input(EngineInput::SnapshotProgress { to: receiver, index: transfer.index });
        transfer
    }

    fn engine(&self) -> &Engine<MemLog> {
        &self.cluster.members[&self.leader].engine
    }

    fn input(&mut self, input: EngineInput<WriteDone>) {
        self.cluster.process(self.leader, vec![input]);
        self.cluster.tick_without(self.receiver);
    }

    /// Writes one entry per tick, none of which reaches the receiver.
    fn write(&mut self, count: usize) {
        for _ in 0..count {
            self.cluster.request(self.leader, vec![put("k", 1)]);
            self.cluster.tick_without(self.receiver);
        }
    }

    fn keeps_log(&self) -> bool {
        self.engine().log().first_index() <= self.index + 1
    }

    fn problem(&self) -> Option<CatchUpProblem> {
        self.engine().catch_up_problems().remove(&self.receiver)
    }
}

#[test]
fn the_log_is_kept_for_a_snapshot_transfer_until_it_would_use_the_reserve() {
    let mut transfer = SlowTransfer::new();
    transfer.write(150);
    assert!(transfer.keeps_log());
    assert_eq!(transfer.problem(), None);

    transfer.input(measured(1001, 1000));
    assert!(!transfer.keeps_log());
    assert_eq!(transfer.problem(), Some(CatchUpProblem::LogDiscarded));
}

#[test]
fn the_leader_has_time_to_free_space_between_two_snapshots() {
    let mut transfer = SlowTransfer::new();
    let may_make_checkpoint = |transfer: &mut SlowTransfer, delay: Duration| {
        let time = transfer.cluster.now + delay;
        let leader = transfer.cluster.members.get_mut(&transfer.leader).unwrap();
        leader.engine.snapshots.start_checkpoint(time)
    };

    transfer.input(EngineInput::CheckpointMade(transfer.engine().applied.clone()));
    transfer.write(150);
    transfer.input(measured(1001, 1000));
    assert!(!transfer.keeps_log());
    transfer.input(EngineInput::SnapshotSent { to: transfer.receiver, ok: false });

    assert!(!may_make_checkpoint(&mut transfer, Duration::from_secs(5)));
    assert!(may_make_checkpoint(&mut transfer, Duration::from_secs(10)));
}

#[test]
fn a_member_without_room_for_its_snapshot_sends_clients_elsewhere() {
    let (mut cluster, leader, follower) = three_voters();
    cluster.process(follower, vec![EngineInput::SnapshotOffered { fits: false }]);
    for request in [put("k", 1), NodeRequest::Barrier] {
        assert_eq!(cluster.ask(follower, request), Err(Error::NotDone(NotDone::DiskFull)));
    }

    cluster.ask(leader, put("k", 1)).unwrap();
    cluster.run_for(Duration::from_secs(1));
    cluster.ask(follower, put("k", 1)).unwrap();
}

#[test]
fn the_log_for_a_snapshot_transfer_has_a_limit_in_entries() {
    let mut transfer = SlowTransfer::new();
    transfer.write(210);
    assert!(!transfer.keeps_log());
    assert_eq!(transfer.problem(), Some(CatchUpProblem::LogDiscarded));
}

#[test]
fn the_log_is_not_kept_for_a_stalled_transfer() {
    let mut transfer = SlowTransfer::new();
    transfer.write(50);
    assert!(transfer.keeps_log());

    let stalled_at = transfer.cluster.now + limits::CATCH_UP_STALL_TIMEOUT;
    while transfer.cluster.now < stalled_at {
        transfer.cluster.tick_without(transfer.receiver);
    }
    transfer.write(5);
    assert!(!transfer.keeps_log());
    assert_eq!(transfer.problem(), None);
}

#[test]
fn a_disk_is_reported_as_too_small_until_a_snapshot_arrives() {
    let mut transfer = SlowTransfer::new();
    let (to, index) = (transfer.receiver, transfer.index);

    transfer.input(EngineInput::SnapshotDoesNotFit { to, needed: 9, free: 8 });
    assert_eq!(transfer.problem(), Some(CatchUpProblem::DiskTooSmall { needed: 9, free: 8 }));

    transfer.input(EngineInput::SnapshotProgress { to, index });
    assert_eq!(transfer.problem(), None);
}

#[test]
fn a_member_whose_lag_keeps_growing_is_reported_until_it_catches_up() {
    let (mut cluster, leader, slow) = three_voters();
    let problem =
        |cluster: &TestCluster| cluster.members[&leader].engine.catch_up_problems().remove(&slow);
    let write_for = |cluster: &mut TestCluster, time: Duration| {
        let end = cluster.now + time;
        while cluster.now < end {
            cluster.request(leader, vec![put("k", 1)]);
            cluster.tick_without(slow);
        }
    };

    write_for(&mut cluster, limits::LAG_TREND_INTERVAL / 2);
    assert_eq!(problem(&cluster), None, "a short burst is no problem");
    write_for(&mut cluster, limits::LAG_TREND_INTERVAL);
    assert_eq!(problem(&cluster), Some(CatchUpProblem::SlowerThanWrites));

    cluster.until(|cluster| problem(cluster).is_none());
}
