//! The deliberate bugs of this crate and of its dependencies. Each one proves that a checker can
//! fail.

pub use raft_kv_types::mutation::*;

raft_kv_types::mutations! {
    /// A watcher misses an event.
    DropEvent,
    /// A read at an old revision returns versions that had already been replaced.
    IgnoreVersionEnd,
    /// A rollback keeps keys that were created after the point.
    KeepCreatedSince,
    /// A rollback or an undo changes keys that have or had a lease.
    RollBackLeasedKeys,
    /// A rollback or an undo changes tasks, workers and alerts.
    RollBackObservedState,
    /// A rollback or an undo changes fences.
    RollBackControlState,
    /// A write does not wait for a running rollback that covers its key.
    WriteDuringRollback,
    /// Fences stay valid after a restore or a recovery.
    RestoreKeepsFences,
    /// An undo overwrites later changes without being asked to.
    UndoIgnoresConflicts,
    /// The quota is checked when a request is received, but not when it is applied.
    SkipQuotaOnApply,
    /// A new epoch continues with the next revision, which the previous one may already have used.
    RecoverReusesRevisions,
    /// Roots, nodes, tokens and users are not archived.
    ArchiveOmitsSecurity,
    /// A restore to an earlier time undoes the revocations that it reports as kept.
    RestoreUndoesRevocations,
    /// The cluster version is raised once most members support it.
    RaiseClusterVersionEarly,
    /// A newer build applies entries by its own supported version instead of the cluster version.
    ApplyUnsupportedVersion,
}
