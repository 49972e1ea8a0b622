//! `/metrics/recent`: a few metrics of the last hours as JSON, for the plots of `raft-kv console`.
//! They are kept in memory, so a restart removes them.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime};

use futures_util::FutureExt;
use parking_lot::Mutex;
use raft_kv::serving::{BackgroundTasks, NextRound, RoundResult};
use raft_kv::unix_time::to_seconds;
use serde::{Deserialize, Serialize};

use super::metrics_page::resident_bytes;
use crate::api::EtcdApi;

/// The time between two samples.
pub const SAMPLE_INTERVAL: Duration = Duration::from_secs(10);
/// The number of samples that are kept: six hours.
const MAX_SAMPLES: usize = 6 * 360;

/// A member's measurements since the previous sample. Durations are in seconds, rounded up to a
/// bucket boundary, and are `None` if nothing was measured.
#[derive(Clone, Copy, PartialEq, Debug, Default, Serialize, Deserialize)]
pub struct Sample {
    /// The end of the interval, in seconds since 1970.
    pub time: i64,
    /// Completed gRPC calls per second, excluding streams.
    pub requests: f64,
    /// New revisions per second in the whole cluster.
    pub revisions: f64,
    /// The median duration of these calls.
    pub request_p50: Option<f64>,
    /// The 99th percentile of their duration.
    pub request_p99: Option<f64>,
    /// The 99th percentile of the time to write and sync the Raft log.
    pub sync_p99: Option<f64>,
    /// Resident memory, in bytes.
    pub memory: u64,
    /// The size of the state on disk, in bytes.
    pub disk: u64,
}

/// The samples of a member, the oldest first.
#[derive(Clone, Debug, Default)]
pub struct RecentMetrics(Arc<Mutex<VecDeque<Sample>>>);

/// The upper bound and the count of each histogram bucket.
type Buckets = Vec<(f64, u64)>;

/// Counters at one moment.
struct Totals {
    at: Instant,
    revision: i64,
    requests: Buckets,
    syncs: Buckets,
}

impl RecentMetrics {
    pub(super) fn to_json(&self) -> String {
        let samples = self.0.lock().clone();
        serde_json::to_string(&samples).expect("samples contain only numbers")
    }

    /// Starts the task that adds the samples.
    pub fn collect(&self, tasks: &mut BackgroundTasks, etcd: EtcdApi) {
        tasks.repeat("recent-metrics", (self.clone(), etcd, None), |(recent, etcd, before)| {
            recent.sample(etcd, before).boxed()
        });
    }

    async fn sample(&self, etcd: &EtcdApi, before: &mut Option<Totals>) -> RoundResult {
        let info = etcd.own_client().info().await?.body;
        let syncs = etcd.own_client().metrics().await?.stages.log_sync.buckets().into();
        let requests = etcd.metrics().rpcs.unary_durations();
        let now = Totals { at: Instant::now(), revision: info.revision, requests, syncs };

        if let Some(before) = before {
            let time = to_seconds(SystemTime::now());
            let memory = resident_bytes().unwrap_or_default();
            self.add(Sample { time, memory, disk: info.state_bytes, ..now.since(before) });
        }

        *before = Some(now);
        Ok(NextRound::after(SAMPLE_INTERVAL))
    }

    fn add(&self, sample: Sample) {
        let mut samples = self.0.lock();
        if samples.len() == MAX_SAMPLES {
            samples.pop_front();
        }
        samples.push_back(sample);
    }
}

impl Totals {
    /// The rates and durations since `before`.
    fn since(&self, before: &Self) -> Sample {
        let added = |now: &Buckets, before: &Buckets| -> Buckets {
            now.iter()
                .zip(before)
                .map(|((limit, now), (_, before))| (*limit, now - before))
                .collect()
        };

        let requests = added(&self.requests, &before.requests);
        let syncs = added(&self.syncs, &before.syncs);
        let seconds = (self.at - before.at).as_secs_f64();

        Sample {
            requests: requests.iter().map(|(_, count)| count).sum::<u64>() as f64 / seconds,
            revisions: (self.revision - before.revision) as f64 / seconds,
            request_p50: percentile(&requests, 50),
            request_p99: percentile(&requests, 99),
            sync_p99: percentile(&syncs, 99),
            ..Sample::default()
        }
    }
}

/// Returns the upper bound of the bucket that contains this percentile. The last bucket is
/// unbounded, so the previous bucket's bound is used for it.
fn percentile(buckets: &Buckets, percent: u64) -> Option<f64> {
    let all: u64 = buckets.iter().map(|(_, count)| count).sum();
    let mut counted = 0;
    let position = buckets.iter().position(|(_, count)| {
        counted += count;
        counted > 0 && counted * 100 >= all * percent
    })?;

    let (limit, _) = buckets[position.min(buckets.len() - 2)];
    Some(limit)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_sample_describes_its_interval() {
        let buckets =
            |counts: [u64; 3]| [0.001, 0.002, f64::INFINITY].into_iter().zip(counts).collect();
        let before = Totals {
            at: Instant::now(),
            revision: 5,
            requests: buckets([0, 900, 0]),
            syncs: buckets([7, 0, 0]),
        };
        let at = before.at + SAMPLE_INTERVAL;

        let now = Totals {
            at,
            revision: 25,
            requests: buckets([90, 900, 10]),
            syncs: buckets([7, 0, 0]),
        };
        let (request_p50, request_p99) = (Some(0.001), Some(0.002));
        assert_eq!(
            now.since(&before),
            Sample {
                requests: 10.0,
                revisions: 2.0,
                request_p50,
                request_p99,
                ..Sample::default()
            }
        );
    }

    #[test]
    fn old_samples_are_removed() {
        let recent = RecentMetrics::default();
        for time in 0..=MAX_SAMPLES as i64 {
            recent.add(Sample { time, ..Sample::default() });
        }
        let samples: Vec<Sample> = serde_json::from_str(&recent.to_json()).unwrap();
        assert_eq!(samples.len(), MAX_SAMPLES);
        assert_eq!(samples[0].time, 1);
    }
}
