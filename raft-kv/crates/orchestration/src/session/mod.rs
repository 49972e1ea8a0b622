//! Worker sessions. A worker receives its own tasks and the objects that they reference: the
//! complete state first, then changes. It reports the status of its tasks.
//!
//! A worker can connect to any member and continue its session on another one. It keeps an
//! encrypted [token](SessionUpdate::results_in) that identifies its state, and the member reads
//! that state from history. A session never reveals anything about other nodes, managers or the
//! size of the cluster, not even through IDs, revisions or counts; only its heartbeat interval
//! shows whether there are thousands of workers. Requests for missing tasks and for tasks of other
//! nodes get the same response.
//!
//! The crate `raft-kv-worker` is the other end of a session.
//!
//! Most managers need only [`SessionSettings`] from this module, which they pass to the listener
//! from the crate `raft-kv-server`:
//!
//! ```
//! # mod raft_kv { pub use raft_kv_orchestration as orchestration; }
//! use std::time::Duration;
//!
//! use raft_kv::orchestration::session::SessionSettings;
//!
//! // Wait five minutes before the tasks of an unreachable worker are replaced.
//! let settings = SessionSettings::default().down_after(Duration::from_secs(300));
//! ```

mod dispatcher;
mod dispatcher_state;
mod node_monitor;
mod opening_queue;
mod ownership;
mod presence;
mod registry;
mod report_queue;
mod token;
mod types;
mod worker_session;
mod worker_state;
mod write_limiter;

#[cfg(test)]
pub(crate) mod tests;

pub use dispatcher::Dispatcher;
pub use node_monitor::{NodeMonitor, is_outage, monitor_nodes};
pub use token::TOKEN_BYTES;
pub use types::{AssignedTask, RequiredObject, SessionOpening, SessionSettings, SessionUpdate};
pub use worker_session::{SessionHandle, WorkerSession};

pub use crate::records::layout::node_with_session;
