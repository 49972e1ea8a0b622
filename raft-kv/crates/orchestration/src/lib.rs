//! Tasks and state of a container orchestrator: a typed layer on top of key-value transactions.
//!
//! The orchestrator's managers store the desired state here as [`Object`]s (services, networks,
//! secrets or other kinds) and the resulting work as [`Task`]s. Workers receive their own tasks and
//! report their status. Each call is one transaction with one revision, so that an object changes
//! together with its indexes or not at all. The state machine below knows nothing of these types.
//!
//! Everything is generic over a [`KeyValueStore`] and a [`Clock`]. In a manager's process these are a
//! `Client` and the system clock; in the simulator they are a simulated
//! client and simulated time. The code must never read a clock, generate a random number or wait in
//! any other way.
//!
//! docs/src/orchestrate/tasks.md describes the keys, the rules, the costs, and how to roll back a
//! bad deployment.

mod alerts;
mod change_stream;
mod counts;
mod fence;
mod layout;
mod leadership;
pub mod limits;
pub mod mutation;
mod nodes;
mod object_records;
mod objects;
mod orchestrator;
mod page;
mod queue;
mod rules;
pub mod session;
mod store;
mod stored;
mod task_records;
mod tasks;
#[cfg(test)]
mod tests;
mod txn_builder;
mod types;

pub use alerts::Alerts;
pub use change_stream::{ChangeStep, ChangeStream, FollowTarget};
pub use counts::ObjectCounts;
pub use fence::Fence;
pub use leadership::{LeaderContext, run_while_leader};
pub use objects::ObjectBy;
pub use orchestrator::{Change, Changed, Orchestrator};
pub use page::{ListPage, Page};
pub use queue::{Queue, QueueItem};
pub(crate) use raft_kv_types::is_mutated as mutation;
pub use raft_kv_types::{Alert, AlertKind};
pub use store::{Clock, KeyValueStore, WatchStream};
pub use tasks::{Reported, TaskBy};
pub use types::{
    Availability, Labels, NodeRecord, NodeState, Object, ObjectKey, Task, TaskState, TaskStatus,
};
