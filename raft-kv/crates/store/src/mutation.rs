//! The deliberate bugs of this crate and of those below it. A test must detect each of them.

pub use raft_kv_types::mutation::*;

raft_kv_types::mutations! {
    /// A watcher misses an event.
    DropEvent,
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
    /// A watcher continues with the cached events although its next event has been evicted.
    SkipEvictedEvents,
    /// A search of the history joins others that are ahead of it.
    JoinSearchAhead,
    /// A progress notification is sent to a watcher that has not received all events.
    ReportProgressEarly,
    /// Permissions are not checked in nested transactions.
    SkipNestedAuth,
    /// Permissions are checked when a request is received, but not when it is applied.
    SkipAuthOnApply,
    /// One request of a user can change as many keys as one of an administrator.
    SkipClientKeyLimit,
    /// Attaching a key to a lease does not require permissions on the lease's other keys.
    SkipLeaseAuth,
    /// Every client can administer the cluster while authentication is disabled.
    AdministerAsClient,
    /// A certificate of a deleted user acts as the next user with the same name.
    ActAsNamesake,
    /// A certificate of the client CA with the name of an administrator acts as that one.
    AdministerByCommonName,
    /// A client with etcd's rights keeps them after authentication is enabled.
    KeepEtcdRights,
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
    /// Whether a node is still accepted is checked when its command is received, but not when it is
    /// applied.
    SkipNodeCheckOnApply,
    /// A rotated join token keeps its secret.
    KeepOldSecret,
    /// The use of a join token is not counted.
    IgnoreTokenUse,
    /// A node that was excluded by a CA rotation can return with any join token.
    SkipReadmission,
    /// A verification of a node's previous certificate counts for its newest one.
    KeepVerified,
    /// The key of an introduced root can still lead to the active root after the rotation was
    /// aborted.
    ForgetRevokedKey,
    /// An introduced root is not cross-signed by the active one.
    SkipCrossSigning,
    /// A rotation that was requested before another one settled is started afterwards.
    StartOutdatedRotation,
    /// Compaction removes versions that only a rollback point keeps.
    CompactIgnoresPoints,
    /// The versions that only a removed rollback point kept are never removed.
    KeepGarbage,
    /// A rollback point does not keep the versions created at its own revision.
    PinOffByOne,
    /// A rollback keeps keys that were created after the point.
    KeepCreatedSince,
    /// A rollback or an undo changes keys that have or had a lease.
    RollBackLeasedKeys,
    /// A rollback or an undo changes tasks, workers and alerts.
    RollBackObservedState,
    /// A rollback or an undo changes fences and cursors.
    RollBackControlState,
    /// A delete of a range removes fences and cursors.
    DeleteControlState,
    /// A put can lower a fence.
    LowerFence,
    /// Fences stay valid after a restore or a recovery.
    RestoreKeepsFences,
    /// Writes of fences, workers, alerts and existing tasks are rejected while space is lacking.
    LimitEssentialKeys,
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
    /// A rollback point keeps a record of each key that was created and deleted after it.
    KeepDeadKeys,
    /// An undo overwrites later changes without being asked to.
    UndoIgnoresConflicts,
    /// An undo needs only permission to read.
    UndoByReader,
    /// A rollback that was interrupted starts counting its records from 0 again.
    RecountRollback,
    /// When a rollback point is removed, its changed keys are not moved to the previous point.
    DropSegment,
    /// A watcher that received one part of a revision does not receive the rest.
    DropParts,
    /// Deleted keys still count towards the quota.
    QuotaCountsDeletes,
    /// The quota is checked when a request is received, but not when it is applied.
    SkipQuotaOnApply,
    /// A rollback that was interrupted forgets how it had changed the size of the live keys.
    QuotaForgetsSteps,
    /// The low-disk alarm of a member has no effect.
    IgnoreDiskLow,
    /// A new epoch keeps the members of the previous one.
    RecoverKeepsOldMembers,
    /// A new epoch continues with the next revision, which the previous one may already have used.
    RecoverReusesRevisions,
    /// Blocks of the state are read without verifying their checksums.
    SkipBlockChecksums,
    /// A state that is known to be damaged is still read.
    ServeDamaged,
    /// A restored cluster accepts nodes that the backup had revoked.
    RestoreForgetsRevocations,
    /// A restored cluster continues at the revision of the backup.
    RestoreKeepsRevision,
    /// Roots, nodes, tokens and users are not archived.
    ArchiveOmitsSecurity,
    /// An archiver gets only the changes that a member still knows, although it needs earlier ones.
    JournalHidesLoss,
    /// An archived key is restored without its lease if the archive does not know that.
    ReplayDropsLease,
    /// A restore to an earlier time undoes the revocations that it reports as kept.
    RestoreUndoesRevocations,
    /// The history grows beyond the limit on its size.
    IgnoreHistorySize,
    /// The history ages by the time that a former leader reports.
    CountTimeTwice,
    /// A witness receives puts.
    WitnessGetsValues,
    /// The cluster version is raised once most members support it.
    RaiseClusterVersionEarly,
    /// A member sends a command that only its own build supports.
    SendUnsupportedCommand,
    /// A newer build applies entries by its own supported version instead of the cluster version.
    ApplyUnsupportedVersion,
    /// A member checks the ranges in a transaction only if one of its clients waits for the result.
    CheckOnlyNeededReads,
    /// After a rotation because of a stolen key, certificates that it has signed are still
    /// accepted.
    AcceptStolenRoot,
    /// Nodes and tokens can be added while a stolen root is still trusted.
    AddNodesAfterTheft,
    /// A rotation because of a stolen key may exclude the only member that is as far as the witness.
    CountWitnessAfterTheft,
    /// A purge keeps the nodes that have joined since the theft.
    PurgeKeepsNewNodes,
    /// A purge keeps a node whose key a stolen member has replaced.
    PurgeTrustsRenewals,
    /// A purge keeps the join tokens.
    PurgeKeepsTokens,
    /// A purge keeps the key that signs users' tokens.
    PurgeKeepsLogins,
    /// A new secret is sealed with a data key that a thief has.
    SealWithStolenKey,
    /// A change of trust is applied although its proposer was removed.
    ObeyRemovedMember,
    /// A new cluster accepts changes before enough members vote.
    AcceptChangesEarly,
}
