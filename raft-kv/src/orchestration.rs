//! Tasks and state of a container orchestrator: a typed layer on top of key-value transactions.
//!
//! The orchestrator's managers store the desired state here as [`Object`]s (services, networks,
//! secrets or other kinds) and the resulting work as [`Task`]s. Workers receive their own tasks and
//! report their status. Each call is one transaction with one revision, so that an object changes
//! together with its indexes or not at all. The state machine below knows nothing of these types.
//!
//! Everything is generic over a [`KeyValueStore`] and a [`Clock`]. In a manager's process these are a
//! [`Client`] and the system clock; in the simulator they are a simulated
//! client and simulated time. The code must never read a clock, generate a random number or wait in
//! any other way.
//!
//! docs/src/orchestrate/tasks.md describes the keys, the rules, the costs, and how to roll back a
//! bad deployment.
//!
//! ```no_run
//! # async fn example(
//! #     node: raft_kv::Node, leader: raft_kv::orchestration::LeaderContext,
//! # ) -> Result<(), raft_kv::Error> {
//! use raft_kv::orchestration::{Object, ObjectKey, Orchestrator, Page, SystemClock, Task};
//!
//! // `run_while_leader` provides `leader`. Once there is a later one, these writes are rejected.
//! let orchestrator = Orchestrator::new(node.client(), SystemClock).fenced(leader.fence);
//!
//! let web = Object::new(ObjectKey::new("service", "1"), "web", "image: web:1");
//! let mut web = orchestrator.create(web.labels(vec![("tier".into(), "front".into())])).await?;
//! // Rejected with `VersionConflict` if the object was changed in the meantime.
//! web.spec = "image: web:2".into();
//! let web = orchestrator.update(web).await?;
//!
//! let task = orchestrator.create_task(Task::new(web.key.id, 1, web.spec)).await?;
//! if let Some(worker) = orchestrator.nodes(Page::all()).await?.items.first() {
//!     orchestrator.assign(&task.id, worker.id).await?;
//! }
//! # Ok(())
//! # }
//! ```
//!
//! # Control loops on the leader
//!
//! ```no_run
//! # async fn example(node: raft_kv::Node) {
//! use raft_kv::orchestration::{Orchestrator, SystemClock, run_while_leader};
//!
//! let client = node.client();
//! run_while_leader(node.leadership(), client.clone(), SystemClock, "scheduler", |leader| {
//!     let orchestrator = Orchestrator::new(client.clone(), SystemClock).fenced(leader.fence);
//!     async move {
//!         // Read, decide, and write with `orchestrator`.
//!         std::future::pending::<()>().await;
//!         drop(orchestrator);
//!     }
//! })
//! .await;
//! # }
//! ```
//!
//! # A work queue
//!
//! ```no_run
//! # async fn example(client: raft_kv::Client) -> Result<(), raft_kv::Error> {
//! use raft_kv::orchestration::{Queue, QueueItem};
//!
//! let mut queue = Queue::new(client.clone(), "scheduler", "services/");
//! loop {
//!     match queue.next().await? {
//!         QueueItem::Restart => {} // All existing keys follow. Discard what you know.
//!         QueueItem::Key(key) => println!("{:?}", client.get(key).await?),
//!     }
//! }
//! # }
//! ```
//!
//! # Alerts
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

mod alert_reconciler;
mod leader_tasks;
mod system_clock;

use std::time::Duration;

use bytes::Bytes;
pub use leader_tasks::start_leader_tasks;
use raft_kv_formats::messages::call;
pub use raft_kv_orchestration::{
    Alert, AlertKind, Alerts, Availability, Change, ChangeStep, ChangeStream, Changed, Clock, Fence,
    FollowTarget, KeyValueStore, Labels, LeaderContext, ListPage, NodeRecord, NodeState, Object, ObjectBy,
    ObjectCounts, ObjectKey, Orchestrator, Page, Queue, QueueItem, Reported, Task, TaskBy, TaskState,
    TaskStatus, WatchStream, run_while_leader, session,
};
use raft_kv_store::Command;
use raft_kv_types::error::{Error, Rejection};
use raft_kv_types::time::lease_seconds;
use raft_kv_types::{
    Header, LeaseId, RangeRequest, RangeResponse, SecretBytes, Txn, TxnResponse, WatchBatch, WatchRequest,
};
pub use system_clock::SystemClock;

use crate::client::{Client, Watch};
use crate::member::outgoing::unexpected;

impl KeyValueStore for Client {
    type Watch = Watch;

    async fn range(&self, request: RangeRequest) -> Result<(Header, RangeResponse), Error> {
        Client::range(self, request).await
    }

    async fn txn(&self, request: Txn) -> Result<(Header, TxnResponse), Error> {
        Client::txn(self, request).await
    }

    async fn watch(&self, request: WatchRequest) -> Result<Watch, Error> {
        Client::watch(self, request).await
    }

    async fn session_lease_grant(&self, ttl: Duration) -> Result<LeaseId, Error> {
        let grant = Command::SessionLeaseGrant { id: 0, ttl: lease_seconds(ttl) };
        let (_, (id, _)) = self.command_for::<(LeaseId, i64)>(grant).await?;
        Ok(id)
    }

    async fn lease_keep_alive(&self, id: LeaseId) -> Result<(), Error> {
        let (_, status) = Client::lease_keep_alive(self, id).await?;
        status.remaining.map(drop).ok_or(Rejection::LeaseNotFound { id }.into())
    }

    async fn lease_revoke(&self, id: LeaseId) -> Result<(), Error> {
        Client::lease_revoke(self, id).await.map(drop)
    }

    async fn seal_secret(&self, id: &str, plain: Bytes) -> Result<Bytes, Error> {
        let (_, sealed) =
            self.send(call::SealSecret { id: id.into(), plain: SecretBytes { bytes: plain } }).await?;
        sealed.map(|sealed| sealed.bytes).ok_or_else(|| unexpected(&"no ciphertext"))
    }

    async fn open_secret(&self, id: &str, sealed: Bytes) -> Result<Option<Bytes>, Error> {
        let (_, plain) =
            self.send(call::OpenSecret { id: id.into(), sealed: SecretBytes { bytes: sealed } }).await?;
        Ok(plain.map(|plain| plain.bytes))
    }
}

impl WatchStream for Watch {
    async fn next(&mut self) -> Result<Option<WatchBatch>, Error> {
        Watch::next(self).await
    }
}
