//! Deliberate bugs for mutation testing. Each of them proves that one of the checkers can fail.

pub use raft_kv_types::mutation::*;

raft_kv_types::mutations! {
    /// The log reports entries as durable without syncing them.
    SkipFsync,
    /// A log that ends before its marker is opened anyway.
    IgnoreMarker,
    /// Raft messages are sent before the data that they depend on is on disk.
    SendBeforeDurable,
    /// Raft persists its term without its vote.
    ForgetVote,
}
