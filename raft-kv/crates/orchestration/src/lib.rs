//! Tasks and state of a container orchestrator: a typed layer on top of key-value transactions.
//! Users get it as `raft_kv::orchestration`, which has the examples.
//!
//! | module | content |
//! |---|---|
//! | `types`, `stored`, `layout` | objects, tasks and nodes; their encoding; their keys |
//! | `describe` | their values for people |
//! | `rules` | which changes are valid, as pure functions |
//! | `txn_builder`, `*_records` | a transaction in preparation, and the records and indexes in it |
//! | `transaction`, `commit`, `commit_state` | transactions as closures; their retries |
//! | `typed`, `unknown_fields`, `index`, `index_changes`, `index_conflicts` | objects as Rust types, and their indexes |
//! | `orchestrator`, `large_batch`, `objects`, `tasks`, `workers`, `alerts`, `counts`, `failures` | the calls of a manager |
//! | `change_stream`, `page`, `selection` | watches and listings |
//! | `cache`, `cached_*` | a copy of the state in memory |
//! | `controller`, `leadership`, `fence` | control loops that run on the leader only |
//! | `claims` | the tasks that workers name after a restore, and their adoption |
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

mod alerts;
mod cache;
mod cached_state;
mod cached_tasks;
mod change_stream;
mod claims;
mod commit;
mod commit_state;
mod controller;
mod controller_writes;
mod counts;
mod describe;
mod failure_history;
mod failures;
mod fence;
mod index;
mod index_changes;
mod index_conflicts;
mod json;
mod large_batch;
mod layout;
mod leadership;
pub mod limits;
pub mod mutation;
mod object_records;
mod objects;
mod orchestrator;
mod page;
mod rules;
mod selection;
pub mod session;
mod spec;
mod store;
mod stored;
mod task_records;
mod tasks;
#[cfg(test)]
mod test_support;
#[cfg(test)]
mod tests;
mod transaction;
mod txn_builder;
mod typed;
mod types;
mod workers;

pub use alerts::Alerts;
pub use cache::Cache;
pub use cached_state::{CachedState, ChangedItem};
pub use change_stream::{ChangeStep, ChangeStream, FollowTarget};
pub use claims::Claim;
pub use controller::{Controller, ControllerStatus, Leader, Next};
pub use counts::{ObjectCounts, Replicas};
pub use describe::{describe, is_index_key, object_name};
pub use fence::{Fence, acquire_store_fence, fence_terms};
pub use index::Index;
pub use layout::fence as fence_key;
pub use leadership::{LeaderContext, run_while_leader};
pub use orchestrator::{Change, Changed, Orchestrator};
pub use page::{ListPage, Page};
pub(crate) use raft_kv_types::is_mutated as mutation;
pub use raft_kv_types::{Alert, AlertKind, Unreadable};
pub use selection::{ObjectBy, TaskBy};
pub use store::{Clock, KeyValueStore, WatchStream};
#[cfg(feature = "test-hooks")]
pub use stored::node_of;
pub use stored::{object_of, secret_keys};
pub use task_records::task_with_status;
pub use tasks::{Reported, TaskReport};
pub use transaction::Transaction;
pub use typed::{Kind, Listing, Typed};
pub use types::{
    Availability, CLAIM_LABEL, Departure, Labels, Object, ObjectKey, SlotFailures, Task, TaskState,
    TaskStatus, Worker, WorkerDescription, WorkerState, spec_digest,
};
