//! A self-contained HTML report of a run: operations and latencies over time with the faults as
//! bands, the verdicts, and the events around each violation.
//!
//! The report shows the history and judges nothing.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Write as _;

use crate::checker::Verdict;
use crate::history::{Event, Function, History, Kind, Operation};
use crate::html::{END, begin, escape};

/// Width and height of a plot in pixels.
const WIDTH: f64 = 1000.0;
const HEIGHT: f64 = 160.0;
/// Violations of one check that are shown with their events.
const SHOWN: usize = 5;
/// Events shown before and after the one that a violation names.
const CONTEXT_EVENTS: usize = 6;
/// Maximum length of a shown event in characters.
const MAX_EVENT_CHARS: usize = 400;

/// The heading of a report.
#[derive(Clone, Debug)]
pub struct ReportTitle {
    /// The command that repeats the run.
    pub command: String,
    /// The error, if the run itself failed.
    pub failed: Option<String>,
}

/// Renders the report.
pub fn page(title: &ReportTitle, history: &[Event], verdicts: &[Verdict]) -> String {
    let has_failed =
        title.failed.is_some() || verdicts.iter().any(|verdict| !verdict.violations.is_empty());
    let (class, heading) = if has_failed {
        ("bad", "A check failed, or the run was not completed")
    } else {
        ("good", "All checks passed")
    };

    let mut out = begin("jepsen");
    let _ = write!(
        out,
        "<h1 class=\"{class}\">{heading}</h1><p><code>{}</code></p>",
        escape(&title.command)
    );
    if let Some(why) = &title.failed {
        let _ = write!(out, "<pre class=\"bad\">{}</pre>", escape(why));
    }

    let operations = History::of(history).operations;
    out += &plots(history, &operations);

    out += "<h2>Checks</h2><table>";
    for verdict in verdicts {
        let (class, result) =
            if verdict.violations.is_empty() { ("good", "passed") } else { ("bad", "failed") };
        let (property, checked) = (escape(verdict.property), escape(&verdict.checked));
        let _ = write!(
            out,
            "<tr><td class=\"{class}\">{result}</td><td>{property}</td><td>{checked}</td></tr>"
        );
    }
    out += "</table>";
    out += &kinds(&operations);

    for verdict in verdicts.iter().filter(|verdict| !verdict.violations.is_empty()) {
        let _ = write!(out, "<h2>{}</h2>", escape(verdict.property));
        for violation in verdict.violations.iter().take(SHOWN) {
            let events = surrounding_events(history, violation);
            let _ = write!(out, "<p class=\"bad\">{}</p><pre>{events}</pre>", escape(violation));
        }
        let more = verdict.violations.len().saturating_sub(SHOWN);
        if more > 0 {
            let _ = write!(out, "<p>… and {more} more</p>");
        }
    }
    out + END
}

/// The index of the event that a violation refers to, by its number (`event N`) or by a key.
fn referenced_event(history: &[Event], violation: &str) -> Option<usize> {
    let args: Vec<&str> = violation.split_whitespace().collect();
    let number = |word: &str| {
        word.trim_matches(|symbol: char| !symbol.is_ascii_digit()).parse::<usize>().ok()
    };
    let numbers =
        args.windows(2).filter(|pair| pair[0].ends_with("event") || pair[0].ends_with("events"));
    let at = numbers.filter_map(|pair| number(pair[1])).find(|at| *at < history.len());

    at.or_else(|| {
        let plain = |word: &&str| word.trim_matches([',', ':', ';', '"']).to_owned();
        let args: BTreeSet<String> = args.iter().map(plain).collect();
        history
            .iter()
            .rposition(|event| event.key.as_ref().is_some_and(|key| args.contains(key.as_str())))
    })
}

/// The related events shortly before and after the one that a violation refers to.
fn surrounding_events(history: &[Event], violation: &str) -> String {
    let Some(at) = referenced_event(history, violation) else { return String::new() };
    let referenced = &history[at];

    let concerns = |(_, event): &(usize, &Event)| {
        let same_key = event.key.is_some() && event.key == referenced.key;
        // An operation on many keys has no key of its own, so it is matched by its kind.
        let same_kind = referenced.key.is_none() && event.f == referenced.f;
        event.process == referenced.process
            || same_key
            || same_kind
            || matches!(event.f, Function::Break | Function::Heal)
    };

    let mut before: Vec<_> =
        history[..=at].iter().enumerate().rev().filter(concerns).take(CONTEXT_EVENTS + 1).collect();
    before.reverse();
    let after = history.iter().enumerate().skip(at + 1).filter(concerns).take(CONTEXT_EVENTS);

    let line = |(number, event): (usize, &Event)| {
        let json = serde_json::to_string(event).expect("an event is valid JSON");
        let cut: String = json.chars().take(MAX_EVENT_CHARS).collect();
        let more = if cut.len() < json.len() { " …" } else { "" };
        format!("{} {}{more}\n", if number == at { "&gt;" } else { " " }, escape(&cut))
    };
    before.into_iter().chain(after).map(line).collect()
}

/// A table with the outcomes and latencies of each kind of operation.
fn kinds(operations: &[Operation]) -> String {
    let mut kinds: BTreeMap<Function, ([u64; 3], Vec<f64>)> = BTreeMap::new();
    for operation in operations {
        let (ends, times) = kinds.entry(operation.invoke.f).or_default();
        ends[outcome_index(operation.outcome())] += 1;
        times.extend(operation.done().map(|end| milliseconds(operation.invoke, end)));
    }

    let mut out =
        "<h2>Operations</h2><table><tr><th>operation</th><th>done</th><th>rejected</th><th>unknown</th>\
                   <th>median</th><th>maximum</th></tr>"
            .to_owned();

    for (f, ([done, error, unknown], mut times)) in kinds {
        times.sort_by(f64::total_cmp);
        let name = serde_json::to_string(&f).expect("a kind is valid JSON");
        let (median, slowest) = (percentile(&times, 0.5), percentile(&times, 1.0));
        let _ = write!(
            out,
            "<tr><td>{}</td><td>{done}</td><td>{error}</td><td>{unknown}</td><td>{median:.1} ms</td>\
             <td>{slowest:.0} ms</td></tr>",
            name.trim_matches('"')
        );
    }
    out + "</table>"
}

/// The position of an outcome in a row of counts: done, rejected, unknown.
fn outcome_index(kind: Kind) -> usize {
    match kind {
        Kind::Ok => 0,
        Kind::Fail => 1,
        Kind::Invoke | Kind::Info => 2,
    }
}

fn milliseconds(invoke: &Event, end: &Event) -> f64 {
    (end.time - invoke.time) as f64 / 1e6
}

/// The given percentile (0 to 1) of sorted times.
fn percentile(times: &[f64], part: f64) -> f64 {
    let position = (times.len() as f64 * part) as usize;
    times.get(position.min(times.len().saturating_sub(1))).copied().unwrap_or(0.0)
}

/// The faults as bands: name with members, begin and end in seconds.
fn bands(history: &[Event]) -> Vec<(String, f64, f64)> {
    let mut open: Vec<(String, f64)> = Vec::new();
    let mut bands = Vec::new();
    let end = history.last().map_or(0.0, seconds);

    for event in history {
        match event.f {
            Function::Break => open.push((event.fault(), seconds(event))),
            Function::Heal => {
                if let Some(at) = open.iter().position(|(known, _)| *known == event.fault()) {
                    let (name, from) = open.remove(at);
                    bands.push((name, from, seconds(event)));
                }
            }
            _ => {}
        }
    }

    bands.extend(open.into_iter().map(|(name, from)| (name, from, end)));
    bands
}

fn seconds(event: &Event) -> f64 {
    event.time as f64 / 1e9
}

/// Plots the operations per second by outcome, and the median and maximum latency of each second.
fn plots(history: &[Event], operations: &[Operation]) -> String {
    let length = history.last().map_or(1.0, seconds).max(1.0);
    let mut rates = vec![[0_u64; 3]; length.ceil() as usize + 1];
    let mut times: Vec<Vec<f64>> = vec![Vec::new(); rates.len()];

    for operation in operations {
        let Some(end) = operation.end else { continue };
        let second = seconds(end) as usize;
        rates[second][outcome_index(end.kind)] += 1;
        if end.kind == Kind::Ok {
            times[second].push(milliseconds(operation.invoke, end));
        }
    }
    for times in &mut times {
        times.sort_by(f64::total_cmp);
    }

    let counted =
        |position: usize| -> Vec<f64> { rates.iter().map(|all| all[position] as f64).collect() };
    let at =
        |part: f64| -> Vec<f64> { times.iter().map(|times| percentile(times, part)).collect() };

    let bands = bands(history);
    let rate = [
        ("done", "#2a7", counted(0)),
        ("rejected", "#c90", counted(1)),
        ("unknown", "#c33", counted(2)),
    ];
    let time = [("median", "#27a", at(0.5)), ("maximum", "#a5c", at(1.0))];
    plot("operations per second", length, &bands, &rate)
        + &plot("latency in milliseconds", length, &bands, &time)
}

type PlotLine<'a> = (&'a str, &'a str, Vec<f64>);

fn plot(title: &str, length: f64, bands: &[(String, f64, f64)], lines: &[PlotLine<'_>]) -> String {
    let highest =
        lines.iter().flat_map(|(_, _, values)| values.iter().copied()).fold(1.0, f64::max);
    let x = |at: f64| at / length * WIDTH;
    let y = |value: f64| HEIGHT - value / highest * HEIGHT;

    let mut out = format!(
        "<h2>{title}</h2><svg viewBox=\"0 -12 {WIDTH} {}\" width=\"100%\"><text x=\"0\" \
         y=\"-2\">{highest:.0}</text>",
        HEIGHT + 26.0
    );

    for (name, from, to) in bands {
        let _ = write!(
            out,
            "<rect x=\"{:.1}\" y=\"0\" width=\"{:.1}\" height=\"{HEIGHT}\" fill=\"#eca\" \
             opacity=\"0.5\"><title>{}</title></rect>",
            x(*from),
            (x(*to) - x(*from)).max(1.0),
            escape(name)
        );
    }

    for (number, (name, color, values)) in lines.iter().enumerate() {
        let point = |(second, value): (usize, &f64)| {
            format!("{:.1},{:.1}", x(second as f64 + 0.5), y(*value))
        };
        let points: Vec<String> = values.iter().enumerate().map(point).collect();
        let _ = write!(
            out,
            "<polyline fill=\"none\" stroke=\"{color}\" stroke-width=\"1.5\" points=\"{}\"/>\
             <text x=\"{}\" y=\"{}\" fill=\"{color}\">{name}</text>",
            points.join(" "),
            120 * number,
            HEIGHT + 12.0
        );
    }

    out + &format!(
        "<text x=\"{WIDTH}\" y=\"{}\" text-anchor=\"end\">{length:.0} s</text></svg>",
        HEIGHT + 12.0
    )
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::checker::events_of;

    fn some() -> Vec<Event> {
        events_of(&[
            r#""process":1,"type":"invoke","f":"read","key":"x","time":100000000"#,
            r#""process":-1,"type":"info","f":"break","value":"kill","elements":["n1"],"time":200000000"#,
            r#""process":1,"type":"ok","f":"read","key":"x","value":"<b>","time":1300000000"#,
            r#""process":-1,"type":"info","f":"heal","value":"kill","elements":["n1"],"time":2000000000"#,
        ])
    }

    fn verdict(violations: &[&str]) -> Verdict {
        let violations = violations.iter().map(|violation| (*violation).to_owned()).collect();
        Verdict { property: "reads are current", checked: "1 read".into(), violations }
    }

    #[test]
    fn a_page_shows_faults_rates_and_violations() {
        let title = ReportTitle { command: "jepsen --seed 1".into(), failed: None };
        let page = page(&title, &some(), &[verdict(&["event 2: it read <b>"])]);
        for part in [
            "A check failed",
            "kill n1",
            "polyline",
            "event 2: it read &lt;b&gt;",
            "&gt; {",
            "--seed 1",
        ] {
            assert!(page.contains(part), "{part}: {page}");
        }
        assert!(!page.contains("<b>"), "text is always escaped");
        assert!(!page.contains("http"), "the page is self-contained");
    }

    #[test]
    fn only_related_events_are_shown() {
        let lines: Vec<String> = (0..40)
            .map(|number| {
                let (process, key) = (number / 2 % 4, ["x", "y", "z"][number / 2 % 3]);
                let kind = if number % 2 == 0 { "invoke" } else { "ok" };
                format!(r#""process":{process},"type":"{kind}","f":"read","key":"{key}""#)
            })
            .collect();
        let history = events_of(&lines);
        let shown = surrounding_events(&history, "event 20: outdated");
        let concerns =
            |line: &&str| line.contains("\"process\":2") || line.contains("\"key\":\"y\"");
        assert!(
            shown.lines().count() == 2 * CONTEXT_EVENTS + 1
                && shown.lines().all(|line| concerns(&line.replace("&quot;", "\"").as_str())),
            "{shown}"
        );
        assert_eq!(referenced_event(&history, "3 elements are lost, the first is x"), Some(37));
        assert_eq!(referenced_event(&history, "nothing"), None);
    }

    #[test]
    fn each_kind_of_operation_has_a_line() {
        let page = kinds(&History::of(&some()).operations);
        assert!(
            page.contains("<td>read</td><td>1</td><td>0</td><td>0</td><td>1200.0 ms</td>"),
            "{page}"
        );
    }

    #[test]
    fn successful_and_empty_runs_have_a_page() {
        let title = ReportTitle { command: "jepsen".into(), failed: None };
        assert!(page(&title, &some(), &[verdict(&[])]).contains("All checks passed"));
        assert!(
            page(&ReportTitle { failed: Some("n1 exited".into()), ..title }, &[], &[])
                .contains("n1 exited")
        );
    }

    #[test]
    fn a_fault_lasts_until_it_ends() {
        assert_eq!(bands(&some()), [("kill n1".to_owned(), 0.2, 2.0)]);
        assert_eq!(bands(&some()[..3]), [("kill n1".to_owned(), 0.2, 1.3)]);
    }
}
