//! The lease requests from this member's clients that have been sent to the leader, or must be sent
//! again. A request or its response may be lost, and repeating it is safe, because renewing twice
//! has the same effect as renewing once.

use std::collections::BTreeMap;
use std::time::Duration;

use raft_kv_types::LeaseId;

use crate::request::Ticket;

/// A client's request for the status of a lease, or for its renewal.
#[derive(Clone, Copy, Debug)]
pub(crate) struct LeaseCall {
    pub(crate) ticket: Ticket,
    pub(crate) id: LeaseId,
    pub(crate) renew: bool,
}

/// The calls that have no result yet.
#[derive(Debug, Default)]
pub(crate) struct LeaseCalls {
    /// The sent calls by number, each with the time at which it was sent.
    sent: BTreeMap<u64, (LeaseCall, Duration)>,
    last_number: u64,
    retries: Vec<LeaseCall>,
}

impl LeaseCalls {
    /// Remembers a call that is sent to the leader, and returns its number.
    pub(crate) fn send(&mut self, now: Duration, call: LeaseCall) -> u64 {
        self.last_number += 1;
        self.sent.insert(self.last_number, (call, now));
        self.last_number
    }

    /// Takes the call that the leader has answered.
    pub(crate) fn answered(&mut self, number: u64) -> Option<LeaseCall> {
        self.sent.remove(&number).map(|(call, _)| call)
    }

    /// Sends a call again at the next tick.
    pub(crate) fn retry(&mut self, call: LeaseCall) {
        self.retries.push(call);
    }

    pub(crate) fn leader_changed(&mut self) {
        self.retries.extend(std::mem::take(&mut self.sent).into_values().map(|(call, _)| call));
    }

    /// Forgets the sent calls whose clients are no longer waiting.
    pub(crate) fn forget(&mut self, is_gone: impl Fn(Ticket) -> bool) {
        self.sent.retain(|_, (call, _)| !is_gone(call.ticket));
    }

    /// Takes the calls that must be sent again, including any that have had no response within
    /// `timeout`.
    pub(crate) fn take_due(&mut self, now: Duration, timeout: Duration) -> Vec<LeaseCall> {
        let is_late = |sent: Duration| now.saturating_sub(sent) >= timeout;
        self.retries
            .extend(self.sent.values().filter(|(_, sent)| is_late(*sent)).map(|(call, _)| *call));
        self.sent.retain(|_, (_, sent)| !is_late(*sent));
        std::mem::take(&mut self.retries)
    }
}
