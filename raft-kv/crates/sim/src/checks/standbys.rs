//! A read replica never votes, and a replacement keeps the number of voters.

use std::collections::BTreeSet;

use raft_kv_types::{ConfChange, ConfState, MemberKind, NodeId};

use super::{CheckResult, violation};

/// The read replicas that were ever added.
#[derive(Debug, Default)]
pub struct StandbyCheck {
    replicas: BTreeSet<NodeId>,
}

impl StandbyCheck {
    /// A membership change was committed.
    pub fn configured(&mut self, change: &ConfChange, after: &ConfState) -> CheckResult {
        if let ConfChange::AddAs(record, MemberKind::Replica) = change {
            self.replicas.insert(record.id);
        }
        if let Some(id) = after.voters.iter().find(|id| self.replicas.contains(id)) {
            return violation("replicas never vote", format!("{id} votes after {change:?}"));
        }
        if matches!(change, ConfChange::Replace { .. }) && after.voters.len() != after.voters_outgoing.len() {
            return violation(
                "a replacement keeps the number of voters",
                format!("{change:?} leads to {after:?}"),
            );
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use raft_kv_types::MemberRecord;

    use super::*;

    #[test]
    fn voting_replicas_and_additional_voters_are_found() {
        let mut check = StandbyCheck::default();
        let mut passes = |change, voters: &[u64]| {
            let (voters, voters_outgoing) =
                (voters.iter().copied().map(NodeId).collect(), [1, 2, 3].map(NodeId).into());
            let after = ConfState { voters, voters_outgoing, ..ConfState::default() };
            check.configured(&change, &after).is_ok()
        };
        let replica = MemberRecord { id: NodeId(9), ..MemberRecord::default() };
        assert!(passes(ConfChange::AddAs(replica, MemberKind::Replica), &[1, 2, 3]));
        assert!(!passes(ConfChange::Promote(NodeId(9)), &[1, 2, 3, 9]));
        let replace = ConfChange::Replace { spare: NodeId(4), voter: NodeId(3) };
        assert!(passes(replace.clone(), &[1, 2, 4]));
        assert!(!passes(replace, &[1, 2, 3, 4]));
    }
}
