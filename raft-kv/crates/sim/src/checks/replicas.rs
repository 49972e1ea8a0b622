//! Checks that a read replica never votes.

use std::collections::BTreeSet;

use raft_kv_types::{ConfChange, ConfState, MemberKind, NodeId};

use super::{CheckResult, violation};

/// The read replicas that were ever added.
#[derive(Debug, Default)]
pub struct ReplicaCheck {
    replicas: BTreeSet<NodeId>,
}

impl ReplicaCheck {
    /// Checks a committed membership change.
    pub fn configured(&mut self, change: &ConfChange, after: &ConfState) -> CheckResult {
        if let ConfChange::AddAs(record, MemberKind::Replica) = change {
            self.replicas.insert(record.id);
        }
        if let Some(id) = after.voters.iter().find(|id| self.replicas.contains(id)) {
            return violation("replicas never vote", format!("{id} votes after {change:?}"));
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use raft_kv_types::MemberRecord;

    use super::*;

    #[test]
    fn voting_replicas_are_found() {
        let mut check = ReplicaCheck::default();
        let mut passes = |change, voters: &[u64]| {
            let after = ConfState {
                voters: voters.iter().copied().map(NodeId).collect(),
                learners: Vec::new(),
            };
            check.configured(&change, &after).is_ok()
        };
        let replica = MemberRecord { id: NodeId(9), ..MemberRecord::default() };
        assert!(passes(ConfChange::AddAs(replica, MemberKind::Replica), &[1, 2, 3]));
        assert!(!passes(ConfChange::Promote(NodeId(9)), &[1, 2, 3, 9]));
    }
}
