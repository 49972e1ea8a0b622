//! Handles frames from other members. Raft messages are passed to the core in one batch, forwarded
//! requests are accepted if this member leads, and responses go to local clients.
//!
//! The sender has been verified by its certificate, and may speak only for itself.

use std::time::Duration;

use raft_kv_consensus::raft::{LogView, PeerMessage, RaftInput, ReadContext};
use raft_kv_store::Proposal;
use raft_kv_types::error::{Error, NotDone, StorageFailure};
use raft_kv_types::log_limit::LogLimit;
use raft_kv_types::{ConfProposal, Index, LeaseId, LeaseStatus, NodeId, RequestId, Term};

use crate::engine::{Engine, EngineOutput};
use crate::reads::{IndexWaiter, LeaseCaller};
use crate::request::NodeRequest;
use crate::wire::PeerFrame;
use crate::{limits, request};

impl<L: LogView> Engine<L> {
    pub(crate) fn handle_frames(
        &mut self,
        now: Duration,
        frames: Vec<(NodeId, PeerFrame)>,
        out: &mut EngineOutput<L::Write>,
    ) -> Result<(), StorageFailure> {
        let mut messages = Vec::new();
        for (from, frame) in frames {
            if from == self.me {
                warn_of_own_id();
                continue;
            }
            self.handle_frame(now, from, frame, &mut messages, out)?;
        }
        if messages.is_empty() {
            return Ok(());
        }

        let has_heartbeat = messages.iter().any(|(_, message)| message.is_heartbeat());
        self.step(now, RaftInput::Messages(messages), out)?;
        if has_heartbeat {
            self.report_health(now, out);
        }
        Ok(())
    }

    /// Handles one frame. A Raft message is merely added to `messages`.
    fn handle_frame(
        &mut self,
        now: Duration,
        from: NodeId,
        frame: PeerFrame,
        messages: &mut Vec<(NodeId, PeerMessage)>,
        out: &mut EngineOutput<L::Write>,
    ) -> Result<(), StorageFailure> {
        match frame {
            PeerFrame::Raft(mut message) => {
                if self.accepts_raft(from, out) && self.take_room_for(&mut message) {
                    if let Some(promise) = message.promise() {
                        self.directory_check.note_promise(from, promise);
                    }
                    messages.push((from, message));
                }
            }
            PeerFrame::LastPromise { term, index } => {
                self.directory_check.note_promise(from, (term, index))
            }
            PeerFrame::AnnounceIncarnation { incarnation, end } => {
                self.handle_incarnation(now, from, incarnation, end, out)
            }
            PeerFrame::IncarnationReply { incarnation, stale, leads, conf, applied } => {
                self.directory_check.note_conf(conf, applied, self.applied.index);
                self.handle_incarnation_reply(now, from, (incarnation, stale, leads), out)
            }
            PeerFrame::Forward { term, proposals } => {
                self.handle_forwarded(from, term, proposals, out)
            }
            PeerFrame::ForwardConf { term, proposal } => {
                self.handle_forwarded_conf(now, from, term, proposal, out)?
            }
            PeerFrame::Declined { requests, why } => {
                for request in requests {
                    self.handle_declined(&request, &why, out);
                }
            }
            PeerFrame::ReadIndex { context } => self.handle_read_index(from, context, out),
            PeerFrame::ReadConfirmed { context, index: Some(index) } => {
                self.handle_read_confirmed(from, context, index, out)
            }
            PeerFrame::ReadConfirmed { .. } => {} // repeated at a later tick
            PeerFrame::LeaseCall { request, id, renew } => {
                self.handle_lease_call(from, request, id, renew, out)
            }
            PeerFrame::LeaseReply { request, result } => {
                self.handle_lease_reply(&request, result, out)
            }
            PeerFrame::CloseRequests { term, boot, up_to } => {
                self.handle_close(from, (term, boot, up_to))
            }
            PeerFrame::RequestsClosed { term, boot, up_to, index } => {
                self.handle_closed((term, boot, up_to), index);
            }
            PeerFrame::SupportedVersion { incarnation, version } => {
                self.note_supported_version(now, from, incarnation, version)
            }
            PeerFrame::Transfer { to } => self.transfer_to(now, to, out)?,
            PeerFrame::Health(health) => self.handle_health(now, from, health),
            PeerFrame::Disk(report) => self.handle_disk_report(now, from, report),
            PeerFrame::LeaseTimes(times) => self.lease_handover.receive(times),
        }
        Ok(())
    }

    fn handle_read_index(
        &mut self,
        from: NodeId,
        context: ReadContext,
        out: &mut EngineOutput<L::Write>,
    ) {
        if self.leads() {
            self.reads.add(IndexWaiter::Remote { from, context });
        } else {
            // Without an index, the sender asks again.
            out.frames.push((from, PeerFrame::ReadConfirmed { context, index: None }));
        }
    }

    fn handle_read_confirmed(
        &mut self,
        from: NodeId,
        context: ReadContext,
        index: Index,
        out: &mut EngineOutput<L::Write>,
    ) {
        for (to, context) in self.reads.confirm(from, context, index) {
            out.frames.push((to, PeerFrame::ReadConfirmed { context, index: Some(index) }));
        }
    }

    fn handle_forwarded(
        &mut self,
        from: NodeId,
        term: Term,
        proposals: Vec<Proposal>,
        out: &mut EngineOutput<L::Write>,
    ) {
        let accepting = self.accepts_forwarded(term);
        let queued: usize = self.forwarded.len() + proposals.len();
        let why = if !accepting {
            NotDone::NotLeader
        } else if queued > limits::MAX_WAITING_REQUESTS || self.core.is_apply_queue_full() {
            NotDone::Busy
        } else {
            self.queue_forwarded(from, proposals, out);
            return;
        };

        let requests = proposals.into_iter().map(|proposal| proposal.request).collect();
        out.frames.push((from, PeerFrame::Declined { requests, why: Error::NotDone(why) }));
    }

    /// Whether this member proposes requests that other members have forwarded in `term`. If not,
    /// their senders retry them.
    fn accepts_forwarded(&self, term: Term) -> bool {
        self.leads()
            && self.leadership.term == term
            && self.stopping.is_none()
            && !self.core.is_cut_off()
    }

    fn queue_forwarded(
        &mut self,
        from: NodeId,
        proposals: Vec<Proposal>,
        out: &mut EngineOutput<L::Write>,
    ) {
        for proposal in proposals {
            // A member forwards requests of its own clients only, within the same limits.
            let speaks_for_itself = proposal.request.member == from;
            let admitted = request::admit_command(&proposal.origin, &proposal.command);
            match admitted.and_then(|()| request::admit_forwarded(from, &proposal.command)) {
                // The request came too late. Its sender retries it under another number.
                Ok(()) if self.forward_retry.is_closed(&proposal.request) => {}
                Ok(()) if speaks_for_itself => self.forwarded.push_back(proposal),
                Ok(()) => warn_of_foreign_origin(from, "a request"),
                Err(rejection) => {
                    let requests = vec![proposal.request];
                    out.frames.push((
                        from,
                        PeerFrame::Declined { requests, why: Error::Rejected(rejection) },
                    ));
                }
            }
        }
    }

    fn handle_forwarded_conf(
        &mut self,
        now: Duration,
        from: NodeId,
        term: Term,
        proposal: ConfProposal,
        out: &mut EngineOutput<L::Write>,
    ) -> Result<(), StorageFailure> {
        if proposal.request.is_none_or(|request| request.member != from) {
            warn_of_foreign_origin(from, "a membership change");
            return Ok(());
        }

        if !self.accepts_forwarded(term) {
            self.decline(proposal.request, Error::NotDone(NotDone::NotLeader), out);
            return Ok(());
        }
        if proposal.request.is_some_and(|request| self.forward_retry.is_closed(&request)) {
            return Ok(()); // too late; its sender retries it under another number
        }

        if let Err(error) = request::admit(&NodeRequest::Conf(proposal.change.clone())) {
            self.decline(proposal.request, error, out);
            return Ok(());
        }
        self.propose_conf(now, proposal, out)
    }

    fn handle_declined(
        &mut self,
        request: &RequestId,
        why: &Error,
        out: &mut EngineOutput<L::Write>,
    ) {
        if request.member == self.me {
            self.decline(Some(*request), why.clone(), out);
        }
    }

    fn handle_lease_call(
        &mut self,
        from: NodeId,
        request: RequestId,
        id: LeaseId,
        renew: bool,
        out: &mut EngineOutput<L::Write>,
    ) {
        let is_busy = self.reads.len() > limits::MAX_WAITING_REQUESTS;
        if request.member == from && self.leads() && !is_busy {
            self.reads.add(IndexWaiter::Lease {
                to: LeaseCaller::Remote(from, request),
                id,
                renew,
            });
        } else {
            let result =
                Err(Error::NotDone(if is_busy { NotDone::Busy } else { NotDone::NotLeader }));
            out.frames.push((from, PeerFrame::LeaseReply { request, result }));
        }
    }

    fn handle_lease_reply(
        &mut self,
        request: &RequestId,
        result: Result<LeaseStatus, Error>,
        out: &mut EngineOutput<L::Write>,
    ) {
        if (request.member, request.boot) == (self.me, self.boot)
            && let Some(call) = self.lease_calls.answered(request.seq)
        {
            self.end_lease_call(call, result, out);
        }
    }
}

fn warn_of_foreign_origin(from: NodeId, what: &str) {
    static DROPPED: LogLimit = LogLimit::new();
    if let Some(omitted) = DROPPED.admit() {
        tracing::warn!(%from, omitted, "dropped {what} that claims another origin");
    }
}

/// Only a copy of this member's own data directory has the key for its ID.
fn warn_of_own_id() {
    static OWN_ID: LogLimit = LogLimit::new();
    if let Some(omitted) = OWN_ID.admit() {
        tracing::warn!(omitted, "dropped a frame from a node that has this member's id");
    }
}
