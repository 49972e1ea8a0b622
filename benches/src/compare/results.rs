//! The results of a run. If a server fails in a round, that round is excluded and listed as failed.

use serde_json::Value;

use super::baseline::Baseline;
use super::metric::{Metric, Metrics};
use super::window::WorkloadResult;
use super::workload::Workload;
use crate::stats::Spread;

/// Concurrent requests through the in-process client.
pub const CALLERS: u64 = 256;

/// One workload on both servers, in every round.
#[derive(Clone, Debug)]
pub struct ComparedWorkload {
    /// The workload.
    pub workload: Workload,
    /// Number of concurrent clients.
    pub clients: u64,
    /// The results of each round: etcd's, then the second server's.
    pub seen: [Vec<WorkloadResult>; 2],
}

/// All values of one measurement, for both servers.
#[derive(Clone, Debug)]
pub struct Comparison {
    /// Its name.
    pub what: String,
    /// The values of etcd, then of the second server.
    pub of: [Vec<f64>; 2],
}

impl Comparison {
    /// The ratio of the second server to etcd.
    pub fn ratio(&self) -> Option<Spread> {
        Spread::of_ratio(&self.of[1], &self.of[0])
    }
}

impl ComparedWorkload {
    /// Its name in lists.
    pub fn name(&self) -> String {
        let clients = if self.clients == 1 { "client" } else { "clients" };
        format!("{}, {} {clients}", self.workload.name(), self.clients)
    }

    /// Collects one statistic from every round in which neither server failed.
    pub fn pair(&self, statistic: fn(&WorkloadResult) -> f64) -> Comparison {
        let erred = |round: usize| {
            self.seen
                .iter()
                .any(|seen| seen.get(round).is_some_and(|result| result.error.is_some()))
        };
        let good = |seen: &Vec<WorkloadResult>| {
            let rounds = seen.iter().enumerate().filter(|(round, _)| !erred(*round));
            rounds.map(|(_, seen)| statistic(seen)).collect()
        };
        Comparison { what: self.name(), of: self.seen.each_ref().map(good) }
    }
}

/// All results of a run.
#[derive(Clone, Debug, Default)]
pub struct Report {
    /// The conditions of the run.
    pub about: Value,
    /// The names of the servers: etcd, then the second one.
    pub names: [&'static str; 2],
    /// Whether targets apply: etcd and raft-kv were both measured.
    pub has_targets: bool,
    /// The baseline.
    pub baseline: Baseline,
    /// The results of the workloads.
    pub rows: Vec<ComparedWorkload>,
    /// Puts per second of [`CALLERS`] concurrent requests through the in-process client, in each
    /// round.
    pub in_process: Vec<f64>,
    /// The results with many keys and without clients, for each server.
    pub metrics: [Metrics; 2],
    /// Errors outside of workloads.
    pub failed: Vec<String>,
}

impl Report {
    /// Everything that is excluded from the results, and why.
    pub fn excluded(&self) -> Vec<String> {
        let mut excluded = Vec::new();
        for row in &self.rows {
            for (name, seen) in self.names.iter().zip(&row.seen) {
                for (round, error) in
                    (1..).zip(seen).filter_map(|(n, seen)| Some((n, seen.error.as_ref()?)))
                {
                    excluded.push(format!("{}, round {round}: {name}: {error}", row.name()));
                }
            }
        }
        excluded.extend(self.failed.clone());
        excluded
    }

    /// Returns the values of a cluster metric, if it was measured for either server.
    pub fn metric(&self, (name, unit): Metric) -> Option<Comparison> {
        let of = |metrics: &Metrics| {
            let entry = metrics.iter().find(|(metric, _)| *metric == (name, unit));
            entry.map(|(_, values)| values.clone()).unwrap_or_default()
        };
        let of = self.metrics.each_ref().map(of);
        let some = of.iter().any(|values| !values.is_empty());
        some.then(|| Comparison { what: format!("{name}, {unit}"), of })
    }

    /// Puts through the in-process client, compared with etcd and the same number of clients.
    pub fn in_process_client(&self) -> Option<Comparison> {
        let row =
            self.rows.iter().find(|row| row.workload == Workload::Put && row.clients == CALLERS);
        let etcd = row.map(|row| row.pair(WorkloadResult::rate).of[0].clone()).unwrap_or_default();
        let what = format!("puts/s of the in-process client, {CALLERS} concurrent");
        (!self.in_process.is_empty())
            .then(|| Comparison { what, of: [etcd, self.in_process.clone()] })
    }
}
