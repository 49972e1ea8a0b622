//! Distributes Raft's output, and does whatever is due: deadlines, changes of leadership, reads,
//! promotions and shutdown.

use std::time::Duration;

use raft_kv_consensus::raft::{LogView, RaftInput, RaftOutput, RaftStatus};
use raft_kv_store::{CommandResponse, ProposalResult};
use raft_kv_types::error::{Error, NotDone, Rejection, StorageFailure, Unknown};
use raft_kv_types::{
    ConfChange, ConfProposal, Leadership, LeaseId, LeaseStatus, Member, MemberKind, MemberKinds,
};

use crate::apply::{ApplyReport, ApplyWork};
use crate::catch_up::CatchUpTracker;
use crate::engine::{Engine, EngineOutput, PendingTransfer};
use crate::flow_control::FlowControl;
use crate::lease_calls::LeaseCall;
use crate::leases::LeaseLookup;
use crate::reads::{IndexWaiter, LeaseCaller};
use crate::request::NodeResponse;
use crate::responders::Responders;
use crate::wire::PeerFrame;
use crate::{membership, mutation};

/// How long a clean shutdown waits for leadership to move and for requests to be answered.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(3);

impl<L: LogView> Engine<L> {
    /// Passes an input to Raft and distributes what comes out.
    pub(crate) fn step(
        &mut self,
        now: Duration,
        input: RaftInput<L::Proof>,
        out: &mut EngineOutput<L::Write>,
    ) -> Result<(), StorageFailure> {
        let output = self.core.step(input)?;
        if self.core.handed_out() > self.applied.index {
            self.health.committed(now, self.core.handed_out());
            self.job.committed(now, self.core.handed_out());
        }
        self.distribute_output(now, output, out);
        Ok(())
    }

    fn distribute_output(
        &mut self,
        now: Duration,
        output: RaftOutput<L::Write>,
        out: &mut EngineOutput<L::Write>,
    ) {
        if let Some(leadership) = output.leadership {
            self.leadership_changed(leadership, out);
        }
        out.silent_leader = output.silent_leader.or(out.silent_leader);

        for (to, message) in output.messages {
            self.directory_check.note_own_promise(message.promise());
            if message.is_snapshot() {
                self.snapshots.start_transfer(to);
                out.snapshots.push((to, message));
            } else {
                out.frames.push((to, PeerFrame::Raft(message)));
            }
        }

        // The log must not record a snapshot before the state has it. So later writes are held back
        // until the installation is reported.
        if let Some(meta) = output.install {
            out.apply.push(ApplyWork::Install(meta));
            self.held_writes.push_back(Vec::new());
        }
        match self.held_writes.back_mut() {
            Some(held_writes) => held_writes.extend(output.writes),
            None => out.writes.extend(output.writes),
        }
        if !output.committed.is_empty() {
            out.apply.push(ApplyWork::Entries(output.committed));
        }

        for (context, index) in output.reads {
            for (from, context) in self.reads.confirm(self.me, context, index) {
                out.frames.push((from, PeerFrame::ReadConfirmed { context, index: Some(index) }));
            }
        }
        for context in output.rejected_reads {
            self.reads.rejected(context);
        }

        self.take_back(output.rejected, out);
        if let Some(rejected) = output.rejected_conf_change {
            self.decline(rejected.proposal.request, rejected.reason, out);
        }

        // Making a checkpoint flushes the state.
        let wants_checkpoint = !output.want_snapshot.is_empty() && self.disk.can_flush();
        if wants_checkpoint && self.snapshots.start_checkpoint(now) {
            out.make_checkpoint = true;
        }
    }

    fn leadership_changed(&mut self, leadership: Leadership, out: &mut EngineOutput<L::Write>) {
        let was_leader = self.leads();
        let before = std::mem::replace(&mut self.leadership, leadership);
        let is_other_leader = leadership.leader != before.leader;
        let has_moved = is_other_leader || leadership.term != before.term;

        if has_moved {
            self.forget_leader(out);
        }

        if self.leads() && (!was_leader || has_moved) {
            self.leases.start_leading(self.lease_clock.now());
        } else if !self.leads() && was_leader {
            self.send_lease_times(before.term, out);
            self.leases.stop_leading();
        }

        if leadership.leader.is_some() && has_moved {
            self.pending.wake();
        }
        if leadership.leader.is_some() && is_other_leader {
            self.answer_transfers(out);
        }
        out.leadership = Some(leadership);
    }

    /// Abandons everything that was tied to the previous leader or its term.
    fn forget_leader(&mut self, out: &mut EngineOutput<L::Write>) {
        for (from, context) in self.reads.leader_changed() {
            out.frames.push((from, PeerFrame::ReadConfirmed { context, index: None }));
        }

        // The members that forwarded these requests retry them with the new leader, or with this
        // member in its new term.
        let forwarded: Vec<_> = self.forwarded.drain(..).collect();
        for proposal in forwarded {
            self.decline(Some(proposal.request), Error::NotDone(NotDone::NotLeader), out);
        }

        self.forward_retry.leader_changed();
        self.health_reports.clear();
        self.flow_control = FlowControl::default();
        self.job.forget_steps();
        self.lease_calls.leader_changed();
        for reader in std::mem::take(&mut self.deferred_renewals) {
            self.reads.add(reader);
        }
    }

    /// Answers the requests for a leadership transfer, now that another member leads.
    fn answer_transfers(&mut self, out: &mut EngineOutput<L::Write>) {
        for PendingTransfer { ticket, to, .. } in std::mem::take(&mut self.transfers) {
            let is_done = to.is_none() || to == self.leadership.leader;
            let result = if is_done {
                Ok(NodeResponse::Done)
            } else {
                Err(Error::NotDone(NotDone::NotLeader))
            };
            out.answers.push((ticket, result));
        }
    }

    /// The status of Raft, in which a member is active if it has responded within
    /// [`membership::UNRESPONSIVE_AFTER`].
    pub(crate) fn status_with_recent_responses(&self, now: Duration) -> RaftStatus {
        let mut status = self.core.status();
        for (id, progress) in &mut status.progress {
            progress.recent_active |=
                self.responders.heard_within(now, *id, membership::UNRESPONSIVE_AFTER);
        }
        status
    }

    /// Does everything that depends on time.
    pub(crate) fn tick(
        &mut self,
        now: Duration,
        out: &mut EngineOutput<L::Write>,
    ) -> Result<(), StorageFailure> {
        self.announce_incarnation(now, out);
        self.check_cluster_version(now, out);
        self.tick_raft(now, out)?;

        if self.leads() {
            let status = self.core.status();
            self.responders.tick(now, &status);
            self.catch_up.tick(now, &self.status_with_recent_responses(now));
            if status.transfer_to.is_none() {
                // If there was a handover, it has failed.
                self.lease_handover.successor = None;
            }
        } else {
            self.responders = Responders::default();
            self.catch_up = CatchUpTracker::default();
        }
        self.check_health(now, out)?;

        self.tick_requests(now, out);

        if self.stopping.is_some() {
            self.transfer_leadership(now, out)?;
        } else if self.leads() && self.leadership.ready {
            self.promote(now, out)?;
        }

        self.flush_if_due(now, out);
        if let Some(index) = self.snapshots.take_unused(now, self.disk.space) {
            self.core.withdraw_snapshot();
            out.unused_checkpoint = Some(index);
        }
        Ok(())
    }

    fn tick_raft(
        &mut self,
        now: Duration,
        out: &mut EngineOutput<L::Write>,
    ) -> Result<(), StorageFailure> {
        // Raft's clock stands still until the check for a stale directory is over, so that the
        // member does not campaign before then.
        if !self.directory_check.is_passive() {
            self.step(now, RaftInput::Tick, out)?;

            // The only voter need not wait for an election timeout.
            if self.leadership.leader.is_none() && self.applied.conf.voters == [self.me] {
                self.step(now, RaftInput::Campaign, out)?;
            }
        }

        for to in self.snapshots.take_due_probes(now) {
            self.step(now, RaftInput::SnapshotSent { to, ok: true }, out)?;
        }
        Ok(())
    }

    /// Answers the requests whose deadline has passed, and repeats what may have been lost.
    fn tick_requests(&mut self, now: Duration, out: &mut EngineOutput<L::Write>) {
        let no_leader = self.leadership.leader.is_none();
        // Without a leader, or without the disk space to apply the job's steps, this member may never
        // see the job end.
        if !no_leader && self.disk.pause(now).is_none() {
            self.pending.postpone_job_deadline(now);
        }

        for (ticket, error) in self.pending.tick(now, no_leader) {
            out.answers.push((ticket, Err(error)));
        }
        self.request_close(now, out);
        self.expire_reads(now, no_leader, out);

        let retry_after = self.election_timeout / 2;
        self.reads.tick(now, self.leadership.leader, retry_after);
        for call in self.lease_calls.take_due(now, retry_after) {
            if self.pending_reads.contains_key(&call.ticket) {
                self.send_lease_request(now, call, out);
            }
        }
    }

    fn expire_reads(&mut self, now: Duration, no_leader: bool, out: &mut EngineOutput<L::Write>) {
        let late: Vec<_> = self
            .pending_reads
            .iter()
            .filter(|(_, deadline)| **deadline <= now)
            .map(|(ticket, _)| *ticket)
            .collect();
        if late.is_empty() && self.transfers.is_empty() {
            return;
        }

        let why = if no_leader { NotDone::NoLeader } else { NotDone::Deadline };
        for ticket in &late {
            self.pending_reads.remove(ticket);
            out.answers.push((*ticket, Err(Error::NotDone(why.clone()))));
        }
        let pending_reads = &self.pending_reads;
        let gone = |ticket| !pending_reads.contains_key(&ticket);
        self.reads.forget(gone);
        self.lease_calls.forget(gone);

        // Unlike a read, a transfer may still take effect.
        let is_late = |transfer: &mut PendingTransfer| transfer.deadline <= now;
        for PendingTransfer { ticket, .. } in self.transfers.extract_if(.., is_late) {
            out.answers.push((ticket, Err(Error::Unknown(Unknown::Deadline))));
        }
    }

    /// Promotes one learner that has caught up (thesis, §4.2.1).
    fn promote(
        &mut self,
        now: Duration,
        out: &mut EngineOutput<L::Write>,
    ) -> Result<(), StorageFailure> {
        let status = self.core.status();
        let needs_operator = |id| self.kinds.get(&id) == Some(&MemberKind::Learner);
        let learner = membership::promotable_learners(&self.members, &status)
            .find(|id| !needs_operator(*id) && self.may_get_vote(now, *id));
        let Some(id) = learner else { return Ok(()) };

        let proposal = ConfProposal { change: ConfChange::Promote(id), request: None };
        self.step(now, RaftInput::ProposeConf { proposal }, out)
    }

    /// Handles a finished piece of work of the apply stage.
    pub(crate) fn applied(
        &mut self,
        now: Duration,
        report: ApplyReport,
        out: &mut EngineOutput<L::Write>,
    ) -> Result<(), StorageFailure> {
        let newer_term = report.applied.term > self.applied.term;
        self.applied = report.applied.clone();
        self.health.applied(now, self.applied.index);
        self.revision = report.revision;
        self.supported_versions.cluster =
            self.supported_versions.cluster.max(report.cluster_version);
        self.flushes.applied(report.bytes, report.flush_due);
        self.flushes.is_overdue = report.flush_overdue;
        self.flushes.quota = report.space.usage.quota;
        self.note_disk_usage(now, &report, out);

        // The outcomes come first. Only an attempt that has none can be retried.
        for outcome in report.outcomes {
            self.answer(outcome, out);
        }
        if report.installed {
            for ticket in self.pending.skipped(self.applied.term) {
                out.answers.push((ticket, Err(Error::Unknown(Unknown::SkippedBySnapshot))));
            }
            let held_writes = self.held_writes.pop_front();
            out.writes.extend(held_writes.expect("writes are held back during each installation"));
        }
        if newer_term {
            self.pending.term_applied(self.applied.term);
        }
        self.retry_closed();

        match report.all_leases {
            Some(leases) => self.leases.reset(&leases, self.applied.index, self.lease_clock.now()),
            None => self.leases.applied(&report.leases, self.applied.index, self.lease_clock.now()),
        }
        self.leases.forget_revocations(self.applied.index);
        let has_job_ended = self.job.applied(now, self.applied.index, report.job);
        if has_job_ended {
            self.leases.retry_expiries(self.lease_clock.now());
        }
        if report.job.is_some() {
            // The leader paces the job by these reports.
            self.health.make_report_due();
            self.report_health(now, out);
        }

        if let Some(incarnations) = report.incarnations {
            // The incarnation must be known as soon as this member restarts: see
            // docs/src/internals/disk-format.md.
            self.flushes.request();
            self.incarnations_recorded(incarnations, out);
        }
        if let Some(stranded) = report.stranded {
            self.stranded = stranded;
        }
        if let Some(members) = report.members {
            self.is_forming = report.is_forming;
            self.members_changed(members, report.kinds, out);
        }
        if report.erase_to > self.erase_to {
            self.erase_to = report.erase_to;
            if self.must_erase() {
                self.flushes.request();
            }
        }

        self.resume_applying(now, out)
    }

    fn members_changed(
        &mut self,
        members: Vec<Member>,
        kinds: MemberKinds,
        out: &mut EngineOutput<L::Write>,
    ) {
        // A member starts with the configuration in its state. If all members crashed before a
        // flush, they would use the old configuration, and could wait forever for a member that is
        // gone.
        self.flushes.request();
        self.members = members.clone();
        self.kinds = kinds;
        self.forget_incarnations();
        out.members = Some(members);
    }

    /// Answers the request that has this outcome, if its client waits at this member.
    fn answer(&mut self, outcome: ProposalResult, out: &mut EngineOutput<L::Write>) {
        if matches!(outcome.result, Ok(CommandResponse::JobStarted)) {
            return self.pending.job_started(&outcome.request);
        }
        let Some(ticket) = self.pending.finish(&outcome.request) else {
            return;
        };

        let revision = outcome.revision;
        let term = self.applied.term;
        let result = match outcome.result {
            Ok(CommandResponse::TooLarge) => Err(Error::Unknown(Unknown::ResponseTooLarge)),
            Ok(response) => Ok(NodeResponse::Applied { revision, term, answer: response }),
            Err(Rejection::BlockedByJob) => Err(Error::NotDone(NotDone::Blocked)),
            Err(rejection) => Err(Error::Rejected(rejection)),
        };
        out.answers.push((ticket, result));
    }

    /// Starts a read index round for the pending reads. A follower asks the leader for the index,
    /// and then serves the reads from its own state (thesis, §6.4).
    pub(crate) fn confirm_reads(
        &mut self,
        now: Duration,
        out: &mut EngineOutput<L::Write>,
    ) -> Result<(), StorageFailure> {
        let Some(leader) = self.leadership.leader else {
            return Ok(());
        };

        if !self.leads() {
            if let Some(context) = self.reads.start(leader, now) {
                out.frames.push((leader, PeerFrame::ReadIndex { context }));
            }
        } else if self.leadership.ready
            && let Some(context) = self.reads.start(leader, now)
        {
            self.step(now, RaftInput::Read { context }, out)?;
        }
        Ok(())
    }

    /// Serves the reads whose index is applied, and the lease requests that need not wait for that.
    pub(crate) fn serve_reads(&mut self, out: &mut EngineOutput<L::Write>) {
        let mut readers = std::mem::take(&mut self.deferred_renewals);
        // An entry of an earlier leader could end any lease.
        let knows_leases = self.has_applied_own_term() && !mutation!(RenewAfterApply);
        readers.extend(self.reads.ready_leases(|id| knows_leases && self.leases.stays(id)));
        readers.extend(self.reads.ready(self.applied.index));

        for reader in readers {
            match reader {
                IndexWaiter::Local(ticket) => {
                    if self.pending_reads.remove(&ticket).is_some() {
                        out.answers.push((ticket, Ok(NodeResponse::MayRead)));
                    }
                }
                IndexWaiter::Lease { to, id, renew } => self.serve_lease(to, id, renew, out),
                IndexWaiter::Remote { .. } => {
                    unreachable!("other members' requests wait at those members")
                }
            }
        }
    }

    fn serve_lease(
        &mut self,
        to: LeaseCaller,
        id: LeaseId,
        renew: bool,
        out: &mut EngineOutput<L::Write>,
    ) {
        let result = if self.leads() {
            // The job may have been started by an earlier leader, so the timers do not know of it.
            let lookup = match self.job.ends_lease(id) {
                true => LeaseLookup::Expiring,
                false => self.leases.lookup(id, renew, self.lease_clock.now()),
            };
            match lookup {
                LeaseLookup::Status(status) => Ok(status),
                LeaseLookup::NotFound if renew => {
                    Err(Error::Rejected(Rejection::LeaseNotFound { id }))
                }
                LeaseLookup::NotFound => Ok(LeaseStatus {
                    id,
                    remaining: None,
                    granted: Duration::ZERO,
                    keys: Vec::new(),
                }),
                LeaseLookup::Expiring => {
                    self.deferred_renewals.push(IndexWaiter::Lease { to, id, renew });
                    return;
                }
            }
        } else {
            Err(Error::NotDone(NotDone::NotLeader))
        };

        match to {
            LeaseCaller::Remote(from, request) => {
                out.frames.push((from, PeerFrame::LeaseReply { request, result }));
            }
            LeaseCaller::Local(ticket) => {
                self.end_lease_call(LeaseCall { ticket, id, renew }, result, out)
            }
        }
    }

    /// Answers a local client. After a change of the leader, its call is sent again until it times
    /// out.
    pub(crate) fn end_lease_call(
        &mut self,
        call: LeaseCall,
        result: Result<LeaseStatus, Error>,
        out: &mut EngineOutput<L::Write>,
    ) {
        if result == Err(Error::NotDone(NotDone::NotLeader)) {
            self.lease_calls.retry(call);
        } else if self.pending_reads.remove(&call.ticket).is_some() {
            out.answers.push((call.ticket, result.map(NodeResponse::Lease)));
        }
    }

    /// The process is shutting down: transfers leadership, answers pending requests, then stops.
    pub(crate) fn stop(
        &mut self,
        now: Duration,
        out: &mut EngineOutput<L::Write>,
    ) -> Result<(), StorageFailure> {
        if self.stopping.is_none() {
            self.stopping = Some(now);
            self.transfer_leadership(now, out)?;
        }
        Ok(())
    }

    /// Transfers leadership, unless a transfer is running. A transfer may fail, and this member may
    /// win an election while requests are pending, so every tick calls this again.
    pub(crate) fn transfer_leadership(
        &mut self,
        now: Duration,
        out: &mut EngineOutput<L::Write>,
    ) -> Result<(), StorageFailure> {
        let has_successor = self.leads() && self.other_voters().next().is_some();
        if has_successor && self.core.status().transfer_to.is_none() {
            self.transfer_to(now, None, out)?;
        }
        Ok(())
    }

    /// Completes a shutdown once nothing is left to wait for, or its time is up.
    pub(crate) fn check_stop(&mut self, now: Duration, out: &mut EngineOutput<L::Write>) {
        let Some(since) = self.stopping else {
            return;
        };
        let can_hand_over = self.leads() && self.other_voters().next().is_some();
        let has_requests = !self.pending.is_empty() || !self.pending_reads.is_empty();
        if (can_hand_over || has_requests) && now.saturating_sub(since) < SHUTDOWN_TIMEOUT {
            return;
        }

        for (ticket, error) in self.pending.stop() {
            out.answers.push((ticket, Err(error)));
        }
        for ticket in std::mem::take(&mut self.pending_reads).into_keys() {
            out.answers.push((ticket, Err(Error::NotDone(NotDone::ShuttingDown))));
        }
        out.stopped = true;
    }
}
