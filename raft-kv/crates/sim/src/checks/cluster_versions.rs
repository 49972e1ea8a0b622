//! Checks upgrades. In log order, the cluster version may rise only when the newest incarnation of
//! every member supports it. A member that joins or starts later may run an older build.

use std::collections::{BTreeMap, BTreeSet};

use raft_kv_types::{ClusterVersion, ConfState, Incarnation, NodeId, RequestId};

use super::{CheckResult, violation};

const CHECK: &str = "the cluster version rises when all members support it";

/// A proposal to raise the cluster version, with the members at that position in the log.
#[derive(Debug)]
struct VersionProposal {
    to: ClusterVersion,
    counted: Vec<(NodeId, Incarnation)>,
    members: BTreeSet<NodeId>,
}

/// The versions that each incarnation supports, and the proposals to raise the version.
#[derive(Debug, Default)]
pub struct ClusterVersionCheck {
    supported: BTreeMap<(NodeId, u64), ClusterVersion>,
    /// The members in the last committed configuration.
    members: BTreeSet<NodeId>,
    proposals: BTreeMap<RequestId, VersionProposal>,
    /// The highest cluster version so far.
    pub version: ClusterVersion,
    /// How many times the version was raised.
    pub raised: u64,
    /// How many proposals to raise the version had no effect.
    pub rejected: u64,
}

impl ClusterVersionCheck {
    /// Records that a member started with a build that supports versions up to `supported`.
    pub fn started(&mut self, id: NodeId, incarnation: u64, supported: ClusterVersion) {
        self.supported.insert((id, incarnation), supported);
    }

    /// Records a committed configuration change.
    pub fn configured(&mut self, conf: &ConfState) {
        self.members = conf.voters.iter().chain(&conf.learners).copied().collect();
    }

    /// Records that a leader's proposal to raise the version was committed.
    pub fn record_proposal(
        &mut self,
        request: RequestId,
        to: ClusterVersion,
        counted: &[(NodeId, Incarnation)],
    ) {
        let proposal =
            VersionProposal { to, counted: counted.to_vec(), members: self.members.clone() };
        self.proposals.insert(request, proposal);
    }

    /// Records the outcome of a proposal to raise the version. Ignores other requests.
    pub fn record_outcome(&mut self, request: &RequestId, done: bool) -> CheckResult {
        let Some(VersionProposal { to, counted, members }) = self.proposals.remove(request) else {
            return Ok(());
        };
        if !done {
            self.rejected += 1;
            return Ok(());
        }

        if to <= self.version {
            return Ok(());
        }
        self.version = to;
        self.raised += 1;

        for id in members {
            let incarnation = counted
                .iter()
                .find(|(member, _)| *member == id)
                .map(|(_, incarnation)| incarnation.number);
            let supported =
                incarnation.and_then(|incarnation| self.supported.get(&(id, incarnation)));
            if supported.is_none_or(|version| *version < to) {
                let detail = format!(
                    "raised to {to}, but {id} supports {supported:?} in incarnation {incarnation:?}"
                );
                return violation(CHECK, detail);
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Checks a cluster of members 1 and 2. Member 2 is in its third incarnation, with a build that
    /// supports `version`.
    fn check(version: ClusterVersion, counted: &[(u64, u64)], done: bool, expect: bool) {
        let mut check_state = ClusterVersionCheck { version: 6, ..ClusterVersionCheck::default() };
        check_state.configured(&ConfState { voters: vec![NodeId(1)], learners: vec![NodeId(2)] });
        check_state.started(NodeId(1), 1, 7);
        check_state.started(NodeId(2), 2, 6);
        check_state.started(NodeId(2), 3, version);
        let request = RequestId { member: NodeId(1), boot: 1, seq: 1 };
        let counted: Vec<_> = counted
            .iter()
            .map(|(id, number)| (NodeId(*id), Incarnation { number: *number, boot: 0 }))
            .collect();
        check_state.record_proposal(request, 7, &counted);
        assert_eq!(
            check_state.record_outcome(&request, done).is_ok(),
            expect,
            "{version} {counted:?}"
        );
        assert_eq!(check_state.raised, u64::from(done));
        assert_eq!(check_state.rejected, u64::from(!done));
    }

    #[test]
    fn all_members_must_support_the_version() {
        check(7, &[(1, 1), (2, 3)], true, true);
        check(7, &[(1, 1), (2, 2)], true, false);
        check(6, &[(1, 1), (2, 3)], true, false);
        check(7, &[(1, 1)], true, false);
        check(7, &[(1, 1)], false, true);
    }
}
