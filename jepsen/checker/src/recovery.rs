//! Checks that every member completes operations again within a bounded time after a fault, as long
//! as no other fault is active. The verdict lists the longest time for each fault.

use std::collections::{BTreeMap, BTreeSet};

use crate::Verdict;
use crate::history::{Event, Function, History, Kind};

/// The bound in seconds, for a machine that is also busy with other work.
pub(crate) const BOUND: f64 = 20.0;

/// Runs the check.
pub fn check(history: &History) -> Verdict {
    let events = history.events;
    let nodes: BTreeSet<&str> = probes(events).filter_map(|event| event.node.as_deref()).collect();
    let mut broken: BTreeMap<String, usize> = BTreeMap::new();
    let mut violations = Vec::new();
    let mut slowest = BTreeMap::<&str, (f64, &str)>::new();
    let mut cut_short = 0;
    for (at, event) in events.iter().enumerate() {
        let name = || format!("{:?} {:?}", event.value, event.elements);
        if event.f == Function::Break {
            *broken.entry(name()).or_default() += 1;
        }
        if event.f != Function::Heal {
            continue;
        }

        let open = broken.entry(name()).or_default();
        *open = open.saturating_sub(1);
        if broken.values().any(|open| *open > 0) {
            continue;
        }

        let fault = event.value.as_deref().unwrap_or("?");
        let end = events[at + 1..].iter().position(|event| event.f == Function::Break);
        let calm = &events[at..end.map_or(events.len(), |end| at + 1 + end)];

        for node in &nodes {
            let served = probes(calm).find(|probe| probe.node.as_deref() == Some(node));
            let took = (served.or(calm.last()).map_or(event.time, |event| event.time) - event.time)
                as f64
                / 1e9;
            if took > BOUND {
                violations.push(format!(
                    "event {at}: {took:.1} s after the end of {fault}, {node} had not served a \
                     write; the limit is {BOUND} s"
                ));
            } else if served.is_none() {
                cut_short += 1;
            } else {
                let slowest_so_far = slowest.entry(fault).or_insert((took, node));
                if took > slowest_so_far.0 {
                    *slowest_so_far = (took, node);
                }
            }
        }
    }

    let times: Vec<String> = slowest
        .iter()
        .map(|(fault, (took, node))| format!("{fault} {took:.1} s ({node})"))
        .collect();
    let times = if times.is_empty() { "no fault ended".to_owned() } else { times.join(", ") };
    let cut_short = match cut_short {
        0 => String::new(),
        count => format!("; {count} times the next fault began before a member had served a write"),
    };
    let checked =
        format!("{} members; longest recovery after each fault: {times}{cut_short}", nodes.len());
    Verdict { property: "every member serves again after a fault", checked, violations }
}

/// Completed writes through one specific member.
fn probes(events: &[Event]) -> impl Iterator<Item = &Event> {
    events.iter().filter(|event| event.f == Function::Probe && event.kind == Kind::Ok)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{events_of, expect};

    fn fault(f: &str, name: &str, second: u64) -> String {
        format!(
            r#""process":-1,"type":"info","f":"{f}","value":"{name}","elements":["n1"],"time":{second}000000000"#
        )
    }

    fn probe(node: &str, second: u64) -> String {
        format!(r#""process":1,"type":"ok","f":"probe","node":"{node}","time":{second}000000000"#)
    }

    #[test]
    fn every_member_recovers_in_time() {
        let begin =
            [probe("n1", 1), probe("n2", 1), fault("break", "kill", 2), fault("heal", "kill", 4)];
        let after = |more: &[String]| [&begin[..], more].concat();
        expect(check, &after(&[probe("n2", 4), probe("n1", 9)]), None);
        expect(check, &after(&[probe("n2", 4), probe("n1", 25)]), Some("n1 had not served"));
        expect(check, &after(&[probe("n2", 4), probe("n2", 25)]), Some("n1 had not served"));
        expect(check, &after(&[probe("n2", 4), fault("break", "pause", 5), probe("n2", 30)]), None);
    }

    #[test]
    fn recovery_is_measured_after_the_last_overlapping_fault() {
        let lines = [
            probe("n1", 1),
            fault("break", "kill", 2),
            fault("break", "pause", 3),
            fault("heal", "kill", 4),
            probe("n1", 40),
            fault("heal", "pause", 41),
            probe("n1", 44),
        ];
        let verdict = check(&History::of(&events_of(&lines)));
        assert!(verdict.violations.is_empty(), "{verdict:?}");
        assert!(verdict.checked.contains("pause 3.0 s (n1)"), "{verdict:?}");
        assert!(!verdict.checked.contains("kill"), "{verdict:?}");
    }
}
