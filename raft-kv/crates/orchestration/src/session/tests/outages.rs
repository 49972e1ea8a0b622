//! What becomes of workers that fall silent, alone and together.

use std::collections::BTreeMap;
use std::ops::Range;
use std::time::Duration;

use raft_kv_types::{DeleteRequest, NodeId, Txn, TxnOp};
use tokio::task::JoinSet;

use super::test_store::{TestClock, TestStore};
use super::{Orch, orchestrator};
use crate::Page;
use crate::session::{Dispatcher, SessionSettings, monitor_nodes};
use crate::store::KeyValueStore;
use crate::types::WorkerState;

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
            let session = self.dispatcher.open(NodeId(number + 1), None).await.unwrap();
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
    let session = fleet.dispatcher.open(NodeId(1), None).await.unwrap();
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
        let session = fleet.dispatcher.open(NodeId(1), None).await.unwrap();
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
    let session = fleet.dispatcher.open(NodeId(1), None).await.unwrap();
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
    let _session = other.open(NodeId(1), None).await.unwrap();
    let revision = fleet.store.revision();
    wait(30).await;
    assert_eq!(fleet.store.revision(), revision);
}

#[test]
fn the_times_grow_with_the_fleet() {
    let sizes = [0, 1000, 1001, 2000, 2001, 100_000];
    assert_eq!(sizes.map(SessionSettings::slowdown), [1, 1, 2, 2, 4, 4]);
}
