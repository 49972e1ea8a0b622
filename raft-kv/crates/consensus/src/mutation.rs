//! The deliberate bugs of this crate and of those below it. A test must detect each of them.

pub use raft_kv_types::mutation::*;

raft_kv_types::mutations! {
    /// The log reports entries as durable without syncing them.
    SkipFsync,
    /// A log that ends before its marker is opened anyway.
    IgnoreMarker,
    /// The log's marker is written before the log itself is synced.
    MarkerBeforeLog,
    /// A log record is accepted without checking that it follows the previous one.
    SkipChainCheck,
    /// Corrupted data at the end of the log is taken for an incomplete write before a crash.
    SkipSeals,
    /// A log file is reused under a new name with its old header.
    ReuseUnstampedFile,
    /// The directory is not synced after a new log file is created.
    SkipDirectorySync,
    /// Log files are emptied before the truncation that frees them is on disk.
    ReuseFileEarly,
    /// A failed sync of the log is retried.
    RetrySync,
    /// Raft messages are sent before the data that they depend on is on disk.
    SendBeforeDurable,
    /// The response to a heartbeat waits for all earlier writes of the log.
    HoldHeartbeatResponses,
    /// All committed entries wait for the state machine in memory.
    UnboundedApplyQueue,
    /// Raft messages are processed without validation.
    SkipMessageValidation,
    /// Raft persists its term without its vote.
    ForgetVote,
    /// A leader sends an append whose entries do not follow its index. A witness would then store wrong entries.
    SendMisplacedEntries,
    /// A witness starts elections.
    WitnessCampaigns,
    /// A witness votes for a member whose log is older than its own.
    WitnessVotesForAnyLog,
    /// A membership change takes effect before its commit is persisted.
    UseUncommittedMembership,
    /// A member that hears that the leader's process has ended starts an election without asking
    /// whether others can still reach the leader.
    SkipLeaderProbeConfirmation,
}
