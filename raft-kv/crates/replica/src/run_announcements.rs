//! Members announce their runs to each other, so that [`StaleDirectoryCheck`] can detect an old
//! copy of a data directory.
//!
//! [`StaleDirectoryCheck`]: crate::stale_directory_check::StaleDirectoryCheck

use std::collections::BTreeSet;
use std::time::Duration;

use raft_kv_consensus::raft::LogView;
use raft_kv_types::{Index, MemberRun, NodeId, StaleDirectory, Term};

use crate::limits;
use crate::replica::{Replica, ReplicaOutput};
use crate::wire::PeerFrame;

/// How often a run that is not recorded yet is announced to the leader, and proposed by it.
const ANNOUNCE_INTERVAL: Duration = limits::TICK.saturating_mul(10);
/// The interval at which the other members are sent this member's promises, if they have changed.
const PROMISE_INTERVAL: Duration = limits::TICK.saturating_mul(20);

impl<L: LogView> Replica<L> {
    /// The last promise of another member that this one has seen, for checks.
    pub fn promise_of(&self, id: NodeId) -> (Term, Index) {
        self.directory_check.promises.get(&id).copied().unwrap_or_default()
    }

    /// The number of this run, and the term and the last log entry at its start, for checks.
    pub fn began(&self) -> (u64, (Term, Index)) {
        (self.directory_check.run.number, self.directory_check.began)
    }

    /// Announces this run to the members that can judge it, until the replicated state has recorded
    /// it.
    pub(crate) fn announce_run(&mut self, now: Duration, out: &mut ReplicaOutput<L::Write>) {
        if self.directory_check.run.number == 0 {
            return;
        }
        self.directory_check.sent_to.clear();
        self.directory_check.settle(now, self.me, &self.applied.conf);
        if self.directory_check.is_passive() {
            let conf = self.directory_check.voters(&self.applied.conf);
            for id in conf.voters.iter().copied() {
                self.send_run(id, out);
            }
            return;
        }
        self.share_promise(now, out);
        let recorded = self
            .directory_check
            .recorded
            .get(&self.me)
            .is_some_and(|run| run.number >= self.directory_check.run.number);
        if recorded || self.members.len() < 2 {
            return;
        }
        let again = self
            .directory_check
            .last_sent_to_leader
            .is_none_or(|at| now.saturating_sub(at) >= ANNOUNCE_INTERVAL);
        match self.leadership.leader {
            Some(leader) if leader == self.me => {
                self.queue_run_record(now, self.me, self.directory_check.run)
            }
            Some(leader) if again => {
                self.directory_check.last_sent_to_leader = Some(now);
                self.send_run(leader, out);
            }
            _ => {}
        }
    }

    /// Sends this member's last promise to all members, because the leader alone may forget it.
    fn share_promise(&mut self, now: Duration, out: &mut ReplicaOutput<L::Write>) {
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

    fn send_run(&mut self, to: NodeId, out: &mut ReplicaOutput<L::Write>) {
        if to == self.me
            || self.directory_check.stale.is_some()
            || !self.directory_check.sent_to.insert(to)
        {
            return;
        }
        let end = self.directory_check.is_passive().then_some(self.directory_check.began);
        out.frames.push((to, PeerFrame::AnnounceRun { run: self.directory_check.run, end }));
    }

    /// Whether Raft's messages are accepted. While they are not, this run is also announced to
    /// their senders: a member that has just joined knows no others.
    pub(crate) fn accepts_raft(&mut self, from: NodeId, out: &mut ReplicaOutput<L::Write>) -> bool {
        if self.directory_check.is_passive() {
            self.send_run(from, out);
        }
        !self.directory_check.is_passive()
    }

    /// Handles a member's announcement of its run. The entry that records the run precedes in the
    /// leader's log every entry that the member can acknowledge from now on.
    pub(crate) fn handle_run(
        &mut self,
        now: Duration,
        from: NodeId,
        run: MemberRun,
        end: Option<(Term, Index)>,
        out: &mut ReplicaOutput<L::Write>,
    ) {
        let stale = self.directory_check.find_staleness(from, run, end);
        let leads = self.leadership.ready && self.has_applied_own_term();
        let conf = self.applied.conf.clone();
        let applied = self.applied.index;
        out.frames.push((from, PeerFrame::RunReply { run, stale, leads, conf, applied }));
        if stale.is_some() {
            return;
        }
        let known = self.directory_check.announced.entry(from).or_default();
        *known = (*known).max(run);
        if self.leads() {
            self.queue_run_record(now, from, run);
        }
    }

    /// Handles another member's response to this member's run.
    pub(crate) fn handle_run_reply(
        &mut self,
        now: Duration,
        from: NodeId,
        (run, stale, leads): (MemberRun, Option<StaleDirectory>, bool),
        out: &mut ReplicaOutput<L::Write>,
    ) {
        if run != self.directory_check.run {
            return;
        }
        match stale {
            // A promise made after the check was over says nothing about the start of this run.
            Some(StaleDirectory::Promised { .. }) if self.directory_check.finished => {}
            // Its thief could have every member give up its data.
            Some(_) if self.core.witness() == Some(from) => {
                let is_new = !std::mem::replace(&mut self.directory_check.witness_objects, true);
                if is_new && !self.directory_check.finished {
                    tracing::warn!(
                        "the witness says that this data directory is an old copy; waiting for a \
                         leader"
                    );
                }
            }
            Some(stale) => self.mark_stale(stale, out),
            None => {
                self.directory_check.confirmed_by.insert(from);
                self.directory_check.leader_confirmed |= leads;
                self.directory_check.settle(now, self.me, &self.applied.conf);
            }
        }
    }

    /// Handles the runs that the replicated state has recorded.
    pub(crate) fn runs_recorded(
        &mut self,
        runs: Vec<(NodeId, MemberRun)>,
        out: &mut ReplicaOutput<L::Write>,
    ) {
        self.directory_check.recorded = runs.into_iter().collect();
        let own = self.directory_check.recorded.get(&self.me).copied().unwrap_or_default();
        let later = own.number > self.directory_check.run.number
            || (own.number == self.directory_check.run.number
                && own.boot != self.directory_check.run.boot);
        if self.directory_check.run.number > 0 && later {
            self.mark_stale(StaleDirectory::Run { newest: own.number }, out);
        }
    }

    /// Forgets everything about removed members.
    pub(crate) fn forget_runs(&mut self) {
        let known: BTreeSet<NodeId> = self.members.iter().map(|member| member.record.id).collect();
        self.directory_check.announced.retain(|id, _| known.contains(id));
        self.directory_check.promises.retain(|id, _| known.contains(id));
        self.directory_check.proposed.retain(|id, _| known.contains(id));
    }

    fn mark_stale(&mut self, stale: StaleDirectory, out: &mut ReplicaOutput<L::Write>) {
        self.directory_check.stale = Some(stale);
        out.stale_directory = Some(stale);
    }

    fn queue_run_record(&mut self, now: Duration, id: NodeId, run: MemberRun) {
        let recorded =
            self.directory_check.recorded.get(&id).is_some_and(|known| known.number >= run.number);
        let lately = self.directory_check.proposed.get(&id).is_some_and(|(known, at)| {
            *known == run && now.saturating_sub(*at) < ANNOUNCE_INTERVAL
        });
        if !recorded && !lately && self.members.iter().any(|member| member.record.id == id) {
            self.directory_check.due.insert(id, run);
        }
    }

    /// Takes the runs that the leader has to record.
    pub(crate) fn take_due_runs(&mut self, now: Duration) -> Vec<(NodeId, MemberRun)> {
        let due = std::mem::take(&mut self.directory_check.due);
        self.directory_check.proposed.extend(due.iter().map(|(id, run)| (*id, (*run, now))));
        due.into_iter().collect()
    }
}
