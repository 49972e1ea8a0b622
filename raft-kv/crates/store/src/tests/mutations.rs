//! Mutations: the comparison with the reference model must detect each of them.

use super::{alarms, epoch, nodes, points, quota, random, restore, rotation, sealing, tokens, trust, users};
use crate::mutation::{self, Mutation, with};

/// Checks that `test` panics with the mutation.
#[track_caller]
pub fn check(bug: Mutation, test: fn()) {
    assert!(with(Some(bug), || std::panic::catch_unwind(test)).is_err(), "{bug:?} was not found");
}

#[test]
fn each_mutation_is_detected() {
    let bugs = [
        mutation::CompareAfterWrites,
        mutation::CheckOnlyNeededReads,
        mutation::IgnoreVersionEnd,
        mutation::CompactNewestVersion,
        mutation::AcceptStaleExpiry,
        mutation::KeepLeaseOnPut,
        mutation::CollectLiveValue,
    ];
    for bug in bugs {
        let found = with(Some(bug), || random::run(random::CASES, 0));
        assert!(found.is_err(), "{bug:?} was not found");
    }
}

#[test]
fn each_mutation_of_permissions_and_alarms_is_detected() {
    for bug in [
        mutation::SkipNestedAuth,
        mutation::SkipAuthOnApply,
        mutation::SkipLeaseAuth,
        mutation::RenewAnyLease,
    ] {
        check(bug, || (0..users::SEEDS).for_each(users::run));
    }
    check(mutation::RollbackByReader, users::a_rollback_requires_read_and_write_permission);
    check(mutation::AdministerAsClient, users::clients_are_no_administrators);
    check(mutation::ActAsNamesake, users::a_certificate_acts_only_as_its_own_user);
    check(mutation::KeepEtcdRights, users::the_rights_of_etcd_end_when_authentication_is_enabled);
    check(mutation::AdministerByCommonName, users::a_certificate_of_the_client_ca_never_administers);
    check(mutation::IgnoreNoSpace, alarms::low_space_rejects_writes_that_need_space);
    check(mutation::IgnoreDiskLow, alarms::a_voters_low_disk_rejects_only_writes_that_need_space);
}

#[test]
fn each_mutation_of_the_quota_is_detected() {
    for bug in [mutation::QuotaCountsDeletes, mutation::SkipQuotaOnApply] {
        let found = with(Some(bug), || quota::run(quota::CASES, 0));
        assert!(found.is_err(), "{bug:?} was not found");
    }
    check(mutation::QuotaForgetsSteps, || points::run(points::CASES, 0).unwrap());
}

#[test]
fn each_mutation_of_sealing_is_detected() {
    for bug in [mutation::SealWithUnsavedKey, mutation::DropUsedKey] {
        check(bug, || (0..sealing::SEEDS).for_each(sealing::run));
    }
    check(mutation::LogUnsealedSecret, users::a_password_is_a_hash_and_a_user_without_one_stays_so);
}

#[test]
fn each_mutation_of_rotations_is_detected() {
    for bug in
        [mutation::SettleEarly, mutation::KeepOldRoot, mutation::ForgetRevokedKey, mutation::KeepVerified]
    {
        check(bug, || (0..300).for_each(rotation::run));
    }
}

#[test]
fn each_mutation_of_removals_is_detected() {
    check(mutation::ForgetRevocation, nodes::a_revocation_is_kept_until_the_certificate_ends);
    check(mutation::SkipNodeCheckOnApply, nodes::a_command_of_a_removed_node_is_rejected_when_it_is_applied);
    check(mutation::SkipRevocationFlush, nodes::a_removal_survives_a_crash_right_after_it);
}

#[test]
fn each_mutation_of_tokens_is_detected() {
    check(mutation::KeepOldSecret, tokens::a_rotated_token_has_another_secret);
    check(mutation::IgnoreTokenUse, tokens::the_uses_of_a_token_are_limited);
    check(mutation::SkipReadmission, tokens::an_excluded_node_must_be_readmitted);
}

#[test]
fn each_mutation_of_trust_is_detected() {
    check(mutation::SettleEarly, trust::random_changes_match_the_model);
    check(mutation::KeepOldRoot, trust::random_changes_match_the_model);
    check(mutation::ForgetRevokedKey, trust::random_changes_match_the_model);
    check(mutation::StartOutdatedRotation, trust::random_changes_match_the_model);
    check(mutation::KeepVerified, trust::a_node_is_verified_again_after_an_abort);
    check(mutation::AcceptStolenRoot, trust::only_a_stolen_key_excludes_nodes);
}

#[test]
fn each_mutation_of_points_is_detected() {
    let bugs = [
        mutation::CompactIgnoresPoints,
        mutation::PinOffByOne,
        mutation::KeepCreatedSince,
        mutation::RollBackLeasedKeys,
        mutation::LoseDelete,
        mutation::ReadHalfRollback,
        mutation::RecountRollback,
        mutation::DropSegment,
    ];
    for bug in bugs {
        let found = with(Some(bug), || points::run(points::CASES, 0));
        assert!(found.is_err(), "{bug:?} was not found");
    }
    check(mutation::KeepGarbage, points::a_removed_point_leaves_no_versions);
}

#[test]
fn each_mutation_of_epochs_is_detected() {
    check(mutation::RecoverKeepsOldMembers, epoch::a_new_epoch_has_one_member_and_rejects_all_others);
    check(mutation::RecoverReusesRevisions, epoch::a_new_epoch_reuses_no_revision);
    check(mutation::AcceptChangesEarly, epoch::a_new_cluster_accepts_changes_when_enough_members_vote);
}

#[test]
fn each_mutation_of_restores_is_detected() {
    check(mutation::RestoreForgetsRevocations, restore::revoked_nodes_stay_revoked);
    check(mutation::RestoreAcceptsAnyKey, restore::replaced_certificates_stay_rejected);
    check(mutation::RestoreKeepsRevision, restore::the_revision_goes_up_and_history_is_gone);
    for bug in [mutation::ArchiveOmitsSecurity, mutation::JournalHidesLoss] {
        check(bug, super::archive::a_restored_state_equals_the_original_class_by_class);
    }
    check(mutation::ReplayDropsLease, super::archive::a_key_keeps_a_lease_that_the_archive_does_not_know);
    check(mutation::RestoreUndoesRevocations, super::archive::later_revocations_are_named_and_kept);
}
