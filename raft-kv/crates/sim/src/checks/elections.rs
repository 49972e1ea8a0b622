//! Checks election safety: a term has at most one leader, and a member votes for at most one
//! candidate per term, even if it crashes.

use std::collections::BTreeMap;

use raft_kv_types::{NodeId, Term};

use super::{CheckResult, violation};

/// All leaders and votes so far.
#[derive(Debug, Default)]
pub struct ElectionCheck {
    leaders: BTreeMap<Term, NodeId>,
    votes: BTreeMap<(NodeId, Term), NodeId>,
}

impl ElectionCheck {
    /// Records that a member claims to be the leader of `term`.
    pub fn leads(&mut self, term: Term, id: NodeId) -> CheckResult {
        match *self.leaders.entry(term).or_insert(id) {
            known if known == id => Ok(()),
            known => violation(
                "election safety",
                format!("term {term} has two leaders: {known} and {id}"),
            ),
        }
    }

    /// Records that a member granted its vote.
    pub fn voted(&mut self, voter: NodeId, term: Term, candidate: NodeId) -> CheckResult {
        match *self.votes.entry((voter, term)).or_insert(candidate) {
            known if known == candidate => Ok(()),
            known => violation(
                "election safety",
                format!("{voter} votes twice in term {term}: for {known} and for {candidate}"),
            ),
        }
    }

    /// Returns the number of terms that had a leader.
    pub fn count(&self) -> u64 {
        self.leaders.len() as u64
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_leader_and_one_vote_per_term() {
        let (a, b) = (NodeId(1), NodeId(2));
        let mut good = ElectionCheck::default();
        assert!([good.leads(2, a), good.leads(2, a), good.leads(3, b)].iter().all(Result::is_ok));
        assert!(
            [good.voted(a, 2, a), good.voted(a, 2, a), good.voted(a, 3, b)]
                .iter()
                .all(Result::is_ok)
        );
        assert_eq!(good.count(), 2);
        assert!(good.leads(3, a).is_err());
        assert!(good.voted(a, 3, a).is_err());
    }
}
