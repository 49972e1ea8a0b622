//! Decides whether a single-key get may read a file on the thread that serves clients.
//!
//! If the data is in the kernel's cache, reading it is faster than switching threads. If it comes
//! from the disk, it holds up all other clients. Only the duration reveals which case it was, so
//! slow gets are charged against a budget: a leaky bucket, represented by the time at which it will
//! be empty again.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

/// A get that takes longer than this has waited for the disk or for the processor.
const SLOW_GET_THRESHOLD: Duration = Duration::from_micros(200);
/// Slow gets may take up a third of the time. On a busy machine, a smaller budget would be used up
/// by gets that merely wait for the processor.
const SLOW_COST: u32 = 3;
/// A get that takes longer than this is noticeable to other clients. Such gets may take up a
/// hundredth of the time.
const VERY_SLOW: Duration = Duration::from_millis(20);
const VERY_SLOW_COST: u32 = 100;
/// While the bucket holds more than this, gets are handled on another thread, like ranges.
const CAPACITY: Duration = Duration::from_millis(60);
const MAX_COST: Duration = Duration::from_secs(60);

/// See the module documentation.
pub(crate) struct DirectGets {
    start: Instant,
    /// When the bucket is empty, in microseconds since `start`.
    empty_at: AtomicU64,
}

impl DirectGets {
    pub(crate) fn new() -> Self {
        Self { start: Instant::now(), empty_at: AtomicU64::new(0) }
    }

    /// Runs `get`, unless slow ones have used up the budget.
    pub(crate) fn try_run<R>(&self, get: impl FnOnce() -> R) -> Option<R> {
        let began = self.start.elapsed();
        if !self.has_room(began) {
            return None;
        }

        let result = get();
        self.charge(began, self.start.elapsed() - began);
        Some(result)
    }

    fn has_room(&self, now: Duration) -> bool {
        Duration::from_micros(self.empty_at.load(Ordering::Relaxed)) <= now + CAPACITY
    }

    fn charge(&self, began: Duration, took: Duration) {
        if took < SLOW_GET_THRESHOLD {
            return;
        }
        let cost = took * if took < VERY_SLOW { SLOW_COST } else { VERY_SLOW_COST };
        self.empty_at.fetch_max(began.as_micros() as u64, Ordering::Relaxed);
        self.empty_at.fetch_add(cost.min(MAX_COST).as_micros() as u64, Ordering::Relaxed);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_slow_get_is_the_last_one_for_a_while() {
        let gets = DirectGets::new();
        assert!(gets.try_run(|| std::thread::sleep(Duration::from_millis(300))).is_some());
        assert!(gets.try_run(|| ()).is_none());
    }

    #[test]
    fn the_slower_the_gets_the_less_of_the_time_they_take() {
        let check = |micros: u64, expected_percent: u128| {
            let (gets, took) = (DirectGets::new(), Duration::from_micros(micros));
            let (mut now, mut spent) = (Duration::ZERO, Duration::ZERO);
            while now < Duration::from_secs(100) {
                if gets.has_room(now) {
                    gets.charge(now, took);
                    spent += took;
                }
                now += took;
            }
            assert_eq!(100 * spent.as_micros() / now.as_micros(), expected_percent, "{took:?}");
        };
        check(100, 100);
        check(1000, 33);
        check(100_000, 1);
    }
}
