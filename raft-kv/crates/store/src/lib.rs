//! The replicated state machine: the multi-version key space, transactions, leases, compaction,
//! members, users and the certificate authority.
//!
//! It is deterministic: it uses no clock, no randomness and no hash order, so the same log entries
//! produce the same bytes on every member. Only [`StateMachine`] writes to its store; everything
//! else reads it through [`read`].

mod apply;
pub mod auth;
#[cfg(any(test, feature = "test-hooks"))]
pub mod bench;
pub mod command;
mod history;
pub mod kv;
mod lease;
pub mod limits;
mod machine;
pub mod members;
pub mod mutation;
mod quota;
pub mod read;
pub mod tables;
#[cfg(test)]
mod tests;
mod trust;
pub mod watch;

pub use apply::batch::ApplyOutput;
pub use apply::error::StateResult;
#[cfg(any(test, feature = "test-hooks"))]
pub use command::FutureValue;
pub use command::field_limits::{kind as validate_kind, labels as validate_labels};
pub use command::proposal::{EntryData, Origin, Proposal, ProposalResult};
pub use command::validate::validate;
pub use command::{Command, CommandResponse};
pub use lease::LeaseChange;
pub use machine::{ApplyProgress, StateMachine};
pub use members::epoch::NewEpoch;
pub use members::genesis::{Genesis, RestoreOptions};
pub use members::restore::{RestoreResult, check_raise};
pub use members::{check_one_witness, check_room};
pub use quota::tenant_usage::{TenantId, TenantRecord, Tenants};
pub(crate) use raft_kv_types::is_mutated as mutation;
pub use tables::cow_map::CowMap;
#[cfg(any(test, feature = "test-hooks"))]
pub use tables::memory::MemoryStore;
pub use tables::{StateBatch, StateStore, StateView, Table};
pub use trust::{DataKeyAction, RotationAction};
