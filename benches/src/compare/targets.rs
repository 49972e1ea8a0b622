//! The performance targets of raft-kv compared with etcd, and whether they are met.

use std::fmt;

use super::idle::{IDLE_CPU, IDLE_WRITES};
use super::many_keys::{CATCH_UP, FAILOVER, RESIDENT, RESTART, WRITTEN};
use super::metric::Metric;
use super::results::{Comparison, Report};
use super::window::WorkloadResult;
use super::workload::{KEYS, RANGE_CLIENTS, WATCHERS, Workload};
use crate::stats::Spread;

/// The limit of a target.
#[derive(Clone, Copy, PartialEq, Debug)]
pub enum Bound {
    /// At least this number.
    AtLeast(f64),
    /// At most this number.
    AtMost(f64),
}

use Bound::{AtLeast, AtMost};

impl Bound {
    /// Whether `number` is within the limit.
    pub fn holds(self, number: f64) -> bool {
        match self {
            AtLeast(min) => number >= min,
            AtMost(max) => number <= max,
        }
    }

    /// The limit as a number.
    pub fn number(self) -> f64 {
        match self {
            AtLeast(number) | AtMost(number) => number,
        }
    }
}

impl fmt::Display for Bound {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let sign = if matches!(self, AtLeast(_)) { "≥" } else { "≤" };
        write!(f, "{sign} {:.2}", self.number())
    }
}

/// One target with its measurement.
#[derive(Clone, Debug)]
pub struct Target {
    /// The metric, its unit, and the values of both servers.
    pub compared: Comparison,
    /// The required value.
    pub target: Bound,
    /// Whether the target applies to the ratio of raft-kv to etcd, and not to raft-kv alone.
    pub is_ratio: bool,
}

impl Target {
    /// The value that the target applies to; `None` if the measurement was rejected.
    pub fn measured(&self) -> Option<Spread> {
        if self.is_ratio { self.compared.ratio() } else { Spread::of(&self.compared.of[1]) }
    }

    /// Whether the median is within the limit. A rejected measurement does not meet the target.
    pub fn is_reached(&self) -> bool {
        self.measured().is_some_and(|measured| self.target.holds(measured.median))
    }
}

/// A number that is compared: its name with its unit, and how to get it from a result.
type Statistic = (&'static str, fn(&WorkloadResult) -> f64);
const RATE: Statistic = ("per second", WorkloadResult::rate);
const COST: Statistic = ("CPU time of the members, µs", WorkloadResult::cpu_micros_each);
const MEDIAN: Statistic = ("median latency, ms", WorkloadResult::median);
const SWITCHES: Statistic = ("context switches of the members", WorkloadResult::switches_each);

/// Targets for workloads with their numbers of clients, as ratios of raft-kv to etcd.
const CELLS: &[(Workload, u64, Statistic, Bound)] = &[
    (Workload::Put, 1, MEDIAN, AtMost(0.4)),
    (Workload::Put, 32, RATE, AtLeast(6.0)),
    (Workload::Put, 32, COST, AtMost(0.15)),
    (Workload::Put, 256, RATE, AtLeast(6.0)),
    (Workload::Put, 256, COST, AtMost(0.15)),
    (Workload::CompareAndSet, 256, RATE, AtLeast(6.0)),
    (Workload::Mixed, 256, RATE, AtLeast(6.0)),
    (Workload::Get, 256, RATE, AtLeast(8.0)),
    (Workload::Get, 256, COST, AtMost(0.12)),
    (Workload::GetSerializable, 256, RATE, AtLeast(10.0)),
    (Workload::Range(100), RANGE_CLIENTS, RATE, AtLeast(4.0)),
    (Workload::Watch, WATCHERS, RATE, AtLeast(6.0)),
];

/// Targets for a put of a single client, for raft-kv alone.
const LONE_PUT: &[(Statistic, Bound)] = &[(COST, AtMost(400.0)), (SWITCHES, AtMost(12.0))];

/// Targets for clusters with many keys and for idle ones, as ratios of raft-kv to etcd.
const METRICS: &[(Metric, Bound)] = &[
    (RESIDENT, AtMost(1.0 / 4.0)),
    (RESTART, AtMost(1.0 / 5.0)),
    (CATCH_UP, AtMost(0.4)),
    (WRITTEN, AtMost(1.0 / 2.0)),
    (FAILOVER, AtMost(1.0 / 2.0)),
    (IDLE_CPU, AtMost(1.0 / 4.0)),
];

/// Target for puts through the in-process client, without gRPC, compared with etcd and the same
/// number of clients.
const IN_PROCESS_CLIENT: Bound = AtLeast(10.0);

/// The workloads that have a target, with their numbers of clients.
pub fn workloads_with_targets() -> Vec<(Workload, u64)> {
    let mut workloads: Vec<_> =
        CELLS.iter().map(|(workload, clients, ..)| (*workload, *clients)).collect();
    workloads.dedup();
    workloads
}

/// All targets whose value was measured.
pub fn targets(report: &Report) -> Vec<Target> {
    let ratio = |compared, target| Target { compared, target, is_ratio: true };
    let alone = |what: String, target, values| Target {
        compared: Comparison { what, of: [Vec::new(), values] },
        target,
        is_ratio: false,
    };
    let row = |workload, clients| {
        report.rows.iter().find(|row| row.workload == workload && row.clients == clients)
    };

    let mut targets = Vec::new();
    for (workload, clients, (unit, of), target) in CELLS {
        if let Some(row) = row(*workload, *clients) {
            let what = format!("{}: {unit}", row.name());
            targets.push(ratio(Comparison { what, ..row.pair(*of) }, *target));
        }
    }

    if let Some(row) = row(Workload::Put, 1) {
        for ((unit, of), target) in LONE_PUT {
            let [_, ours] = row.pair(*of).of;
            targets.push(alone(format!("{}: {unit}", row.name()), *target, ours));
        }
    }

    if let Some(most) = memory_for_responses(report) {
        let limit = AtMost(512.0);
        let what = "range of 10,000: maximum memory increase of a member, MiB".to_owned();
        targets.push(alone(what, limit, vec![most]));
    }

    if let Some(row) = row(Workload::Watch, WATCHERS) {
        let wrong = row.seen[1].iter().filter(|seen| seen.error.is_some()).count();
        let what = "watch: rounds with a lost, duplicate or reordered event".to_owned();
        targets.push(alone(what, AtMost(0.0), vec![wrong as f64]));
    }

    targets.extend(report.in_process_client().map(|of| ratio(of, IN_PROCESS_CLIENT)));
    for (metric, target) in METRICS {
        targets.extend(report.metric(*metric).map(|of| ratio(of, *target)));
    }
    if let Some(Comparison { what, of: [_, ours] }) = report.metric(IDLE_WRITES) {
        targets.push(alone(what, AtMost(0.0), ours));
    }
    targets
}

/// The largest memory increase of a member by large ranges, in megabytes. A member must not
/// allocate more for responses than its own limit for them.
fn memory_for_responses(report: &Report) -> Option<f64> {
    let ranges = report.rows.iter().filter(|row| row.workload == Workload::Range(KEYS));
    let grown =
        ranges.flat_map(|row| &row.seen[1]).map(|seen| seen.grown as f64 / f64::from(1 << 20));
    grown.max_by(f64::total_cmp)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_median_decides_whether_a_target_is_met() {
        let check = |target: Bound, values: &[f64], expect: bool| {
            let of = [vec![1.0; values.len()], values.to_vec()];
            for is_ratio in [true, false] {
                let compared = Comparison { what: String::new(), of: of.clone() };
                let target = Target { compared, target, is_ratio };
                assert_eq!(target.is_reached(), expect, "{target:?}");
            }
        };
        check(AtLeast(4.0), &[0.0, 4.0, 9.0], true);
        check(AtLeast(4.0), &[0.0, 3.9, 9.0], false);
        check(AtMost(0.2), &[0.0, 0.2, 9.0], true);
        check(AtMost(0.2), &[0.0, 0.3, 9.0], false);
        check(AtMost(0.2), &[], false);
    }

    #[test]
    fn every_workload_with_targets_is_listed_once() {
        let workloads = workloads_with_targets();
        assert_eq!(workloads.len(), 9, "{workloads:?}");
        for (at, (workload, clients)) in workloads.iter().enumerate() {
            assert!(!workloads[at + 1..].contains(&(*workload, *clients)));
            assert!(
                workload.clients(&[]).contains(clients),
                "the full comparison omits {workload:?}"
            );
        }
    }
}
