//! A pure step function around the `RawNode` of raft-rs. It performs no I/O, and has no clock or
//! randomness of its own.
//!
//! [`RaftCore`] takes one [`RaftInput`] at a time, and returns all of its effects. Messages from
//! peers must pass [`validation`] first. A vote or an acknowledgement is sent only after the log
//! has provided a [`DurabilityProof`] for it.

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
