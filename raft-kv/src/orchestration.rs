//! The tasks and state of a container orchestrator, as a typed layer on top of key-value
//! transactions.
//!
//! Managers store the desired state as [`Object`]s, such as services, networks and secrets, and the
//! resulting work as [`Task`]s. Each worker receives its own tasks, and reports their status. Every
//! call is a single transaction with a single revision, so an object and its indexes always change
//! together.
//!
//! The types in this module are generic over a [`KeyValueStore`] and a [`Clock`]. A manager uses a
//! [`Client`] and the system clock, while the simulator substitutes a simulated client and
//! simulated time. For your code to run in the simulator, it must not read the time, generate
//! random numbers or wait in any other way.
//!
//! | to | use |
//! |---|---|
//! | describe objects as Rust types, with indexes | [`Kind`] |
//! | read, decide and write atomically | [`Orchestrator::transact`] |
//! | react to changes on the leader | [`Controller`], from [`Node::controller`] |
//! | keep a copy of the state in memory | [`Orchestrator::cache`] |
//!
//! ```no_run
//! use raft_kv::orchestration::{Kind, Leader, Next, Task};
//! use raft_kv::{Error, Node};
//!
//! #[derive(serde::Serialize, serde::Deserialize)]
//! struct Job {
//!     image: String,
//! }
//!
//! impl Kind for Job {
//!     const NAME: &str = "job";
//! }
//!
//! /// Gives each job one task, once there is a worker.
//! async fn reconcile(leader: Leader, id: String) -> Result<Next, Error> {
//!     let state = leader.state();
//!     let waiting = state.get::<Job>(&id)?.filter(|_| state.tasks_of(&id).is_empty());
//!     if let Some((job, worker)) = waiting.zip(state.workers().next()) {
//!         let start = leader.transact(async |tx| {
//!             let task = tx.create_task(Task::new(&id, 1, job.spec.image.clone())).await?;
//!             tx.assign(&task, worker.id).await
//!         });
//!         start.await?;
//!     }
//!     Ok(Next::Idle)
//! }
//!
//! async fn start(node: &Node) -> Result<(), Error> {
//!     node.controller("scheduler").objects::<Job>().tasks().workers().spawn(reconcile);
//!     node.orchestrator().save("backup", &Job { image: "backup:1".into() }).await.map(drop)
//! }
//! ```
//!
//! # Alerts
//!
//! A manager can raise its own alerts about workers and tasks. [`Client::alerts`] lists them together
//! with the alerts that the cluster raises.
//!
//! ```no_run
//! # async fn example(client: raft_kv::Client) -> Result<(), raft_kv::Error> {
//! use raft_kv::orchestration::{AlertKind, Alerts, SystemClock};
//!
//! let alerts = Alerts::new(client, SystemClock);
//! alerts.raise(AlertKind::NoCapacity, "web", "no node has enough memory").await?;
//! alerts.end(AlertKind::NoCapacity, "web").await?;
//! # Ok(())
//! # }
//! ```

mod crash_loops;
mod fleet_status;
pub(crate) mod leader_tasks;
pub(crate) mod operator_changes;
mod stored_alerts;
mod system_clock;

use std::time::Duration;

use bytes::Bytes;
pub use fleet_status::{FleetStatus, KnownController};
use raft_kv_formats::messages::call;
use raft_kv_orchestration::ext::ControllerExt;
pub use raft_kv_orchestration::{
    Alert, AlertKind, Alerts, Availability, CLAIM_LABEL, Cache, CachedState, Change, ChangeStep,
    ChangeStream, Changed, ChangedItem, Claim, Clock, Controller, ControllerStatus, Departure,
    Fence, FollowTarget, Index, KeyValueStore, Kind, Labels, LeaderContext, ListPage, Listing,
    Next, Object, ObjectBy, ObjectCounts, ObjectKey, Orchestrator, Page, Replicas, Reported,
    SlotFailures, Task, TaskBy, TaskReport, TaskState, TaskStatus, Transaction, Typed, Unreadable,
    WatchStream, Worker, WorkerDescription, WorkerState, describe, is_index_key, object_name,
    run_while_leader, session, spec_digest,
};
use raft_kv_store::Command;
use raft_kv_types::error::{Error, Rejection};
use raft_kv_types::time::lease_seconds;
use raft_kv_types::{
    Header, IdempotencyKey, LeaseId, RangeRequest, RangeResponse, SecretBytes, Txn, TxnResponse,
    WatchBatch, WatchRequest,
};
pub use system_clock::SystemClock;

use crate::client::{Client, Watch};
use crate::node::Node;
use raft_kv_remote::outgoing::unexpected;

/// The handle that a [`Controller`] passes to your function. It has all methods of an
/// [`Orchestrator`], with fenced writes, as well as the following:
///
/// - `state()`: the [`CachedState`] when the call began;
/// - `placements()`: the least loaded worker for each new task;
/// - `place_slots()`: the same, but a retry avoids the workers on which its slot has failed;
/// - `fence()`: the [`Fence`], for writes that do not use the orchestrator.
///
/// ```no_run
/// use raft_kv::orchestration::{Change, Leader, Next, Task};
///
/// /// Fills three slots of a service.
/// async fn reconcile(leader: Leader, id: String) -> Result<Next, raft_kv::Error> {
///     let tasks = leader.state().tasks_of(&id);
///     let empty = (1..=3).filter(|slot| tasks.iter().all(|task| task.slot != *slot));
///     let start = |(slot, to)| Change::CreateTask(Task::new(&id, slot, "nginx").assigned(to), None);
///     leader.apply_all(leader.place_slots(&id, empty).map(start).collect()).await?;
///     Ok(Next::Idle)
/// }
/// ```
///
/// The state does not include the current call's writes, but the next call's state does. Once
/// another member has taken over, writes fail with [`Rejection::Fenced`], and the call can be
/// dropped at any `await`. Therefore, make changes that belong together in a single
/// [transaction](Orchestrator::transact).
pub type Leader<S = Client, C = SystemClock> = raft_kv_orchestration::Leader<S, C>;

impl Node {
    /// Returns the typed API for the cluster's tasks and state. Keep the result and clone it,
    /// because clones share the state that is needed to retry a transaction safely.
    pub fn orchestrator(&self) -> Orchestrator<Client, SystemClock> {
        Orchestrator::new(self.client(), SystemClock)
    }

    /// Creates a controller that runs while this member is the leader. Use the same `name` on all
    /// members. The controller's failures are reported as alerts and metrics.
    pub fn controller(&self, name: &str) -> Controller<Client, SystemClock> {
        let controller = Controller::new(name, self.orchestrator(), self.leadership());
        self.service().member.orchestration.add_controller(controller.observer());
        controller
    }
}

impl KeyValueStore for Client {
    type Watch = Watch;

    async fn range(&self, request: RangeRequest) -> Result<(Header, RangeResponse), Error> {
        // Do not fall back to streaming, because the member's own tasks must not load an unbounded
        // range into memory.
        self.send(call::Range(request)).await.map(Into::into)
    }

    async fn txn(&self, request: Txn) -> Result<(Header, TxnResponse), Error> {
        Client::txn(self, request).await.map(Into::into)
    }

    async fn txn_once(
        &self,
        key: IdempotencyKey,
        request: Txn,
    ) -> Result<(Header, TxnResponse), Error> {
        Client::txn_once(self, key, request).await.map(Into::into)
    }

    async fn watch(&self, request: WatchRequest) -> Result<Watch, Error> {
        Client::watch(self, request).await
    }

    async fn grant_session_lease(&self, ttl: Duration) -> Result<LeaseId, Error> {
        let grant = Command::SessionLeaseGrant { id: 0, ttl: lease_seconds(ttl) };
        let (id, _) = self.command_for::<(LeaseId, i64)>(grant).await?.body;
        Ok(id)
    }

    async fn keep_lease_alive(&self, id: LeaseId) -> Result<(), Error> {
        let status = Client::keep_lease_alive(self, id).await?.body;
        status.remaining.map(drop).ok_or(Rejection::LeaseNotFound { id }.into())
    }

    async fn seal_secret(&self, id: &str, plain: Bytes) -> Result<Bytes, Error> {
        let sealed = self
            .send(call::SealSecret { id: id.into(), plain: SecretBytes { bytes: plain } })
            .await?
            .body;
        sealed.map(|sealed| sealed.bytes).map_err(|why| unexpected(&why))
    }

    async fn open_secret(
        &self,
        id: &str,
        sealed: Bytes,
    ) -> Result<Result<Bytes, Unreadable>, Error> {
        let plain = self
            .send(call::OpenSecret { id: id.into(), sealed: SecretBytes { bytes: sealed } })
            .await?
            .body;
        Ok(plain.map(|plain| plain.bytes))
    }
}

impl WatchStream for Watch {
    async fn next(&mut self) -> Result<Option<WatchBatch>, Error> {
        Watch::next(self).await
    }
}
