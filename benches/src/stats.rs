//! Statistics of repeated measurements.

use std::fmt;
use std::time::{Duration, Instant};

/// Converts a latency to microseconds, as [`quantile`] needs it. It saturates at about 71 minutes.
pub fn micros(time: Duration) -> u32 {
    u32::try_from(time.as_micros()).unwrap_or(u32::MAX)
}

/// The latency in milliseconds at a percentile (0 to 1) of latencies in microseconds; 0 if there
/// are none.
pub fn quantile(latencies: &[u32], share: f64) -> f64 {
    let Some(last) = latencies.len().checked_sub(1) else { return 0.0 };
    let at = ((latencies.len() as f64 * share).ceil() as usize).saturating_sub(1).min(last);
    f64::from(*latencies.to_vec().select_nth_unstable(at).1) / 1000.0
}

/// Rounds a number to decimal places.
pub fn round(value: f64, places: i32) -> f64 {
    (value * 10f64.powi(places)).round() / 10f64.powi(places)
}

/// Runs `work`. Returns its result and how long it took.
///
/// # Errors
/// Returns the error of `work`.
pub async fn timed<T, E>(work: impl Future<Output = Result<T, E>>) -> Result<(T, Duration), E> {
    let began = Instant::now();
    Ok((work.await?, began.elapsed()))
}

/// The median and the range of repeated measurements.
#[derive(Clone, Copy, PartialEq, Debug, serde::Serialize)]
pub struct Spread {
    /// The median.
    pub median: f64,
    /// The minimum.
    pub min: f64,
    /// The maximum.
    pub max: f64,
}

impl Spread {
    /// The statistics of `values`; `None` if there are none.
    pub fn of(values: &[f64]) -> Option<Self> {
        let mut sorted = values.to_vec();
        sorted.sort_by(f64::total_cmp);
        let (min, max) = (*sorted.first()?, *sorted.last()?);
        let middle = sorted.len() / 2;
        let median = if sorted.len() % 2 == 1 {
            sorted[middle]
        } else {
            f64::midpoint(sorted[middle - 1], sorted[middle])
        };
        Some(Self { median, min, max })
    }

    /// The ratio of `of` to `to`: the ratio of their medians, and the range of the ratios in each
    /// round.
    pub fn of_ratio(of: &[f64], to: &[f64]) -> Option<Self> {
        let rounds = of.len().min(to.len());
        let (of, to) = (&of[..rounds], &to[..rounds]);
        if to.iter().any(|value| *value <= 0.0) {
            return None;
        }
        let each: Vec<f64> = of.iter().zip(to).map(|(of, to)| of / to).collect();
        Some(Self { median: Self::of(of)?.median / Self::of(to)?.median, ..Self::of(&each)? })
    }
}

impl fmt::Display for Spread {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let places = f.precision().unwrap_or(2);
        write!(f, "{:.places$}", self.median)?;
        if self.min < self.max {
            write!(f, " ({:.places$} to {:.places$})", self.min, self.max)
        } else {
            Ok(())
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn quantiles() {
        let sorted: Vec<u32> = (1..=100).map(|n| n * 1000).collect();
        let check = |share: f64, expect: f64| assert_eq!(quantile(&sorted, share), expect);
        check(0.5, 50.0);
        check(0.99, 99.0);
        check(1.0, 100.0);
        check(0.0, 1.0);
        assert_eq!(quantile(&[], 0.5), 0.0);
    }

    #[test]
    fn median_and_range() {
        let check = |values: &[f64], expect: Option<&str>| {
            assert_eq!(Spread::of(values).map(|spread| format!("{spread:.1}")).as_deref(), expect);
        };
        check(&[3.0, 1.0, 2.0], Some("2.0 (1.0 to 3.0)"));
        check(&[4.0, 1.0, 2.0, 3.0], Some("2.5 (1.0 to 4.0)"));
        check(&[], None);
    }

    #[test]
    fn ratios_compare_the_same_round() {
        let check = |of: &[f64], to: &[f64], expect: Option<&str>| {
            assert_eq!(
                Spread::of_ratio(of, to).map(|spread| spread.to_string()).as_deref(),
                expect
            );
        };
        check(&[10.0, 40.0, 90.0], &[10.0, 20.0, 30.0], Some("2.00 (1.00 to 3.00)"));
        // A round that only one side has is ignored.
        check(&[10.0, 40.0], &[10.0], Some("1.00"));
        check(&[10.0], &[0.0], None);
        check(&[10.0], &[], None);
    }
}
