//! Clauses 3 to 5 of the rule for a witness: the witness is never the only voter, and it
//! gets no entry before the leader's disk, or before a voter that is in sync.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use raft_kv_types::{ConfChange, ConfState, Index, MemberKind, NodeId, Term};

use super::{CheckResult, violation};
use crate::limits::WITNESS_WAIT;

/// The shortest wait for a voter, in real time. The leader's clock may be fast.
const SHORTEST_WAIT: Duration = WITNESS_WAIT.checked_div(2).unwrap();

/// What the leader of one term has done.
#[derive(Debug, Default)]
struct LeaderHistory {
    /// When its log first reached each length.
    appended: BTreeMap<Index, Duration>,
    /// The last entry that it has sent to the witness, and when it last sent anything.
    sent: (Index, Duration),
    /// The voters that had that entry then. They are certainly in sync.
    in_sync: BTreeSet<NodeId>,
}

/// The witness, and what the leaders have sent it.
#[derive(Debug, Default)]
pub struct WitnessCheck {
    witness: Option<NodeId>,
    leaders: BTreeMap<Term, LeaderHistory>,
}

impl WitnessCheck {
    /// A membership change was committed.
    pub fn configured(&mut self, change: &ConfChange, after: &ConfState) -> CheckResult {
        if let ConfChange::AddAs(record, MemberKind::Witness) = change {
            self.witness = Some(record.id);
        }
        if after.voters.iter().all(|id| Some(*id) == self.witness) {
            return violation("a voter has data", format!("{change:?} leaves {:?}", after.voters));
        }
        Ok(())
    }

    /// The log of the leader of `term` ends with the entry `last`.
    pub fn appended(&mut self, now: Duration, term: Term, last: Index) {
        self.leaders.entry(term).or_default().appended.entry(last).or_insert(now);
    }

    /// The leader of `term` sent the witness entries up to `last`. Its disk has the entries up to
    /// `persisted`, and the other voters with data have acknowledged those up to `matched`.
    pub fn sent(
        &mut self,
        now: Duration,
        (term, last): (Term, Index),
        persisted: Index,
        matched: &[(NodeId, Index)],
    ) -> CheckResult {
        const CHECK: &str = "the witness is not ahead";
        if last > persisted {
            return violation(
                CHECK,
                format!("it got entry {last}, the leader's disk has {persisted}"),
            );
        }
        let leader = self.leaders.entry(term).or_default();
        let (before, at) = leader.sent;
        let waited = leader.appended.range(before + 1..).next().map(|(_, since)| now - *since);
        // Within one step, an acknowledgment may have arrived after the leader's decision.
        let is_early = now > at && waited.is_some_and(|waited| waited < SHORTEST_WAIT);
        if is_early
            && matched.iter().any(|(id, matched)| *matched < last && leader.in_sync.contains(id))
        {
            return violation(
                CHECK,
                format!("it got entry {last} after {waited:?}, voters have {matched:?}"),
            );
        }
        leader.sent = (before.max(last), now);
        let in_sync = matched.iter().filter(|(_, matched)| *matched >= leader.sent.0.max(1));
        leader.in_sync = in_sync.map(|(id, _)| *id).collect();
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use raft_kv_types::MemberRecord;

    use super::*;

    #[test]
    fn entries_wait_for_the_disk_and_for_voters_in_sync() {
        let (voter, soon) = (NodeId(2), Duration::from_millis(1));
        // The voter's last entry is given for both messages.
        let passes = |now, persisted, [first, second]: [Index; 2]| {
            let mut check = WitnessCheck::default();
            check.sent(Duration::ZERO, (1, 5), 5, &[(voter, first)]).unwrap();
            check.appended(Duration::ZERO, 1, 6);
            check.sent(now, (1, 6), persisted, &[(voter, second)]).is_ok()
        };
        assert!(passes(soon, 6, [5, 6]));
        assert!(!passes(soon, 5, [5, 6]), "before the leader's disk");
        assert!(!passes(soon, 6, [5, 5]), "before a voter in sync");
        assert!(passes(WITNESS_WAIT, 6, [5, 5]), "the voter had its time");
        assert!(passes(soon, 6, [4, 5]), "the voter was behind already");
    }

    #[test]
    fn a_witness_alone_is_found() {
        let mut check = WitnessCheck::default();
        let voters = |ids: &[NodeId]| ConfState { voters: ids.to_vec(), ..ConfState::default() };
        let (member, witness) =
            (NodeId(1), MemberRecord { id: NodeId(2), ..MemberRecord::default() });
        check
            .configured(
                &ConfChange::AddAs(witness.clone(), MemberKind::Witness),
                &voters(&[member]),
            )
            .unwrap();
        assert!(check.configured(&ConfChange::Remove(member), &voters(&[witness.id])).is_err());
    }
}
