//! Checks that a silent worker is reported as unreachable: within a bounded time while a leader
//! serves, and in any case before the run ends.

use std::collections::BTreeMap;

use crate::Verdict;
use crate::history::{Event, Function, History};
use crate::leases::{LeaderPeriods, SECOND};

/// A session expires after 3 s, or after 6 s if its member is lost, and a lease may expire 8 s
/// late. The remainder allows for a heartbeat that was held up in a suspended member, and for a
/// busy machine.
const MAX_REPORT_DELAY_NANOS: u64 = 25 * SECOND;

/// Runs the check.
pub fn check(history: &History) -> Verdict {
    let served = LeaderPeriods::of(history.events);
    // The last heartbeat of each worker that has not been reported yet.
    let mut silent: BTreeMap<&str, &Event> = BTreeMap::new();
    let mut violations = Vec::new();
    let mut reported = 0;
    let mut longest = 0;
    for operation in &history.operations {
        let (Some(end), Some(worker)) = (operation.done(), operation.invoke.key.as_deref()) else {
            continue;
        };
        if end.f == Function::Silence {
            silent.insert(worker, end);
        }
        if end.f != Function::Presence {
            continue;
        }
        let Some(last) = silent.get(worker) else { continue };

        // Time during which the cluster was unavailable does not count towards the delay.
        let asked_at = operation.invoke.time;
        let waiting_since = last.time.max(served.since(asked_at));
        let waited = asked_at.saturating_sub(waiting_since);

        let is_reported = end.swapped == Some(true);
        if is_reported {
            reported += 1;
            longest = longest.max(end.time - last.time);
        } else if waited > MAX_REPORT_DELAY_NANOS {
            let (at, waited) = (end.name(), waited / SECOND);
            violations.push(format!(
                "{at}: worker {worker} is not reported, {waited} s after event {}",
                last.index
            ));
        } else {
            // The cluster still has time to report this worker.
            continue;
        }
        silent.remove(worker);
    }

    let never = |(worker, last): (&&str, &&Event)| {
        format!("{}: worker {worker} was never reported", last.name())
    };
    violations.extend(silent.iter().map(never));
    let longest = longest as f64 / SECOND as f64;
    let checked =
        format!("{reported} reported, at the latest {longest:.1} s after the last heartbeat");
    Verdict { property: "a dead worker is reported in time", checked, violations }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::expect;

    /// A worker falls silent at the start. Each second until `reported`, the leader of `term` says
    /// that it is not down.
    fn lines(reported: u64, term: fn(u64) -> u64) -> Vec<String> {
        let operation = |f: &str, second: u64, rest: String| {
            let time = second * SECOND;
            ["invoke", "ok"].map(|kind| {
                format!(r#""time":{time},"process":1,"type":"{kind}","f":"{f}","key":"w"{rest}"#)
            })
        };
        let look = |second| {
            let rest = format!(
                r#","revision":2,"term":{},"swapped":{}"#,
                term(second),
                second == reported
            );
            operation("presence", second, rest)
        };
        operation("silence", 0, String::new())
            .into_iter()
            .chain((1..=reported).flat_map(look))
            .collect()
    }

    #[test]
    fn a_silent_worker_is_reported_in_time() {
        expect(check, &lines(8, |_| 1), None);
        expect(check, &lines(40, |_| 1), Some("worker w is not reported, 26 s after event 1"));
        // Each new leader gives the session its time again.
        expect(check, &lines(40, |second| 1 + second / 20), None);
        expect(check, &lines(8, |_| 1)[..10], Some("worker w was never reported"));
    }
}
