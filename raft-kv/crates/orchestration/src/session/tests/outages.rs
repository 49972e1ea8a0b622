//! What becomes of workers that fall silent, alone and together.

use std::collections::BTreeMap;
use std::ops::Range;
use std::time::Duration;

use raft_kv_types::{DeleteRequest, NodeId, Txn, TxnOp};
use tokio::task::JoinSet;

use super::{Orch, orchestrator};
use crate::session::{Dispatcher, NodeMonitor, SessionOpening, SessionSettings, monitor_nodes};
use crate::store::KeyValueStore;
use crate::test_support::{TestClock, TestStore};
use crate::types::{Availability, Task, Worker, WorkerState};
use crate::{Alerts, Page};

/// One member, its monitor, and workers that send heartbeats. All have the default settings.
struct Fleet {
    store: TestStore,
    orch: Orch,
    dispatcher: Dispatcher<TestStore, TestClock>,
    _member: JoinSet<()>,
    monitor: JoinSet<()>,
    workers: BTreeMap<u64, JoinSet<()>>,
}

fn running(task: impl Future<Output = ()> + Send + 'static) -> JoinSet<()> {
    let mut set = JoinSet::new();
    set.spawn(task);
    set
}

async fn wait(seconds: u64) {
    tokio::time::sleep(Duration::from_secs(seconds)).await;
}

impl Fleet {
    async fn of(workers: u64) -> Self {
        let (store, orch) = orchestrator();
        let dispatcher = Dispatcher::new(orch.clone(), SessionSettings::default());
        let own = dispatcher.clone();
        let member = running(async move { match own.run().await {} });
        let (monitor, none) = Default::default();
        let mut fleet = Self { store, orch, dispatcher, _member: member, monitor, workers: none };
        fleet.elect();
        fleet.connect(0..workers).await;
        wait(10).await;
        fleet
    }

    /// Replaces the monitor, as an election does.
    fn elect(&mut self) {
        let monitor = monitor_nodes(self.orch.clone(), SessionSettings::default());
        self.monitor = running(async { panic!("{:?}", monitor.await) });
    }

    async fn connect(&mut self, workers: Range<u64>) {
        for number in workers {
            let session = self
                .dispatcher
                .open(SessionOpening::new(NodeId(number + 1), "worker"))
                .await
                .unwrap();
            let beats = async move {
                while let Ok(interval) = session.handle().heartbeat().await {
                    tokio::time::sleep(interval).await;
                }
            };
            self.workers.insert(number, running(beats));
        }
    }

    /// Silences the workers, and waits until their sessions have ended.
    async fn cut_off(&mut self, workers: Range<u64>) {
        self.workers.retain(|number, _| !workers.contains(number));
        wait(18).await;
    }

    /// The texts of all alerts.
    async fn alerts(&self) -> String {
        let alerts = Alerts::new(self.store.clone(), self.orch.clock().clone());
        alerts.all().await.unwrap().into_iter().map(|alert| alert.text).collect()
    }

    /// The numbers of workers that are ready, unreachable and down.
    async fn states(&self) -> [usize; 3] {
        let workers = self.orch.workers(Page::all()).await.unwrap().items;
        [WorkerState::Ready, WorkerState::Unreachable, WorkerState::Down]
            .map(|state| workers.iter().filter(|worker| worker.state == state).count())
    }
}

#[tokio::test(start_paused = true)]
async fn silent_workers_become_down_unless_they_are_most_and_at_least_three() {
    for (all, silent, down) in [(6, 1, 1), (6, 3, 3), (6, 4, 0), (6, 6, 0), (2, 2, 2), (3, 3, 0)] {
        let mut fleet = Fleet::of(all as u64).await;
        fleet.cut_off(0..silent as u64).await;
        assert_eq!(fleet.states().await, [all - silent, silent, 0], "{silent} of {all}");

        wait(30).await;
        assert_eq!(fleet.states().await, [all - silent, silent - down, down], "{silent} of {all}");
    }
}

#[tokio::test(start_paused = true)]
async fn drained_workers_are_no_evidence_of_an_outage() {
    let mut fleet = Fleet::of(5).await;
    for id in (1..=3).map(NodeId) {
        let worker = fleet.orch.worker(id).await.unwrap().unwrap();
        let drained = Worker { availability: Availability::Drain, ..worker };
        fleet.orch.update_worker(drained).await.unwrap();
    }

    fleet.cut_off(0..4).await;
    wait(30).await;
    assert_eq!(fleet.states().await, [1, 0, 4]);
}

#[tokio::test(start_paused = true)]
async fn a_removed_worker_becomes_down_during_an_outage_and_is_then_deleted() {
    let mut fleet = Fleet::of(5).await;
    let monitor = NodeMonitor::new(fleet.orch.clone(), SessionSettings::default());
    let mut monitor = monitor.with_removal_check(|node| Ok(node == NodeId(1)));
    fleet.monitor = running(async move {
        loop {
            monitor.step().await.unwrap();
        }
    });
    let task = fleet.orch.create_task(Task::new("web", 1, "").node(NodeId(1))).await.unwrap();
    let refusal = fleet.orch.delete_worker(NodeId(2)).await.unwrap_err();
    assert!(refusal.to_string().contains("is connected"), "{refusal}");
    wait(30).await;

    fleet.cut_off(0..5).await;
    wait(28).await;
    assert_eq!(fleet.states().await, [0, 4, 1]);

    wait(30).await;
    assert_eq!(fleet.states().await, [0, 4, 0]);
    assert!(fleet.orch.task(&task.id).await.unwrap().unwrap().has_ended());
}

/// The request of the first worker's process with this number.
fn process(instance: u64) -> SessionOpening {
    SessionOpening::new(NodeId(1), "worker").instance(instance).address(format!("host-{instance}"))
}

#[tokio::test(start_paused = true)]
async fn a_restarted_worker_regains_its_session_before_it_is_down() {
    // After a crash, the instance is the same. After a power cut, it is not.
    for (instance, is_at_once) in [(0, true), (1, false)] {
        let mut fleet = Fleet::of(1).await;
        fleet.workers.clear();

        let mut refusals = 0;
        while fleet.dispatcher.open(process(instance)).await.is_err() {
            refusals += 1;
            wait(2).await;
            assert_eq!(fleet.states().await[2], 0, "it is down after {refusals} refusals");
        }
        assert_eq!(refusals == 0, is_at_once);
        assert_eq!(fleet.alerts().await, "");
    }
}

#[tokio::test(start_paused = true)]
async fn a_second_process_is_refused_and_reported_until_the_first_one_closes() {
    let fleet = Fleet::of(0).await;
    let owner = fleet.dispatcher.open(process(1)).await.unwrap();
    let other_member = Dispatcher::new(fleet.orch.clone(), SessionSettings::default());

    for _ in 0..25 {
        let refusal = other_member.open(process(2)).await.err().unwrap();
        assert!(refusal.to_string().contains("host-1"), "{refusal}");
        owner.handle().heartbeat().await.unwrap();
        wait(2).await;
    }
    let alerts = fleet.alerts().await;
    assert!(alerts.contains("host-1") && alerts.contains("host-2"), "{alerts}");

    owner.handle().close().await.unwrap();
    assert_eq!(fleet.states().await, [0, 0, 0], "a closed worker is unhealthy");
    let _successor = other_member.open(process(2)).await.unwrap();
    assert_eq!(fleet.states().await, [1, 0, 0]);
}

#[tokio::test(start_paused = true)]
async fn an_outage_outlasts_elections_and_the_time_starts_again_at_its_end() {
    let mut fleet = Fleet::of(6).await;
    fleet.cut_off(0..6).await;
    wait(600).await;
    fleet.elect();
    wait(600).await;
    assert_eq!(fleet.states().await, [0, 6, 0]);

    // With the third worker, the outage is over. The last one does not return.
    for number in 0..5 {
        fleet.connect(number..number + 1).await;
        wait(8).await;
    }
    assert_eq!(fleet.states().await, [5, 1, 0]);
    wait(4).await;
    assert_eq!(fleet.states().await, [5, 0, 1]);
}

#[tokio::test(start_paused = true)]
async fn a_new_leader_waits_for_the_lease_of_a_lost_member() {
    let mut fleet = Fleet::of(6).await;
    fleet.cut_off(0..3).await;
    fleet.elect();

    // The others count as ready for as long as that lease lasts.
    wait(14).await;
    fleet.cut_off(3..6).await;
    wait(60).await;
    assert_eq!(fleet.states().await, [0, 6, 0]);
}

#[tokio::test(start_paused = true)]
async fn an_operator_can_declare_a_worker_down_unless_it_is_ready() {
    let mut fleet = Fleet::of(9).await;
    fleet.cut_off(0..8).await;

    fleet.orch.declare_worker_down(NodeId(1)).await.unwrap();
    let refusal = fleet.orch.declare_worker_down(NodeId(9)).await.unwrap_err();
    assert!(refusal.to_string().contains("drain it"), "{refusal}");
    wait(60).await;
    assert_eq!(fleet.states().await, [1, 7, 1]);

    fleet.connect(0..1).await;
    wait(1).await;
    assert_eq!(fleet.states().await, [2, 7, 0]);
}

#[tokio::test(start_paused = true)]
async fn heartbeats_need_the_store_only_when_the_lease_is_in_doubt() {
    let mut fleet = Fleet::of(0).await;
    let session = fleet.dispatcher.open(SessionOpening::new(NodeId(1), "worker")).await.unwrap();
    wait(1).await;

    // The member is cut off. It answers while its lease is sure to last for three more intervals.
    fleet.monitor.abort_all();
    fleet.store.fail(usize::MAX);
    for _ in 0..4 {
        wait(3).await;
        session.handle().heartbeat().await.unwrap();
    }
    wait(3).await;
    session.handle().heartbeat().await.unwrap_err();

    // The lease is still there, so the session goes on without a write.
    fleet.store.fail(0);
    let revision = fleet.store.revision();
    session.handle().heartbeat().await.unwrap();
    assert_eq!(fleet.store.revision(), revision);
}

#[tokio::test(start_paused = true)]
async fn a_session_whose_record_is_gone_ends_and_the_next_one_restores_it() {
    let delete_all = Txn::new().then([TxnOp::Delete(DeleteRequest::prefix("_rk/"))]);
    for is_lease_over in [false, true] {
        let mut fleet = Fleet::of(0).await;
        let session =
            fleet.dispatcher.open(SessionOpening::new(NodeId(1), "worker")).await.unwrap();
        match is_lease_over {
            true => fleet.store.expire_leases(),
            false => drop(fleet.store.txn(delete_all.clone()).await.unwrap()),
        }
        wait(1).await;
        session.handle().heartbeat().await.unwrap_err();

        fleet.connect(0..1).await;
        wait(60).await;
        assert_eq!(fleet.states().await, [1, 0, 0]);
    }
}

#[tokio::test(start_paused = true)]
async fn a_paused_member_does_not_take_its_workers_for_silent() {
    let fleet = Fleet::of(0).await;
    let session = fleet.dispatcher.open(SessionOpening::new(NodeId(1), "worker")).await.unwrap();
    wait(1).await;

    // No task runs while the time advances.
    tokio::time::advance(Duration::from_secs(25)).await;
    wait(2).await;
    session.handle().heartbeat().await.unwrap();
    assert_eq!(fleet.states().await, [1, 0, 0]);
}

#[tokio::test(start_paused = true)]
async fn a_worker_that_has_moved_keeps_its_new_record() {
    let mut fleet = Fleet::of(1).await;
    fleet.workers.clear();
    let other = Dispatcher::new(fleet.orch.clone(), SessionSettings::default());

    // The first member does not learn of the move before it finds the worker silent.
    fleet.store.delay_watches(Duration::from_secs(60));
    let _session = other.open(SessionOpening::new(NodeId(1), "worker")).await.unwrap();
    let revision = fleet.store.revision();
    wait(30).await;
    assert_eq!(fleet.store.revision(), revision);
}

#[test]
fn the_times_grow_with_the_fleet() {
    let sizes = [0, 1000, 1001, 2000, 2001, 100_000];
    assert_eq!(sizes.map(SessionSettings::slowdown), [1, 1, 2, 2, 4, 4]);
}
