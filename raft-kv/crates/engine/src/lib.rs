//! One member's decisions: admit → propose → persist and send in parallel → apply → publish.
//!
//! [`Engine::process`](engine::Engine::process) takes inputs and the time, and returns effects.
//! The runtime of the crate `raft-kv` and the simulator both drive it.
//!
//! | Module | Holds |
//! |---|---|
//! | [`engine`], [`request`], [`wire`] | the state, its inputs and outputs, and the frames between members |
//! | `admission`, `peers`, `propose`, `ready` | the stages: local requests, frames, proposals, Raft's output |
//! | [`pending_requests`], `forward_retry`, `close_requests` | writes that wait for a result, and their retries |
//! | [`reads`], [`leases`], `lease_calls`, `lease_clock`, [`lease_handover`] | linearizable reads; the timers and renewals of leases |
//! | [`flush_schedule`], `log_retention`, `outgoing_snapshots` | flushes, truncation of the log, and snapshots |
//! | [`disk`], `disk_space` | how much the disks have room for, and what happens when one is nearly full |
//! | `catch_up` | what members that are behind need, and why one may never catch up |
//! | [`membership`], `responders` | which changes of members are safe, and who responds to the leader |
//! | [`health`], `handover`, `flow_control` | how well members keep up; what a leader does when it stalls, or they lag |
//! | `stale_directory_check`, `incarnations` | the detection of an old copy of a data directory |
//! | `cluster_version`, `version_reports` | when the cluster version is raised |
//! | [`apply`], [`replay`] | the apply stage, which feeds the state machine |
//! | [`limits`], [`mod@mutation`] | this crate's limits and deliberate bugs |
//!
//! # Invariants
//! - A write is answered only after its entry is applied. A read needs an index that a quorum
//!   confirmed.
//! - A request is retried only if its earlier attempt can no longer succeed.
//! - A lease expiry that a deposed leader proposed has no effect. No lease expires while it can't
//!   be renewed.
//! - No entry leaves the log before the state that contains it is flushed.
//! - A member makes no promise before it knows that its data directory is not an old copy.
//!
//! # What it must not know
//! Sockets, threads, RocksDB, and the clock: the time is an argument. Only the limits on log lines
//! read it.

mod admission;
pub mod apply;
mod catch_up;
mod close_requests;
mod cluster_version;
pub mod disk;
mod disk_space;
pub mod engine;
mod flow_control;
pub mod flush_schedule;
mod forward_retry;
mod handover;
pub mod health;
mod incarnations;
mod invariants;
mod job_pacer;
mod lease_calls;
mod lease_clock;
pub mod lease_handover;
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
pub mod request;
mod responders;
mod stale_directory_check;
#[cfg(test)]
mod tests;
mod version_reports;
pub mod wire;

pub(crate) use raft_kv_types::is_mutated as mutation;
