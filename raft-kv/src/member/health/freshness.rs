//! Tracks how far this member's state may be behind. Streams leave a member that lags, and with
//! [`Tuning::max_lag`](crate::member::config::Tuning::max_lag), such a member also rejects
//! serializable reads.
//!
//! The member does not compare log positions, because it cannot tell whether it knows the newest
//! position. Instead, it regularly waits like a linearizable read does, after which its state has
//! every write that was acknowledged before the wait began.

use std::pin::pin;
use std::time::Duration;

use parking_lot::Mutex;
use raft_kv_types::error::{Error, NotDone};
use tokio::sync::watch;
use tokio::time::{Instant, sleep, sleep_until};

use super::background_tasks::{NextRound, RoundResult};
use crate::internal_limits::{MAX_STREAM_LAG, MIN_STREAM_DURATION};
use crate::threads::NodeRuntime;

/// The number of checks within the allowed lag. A check can take most of that time before a read is
/// rejected.
const CHECKS_PER_LAG: u32 = 5;

/// The allowed lag, and the last time for which the state is known to have all writes.
pub(crate) struct Freshness {
    max_lag: Option<Duration>,
    max_stream_lag: Duration,
    started: Instant,
    complete_at: Mutex<Option<Instant>>,
    /// Whether streams should leave this member.
    is_lagging: watch::Sender<bool>,
}

impl Freshness {
    pub(crate) fn new(max_lag: Option<Duration>, election_timeout: Duration) -> Self {
        let max_stream_lag = max_lag.unwrap_or(MAX_STREAM_LAG.max(3 * election_timeout));
        Self {
            max_lag,
            max_stream_lag,
            started: Instant::now(),
            complete_at: Mutex::default(),
            is_lagging: watch::Sender::default(),
        }
    }

    pub(crate) fn max_lag(&self) -> Option<Duration> {
        self.max_lag
    }

    /// Rejects a read from this member's own state if that may lack older writes than allowed.
    pub(crate) fn check(&self) -> Result<(), Error> {
        let Some(max_lag) = self.max_lag else { return Ok(()) };
        let is_fresh = self.complete_at.lock().is_some_and(|at| at.elapsed() <= max_lag);
        if is_fresh { Ok(()) } else { Err(Error::NotDone(NotDone::Lagging { max_lag })) }
    }

    /// Waits until this member lags, and returns the error that sends a stream to another member.
    /// It waits at least [`MIN_STREAM_DURATION`], so that clients do not spin while all members
    /// lag.
    pub(crate) async fn lagging(&self) -> Error {
        sleep(MIN_STREAM_DURATION).await;
        let mut is_lagging = self.is_lagging.subscribe();
        // The sender lives as long as `self`.
        let _ = is_lagging.wait_for(|lags| *lags).await;
        Error::NotDone(NotDone::Lagging { max_lag: self.max_stream_lag })
    }

    /// Whether streams leave this member now.
    pub(crate) fn is_lagging(&self) -> bool {
        *self.is_lagging.borrow()
    }

    /// Finds out whether the state of `runtime` is complete now.
    pub(crate) async fn renew(&self, runtime: &NodeRuntime) -> RoundResult {
        let began = Instant::now();
        let max_lag = self.max_stream_lag;
        let lagging_at = self.complete_at.lock().unwrap_or(self.started) + max_lag;

        let mut barrier = pin!(runtime.barrier(runtime.request_timeout()));
        tokio::select! {
            biased;
            () = sleep_until(lagging_at) => {
                self.set_lagging(true);
                barrier.await?;
            }
            done = &mut barrier => done?,
        }

        *self.complete_at.lock() = Some(began);
        self.set_lagging(began.elapsed() > max_lag);
        Ok(NextRound::after((max_lag / CHECKS_PER_LAG).saturating_sub(began.elapsed())))
    }

    /// Wakes the streams only if something changes.
    fn set_lagging(&self, lags: bool) {
        self.is_lagging.send_if_modified(|before| std::mem::replace(before, lags) != lags);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::tests::support::block_on;

    /// Returns how long a new stream stays on a member, or `None` if it is never moved.
    fn stream_duration(lags: bool) -> Option<u64> {
        block_on(async {
            tokio::time::pause();
            let (freshness, began) =
                (Freshness::new(None, crate::internal_limits::ELECTION_TIMEOUT), Instant::now());
            freshness.set_lagging(lags);
            tokio::time::timeout(Duration::from_secs(3600), freshness.lagging()).await.ok()?;
            Some(began.elapsed().as_secs())
        })
    }

    #[test]
    fn streams_leave_a_member_that_lags_but_not_at_once() {
        assert_eq!(stream_duration(false), None);
        assert_eq!(stream_duration(true), Some(MIN_STREAM_DURATION.as_secs()));
    }
}
