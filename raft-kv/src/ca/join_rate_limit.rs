//! Counts failed joins by reason, and limits their rate both per address and in total. Tokens are
//! never stored here.

use std::net::IpAddr;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use raft_kv_net::{FailureLimit, FailureLimiter, source_of};
use raft_kv_types::error::{Error, NotDone};

/// Maximum number of recent failed joins from one address (for IPv6, from one /64 network); further
/// attempts must wait.
const MAX_JOIN_FAILURES_PER_SOURCE: u32 = 10;
/// After each such interval, one failed join of an address is forgotten.
const JOIN_FAILURE_DECAY_PER_SOURCE: Duration = Duration::from_secs(3);
/// Maximum number of recent failed joins from all addresses. Beyond it, addresses with recent
/// failures must wait.
const MAX_JOIN_FAILURES: u32 = 200;
/// After each such interval, one of the failed joins from all addresses is forgotten.
const JOIN_FAILURE_DECAY: Duration = Duration::from_millis(100);

/// Why a request with a token was rejected.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[repr(usize)]
pub(crate) enum JoinFailure {
    /// The token or the request is malformed.
    Malformed,
    /// No token has this secret.
    Unknown,
    /// The token has expired.
    Expired,
    /// The token has no uses left.
    UsedUp,
    /// The token is for another role.
    Role,
    /// The node did not prove its identity.
    Proof,
    /// Too many earlier failures; the token was not checked.
    Limited,
}

/// The names of the reasons, in the order of [`JoinFailure`].
const REASONS: [&str; 7] =
    ["malformed", "unknown", "expired", "used_up", "role", "proof", "limited"];

/// The failed joins at this member since it started.
pub(crate) struct JoinRateLimiter {
    recent: FailureLimiter<IpAddr>,
    counts: [AtomicU64; REASONS.len()],
}

impl Default for JoinRateLimiter {
    fn default() -> Self {
        let per_source = FailureLimit {
            max: MAX_JOIN_FAILURES_PER_SOURCE,
            decay: JOIN_FAILURE_DECAY_PER_SOURCE,
        };
        let in_all = FailureLimit { max: MAX_JOIN_FAILURES, decay: JOIN_FAILURE_DECAY };
        Self { recent: FailureLimiter::new(per_source, in_all), counts: Default::default() }
    }
}

impl JoinRateLimiter {
    /// Checks whether an attempt from this address is allowed now.
    ///
    /// # Errors
    /// Returns [`NotDone::TooManyJoinFailures`] if it is not. That refusal is counted too.
    pub(crate) fn admit(&self, from: IpAddr, now: Instant) -> Result<(), Error> {
        let Some(retry_after) = self.recent.wait(&source_of(from), now) else { return Ok(()) };
        self.count(JoinFailure::Limited);
        Err(Error::NotDone(NotDone::TooManyJoinFailures { retry_after }))
    }

    /// Counts a failure.
    pub(crate) fn failed(&self, from: IpAddr, why: JoinFailure, now: Instant) {
        self.count(why);
        self.recent.failed(source_of(from), now);
    }

    fn count(&self, why: JoinFailure) {
        self.counts[why as usize].fetch_add(1, Ordering::Relaxed);
    }

    /// The number of failures for every reason.
    pub(crate) fn counts(&self) -> Vec<(&'static str, u64)> {
        REASONS
            .iter()
            .zip(&self.counts)
            .map(|(why, count)| (*why, count.load(Ordering::Relaxed)))
            .collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn failed_joins_are_counted_and_limited_by_network() {
        let (attempts, now) = (JoinRateLimiter::default(), Instant::now());
        let address = |text: &str| text.parse::<IpAddr>().unwrap();
        for host in 0..MAX_JOIN_FAILURES_PER_SOURCE {
            attempts.admit(address("2001:db8::1"), now).unwrap();
            attempts.failed(address(&format!("2001:db8::{host:x}")), JoinFailure::Unknown, now);
        }
        let retry_after = JOIN_FAILURE_DECAY_PER_SOURCE;
        let limited = attempts.admit(address("2001:db8::ffff:0:0:1"), now);
        assert_eq!(limited, Err(Error::NotDone(NotDone::TooManyJoinFailures { retry_after })));
        attempts.admit(address("2001:db8:0:1::1"), now).unwrap();
        assert_eq!(attempts.counts()[1], ("unknown", u64::from(MAX_JOIN_FAILURES_PER_SOURCE)));
        assert_eq!(attempts.counts()[6], ("limited", 1));
    }
}
