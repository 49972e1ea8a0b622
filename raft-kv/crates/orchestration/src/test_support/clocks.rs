//! Deterministic clocks, for tests with and without a Tokio runtime.

use std::sync::Arc;
use std::time::{Duration, SystemTime};

use parking_lot::Mutex;

use crate::store::Clock;

/// A clock that follows Tokio's time, which a test can pause. Its random numbers are the same in
/// every run.
#[derive(Clone)]
pub struct TestClock {
    start: tokio::time::Instant,
    random_state: Arc<Mutex<u64>>,
}

impl TestClock {
    pub fn new() -> Self {
        Self { start: tokio::time::Instant::now(), random_state: Arc::default() }
    }
}

impl Clock for TestClock {
    fn now(&self) -> SystemTime {
        SystemTime::UNIX_EPOCH + Duration::from_secs(1_000) + self.start.elapsed()
    }

    fn uptime(&self) -> Duration {
        self.start.elapsed()
    }

    async fn sleep(&self, time: Duration) {
        tokio::time::sleep(time).await;
    }

    fn random(&self) -> u64 {
        // A linear congruential generator, with the constants of Knuth's MMIX.
        let mut random_state = self.random_state.lock();
        *random_state = random_state
            .wrapping_mul(6_364_136_223_846_793_005)
            .wrapping_add(1_442_695_040_888_963_407);
        *random_state
    }
}

/// A clock that returns the number of calls so far.
#[derive(Clone, Default)]
pub struct CountingClock(Arc<Mutex<u64>>);

impl Clock for CountingClock {
    fn now(&self) -> SystemTime {
        SystemTime::UNIX_EPOCH + Duration::from_millis(self.random())
    }

    fn uptime(&self) -> Duration {
        Duration::from_millis(self.random())
    }

    async fn sleep(&self, _: Duration) {}

    fn random(&self) -> u64 {
        let mut count = self.0.lock();
        *count += 1;
        *count
    }
}
