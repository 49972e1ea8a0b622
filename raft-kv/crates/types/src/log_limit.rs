//! Rate-limits log lines that other parties can trigger, such as warnings about failed handshakes.
//! Suppressed lines are counted, and the next line that is written reports the count.

use std::time::{Duration, Instant};

use parking_lot::Mutex;

/// The maximum number of lines of one kind that are written in each [`INTERVAL`].
const MAX_LINES: u32 = 10;
/// The interval of [`MAX_LINES`].
const INTERVAL: Duration = Duration::from_secs(60);

/// The limit for one kind of log line. Store it in a `static` next to the logging statement, or in
/// the member that the lines refer to.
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
    /// Creates a limit under which no lines have been written yet.
    #[expect(clippy::new_without_default, reason = "statics can't call `default`")]
    pub const fn new() -> Self {
        Self(Mutex::new(Lines { interval_start: None, written: 0, omitted: 0 }))
    }

    /// Decides whether a line may be written now. If so, returns the number of lines that were
    /// suppressed since the previous line. Returns `None` if this line must be suppressed too.
    pub fn admit(&self) -> Option<u64> {
        self.admit_at(Instant::now())
    }

    /// Like [`admit`](Self::admit), but uses `now` as the current time.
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

    /// Forgets all earlier lines, for tests that expect the next line to be written.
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
