//! Linearizable reads with a read index (thesis, §6.4). The leader asks a quorum to confirm that it
//! still leads. The read may then be served from any state that has applied the leader's commit
//! index from the time of the request.
//!
//! One round runs at a time, and every read that arrived before its start shares it. A context is
//! used only once in the life of the cluster. A retry gets a new context; otherwise a late response
//! to the old round would confirm the new one (etcd #20418).

use std::collections::BTreeMap;
use std::time::Duration;

use raft_kv_consensus::raft::ReadContext;
use raft_kv_types::{Index, LeaseId, NodeId, RequestId};

use crate::mutation;
use crate::request::Ticket;

/// A request that waits for a confirmed index.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum IndexWaiter {
    /// A local client.
    Local(Ticket),
    /// Another member, for its own clients.
    Remote {
        /// The member.
        from: NodeId,
        /// The context of that member's round.
        context: ReadContext,
    },
    /// A lease renewal or query.
    Lease {
        /// Where the response goes.
        to: LeaseCaller,
        /// The lease.
        id: LeaseId,
        /// Whether to renew the lease.
        renew: bool,
    },
}

/// The origin of a lease request.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum LeaseCaller {
    /// A local client.
    Local(Ticket),
    /// A client of another member.
    Remote(NodeId, RequestId),
}

#[derive(Debug)]
struct ReadIndexRound {
    context: ReadContext,
    /// The member that was asked.
    leader: NodeId,
    started: Duration,
    readers: Vec<IndexWaiter>,
}

/// The requests of one member that wait for a confirmed index.
#[derive(Debug)]
pub struct ReadIndexQueue {
    me: NodeId,
    boot: u64,
    counter: u64,
    waiting: Vec<IndexWaiter>,
    round: Option<ReadIndexRound>,
    /// Confirmed lease requests with their index, until [`ready_leases`](Self::ready_leases) sorts
    /// them.
    confirmed_leases: Vec<(Index, IndexWaiter)>,
    confirmed: BTreeMap<Index, Vec<IndexWaiter>>,
}

impl ReadIndexQueue {
    /// An empty queue. `boot` is unique to this incarnation of the process.
    pub fn new(me: NodeId, boot: u64) -> Self {
        Self {
            me,
            boot,
            counter: 0,
            waiting: Vec::new(),
            round: None,
            confirmed_leases: Vec::new(),
            confirmed: BTreeMap::new(),
        }
    }

    /// The number of requests that wait for a round, for its end, or for its index to be applied.
    pub fn len(&self) -> usize {
        let confirmed: usize = self.confirmed.values().map(Vec::len).sum();
        let in_round = self.round.as_ref().map_or(0, |round| round.readers.len());
        self.waiting.len() + in_round + self.confirmed_leases.len() + confirmed
    }

    /// Whether no request waits.
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// Adds a request. Only the newest round of another member is kept.
    pub fn add(&mut self, reader: IndexWaiter) {
        if let IndexWaiter::Remote { from, .. } = &reader {
            let is_superseded = |other: &IndexWaiter| matches!(other, IndexWaiter::Remote { from: sender, .. } if sender == from);
            self.waiting.retain(|other| !is_superseded(other));
        }
        self.waiting.push(reader);
    }

    /// Starts a round with all waiting requests, unless one is running. Returns its context.
    pub fn start(&mut self, leader: NodeId, now: Duration) -> Option<ReadContext> {
        // A read must not join a running round: that index may be older than a write that was
        // acknowledged before the read began.
        if self.round.is_some() || self.waiting.is_empty() {
            return None;
        }

        self.counter += 1;
        let context = ReadContext { node: self.me, boot: self.boot, counter: self.counter };
        let readers = std::mem::take(&mut self.waiting);
        self.round = Some(ReadIndexRound { context, leader, started: now, readers });
        Some(context)
    }

    /// Ends the round because a quorum confirmed it: its requests now wait for `index`. Requests of
    /// other members are returned, because they wait for the index at their own member.
    ///
    /// `by` is the member that confirms. Only the leader that was asked may do so: the context of a
    /// leader's own round is in its heartbeats and known to all.
    pub fn confirm(
        &mut self,
        by: NodeId,
        context: ReadContext,
        index: Index,
    ) -> Vec<(NodeId, ReadContext)> {
        let was_asked = |round: &mut ReadIndexRound| round.leader == by && round.context == context;
        let Some(round) = self.round.take_if(was_asked) else {
            return Vec::new();
        };

        let mut remote = Vec::new();
        let mut local = Vec::new();
        for reader in round.readers {
            match reader {
                IndexWaiter::Remote { from, context } => remote.push((from, context)),
                IndexWaiter::Lease { .. } => self.confirmed_leases.push((index, reader)),
                IndexWaiter::Local(_) => local.push(reader),
            }
        }

        if !local.is_empty() {
            self.confirmed.entry(index).or_default().extend(local);
        }
        remote
    }

    /// Notes that the round will not be confirmed. Its requests wait for the next round.
    pub fn rejected(&mut self, context: ReadContext) {
        if self.round.as_ref().is_some_and(|round| round.context == context) {
            self.give_up();
        }
    }

    fn give_up(&mut self) {
        if let Some(round) = self.round.take() {
            self.waiting.extend(round.readers);
        }
    }

    /// Abandons the running round, because the leader or the term has changed. Returns the requests
    /// of other members, which must ask the new leader.
    pub fn leader_changed(&mut self) -> Vec<(NodeId, ReadContext)> {
        self.give_up();

        // A lease request depends on the leader's timers, so a confirmation under an earlier leader
        // is void. A read depends only on the state, so a confirmed index stays valid.
        self.waiting.extend(self.confirmed_leases.drain(..).map(|(_, reader)| reader));
        let is_lease = |reader: &mut IndexWaiter| matches!(reader, IndexWaiter::Lease { .. });
        for readers in self.confirmed.values_mut() {
            self.waiting.extend(readers.extract_if(.., is_lease));
        }
        self.confirmed.retain(|_, readers| !readers.is_empty());

        let mut remote = Vec::new();
        self.waiting.retain(|reader| match reader {
            IndexWaiter::Remote { from, context } => {
                remote.push((*from, *context));
                false
            }
            _ => true,
        });
        remote
    }

    /// On each tick: gives up a round that takes longer than `timeout`, because its messages may be
    /// lost.
    pub fn tick(&mut self, now: Duration, leader: Option<NodeId>, timeout: Duration) {
        let stale = |round: &ReadIndexRound| {
            Some(round.leader) != leader || now.saturating_sub(round.started) >= timeout
        };
        if self.round.as_ref().is_some_and(stale) {
            self.give_up();
        }
    }

    /// Returns the lease requests that were just confirmed, if `stays` says that the entries up to
    /// their index do not affect their lease. The others wait for that index. Call it before
    /// [`ready`](Self::ready).
    pub fn ready_leases(&mut self, stays: impl Fn(LeaseId) -> bool) -> Vec<IndexWaiter> {
        let mut ready = Vec::new();
        for (index, reader) in self.confirmed_leases.drain(..) {
            match reader {
                IndexWaiter::Lease { id, .. } if stays(id) => ready.push(reader),
                _ => self.confirmed.entry(index).or_default().push(reader),
            }
        }
        ready
    }

    /// Returns the requests that may be served at the index `applied`.
    pub fn ready(&mut self, applied: Index) -> Vec<IndexWaiter> {
        let applied = if mutation!(ReadBeforeApplied) { Index::MAX - 1 } else { applied };
        if self.confirmed.first_key_value().is_none_or(|(index, _)| *index > applied) {
            return Vec::new();
        }

        let later = self.confirmed.split_off(&(applied + 1));
        std::mem::replace(&mut self.confirmed, later).into_values().flatten().collect()
    }

    /// Removes local requests for which `gone` returns true.
    pub fn forget(&mut self, gone: impl Fn(Ticket) -> bool) {
        let keep = |reader: &IndexWaiter| match reader {
            IndexWaiter::Local(ticket)
            | IndexWaiter::Lease { to: LeaseCaller::Local(ticket), .. } => !gone(*ticket),
            _ => true,
        };

        self.waiting.retain(keep);
        if let Some(round) = &mut self.round {
            round.readers.retain(keep);
        }
        for readers in self.confirmed.values_mut() {
            readers.retain(keep);
        }
        self.confirmed.retain(|_, readers| !readers.is_empty());
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const ME: NodeId = NodeId(1);
    const OTHER: NodeId = NodeId(2);
    const ROUND_TIMEOUT: Duration = Duration::from_millis(500);
    const ZERO: Duration = Duration::ZERO;

    fn with(readers: &[Ticket]) -> ReadIndexQueue {
        let mut reads = ReadIndexQueue::new(ME, 7);
        for ticket in readers.iter() {
            reads.add(IndexWaiter::Local(*ticket));
        }
        reads
    }

    fn remote(counter: u64) -> IndexWaiter {
        IndexWaiter::Remote { from: OTHER, context: ReadContext { node: OTHER, boot: 1, counter } }
    }

    #[test]
    fn only_the_leader_confirms_a_round() {
        let check = |by: NodeId, wrong: u64, expect: usize| {
            let mut reads = with(&[1, 2]);
            let mut context = reads.start(OTHER, ZERO).unwrap();
            context.counter += wrong;
            reads.confirm(by, context, 5);
            assert_eq!(reads.ready(5).len(), expect, "by {by}, context off by {wrong}");
        };
        check(OTHER, 0, 2);
        check(OTHER, 1, 0);
        check(NodeId(3), 0, 0);
        check(ME, 0, 0);
    }

    #[test]
    fn a_follower_cannot_confirm_the_leaders_round() {
        let mut reads = with(&[1]);
        reads.add(remote(9));
        let context = reads.start(ME, ZERO).unwrap();
        assert_eq!(reads.confirm(OTHER, context, 0), vec![]);
        assert_eq!(reads.confirm(ME, context, 4).len(), 1);
        assert_eq!(reads.ready(3), vec![]);
        assert_eq!(reads.ready(4), vec![IndexWaiter::Local(1)]);
    }

    #[test]
    fn every_attempt_has_a_new_context() {
        let mut reads = with(&[1]);
        let mut seen = Vec::new();
        for round in 0..4u32 {
            let now = ROUND_TIMEOUT * round;
            let context = reads.start(ME, now).unwrap();
            assert!(!seen.contains(&context), "{context:?} again");
            assert_eq!(reads.start(ME, now), None, "one round at a time");
            seen.push(context);
            match round {
                0 => reads.rejected(context),
                1 => drop(reads.leader_changed()),
                _ => reads.tick(now + ROUND_TIMEOUT, Some(ME), ROUND_TIMEOUT),
            }
            reads.confirm(ME, context, 1);
            assert_eq!(reads.ready(9), vec![], "an abandoned round confirms nothing");
        }
    }

    #[test]
    fn a_read_during_a_round_waits_for_the_next() {
        let mut reads = with(&[1]);
        let first = reads.start(ME, ZERO).unwrap();
        reads.add(IndexWaiter::Local(2));
        reads.confirm(ME, first, 5);
        assert_eq!(reads.ready(5), vec![IndexWaiter::Local(1)]);
        let second = reads.start(ME, ZERO).unwrap();
        reads.confirm(ME, second, 6);
        assert_eq!(reads.ready(5), vec![]);
        assert_eq!(reads.ready(6), vec![IndexWaiter::Local(2)]);
    }

    #[test]
    fn a_change_of_leader_keeps_only_local_reads() {
        let mut reads = with(&[1]);
        reads.add(remote(1));
        reads.add(remote(2));
        assert_eq!(reads.len(), 2, "only the newest round of another member counts");
        reads.start(ME, ZERO).unwrap();
        reads.add(remote(3));
        let away: Vec<_> =
            reads.leader_changed().into_iter().map(|(_, context)| context.counter).collect();
        assert_eq!(away.len(), 2, "{away:?}");
        assert_eq!(reads.len(), 1, "{away:?}");
        assert!(away.contains(&2) && away.contains(&3));
    }

    #[test]
    fn expired_reads_are_removed_at_every_stage() {
        let mut reads = with(&[1, 2]);
        let context = reads.start(ME, ZERO).unwrap();
        reads.confirm(ME, context, 5);
        for ticket in [3, 4] {
            reads.add(IndexWaiter::Local(ticket));
        }
        reads.start(ME, ZERO).unwrap();
        for ticket in [5, 6] {
            reads.add(IndexWaiter::Local(ticket));
        }
        reads.forget(|ticket| ticket % 2 == 0);
        assert_eq!(reads.len(), 3);
        reads.forget(|_| true);
        assert!(reads.is_empty() && reads.ready(u64::MAX - 1).is_empty());
    }
}
