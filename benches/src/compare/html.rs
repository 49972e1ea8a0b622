//! The report as a self-contained HTML page: the tables, and plots with a dot for each round.

use std::fmt::Write as _;

use raft_kv_jepsen::html::{END, begin, escape};

use super::results::Report;
use super::window::WorkloadResult;

/// Width of the plots in pixels, and of the names on their left.
const WIDTH: f64 = 1000.0;
const NAMES: f64 = 330.0;
/// Height of a line in pixels.
const LINE: f64 = 16.0;
const ETCD: &str = "#c70";
const OURS: &str = "#27a";
const TARGET: &str = "#2a7";
const BASELINE: &str = "#888";

/// One line of a plot: groups of dots, each with its color.
struct Dots {
    name: String,
    groups: Vec<(&'static str, Vec<f64>)>,
}

/// Renders the page.
pub fn page(report: &Report) -> String {
    let mut out = begin("compare") + "<h1>raft-kv compared with etcd</h1>";
    let _ = write!(out, "<p><code>{}</code></p>", escape(&report.about.to_string()));
    for why in report.excluded() {
        let _ = write!(out, "<p class=\"bad\">Excluded: {}</p>", escape(&why));
    }
    out += &plots(report);
    for (title, table) in report.tables() {
        let _ = write!(out, "<h2>{title}</h2>{}", table.html());
    }
    out + END
}

fn plots(report: &Report) -> String {
    let ratios = report.targets().into_iter().filter(|target| target.is_ratio);
    let ratios = ratios.map(|target| Dots {
        groups: vec![
            (TARGET, vec![target.target.number()]),
            (
                OURS,
                target
                    .measured()
                    .map(|spread| vec![spread.min, spread.median, spread.max])
                    .unwrap_or_default(),
            ),
        ],
        name: format!("{} {}", target.compared.what, target.target),
    });

    let cells = |statistic: fn(&WorkloadResult) -> f64, with_baseline: bool| -> Vec<Dots> {
        let both = report.rows.iter().map(|row| {
            let [etcd, ours] = row.pair(statistic).of;
            Dots { name: row.name(), groups: vec![(ETCD, etcd), (OURS, ours)] }
        });
        let noop = report.baseline.noop.iter().filter(|_| with_baseline).map(
            |(workload, clients, seen)| Dots {
                name: format!("server that does nothing: {}, {clients}", workload.name()),
                groups: vec![(BASELINE, vec![statistic(seen)])],
            },
        );
        both.chain(noop).collect()
    };

    let [one, two] = report.names;
    let servers = [(ETCD, one), (OURS, two), (BASELINE, "a server that does nothing")];
    plot(
        "Ratio of raft-kv to etcd",
        &[(OURS, "minimum, median, maximum"), (TARGET, "target")],
        &ratios.collect::<Vec<_>>(),
    ) + &plot("Requests or events per second", &servers, &cells(WorkloadResult::rate, true))
        + &plot(
            "CPU time of the members per request, µs",
            &servers,
            &cells(WorkloadResult::cpu_micros_each, true),
        )
        + &plot("Median latency, ms", &servers, &cells(WorkloadResult::median, true))
}

/// Plots dots on a logarithmic scale; empty if there are none.
fn plot(title: &str, colors: &[(&str, &str)], lines: &[Dots]) -> String {
    let values =
        || lines.iter().flat_map(|line| &line.groups).flat_map(|(_, values)| values).copied();
    let positive = || values().filter(|value| *value > 0.0);
    let (min, max) = (positive().fold(f64::MAX, f64::min), positive().fold(0.0, f64::max));
    if max == 0.0 {
        return String::new();
    }

    let (from, to) = (min.log10().floor(), (max.log10().floor() + 1.0));
    let x = |value: f64| NAMES + (value.log10() - from) / (to - from) * (WIDTH - NAMES - 10.0);
    let height = lines.len() as f64 * LINE;

    let mut out = format!("<h2>{}</h2><p>", escape(title));
    for (color, name) in colors {
        let _ = write!(out, "<span style=\"color:{color}\">● {}</span> ", escape(name));
    }

    let _ = write!(out, "</p><svg viewBox=\"0 -14 {WIDTH} {}\" width=\"100%\">", height + 20.0);
    for power in from as i32..=to as i32 {
        let (at, value) = (x(10_f64.powi(power)), 10_f64.powi(power));
        let _ = write!(
            out,
            "<line x1=\"{at:.1}\" x2=\"{at:.1}\" y1=\"0\" y2=\"{height}\" stroke=\"#ddd\"/>\
             <text x=\"{at:.1}\" y=\"-3\" text-anchor=\"middle\">{value}</text>"
        );
    }

    for (number, line) in lines.iter().enumerate() {
        let y = number as f64 * LINE + LINE / 2.0;
        let _ = write!(out, "<text x=\"0\" y=\"{:.1}\">{}</text>", y + 4.0, escape(&line.name));
        for (color, values) in &line.groups {
            for value in values.iter().filter(|value| **value > 0.0) {
                let _ = write!(
                    out,
                    "<circle cx=\"{:.1}\" cy=\"{y:.1}\" r=\"4\" fill=\"{color}\" opacity=\"0.6\">\
                     <title>{value:.3}</title></circle>",
                    x(*value)
                );
            }
        }
    }
    out + "</svg>"
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::compare::report::tests::some;

    #[test]
    fn the_page_is_self_contained() {
        let page = page(&some());
        for part in [
            "<circle",
            "Ratio of raft-kv to etcd",
            "put, 256 clients",
            "Excluded: put, 256 clients, round 2: raft-kv: &lt;late&gt;",
        ] {
            assert!(page.contains(part), "{part}: {page}");
        }
        assert!(!page.contains("http") && !page.contains("NaN"), "{page}");
    }

    #[test]
    fn empty_plots_are_omitted() {
        assert!(!page(&Report::default()).contains("<svg"));
    }
}
