//! How log entries are applied: the batch that collects their writes, the steps that every command
//! goes through, and the cost and space checks that a member makes before proposing a command.

pub mod audit;
pub(crate) mod batch;
pub(crate) mod cost_check;
mod entry;
pub(crate) mod error;
pub(crate) mod idempotency;
pub(crate) mod limited_view;
pub(crate) mod overlay;
mod packed_response;
pub(crate) mod request_budget;
pub(crate) mod space_check;

pub use entry::apply_entry;
