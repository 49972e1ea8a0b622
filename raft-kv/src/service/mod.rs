//! Handles requests to a member, from its own process and over QUIC. [`Node`](node::Node) runs it.

pub(crate) mod access;
pub(crate) mod alerts;
pub(crate) mod connection;
pub(crate) mod context;
pub(crate) mod dispatch;
mod exit_guard;
pub(crate) mod handlers;
pub(crate) mod memory_use;
pub(crate) mod node;
pub(crate) mod opaque;
pub(crate) mod server;
pub(crate) mod start;
