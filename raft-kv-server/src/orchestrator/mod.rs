//! The services for an orchestrator's workers and managers. They only convert messages and identify
//! the caller. The `orchestration` module in the `raft-kv` crate decides what a caller may see and
//! change.

pub mod alerts;
pub mod certificates;
mod service;
pub mod state;
pub mod tasks;
pub mod worker;

pub use service::status;
