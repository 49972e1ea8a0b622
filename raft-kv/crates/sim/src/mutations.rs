//! The mutations that prove that the simulator's checks can fail, roughly one per check.
//!
//! The code that verifies certificates, tokens and permissions has no mutations. Forged histories
//! prove those checks instead.

use crate::mutation::{self, Mutation};

/// Mutations that must be detected within 2,000 seeds.
pub const FOUND_BY_SIMULATION: &[Mutation] = &[
    mutation::SkipFsync,
    mutation::DropEvent,
    mutation::IgnoreMarker,
    mutation::IgnoreVersionEnd,
    mutation::SendBeforeDurable,
    mutation::ForgetVote,
    mutation::ReadBeforeApplied,
    mutation::UnknownAsNotDone,
    mutation::ExpireLeasesImmediately,
    mutation::RenewAfterApply,
    mutation::StalledLeaderStays,
    mutation::KeepCreatedSince,
    mutation::RollBackLeasedKeys,
    mutation::WriteDuringRollback,
    mutation::SkipQuotaOnApply,
    mutation::RecoverReusesRevisions,
    mutation::UseAdjustableClock,
    mutation::RaiseClusterVersionEarly,
    mutation::ApplyUnsupportedVersion,
    mutation::UndoIgnoresConflicts,
    mutation::PromoteReplica,
    mutation::RollBackObservedState,
    mutation::RollBackControlState,
    mutation::RestoreKeepsFences,
    mutation::MonitorSkipsEndedSessions,
    mutation::ArchiveOmitsSecurity,
    mutation::RestoreUndoesRevocations,
];

/// Whether only runs with [all features together](crate::RunOptions::together) detect the mutation.
pub fn needs_all_features(mutation: Mutation) -> bool {
    matches!(
        mutation,
        mutation::RollBackObservedState
            | mutation::RollBackControlState
            | mutation::RestoreKeepsFences
            | mutation::MonitorSkipsEndedSessions
            | mutation::ArchiveOmitsSecurity
            | mutation::RestoreUndoesRevocations
    )
}

/// Finds one of the mutations above by name.
pub fn mutation_named(name: &str) -> Option<Mutation> {
    FOUND_BY_SIMULATION.iter().copied().find(|mutation| format!("{mutation:?}") == name)
}
