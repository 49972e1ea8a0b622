//! The mutations that a simulated cluster can detect.
//!
//! Unit tests detect the others. Those concern certificates, sockets, or messages that no member of
//! this version sends. Some are also hidden by the rest of the code: `SkipChainCheck` needs a
//! leftover record exactly where the chain ends.

use crate::mutation::Mutation;

/// Mutations that must be detected within 2,000 seeds.
pub const FOUND_BY_SIMULATION: &[Mutation] = &[
    Mutation::SkipFsync,
    Mutation::RespondBeforeQuorum,
    Mutation::ReuseReadContext,
    Mutation::DropEvent,
    Mutation::IgnoreMarker,
    Mutation::CompareAfterWrites,
    Mutation::IgnoreVersionEnd,
    Mutation::CompactNewestVersion,
    Mutation::KeepLeaseOnPut,
    Mutation::ExecuteRetries,
    Mutation::MarkerBeforeLog,
    Mutation::SkipSeals,
    Mutation::ReuseUnstampedFile,
    Mutation::SkipDirectorySync,
    Mutation::ReuseFileEarly,
    Mutation::RetrySync,
    Mutation::SendBeforeDurable,
    Mutation::ForgetVote,
    Mutation::SkipEvictedEvents,
    Mutation::ReportProgressEarly,
    Mutation::ReadBeforeApplied,
    Mutation::SkipReadConfirmation,
    Mutation::SkipRenewalConfirmation,
    Mutation::RetryTooEarly,
    Mutation::UnknownAsNotDone,
    Mutation::TruncateBeforeInstall,
    Mutation::TruncateUnflushed,
    Mutation::ExpireLeasesImmediately,
    Mutation::SettleEarly,
    Mutation::KeepOldRoot,
    Mutation::KeepVerified,
    Mutation::ForgetRevokedKey,
    Mutation::SkipCrossSigning,
    Mutation::StartOutdatedRotation,
    Mutation::VerifyByRoot,
    Mutation::CompactIgnoresPoints,
    Mutation::PinOffByOne,
    Mutation::KeepCreatedSince,
    Mutation::RestoreEndedLease,
    Mutation::LoseDelete,
    Mutation::ReadHalfRollback,
    Mutation::RecountRollback,
    Mutation::DropSegment,
    Mutation::DropParts,
    Mutation::IgnoreMissingPromise,
    Mutation::QuotaCountsDeletes,
    Mutation::SkipQuotaOnApply,
    Mutation::QuotaForgetsSteps,
    Mutation::IgnoreDiskLow,
    Mutation::SkipBlockChecksums,
    Mutation::ServeDamaged,
    Mutation::RestoreForgetsRevocations,
    Mutation::RestoreKeepsRevision,
    Mutation::RecoverKeepsOldMembers,
    Mutation::RecoverReusesRevisions,
    Mutation::UseAdjustableClock,
    Mutation::RaiseClusterVersionEarly,
    Mutation::SendUnsupportedCommand,
    Mutation::ApplyUnsupportedVersion,
    Mutation::SkipNestedAuth,
    Mutation::SkipAuthOnApply,
    Mutation::SkipLeaseAuth,
    Mutation::RollbackByReader,
    Mutation::UndoIgnoresConflicts,
    Mutation::PromoteReplica,
    Mutation::PromoteBeforeDemote,
    Mutation::WitnessGetsValues,
    Mutation::WitnessCampaigns,
    Mutation::WitnessVotesForAnyLog,
    Mutation::LeaveWitnessAlone,
    Mutation::WitnessAheadOfLeader,
    Mutation::WitnessAheadOfVoters,
    Mutation::CountKeysTwice,
    Mutation::SkipTenantLimitsOnApply,
];

/// Whether the mutation concerns CA rotations. Runs that concentrate on rotations detect it sooner.
pub fn is_about_rotations(mutation: Mutation) -> bool {
    matches!(
        mutation,
        Mutation::SettleEarly
            | Mutation::KeepOldRoot
            | Mutation::KeepVerified
            | Mutation::ForgetRevokedKey
            | Mutation::SkipCrossSigning
            | Mutation::StartOutdatedRotation
            | Mutation::VerifyByRoot
    )
}

/// Finds one of the mutations above by name.
pub fn mutation_named(name: &str) -> Option<Mutation> {
    FOUND_BY_SIMULATION.iter().copied().find(|mutation| format!("{mutation:?}") == name)
}
