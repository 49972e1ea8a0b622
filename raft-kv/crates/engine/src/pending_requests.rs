//! Pending client requests that go through the log: their deadlines, and the attempt under which
//! each is proposed.
//!
//! An attempt is proposed in one term or never. If an entry of a later term is applied here and the
//! attempt has no outcome, it was certainly not done. The request is then retried under a new ID.
//! Within a term, the same holds once the leader has closed the attempt (see `forward_retry`). The
//! outcome is unknown if a snapshot skipped the entry, or if the request timed out or this member
//! stopped during an attempt.
//!
//! A request is therefore applied at most once, without the client sessions of the Raft thesis
//! (§6.3), which keep each client's last response in the replicated state. Clients that repeat a
//! request themselves give it an idempotency key, which acts as such a session for one request.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

use raft_kv_store::Proposal;
use raft_kv_types::error::{Error, NotDone, Unknown};
use raft_kv_types::{ConfProposal, NodeId, RequestId, Term};

use crate::request::{LocalRequest, NodeRequest, Ticket};
use crate::{limits, mutation};

/// The bytes that a membership change counts towards [`limits::MAX_WAITING_BYTES`].
const CONF_CHANGE_BYTES: usize = 256;

#[derive(Debug)]
struct WaitingRequest {
    deadline: Duration,
    request: NodeRequest,
    bytes: usize,
    attempt: Option<ActiveAttempt>,
}

/// An attempt that was proposed or forwarded.
#[derive(Clone, Copy, Debug)]
struct ActiveAttempt {
    /// The number in its request ID.
    seq: u64,
    /// The term it belongs to.
    term: Term,
    /// When it was made.
    since: Duration,
    /// Whether it has started a job. Its outcome may then follow in any later term, so it is never
    /// retried.
    has_started_job: bool,
}

/// The proposal that an attempt adds to the log.
#[derive(Debug)]
pub enum Attempt {
    /// A command.
    Proposal(Proposal),
    /// A membership change.
    Conf(ConfProposal),
}

/// The number of client requests that wait for a log entry, and of those that failed.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct ProposalCounts {
    /// Requests that wait for their result.
    pub pending: u64,
    /// Requests that timed out or whose outcome is unknown, since the start.
    pub failed: u64,
}

/// Client requests that wait for a log entry.
#[derive(Debug)]
pub struct PendingRequests {
    me: NodeId,
    boot: u64,
    next_seq: u64,
    requests: BTreeMap<Ticket, WaitingRequest>,
    /// The ticket of each active attempt, by the attempt's number.
    attempts: BTreeMap<u64, Ticket>,
    deadlines: BTreeSet<(Duration, Ticket)>,
    /// Requests without an attempt, in the order of their arrival.
    queue: VecDeque<Ticket>,
    /// Requests whose attempt was declined. They are queued again at the next tick.
    declined_tickets: Vec<Ticket>,
    /// The last request that started a job.
    job_ticket: Option<Ticket>,
    bytes: usize,
    failed: u64,
}

impl PendingRequests {
    /// Creates an empty set of requests. `boot` is unique to this incarnation of the process.
    pub fn new(me: NodeId, boot: u64) -> Self {
        Self {
            me,
            boot,
            next_seq: 1,
            requests: BTreeMap::new(),
            attempts: BTreeMap::new(),
            deadlines: BTreeSet::new(),
            queue: VecDeque::new(),
            declined_tickets: Vec::new(),
            job_ticket: None,
            bytes: 0,
            failed: 0,
        }
    }

    /// The counts for the metrics.
    pub fn counts(&self) -> ProposalCounts {
        ProposalCounts { pending: self.requests.len() as u64, failed: self.failed }
    }

    /// The number of pending requests.
    pub fn len(&self) -> usize {
        self.requests.len()
    }

    /// Whether no request is pending.
    pub fn is_empty(&self) -> bool {
        self.requests.is_empty()
    }

    /// Whether a request waits to be proposed.
    pub fn has_queued(&self) -> bool {
        !self.queue.is_empty()
    }

    /// Adds a request, or rejects it if too many are pending.
    pub fn add(&mut self, local: LocalRequest) -> Result<(), Error> {
        let bytes = match &local.request {
            NodeRequest::Command { command, origin } => Proposal::size_of(origin, command),
            _ => CONF_CHANGE_BYTES,
        };
        if self.requests.len() >= limits::MAX_WAITING_REQUESTS
            || self.bytes + bytes > limits::MAX_WAITING_BYTES
        {
            return Err(Error::NotDone(NotDone::Busy));
        }

        self.bytes += bytes;
        self.deadlines.insert((local.deadline, local.ticket));
        self.queue.push_back(local.ticket);
        let waiting = WaitingRequest {
            deadline: local.deadline,
            request: local.request,
            bytes,
            attempt: None,
        };
        let before = self.requests.insert(local.ticket, waiting);
        assert!(before.is_none(), "a ticket identifies one request");
        Ok(())
    }

    /// Makes an attempt for the next request, to be proposed in `term`, if the request fits into
    /// `room` bytes.
    pub fn next_attempt(
        &mut self,
        now: Duration,
        term: Term,
        room: usize,
    ) -> Option<(Attempt, usize)> {
        // The queue may still contain requests that have been answered in the meantime.
        let ticket = loop {
            let ticket = *self.queue.front()?;
            if self.requests.contains_key(&ticket) {
                break ticket;
            }
            self.queue.pop_front();
        };
        let waiting = self.requests.get_mut(&ticket).expect("looked up above");
        if waiting.bytes > room {
            return None;
        }

        self.queue.pop_front();
        let seq = self.next_seq;
        self.next_seq += 1;
        waiting.attempt = Some(ActiveAttempt { seq, term, since: now, has_started_job: false });
        self.attempts.insert(seq, ticket);

        let request = RequestId { member: self.me, boot: self.boot, seq };
        let attempt = match &waiting.request {
            NodeRequest::Command { command, origin } => Attempt::Proposal(Proposal {
                request,
                origin: origin.clone(),
                command: command.clone(),
            }),
            NodeRequest::Conf(change) => {
                Attempt::Conf(ConfProposal { change: change.clone(), request: Some(request) })
            }
            other => unreachable!("{other:?} does not go through the log"),
        };
        Some((attempt, waiting.bytes))
    }

    /// The number of the request's active attempt.
    pub fn attempt_of(&self, ticket: Ticket) -> Option<u64> {
        Some(self.requests.get(&ticket)?.attempt?.seq)
    }

    /// The ticket of the request that this active attempt belongs to.
    pub fn ticket_of(&self, request: &RequestId) -> Option<Ticket> {
        if request.member != self.me || request.boot != self.boot {
            return None;
        }
        self.attempts.get(&request.seq).copied()
    }

    fn remove(&mut self, ticket: Ticket) {
        if let Some(waiting) = self.requests.remove(&ticket) {
            self.deadlines.remove(&(waiting.deadline, ticket));
            self.bytes -= waiting.bytes;
            if let Some(attempt) = waiting.attempt {
                self.attempts.remove(&attempt.seq);
            }
        }
    }

    /// Removes the request of this attempt, because it is answered now. Returns its ticket.
    pub fn finish(&mut self, request: &RequestId) -> Option<Ticket> {
        let ticket = self.ticket_of(request)?;
        self.remove(ticket);
        Some(ticket)
    }

    /// Notes that the attempt has started a job, so the request keeps waiting for the job's result.
    pub fn job_started(&mut self, request: &RequestId) {
        let Some(ticket) = self.ticket_of(request) else { return };
        let waiting = self.requests.get_mut(&ticket).expect("every attempt has a request");
        waiting.attempt.as_mut().expect("listed under its attempt").has_started_job = true;
        self.job_ticket = Some(ticket);
    }

    /// Postpones the deadline of the request that started the running job. If that request timed
    /// out, its client would retry an operation that is going to succeed, and be told that the
    /// lease or the keys do not exist.
    pub fn postpone_job_deadline(&mut self, now: Duration) {
        let Some(ticket) = self.job_ticket else { return };
        let Some(waiting) = self.requests.get_mut(&ticket) else { return };

        self.deadlines.remove(&(waiting.deadline, ticket));
        waiting.deadline = waiting.deadline.max(now + limits::DEFAULT_REQUEST_TIMEOUT);
        self.deadlines.insert((waiting.deadline, ticket));
    }

    /// Notes that the attempt was not proposed, so the request is retried at the next tick.
    pub fn declined(&mut self, request: &RequestId) {
        if let Some(ticket) = self.ticket_of(request) {
            self.attempts.remove(&request.seq);
            self.requests.get_mut(&ticket).expect("every attempt has a request").attempt = None;
            self.declined_tickets.push(ticket);
        }
    }

    /// Queues declined requests again. Once a leader is known, they need not wait for the next
    /// tick.
    pub fn wake(&mut self) {
        self.queue.extend(self.declined_tickets.drain(..));
    }

    /// Notes that an entry of `term` has been applied and that all outcomes up to it have been
    /// seen. Attempts from earlier terms have certainly not taken effect, so they are retried.
    pub fn term_applied(&mut self, term: Term) {
        self.retry_where(|attempt| attempt.term < term);
    }

    /// The newest attempt of `term` that was made at `then` or earlier.
    pub fn newest_before(&self, term: Term, then: Duration) -> Option<u64> {
        let attempts = self.attempts.values().map(|ticket| self.active_attempt(ticket));
        let old = attempts.take_while(|attempt| attempt.since <= then);
        let unanswered = old.filter(|attempt| attempt.term == term && !attempt.has_started_job);
        unanswered.last().map(|attempt| attempt.seq)
    }

    /// Notes that the leader of `term` no longer accepts requests up to the number `up_to`, and
    /// that the outcomes of all accepted requests have been seen. The remaining attempts have
    /// certainly not taken effect, so they are retried.
    pub fn closed(&mut self, term: Term, up_to: u64) {
        self.retry_where(|attempt| attempt.term == term && attempt.seq <= up_to);
    }

    fn retry_where(&mut self, which: impl Fn(&ActiveAttempt) -> bool) {
        for (seq, ticket) in
            self.attempts_where(|attempt| !attempt.has_started_job && which(attempt))
        {
            self.attempts.remove(&seq);
            self.requests.get_mut(&ticket).expect("every attempt has a request").attempt = None;
            self.queue.push_back(ticket);
        }
    }

    /// A snapshot skipped entries up to one of `term`, so the outcome of attempts up to that term
    /// is unknown. Removes their requests and returns the tickets.
    pub fn skipped(&mut self, term: Term) -> Vec<Ticket> {
        let tickets: Vec<_> = self
            .attempts_where(|attempt| attempt.term <= term)
            .into_iter()
            .map(|(_, ticket)| ticket)
            .collect();

        for &ticket in &tickets {
            self.remove(ticket);
        }
        self.failed += tickets.len() as u64;
        tickets
    }

    fn active_attempt(&self, ticket: &Ticket) -> ActiveAttempt {
        self.requests[ticket].attempt.expect("listed under its attempt")
    }

    fn attempts_where(&self, which: impl Fn(&ActiveAttempt) -> bool) -> Vec<(u64, Ticket)> {
        self.attempts
            .iter()
            .filter(|(_, ticket)| which(&self.active_attempt(ticket)))
            .map(|(seq, ticket)| (*seq, *ticket))
            .collect()
    }

    /// Queues declined requests again, removes the requests that have timed out, and returns them
    /// with their errors. `no_leader` determines the error for a request without an attempt.
    pub fn tick(&mut self, now: Duration, no_leader: bool) -> Vec<(Ticket, Error)> {
        self.wake();

        let mut late = Vec::new();
        while let Some(&(deadline, ticket)) = self.deadlines.first() {
            if deadline > now {
                break;
            }

            // An attempt may still be committed. Without an attempt, the request is in no log.
            let has_attempt = self.requests[&ticket].attempt.is_some();
            self.remove(ticket);
            let error = match (has_attempt, no_leader) {
                (true, _) if mutation!(UnknownAsNotDone) => Error::NotDone(NotDone::Deadline),
                (true, _) => Error::Unknown(Unknown::Deadline),
                (false, true) => Error::NotDone(NotDone::NoLeader),
                (false, false) => Error::NotDone(NotDone::Deadline),
            };
            late.push((ticket, error));
        }

        if !late.is_empty() {
            // Nothing else empties the queue while there is no leader.
            self.queue.retain(|ticket| self.requests.contains_key(ticket));
        }
        self.failed += late.len() as u64;
        late
    }

    /// Removes all requests, because the node stops. Returns their errors.
    pub fn stop(&mut self) -> Vec<(Ticket, Error)> {
        let error_of = |waiting: &WaitingRequest| match waiting.attempt {
            Some(_) => Error::Unknown(Unknown::ShuttingDown),
            None => Error::NotDone(NotDone::ShuttingDown),
        };
        let all: Vec<_> =
            self.requests.iter().map(|(ticket, waiting)| (*ticket, error_of(waiting))).collect();

        for (ticket, _) in &all {
            self.remove(*ticket);
        }
        self.queue.clear();
        self.declined_tickets.clear();
        all
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use raft_kv_store::Command;

    use super::*;

    const ME: NodeId = NodeId(1);
    const BOOT: u64 = 7;

    fn local_request(ticket: Ticket, deadline: u64) -> LocalRequest {
        let request = NodeRequest::from(Command::Noop);
        LocalRequest { ticket, deadline: Duration::from_secs(deadline), request }
    }

    fn request(attempt: Attempt) -> RequestId {
        match attempt {
            Attempt::Proposal(proposal) => proposal.request,
            Attempt::Conf(proposal) => proposal.request.unwrap(),
        }
    }

    fn attempt(pending: &mut PendingRequests, term: Term) -> RequestId {
        request(pending.next_attempt(Duration::ZERO, term, usize::MAX).unwrap().0)
    }

    #[derive(Clone, Debug)]
    enum Event {
        Add(u64),
        Propose(Term),
        Applied(usize),
        Declined(usize),
        TermApplied(Term),
        Closed(Term, u64),
        Skipped(Term),
        Tick(u64),
        Stop,
    }

    fn event() -> impl Strategy<Value = Event> {
        prop_oneof![
            4 => (0..20u64).prop_map(Event::Add),
            4 => (1..6u64).prop_map(Event::Propose),
            3 => any::<usize>().prop_map(Event::Applied),
            2 => any::<usize>().prop_map(Event::Declined),
            1 => (1..7u64).prop_map(Event::TermApplied),
            1 => (1..7u64, 0..20u64).prop_map(|(term, seq)| Event::Closed(term, seq)),
            1 => (1..7u64).prop_map(Event::Skipped),
            1 => (0..20u64).prop_map(Event::Tick),
            1 => Just(Event::Stop),
        ]
    }

    proptest! {
        /// In any order of events, also for old attempts and those of other members: each request
        /// is answered exactly once and has one attempt at a time. Its error is "not done" only
        /// while no attempt is active.
        #[test]
        fn each_request_is_answered_once(events in prop::collection::vec(event(), 0..80)) {
            let mut pending = PendingRequests::new(ME, BOOT);
            let (mut asked, mut answered) = (0, BTreeSet::new());
            let mut attempts: Vec<RequestId> = Vec::new();
            let mut open: BTreeMap<u64, Term> = BTreeMap::new();
            let mut answer = |ticket: Ticket| assert!(answered.insert(ticket), "{ticket} is answered twice");

            for event in events {
                match event {
                    Event::Add(deadline) => {
                        asked += 1;
                        pending.add(local_request(asked, deadline)).unwrap();
                    }
                    Event::Propose(term) => while let Some((made, _)) = pending.next_attempt(Duration::ZERO, term, usize::MAX) {
                        let made = request(made);
                        assert!(open.insert(made.seq, term).is_none(), "a request id used twice");
                        attempts.push(made);
                    },
                    Event::Applied(which) if !attempts.is_empty() => {
                        let request = attempts[which % attempts.len()];
                        let expect = open.remove(&request.seq).is_some();
                        let ticket = pending.finish(&request);
                        assert_eq!(ticket.is_some(), expect);
                        ticket.into_iter().for_each(&mut answer);
                        let other = RequestId { boot: BOOT + 1, ..request };
                        assert_eq!(pending.finish(&other), None);
                    }
                    Event::Declined(which) if !attempts.is_empty() => {
                        let request = attempts[which % attempts.len()];
                        pending.declined(&RequestId { member: NodeId(2), ..request });
                        pending.declined(&request);
                        pending.declined(&request);
                        open.remove(&request.seq);
                    }
                    Event::Applied(_) | Event::Declined(_) => {}
                    Event::TermApplied(term) => {
                        pending.term_applied(term);
                        open.retain(|_, attempt| *attempt >= term);
                    }
                    Event::Closed(term, up_to) => {
                        pending.closed(term, up_to);
                        open.retain(|seq, attempt| *attempt != term || *seq > up_to);
                    }
                    Event::Skipped(term) => {
                        let finished = pending.skipped(term);
                        let before = open.len();
                        open.retain(|_, attempt| *attempt > term);
                        assert_eq!(finished.len(), before - open.len());
                        finished.into_iter().for_each(&mut answer);
                    }
                    Event::Tick(now) => {
                        let finished = pending.tick(Duration::from_secs(now), false);
                        check_ended(&finished, &mut open, &pending);
                        for (ticket, _) in finished { answer(ticket); }
                        assert!(pending.queue.len() <= pending.len(), "the queue holds requests that were removed");
                    }
                    Event::Stop => {
                        let finished = pending.stop();
                        check_ended(&finished, &mut open, &pending);
                        for (ticket, _) in finished { answer(ticket); }
                        assert!(pending.is_empty());
                    }
                }
                assert_eq!(pending.attempts.len(), open.len());
                assert_eq!(pending.deadlines.len(), pending.len());
            }

            for (ticket, _) in pending.stop() { answer(ticket); }
            assert_eq!(answered.len() as u64, asked);
            assert_eq!(pending.bytes, 0);
            assert_eq!(pending.attempts.len(), 0);
            assert_eq!(pending.deadlines.len(), 0);
        }
    }

    /// Requests with an active attempt get the error "unknown", the others "not done".
    fn check_ended(
        ended: &[(Ticket, Error)],
        open: &mut BTreeMap<u64, Term>,
        pending: &PendingRequests,
    ) {
        let unknown = ended.iter().filter(|(_, error)| matches!(error, Error::Unknown(_))).count();
        let not_done = ended.iter().filter(|(_, error)| matches!(error, Error::NotDone(_))).count();
        assert_eq!(unknown + not_done, ended.len());
        let before = open.len();
        open.retain(|seq, _| pending.attempts.contains_key(seq));
        assert_eq!(before - open.len(), unknown);
    }

    #[test]
    fn the_error_of_a_request_that_timed_out() {
        let check = |proposed: bool, no_leader: bool, expect: Error| {
            let mut pending = PendingRequests::new(ME, BOOT);
            pending.add(local_request(1, 5)).unwrap();
            if proposed {
                attempt(&mut pending, 3);
            }
            assert_eq!(pending.tick(Duration::from_millis(4_999), no_leader), vec![]);
            assert_eq!(pending.counts(), ProposalCounts { pending: 1, failed: 0 });
            assert_eq!(pending.tick(Duration::from_secs(5), no_leader), vec![(1, expect)]);
            assert_eq!(pending.counts(), ProposalCounts { pending: 0, failed: 1 });
        };
        check(false, false, Error::NotDone(NotDone::Deadline));
        check(false, true, Error::NotDone(NotDone::NoLeader));
        check(true, true, Error::Unknown(Unknown::Deadline));
        check(true, false, Error::Unknown(Unknown::Deadline));
    }

    #[test]
    fn a_later_term_brings_a_new_attempt_under_a_new_id() {
        let mut pending = PendingRequests::new(ME, BOOT);
        pending.add(local_request(1, 5)).unwrap();
        let first = attempt(&mut pending, 3);
        pending.term_applied(3);
        assert!(!pending.has_queued(), "an entry of the same term decides nothing");
        pending.term_applied(4);
        let second = attempt(&mut pending, 4);
        assert_ne!(first, second);
        assert_eq!(pending.finish(&first), None);
        assert_eq!(pending.finish(&second), Some(1));
    }

    #[test]
    fn a_request_that_started_a_job_is_not_retried() {
        let mut pending = PendingRequests::new(ME, BOOT);
        pending.add(local_request(1, 5)).unwrap();
        let request = attempt(&mut pending, 3);
        pending.job_started(&request);

        pending.closed(3, request.seq);
        pending.term_applied(4);
        assert!(!pending.has_queued());
        assert_eq!(pending.finish(&request), Some(1));
    }

    #[test]
    fn a_request_that_started_a_job_times_out_once_its_deadline_is_no_longer_postponed() {
        let mut pending = PendingRequests::new(ME, BOOT);
        pending.add(local_request(1, 5)).unwrap();
        let request = attempt(&mut pending, 3);
        pending.job_started(&request);

        pending.postpone_job_deadline(Duration::from_secs(600));
        let mut tick = |seconds, no_leader| pending.tick(Duration::from_secs(seconds), no_leader);
        assert_eq!(tick(600, false), vec![]);
        // An election does not end the wait.
        assert_eq!(tick(603, true), vec![]);
        assert_eq!(tick(610, true), vec![(1, Error::Unknown(Unknown::Deadline))]);
    }

    #[test]
    fn only_closed_requests_are_retried() {
        let mut pending = PendingRequests::new(ME, BOOT);
        for ticket in 1..=3 {
            pending.add(local_request(ticket, 50)).unwrap();
        }

        let mut made = |second| {
            let (attempt, _) =
                pending.next_attempt(Duration::from_secs(second), 3, usize::MAX).unwrap();
            request(attempt).seq
        };
        let [first, second, third] = [1, 2, 3].map(&mut made);

        let oldest = |pending: &PendingRequests, term, then| {
            pending.newest_before(term, Duration::from_secs(then))
        };
        assert_eq!(oldest(&pending, 3, 0), None);
        assert_eq!(oldest(&pending, 3, 2), Some(second));
        assert_eq!(oldest(&pending, 3, 9), Some(third));
        assert_eq!(oldest(&pending, 4, 9), None, "attempts of another term are not closed");

        pending.closed(4, third);
        assert!(!pending.has_queued());

        pending.closed(3, second);
        let again = [attempt(&mut pending, 3), attempt(&mut pending, 3)].map(|request| request.seq);
        assert!(again[0] > third && again[1] > third);

        let of = |seq| RequestId { member: ME, boot: BOOT, seq };
        assert_eq!(pending.finish(&of(first)), None);
        assert_eq!(pending.finish(&of(second)), None);
        assert_eq!(pending.finish(&of(third)), Some(3));
        assert_eq!(pending.finish(&of(again[0])), Some(1));
    }

    #[test]
    fn a_declined_request_is_retried_at_the_next_tick() {
        let mut pending = PendingRequests::new(ME, BOOT);
        pending.add(local_request(1, 5)).unwrap();
        let first = attempt(&mut pending, 3);
        pending.declined(&first);
        assert!(pending.next_attempt(Duration::ZERO, 3, usize::MAX).is_none());
        pending.tick(Duration::ZERO, false);
        let second = attempt(&mut pending, 3);
        assert_eq!(pending.finish(&second), Some(1));
    }

    #[test]
    fn too_many_requests_are_rejected() {
        let mut pending = PendingRequests::new(ME, BOOT);
        let most = limits::MAX_WAITING_REQUESTS as u64;
        for ticket in 1..=most {
            pending.add(local_request(ticket, 5)).unwrap();
        }
        assert_eq!(pending.add(local_request(most + 1, 5)), Err(Error::NotDone(NotDone::Busy)));
        assert_eq!(pending.len() as u64, most);
    }
}
