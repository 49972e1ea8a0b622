//! A histogram of durations. Recording a duration takes two atomic additions and no lock, so it is
//! cheap enough for every request.

use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

/// The number of buckets that have an upper bound. One additional bucket counts all longer
/// durations.
const BOUNDED_BUCKETS: usize = 17;
/// The upper bound of the first bucket, in nanoseconds. Each further bound is twice the previous
/// one, up to 8.192 seconds. These bounds include the bounds of etcd's disk histograms.
const FIRST_BOUND: u64 = 125_000;

/// A histogram of durations. Clones share the same counts.
#[derive(Clone, Debug, Default)]
pub struct Histogram(Arc<Counts>);

#[derive(Debug, Default)]
struct Counts {
    buckets: [AtomicU64; BOUNDED_BUCKETS + 1],
    /// The sum of all durations in nanoseconds.
    sum: AtomicU64,
}

impl Histogram {
    /// Counts a duration.
    pub fn record(&self, duration: Duration) {
        let nanos = u64::try_from(duration.as_nanos()).unwrap_or(u64::MAX);
        // How often the first bound must be doubled to reach this duration.
        let doublings = u64::BITS - (nanos.saturating_sub(1) / FIRST_BOUND).leading_zeros();
        self.0.buckets[BOUNDED_BUCKETS.min(doublings as usize)].fetch_add(1, Relaxed);
        self.0.sum.fetch_add(nanos, Relaxed);
    }

    /// Returns each bucket's upper bound in seconds, together with its count. The counts are not
    /// cumulative, and the last bound is infinite.
    pub fn buckets(&self) -> [(f64, u64); BOUNDED_BUCKETS + 1] {
        std::array::from_fn(|at| {
            let bound = if at == BOUNDED_BUCKETS {
                f64::INFINITY
            } else {
                (FIRST_BOUND << at) as f64 / 1e9
            };
            (bound, self.0.buckets[at].load(Relaxed))
        })
    }

    /// The sum of all durations.
    pub fn sum(&self) -> Duration {
        Duration::from_nanos(self.0.sum.load(Relaxed))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn durations_are_counted_up_to_the_bound_of_their_bucket() {
        let bounds = Histogram::default().buckets().map(|(bound, _)| bound);
        assert_eq!(bounds[0], 0.000_125);
        assert_eq!(bounds[3], 0.001);
        assert_eq!(bounds[16], 8.192);

        for (nanos, bound) in [
            (0, 0.000_125),
            (125_000, 0.000_125),
            (125_001, 0.000_25),
            (250_000, 0.000_25),
            (250_001, 0.000_5),
            (1_000_000, 0.001),
            (1_000_001, 0.002),
            (8_192_000_000, 8.192),
            (8_192_000_001, f64::INFINITY),
            (u64::MAX, f64::INFINITY),
        ] {
            let histogram = Histogram::default();
            histogram.clone().record(Duration::from_nanos(nanos));

            let filled: Vec<_> =
                histogram.buckets().into_iter().filter(|(_, count)| *count > 0).collect();
            assert_eq!(filled, vec![(bound, 1)]);
            assert_eq!(histogram.sum(), Duration::from_nanos(nanos));
        }
    }
}
