//! Retries requests that were lost on the way to the leader because a connection broke or a queue
//! was full.
//!
//! The sender cannot tell a lost request from a slow request, and may retry only when the first
//! attempt can no longer be proposed. It therefore asks the leader to *close* its old requests. The
//! leader then proposes none of them, and responds with the last index of its log. Once the sender
//! has applied that index, a closed request without an outcome has certainly not taken effect. None
//! of this state outlasts a term.

use std::time::Duration;

use raft_kv_consensus::raft::LogView;
use raft_kv_types::{Index, NodeId};

use crate::engine::{Engine, EngineOutput};
use crate::forward_retry::CloseRange;
use crate::wire::PeerFrame;

/// After this time, a forwarded request without an outcome is suspected to be lost. This is also
/// the minimum interval between two requests to close.
const FORWARD_TIMEOUT: Duration = Duration::from_secs(1);
/// The maximum number of member incarnations whose requests a leader closes in one term. Any
/// further incarnations get no response.
const MAX_INCARNATIONS: usize = 1024;

impl<L: LogView> Engine<L> {
    /// Asks the leader to close requests that were forwarded long ago. Called on each tick.
    pub(crate) fn request_close(&mut self, now: Duration, out: &mut EngineOutput<L::Write>) {
        let term = self.leadership.term;
        let Some(leader) = self.leadership.leader.filter(|leader| *leader != self.me) else {
            return;
        };

        let has_asked_recently = self
            .forward_retry
            .last_sent
            .is_some_and(|last_sent| now.saturating_sub(last_sent) < FORWARD_TIMEOUT);
        if has_asked_recently || now < FORWARD_TIMEOUT {
            return;
        }

        if let Some(up_to) = self.pending.newest_before(term, now - FORWARD_TIMEOUT) {
            self.forward_retry.last_sent = Some(now);
            out.frames.push((leader, PeerFrame::CloseRequests { term, boot: self.boot, up_to }));
        }
    }

    /// Handles a member's request to close its old requests.
    pub(crate) fn handle_close(&mut self, from: NodeId, close: CloseRange) {
        let (term, boot, up_to) = close;
        let is_known = self.forward_retry.closed.contains_key(&(from, boot));
        let has_room = is_known || self.forward_retry.closed.len() < MAX_INCARNATIONS;
        if !self.leads() || self.leadership.term != term || !has_room {
            return; // the sender asks the next leader
        }

        let closed = self.forward_retry.closed.entry((from, boot)).or_default();
        *closed = up_to.max(*closed);
        self.forward_retry.requesters.push((from, close));
    }

    /// Confirms closed requests. Each of them is now in the log, or never will be.
    pub(crate) fn confirm_closes(&mut self, out: &mut EngineOutput<L::Write>) {
        if self.forward_retry.requesters.is_empty() {
            return;
        }

        // Flow control may have held back some of these requests. Their senders will retry them.
        self.forwarded.retain(|proposal| !self.forward_retry.is_closed(&proposal.request));

        let index = self.core.last_index();
        for (to, (term, boot, up_to)) in std::mem::take(&mut self.forward_retry.requesters) {
            out.frames.push((to, PeerFrame::RequestsClosed { term, boot, up_to, index }));
        }
    }

    /// Handles the leader's confirmation that it closed old requests.
    pub(crate) fn handle_closed(&mut self, close: CloseRange, index: Index) {
        let (term, boot, _) = close;
        if term == self.leadership.term && boot == self.boot {
            self.forward_retry.confirmed = Some((close, index));
            self.retry_closed();
        }
    }

    /// Retries closed requests, once every request that the leader had accepted has its outcome.
    pub(crate) fn retry_closed(&mut self) {
        if let Some(((term, _, up_to), index)) = self.forward_retry.confirmed
            && self.applied.index >= index
        {
            self.forward_retry.confirmed = None;
            self.pending.closed(term, up_to);
        }
    }
}
