//! Detects a data directory that is an old copy, before the member votes, campaigns or acknowledges
//! entries.
//!
//! A directory that was restored from a copy is consistent, but it describes an earlier time. Only
//! the other members can tell. They know the newest incarnation of each member, from the replicated
//! state and from memory. They also remember the last promise that they have seen of each member.
//!
//! A member makes no promise before this check is over. Once enough members have responded, it
//! waits for the rest no longer than [`REMAINING_RESPONSES_TIMEOUT`]. What a member did in its
//! current incarnation is never evidence against it. docs/src/internals/disk-format.md has the
//! reasoning.
//!
//! Raft has no such check, because it assumes that a disk forgets nothing (thesis, §3.8). The check
//! only delays a member, which is always safe.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use raft_kv_types::{ConfState, Incarnation, Index, NodeId, StaleDirectory, Term};

use crate::limits;

/// How long to wait for the remaining responses after enough have arrived.
const REMAINING_RESPONSES_TIMEOUT: Duration = limits::TICK.saturating_mul(10);

/// This member's knowledge of all members' incarnations, including its own.
pub(crate) struct StaleDirectoryCheck {
    pub(crate) incarnation: Incarnation,
    /// The term and the last log entry at the start.
    pub(crate) began: (Term, Index),
    /// Whether the check is over, so that this member may make promises.
    pub(crate) finished: bool,
    /// Set if the directory is an old copy, in which case this member may never make promises.
    pub(crate) stale: Option<StaleDirectory>,
    pub(crate) confirmed_by: BTreeSet<NodeId>,
    pub(crate) leader_confirmed: bool,
    /// The configuration of a member that has applied more than this one, and how far it had
    /// applied.
    pub(crate) newer_conf: Option<(Index, ConfState)>,
    pub(crate) quorum_since: Option<Duration>,
    /// The members that were sent this incarnation in the current tick.
    pub(crate) sent_to: BTreeSet<NodeId>,
    pub(crate) last_sent_to_leader: Option<Duration>,
    /// The newest incarnation that each member has announced, and the one that the replicated state
    /// has.
    pub(crate) announced: BTreeMap<NodeId, Incarnation>,
    pub(crate) recorded: BTreeMap<NodeId, Incarnation>,
    /// The last promise of each member: the term, and the last index acknowledged in it.
    pub(crate) promises: BTreeMap<NodeId, (Term, Index)>,
    /// This member's last promise, and the one last sent to the other members, with the time.
    pub(crate) own_promise: (Term, Index),
    pub(crate) shared_promise: (Term, Index),
    pub(crate) shared_at: Duration,
    /// The incarnations to propose, and when each was last proposed.
    pub(crate) due: BTreeMap<NodeId, Incarnation>,
    pub(crate) proposed: BTreeMap<NodeId, (Incarnation, Duration)>,
}

impl StaleDirectoryCheck {
    pub(crate) fn new(me: NodeId, incarnation: Incarnation, conf: &ConfState) -> Self {
        Self {
            incarnation,
            began: (0, 0),
            // A single voter has no other member to ask.
            finished: incarnation.number == 0 || conf.voters == [me],
            stale: None,
            confirmed_by: BTreeSet::new(),
            leader_confirmed: false,
            newer_conf: None,
            quorum_since: None,
            sent_to: BTreeSet::new(),
            last_sent_to_leader: None,
            announced: BTreeMap::new(),
            recorded: BTreeMap::new(),
            promises: BTreeMap::new(),
            own_promise: (0, 0),
            shared_promise: (0, 0),
            shared_at: Duration::ZERO,
            due: BTreeMap::new(),
            proposed: BTreeMap::new(),
        }
    }

    /// Records what the state and the log contained at startup.
    pub(crate) fn begin(&mut self, recorded: Vec<(NodeId, Incarnation)>, began: (Term, Index)) {
        self.began = began;
        self.recorded = recorded.into_iter().collect();
    }

    /// This member's current incarnation.
    pub(crate) fn incarnation(&self) -> Incarnation {
        self.incarnation
    }

    /// The newest known incarnation of another member.
    pub(crate) fn newest_incarnation(&self, id: NodeId) -> Incarnation {
        self.announced.get(&id).max(self.recorded.get(&id)).copied().unwrap_or_default()
    }

    /// Whether this member must not make promises. It then ignores Raft's messages, and Raft's
    /// clock stands still.
    pub(crate) fn is_passive(&self) -> bool {
        !self.finished || self.stale.is_some()
    }

    /// Notes what another member has promised and has on its disk.
    pub(crate) fn note_promise(&mut self, from: NodeId, promise: (Term, Index)) {
        let last = self.promises.entry(from).or_default();
        *last = (*last).max(promise);
    }

    /// Notes a promise of this member.
    pub(crate) fn note_own_promise(&mut self, promise: Option<(Term, Index)>) {
        self.own_promise = self.own_promise.max(promise.unwrap_or_default());
    }

    /// Returns the evidence, if any, that the sender of this announcement has an old copy of its
    /// directory.
    pub(crate) fn find_staleness(
        &self,
        from: NodeId,
        incarnation: Incarnation,
        end: Option<(Term, Index)>,
    ) -> Option<StaleDirectory> {
        let newest = self.newest_incarnation(from);
        // With the same number but another `boot`, two processes have started from the same copy.
        let is_outdated = incarnation.number < newest.number
            || (incarnation.number == newest.number && incarnation.boot != newest.boot);
        if is_outdated {
            return Some(StaleDirectory::Incarnation { newest: newest.number });
        }

        let (term, index) = self.promises.get(&from).copied().unwrap_or_default();
        end.is_some_and(|end| end < (term, index))
            .then_some(StaleDirectory::Promised { term, index })
    }

    /// Notes the configuration that another member has applied.
    pub(crate) fn note_conf(&mut self, conf: ConfState, applied: Index, own: Index) {
        let newest = self.newer_conf.as_ref().map_or(own, |(index, _)| *index);
        if !self.finished && applied > newest {
            self.newer_conf = Some((applied, conf));
        }
    }

    /// The voters: as applied here (`own`), or as reported by a member that has applied more.
    pub(crate) fn voters(&self, own: &ConfState) -> ConfState {
        self.newer_conf.as_ref().map_or_else(|| own.clone(), |(_, conf)| conf.clone())
    }

    /// Ends the check once a leader or a quorum has confirmed the directory, and the other members
    /// have had time to respond.
    pub(crate) fn settle(&mut self, now: Duration, me: NodeId, own: &ConfState) {
        if self.finished {
            return;
        }

        let conf = self.voters(own);
        let has_confirmed = |id| id == me || self.confirmed_by.contains(&id);
        let quorum_confirmed = conf.is_quorum(has_confirmed);
        if !self.leader_confirmed && !quorum_confirmed {
            return;
        }

        let all_confirmed = conf.voters.iter().copied().all(has_confirmed);
        let since = *self.quorum_since.get_or_insert(now);
        self.finished = all_confirmed || now.saturating_sub(since) >= REMAINING_RESPONSES_TIMEOUT;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const ME: NodeId = NodeId(1);
    const OTHER: NodeId = NodeId(2);

    fn incarnation(number: u64, boot: u64) -> Incarnation {
        Incarnation { number, boot }
    }

    fn conf(voters: &[u64]) -> ConfState {
        ConfState { voters: voters.iter().copied().map(NodeId).collect(), ..ConfState::default() }
    }

    fn directory_check(voters: &[u64]) -> StaleDirectoryCheck {
        StaleDirectoryCheck::new(ME, incarnation(5, 50), &conf(voters))
    }

    /// The verdict on a member that announces `told` and `end`. The judging member knows
    /// incarnation 7 with boot 70, and saw that incarnation acknowledge entry 10 in term 3.
    fn judged(announced: Incarnation, end: Option<(Term, Index)>) -> Option<StaleDirectory> {
        let mut directory_check = directory_check(&[1, 2, 3]);
        directory_check.announced.insert(OTHER, incarnation(4, 40));
        directory_check.recorded.insert(OTHER, incarnation(7, 70));
        for promise in [(2, 90), (3, 0), (3, 10), (3, 9)] {
            directory_check.note_promise(OTHER, promise);
        }
        directory_check.find_staleness(OTHER, announced, end)
    }

    #[test]
    fn an_old_copy_is_distinguished_from_a_restart() {
        let later = Some(StaleDirectory::Incarnation { newest: 7 });
        let promised = Some(StaleDirectory::Promised { term: 3, index: 10 });
        for (announced, end, expect) in [
            (incarnation(8, 1), Some((3, 10)), None),
            (incarnation(8, 1), Some((4, 2)), None), // a later leader has replaced the last entries
            (incarnation(7, 70), Some((3, 12)), None),
            (incarnation(6, 60), Some((9, 99)), later),
            (incarnation(7, 71), Some((9, 99)), later), // a second start from the same copy
            (incarnation(6, 60), None, later),
            (incarnation(8, 1), Some((3, 9)), promised),
            (incarnation(8, 1), Some((2, 99)), promised),
            (incarnation(8, 1), None, None), // the check is over, and it makes promises in this incarnation
        ] {
            assert_eq!(judged(announced, end), expect, "{announced:?} {end:?}");
        }
    }

    #[test]
    fn the_check_needs_a_quorum_and_waits_briefly_for_the_rest() {
        let check = |voters: &[u64], confirmed_by: &[u64], leader: bool, expect: [bool; 2]| {
            let mut directory_check = directory_check(voters);
            directory_check.confirmed_by.extend(confirmed_by.iter().copied().map(NodeId));
            directory_check.leader_confirmed = leader;
            let responses =
                [Duration::from_secs(1), Duration::from_secs(1) + REMAINING_RESPONSES_TIMEOUT].map(
                    |now| {
                        directory_check.settle(now, ME, &conf(voters));
                        !directory_check.is_passive()
                    },
                );
            assert_eq!(responses, expect, "{voters:?} {confirmed_by:?} {leader}");
        };

        check(&[1], &[], false, [true, true]);
        check(&[1, 2, 3], &[], false, [false, false]);
        check(&[1, 2, 3], &[2], false, [false, true]);
        check(&[1, 2, 3], &[2, 3], false, [true, true]);
        check(&[1, 2, 3, 4, 5], &[2], false, [false, false]);
        check(&[1, 2, 3, 4, 5], &[2], true, [false, true]);
        // A learner's own response does not count. A member that has just joined knows no voters,
        // so it needs a leader's response.
        check(&[2, 3], &[2], false, [false, false]);
        check(&[2, 3], &[2, 3], false, [true, true]);
        check(&[], &[2, 3], false, [false, false]);
        check(&[], &[2], true, [true, true]);
    }

    #[test]
    fn the_check_does_not_wait_for_former_voters() {
        let mut directory_check = directory_check(&[1, 9]);
        directory_check.confirmed_by.insert(NodeId(2));
        let settle = |directory_check: &mut StaleDirectoryCheck| {
            directory_check.settle(Duration::from_secs(1), ME, &conf(&[1, 9]));
            directory_check.settle(
                Duration::from_secs(1) + REMAINING_RESPONSES_TIMEOUT,
                ME,
                &conf(&[1, 9]),
            );
            !directory_check.is_passive()
        };
        directory_check.note_conf(conf(&[1, 2, 3]), 40, 50);
        assert!(!settle(&mut directory_check), "an older configuration is ignored");
        directory_check.note_conf(conf(&[1, 2, 3]), 51, 50);
        directory_check.note_conf(conf(&[1, 9]), 51, 50);
        assert!(settle(&mut directory_check));
    }
}
