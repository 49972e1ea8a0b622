//! Limits how often clients may fail, for example with a wrong password: each client, and all
//! together.
//!
//! The limit applies only to clients with recent failures, so an attacker can't lock out others.
//! Memory is bounded for any number of clients.

use std::collections::HashMap;
use std::hash::Hash;
use std::time::{Duration, Instant};

use parking_lot::Mutex;

use crate::limits::MAX_FAILING_CLIENTS;

/// How many failures are tolerated, and how fast they are forgotten.
#[derive(Clone, Copy, Debug)]
pub struct FailureLimit {
    /// Maximum number of recent failures.
    pub max: u32,
    /// After each such interval, one failure is forgotten.
    pub decay: Duration,
}

/// When all earlier failures are forgotten. Each failure postpones that time.
#[derive(Clone, Copy, Debug)]
struct FailureDebt(Instant);

impl FailureDebt {
    fn add(&mut self, now: Instant, limit: FailureLimit) {
        // Bounded, so that the waiting time is bounded too.
        self.0 = (self.0.max(now) + limit.decay).min(now + limit.decay * limit.max);
    }

    /// The time until the next attempt is allowed, if it is not allowed now.
    fn wait(&self, now: Instant, limit: FailureLimit) -> Option<Duration> {
        let owed = self.0.saturating_duration_since(now);
        owed.checked_sub(limit.decay * (limit.max - 1)).filter(|wait| !wait.is_zero())
    }
}

#[derive(Debug)]
struct FailureDebts<K> {
    clients: HashMap<K, FailureDebt>,
    all: Option<FailureDebt>,
}

/// The recent failures of clients, which `K` tells apart.
#[derive(Debug)]
pub struct FailureLimiter<K> {
    per_client: FailureLimit,
    in_all: FailureLimit,
    debts: Mutex<FailureDebts<K>>,
}

impl<K: Clone + Eq + Hash> FailureLimiter<K> {
    /// Creates a limiter without failures.
    pub fn new(per_client: FailureLimit, in_all: FailureLimit) -> Self {
        Self { per_client, in_all, debts: Mutex::new(FailureDebts { clients: HashMap::new(), all: None }) }
    }

    /// The time that a client must wait before its next attempt, in whole seconds; `None` if it may
    /// try now.
    pub fn wait(&self, client: &K, now: Instant) -> Option<Duration> {
        let debts = self.debts.lock();
        let own = debts.clients.get(client).filter(|debt| debt.0 > now)?;
        let in_all = debts.all.and_then(|all| all.wait(now, self.in_all));
        let wait = own.wait(now, self.per_client).max(in_all)?;
        Some(Duration::from_secs(u64::try_from(wait.as_millis().div_ceil(1000)).unwrap_or(u64::MAX)))
    }

    /// Counts a failure.
    pub fn failed(&self, client: K, now: Instant) {
        let mut debts = self.debts.lock();
        let FailureDebts { clients, all } = &mut *debts;
        all.get_or_insert(FailureDebt(now)).add(now, self.in_all);
        if !clients.contains_key(&client) && clients.len() >= MAX_FAILING_CLIENTS {
            clients.retain(|_, debt| debt.0 > now);
            if clients.len() >= MAX_FAILING_CLIENTS {
                // Drop the client whose failures are forgotten first.
                let least = clients.iter().min_by_key(|(_, debt)| debt.0).map(|(client, _)| client.clone());
                least.map(|least| clients.remove(&least));
            }
        }
        clients.entry(client).or_insert(FailureDebt(now)).add(now, self.per_client);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const PER_CLIENT: FailureLimit = FailureLimit { max: 10, decay: Duration::from_secs(3) };
    const IN_ALL: FailureLimit = FailureLimit { max: 200, decay: Duration::from_millis(100) };

    fn fail(limiter: &FailureLimiter<u32>, client: u32, times: u32, now: Instant) {
        (0..times).for_each(|_| limiter.failed(client, now));
    }

    #[track_caller]
    fn check(limiter: &FailureLimiter<u32>, client: u32, now: Instant, expect: Option<u64>) {
        assert_eq!(limiter.wait(&client, now), expect.map(Duration::from_secs));
    }

    #[test]
    fn failing_client_must_wait() {
        let (limiter, now) = (FailureLimiter::new(PER_CLIENT, IN_ALL), Instant::now());
        fail(&limiter, 1, 9, now);
        check(&limiter, 1, now, None);
        fail(&limiter, 1, 1, now);
        check(&limiter, 1, now, Some(3));
        check(&limiter, 2, now, None);
        check(&limiter, 1, now + Duration::from_millis(2999), Some(1));
        check(&limiter, 1, now + Duration::from_secs(3), None);
        // More failures do not extend the waiting time.
        fail(&limiter, 1, 1000, now);
        check(&limiter, 1, now, Some(3));
    }

    #[test]
    fn many_failing_clients_share_a_limit() {
        let (limiter, now) = (FailureLimiter::new(PER_CLIENT, IN_ALL), Instant::now());
        (0..200).for_each(|client| fail(&limiter, client, 1, now));
        check(&limiter, 0, now, Some(1));
        check(&limiter, 200, now, None);
        check(&limiter, 0, now + Duration::from_millis(100), None);
    }

    #[test]
    fn memory_is_bounded() {
        let (limiter, now) = (FailureLimiter::new(PER_CLIENT, IN_ALL), Instant::now());
        fail(&limiter, 0, 10, now);
        (1..3 * MAX_FAILING_CLIENTS as u32).for_each(|client| fail(&limiter, client, 1, now));
        assert_eq!(limiter.debts.lock().clients.len(), MAX_FAILING_CLIENTS);
        assert!(limiter.wait(&0, now).is_some());
        // Clients whose failures are forgotten are dropped at once.
        fail(&limiter, u32::MAX, 1, now + Duration::from_secs(60));
        assert_eq!(limiter.debts.lock().clients.len(), 1);
    }
}
