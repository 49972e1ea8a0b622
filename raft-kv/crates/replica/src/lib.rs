//! The loop that every member runs: admit → propose → persist and send in parallel → apply →
//! publish.
//!
//! [`replica`] makes the decisions: it takes values and returns values, without I/O. The simulator
//! drives the same code. [`apply`] feeds the state machine. `runtime` is the code around them:
//! threads, disk and network.

mod admission;
pub mod apply;
mod close_requests;
mod cluster_version;
mod feeders;
pub mod flush_schedule;
mod forward_retry;
mod lease_calls;
pub mod leases;
pub mod limits;
mod log_retention;
pub mod membership;
pub mod mutation;
mod outgoing_snapshots;
mod peers;
pub mod pending_requests;
mod propose;
pub mod reads;
mod ready;
pub mod replay;
pub mod replica;
pub mod request;
mod responders;
mod run_announcements;
mod spares;
mod stale_directory_check;
mod standbys;
#[cfg(test)]
mod tests;
mod version_reports;
pub mod watch_history;
pub mod wire;
mod witness;
mod witness_gate;

pub(crate) use raft_kv_types::is_mutated as mutation;
