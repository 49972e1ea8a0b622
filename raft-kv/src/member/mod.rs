//! What a member owns: its settings, memory, data directory and health, and its connections to the
//! other members. `context` gives the rest of the crate access to them.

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
