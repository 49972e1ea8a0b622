//! Leases. Their time is not here: the leader watches it, and proposes the expiry.

pub(crate) mod changes;
mod records;

pub use records::*;
