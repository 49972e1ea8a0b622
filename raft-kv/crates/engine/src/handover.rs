//! A leader whose disk, state machine or client threads have stalled still sends heartbeats, so
//! nobody would replace it. It therefore hands over voluntarily to a member whose
//! [health](crate::health) is better.
//!
//! If all members are slow, or all are applying a large entry, it stays, because an election would
//! only add to the delay. It also stays if the other members have recently had similar stalls, as
//! they do when the whole cluster is overloaded.
//!
//! A planned handover also passes on the [remaining time of each lease](crate::lease_handover).
//!
//! The handover is Raft's leadership transfer (thesis, §3.10): the leader stops appending, brings
//! its successor up to date, and tells it to campaign at once.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::time::Duration;

use raft_kv_consensus::raft::{LogView, RaftInput};
use raft_kv_types::error::StorageFailure;
use raft_kv_types::log_limit::LogLimit;
use raft_kv_types::{LeaseId, MemberKind, NodeId, Term};

use crate::engine::{Engine, EngineOutput};
use crate::health::Health;
use crate::lease_handover::{LEASES_PER_FRAME, LeaseTimes};
use crate::wire::PeerFrame;
use crate::{limits, mutation};

impl<L: LogView> Engine<L> {
    /// Reports this member's health to the leader. Called after each heartbeat, and after each
    /// batch during a job. A read replica sends no reports, because it never leads or votes.
    pub(crate) fn report_health(&mut self, now: Duration, out: &mut EngineOutput<L::Write>) {
        if let Some(leader) = self.leadership.leader.filter(|leader| *leader != self.me)
            && (self.kinds.get(&self.me) != Some(&MemberKind::Replica) || mutation!(PromoteReplica))
            && let Some(health) = self.health.report(now, self.applied.index)
        {
            out.frames.push((leader, PeerFrame::Health(health)));
        }
    }

    pub(crate) fn handle_health(&mut self, now: Duration, from: NodeId, health: Health) {
        if self.leads() && self.members.iter().any(|member| member.record.id == from) {
            self.health_reports.insert(from, (now, health));
            self.flow_control.report(
                now,
                from,
                health,
                self.health.apply_delay(now),
                self.core.last_index(),
            );
        }
    }

    /// The last report from a member, unless it is out of date.
    pub(crate) fn health_of(&self, now: Duration, id: NodeId) -> Option<Health> {
        let (at, health) = self.health_reports.get(&id)?;
        (now < *at + self.election_timeout / 2).then_some(*health)
    }

    /// The members that have recently handed over because their client threads were stuck, each with
    /// the duration of that stall. Only the leader knows about the other members.
    pub fn blocked_runtimes(&self, now: Duration) -> BTreeMap<NodeId, Duration> {
        let reported = |id: NodeId| Some((id, self.health_of(now, id)?.client_stall));
        let own = (self.me, self.health.client_stall(now));
        let stalls = self.other_voters().filter_map(reported).chain([own]);
        stalls.filter(|(_, stall)| !stall.is_zero()).collect()
    }

    /// Whether the member `id` can become a voter without harming the cluster. A voter with a full
    /// disk, for example, would enlarge the quorum without adding any room.
    pub(crate) fn may_get_vote(&self, now: Duration, id: NodeId) -> bool {
        let is_fit = |health: Health| health.apply_delay < self.election_timeout;
        // A restored cluster rejects even deletes until it has enough voters, so it could never make
        // room if it waited for that.
        let is_needed = self.is_forming && !self.has_candidate_with_room(now);
        self.health_of(now, id).is_some_and(is_fit) && (!self.disk_reports.is_low(id) || is_needed)
    }

    /// Whether a learner that is promoted automatically responds, and has enough disk space.
    fn has_candidate_with_room(&self, now: Duration) -> bool {
        self.applied.conf.learners.iter().any(|id| {
            !self.kinds.contains_key(id)
                && self.health_of(now, *id).is_some()
                && !self.disk_reports.is_low(*id)
        })
    }

    /// The voters other than this member: its possible successors as leader.
    pub(crate) fn other_voters(&self) -> impl Iterator<Item = NodeId> {
        self.applied.conf.voters.iter().copied().filter(|id| *id != self.me)
    }

    /// Returns the best successor among the other voters whose health is `accepted`.
    ///
    /// Voters that are keeping up now come first, because nothing is appended until the successor has
    /// the whole log. After that, shorter recent delays count, and then a longer log.
    fn best_successor(&self, now: Duration, accepted: impl Fn(&Health) -> bool) -> Option<NodeId> {
        let candidates = self
            .other_voters()
            .filter_map(|id| Some((id, self.health_of(now, id).filter(&accepted)?)));

        let harmless_delay = self.election_timeout / 2;
        let rank = |(id, health): &(NodeId, Health)| {
            let matched = self.core.matched(*id);
            let keeps_up = matched >= self.applied.index && health.apply_delay < harmless_delay;
            let recent_delay = health.worst_delay.max(harmless_delay);
            (keeps_up, Reverse(recent_delay), matched, health.applied)
        };
        candidates.max_by_key(rank).map(|(id, _)| id)
    }

    /// Transfers the leadership to `to`, or else to the best successor. If there are no health
    /// reports, Raft chooses the member with the longest log.
    pub(crate) fn transfer_to(
        &mut self,
        now: Duration,
        to: Option<NodeId>,
        out: &mut EngineOutput<L::Write>,
    ) -> Result<(), StorageFailure> {
        let best = || self.best_successor(now, |_| true);
        self.step(now, RaftInput::Transfer { to: to.or_else(best) }, out)?;
        self.lease_handover.successor = self.core.status().transfer_to;
        Ok(())
    }

    /// Measures this member's delays on each tick. A leader hands over if they exceed the election
    /// timeout.
    pub(crate) fn check_health(
        &mut self,
        now: Duration,
        out: &mut EngineOutput<L::Write>,
    ) -> Result<(), StorageFailure> {
        static STALLED: LogLimit = LogLimit::new();
        static HANDED_OVER: LogLimit = LogLimit::new();

        let sync_delay = limits::TICK * self.core.sync_delay() as u32;
        // A member that is paused for lack of disk space would not apply the next entry.
        let apply_delay =
            self.health.apply_delay(now).max(self.disk.pause(now).unwrap_or_default());
        let client_delay = self.health.client_delay(now);
        let delay = sync_delay.max(apply_delay).max(client_delay);
        self.health.note_delay(now, delay);

        let clients_hang =
            client_delay > self.election_timeout && !self.health.is_client_delay_familiar(now);
        let has_stalled = clients_hang || sync_delay.max(apply_delay) > self.election_timeout;
        if !self.leads() || !has_stalled || self.core.status().transfer_to.is_some() {
            return Ok(());
        }

        // The successor cannot count on this member's vote if this member is unable to sync it.
        let can_be_elected =
            sync_delay < self.election_timeout / 2 || self.core.others_are_quorum();
        // If only the client threads are stuck, this member still applies writes, so every report
        // is behind it.
        let least_applied = if clients_hang { 0 } else { self.applied.index };
        let is_better =
            |health: &Health| health.worst_delay < delay / 2 && health.applied >= least_applied;
        let may_hand_over = can_be_elected && !mutation!(StalledLeaderStays);
        let successor = if may_hand_over { self.best_successor(now, is_better) } else { None };

        let Some(to) = successor else {
            if let Some(omitted) = STALLED.admit() {
                tracing::warn!(
                    ?sync_delay,
                    ?apply_delay,
                    ?client_delay,
                    omitted,
                    "this leader has stalled, but remains the leader because no other member is faster"
                );
            }
            return Ok(());
        };

        if let Some(omitted) = HANDED_OVER.admit() {
            tracing::warn!(
                ?sync_delay, ?apply_delay, ?client_delay, %to, omitted,
                "this leader has stalled, and hands over to another member; check its disk and its \
                 load"
            );
        }

        if clients_hang {
            self.health.blame_clients();
        }

        // Leases get their full time, because this member's clients have to find another member
        // first.
        self.step(now, RaftInput::Transfer { to: Some(to) }, out)
    }

    /// Sends the remaining time of each lease to the successor. Called when this member stops being
    /// the leader of `term`.
    pub(crate) fn send_lease_times(&mut self, term: Term, out: &mut EngineOutput<L::Write>) {
        let Some(to) = self.lease_handover.successor.take() else { return };
        let in_millis =
            |(id, left): (LeaseId, Duration)| (id, left.as_nanos().div_ceil(1_000_000) as u64);
        let remaining: Vec<_> =
            self.leases.remaining(self.lease_clock.now()).map(in_millis).collect();

        for chunk in remaining.chunks(LEASES_PER_FRAME) {
            let times = LeaseTimes { term, applied: self.applied.index, remaining: chunk.to_vec() };
            out.frames.push((to, PeerFrame::LeaseTimes(times)));
        }
    }

    /// Applies the lease times that the previous leader has sent, as soon as this member knows all
    /// leases.
    pub(crate) fn adopt_lease_times(&mut self) {
        let previous = self.leadership.term.saturating_sub(1);
        self.lease_handover.received.retain(|times| times.term == previous);
        if !self.has_applied_own_term() {
            return;
        }

        for times in std::mem::take(&mut self.lease_handover.received) {
            for (id, millis) in times.remaining {
                // Leave enough time for a renewal that the handover has delayed.
                let left = Duration::from_millis(millis).max(self.election_timeout);
                self.leases.shorten(id, times.applied, self.lease_clock.now() + left);
            }
        }
    }
}
