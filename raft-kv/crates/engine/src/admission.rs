//! Admission: checks a client's request against the limits, and queues it for the stage that serves
//! it.

use std::time::Duration;

use raft_kv_consensus::raft::LogView;
use raft_kv_store::check_command;
use raft_kv_types::error::{Error, NotDone, Rejection};
use raft_kv_types::{NodeId, RequestId};

use crate::engine::{Engine, EngineOutput, PendingTransfer};
use crate::lease_calls::LeaseCall;
use crate::reads::{IndexWaiter, LeaseCaller};
use crate::request::{LocalRequest, NodeRequest, NodeResponse, Ticket};
use crate::wire::PeerFrame;
use crate::{limits, request};

impl<L: LogView> Engine<L> {
    /// Queues a request for the stage that serves it, or rejects it without changing anything.
    pub(crate) fn admit_request(
        &mut self,
        now: Duration,
        local: LocalRequest,
        out: &mut EngineOutput<L::Write>,
    ) {
        let LocalRequest { ticket, deadline, .. } = local;
        if let Err(error) = self.check_request(now, &local.request) {
            out.answers.push((ticket, Err(error)));
            return;
        }

        match local.request {
            NodeRequest::Command { .. } | NodeRequest::Conf(_) => {
                if let Err(error) = self.pending.add(local) {
                    out.answers.push((ticket, Err(error)));
                }
            }
            NodeRequest::Barrier => {
                self.pending_reads.insert(ticket, deadline);
                self.reads.add(IndexWaiter::Local(ticket));
            }
            NodeRequest::Lease { id, renew } => {
                self.pending_reads.insert(ticket, deadline);
                self.send_lease_request(now, LeaseCall { ticket, id, renew }, out);
            }
            NodeRequest::Transfer { to } => self.start_transfer(now, ticket, deadline, to, out),
        }
    }

    fn check_request(&mut self, now: Duration, request: &NodeRequest) -> Result<(), Error> {
        if self.stopping.is_some() {
            return Err(Error::NotDone(NotDone::ShuttingDown));
        }
        request::admit(request)?;

        if let NodeRequest::Command { command, origin } = request {
            // A cluster version that has been applied here precedes, in the log, everything that is
            // proposed from now on.
            check_command(command, self.supported_versions.cluster)?;
            self.leases.admit(origin.node, command, self.max_leases)?;
        }

        // A member that cannot apply entries would never see the result of a write, so its clients
        // should use another member. If it is a follower, it cannot catch up for a read either.
        let is_follower = self.leadership.leader.is_some_and(|leader| leader != self.me);
        let needs_entries = match request {
            NodeRequest::Command { .. } => true,
            NodeRequest::Barrier => is_follower,
            _ => false,
        };
        if needs_entries && (self.disk.pause(now).is_some() || self.lacks_room_for_snapshot()) {
            return Err(Error::NotDone(NotDone::DiskFull));
        }

        // A member with this many waiting reads is overloaded, and accepts no requests of any kind.
        let waiting = self.pending_reads.len() + self.transfers.len();
        if waiting >= limits::MAX_WAITING_REQUESTS {
            return Err(Error::NotDone(NotDone::Busy));
        }
        Ok(())
    }

    /// Passes a lease request to the leader, which has the only lease timers. The leader responds
    /// after a read index round has confirmed that it still leads.
    pub(crate) fn send_lease_request(
        &mut self,
        now: Duration,
        call: LeaseCall,
        out: &mut EngineOutput<L::Write>,
    ) {
        let LeaseCall { ticket, id, renew } = call;
        match self.leadership.leader {
            Some(leader) if leader != self.me => {
                let seq = self.lease_calls.send(now, call);
                let request = RequestId { member: self.me, boot: self.boot, seq };
                out.frames.push((leader, PeerFrame::LeaseCall { request, id, renew }));
            }
            _ => self.reads.add(IndexWaiter::Lease { to: LeaseCaller::Local(ticket), id, renew }),
        }
    }

    /// Begins a leadership transfer (Raft thesis, section 3.10). The request is answered once the
    /// leader has changed.
    fn start_transfer(
        &mut self,
        now: Duration,
        ticket: Ticket,
        deadline: Duration,
        to: Option<NodeId>,
        out: &mut EngineOutput<L::Write>,
    ) {
        if let Some(id) = to.filter(|id| !self.applied.conf.votes(*id)) {
            let why = "is not a voter, so it can't lead; choose another member".into();
            out.answers.push((ticket, Err(Rejection::InvalidMemberChange { id, why }.into())));
            return;
        }

        match self.leadership.leader {
            None => out.answers.push((ticket, Err(Error::NotDone(NotDone::NoLeader)))),
            Some(leader) if Some(leader) == to => {
                out.answers.push((ticket, Ok(NodeResponse::Done)))
            }
            Some(leader) if leader != self.me => {
                out.frames.push((leader, PeerFrame::Transfer { to }));
                self.transfers.push(PendingTransfer { ticket, deadline, to });
            }
            Some(_) => {
                self.transfers.push(PendingTransfer { ticket, deadline, to });
                // If the log has failed, the next step reports that too, so the error can be
                // ignored here.
                let _ = self.transfer_to(now, to, out);
            }
        }
    }
}
