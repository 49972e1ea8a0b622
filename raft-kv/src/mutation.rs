//! Mutations: deliberate bugs that can be enabled one at a time to verify that the tests detect
//! them. They are only compiled with the feature `sim`; otherwise `mutation!(…)` is the constant
//! `false`.

pub mod crash;
pub mod newer_build;

#[cfg(feature = "sim")]
use std::sync::atomic::{AtomicU8, Ordering};

/// A mutation that can be enabled. A test or the simulator must detect each of them.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[repr(u8)]
pub enum Mutation {
    /// The log reports entries as durable without syncing them.
    SkipFsync = 1,
    /// The leader responds to a write before a quorum has stored it.
    RespondBeforeQuorum,
    /// A retried linearizable read reuses its previous context.
    ReuseReadContext,
    /// A watcher misses an event.
    DropEvent,
    /// A log that ends before its marker is opened anyway.
    IgnoreMarker,
    /// The conditions of a nested transaction see the writes of the outer one.
    CompareAfterWrites,
    /// A read at an old revision returns versions that had already been replaced.
    IgnoreVersionEnd,
    /// Compaction removes versions that are still readable at the compacted revision.
    CompactNewestVersion,
    /// A lease is expired although the leader that decided it has been replaced.
    AcceptStaleExpiry,
    /// A put without a lease keeps the key attached to its previous lease.
    KeepLeaseOnPut,
    /// A retried request is executed again.
    ExecuteRetries,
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
    /// Raft messages are processed without validation.
    SkipMessageValidation,
    /// Raft persists its term without its vote.
    ForgetVote,
    /// A joining node trusts any root that it is shown.
    AcceptAnyRoot,
    /// A listener accepts every role for every protocol.
    SkipRoleCheck,
    /// A connecting node does not check that the intended member answers.
    SkipNodeCheck,
    /// The sender of a frame is taken from the frame itself.
    TrustFrameSender,
    /// The receiver of a snapshot does not verify checksums.
    SkipChunkChecksum,
    /// Frames of an older connection are delivered after those of a newer one.
    DeliverStaleFrames,
    /// A watcher continues with the cached events although its next event has been evicted.
    SkipEvictedEvents,
    /// A progress notification is sent to a watcher that has not received all events.
    ReportProgressEarly,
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
    /// After the revision is raised, older revisions remain readable.
    KeepHistoryOnRaise,
    /// The etcd API accepts any certificate that one of the cluster's roots issued.
    SkipClientCertificateCheck,
    /// A certificate of the client CA can stand for a node of the cluster.
    TrustClientCaForNodes,
    /// Permissions are not checked in nested transactions.
    SkipNestedAuth,
    /// Permissions are checked when a request is received, but not when it is applied.
    SkipAuthOnApply,
    /// Attaching a key to a lease does not require permissions on the lease's other keys.
    SkipLeaseAuth,
    /// Every client can administer the cluster while authentication is disabled.
    AdministerAsClient,
    /// A certificate of a deleted user acts as the next user with the same name.
    ActAsNamesake,
    /// A certificate of the client CA with the name of an administrator acts as that one.
    AdministerByCommonName,
    /// Every user can renew every lease.
    RenewAnyLease,
    /// Puts are accepted while the `NOSPACE` alarm is active.
    IgnoreNoSpace,
    /// In a stream with several watchers, only one at a time is notified.
    LoseWakeups,
    /// Compaction removes the values of versions that are still readable.
    CollectLiveValue,
    /// A cached count treats every put as a new key.
    CountOverwrites,
    /// A member's checksum includes versions that other members have already removed.
    HashRemovedVersions,
    /// A CA rotation settles although it must still wait for a node.
    SettleEarly,
    /// The old root stays trusted after a CA rotation.
    KeepOldRoot,
    /// An unknown node is accepted unless it was explicitly revoked.
    AdmitUnknown,
    /// The certificate of a removed node is accepted.
    AdmitRemoved,
    /// A client continues to use its previous certificate.
    KeepOldCredentials,
    /// A watch that is resumed on another member starts at the last event that was already
    /// delivered.
    RepeatLastEvent,
    /// Any certificate in a node's name can be renewed, regardless of its key.
    RenewAnyKey,
    /// Credential files are replaced one at a time.
    ReplaceInPlace,
    /// A certificate overwrites a newer one that another process obtained.
    OverwriteNewerCertificate,
    /// A data key seals secrets before a quorum has it on disk.
    SealWithUnsavedKey,
    /// A data key is dropped while secrets are still sealed with it.
    DropUsedKey,
    /// A password hash is written to the log without being sealed.
    LogUnsealedSecret,
    /// Removing a node deletes its record without revoking its certificate.
    ForgetRevocation,
    /// The removal of a node is not flushed to disk immediately.
    SkipRevocationFlush,
    /// A worker receives the same error details as other clients.
    LeakErrorsToWorkers,
    /// Whether a node is still accepted is checked when its command is received, but not when it is
    /// applied.
    SkipNodeCheckOnApply,
    /// A rotated join token keeps its secret.
    KeepOldSecret,
    /// The use of a join token is not counted.
    IgnoreTokenUse,
    /// A node that was excluded by a CA rotation can return with any join token.
    SkipReadmission,
    /// A node can be readmitted with its old certificate alone, without proof of its key.
    SkipProof,
    /// The output of an external signer is not checked.
    TrustSignerBlindly,
    /// A custom root may be signed with SHA-1.
    AcceptWeakRoot,
    /// A cross-signed certificate may be valid for longer than the revoked key is remembered.
    AcceptLongCrossCertificate,
    /// A verification of a node's previous certificate counts for its newest one.
    KeepVerified,
    /// The key of an introduced root can still lead to the active root after the rotation was
    /// aborted.
    ForgetRevokedKey,
    /// An introduced root is not cross-signed by the active one.
    SkipCrossSigning,
    /// A rotation that was requested before another one settled is started afterwards.
    StartOutdatedRotation,
    /// The verification of any certificate with the same root as the newest one counts for the
    /// newest one.
    VerifyByRoot,
    /// Compaction removes versions that only a rollback point keeps.
    CompactIgnoresPoints,
    /// The versions that only a removed rollback point kept are never removed.
    KeepGarbage,
    /// A rollback point does not keep the versions created at its own revision.
    PinOffByOne,
    /// A rollback keeps keys that were created after the point.
    KeepCreatedSince,
    /// A rollback attaches keys to leases that have expired.
    RestoreEndedLease,
    /// The record of a revision lacks a delete.
    LoseDelete,
    /// Reads see the completed part of a rollback that is in progress.
    ReadHalfRollback,
    /// A rollback of some keys requires only read permission.
    RollbackByReader,
    /// Users on the same node get the name of the first one in their log entry.
    ConfuseAuthors,
    /// Compaction removes the authors that rollback points should keep.
    CompactKeptAuthors,
    /// An undo overwrites later changes without being asked to.
    UndoIgnoresConflicts,
    /// An undo needs only permission to read.
    UndoByReader,
    /// An undo attaches a key to a lease that its caller could not use.
    UndoAttachesToAnyLease,
    /// A rollback that was interrupted starts counting its records from 0 again.
    RecountRollback,
    /// When a rollback point is removed, its changed keys are not moved to the previous point.
    DropSegment,
    /// A watcher that received one part of a revision does not receive the rest.
    DropParts,
    /// Confidential CA data is returned to any certificate of a node.
    SkipRequesterKeyCheck,
    /// Deleted keys still count towards the quota.
    QuotaCountsDeletes,
    /// The quota is checked when a request is received, but not when it is applied.
    SkipQuotaOnApply,
    /// A rollback that was interrupted forgets how it had changed the size of the live keys.
    QuotaForgetsSteps,
    /// The low-disk alarm of a member has no effect.
    IgnoreDiskLow,
    /// Information from other members about an unknown member is ignored.
    IgnoreMemberLookup,
    /// A request is sent to a removed member although another one now has its address.
    ContactRemovedMember,
    /// A new epoch keeps the members of the previous one.
    RecoverKeepsOldMembers,
    /// A new epoch continues with the next revision, which the previous one may already have used.
    RecoverReusesRevisions,
    /// Blocks of the state are read without verifying their checksums.
    SkipBlockChecksums,
    /// A state that is known to be damaged is still read.
    ServeDamaged,
    /// A cached record is never updated.
    ServeStaleRecords,
    /// A removed key can be read until its removal is flushed.
    ReadRemovedKeys,
    /// The receiver's claim of how much of a snapshot file it already has is not verified.
    ResumeWithoutCheck,
    /// A received file is accepted without comparing its checksum with the sender's.
    InstallUnverified,
    /// A restored cluster accepts nodes that the backup had revoked.
    RestoreForgetsRevocations,
    /// A restored cluster continues at the revision of the backup.
    RestoreKeepsRevision,
    /// A restored cluster accepts members of the original cluster.
    AdmitFormerManager,
    /// The observed state of a task moves backwards.
    StatusGoesBack,
    /// A task that is assigned to a node is assigned to another one.
    ReassignTask,
    /// An update keeps the object's previous index entries.
    KeepStaleIndex,
    /// An update or delete ignores the given version.
    IgnoreVersion,
    /// The changes of a replaced leader are executed.
    IgnoreFence,
    /// A change of tasks and state is committed even if the data it is based on has changed.
    SkipConflictCheck,
    /// External clients can write raw keys of tasks and state.
    OpenReservedPrefix,
    /// A worker is not notified of the last of several changes.
    SessionSkipsChange,
    /// A worker receives tasks of nodes with a similar ID.
    SessionLeaksOthers,
    /// A worker's session token is valid for any node.
    ResumeTrustsAnyToken,
    /// Sessions whose reports share a transaction receive each other's responses.
    MixReportResponses,
    /// A manager's background tasks continue after their member has lost leadership.
    LeaderTaskOutlivesTerm,
    /// The leader never resolves an alert.
    AlertNeverEnds,
    /// A key that changes while it is being processed is not processed again.
    QueueDropsChange,
    /// A member starts with a directory that is older than its last known run.
    IgnoreRun,
    /// A member starts although its directory lacks votes or entries that other members have seen.
    IgnoreMissingPromise,
    /// Compaction removes changes that a feed has not acknowledged.
    CompactIgnoresFeeds,
    /// The reader of a removed feed moves the position of a new feed with the same name.
    AcknowledgeReplacedFeed,
    /// A user can move the position of the feeds of others.
    AcknowledgeAnyFeed,
    /// A read replica becomes a voter when it has caught up.
    PromoteReplica,
    /// A replica passes on the entries that it has at the positions of an append, whatever their term.
    RelayOtherEntries,
    /// A member that may vote accepts appends from others than the leader.
    VoterAcceptsRelayed,
    /// A spare that does not respond, or that is behind, gets a vote.
    PromoteAbsentSpare,
    /// A spare becomes an additional voter while the voter that it replaces still counts.
    PromoteBeforeDemote,
    /// A leader sends an append whose entries do not follow its index. A witness would then store wrong entries.
    SendMisplacedEntries,
    /// A witness receives puts.
    WitnessGetsValues,
    /// A witness starts elections.
    WitnessCampaigns,
    /// A witness votes for a member whose log is older than its own.
    WitnessVotesForAnyLog,
    /// A witness receives entries before the leader has them on its disk.
    WitnessAheadOfLeader,
    /// A witness receives entries before the voters that are in sync.
    WitnessAheadOfVoters,
    /// A witness receives entries that only a leader has whose removal is about to be committed.
    WitnessFollowsLeavingLeader,
    /// The last voter with data can be removed if a witness remains.
    LeaveWitnessAlone,
    /// A key that is written while its prefix is being counted is counted again.
    CountKeysTwice,
    /// The limits of a prefix are only checked before a write is proposed.
    SkipTenantLimitsOnApply,
    /// An archiver resumes one revision too late.
    ArchiveSkipsRevision,
    /// An archive file gets its final name before it is complete.
    ArchiveRenamesEarly,
    /// An archiver that was dropped still writes the file that it had prepared.
    ArchiveWritesAfterStop,
    /// Archivers give the same name to objects with the same revisions.
    ArchiversShareNames,
    /// A backup without a key is written to object storage.
    UploadUnencrypted,
    /// Archive files before the newest full backup are removed although they are still within the
    /// retention period.
    ArchiveForgetsChain,
    /// A received snapshot replaces the state although the sender's files were damaged.
    InstallDamaged,
    /// The remaining time of leases and requests depends on a clock that can be set.
    UseAdjustableClock,
    /// A leader proposes a request that its sender has cancelled.
    ProposeCancelledRequest,
    /// A watch of tasks does not report their status.
    WatchOmitsStatus,
    /// The cluster version is raised once most members support it.
    RaiseClusterVersionEarly,
    /// A member sends a command that only its own build supports.
    SendUnsupportedCommand,
    /// A membership change takes effect before its commit is persisted.
    UseUncommittedMembership,
    /// A member that hears that the leader's process has ended starts an election without asking
    /// whether others can still reach the leader.
    SkipLeaderProbeConfirmation,
    /// A leader delays notifying the other members of a commit that one of their clients waits for.
    DelayCommitNotification,
    /// A newer build applies entries by its own supported version instead of the cluster version.
    ApplyUnsupportedVersion,
    /// A member checks the ranges in a transaction only if one of its clients waits for the result.
    CheckOnlyNeededReads,
    /// After a rotation because of a stolen key, certificates that it has signed are still
    /// accepted.
    AcceptStolenRoot,
    /// A certificate is accepted with any key, not only with the one in its node's record.
    AdmitAnyKey,
    /// A replaced certificate is accepted until it expires.
    KeepReplacedKey,
    /// A member keeps a certificate that is not valid yet.
    KeepFutureCertificate,
    /// Workers see the host names of members in certificates.
    ShowHostNames,
    /// A node with a cluster token trusts a server that does not know the token.
    TrustUnprovenServer,
    /// The first member of a list creates a cluster although others may have data.
    CreateWithoutOthers,
    /// A new cluster accepts changes before enough members vote.
    AcceptChangesEarly,
}

#[cfg(feature = "sim")]
thread_local! {
    /// Thread-local, because the simulator runs in one thread and parallel tests must not affect
    /// each other.
    static ACTIVE: AtomicU8 = const { AtomicU8::new(0) };
}

/// Enables `mutation` on this thread while `run` is executed.
#[cfg(feature = "sim")]
pub fn with<R>(mutation: Option<Mutation>, run: impl FnOnce() -> R) -> R {
    struct Reset(u8);
    impl Drop for Reset {
        fn drop(&mut self) {
            ACTIVE.with(|active| active.store(self.0, Ordering::Relaxed));
        }
    }
    let before =
        ACTIVE.with(|active| active.swap(mutation.map_or(0, |mutation| mutation as u8), Ordering::Relaxed));
    let _reset = Reset(before);
    run()
}

/// Whether `mutation` is enabled on this thread.
#[cfg(feature = "sim")]
pub fn active(mutation: Mutation) -> bool {
    ACTIVE.with(|active| active.load(Ordering::Relaxed) == mutation as u8)
}

/// Always `false` without the feature `sim`.
#[cfg(not(feature = "sim"))]
#[inline(always)]
pub const fn active(_: Mutation) -> bool {
    false
}

/// Whether the given mutation is enabled.
#[macro_export]
#[doc(hidden)]
macro_rules! mutation {
    ($mutation:ident) => {
        $crate::mutation::active($crate::mutation::Mutation::$mutation)
    };
}
