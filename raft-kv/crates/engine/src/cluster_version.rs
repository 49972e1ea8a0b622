//! Tracks which cluster versions the members support.
//!
//! A report is valid for a few seconds, and only for the incarnation that made it. The cluster
//! version is therefore not raised while a member is down, or has joined but not yet reported.

use std::collections::BTreeMap;
use std::time::Duration;

use raft_kv_store::cluster_version;
use raft_kv_types::{ClusterVersion, Incarnation, NodeId};

use crate::{limits, mutation};

/// How long a report is valid.
const REPORT_LIFETIME: Duration = limits::TICK.saturating_mul(50);

/// A member's report of the highest version that it supports.
pub(crate) struct VersionReport {
    pub(crate) incarnation: Incarnation,
    pub(crate) version: ClusterVersion,
    pub(crate) received: Duration,
}

/// The versions that the members support, as far as this member knows.
pub(crate) struct SupportedVersions {
    /// The highest version that this build supports.
    pub(crate) own: ClusterVersion,
    /// The cluster version, as applied here.
    pub(crate) cluster: ClusterVersion,
    /// The last report of each other member.
    pub(crate) reports: BTreeMap<NodeId, VersionReport>,
    /// When this member last reported its version or proposed a new cluster version.
    pub(crate) last: Option<Duration>,
    pub(crate) due: bool,
}

impl SupportedVersions {
    pub(crate) fn new(cluster: ClusterVersion) -> Self {
        Self {
            own: cluster_version::supported(),
            cluster,
            reports: BTreeMap::new(),
            last: None,
            due: false,
        }
    }

    /// Returns the highest version that all `members` support, and the incarnations that reported
    /// it. Returns `None` if a report is missing, or if that version is no higher than the
    /// cluster's.
    pub(crate) fn common(
        &mut self,
        now: Duration,
        (me, own_incarnation): (NodeId, Incarnation),
        members: impl Iterator<Item = (NodeId, Incarnation)>,
    ) -> Option<(ClusterVersion, Vec<(NodeId, Incarnation)>)> {
        self.reports.retain(|_, report| now.saturating_sub(report.received) < REPORT_LIFETIME);

        let mut lowest = self.own;
        let mut counted = vec![(me, own_incarnation)];
        for (id, newest) in members.filter(|(id, _)| *id != me) {
            match self.reports.get(&id).filter(|report| report.incarnation.number >= newest.number)
            {
                Some(report) => {
                    lowest = lowest.min(report.version);
                    counted.push((id, report.incarnation));
                }
                None if mutation!(RaiseClusterVersionEarly) => {}
                None => return None,
            }
        }

        (lowest > self.cluster).then_some((lowest, counted))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const ME: (NodeId, Incarnation) = (NodeId(1), Incarnation { number: 4, boot: 40 });

    fn incarnation(number: u64) -> Incarnation {
        Incarnation { number, boot: number * 10 }
    }

    /// Checks which version the leader chooses. `reports` are the reports of members 2 and 3:
    /// member, incarnation, version, and age in milliseconds.
    fn check(
        reports: &[(u64, u64, ClusterVersion, u64)],
        newest: [u64; 2],
        expect: Option<ClusterVersion>,
    ) {
        let now = Duration::from_secs(60);
        let mut supported_versions = SupportedVersions { own: 8, ..SupportedVersions::new(6) };
        for (id, number, version, ago) in reports {
            let received = now - Duration::from_millis(*ago);
            let report =
                VersionReport { incarnation: incarnation(*number), version: *version, received };
            supported_versions.reports.insert(NodeId(*id), report);
        }
        let members =
            [ME, (NodeId(2), incarnation(newest[0])), (NodeId(3), incarnation(newest[1]))];
        let common = supported_versions.common(now, ME, members.into_iter());
        assert_eq!(common.as_ref().map(|(to, _)| *to), expect, "{reports:?} {newest:?}");
        assert!(common.is_none_or(|(_, counted)| counted.len() == 3));
    }

    #[test]
    fn the_version_is_the_highest_that_all_members_reported_recently() {
        check(&[(2, 5, 7, 100), (3, 5, 8, 100)], [5, 5], Some(7));
        check(&[(2, 5, 8, 100), (3, 5, 8, 100)], [5, 5], Some(8));
        check(&[(2, 5, 6, 100), (3, 5, 8, 100)], [5, 5], None);
        // One member has not reported, has reported long ago, or has restarted since.
        check(&[(3, 5, 8, 100)], [5, 5], None);
        check(&[(2, 5, 8, 5_000), (3, 5, 8, 100)], [5, 5], None);
        check(&[(2, 5, 8, 100), (3, 5, 8, 100)], [5, 6], None);
    }
}
