//! The leader's checks of the other members and of the cluster's data.

use std::collections::BTreeMap;
use std::time::{Duration, SystemTime};

use raft_kv_formats::info::{Follower, Info};
use raft_kv_types::{AlertKind, BackupStatus, Member, NodeId, Usage};

use crate::member::health::alert_list::Finding;

/// A member that is this many entries behind is reported as lagging.
const MEMBER_LAG_ENTRIES: u64 = 10_000;

/// Checks the leader's own report.
pub(super) fn all(
    info: &Info,
    members: &[Member],
    now: SystemTime,
) -> [(AlertKind, Vec<Finding>); 6] {
    let about_followers = |problem: fn(&Follower) -> Option<String>| {
        let finding = |follower: &Follower| {
            let problem = problem(follower)?;
            let record = &members.iter().find(|member| member.record.id == follower.member)?.record;
            // A member has no name until it has been started.
            let name = if record.is_announced() { &record.addr } else { &record.name };
            Some(Finding::new(record.id, format!("member {name} {problem}")))
        };
        info.followers.iter().filter_map(finding).collect()
    };
    let about_cluster = |text: Option<String>| Vec::from_iter(text.map(Finding::about_cluster));

    let blocking_job = info.job.as_ref().filter(|job| job.blocks_writes);
    let blocked = blocking_job.map(|job| format!("all writes wait while the cluster is {job}"));
    [
        (AlertKind::MemberDown, about_followers(silence)),
        (AlertKind::MemberLagging, about_followers(lag)),
        (AlertKind::WritesRefused, about_cluster(info.write_refusal.clone())),
        (AlertKind::WritesBlocked, about_cluster(blocked)),
        (AlertKind::QuotaNearlyReached, about_cluster(high_usage(info.usage))),
        (AlertKind::BackupOverdue, about_cluster(overdue_backup(&info.backups, now))),
    ]
}

/// Explains why the leadership has moved away from the members that have had these `stalls`.
pub(super) fn blocked_runtimes(
    stalls: &BTreeMap<NodeId, Duration>,
    members: &[Member],
) -> Vec<Finding> {
    let finding = |Member { record, .. }: &Member| {
        let text = format!(
            "member {} gave up the leadership, because its Tokio runtime was blocked for {} s; \
             look for blocking calls in the manager's async code, and check the CPU load",
            record.name,
            stalls.get(&record.id)?.as_secs().max(1)
        );
        Some(Finding::new(record.id, text))
    };
    members.iter().filter_map(finding).collect()
}

/// Describes a follower that has not responded recently. Raft periodically forgets which followers
/// have responded, so only the alert's waiting time shows that a follower is really down.
fn silence(follower: &Follower) -> Option<String> {
    let text = "does not respond to the leader; start it, or check its disk and its network";
    (!follower.active).then(|| text.to_owned())
}

/// Describes the lag of a follower, if it needs an operator's attention.
fn lag(follower: &Follower) -> Option<String> {
    match follower.problem {
        Some(problem) => Some(format!("cannot catch up: {problem}")),
        None if follower.lag > MEMBER_LAG_ENTRIES => {
            Some(format!("is {} entries behind", follower.lag))
        }
        None => None,
    }
}

/// Describes the usage if it exceeds 80% of the quota.
fn high_usage(usage: Usage) -> Option<String> {
    let quota = usage.quota.filter(|quota| usage.bytes > quota / 5 * 4)?;
    Some(format!(
        "the keys and values take up {} of the {quota} bytes that the quota allows; delete keys, \
         or raise the quota with `raft-kv quota set`",
        usage.bytes
    ))
}

/// Describes an archiver that has not reported in time.
fn overdue_backup(backups: &BackupStatus, now: SystemTime) -> Option<String> {
    backups.is_overdue(now).then(|| match &backups.problem {
        Some(problem) => format!(
            "the archiver is failing: {problem}. If you no longer use an archiver, run `raft-kv \
             backup retire-archiver`"
        ),
        None => "the archiver has stopped or fallen behind, so changes are not being backed up; \
                 check its log, or run `raft-kv backup retire-archiver` if you no longer use one"
            .to_owned(),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn alert_for_the_quota_begins_at_80_percent() {
        let is_high = |bytes, quota| high_usage(Usage { bytes, keys: 1, quota }).is_some();
        assert!(!is_high(800, Some(1000)));
        assert!(is_high(801, Some(1000)));
        assert!(!is_high(u64::MAX, None));
    }
}
