//! Proposals: the leader batches pending requests into log entries, and other members forward them
//! to it.
//!
//! Batching is from the thesis, §10.2.2.

use std::time::Duration;

use bytes::Bytes;
use raft_kv_consensus::raft::{LogView, RaftInput, RaftStatus};
use raft_kv_store::{Command, DiskLimit, EntryData, Proposal};
use raft_kv_types::error::{Error, NotDone, Rejection, StorageFailure};
use raft_kv_types::{
    ConfChange, ConfProposal, DeleteRequest, LeaseId, NodeId, PutRequest, RequestId, Txn, TxnOp,
};

use crate::engine::{Engine, EngineOutput};
use crate::pending_requests::Attempt;
use crate::wire::PeerFrame;
use crate::{limits, membership};

/// A log entry gets no more requests once they return or keep this many previous values.
const MAX_ENTRY_LOADED_VALUES: usize = 16;
/// How long a leader may delay notifying the other members of committed entries if none of their
/// clients waits for them. The next entries carry the same information.
const MAX_COMMIT_NOTIFICATION_DELAY: Duration = Duration::from_millis(2);

impl<L: LogView> Engine<L> {
    /// Batches pending requests into entries, or forwards them to the leader. Requests stay in the
    /// queue while they cannot be committed or applied, so a request that times out there has
    /// certainly not taken effect.
    pub(crate) fn propose(
        &mut self,
        now: Duration,
        out: &mut EngineOutput<L::Write>,
    ) -> Result<(), StorageFailure> {
        match self.leadership.leader {
            Some(_) if self.leads() => self.propose_as_leader(now, out),
            Some(leader) if !self.core.is_cut_off() && !self.core.is_apply_queue_full() => {
                self.forward_pending(now, leader, out);
                Ok(())
            }
            _ => Ok(()),
        }
    }

    fn propose_as_leader(
        &mut self,
        now: Duration,
        out: &mut EngineOutput<L::Write>,
    ) -> Result<(), StorageFailure> {
        let room = self.room_in_log(now);
        let disk_limit = self.disk_reports.limit(&self.applied.conf);
        let mut batcher =
            EntryBatcher { time: self.wall_clock, disk_limit, ..EntryBatcher::default() };

        // Expiries are held back whenever writes are.
        let may_expire = room > 0 && self.job.write_pause(now).is_none();
        let expired =
            if may_expire { self.leases.expire(self.lease_clock.now()) } else { Vec::new() };
        self.batch_own_proposals(now, &expired, &mut batcher);
        // An expiry has an entry of its own. If that counted against the room in the log, it could
        // leave none for clients.
        let own_entries = batcher.entries.len();

        let takes_forwarded = !self.forwarded.is_empty() && room > 0;
        let is_cut_off = self.core.is_cut_off();
        let mut conf_changes = Vec::new();
        let mut revoked_leases = Vec::new();
        loop {
            let is_full = (batcher.entries.len() - own_entries) as u64 >= room;
            let next =
                if is_full { None } else { self.next_proposal(now, batcher.room(), is_cut_off) };
            match next {
                Some((Attempt::Proposal(proposal), size)) => {
                    if let Command::LeaseRevoke { id } = proposal.command {
                        revoked_leases.push(id);
                    }
                    batcher.push(proposal, size);
                }
                Some((Attempt::Conf(proposal), _)) => conf_changes.push(proposal),
                None if batcher.batch.is_empty() => break,
                // The next request may fit into an empty entry.
                None => batcher.close(),
            }
        }

        if !batcher.entries.is_empty() {
            self.disk.append(batcher.entries.iter().map(Bytes::len).sum());
            self.step(now, RaftInput::Propose { entries: batcher.entries }, out)?;
            // These leases must not be renewed while their revocation is in the log.
            self.leases.revoking(revoked_leases, self.core.last_index());
            self.leases.expiry_logged(expired, self.core.last_index());
            if takes_forwarded {
                self.commit_announcer.forwarded = self.core.last_index();
            }
        }

        for proposal in conf_changes {
            self.propose_conf(now, proposal, out)?;
        }
        if room > 0 {
            self.propose_job_step(now, disk_limit, out)?;
        }
        Ok(())
    }

    /// Proposes the next step of the running job if it is due. While a flush is overdue, a step
    /// could fill the write buffer, and then every request would wait for the disk.
    fn propose_job_step(
        &mut self,
        now: Duration,
        disk_limit: DiskLimit,
        out: &mut EngineOutput<L::Write>,
    ) -> Result<(), StorageFailure> {
        if !self.job.is_step_due() || self.flushes.holds_back_jobs() {
            return Ok(());
        }

        let reports = self.other_voters().filter_map(|id| self.health_of(now, id));
        if let Some(until) = self.job.pause_for_followers(now, reports) {
            out.wake = Some(until);
            return Ok(());
        }

        let proposals = vec![self.internal(Command::ContinueJob)];
        let entry = EntryData { proposals, time: self.wall_clock, disk_limit }.to_bytes();
        let last_index = self.core.last_index();
        self.step(now, RaftInput::Propose { entries: vec![entry] }, out)?;

        // Raft accepts no entries while leadership is being transferred.
        if self.core.last_index() > last_index {
            self.job.proposed(now, self.core.last_index());
        }
        Ok(())
    }

    /// The number of entries that may be appended now, without leaving the state machine or the
    /// possible successors too far behind, and without filling the disk.
    fn room_in_log(&mut self, now: Duration) -> u64 {
        if self.core.is_apply_queue_full() {
            return 0;
        }
        let for_successors = self.flow_control.limit(now, self.other_voters());
        let for_disk = self.applied.index + self.disk.window();
        for_successors.min(for_disk).saturating_sub(self.core.last_index())
    }

    /// Adds the proposals that the leader makes on its own initiative.
    fn batch_own_proposals(
        &mut self,
        now: Duration,
        expired: &[LeaseId],
        batcher: &mut EntryBatcher,
    ) {
        if !expired.is_empty() {
            let expiry = Command::LeaseExpire { ids: expired.to_vec(), term: self.leadership.term };
            batcher.push(self.internal(expiry), 0);
        }

        // These proposals cannot wait for room in the log, because they must precede the next
        // membership change, which needs no room.
        for (id, incarnation) in self.take_due_incarnations(now) {
            batcher.push(self.internal(Command::RecordIncarnation { id, incarnation }), 0);
        }
        if let Some(proposal) = self.propose_cluster_version(now) {
            batcher.push(proposal, 0);
        }

        if self.has_applied_own_term() && self.disk.window() > 0 {
            for command in self.disk_reports.due_commands(now, &self.applied.conf) {
                batcher.push(self.internal(command), 0);
            }
        }
    }

    /// Announces the commit index to the followers. This happens at once if a client of a follower
    /// may wait for it. Otherwise the next entries carry the index if they come soon, which saves
    /// each follower a message and a response.
    pub(crate) fn announce_commit(
        &mut self,
        now: Duration,
        out: &mut EngineOutput<L::Write>,
    ) -> Result<(), StorageFailure> {
        let Some(announced) = self.core.unannounced_commit() else {
            self.commit_announcer.deadline = None;
            return Ok(());
        };

        let latest = now + MAX_COMMIT_NOTIFICATION_DELAY;
        let deadline = *self.commit_announcer.deadline.get_or_insert(latest);
        let is_awaited = self.commit_announcer.forwarded > announced;
        if is_awaited || now >= deadline {
            self.commit_announcer.deadline = None;
            return self.step(now, RaftInput::AnnounceCommit, out);
        }

        out.wake = Some(deadline);
        Ok(())
    }

    /// The next request that fits, and its size. Forwarded requests go first, because they have
    /// waited longer.
    fn next_proposal(
        &mut self,
        now: Duration,
        room: usize,
        is_cut_off: bool,
    ) -> Option<(Attempt, usize)> {
        if let Some(proposal) = self.forwarded.front() {
            let size = Proposal::size_of(&proposal.origin, &proposal.command);
            if size > room {
                return None;
            }
            return self.forwarded.pop_front().map(|proposal| (Attempt::Proposal(proposal), size));
        }

        // This member's own requests stay queued while it is cut off, so that their outcome is
        // certain if they time out.
        if is_cut_off { None } else { self.pending.next_attempt(now, self.leadership.term, room) }
    }

    /// Proposes a membership change if it is safe now, and otherwise declines it.
    pub(crate) fn propose_conf(
        &mut self,
        now: Duration,
        proposal: ConfProposal,
        out: &mut EngineOutput<L::Write>,
    ) -> Result<(), StorageFailure> {
        let Err(error) = self.check_conf_now(now, &proposal.change) else {
            return self.step(now, RaftInput::ProposeConf { proposal }, out);
        };

        // A leader does not remove itself. It hands over, and the request is retried with its
        // successor (thesis, §4.2.2).
        let removes_leader = proposal.change == ConfChange::Remove(self.me);
        if removes_leader && error == Error::NotDone(NotDone::NotLeader) {
            self.transfer_to(now, None, out)?;
        }
        self.decline(proposal.request, error, out);
        Ok(())
    }

    fn check_conf_now(&self, now: Duration, change: &ConfChange) -> Result<(), Error> {
        // A leader must first commit an entry of its own term. Otherwise, its change and a change
        // by an earlier leader could have disjoint quorums. See Ongaro, "bug in single-server
        // membership changes", raft-dev, July 2015.
        if !self.leadership.ready {
            return Err(Error::NotDone(NotDone::ChangeInProgress));
        }

        let is_new_leader = self.responders.time_as_leader(now) < membership::UNRESPONSIVE_AFTER;
        match self.check_conf(change, self.status_with_recent_responses(now)) {
            // A new leader has not heard from every member yet.
            Err(Error::Rejected(Rejection::MemberRequired { .. })) if is_new_leader => {
                Err(Error::NotDone(NotDone::ChangeInProgress))
            }
            checked => checked,
        }
    }

    /// Like [`membership::check`], but a removal must also leave enough members that accept each
    /// other's certificates. Members left behind by a CA rotation may be reachable for a moment
    /// longer. After that they need a quorum to get a new certificate.
    fn check_conf(&self, change: &ConfChange, mut status: RaftStatus) -> Result<(), Error> {
        membership::check(change, &self.members, &status, self.me)?;
        if self.stranded.ids.is_empty() || !matches!(change, ConfChange::Remove(_)) {
            return Ok(());
        }

        for id in &self.stranded.ids {
            status.progress.entry(*id).and_modify(|progress| progress.recent_active = false);
        }
        match membership::check(change, &self.members, &status, self.me) {
            // These members get their certificates in the meantime, so the change is retried.
            Err(_) if self.stranded.is_rotating => Err(Error::NotDone(NotDone::ChangeInProgress)),
            checked => checked,
        }
    }

    /// Tells the origin of a request that it was not proposed.
    pub(crate) fn decline(
        &mut self,
        request: Option<RequestId>,
        error: Error,
        out: &mut EngineOutput<L::Write>,
    ) {
        let Some(request) = request else {
            return;
        };

        if request.member != self.me {
            let declined = PeerFrame::Declined { requests: vec![request], why: error };
            out.frames.push((request.member, declined));
        } else if matches!(error, Error::NotDone(_)) {
            self.pending.declined(&request);
        } else if let Some(ticket) = self.pending.finish(&request) {
            out.answers.push((ticket, Err(error)));
        }
    }

    /// Forwards pending requests to the leader, to be proposed in its current term or never.
    fn forward_pending(&mut self, now: Duration, leader: NodeId, out: &mut EngineOutput<L::Write>) {
        let term = self.leadership.term;
        let mut proposals = Vec::new();
        let mut room = limits::MAX_ENTRY_BATCH_BYTES;

        loop {
            // A request of any size fits into an empty frame.
            let fits = if proposals.is_empty() { usize::MAX } else { room };
            match self.pending.next_attempt(now, term, fits) {
                Some((Attempt::Proposal(proposal), size))
                    if proposals.len() < limits::MAX_ENTRY_BATCH_REQUESTS =>
                {
                    room = room.saturating_sub(size);
                    proposals.push(proposal);
                }
                Some((Attempt::Proposal(proposal), size)) => {
                    let full = std::mem::replace(&mut proposals, vec![proposal]);
                    out.frames.push((leader, PeerFrame::Forward { term, proposals: full }));
                    room = limits::MAX_ENTRY_BATCH_BYTES.saturating_sub(size);
                }
                Some((Attempt::Conf(proposal), _)) => {
                    out.frames.push((leader, PeerFrame::ForwardConf { term, proposal }));
                }
                None if proposals.is_empty() => break,
                None => {
                    let full = std::mem::take(&mut proposals);
                    out.frames.push((leader, PeerFrame::Forward { term, proposals: full }));
                    room = limits::MAX_ENTRY_BATCH_BYTES;
                }
            }
        }
    }

    /// A proposal without a client.
    pub(crate) fn internal(&mut self, command: Command) -> Proposal {
        // The numbers of client attempts count up from 1 and these count down, so they never
        // collide.
        self.internal_seq += 1;
        let seq = u64::MAX - self.internal_seq;
        Proposal { request: RequestId { member: self.me, boot: self.boot, seq }, ..command.into() }
    }

    /// Takes back proposals that Raft did not accept, because leadership is moving or too much is
    /// uncommitted.
    pub(crate) fn take_back(&mut self, entries: Vec<Bytes>, out: &mut EngineOutput<L::Write>) {
        for entry in entries {
            let data = EntryData::from_bytes(entry).expect("encoded by this member just now");
            for proposal in data.proposals {
                self.decline(Some(proposal.request), Error::NotDone(NotDone::NotLeader), out);
            }
        }
    }
}

/// Batches proposals into entries.
#[derive(Default)]
struct EntryBatcher {
    entries: Vec<Bytes>,
    /// The proposals of the current entry.
    batch: Vec<Proposal>,
    /// The time of the entries.
    time: i64,
    disk_limit: DiskLimit,
    /// The size of the current entry, in bytes.
    used: usize,
    /// The sum of the [`weight`] of its commands.
    weight: usize,
}

/// The share of an entry that a command takes, out of [`limits::MAX_ENTRY_BATCH_REQUESTS`]. Each
/// member holds everything that an entry reads in memory at once, and the leader does not know how
/// large that is.
fn weight(command: &Command) -> usize {
    const WHOLE_ENTRY: usize = limits::MAX_ENTRY_BATCH_REQUESTS;
    const LOADED_VALUE: usize = WHOLE_ENTRY / MAX_ENTRY_LOADED_VALUES;

    fn of_put(request: &PutRequest) -> usize {
        if request.prev_kv || request.ignore_value { LOADED_VALUE } else { 1 }
    }

    fn of_delete(request: &DeleteRequest) -> usize {
        match request {
            _ if !request.range.is_single() => WHOLE_ENTRY,
            DeleteRequest { prev_kv: true, .. } => LOADED_VALUE,
            _ => 1,
        }
    }

    fn of_txn(request: &Txn) -> usize {
        let of_op = |op: &TxnOp| match op {
            TxnOp::Range(_) => 1,
            TxnOp::Put(request) => of_put(request),
            TxnOp::Delete(request) => of_delete(request),
            TxnOp::Txn(nested) => of_txn(nested),
        };
        request.success.iter().chain(&request.failure).map(of_op).sum()
    }

    match command {
        Command::Put(request) => of_put(request),
        Command::Delete(request) => of_delete(request),
        Command::Txn(request) => of_txn(request).max(1),
        Command::Undo { .. } => WHOLE_ENTRY,
        _ => 1,
    }
}

impl EntryBatcher {
    /// Bytes that still fit into the current entry. Any size fits into an empty one.
    fn room(&self) -> usize {
        if self.batch.is_empty() {
            usize::MAX
        } else {
            limits::MAX_ENTRY_BATCH_BYTES.saturating_sub(self.used)
        }
    }

    fn push(&mut self, proposal: Proposal, size: usize) {
        let alone = proposal.command.must_apply_alone();
        if alone && !self.batch.is_empty() {
            self.close();
        }

        self.used += size;
        self.weight += weight(&proposal.command);
        self.batch.push(proposal);

        if alone || self.weight >= limits::MAX_ENTRY_BATCH_REQUESTS {
            self.close();
        }
    }

    /// Completes the current entry.
    fn close(&mut self) {
        let proposals = std::mem::take(&mut self.batch);
        let data = EntryData { proposals, time: self.time, disk_limit: self.disk_limit };
        self.entries.push(data.to_bytes());
        self.used = 0;
        self.weight = 0;
    }
}

#[cfg(test)]
mod tests {
    use raft_kv_types::{KeyRange, PointChange};

    use super::*;

    #[test]
    fn a_rollback_has_its_own_entry() {
        let rollback = PointChange::Rollback {
            point: "p".into(),
            prefix: None,
            author: String::new(),
            now: 1,
            secrets: Default::default(),
            kubernetes_prefix: None,
        };
        let mut batcher = EntryBatcher::default();
        let commands = [Command::Noop, Command::Noop, Command::Point(rollback), Command::Noop];
        for command in commands {
            batcher.push(command.into(), 64);
        }
        batcher.close();
        let entries = batcher
            .entries
            .into_iter()
            .map(|entry| EntryData::from_bytes(entry).unwrap().proposals);
        assert_eq!(entries.map(|entry| entry.len()).collect::<Vec<_>>(), [2, 1, 1]);
    }

    #[test]
    fn transactions_in_an_entry_have_few_operations() {
        let put = |key: usize| TxnOp::Put(PutRequest::new(key.to_string(), ""));
        let nested = TxnOp::Txn(Txn { failure: (1..100).map(put).collect(), ..Txn::default() });
        let command = Command::Txn(Txn { success: vec![put(0), nested], ..Txn::default() });
        let mut batcher = EntryBatcher::default();
        for _ in 0..6 {
            let command = command.clone();
            batcher.push(command.into(), 64);
        }
        assert_eq!(batcher.entries.len(), 2);
        assert_eq!(batcher.batch.len(), 0);
    }

    /// These requests are short, but each can make every member read megabytes.
    #[test]
    fn an_entry_loads_few_values() {
        let requests_in_entry = |command: Command| {
            let mut batcher = EntryBatcher::default();
            let is_full = |_: &usize| {
                batcher.push(command.clone().into(), 64);
                !batcher.entries.is_empty()
            };
            (1..).find(is_full).unwrap()
        };
        let put = PutRequest::new("k", "");
        let delete = |range| DeleteRequest { prev_kv: true, ..DeleteRequest::new(range) };
        let few = MAX_ENTRY_LOADED_VALUES;

        for (command, expect) in [
            (Command::Put(put.clone()), limits::MAX_ENTRY_BATCH_REQUESTS),
            (Command::Put(PutRequest { prev_kv: true, ..put.clone() }), few),
            (Command::Put(PutRequest { ignore_value: true, ..put }), few),
            (Command::Delete(delete(KeyRange::key("k"))), few),
            (Command::Delete(delete(KeyRange::prefix("k"))), 1),
        ] {
            assert_eq!(requests_in_entry(command.clone()), expect, "{command:?}");
        }
    }
}
