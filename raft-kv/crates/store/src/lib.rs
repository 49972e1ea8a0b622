//! The replicated state machine. [`StateMachine`] applies committed entries, and [`read`] contains
//! all reads.
//!
//! | Module | Holds |
//! |---|---|
//! | `command` | the commands with their origins, their limits, and the table of their rules |
//! | `machine`, `apply` | how entries become batches of writes |
//! | `job` | commands that take many entries, such as a large rollback |
//! | `kv`, `lease` | keys with their versions, transactions, fences, and leases |
//! | `history` | authors, differences, undo, rollback points, retention and compaction |
//! | [`watch`] | which events each watcher receives |
//! | [`auth`] | users, roles and permissions |
//! | `trust` | roots, nodes, join tokens and data keys |
//! | `members` | the members' records, the cluster version, and how a cluster begins |
//! | `quota` | the quota and alarms |
//! | [`archive`] | what an archive holds besides keys, and how a state is rebuilt from it |
//! | [`tables`] | the ordered store below all this, and the format of its records |
//! | `bench` | a state machine in memory, for tests |
//! | [`limits`], [`mod@mutation`] | this crate's limits and deliberate bugs |
//!
//! A new command needs a variant of [`Command`], a row in `command/rules.rs` and a handler in
//! `apply/entry.rs`. The compiler names the other places.
//!
//! # Invariants
//! - The same entries produce the same records on every member, however they are grouped into
//!   batches.
//! - A rejected command changes nothing. A batch is written completely or not at all.
//! - The node and the caller of a command are checked when it is applied, whatever was checked
//!   before.
//! - Behavior depends on the cluster version in the state, never on the version of the build.
//! - Every record has a class, and `StateClass::effect` decides what an operation does with it.
//! - Only [`StateMachine`] writes to the tables. Invalid stored bytes are reported as damage.
//!
//! # What it must not know
//! This crate knows nothing about clocks, randomness, hash ordering, threads, Raft's messages, the
//! network or RocksDB.

mod apply;
pub mod archive;
pub mod auth;
#[cfg(any(test, feature = "test-hooks"))]
pub mod bench;
mod command;
mod disk_size;
mod history;
mod job;
mod kv;
mod lease;
pub mod limits;
mod machine;
mod members;
pub mod mutation;
mod quota;
pub mod read;
pub mod tables;
#[cfg(test)]
mod tests;
mod trust;
pub mod watch;

pub use apply::audit;
pub use apply::batch::{ApplyOutput, AuditEvent};
pub use apply::error::StateResult;
#[cfg(any(test, feature = "test-hooks"))]
pub use command::FutureValue;
pub use command::field_limits::member as validate_member;
pub use command::proposal::{EntryData, Origin, Proposal, ProposalResult};
pub use command::validate::{validate, validate_repeatable, validate_txn, validate_txn_within};
pub use command::{Command, CommandResponse, RetentionChange, count_parts};
pub use history::retention_record::{DiskPressure, DiskShare};
pub use job::record::{JobStatus, LargeRevision};
pub use kv::count_cache;
pub use lease::LeaseChange;
pub use machine::{ApplyProgress, StateMachine};
pub use members::epoch::NewEpoch;
pub use members::genesis::{Genesis, RestoreOptions};
pub use members::import::{Import, ImportOptions};
pub use members::restore::{RestoreResult, add_token, await_members, check_raise};
pub use members::upgrade::check_command;
pub use members::{check_room, cluster_version, newer_build};
pub use quota::disk_limit::{DiskLimit, DiskUsage};
pub(crate) use raft_kv_types::is_mutated as mutation;
pub use tables::cow_map::CowMap;
pub use tables::format::{class_of, class_of_table};
#[cfg(any(test, feature = "test-hooks"))]
pub use tables::memory::MemoryStore;
pub use tables::{StateBatch, StateStore, StateView, Table};
pub use trust::{DataKeyAction, RotationAction};
