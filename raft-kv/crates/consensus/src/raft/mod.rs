//! Consensus: a pure step function around tikv's `RawNode`. It has no I/O, no clock and no
//! randomness of its own.
//!
//! [`RaftCore`] takes one [`RaftInput`] at a time and returns everything that it causes. A message
//! from a peer passes [`validation`] first. A promise to a peer is sent only after the log's
//! [`DurabilityProof`] that it is on disk.

mod adapter;
mod apply_queue;
mod conf_change;
mod core;
mod election_timer;
mod log_forwarding;
pub mod log_view;
mod loss_detection;
#[cfg(any(test, feature = "test-hooks"))]
pub mod memory_log;
mod message;
mod send_window;
#[cfg(test)]
mod tests;
mod types;
pub mod validation;

pub use core::RaftCore;

pub use conf_change::committed_entry;
pub use log_view::{DurabilityProof, LogView};
pub use message::{MessagePriority, PeerMessage};
pub use types::{
    FollowerProgress, RaftInput, RaftOptions, RaftOutput, RaftStatus, ReadContext,
    RejectedConfChange, ReplicationState,
};
pub use validation::MessageRejection;
