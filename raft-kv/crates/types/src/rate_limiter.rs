//! The rate limiter behind all limits on requests, failures and bytes. It implements the generic
//! cell rate algorithm (GCRA), which is equivalent to a token bucket.
//!
//! Each event has a cost that is measured in time. For example, at 100 requests per second, one
//! request costs 10 ms. A key is within its rate as long as its accumulated costs will be paid off
//! no later than one burst from now. Callers pass in the current time, so that the simulator can
//! use its own clock.

use std::collections::BTreeMap;
use std::ops::{Add, Sub};
use std::time::{Duration, Instant};

use parking_lot::Mutex;

/// Tracks how much of a rate each key `K` has used. `T` is the clock's type for an instant.
#[derive(Debug)]
pub struct RateLimiter<K, T = Instant> {
    burst: Duration,
    max_keys: usize,
    /// The time at which each key's costs will be paid off.
    paid_off: Mutex<BTreeMap<K, T>>,
}

impl<K: Ord + Clone, T: Copy + Ord + Add<Duration, Output = T> + Sub<Output = Duration>>
    RateLimiter<K, T>
{
    /// Creates a limiter in which an idle key can spend `burst` at once. If there are more than
    /// `max_keys` keys, the keys with the smallest debt are forgotten.
    pub fn new(burst: Duration, max_keys: usize) -> Self {
        Self { burst, max_keys, paid_off: Mutex::default() }
    }

    /// The time until the costs of a key are paid off.
    pub fn debt(&self, key: &K, now: T) -> Duration {
        self.paid_off.lock().get(key).map_or(Duration::ZERO, |at| now.max(*at) - now)
    }

    /// Returns how long a key must wait before it can spend `cost`; zero if it need not wait.
    pub fn wait(&self, key: &K, cost: Duration, now: T) -> Duration {
        (self.debt(key, now) + cost).saturating_sub(self.burst)
    }

    /// Spends `cost`, even if that exceeds the rate. Returns the time at which it is paid off.
    pub fn charge(&self, key: K, cost: Duration, now: T) -> T {
        let mut paid_off = self.paid_off.lock();

        // Make room for a new key: first forget the idle keys, and then the smallest debtor.
        if paid_off.len() >= self.max_keys && !paid_off.contains_key(&key) {
            paid_off.retain(|_, at| *at > now);
            if paid_off.len() >= self.max_keys {
                let least = paid_off.iter().min_by_key(|(_, at)| **at).map(|(key, _)| key.clone());
                least.map(|least| paid_off.remove(&least));
            }
        }

        let at = paid_off.entry(key).or_insert(now);
        *at = now.max(*at) + cost;
        *at
    }

    /// The number of keys in memory.
    pub fn key_count(&self) -> usize {
        self.paid_off.lock().len()
    }
}
