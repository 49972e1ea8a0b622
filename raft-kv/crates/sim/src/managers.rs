//! An orchestrator that runs alongside the clients. Each member runs the production code for worker
//! sessions, and the store's loop that reports dead workers. Each member also runs a worker, and a
//! scheduler that takes a lock and has its own fence.
//!
//! These programs check nothing themselves. The checks see their effects in the committed changes.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use raft_kv_orchestration::session::{
    AssignedTask, Dispatcher, SessionOpening, SessionSettings, monitor_nodes,
};
use raft_kv_orchestration::{
    Change, Clock, Fence, KeyValueStore, Object, ObjectKey, Orchestrator, Page, Task, TaskBy,
    TaskState, TaskStatus, WorkerState, acquire_store_fence,
};
use raft_kv_types::error::Error;
use raft_kv_types::{KeyRange, LeaseId, NodeId, PutRequest, RangeRequest, Term, Txn, TxnOp};

use crate::cluster::{Cluster, ClusterEvent};
use crate::program::{MemberStore, ProgramClock, ProgramEnv, Programs};

/// The prefix of the keys of the schedulers' lock. As in etcd's locks and elections, each candidate
/// has a key with a lease, and the oldest key wins.
pub(crate) const LOCK_PREFIX: &str = "lock/";
const LOCK_TTL: Duration = Duration::from_secs(2);
/// Pause between two steps of a scheduler or a worker.
const STEP_INTERVAL: Duration = Duration::from_millis(400);
const SERVICE: &str = "web";
const SLOTS: u64 = 3;

/// The programs of an orchestrator, on all hosts of a cluster.
pub(crate) struct Managers {
    programs: Programs,
    is_over: Arc<AtomicBool>,
}

impl Managers {
    /// Programs start together with their members' processes, so no process may be running yet.
    pub(crate) fn new(cluster: &Cluster) -> Self {
        let is_over = Arc::new(AtomicBool::new(false));
        let hosts = cluster.hosts().len();
        let shared = is_over.clone();
        let programs = Programs::new(cluster, move |env: ProgramEnv| {
            let orchestrator = Orchestrator::new(env.store(), env.clock());
            let manager = Manager { orchestrator, is_over: shared.clone() };
            async move {
                if env.machine() < hosts {
                    manager.run(env).await;
                }
            }
        });
        Self { programs, is_over }
    }

    /// Lets the programs react to an event.
    pub(crate) fn take(&mut self, cluster: &mut Cluster, event: &ClusterEvent) {
        use ClusterEvent::{Leadership, Response, Started, Stopped, Timer, Watched};
        if let Started(_) | Stopped(..) | Leadership(..) | Response(..) | Watched(..) | Timer(_) =
            event
        {
            self.programs.take(cluster, event.clone());
            self.programs.pump(cluster);
        }
    }

    /// Kills all workers and schedulers without letting them send a last request. The store's own
    /// loop continues.
    pub(crate) fn end(&self) {
        self.is_over.store(true, Ordering::Relaxed);
    }
}

fn settings() -> SessionSettings {
    SessionSettings::default()
        .heartbeat(Duration::from_secs(1))
        .orphan_after(Duration::from_secs(2))
}

#[derive(Clone)]
struct Manager {
    orchestrator: Orchestrator<MemberStore, ProgramClock>,
    is_over: Arc<AtomicBool>,
}

impl Manager {
    async fn run(self, env: ProgramEnv) {
        let dispatcher = Dispatcher::new(self.orchestrator.clone(), settings());
        let monitor = async {
            let mut leadership = env.leadership();
            loop {
                let now = *leadership.borrow_and_update();
                tokio::select! {
                    biased;
                    _ = leadership.changed() => {}
                    _ = self.monitor(now.term), if now.ready => drop(self.wait(0).await),
                }
            }
        };

        // After an error, a worker or a scheduler starts again like a new process.
        let worker = async {
            while self.wait(self.chance(6000)).await {
                let _ = self.work(&dispatcher, NodeId(env.machine() as u64 + 1)).await;
            }
        };
        let scheduler = async {
            while self.wait(self.chance(1500)).await {
                let _ = self.campaign().await;
            }
        };

        tokio::join!(biased; dispatcher.run(), monitor, worker, scheduler);
    }

    fn chance(&self, below: u64) -> u64 {
        self.orchestrator.clock().random() % below
    }

    /// Waits for one step and `millis` more. Returns whether to continue.
    async fn wait(&self, millis: u64) -> bool {
        self.orchestrator.clock().sleep(STEP_INTERVAL + Duration::from_millis(millis)).await;
        !self.is_over.load(Ordering::Relaxed)
    }

    /// Reports dead workers, as the leader of `term` does in production. It stops after a while, as
    /// if a request had failed.
    async fn monitor(&self, term: Term) -> Result<(), Error> {
        let now = self.orchestrator.clock().now();
        let fence = acquire_store_fence(self.orchestrator.store(), term, now).await?;
        tokio::select! {
            biased;
            failed = monitor_nodes(self.orchestrator.fenced(fence), settings()) => failed.map(drop),
            _ = self.wait(self.chance(5000)) => Ok(()),
        }
    }

    /// Runs the tasks of a worker until it dies.
    async fn work(
        &self,
        dispatcher: &Dispatcher<MemberStore, ProgramClock>,
        node: NodeId,
    ) -> Result<(), Error> {
        let mut session = dispatcher.open(SessionOpening::new(node, "worker")).await?;
        let handle = session.handle();
        let mut tasks = Vec::<AssignedTask>::new();

        while self.chance(25) > 0 && self.wait(0).await {
            handle.heartbeat().await?;
            tokio::select! {
                biased;
                update = session.next() => tasks.extend(update?.tasks),
                () = self.orchestrator.clock().sleep(STEP_INTERVAL / 4) => {}
            }

            let Some(mut task) = tasks.pop().filter(|task| !task.reported.is_final()) else {
                continue;
            };
            task.reported = match task.reported {
                TaskState::Running => TaskState::Complete,
                _ => TaskState::Running,
            };
            let status = TaskStatus::new(task.reported, self.orchestrator.clock().now());
            handle.report(vec![(task.id.clone(), status)]).await?;
            tasks.push(task);
        }
        Ok(())
    }

    /// Waits for the lock, and schedules for a while. The lock is then released, or left to expire.
    async fn campaign(&self) -> Result<(), Error> {
        let store = self.orchestrator.store();
        let lease = store.grant_lease(LOCK_TTL).await?;
        let put = PutRequest::new(format!("{LOCK_PREFIX}{lease:x}"), "").with_lease(lease);
        let (joined, _) = store.txn(Txn::new().then([TxnOp::Put(put)])).await?;

        loop {
            let (_, queue) = store.range(RangeRequest::new(KeyRange::prefix(LOCK_PREFIX))).await?;
            if queue.kvs.iter().all(|kv| kv.create_revision >= joined.revision) {
                break;
            }
            if !self.renew(lease).await? {
                return Ok(());
            }
        }

        // Using revisions as terms soon puts them far above Raft's terms.
        let fence = Fence::acquire(store, "scheduler", joined.revision.unsigned_abs()).await?;
        let fenced = self.orchestrator.fenced(fence);
        while self.chance(8) > 0 && self.renew(lease).await? {
            self.schedule(&fenced).await?;
        }
        if self.chance(2) == 0 { store.revoke_lease(lease).await } else { Ok(()) }
    }

    /// Waits for one step, and renews the lease. Returns whether to continue.
    async fn renew(&self, lease: LeaseId) -> Result<bool, Error> {
        if !self.wait(0).await {
            return Ok(false);
        }
        self.orchestrator.store().keep_lease_alive(lease).await.map(|()| true)
    }

    /// Occasionally changes the service, and gives one of its slots a new task if it has none.
    async fn schedule(
        &self,
        fenced: &Orchestrator<MemberStore, ProgramClock>,
    ) -> Result<(), Error> {
        let key = ObjectKey::new("service", SERVICE);
        let spec = format!("image {}", self.chance(1000));
        if self.chance(3) == 0 {
            match fenced.object(&key).await? {
                None => fenced.create(Object::new(key, SERVICE, spec.clone())).await?,
                Some(object) => {
                    fenced.update(Object { spec: spec.clone().into(), ..object }).await?
                }
            };
        }

        let slot = self.chance(SLOTS);
        let tasks = fenced.tasks(TaskBy::Slot(SERVICE.into(), slot), Page::all()).await?.items;
        let mut nodes = fenced.workers(Page::all()).await?.items;
        nodes.retain(|node| node.state == WorkerState::Ready);

        if !nodes.is_empty() && tasks.iter().all(|task| task.status.state.is_final()) {
            let node = nodes[self.chance(nodes.len() as u64) as usize].id;
            let task = Task::new(SERVICE, slot, spec).node(node);
            fenced.batch(vec![Change::CreateTask(task, Some(1))]).await?;
        }
        Ok(())
    }
}
