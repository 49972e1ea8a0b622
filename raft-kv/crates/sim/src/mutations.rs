//! The mutations that a simulated cluster can detect.
//!
//! Unit tests detect the others. Those concern certificates, sockets, or messages that no member of
//! this version sends. Some are also hidden by the rest of the code: `SkipChainCheck` needs a
//! leftover record exactly where the chain ends.

use crate::mutation::{self, Mutation};

/// Mutations that must be detected within 2,000 seeds.
pub const FOUND_BY_SIMULATION: &[Mutation] = &[
    mutation::SkipFsync,
    mutation::RespondBeforeQuorum,
    mutation::ReuseReadContext,
    mutation::DropEvent,
    mutation::IgnoreMarker,
    mutation::CompareAfterWrites,
    mutation::IgnoreVersionEnd,
    mutation::CompactNewestVersion,
    mutation::KeepLeaseOnPut,
    mutation::ExecuteRetries,
    mutation::MarkerBeforeLog,
    mutation::SkipSeals,
    mutation::ReuseUnstampedFile,
    mutation::SkipDirectorySync,
    mutation::ReuseFileEarly,
    mutation::RetrySync,
    mutation::SendBeforeDurable,
    mutation::ForgetVote,
    mutation::SkipEvictedEvents,
    mutation::ReportProgressEarly,
    mutation::ReadBeforeApplied,
    mutation::SkipReadConfirmation,
    mutation::SkipRenewalConfirmation,
    mutation::RetryTooEarly,
    mutation::UnknownAsNotDone,
    mutation::TruncateBeforeInstall,
    mutation::TruncateUnflushed,
    mutation::ExpireLeasesImmediately,
    mutation::RenewAfterApply,
    mutation::StalledLeaderStays,
    mutation::SettleEarly,
    mutation::KeepOldRoot,
    mutation::KeepVerified,
    mutation::ForgetRevokedKey,
    mutation::SkipCrossSigning,
    mutation::StartOutdatedRotation,
    mutation::VerifyByRoot,
    mutation::CompactIgnoresPoints,
    mutation::PinOffByOne,
    mutation::KeepCreatedSince,
    mutation::RollBackLeasedKeys,
    mutation::LoseDelete,
    mutation::ReadHalfRollback,
    mutation::RecountRollback,
    mutation::DropSegment,
    mutation::DropParts,
    mutation::IgnoreMissingPromise,
    mutation::QuotaCountsDeletes,
    mutation::SkipQuotaOnApply,
    mutation::QuotaForgetsSteps,
    mutation::IgnoreDiskLow,
    mutation::SkipBlockChecksums,
    mutation::ServeDamaged,
    mutation::RestoreForgetsRevocations,
    mutation::RestoreKeepsRevision,
    mutation::RecoverKeepsOldMembers,
    mutation::RecoverReusesRevisions,
    mutation::UseAdjustableClock,
    mutation::RaiseClusterVersionEarly,
    mutation::SendUnsupportedCommand,
    mutation::ApplyUnsupportedVersion,
    mutation::SkipNestedAuth,
    mutation::SkipAuthOnApply,
    mutation::SkipLeaseAuth,
    mutation::RollbackByReader,
    mutation::UndoIgnoresConflicts,
    mutation::PromoteReplica,
    mutation::WitnessGetsValues,
    mutation::WitnessCampaigns,
    mutation::WitnessVotesForAnyLog,
    mutation::LeaveWitnessAlone,
    mutation::WitnessAheadOfLeader,
    mutation::WitnessAheadOfVoters,
    mutation::RollBackObservedState,
    mutation::RollBackControlState,
    mutation::DeleteControlState,
    mutation::RestoreKeepsFences,
    mutation::LimitEssentialKeys,
    mutation::MonitorSkipsEndedSessions,
    mutation::ForgetRevocation,
    mutation::ArchiveOmitsSecurity,
    mutation::JournalHidesLoss,
    mutation::ReplayDropsLease,
    mutation::RestoreUndoesRevocations,
];

/// Whether the mutation concerns CA rotations. Runs that concentrate on rotations detect it sooner.
pub fn is_about_rotations(mutation: Mutation) -> bool {
    matches!(
        mutation,
        mutation::SettleEarly
            | mutation::KeepOldRoot
            | mutation::KeepVerified
            | mutation::ForgetRevokedKey
            | mutation::SkipCrossSigning
            | mutation::StartOutdatedRotation
            | mutation::VerifyByRoot
    )
}

/// Whether only runs with [all features together](crate::RunOptions::together) detect the mutation.
pub fn needs_all_features(mutation: Mutation) -> bool {
    matches!(
        mutation,
        mutation::RollBackObservedState
            | mutation::RollBackControlState
            | mutation::DeleteControlState
            | mutation::RestoreKeepsFences
            | mutation::LimitEssentialKeys
            | mutation::MonitorSkipsEndedSessions
            | mutation::ForgetRevocation
            | mutation::ArchiveOmitsSecurity
            | mutation::JournalHidesLoss
            | mutation::ReplayDropsLease
            | mutation::RestoreUndoesRevocations
    )
}

/// Finds one of the mutations above by name.
pub fn mutation_named(name: &str) -> Option<Mutation> {
    FOUND_BY_SIMULATION.iter().copied().find(|mutation| format!("{mutation:?}") == name)
}
