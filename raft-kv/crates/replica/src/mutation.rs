//! The deliberate bugs of this crate and of those below it. A test must detect each of them.

pub use raft_kv_consensus::mutation::*;
pub use raft_kv_store::mutation::*;

raft_kv_types::mutations! {
    /// The leader responds to a write before a quorum has stored it.
    RespondBeforeQuorum,
    /// A retried linearizable read reuses its previous context.
    ReuseReadContext,
    /// A linearizable read is served before its index has been applied.
    ReadBeforeApplied,
    /// A leader serves linearizable reads without confirming that it is still the leader.
    SkipReadConfirmation,
    /// A leader renews leases without confirming that it is still the leader.
    SkipRenewalConfirmation,
    /// A request is retried as soon as the leader changes, although it may still be executed.
    RetryTooEarly,
    /// A request that times out while it is in progress is reported as not executed.
    UnknownAsNotDone,
    /// The log is truncated for a received snapshot before the snapshot is installed.
    TruncateBeforeInstall,
    /// The log is truncated up to the applied index, even if the state has not been flushed.
    TruncateUnflushed,
    /// A new leader expires all leases immediately.
    ExpireLeasesImmediately,
    /// A new leader takes the time of a lease from an earlier one, although it was renewed or granted since.
    AdoptStaleLeaseTimes,
    /// The time of leases passes while the leader can't serve their clients.
    ExpireLeasesWhileStalled,
    /// A renewal waits until all earlier entries are applied.
    RenewAfterApply,
    /// A lease is renewed although its revocation is in the log.
    RenewRevokedLease,
    /// The verification of any certificate with the same root as the newest one counts for the
    /// newest one.
    VerifyByRoot,
    /// A member starts with a directory that is older than its last known run.
    IgnoreRun,
    /// A member starts although its directory lacks votes or entries that other members have seen.
    IgnoreMissingPromise,
    /// A read replica becomes a voter when it has caught up.
    PromoteReplica,
    /// A member gets a vote although its disk is nearly full, or although it does not apply its entries.
    PromoteUnfitMember,
    /// A leader stays although its disk, its state machine or its threads for clients hang.
    StalledLeaderStays,
    /// A leader accepts writes faster than any other member applies them.
    SkipFlowControl,
    /// A leader proposes expiries while the writes of clients wait for a slow follower.
    ExpireWithoutRoom,
    /// A leader does not wait for a follower that needs seconds for an entry.
    TakeSlowForHung,
    /// The log keeps entries for absent members although the disk is nearly full.
    KeepLogOnFullDisk,
    /// A witness receives entries before the leader has them on its disk.
    WitnessAheadOfLeader,
    /// A witness receives entries before the voters that are in sync.
    WitnessAheadOfVoters,
    /// A witness receives entries that only a leader has whose removal is about to be committed.
    WitnessFollowsLeavingLeader,
    /// The last voter with data can be removed if a witness remains.
    LeaveWitnessAlone,
    /// Members accept every frame from the witness.
    ObeyWitness,
    /// A received snapshot replaces the state although the sender's files were damaged.
    InstallDamaged,
    /// A leader proposes a request that its sender has cancelled.
    ProposeCancelledRequest,
    /// A leader delays notifying the other members of a commit that one of their clients waits for.
    DelayCommitNotification,
}
