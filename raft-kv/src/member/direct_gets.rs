//! Decides whether a get of one key may read a file on the thread that serves clients.
//!
//! From the kernel's cache, that takes less time than a change of threads. From a disk, it would
//! hold up all other clients. Only the duration tells which it was.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

/// A get that takes longer has waited for the disk, or for the processor.
const SLOW: Duration = Duration::from_micros(200);
/// On a busy machine, one in some hundred gets waits for the processor. So it takes two slow ones
/// among this many, or one that is very slow.
const RECENT_GETS: u64 = 16;
const VERY_SLOW: Duration = Duration::from_millis(20);
/// Gets then take the path of ranges for this many times as long as the last one took.
const PAUSE_FACTOR: u32 = 100;
const MAX_PAUSE: Duration = Duration::from_secs(60);

/// See the module documentation.
pub(crate) struct DirectGets {
    start: Instant,
    /// The end of the pause, in microseconds since `start`.
    paused_until: AtomicU64,
    /// The number of gets since the last slow one.
    since_slow: AtomicU64,
}

impl DirectGets {
    pub(crate) fn new() -> Self {
        Self {
            start: Instant::now(),
            paused_until: AtomicU64::new(0),
            since_slow: AtomicU64::new(RECENT_GETS),
        }
    }

    /// Runs `get`, unless recent ones were slow.
    pub(crate) fn try_run<R>(&self, get: impl FnOnce() -> R) -> Option<R> {
        let began = self.start.elapsed();
        if (began.as_micros() as u64) < self.paused_until.load(Ordering::Relaxed) {
            return None;
        }

        let result = get();
        let took = self.start.elapsed() - began;
        if took < SLOW {
            self.since_slow.fetch_add(1, Ordering::Relaxed);
        } else if self.since_slow.swap(0, Ordering::Relaxed) < RECENT_GETS || took > VERY_SLOW {
            let until = (began + MAX_PAUSE.min(took * PAUSE_FACTOR)).as_micros() as u64;
            self.paused_until.fetch_max(until, Ordering::Relaxed);
        }
        Some(result)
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
}
