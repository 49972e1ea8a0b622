//! Limits how often a log line is written that others can cause, such as a failed handshake. Lines
//! that are left out are counted, and the next line reports their number.

use std::time::{Duration, Instant};

use parking_lot::Mutex;

/// The lines of one kind that are written in each [`INTERVAL`].
const MAX_LINES: u32 = 10;
/// The interval of [`MAX_LINES`].
const INTERVAL: Duration = Duration::from_secs(60);

/// The limit for one kind of log line. Keep it in a `static` beside the line, or in the member that
/// the lines are about.
///
/// ```text
/// static REFUSED: LogLimit = LogLimit::new();
/// if let Some(omitted) = REFUSED.admit() {
///     tracing::warn!(%from, omitted, "rejected a connection");
/// }
/// ```
#[derive(Debug)]
pub struct LogLimit(Mutex<Lines>);

#[derive(Debug)]
struct Lines {
    interval_start: Option<Instant>,
    written: u32,
    omitted: u64,
}

impl LogLimit {
    /// A limit with nothing written yet.
    #[expect(clippy::new_without_default, reason = "statics can't call `default`")]
    pub const fn new() -> Self {
        Self(Mutex::new(Lines { interval_start: None, written: 0, omitted: 0 }))
    }

    /// Whether to write a line now: the number of lines that were left out since the last one, or
    /// none if this one must be left out too.
    pub fn admit(&self) -> Option<u64> {
        self.admit_at(Instant::now())
    }

    /// Like [`admit`](Self::admit), at this time.
    pub fn admit_at(&self, now: Instant) -> Option<u64> {
        let mut lines = self.0.lock();
        if lines.interval_start.is_none_or(|start| now.duration_since(start) >= INTERVAL) {
            lines.interval_start = Some(now);
            lines.written = 0;
        }
        if lines.written == MAX_LINES {
            lines.omitted += 1;
            return None;
        }
        lines.written += 1;
        Some(std::mem::take(&mut lines.omitted))
    }

    /// Forgets all earlier lines, for tests that need the next one.
    #[cfg(any(test, feature = "test-hooks"))]
    pub fn reset(&self) {
        *self.0.lock() = Self::new().0.into_inner();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn repeated_lines_are_counted() {
        let (limit, start) = (LogLimit::new(), Instant::now());
        let mut written = 0;
        for _ in 0..1000 {
            written += u32::from(limit.admit_at(start).is_some());
        }
        assert_eq!(written, MAX_LINES);
        assert_eq!(limit.admit_at(start + INTERVAL), Some(990));
        assert_eq!(limit.admit_at(start + INTERVAL), Some(0));
    }
}
