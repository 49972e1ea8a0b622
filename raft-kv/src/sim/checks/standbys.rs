//! A read replica never votes, and a replacement never leaves fewer than three voters.

use std::collections::BTreeSet;

use super::{CheckResult, violation};
use crate::types::{ConfChange, ConfState, MemberKind, NodeId};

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
        if matches!(change, ConfChange::Demote(_)) && after.voters.len() < 3 {
            return violation("enough voters", format!("{change:?} leaves {:?}", after.voters));
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::types::MemberRecord;

    #[test]
    fn voting_replicas_and_early_demotions_are_found() {
        let mut check = StandbyCheck::default();
        let mut passes = |change, voters: &[u64]| {
            let after =
                ConfState { voters: voters.iter().copied().map(NodeId).collect(), ..ConfState::default() };
            check.configured(&change, &after).is_ok()
        };
        let replica = MemberRecord { id: NodeId(9), ..MemberRecord::default() };
        assert!(passes(ConfChange::AddAs(replica, MemberKind::Replica), &[1, 2, 3]));
        assert!(!passes(ConfChange::Promote(NodeId(9)), &[1, 2, 3, 9]));
        assert!(passes(ConfChange::Demote(NodeId(4)), &[1, 2, 3]));
        assert!(!passes(ConfChange::Demote(NodeId(3)), &[1, 2]));
    }
}
