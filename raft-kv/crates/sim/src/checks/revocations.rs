//! Checks that a revoked node never comes back: from the entry that removes a node onwards, every
//! state rejects it. [`super::trust`] checks the same for roots, and [`super::permissions`] for
//! permissions.

use std::collections::BTreeMap;

use raft_kv_store::{Command, Proposal, ProposalResult};
use raft_kv_types::{Index, NodeId, NodeStanding, RequestId, TrustChange};

use super::{CheckResult, violation};

/// The nodes that were removed. Their certificates must outlast the run, because a revocation is
/// dropped when the certificate expires.
#[derive(Debug, Default)]
pub struct RevocationCheck {
    requests: BTreeMap<RequestId, (NodeId, Index)>,
    /// The entry that has revoked each node.
    pub revoked: BTreeMap<NodeId, Index>,
}

impl RevocationCheck {
    /// Records an entry that was committed for the first time.
    pub fn committed(&mut self, index: Index, proposal: &Proposal) {
        if let Command::Trust(TrustChange::NodeRemove { id, .. }) = proposal.command {
            self.requests.insert(proposal.request, (id, index));
        }
    }

    /// Records the outcomes of entries that a member has applied.
    pub fn applied(&mut self, outcomes: &[ProposalResult]) {
        let accepted = outcomes.iter().filter(|outcome| outcome.result.is_ok());
        self.revoked.extend(accepted.filter_map(|outcome| self.requests.remove(&outcome.request)));
    }

    /// Checks a state that includes the entries up to `at`.
    pub fn check(&self, at: Index, standing: impl Fn(NodeId) -> NodeStanding) -> CheckResult {
        for (id, index) in self.revoked.iter().filter(|(_, index)| **index <= at) {
            let node_standing = standing(*id);
            if node_standing != NodeStanding::Removed {
                let detail = format!(
                    "{id} was revoked in entry {index}, and is {node_standing:?} after entry {at}"
                );
                return violation("nothing revoked returns", detail);
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use raft_kv_store::CommandResponse;

    use super::*;

    #[test]
    fn a_node_is_rejected_from_its_removal_on() {
        let mut check = RevocationCheck::default();
        let proposal =
            Proposal::from(Command::Trust(TrustChange::NodeRemove { id: NodeId(1), now: 0 }));
        check.committed(5, &proposal);
        check.check(5, |_| NodeStanding::Unknown).unwrap();
        check.applied(&[ProposalResult {
            request: proposal.request,
            revision: 1,
            result: Ok(CommandResponse::Done),
        }]);
        check.check(4, |_| NodeStanding::Unknown).unwrap();
        check.check(5, |_| NodeStanding::Removed).unwrap();
        assert!(check.check(5, |_| NodeStanding::Unknown).is_err());
    }
}
