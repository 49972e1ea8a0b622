//! Limits how often clients may fail, for example by sending a wrong password. There is one limit
//! per client and one for all clients together.
//!
//! Only clients with recent failures are ever delayed, so an attacker cannot lock out anyone else.
//! Memory use is bounded regardless of the number of clients.

use std::time::{Duration, Instant};

use raft_kv_types::rate_limiter::RateLimiter;

/// Maximum number of clients whose failed joins, or whose wrong passwords, are remembered.
const MAX_FAILING_CLIENTS: usize = 4096;

/// How many failures are tolerated, and how fast they are forgotten.
#[derive(Clone, Copy, Debug)]
pub struct FailureLimit {
    /// Maximum number of recent failures.
    pub max: u32,
    /// After each such interval, one failure is forgotten.
    pub decay: Duration,
}

/// The recent failures of clients, which are identified by a key of type `K`.
#[derive(Debug)]
pub struct FailureLimiter<K> {
    per_client: FailureLimit,
    in_all: FailureLimit,
    clients: RateLimiter<K>,
    all: RateLimiter<()>,
}

impl<K: Clone + Ord> FailureLimiter<K> {
    /// Creates a limiter without failures.
    pub fn new(per_client: FailureLimit, in_all: FailureLimit) -> Self {
        let clients = RateLimiter::new(per_client.decay * per_client.max, MAX_FAILING_CLIENTS);
        Self { per_client, in_all, clients, all: RateLimiter::new(in_all.decay * in_all.max, 1) }
    }

    /// Returns how long a client must wait before its next attempt, rounded up to whole seconds, or
    /// `None` if it may try now.
    pub fn wait(&self, client: &K, now: Instant) -> Option<Duration> {
        let own = self.clients.wait(client, self.per_client.decay, now);
        let wait = own.max(self.all.wait(&(), self.in_all.decay, now));
        let seconds = u64::try_from(wait.as_millis().div_ceil(1000)).unwrap_or(u64::MAX);

        let has_failed_recently = !self.clients.debt(client, now).is_zero();
        (!wait.is_zero() && has_failed_recently).then(|| Duration::from_secs(seconds))
    }

    /// Records a failure. Failures beyond the limit are not charged, so that the wait stays
    /// bounded.
    pub fn failed(&self, client: K, now: Instant) {
        let shared_decay = self.in_all.decay;
        let shared_cost = shared_decay.saturating_sub(self.all.wait(&(), shared_decay, now));
        self.all.charge((), shared_cost, now);

        let client_decay = self.per_client.decay;
        let client_cost =
            client_decay.saturating_sub(self.clients.wait(&client, client_decay, now));
        self.clients.charge(client, client_cost, now);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const PER_CLIENT: FailureLimit = FailureLimit { max: 10, decay: Duration::from_secs(3) };
    const IN_ALL: FailureLimit = FailureLimit { max: 200, decay: Duration::from_millis(100) };

    fn fail(limiter: &FailureLimiter<u32>, client: u32, times: u32, now: Instant) {
        for _ in 0..times {
            limiter.failed(client, now);
        }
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
        for client in 0..200 {
            fail(&limiter, client, 1, now);
        }
        check(&limiter, 0, now, Some(1));
        check(&limiter, 200, now, None);
        check(&limiter, 0, now + Duration::from_millis(100), None);
    }

    #[test]
    fn memory_is_bounded() {
        let (limiter, now) = (FailureLimiter::new(PER_CLIENT, IN_ALL), Instant::now());
        fail(&limiter, 0, 10, now);
        for client in 1..3 * MAX_FAILING_CLIENTS as u32 {
            fail(&limiter, client, 1, now);
        }
        assert_eq!(limiter.clients.key_count(), MAX_FAILING_CLIENTS);
        assert!(limiter.wait(&0, now).is_some());
        // Clients whose failures are forgotten are dropped at once.
        fail(&limiter, u32::MAX, 1, now + Duration::from_secs(60));
        assert_eq!(limiter.clients.key_count(), 1);
    }
}
