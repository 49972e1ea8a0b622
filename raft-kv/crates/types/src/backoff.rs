//! Exponential backoff with jitter, for every retry loop in raft-kv. The crate `backon` computes the
//! pauses; the caller sleeps, because many loops also wake up early on some event.
//!
//! Jitter keeps nodes that failed at the same moment from retrying at the same moment. This is the
//! "equal jitter" of <https://aws.amazon.com/blogs/architecture/exponential-backoff-and-jitter/>.

use std::time::Duration;

use backon::{BackoffBuilder, ExponentialBackoff, ExponentialBuilder};

/// An endless sequence of pauses. Their upper bound doubles with each pause until it reaches a
/// maximum, and each pause is a random time between half of the bound and the bound.
///
/// For example, with a first bound of 1 s and a maximum of 4 s, the pauses last 0.5 to 1 s, 1 to
/// 2 s, and then always 2 to 4 s.
#[derive(Debug)]
pub struct Backoff {
    settings: ExponentialBuilder,
    pauses: ExponentialBackoff,
}

impl Backoff {
    /// Creates a sequence whose bound grows from `first` to `max`.
    pub fn new(first: Duration, max: Duration) -> Self {
        Self::start(settings(first, max))
    }

    /// Like [`new`](Self::new), but the jitter depends only on `seed`. Code that runs in the
    /// simulator must use this, so that a run can be repeated.
    pub fn with_seed(first: Duration, max: Duration, seed: u64) -> Self {
        Self::start(settings(first, max).with_jitter_seed(seed))
    }

    fn start(settings: ExponentialBuilder) -> Self {
        Self { settings, pauses: settings.build() }
    }

    /// Returns the pause before the next attempt.
    pub fn next_pause(&mut self) -> Duration {
        self.pauses.next().expect("the number of attempts is not limited")
    }

    /// Returns to the first, shortest pause. Call this after a success.
    pub fn reset(&mut self) {
        self.pauses = self.settings.build();
    }
}

fn settings(first: Duration, max: Duration) -> ExponentialBuilder {
    // `backon` adds up to 100 % as jitter, even to its maximum. Halving makes ours upper bounds.
    ExponentialBuilder::new()
        .with_min_delay(first / 2)
        .with_max_delay(max / 2)
        .with_jitter()
        .without_max_times()
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND: Duration = Duration::from_secs(1);

    #[test]
    fn pauses_double_up_to_the_maximum_and_start_again_after_a_reset() {
        let mut backoff = Backoff::new(SECOND, 4 * SECOND);
        for _ in 0..100 {
            for bound in [1, 2, 4, 4, 4].map(|seconds| seconds * SECOND) {
                let pause = backoff.next_pause();
                assert!((bound / 2..=bound).contains(&pause), "{pause:?} of {bound:?}");
            }
            backoff.reset();
        }
    }

    #[test]
    fn the_seed_decides_the_jitter() {
        let pauses = |seed| {
            let mut backoff = Backoff::with_seed(SECOND, 4 * SECOND, seed);
            [(); 4].map(|()| backoff.next_pause())
        };
        assert_eq!(pauses(1), pauses(1));
        assert_ne!(pauses(1), pauses(2));
    }
}
