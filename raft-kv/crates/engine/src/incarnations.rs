//! Members announce their incarnations to each other, so that [`StaleDirectoryCheck`] can detect an
//! old copy of a data directory.
//!
//! [`StaleDirectoryCheck`]: crate::stale_directory_check::StaleDirectoryCheck

use std::collections::BTreeSet;
use std::time::Duration;

use raft_kv_consensus::raft::LogView;
use raft_kv_types::{Incarnation, Index, NodeId, StaleDirectory, Term};

use crate::engine::{Engine, EngineOutput};
use crate::limits;
use crate::wire::PeerFrame;

/// How often an incarnation that has not been recorded yet is announced to the leader, and proposed
/// by the leader.
const ANNOUNCE_INTERVAL: Duration = limits::TICK.saturating_mul(10);
/// The interval at which the other members are sent this member's promises, if they have changed.
const PROMISE_INTERVAL: Duration = limits::TICK.saturating_mul(20);

impl<L: LogView> Engine<L> {
    /// The last promise that this member has seen from the member `id`, for the simulator's checks.
    pub fn promise_of(&self, id: NodeId) -> (Term, Index) {
        self.directory_check.promises.get(&id).copied().unwrap_or_default()
    }

    /// The number of this incarnation, and the term and the last log entry at its start, for
    /// checks.
    pub fn began(&self) -> (u64, (Term, Index)) {
        (self.directory_check.incarnation.number, self.directory_check.began)
    }

    /// Announces this incarnation to the members that can judge it, until the replicated state has
    /// recorded it.
    pub(crate) fn announce_incarnation(&mut self, now: Duration, out: &mut EngineOutput<L::Write>) {
        if self.directory_check.incarnation.number == 0 {
            return;
        }

        self.directory_check.sent_to.clear();
        self.directory_check.settle(now, self.me, &self.applied.conf);

        if self.directory_check.is_passive() {
            let conf = self.directory_check.voters(&self.applied.conf);
            for id in conf.voters.iter().copied() {
                self.send_incarnation(id, out);
            }
            return;
        }

        self.share_promise(now, out);
        let is_recorded = self.directory_check.recorded.get(&self.me).is_some_and(|incarnation| {
            incarnation.number >= self.directory_check.incarnation.number
        });

        if is_recorded || self.members.len() < 2 {
            return;
        }
        let is_due = self
            .directory_check
            .last_sent_to_leader
            .is_none_or(|at| now.saturating_sub(at) >= ANNOUNCE_INTERVAL);

        match self.leadership.leader {
            Some(leader) if leader == self.me => {
                self.queue_incarnation_record(now, self.me, self.directory_check.incarnation)
            }
            Some(leader) if is_due => {
                self.directory_check.last_sent_to_leader = Some(now);
                self.send_incarnation(leader, out);
            }
            _ => {}
        }
    }

    /// Sends this member's last promise to all members, because the leader alone might forget it.
    fn share_promise(&mut self, now: Duration, out: &mut EngineOutput<L::Write>) {
        if now.saturating_sub(self.directory_check.shared_at) < PROMISE_INTERVAL {
            return;
        }

        if self.leads() {
            let status = self.core.status();
            self.directory_check.note_own_promise(Some((status.term, status.persisted)));
        }

        let (term, index) = self.directory_check.own_promise;
        if self.directory_check.shared_promise != self.directory_check.own_promise {
            self.directory_check.shared_promise = self.directory_check.own_promise;
            self.directory_check.shared_at = now;
            let others =
                self.members.iter().map(|member| member.record.id).filter(|id| *id != self.me);
            out.frames.extend(others.map(|id| (id, PeerFrame::LastPromise { term, index })));
        }
    }

    fn send_incarnation(&mut self, to: NodeId, out: &mut EngineOutput<L::Write>) {
        if to == self.me
            || self.directory_check.stale.is_some()
            || !self.directory_check.sent_to.insert(to)
        {
            return;
        }

        let end = self.directory_check.is_passive().then_some(self.directory_check.began);
        out.frames.push((
            to,
            PeerFrame::AnnounceIncarnation { incarnation: self.directory_check.incarnation, end },
        ));
    }

    /// Whether Raft's messages are accepted. While they are not, this incarnation is also announced
    /// to their senders: a member that has just joined knows no others.
    pub(crate) fn accepts_raft(&mut self, from: NodeId, out: &mut EngineOutput<L::Write>) -> bool {
        if self.directory_check.is_passive() {
            self.send_incarnation(from, out);
        }
        !self.directory_check.is_passive()
    }

    /// Handles a member's announcement of its incarnation. The entry that records the incarnation
    /// precedes in the leader's log every entry that the member can acknowledge from now on.
    pub(crate) fn handle_incarnation(
        &mut self,
        now: Duration,
        from: NodeId,
        incarnation: Incarnation,
        end: Option<(Term, Index)>,
        out: &mut EngineOutput<L::Write>,
    ) {
        let stale = self.directory_check.find_staleness(from, incarnation, end);
        let leads = self.leadership.ready && self.has_applied_own_term();
        let conf = self.applied.conf.clone();
        let applied = self.applied.index;

        out.frames
            .push((from, PeerFrame::IncarnationReply { incarnation, stale, leads, conf, applied }));
        if stale.is_some() {
            return;
        }

        let known = self.directory_check.announced.entry(from).or_default();
        *known = (*known).max(incarnation);

        if self.leads() {
            self.queue_incarnation_record(now, from, incarnation);
        }
    }

    /// Handles another member's response to this member's incarnation.
    pub(crate) fn handle_incarnation_reply(
        &mut self,
        now: Duration,
        from: NodeId,
        (incarnation, stale, leads): (Incarnation, Option<StaleDirectory>, bool),
        out: &mut EngineOutput<L::Write>,
    ) {
        if incarnation != self.directory_check.incarnation {
            return;
        }

        match stale {
            // A promise that was made after the check had finished says nothing about how this
            // incarnation started.
            Some(StaleDirectory::Promised { .. }) if self.directory_check.finished => {}
            Some(stale) => self.mark_stale(stale, out),
            None => {
                self.directory_check.confirmed_by.insert(from);
                self.directory_check.leader_confirmed |= leads;
                self.directory_check.settle(now, self.me, &self.applied.conf);
            }
        }
    }

    /// Handles the incarnations that the replicated state has recorded.
    pub(crate) fn incarnations_recorded(
        &mut self,
        incarnations: Vec<(NodeId, Incarnation)>,
        out: &mut EngineOutput<L::Write>,
    ) {
        self.directory_check.recorded = incarnations.into_iter().collect();
        let own = self.directory_check.recorded.get(&self.me).copied().unwrap_or_default();

        let is_superseded = own.number > self.directory_check.incarnation.number
            || (own.number == self.directory_check.incarnation.number
                && own.boot != self.directory_check.incarnation.boot);
        if self.directory_check.incarnation.number > 0 && is_superseded {
            self.mark_stale(StaleDirectory::Incarnation { newest: own.number }, out);
        }
    }

    /// Forgets everything about removed members.
    pub(crate) fn forget_incarnations(&mut self) {
        let member_ids: BTreeSet<NodeId> =
            self.members.iter().map(|member| member.record.id).collect();
        self.directory_check.announced.retain(|id, _| member_ids.contains(id));
        self.directory_check.promises.retain(|id, _| member_ids.contains(id));
        self.directory_check.proposed.retain(|id, _| member_ids.contains(id));
    }

    fn mark_stale(&mut self, stale: StaleDirectory, out: &mut EngineOutput<L::Write>) {
        self.directory_check.stale = Some(stale);
        out.stale_directory = Some(stale);
    }

    fn queue_incarnation_record(&mut self, now: Duration, id: NodeId, incarnation: Incarnation) {
        let is_recorded = self
            .directory_check
            .recorded
            .get(&id)
            .is_some_and(|known| known.number >= incarnation.number);
        let was_just_proposed =
            self.directory_check.proposed.get(&id).is_some_and(|(known, at)| {
                *known == incarnation && now.saturating_sub(*at) < ANNOUNCE_INTERVAL
            });

        if !is_recorded
            && !was_just_proposed
            && self.members.iter().any(|member| member.record.id == id)
        {
            self.directory_check.due.insert(id, incarnation);
        }
    }

    /// Takes the incarnations that the leader has to record.
    pub(crate) fn take_due_incarnations(&mut self, now: Duration) -> Vec<(NodeId, Incarnation)> {
        let due = std::mem::take(&mut self.directory_check.due);
        self.directory_check
            .proposed
            .extend(due.iter().map(|(id, incarnation)| (*id, (*incarnation, now))));
        due.into_iter().collect()
    }
}
