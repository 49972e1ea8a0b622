//! The report as tables, JSON and HTML. It must never hide an error: a round in which a server
//! failed is excluded from the results and listed.

use serde_json::{Value, json};

use super::results::{ComparedWorkload, Comparison, Report};
use super::table::Table;
use super::targets::{Target, targets};
use super::window::WorkloadResult;
use super::workload::Workload;
use crate::stats::Spread;

fn shown(value: Option<Spread>, places: usize) -> String {
    value.map_or_else(|| "-".to_owned(), |value| format!("{value:.places$}"))
}

fn median(values: &[f64], places: usize) -> String {
    Spread::of(values).map_or_else(|| "-".to_owned(), |value| format!("{:.places$}", value.median))
}

/// Returns the number of decimal places that gives the largest value three significant digits.
fn places(values: &[f64]) -> usize {
    let max = values.iter().copied().fold(0.0, f64::max);
    if max < 10.0 { 2 } else { usize::from(max < 100.0) }
}

impl Report {
    /// The targets; empty unless etcd and raft-kv were both measured.
    pub fn targets(&self) -> Vec<Target> {
        if self.has_targets { targets(self) } else { Vec::new() }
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
        let [one, two] = self.names;
        let mut table = Table::new(&["measurement", one, two, "ratio", "target", "met"]);
        for target in self.targets() {
            let [one, two] =
                target.compared.of.each_ref().map(|values| median(values, places(values)));
            let verdict = if target.is_reached() { "yes" } else { "no" };
            let ratio = shown(target.compared.ratio(), 2);
            let cells = [
                target.compared.what.clone(),
                one,
                two,
                ratio,
                target.target.to_string(),
                verdict.into(),
            ];
            table.rows.push(cells.to_vec());
        }
        table
    }

    fn cells_table(&self) -> Table {
        let [one, two] = self.names;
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
            "memory increase in MiB",
        ];
        let mut table = Table::new(&heads);

        for row in &self.rows {
            let (rate, cost) =
                (row.pair(WorkloadResult::rate), row.pair(WorkloadResult::cpu_micros_each));
            let (p50, p99) = (row.pair(WorkloadResult::median), row.pair(WorkloadResult::p99));
            let switches = row.pair(WorkloadResult::switches_each);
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
        let metric_names =
            self.metrics.iter().max_by_key(|metrics| metrics.len()).into_iter().flatten();
        metric_names
            .filter_map(|(metric, _)| self.metric(*metric))
            .chain(self.in_process_client())
            .collect()
    }

    fn facts_table(&self) -> Table {
        let mut table = Table::new(&["measurement", self.names[0], self.names[1], "ratio"]);
        for pair in self.pairs() {
            let [one, two] =
                pair.of.each_ref().map(|values| shown(Spread::of(values), places(values)));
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
            let what =
                format!("a gRPC server that does nothing: {}, {clients} clients", workload.name());
            let (rate, cost) =
                (format!("{:.0}", seen.rate()), format!("{:.1}", seen.cpu_micros_each()));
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
        let side = |seen: &WorkloadResult| {
            json!({
                "done": seen.done,
                "per_second": seen.rate(),
                "server_cpu_micros": seen.cpu_micros_each(),
                "server_context_switches": seen.switches_each(),
                "p50_ms": seen.median(),
                "p99_ms": seen.p99(),
                "memory_increase_bytes": seen.grown,
                "error": seen.error,
            })
        };

        let [one, two] = self.names;
        let sides = |seen: &Vec<WorkloadResult>| seen.iter().map(side).collect::<Vec<_>>();
        let cell = |row: &ComparedWorkload| {
            let (first, second) = (sides(&row.seen[0]), sides(&row.seen[1]));
            json!({ "workload": row.workload.name(), "clients": row.clients, one: first, two: second })
        };
        let metric =
            |pair: &Comparison| json!({ "what": pair.what, one: pair.of[0], two: pair.of[1] });
        let target = |target: &Target| {
            json!({
                "what": target.compared.what,
                "target": target.target.to_string(),
                "measured": target.measured(),
                "met": target.is_reached(),
            })
        };
        let noop = |(workload, clients, seen): &(Workload, u64, WorkloadResult)| {
            let result = side(seen);
            json!({ "workload": workload.name(), "clients": clients, "seen": result })
        };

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
    use crate::compare::baseline::Baseline;
    use crate::compare::many_keys::RESTART;

    fn seen(done: u64, error: Option<&str>) -> WorkloadResult {
        WorkloadResult {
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
        let results = [
            vec![seen(100, None), seen(200, None)],
            vec![seen(500, None), seen(9, Some("<late>"))],
        ];
        Report {
            about: json!({ "rounds": 2 }),
            names: ["etcd", "raft-kv"],
            has_targets: true,
            baseline: Baseline { syncs: 1000.0, ..Baseline::default() },
            rows: vec![ComparedWorkload { workload: Workload::Put, clients: 256, seen: results }],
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
            "| put | 256 | 100 | 500 | 5.00 | 10.0 | 10.0 | 1.00 | 1.0, 1.0 | 1.0, 1.0 | 2.0, 2.0 \
             | 0, 0 |",
            "| put, 256 clients: per second | 100 | 500 | 5.00 | ≥ 6.00 | no |",
            "| restart, s | 3.00 | 0.20 | 0.07 (0.05 to 0.10) | ≤ 0.20 | yes |",
            "| puts/s of the in-process client, 256 concurrent | 100 | 2000 | 20.00 | ≥ 10.00 | \
             yes |",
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
