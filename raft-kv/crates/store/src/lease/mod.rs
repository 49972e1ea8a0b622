//! Leases. Their remaining time is not stored here: the leader tracks it and proposes each expiry.

pub(crate) mod changes;
mod records;

pub use records::*;
