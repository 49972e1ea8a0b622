//! Time and randomness in a manager's process.

use std::time::{Duration, SystemTime};

use raft_kv_orchestration::Clock;

/// The system clock and random number generator.
#[derive(Clone, Copy, Debug, Default)]
pub struct SystemClock;

impl Clock for SystemClock {
    fn now(&self) -> SystemTime {
        SystemTime::now()
    }

    async fn sleep(&self, time: Duration) {
        tokio::time::sleep(time).await;
    }

    fn random(&self) -> u64 {
        rand::random()
    }
}
