//! Mutations: the comparison with the reference model must detect each of them.

use super::{alarms, epoch, nodes, points, quota, random, restore, rotation, sealing, tokens, trust, users};
use crate::mutation::{self, with};

#[test]
fn each_mutation_is_detected() {
    let bugs = [
        mutation::CompareAfterWrites,
        mutation::CheckOnlyNeededReads,
        mutation::IgnoreVersionEnd,
        mutation::CompactNewestVersion,
        mutation::AcceptStaleExpiry,
        mutation::KeepLeaseOnPut,
        mutation::KeepHistoryOnRaise,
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
        let found = with(Some(bug), || std::panic::catch_unwind(|| (0..users::SEEDS).for_each(users::run)));
        assert!(found.is_err(), "{bug:?} was not found");
    }
    for (bug, run) in [
        (mutation::RollbackByReader, users::rollback_of_some_keys as fn()),
        (mutation::AdministerAsClient, users::administration),
        (mutation::ActAsNamesake, users::namesakes),
        (mutation::AdministerByCommonName, users::common_names),
    ] {
        assert!(with(Some(bug), || std::panic::catch_unwind(run)).is_err(), "{bug:?} was not found");
    }
    let found = with(Some(mutation::IgnoreNoSpace), || std::panic::catch_unwind(alarms::no_space));
    assert!(found.is_err(), "IgnoreNoSpace was not found");
    let found = with(Some(mutation::IgnoreDiskLow), || std::panic::catch_unwind(alarms::disk_low));
    assert!(found.is_err(), "IgnoreDiskLow was not found");
}

#[test]
fn each_mutation_of_the_quota_is_detected() {
    for bug in [mutation::QuotaCountsDeletes, mutation::SkipQuotaOnApply] {
        let found = with(Some(bug), || quota::run(quota::CASES, 0));
        assert!(found.is_err(), "{bug:?} was not found");
    }
    let found = with(Some(mutation::QuotaForgetsSteps), || {
        std::panic::catch_unwind(|| points::run(points::CASES, 0).unwrap())
    });
    assert!(found.is_err(), "QuotaForgetsSteps was not found");
}

#[test]
fn each_mutation_of_sealing_is_detected() {
    for bug in [mutation::SealWithUnsavedKey, mutation::DropUsedKey] {
        let found =
            with(Some(bug), || std::panic::catch_unwind(|| (0..sealing::SEEDS).for_each(sealing::run)));
        assert!(found.is_err(), "{bug:?} was not found");
    }
    let clear = || users::a_password_is_a_hash_and_a_user_without_one_stays_so();
    let found = with(Some(mutation::LogUnsealedSecret), || std::panic::catch_unwind(clear));
    assert!(found.is_err(), "LogUnsealedSecret was not found");
}

#[test]
fn each_mutation_of_rotations_is_detected() {
    for bug in
        [mutation::SettleEarly, mutation::KeepOldRoot, mutation::ForgetRevokedKey, mutation::KeepVerified]
    {
        let found = with(Some(bug), || std::panic::catch_unwind(|| (0..300).for_each(rotation::run)));
        assert!(found.is_err(), "{bug:?} was not found");
    }
}

#[test]
fn each_mutation_of_removals_is_detected() {
    for (bug, run) in [
        (mutation::ForgetRevocation, nodes::removal as fn()),
        (mutation::SkipNodeCheckOnApply, nodes::late_commands),
        (mutation::SkipRevocationFlush, nodes::removal_and_crash),
    ] {
        assert!(with(Some(bug), || std::panic::catch_unwind(run)).is_err(), "{bug:?} was not found");
    }
}

#[test]
fn each_mutation_of_tokens_is_detected() {
    for (bug, run) in [
        (mutation::KeepOldSecret, tokens::rotation as fn()),
        (mutation::IgnoreTokenUse, tokens::uses),
        (mutation::SkipReadmission, tokens::excluded),
    ] {
        assert!(with(Some(bug), || std::panic::catch_unwind(run)).is_err(), "{bug:?} was not found");
    }
}

#[test]
fn each_mutation_of_trust_is_detected() {
    for (bug, run) in [
        (mutation::SettleEarly, trust::sequences as fn()),
        (mutation::KeepOldRoot, trust::sequences),
        (mutation::ForgetRevokedKey, trust::sequences),
        (mutation::StartOutdatedRotation, trust::sequences),
        (mutation::KeepVerified, trust::after_abort),
        (mutation::AcceptStolenRoot, trust::missed_rotation),
    ] {
        assert!(with(Some(bug), || std::panic::catch_unwind(run)).is_err(), "{bug:?} was not found");
    }
}

#[test]
fn each_mutation_of_points_is_detected() {
    let bugs = [
        mutation::CompactIgnoresPoints,
        mutation::PinOffByOne,
        mutation::KeepCreatedSince,
        mutation::RestoreEndedLease,
        mutation::LoseDelete,
        mutation::ReadHalfRollback,
        mutation::RecountRollback,
        mutation::DropSegment,
    ];
    for bug in bugs {
        let found = with(Some(bug), || points::run(points::CASES, 0));
        assert!(found.is_err(), "{bug:?} was not found");
    }
    let found = with(Some(mutation::KeepGarbage), || std::panic::catch_unwind(points::removal));
    assert!(found.is_err(), "KeepGarbage was not found");
}

#[test]
fn each_mutation_of_epochs_is_detected() {
    for (bug, run) in [
        (mutation::RecoverKeepsOldMembers, epoch::members as fn()),
        (mutation::RecoverReusesRevisions, epoch::revisions),
        (mutation::AcceptChangesEarly, epoch::enough_voters),
    ] {
        assert!(with(Some(bug), || std::panic::catch_unwind(run)).is_err(), "{bug:?} was not found");
    }
}

#[test]
fn each_mutation_of_restores_is_detected() {
    for (bug, run) in [
        (mutation::RestoreForgetsRevocations, restore::accepted_nodes as fn()),
        (mutation::RestoreKeepsRevision, restore::readable_revisions),
    ] {
        let found = with(Some(bug), || std::panic::catch_unwind(run));
        assert!(found.is_err(), "{bug:?} was not found");
    }
}
