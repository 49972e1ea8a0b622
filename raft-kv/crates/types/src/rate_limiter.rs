//! The rate limiter behind all limits on requests, failures and bytes: the generic cell rate
//! algorithm.
//!
//! Everything that is counted has a cost in time: at 100 requests a second, a request costs 10 ms.
//! A key is within its rate while its costs are paid off no later than one burst from now. The time
//! is an argument.

use std::collections::BTreeMap;
use std::ops::{Add, Sub};
use std::time::{Duration, Instant};

use parking_lot::Mutex;

/// The use of a rate by each key `K`, on a clock with the times `T`.
#[derive(Debug)]
pub struct RateLimiter<K, T = Instant> {
    burst: Duration,
    max_keys: usize,
    paid_off: Mutex<BTreeMap<K, T>>,
}

impl<K: Ord + Clone, T: Copy + Ord + Add<Duration, Output = T> + Sub<Output = Duration>>
    RateLimiter<K, T>
{
    /// An idle key can spend `burst` at once. Beyond `max_keys`, those that owe the least are
    /// forgotten.
    pub fn new(burst: Duration, max_keys: usize) -> Self {
        Self { burst, max_keys, paid_off: Mutex::default() }
    }

    /// The time until the costs of a key are paid off.
    pub fn debt(&self, key: &K, now: T) -> Duration {
        self.paid_off.lock().get(key).map_or(Duration::ZERO, |at| now.max(*at) - now)
    }

    /// The time until a key can spend `cost`; zero if it can now.
    pub fn wait(&self, key: &K, cost: Duration, now: T) -> Duration {
        (self.debt(key, now) + cost).saturating_sub(self.burst)
    }

    /// Spends `cost`, even if that exceeds the rate. Returns the time at which it is paid off.
    pub fn charge(&self, key: K, cost: Duration, now: T) -> T {
        let mut paid_off = self.paid_off.lock();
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
