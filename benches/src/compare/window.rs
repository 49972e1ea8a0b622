//! The time in which a workload is measured, and the result.

use std::time::Duration;

use tokio::time::{Instant, sleep_until};

use super::clusters::Server;
use crate::host;
use crate::stats::quantile;

/// Time before each measurement.
const WARM_UP: Duration = Duration::from_secs(1);
/// Maximum time to wait for pending requests at the end of a measurement, so that they do not
/// affect the next one. A server that takes longer has failed.
pub const DRAIN_TIMEOUT: Duration = Duration::from_secs(60);

/// The result of one measurement.
#[derive(Clone, Debug, Default)]
pub struct WorkloadResult {
    /// Number of completed requests or delivered events. A request that was only partly within the
    /// measured time counts as that fraction.
    pub done: f64,
    /// The first error. If there is one, the other fields are meaningless.
    pub error: Option<String>,
    /// Latency of each request in microseconds; empty for watches.
    pub latencies: Vec<u32>,
    /// Duration of the measurement.
    pub took: Duration,
    /// CPU time of all members during the measurement.
    pub processor: Duration,
    /// Context switches of all members during the measurement.
    pub switches: u64,
    /// The largest increase of a member's memory during the measurement, in bytes.
    pub grown: u64,
}

impl WorkloadResult {
    /// Requests or events per second.
    pub fn rate(&self) -> f64 {
        self.done / self.took.as_secs_f64().max(1e-9)
    }

    /// CPU time of the members for each request or event, in microseconds.
    pub fn cpu_micros_each(&self) -> f64 {
        self.processor.as_secs_f64() * 1e6 / self.done.max(1.0)
    }

    /// Context switches of the members for each request or event.
    pub fn switches_each(&self) -> f64 {
        self.switches as f64 / self.done.max(1.0)
    }

    /// The median latency in milliseconds.
    pub fn median(&self) -> f64 {
        quantile(&self.latencies, 0.5)
    }

    /// The 99th percentile of the latency in milliseconds.
    pub fn p99(&self) -> f64 {
        quantile(&self.latencies, 0.99)
    }
}

/// The time in which a workload is measured.
#[derive(Clone, Copy, Debug)]
pub struct Window {
    from: Instant,
    until: Instant,
}

impl Window {
    /// A window of this length, which begins after the warm-up.
    pub fn new(during: Duration) -> Self {
        let from = Instant::now() + WARM_UP;
        Self { from, until: from + during }
    }

    /// Whether the window has ended.
    pub fn is_over(&self) -> bool {
        Instant::now() >= self.until
    }

    /// Returns the fraction of a request's duration that lies within the window. Slow requests tend
    /// to complete together, so counting whole requests would make the result depend on exactly
    /// where a short window ends.
    pub fn part(&self, began: Instant, ended: Instant) -> f64 {
        let within = ended.min(self.until).saturating_duration_since(began.max(self.from));
        within.as_secs_f64() / (ended - began).as_secs_f64().max(1e-9)
    }

    /// The deadline for requests that are still pending.
    pub fn last(&self) -> Instant {
        self.until + DRAIN_TIMEOUT
    }

    /// Waits for the end of the window. Returns the resources that the members used, and the
    /// increase of `count`.
    pub async fn meter(&self, server: &Server, count: impl Fn() -> u64) -> WorkloadResult {
        sleep_until(self.from).await;

        let pids = server.pids();
        for pid in pids.iter() {
            host::forget_peak(*pid);
        }
        let (resident, switches) = (server.resident(), server.context_switches());
        let (processor, done) = (server.cpu_time(), count());

        let began = Instant::now();
        sleep_until(self.until).await;

        let (took, done) = (began.elapsed(), (count() - done) as f64);
        let processor = server.cpu_time().saturating_sub(processor);
        let switches = server.context_switches().saturating_sub(switches);
        let peaks = pids.iter().map(|pid| host::peak_bytes(*pid).unwrap_or(0));
        let grown = peaks
            .zip(resident)
            .map(|(peak, before)| peak.saturating_sub(before))
            .max()
            .unwrap_or(0);
        WorkloadResult { done, took, processor, switches, grown, ..WorkloadResult::default() }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rates_and_costs() {
        let result = WorkloadResult {
            done: 10.0,
            took: Duration::from_secs(2),
            processor: Duration::from_millis(1),
            switches: 25,
            latencies: vec![1000, 3000],
            ..WorkloadResult::default()
        };
        assert_eq!(result.rate(), 5.0);
        assert_eq!(result.cpu_micros_each(), 100.0);
        assert_eq!(result.median(), 1.0);
        assert_eq!(result.p99(), 3.0);
        assert_eq!(result.switches_each(), 2.5);
        assert_eq!(WorkloadResult::default().rate(), 0.0);
        assert_eq!(WorkloadResult::default().median(), 0.0);
    }

    #[test]
    fn requests_count_partially_at_the_window_borders() {
        let (from, second) = (Instant::now(), Duration::from_secs(1));
        let window = Window { from, until: from + 2 * second };
        let check = |began: Instant, ended: Instant, expect: f64| {
            assert_eq!(window.part(began, ended), expect)
        };
        check(from, from + second, 1.0);
        check(from + second, from + 5 * second, 0.25);
        check(from - second, from + 3 * second, 0.5);
        check(from - second, from, 0.0);
        check(from + 3 * second, from + 4 * second, 0.0);
    }
}
