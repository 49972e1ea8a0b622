//! Tasks and state of a container orchestrator: a typed layer on top of key-value transactions.
//! Users get it as `raft_kv::orchestration`, which has the examples.
//!
//! | module | content |
//! |---|---|
//! | `types`, `rules` | objects, tasks and workers, and which changes to them are valid |
//! | `records` | their keys and their encoding |
//! | `spec` | specs as Rust types, and the JSON that is stored for them |
//! | `index` | the indexes of objects |
//! | `transaction` | transactions as closures, and their retries |
//! | `orchestrator` | the calls of a manager, including claims after a restore |
//! | `listing` | pages, streams of changes, and counts |
//! | `cache` | a copy of the state in memory |
//! | `leadership` | fences, and loops that run only on the leader |
//! | `controller` | a control loop with a cache and a queue of keys |
//! | [`session`] | the connection of a worker: its tasks, and its reports |
//! | `store` | the traits [`KeyValueStore`] and [`Clock`] |
//! | `limits`, `mutation` | this crate's limits and deliberate bugs |
//!
//! # Invariants
//!
//! - An object changes together with its indexes or not at all, and only
//!   if the data that the change is based on is unchanged.
//! - The observed state of a task never moves backwards, and an assigned task stays on its node.
//! - A leader that was replaced changes nothing.
//! - A worker receives every change of its own tasks, and no tasks of others.
//!
//! # What it must not know
//!
//! Members, Raft and the network. It reads the time, draws random numbers and waits only through a
//! [`Clock`], so that the simulator can run it.

mod cache;
mod controller;
pub mod ext;
mod index;
mod leadership;
pub mod limits;
mod listing;
pub mod mutation;
mod orchestrator;
mod records;
mod rules;
pub mod session;
mod spec;
mod store;
#[cfg(test)]
mod test_support;
#[cfg(test)]
mod tests;
mod transaction;
mod types;

pub use cache::Cache;
pub use cache::cached_state::{CachedState, ChangedItem};
pub use controller::{Controller, ControllerStatus, Leader, Next};
pub use index::Index;
pub use leadership::fence::{Fence, acquire_store_fence, fence_terms};
pub use leadership::{LeaderContext, run_while_leader};
pub use listing::change_stream::{ChangeStep, ChangeStream, FollowTarget};
pub use listing::counts::{ObjectCounts, Replicas};
pub use listing::page::{ListPage, Page};
pub use listing::selection::{ObjectBy, TaskBy};
pub use orchestrator::alerts::Alerts;
pub use orchestrator::claims::Claim;
pub use orchestrator::tasks::{Reported, TaskReport};
pub use orchestrator::{Change, Changed, Orchestrator};
pub(crate) use raft_kv_types::is_mutated as mutation;
pub use raft_kv_types::{Alert, AlertKind, Unreadable};
pub use records::describe::{describe, is_index_key, object_name};
pub use records::layout::fence as fence_key;
#[cfg(feature = "test-hooks")]
pub use records::stored::node_of;
pub use records::stored::{object_of, secret_keys};
pub use records::task_records::task_with_status;
pub use spec::typed::{Kind, Listing, Typed};
pub use store::{Clock, KeyValueStore, WatchStream};
pub use transaction::Transaction;
pub use types::{
    Availability, CLAIM_LABEL, Departure, Labels, Object, ObjectKey, SlotFailures, Task, TaskState,
    TaskStatus, Worker, WorkerDescription, WorkerState, spec_digest,
};
