//! The leader's timers for leases. Granting and ending a lease are log entries. Only the leader
//! decides when a lease expires, and its decision carries its term. Otherwise a deposed leader
//! could end a lease that its successor has renewed (etcd #15247).
//!
//! A lease never ends sooner than its time to live after the last renewal that a quorum has
//! confirmed. A new leader gives every lease its full time to live, unless `lease_handover`
//! provides the remaining times. All times in this module come from `lease_clock`.
//!
//! These are etcd's leases on keys, after Gray and Cheriton, "Leases" (SOSP 1989). They have
//! nothing to do with a leader's lease for reads, which raft-kv does not use.

use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

use raft_kv_store::{Command, LeaseChange};
use raft_kv_types::error::{Error, NotDone};
use raft_kv_types::ext::NotDoneExt;
use raft_kv_types::{Index, LeaseId, LeaseStatus, NodeId};

use crate::{limits, mutation};

/// An expiry that is not applied within this time is proposed again.
const EXPIRY_RETRY_INTERVAL: Duration = Duration::from_secs(5);
/// Maximum number of expiries that are proposed and not applied yet. Writes wait behind them.
const MAX_EXPIRING: usize = 4 * limits::MAX_LEASES_PER_EXPIRY;
/// The name of the limit in the error for a client with too many leases.
const LIMITED_LEASES: &str = "leases that the setting `memory` allows";

#[derive(Debug, Default)]
struct LeaseDeadlines {
    /// When each lease expires.
    due: BTreeMap<LeaseId, Duration>,
    /// The same deadlines, ordered by time.
    by_time: BTreeSet<(Duration, LeaseId)>,
    /// Expired leases whose expiry is proposed and not applied yet, with the time of the proposal.
    expiring: BTreeMap<LeaseId, Duration>,
    /// The same leases, ordered by time, so that expiries which must be proposed again are found
    /// without a search.
    proposed: BTreeSet<(Duration, LeaseId)>,
    /// The leases of each expiry that has not been applied yet, with an upper bound on the index of
    /// its entry.
    logged: VecDeque<(Index, Vec<LeaseId>)>,
    /// The leases whose revocation has been proposed but not applied yet, with an upper bound on
    /// the index of its entry.
    revoking: BTreeMap<LeaseId, Index>,
    /// The number of leases examined to find expired ones.
    #[cfg(test)]
    looked_at: usize,
}

#[derive(Clone, Copy, Debug)]
struct Grant {
    /// The time to live, in seconds.
    ttl: i64,
    /// The node whose client requested the lease.
    node: Option<NodeId>,
    /// An upper bound on the index of the entry that granted the lease.
    index: Index,
    /// Whether this member has renewed it since it last became the leader.
    is_renewed: bool,
}

/// All leases, and their timers while this member leads.
#[derive(Debug, Default)]
pub struct LeaseTimers {
    granted: BTreeMap<LeaseId, Grant>,
    /// The number of leases that clients of each node requested.
    by_node: BTreeMap<Option<NodeId>, usize>,
    deadlines: Option<LeaseDeadlines>,
}

/// The result of a lease renewal or query.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum LeaseLookup {
    /// The lease and its remaining time.
    Status(LeaseStatus),
    /// The lease does not exist.
    NotFound,
    /// The lease is being ended. Ask again once that has been applied.
    Expiring,
}

fn time_of(ttl: i64) -> Duration {
    Duration::from_secs(ttl.max(0).unsigned_abs())
}

impl LeaseTimers {
    /// Replaces all leases with those in the state at `index`.
    pub fn reset(&mut self, leases: &[LeaseChange], index: Index, now: Duration) {
        let leads = self.deadlines.is_some();
        *self = Self::default();
        self.applied(leases, index, now);
        if leads {
            self.start_leading(now);
        }
    }

    /// Rejects a command that grants a lease to a client which already holds as many leases as are
    /// still free out of `max`. Grants in progress are not counted, so a client can get a few more.
    pub fn admit(&self, node: Option<NodeId>, command: &Command, max: usize) -> Result<(), Error> {
        if node.is_none() || !matches!(command, Command::LeaseGrant { .. }) {
            return Ok(());
        }

        let node_bytes = self.by_node.get(&node).copied().unwrap_or_default();
        let free = max.saturating_sub(self.granted.len());
        if node_bytes < free {
            Ok(())
        } else {
            Err(Error::NotDone(NotDone::limit_reached(LIMITED_LEASES)))
        }
    }

    /// Records the leases that the entries up to `index` have granted or ended.
    pub fn applied(&mut self, changes: &[LeaseChange], index: Index, now: Duration) {
        for change in changes {
            match *change {
                LeaseChange::Granted { id, ttl, node } => {
                    self.granted.insert(id, Grant { ttl, node, index, is_renewed: false });
                    *self.by_node.entry(node).or_default() += 1;
                    self.set(id, now + time_of(ttl));
                }
                LeaseChange::Ended { id } => {
                    if let Some(Grant { node, .. }) = self.granted.remove(&id)
                        && let Entry::Occupied(mut held) = self.by_node.entry(node)
                    {
                        *held.get_mut() -= 1;
                        if *held.get() == 0 {
                            held.remove();
                        }
                    }

                    if let Some(deadlines) = &mut self.deadlines {
                        if let Some(proposed) = deadlines.expiring.remove(&id) {
                            deadlines.proposed.remove(&(proposed, id));
                        }
                        if let Some(due) = deadlines.due.remove(&id) {
                            deadlines.by_time.remove(&(due, id));
                        }
                    }
                }
            }
        }

        if let Some(deadlines) = &mut self.deadlines {
            deadlines.continue_expiries(index, now);
        }
    }

    fn set(&mut self, id: LeaseId, due: Duration) {
        if let Some(deadlines) = &mut self.deadlines {
            if let Some(before) = deadlines.due.insert(id, due) {
                deadlines.by_time.remove(&(before, id));
            }
            deadlines.by_time.insert((due, id));
        }
    }

    /// Gives every lease its full time to live, because this member has become the leader.
    pub fn start_leading(&mut self, now: Duration) {
        self.deadlines = Some(LeaseDeadlines::default());
        for grant in self.granted.values_mut() {
            grant.is_renewed = false;
        }

        for (id, Grant { ttl, .. }) in self.granted.clone() {
            let time =
                if mutation!(ExpireLeasesImmediately) { Duration::ZERO } else { time_of(ttl) };
            self.set(id, now + time);
        }
    }

    /// The time that each lease has left; nothing if this member does not lead.
    pub fn remaining(&self, now: Duration) -> impl Iterator<Item = (LeaseId, Duration)> {
        let all = self
            .deadlines
            .iter()
            .flat_map(|deadlines| deadlines.due.iter().chain(&deadlines.expiring));
        all.map(move |(id, due)| (*id, due.saturating_sub(now)))
    }

    /// Lets a lease expire at `due`, as it would have under the previous leader. The lease is left
    /// alone if it was granted after the index `known` or renewed by this member, because the
    /// previous leader knew of neither.
    pub fn shorten(&mut self, id: LeaseId, known: Index, due: Duration) {
        let is_unchanged =
            self.granted.get(&id).is_some_and(|grant| grant.index <= known && !grant.is_renewed);
        let current = self.deadlines.as_ref().and_then(|deadlines| deadlines.due.get(&id));
        if is_unchanged && current.is_some_and(|current| due < *current) {
            self.set(id, due);
        }
    }

    /// Drops the timers, because this member is no longer the leader.
    pub fn stop_leading(&mut self) {
        self.deadlines = None;
    }

    /// Notes that the log up to `index` may revoke these leases.
    pub fn revoking(&mut self, ids: Vec<LeaseId>, index: Index) {
        if let Some(deadlines) = &mut self.deadlines {
            deadlines.revoking.extend(ids.into_iter().map(|id| (id, index)));
        }
    }

    /// Notes that the log up to `index` has an expiry of these leases.
    pub fn expiry_logged(&mut self, ids: Vec<LeaseId>, index: Index) {
        if !ids.is_empty()
            && let Some(deadlines) = &mut self.deadlines
        {
            deadlines.logged.push_back((index, ids));
        }
    }

    /// Makes the expiries that had to wait for a job due again, now that the job has ended.
    pub fn retry_expiries(&mut self, now: Duration) {
        let Some(deadlines) = &mut self.deadlines else { return };

        let in_log: BTreeSet<_> = deadlines.logged.iter().flat_map(|(_, ids)| ids).collect();
        let waiting = deadlines.expiring.keys().filter(|id| !in_log.contains(id));
        deadlines.make_due(waiting.copied().collect(), now);
    }

    /// Forgets the revocations up to the index `applied`.
    pub fn forget_revocations(&mut self, applied: Index) {
        if let Some(deadlines) = &mut self.deadlines {
            deadlines.revoking.retain(|_, index| *index > applied);
        }
    }

    /// Whether a lease exists, and this leader has proposed nothing that ends it.
    pub fn stays(&self, id: LeaseId) -> bool {
        self.deadlines.as_ref().is_some_and(|deadlines| {
            let is_revoked = deadlines.revoking.contains_key(&id);
            deadlines.due.contains_key(&id) && !is_revoked
        })
    }

    /// Renews a lease or returns its remaining time. The caller must be a leader that a quorum has
    /// confirmed since the request arrived.
    pub fn lookup(&mut self, id: LeaseId, renew: bool, now: Duration) -> LeaseLookup {
        let Some(grant) = self.granted.get_mut(&id) else {
            return LeaseLookup::NotFound;
        };
        let ttl = grant.ttl;

        let Some(deadlines) = &self.deadlines else {
            return LeaseLookup::Expiring;
        };
        if deadlines.expiring.contains_key(&id) {
            return LeaseLookup::Expiring;
        }

        if renew {
            grant.is_renewed = true;
            self.set(id, now + time_of(ttl));
        }

        let due = self
            .deadlines
            .as_ref()
            .and_then(|deadlines| deadlines.due.get(&id).copied())
            .unwrap_or(now);
        let left = due.saturating_sub(now).as_secs_f64().ceil() as u64;
        let remaining = Some(Duration::from_secs(left));
        let granted = time_of(ttl);
        LeaseLookup::Status(LeaseStatus { id, remaining, granted, keys: Vec::new() })
    }

    /// The leases in the order in which they expire; empty if this member does not lead.
    pub fn by_expiry(&self) -> Vec<LeaseId> {
        let ordered = |deadlines: &LeaseDeadlines| {
            deadlines.proposed.iter().chain(&deadlines.by_time).map(|(_, id)| *id).collect()
        };
        self.deadlines.as_ref().map(ordered).unwrap_or_default()
    }

    /// Returns expired leases that are not being ended yet, at most as many as fit one log entry.
    /// The cost depends on the number returned, not on the number of leases.
    pub fn expire(&mut self, now: Duration) -> Vec<LeaseId> {
        let Some(deadlines) = &mut self.deadlines else {
            return Vec::new();
        };

        let mut ids = Vec::new();
        while ids.len() < limits::MAX_LEASES_PER_EXPIRY
            && let Some(id) = deadlines.next_due(now)
        {
            deadlines.expiring.insert(id, now);
            deadlines.proposed.insert((now, id));
            ids.push(id);
        }
        ids
    }
}

impl LeaseDeadlines {
    /// Makes leases due again immediately if the expiries up to the index `applied` have left them
    /// in place. This happens because an entry ends only as many leases as fit into memory.
    fn continue_expiries(&mut self, applied: Index, now: Duration) {
        while self.logged.front().is_some_and(|(index, _)| *index <= applied) {
            let (_, ids) = self.logged.pop_front().expect("it was just looked at");
            // An expiry that has ended no lease was rejected or waits for a job, so repeating it
            // now would not help.
            if ids.iter().all(|id| self.expiring.contains_key(id)) {
                continue;
            }
            self.make_due(ids, now);
        }
    }

    /// Lets the expiry of these leases be proposed again at once, unless they have ended.
    fn make_due(&mut self, ids: Vec<LeaseId>, now: Duration) {
        let overdue = now.saturating_sub(EXPIRY_RETRY_INTERVAL);
        for id in ids {
            if let Some(proposed) = self.expiring.get_mut(&id) {
                self.proposed.remove(&(std::mem::replace(proposed, overdue), id));
                self.proposed.insert((overdue, id));
            }
        }
    }

    /// Takes the next expired lease. Expiries that must be proposed again come before new expiries.
    fn next_due(&mut self, now: Duration) -> Option<LeaseId> {
        #[cfg(test)]
        {
            self.looked_at += 1;
        }

        if let Some(&(proposed, id)) = self.proposed.first()
            && proposed + EXPIRY_RETRY_INTERVAL <= now
        {
            self.proposed.pop_first();
            return Some(id);
        }

        if self.expiring.len() >= MAX_EXPIRING {
            return None;
        }

        let &(due, id) = self.by_time.first()?;
        if due > now {
            return None;
        }

        self.by_time.pop_first();
        self.due.remove(&id);
        Some(id)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const fn s(seconds: u64) -> Duration {
        Duration::from_secs(seconds)
    }

    const NONE: [LeaseId; 0] = [];

    fn granted(id: LeaseId, ttl: i64) -> LeaseChange {
        LeaseChange::Granted { id, ttl, node: None }
    }

    fn leading(leases: &[(LeaseId, i64)]) -> LeaseTimers {
        let mut all = LeaseTimers::default();
        let leases: Vec<_> = leases.iter().map(|&(id, ttl)| granted(id, ttl)).collect();
        all.reset(&leases, 1, s(0));
        all.start_leading(s(100));
        all
    }

    #[test]
    fn a_new_leader_gives_every_lease_its_full_time() {
        let mut leases = leading(&[(1, 5), (2, 10)]);
        assert_eq!(leases.expire(s(105) - Duration::from_nanos(1)), NONE);
        assert_eq!(leases.expire(s(105)), vec![1]);
        assert_eq!(
            leases.expire(s(110)),
            vec![1, 2],
            "an expiry that is not applied yet is proposed again"
        );
        leases.stop_leading();
        assert_eq!(leases.expire(s(1_000)), NONE);
        leases.start_leading(s(2_000));
        assert_eq!(leases.expire(s(2_004)), NONE);
    }

    #[test]
    fn leases_are_listed_in_the_order_of_their_expiry() {
        let mut leases = leading(&[(1, 30), (2, 10), (3, 20)]);
        assert_eq!(leases.by_expiry(), [2, 3, 1]);
        leases.lookup(3, true, s(119));
        assert_eq!(leases.by_expiry(), [2, 1, 3]);
        assert_eq!(leases.expire(s(110)), vec![2]);
        assert_eq!(leases.by_expiry(), [2, 1, 3], "it still exists");
        leases.stop_leading();
        assert_eq!(leases.by_expiry(), NONE);
    }

    #[test]
    fn a_follower_expires_no_lease() {
        let mut leases = LeaseTimers::default();
        leases.reset(&[granted(1, 5)], 1, s(0));
        leases.applied(&[granted(2, 2)], 1, s(1));
        assert_eq!(leases.expire(s(1_000)), NONE);
        assert_eq!(leases.lookup(1, true, s(1)), LeaseLookup::Expiring);
    }

    #[test]
    fn a_renewal_counts_from_when_it_was_confirmed() {
        let mut leases = leading(&[(1, 5)]);
        let left = |asked: LeaseLookup| match asked {
            LeaseLookup::Status(status) => (status.remaining, status.granted),
            other => panic!("{other:?}"),
        };
        assert_eq!(left(leases.lookup(1, false, s(103))), (Some(s(2)), s(5)));
        assert_eq!(left(leases.lookup(1, true, s(104))), (Some(s(5)), s(5)));
        assert_eq!(leases.expire(s(108)), NONE);
        assert_eq!(leases.expire(s(109)), vec![1]);
        assert_eq!(
            leases.lookup(1, true, s(109)),
            LeaseLookup::Expiring,
            "it can't be renewed any more"
        );
        leases.applied(&[LeaseChange::Ended { id: 1 }], 1, s(110));
        assert_eq!(leases.lookup(1, true, s(110)), LeaseLookup::NotFound);
        assert_eq!(leases.expire(s(1_000)), NONE);
    }

    #[test]
    fn a_lease_granted_again_with_the_same_id_has_a_new_deadline() {
        let mut leases = leading(&[(1, 5)]);
        let changes = [LeaseChange::Ended { id: 1 }, granted(1, 50)];
        leases.applied(&changes, 1, s(104));
        assert_eq!(leases.expire(s(153)), NONE);
        assert_eq!(leases.expire(s(154)), vec![1]);
    }

    #[test]
    fn many_leases_expire_in_several_entries() {
        let most = limits::MAX_LEASES_PER_EXPIRY as LeaseId;
        let all: Vec<_> = (1..=2 * most + 1).map(|id| (id, 5)).collect();
        let mut leases = leading(&all);
        let sizes = [(); 4].map(|()| leases.expire(s(105)).len() as LeaseId);
        assert_eq!(sizes, [most, most, 1, 0]);
    }

    #[test]
    fn leases_that_an_expiry_has_left_are_due_again_at_once() {
        let mut leases = leading(&[(1, 5), (2, 5), (3, 5)]);
        let ids = leases.expire(s(105));
        leases.expiry_logged(ids, 10);
        leases.applied(&[LeaseChange::Ended { id: 1 }], 10, s(106));
        assert_eq!(leases.expire(s(106)), [2, 3]);

        // Unless it has ended none.
        leases.expiry_logged(vec![2, 3], 11);
        leases.applied(&[], 11, s(107));
        assert_eq!(leases.expire(s(107)), NONE);
    }

    /// The number of leases examined since the timers were started.
    fn looked_at(leases: &LeaseTimers) -> usize {
        leases.deadlines.as_ref().map_or(0, |deadlines| deadlines.looked_at)
    }

    #[test]
    fn the_cost_of_expiry_depends_on_the_expired_leases() {
        const LEASES: LeaseId = 100_000;
        let all: Vec<_> = (1..=LEASES).map(|id| (id, if id <= 1_000 { 5 } else { 60 })).collect();
        let mut leases = leading(&all);

        // Nothing has expired: each call examines one lease, however many calls and renewals there
        // are.
        for round in 0..1_000 {
            assert!(matches!(leases.lookup(LEASES - round, true, s(104)), LeaseLookup::Status(_)));
            assert_eq!(leases.expire(s(104)), NONE);
        }
        assert_eq!(looked_at(&leases), 1_000);

        // A thousand leases have expired: only those are examined, and one more at the end of a
        // call.
        let before = looked_at(&leases);
        let sizes = [(); 5].map(|()| leases.expire(s(105)).len());
        assert_eq!(sizes, [256, 256, 256, 232, 0]);
        assert_eq!(looked_at(&leases) - before, 1_000 + 2);

        // None of these expiries is applied yet: they cost nothing until they are proposed again.
        let before = looked_at(&leases);
        for _ in 0..1_000 {
            assert_eq!(leases.expire(s(106)), NONE);
        }
        assert_eq!(looked_at(&leases) - before, 1_000);
        let again: usize = [(); 4].map(|()| leases.expire(s(110)).len()).iter().sum();
        assert_eq!(again, 1_000);

        // Once the expiries are applied, nothing is left of these leases.
        let expiries: Vec<_> = (1..=1_000).map(|id| LeaseChange::Ended { id }).collect();
        leases.applied(&expiries, 1, s(111));
        assert_eq!(leases.expire(s(150)), NONE);
        assert_eq!(leases.lookup(1, true, s(150)), LeaseLookup::NotFound);
    }

    #[test]
    fn a_new_leader_restarts_the_deadlines_of_100_000_leases() {
        let all: Vec<_> = (1..=100_000).map(|id| (id, 5)).collect();
        let mut leases = leading(&all);
        assert_eq!(leases.expire(s(105)).len(), limits::MAX_LEASES_PER_EXPIRY);

        leases.stop_leading();
        leases.start_leading(s(200));
        assert_eq!(leases.expire(s(205) - Duration::from_nanos(1)), NONE);
        assert_eq!(looked_at(&leases), 1);

        let calls = 100_000usize.div_ceil(limits::MAX_LEASES_PER_EXPIRY);
        let mut proposed = Vec::from_iter((0..calls).flat_map(|_| leases.expire(s(205))));
        assert_eq!(proposed.len(), MAX_EXPIRING, "the others wait until these are applied");

        leases.applied(&[LeaseChange::Ended { id: proposed.remove(0) }], 1, s(205));
        let next = leases.expire(s(205));
        assert_eq!(next.len(), 1);
        proposed.extend(next);

        let mut ended = 1;
        while let Some(id) = proposed.pop() {
            leases.applied(&[LeaseChange::Ended { id }], 1, s(205));
            ended += 1;
            proposed.extend(leases.expire(s(205)));
        }

        assert_eq!(ended, 100_000);
        assert_eq!(leases.expire(s(205)).len(), 0);
    }

    #[test]
    fn a_client_leaves_leases_to_others() {
        let grant = Command::LeaseGrant { id: 1, ttl: 5 };
        let (max, half) = (100, 50);
        let of_one = |id| LeaseChange::Granted { id, ttl: 5, node: Some(NodeId(1)) };
        let mut leases = LeaseTimers::default();
        leases.reset(&(1..half).map(of_one).collect::<Vec<_>>(), 1, s(0));
        assert_eq!(leases.admit(Some(NodeId(1)), &grant, max), Ok(()));
        leases.applied(&[of_one(half)], 1, s(0));
        assert_eq!(
            leases.admit(Some(NodeId(1)), &grant, max),
            Err(Error::NotDone(NotDone::limit_reached(LIMITED_LEASES)))
        );
        assert_eq!(leases.admit(Some(NodeId(2)), &grant, max), Ok(()));
        assert_eq!(leases.admit(None, &grant, max), Ok(()), "of a member itself");
        let expiries: Vec<_> = (1..=half).map(|id| LeaseChange::Ended { id }).collect();
        leases.applied(&expiries[..1], 1, s(0));
        assert_eq!(leases.admit(Some(NodeId(1)), &grant, max), Ok(()));
        leases.applied(&expiries, 1, s(0));
        assert!(leases.by_node.is_empty());
    }

    #[test]
    fn a_snapshot_restarts_the_deadlines() {
        let mut leases = leading(&[(1, 5)]);
        leases.reset(&[granted(2, 5)], 1, s(104));
        assert_eq!(leases.lookup(1, false, s(104)), LeaseLookup::NotFound);
        assert_eq!(leases.expire(s(108)), vec![]);
        assert_eq!(leases.expire(s(109)), vec![2]);
    }
}
