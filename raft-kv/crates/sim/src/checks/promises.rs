//! Checks durability: a member that restarts still has everything that was on its disk before. If
//! anything is missing without a disk fault, the log has a bug.

use raft_kv_types::NodeId;

use super::{CheckResult, violation};
use crate::{Promise, StopReason};

/// Checks that a restarted member still has what it had promised.
pub fn kept(host: usize, promised: Promise, has: Promise) -> CheckResult {
    if has < promised {
        return violation(
            "acknowledged entries survive restarts",
            format!("m{host} had {promised:?} on disk when it stopped, but starts with {has:?}"),
        );
    }
    Ok(())
}

/// Returns the violation for a member that runs on an old copy of its disk, and has sent a vote or
/// an acknowledgment.
pub fn old(id: NodeId) -> CheckResult {
    violation(
        "a member with an old copy of its disk acknowledges nothing",
        format!(
            "{id} voted or acknowledged entries, although other members had seen later \
             acknowledgments"
        ),
    )
}

/// Checks the reason why a process exited. `disk_damaged` says whether a fault damaged its disk.
pub fn ended(host: usize, why: &StopReason, disk_damaged: bool) -> CheckResult {
    match why {
        StopReason::Storage(failed) if !disk_damaged => {
            violation("healthy disks work", format!("m{host} stopped on a healthy disk: {failed}"))
        }
        StopReason::Behind if !disk_damaged => violation(
            "acknowledged entries survive restarts",
            format!("m{host} lost a part of its log on a healthy disk"),
        ),
        StopReason::Older(older) if !disk_damaged => violation(
            "only old copies of a disk are rejected",
            format!("m{host} was rejected: {older}"),
        ),
        _ => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use raft_kv_types::error::StorageFailure;
    use raft_kv_types::ext::StorageFailureExt;

    use super::*;

    #[test]
    fn member_keeps_acknowledged_entries() {
        let at = |term, index| Promise { term, index };
        assert!(kept(0, at(2, 9), at(2, 9)).is_ok());
        assert!(kept(0, at(2, 9), at(3, 5)).is_ok(), "a later leader replaced the tail");
        assert!(kept(0, at(2, 9), at(2, 8)).is_err());
        assert!(kept(0, at(3, 5), at(2, 9)).is_err());
    }

    #[test]
    fn only_a_damaged_disk_excuses_a_loss() {
        let failed = StopReason::Storage(StorageFailure::damaged("log", "odd"));
        assert!(ended(0, &failed, true).is_ok() && ended(0, &StopReason::Behind, true).is_ok());
        assert!(ended(0, &failed, false).is_err() && ended(0, &StopReason::Behind, false).is_err());
        assert!(
            ended(0, &StopReason::Crashed, false).is_ok()
                && ended(0, &StopReason::Clean, false).is_ok()
        );
    }
}
