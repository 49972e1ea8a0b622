//! The report as tables, JSON and HTML. It must never hide an error: a round in which a server
//! failed is excluded from the results and listed.

use serde_json::{Value, json};

use super::baseline::Baseline;
use super::metric::{Metric, Metrics};
use super::table::Table;
use super::targets::{Target, targets};
use super::workload::{CellResult, Workload};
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
    pub seen: [Vec<CellResult>; 2],
}

/// All values of one number for both servers.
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

    /// One number from every round in which neither server failed.
    pub fn pair(&self, of: fn(&CellResult) -> f64) -> Comparison {
        let erred =
            |round: usize| self.seen.iter().any(|seen| seen.get(round).is_some_and(|it| it.error.is_some()));
        let good = |seen: &Vec<CellResult>| {
            let rounds = seen.iter().enumerate().filter(|(round, _)| !erred(*round));
            rounds.map(|(_, seen)| of(seen)).collect()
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
    pub names: [String; 2],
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

fn shown(value: Option<Spread>, places: usize) -> String {
    value.map_or_else(|| "-".to_owned(), |value| format!("{value:.places$}"))
}

fn median(values: &[f64], places: usize) -> String {
    Spread::of(values).map_or_else(|| "-".to_owned(), |value| format!("{:.places$}", value.median))
}

/// The decimal places with which the largest of these values has three digits.
fn places(values: &[f64]) -> usize {
    let most = values.iter().copied().fold(0.0, f64::max);
    if most < 10.0 { 2 } else { usize::from(most < 100.0) }
}

impl Report {
    /// Everything that is excluded from the results, and why.
    pub fn excluded(&self) -> Vec<String> {
        let mut excluded = Vec::new();
        for row in &self.rows {
            for (name, seen) in self.names.iter().zip(&row.seen) {
                for (round, error) in (1..).zip(seen).filter_map(|(n, seen)| Some((n, seen.error.as_ref()?)))
                {
                    excluded.push(format!("{}, round {round}: {name}: {error}", row.name()));
                }
            }
        }
        excluded.extend(self.failed.clone());
        excluded
    }

    /// The targets; empty unless etcd and raft-kv were both measured.
    pub fn targets(&self) -> Vec<Target> {
        if self.has_targets { targets(self) } else { Vec::new() }
    }

    /// One number of the measurements with many keys, if any server has it.
    pub fn metric(&self, (name, unit): Metric) -> Option<Comparison> {
        let of = |metrics: &Metrics| {
            let found = metrics.iter().find(|(metric, _)| *metric == (name, unit));
            found.map(|(_, values)| values.clone()).unwrap_or_default()
        };
        let of = self.metrics.each_ref().map(of);
        let some = of.iter().any(|values| !values.is_empty());
        some.then(|| Comparison { what: format!("{name}, {unit}"), of })
    }

    /// Puts through the in-process client, compared with etcd and the same number of clients.
    pub fn in_process_client(&self) -> Option<Comparison> {
        let row = self.rows.iter().find(|row| row.workload == Workload::Put && row.clients == CALLERS);
        let etcd = row.map(|row| row.pair(CellResult::rate).of[0].clone()).unwrap_or_default();
        let what = format!("puts/s of the in-process client, {CALLERS} concurrent");
        (!self.in_process.is_empty()).then(|| Comparison { what, of: [etcd, self.in_process.clone()] })
    }

    /// The tables with their titles.
    pub fn tables(&self) -> Vec<(&'static str, Table)> {
        let all = [
            ("Targets", self.targets_table()),
            ("Under load", self.cells_table()),
            ("Many keys, and idle members", self.facts_table()),
            ("Baseline", self.baseline_table()),
        ];
        all.into_iter().filter(|(_, table)| !table.rows.is_empty()).collect()
    }

    fn targets_table(&self) -> Table {
        let [one, two] = &self.names;
        let mut table = Table::new(&["measurement", one, two, "ratio", "target", "met"]);
        for target in self.targets() {
            let [one, two] = target.compared.of.each_ref().map(|values| median(values, places(values)));
            let reached = if target.is_reached() { "yes" } else { "no" };
            let ratio = shown(target.compared.ratio(), 2);
            let cells =
                [target.compared.what.clone(), one, two, ratio, target.target.to_string(), reached.into()];
            table.rows.push(cells.to_vec());
        }
        table
    }

    fn cells_table(&self) -> Table {
        let [one, two] = &self.names;
        let heads = [
            "workload",
            "clients",
            &format!("{one} /s"),
            &format!("{two} /s"),
            "ratio",
            &format!("{one} CPU µs"),
            &format!("{two} CPU µs"),
            "ratio",
            &format!("{one} p50, p99 ms"),
            &format!("{two} p50, p99 ms"),
            "context switches",
            "memory increase in MB",
        ];
        let mut table = Table::new(&heads);
        for row in &self.rows {
            let (rate, cost) = (row.pair(CellResult::rate), row.pair(CellResult::cost));
            let (p50, p99) = (row.pair(CellResult::median), row.pair(CellResult::slow));
            let switches = row.pair(CellResult::switches_each);
            let grown = row.pair(|seen| seen.grown as f64 / f64::from(1 << 20));
            let latency = |server: usize| match row.workload {
                Workload::Watch => "-".to_owned(),
                _ => format!("{}, {}", median(&p50.of[server], 1), median(&p99.of[server], 1)),
            };
            table.rows.push(vec![
                row.workload.name().to_owned(),
                row.clients.to_string(),
                median(&rate.of[0], 0),
                median(&rate.of[1], 0),
                shown(rate.ratio(), 2),
                median(&cost.of[0], 1),
                median(&cost.of[1], 1),
                shown(cost.ratio(), 2),
                latency(0),
                latency(1),
                format!("{}, {}", median(&switches.of[0], 1), median(&switches.of[1], 1)),
                format!("{}, {}", median(&grown.of[0], 0), median(&grown.of[1], 0)),
            ]);
        }
        table
    }

    /// All numbers of the measurements with many keys, and puts through the in-process client.
    fn pairs(&self) -> Vec<Comparison> {
        let known = self.metrics.iter().max_by_key(|metrics| metrics.len()).into_iter().flatten();
        known.filter_map(|(metric, _)| self.metric(*metric)).chain(self.in_process_client()).collect()
    }

    fn facts_table(&self) -> Table {
        let mut table = Table::new(&["measurement", &self.names[0], &self.names[1], "ratio"]);
        for pair in self.pairs() {
            let [one, two] = pair.of.each_ref().map(|values| shown(Spread::of(values), places(values)));
            table.rows.push(vec![pair.what.clone(), one, two, shown(pair.ratio(), 2)]);
        }
        table
    }

    fn baseline_table(&self) -> Table {
        let mut table = Table::new(&["measurement", "/s", "CPU µs", "p50 ms"]);
        let mut alone = |what: &str, rate: f64| {
            if rate > 0.0 {
                let each = format!("{:.3}", 1000.0 / rate);
                table.rows.push(vec![what.to_owned(), format!("{rate:.0}"), "-".to_owned(), each]);
            }
        };
        alone("fdatasync of this disk", self.baseline.syncs);
        alone("round trip over loopback and TLS", self.baseline.round_trips);
        for (workload, clients, seen) in &self.baseline.noop {
            let what = format!("a gRPC server that does nothing: {}, {clients} clients", workload.name());
            let (rate, cost) = (format!("{:.0}", seen.rate()), format!("{:.1}", seen.cost()));
            table.rows.push(vec![what, rate, cost, format!("{:.3}", seen.median())]);
        }
        table
    }

    /// The tables and the excluded results in Markdown.
    pub fn markdown(&self) -> String {
        let mut out = format!("{}\n", self.about);
        for (title, table) in self.tables() {
            out += &format!("\n### {title}\n\n{}", table.markdown());
        }
        let excluded: String = self.excluded().iter().map(|why| format!("- {why}\n")).collect();
        if excluded.is_empty() { out } else { format!("{out}\n### Excluded\n\n{excluded}") }
    }

    /// Every number of every round as JSON.
    pub fn json(&self) -> Value {
        let side = |seen: &CellResult| {
            json!({
                "done": seen.done,
                "per_second": seen.rate(),
                "server_cpu_micros": seen.cost(),
                "server_context_switches": seen.switches_each(),
                "p50_ms": seen.median(),
                "p99_ms": seen.slow(),
                "memory_increase_bytes": seen.grown,
                "error": seen.error,
            })
        };
        let [one, two] = &self.names;
        let sides = |seen: &Vec<CellResult>| seen.iter().map(side).collect::<Vec<_>>();
        let cell = |row: &ComparedWorkload| {
            let (first, second) = (sides(&row.seen[0]), sides(&row.seen[1]));
            json!({ "workload": row.workload.name(), "clients": row.clients, one: first, two: second })
        };
        let metric = |pair: &Comparison| json!({ "what": pair.what, one: pair.of[0], two: pair.of[1] });
        let spread = |it: Spread| json!({ "median": it.median, "min": it.min, "max": it.max });
        let target = |target: &Target| {
            json!({
                "what": target.compared.what,
                "target": target.target.to_string(),
                "measured": target.measured().map(spread),
                "met": target.is_reached(),
            })
        };
        let noop = |(workload, clients, seen): &(Workload, u64, CellResult)| json!({ "workload": workload.name(), "clients": clients, "seen": side(seen) });
        json!({
            "about": self.about,
            "targets": self.targets().iter().map(target).collect::<Vec<_>>(),
            "cells": self.rows.iter().map(cell).collect::<Vec<_>>(),
            "many_keys": self.pairs().iter().map(metric).collect::<Vec<_>>(),
            "baseline": {
                "syncs_per_second": self.baseline.syncs,
                "tls_round_trips_per_second": self.baseline.round_trips,
                "server_that_does_nothing": self.baseline.noop.iter().map(noop).collect::<Vec<_>>(),
            },
            "excluded": self.excluded(),
        })
    }
}

#[cfg(test)]
pub(super) mod tests {
    use std::time::Duration;

    use super::*;
    use crate::compare::many_keys::RESTART;

    fn seen(done: u64, error: Option<&str>) -> CellResult {
        CellResult {
            done: done as f64,
            error: error.map(str::to_owned),
            latencies: vec![1000],
            took: Duration::from_secs(1),
            processor: Duration::from_micros(done * 10),
            switches: done * 2,
            grown: 0,
        }
    }

    /// Two rounds of one workload; in the second one a server failed.
    pub(crate) fn some() -> Report {
        let seen = [vec![seen(100, None), seen(200, None)], vec![seen(500, None), seen(9, Some("<late>"))]];
        Report {
            about: json!({ "rounds": 2 }),
            names: ["etcd".to_owned(), "raft-kv".to_owned()],
            has_targets: true,
            baseline: Baseline { syncs: 1000.0, ..Baseline::default() },
            rows: vec![ComparedWorkload { workload: Workload::Put, clients: 256, seen }],
            in_process: vec![2000.0],
            metrics: [vec![(RESTART, vec![2.0, 4.0])], vec![(RESTART, vec![0.2, 0.2])]],
            failed: Vec::new(),
        }
    }

    #[test]
    fn failed_rounds_are_excluded_and_listed() {
        let report = some();
        assert_eq!(report.excluded(), ["put, 256 clients, round 2: raft-kv: <late>"]);
        let text = report.markdown();
        for line in [
            "| put | 256 | 100 | 500 | 5.00 | 10.0 | 10.0 | 1.00 | 1.0, 1.0 | 1.0, 1.0 | 2.0, 2.0 | 0, 0 |",
            "| put, 256 clients: per second | 100 | 500 | 5.00 | ≥ 6.00 | no |",
            "| restart, s | 3.00 | 0.20 | 0.07 (0.05 to 0.10) | ≤ 0.20 | yes |",
            "| puts/s of the in-process client, 256 concurrent | 100 | 2000 | 20.00 | ≥ 10.00 | yes |",
            "- put, 256 clients, round 2: raft-kv: <late>",
        ] {
            assert!(text.lines().any(|shown| shown == line), "{line}\n{text}");
        }
    }

    #[test]
    fn a_target_without_valid_rounds_is_not_met() {
        let mut report = some();
        report.rows[0].seen[0][0].error = Some("down".to_owned());
        let targets = report.targets();
        assert!(targets[0].measured().is_none() && !targets[0].is_reached(), "{targets:?}");
    }
}
