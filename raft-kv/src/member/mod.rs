//! A running member: its identity and data directory, its proposals and reads, and its connections
//! to the other members.

pub(crate) mod client_endpoint;
pub(crate) mod clock;
pub(crate) mod config;
pub(crate) mod context;
pub(crate) mod disk;
pub(crate) mod health;
pub(crate) mod memory;
pub(crate) mod memory_shares;
pub(crate) mod network;
pub(crate) mod numbering;
pub(crate) mod read_limiter;
pub(crate) mod renewals;
pub(crate) mod requests_in_progress;
