//! How far this member's state may be behind, for [`Tuning::max_lag`](super::config::Tuning::max_lag).
//!
//! The member does not compare log positions, because it can't tell whether it knows the newest one. It
//! regularly waits like a linearizable read. Its state then has every write that was acknowledged before it
//! began to wait.

use std::time::{Duration, Instant};

use parking_lot::Mutex;
use raft_kv_types::error::{Error, NotDone};

use super::background_tasks::{NextRound, RoundResult};
use crate::limits::DEFAULT_REQUEST_TIMEOUT;
use crate::runtime::NodeRuntime;

/// The number of checks within the allowed lag. A check can take most of that time before a read is rejected.
const CHECKS_PER_LAG: u32 = 5;

/// The allowed lag, and the last time for which the state is known to have all writes.
pub(crate) struct Freshness {
    max_lag: Option<Duration>,
    complete_at: Mutex<Option<Instant>>,
}

impl Freshness {
    pub(crate) fn new(max_lag: Option<Duration>) -> Self {
        Self { max_lag, complete_at: Mutex::default() }
    }

    /// Rejects a read from this member's own state if that may lack older writes than allowed.
    pub(crate) fn check(&self) -> Result<(), Error> {
        let Some(max_lag) = self.max_lag else { return Ok(()) };
        let is_fresh = self.complete_at.lock().is_some_and(|at| at.elapsed() <= max_lag);
        if is_fresh { Ok(()) } else { Err(Error::NotDone(NotDone::Lagging { max_lag })) }
    }

    /// Finds out whether the state of `runtime` is complete now.
    pub(crate) async fn renew(&self, runtime: &NodeRuntime) -> RoundResult {
        let Some(max_lag) = self.max_lag else { return Ok(NextRound::never()) };
        let began = Instant::now();
        runtime.barrier(DEFAULT_REQUEST_TIMEOUT).await?;
        *self.complete_at.lock() = Some(began);
        Ok(NextRound::after((max_lag / CHECKS_PER_LAG).saturating_sub(began.elapsed())))
    }
}
