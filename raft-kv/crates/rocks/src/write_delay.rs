//! Slows writes down while the disk falls behind. Stopping them at a limit instead would make all
//! requests wait for a whole flush or merge, which can take longer than any client will wait.

use std::ops::Range;
use std::time::Duration;

/// The longest delay for each MiB that is written, which slows writes down to 2 MiB per second.
const MAX_DELAY: Duration = Duration::from_millis(512);

/// Returns the delay for each MiB that is written. It grows from zero to [`MAX_DELAY`] as `backlog`
/// moves through the range `slowdown`.
pub(crate) fn linear_delay(backlog: u64, slowdown: Range<u64>) -> Duration {
    MAX_DELAY.mul_f64(progress(backlog, slowdown))
}

/// Like [`linear_delay`], but the delay stays short while the disk is only slightly behind.
pub(crate) fn quadratic_delay(backlog: u64, slowdown: Range<u64>) -> Duration {
    MAX_DELAY.mul_f64(progress(backlog, slowdown).powi(2))
}

/// Returns how far `value` has moved through `range`, from 0 to 1.
fn progress(value: u64, range: Range<u64>) -> f64 {
    (value.clamp(range.start, range.end) - range.start) as f64 / (range.end - range.start) as f64
}
