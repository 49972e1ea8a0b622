//! The properties that a history must have. Each has its own file and one line in `ALL`. A checker
//! takes the whole history and returns every violation as a sentence that names the events.
//!
//! This crate knows nothing about raft-kv, so it cannot share a bug with it, and the fuzz targets
//! can use it.

pub mod archive;
pub mod backup;
pub mod bank;
pub mod classes;
pub mod cycles;
pub mod durability;
pub mod fences;
pub mod fleet;
pub mod history;
pub mod interning;
pub mod leases;
pub mod linear;
pub mod locks;
pub mod log;
pub mod membership;
pub mod ranges;
pub mod recovery;
pub mod replicas;
pub mod revision_order;
pub mod rollback;
pub mod tasks;
pub mod trust;
mod verdict;
pub mod watches;
pub mod workers;
pub mod workloads;

use std::collections::BTreeSet;
use std::sync::atomic::{AtomicUsize, Ordering};

pub use verdict::Verdict;

use crate::history::{Event, Function, History, Kind};

/// A checker and the operations that it examines. It is skipped if the history has none of them.
type Check = (&'static [Function], fn(&History) -> Verdict);

/// Every checker except coverage, which needs the plan of the run.
static ALL: [Check; 20] = [
    (&[Function::Read, Function::Write, Function::Cas, Function::Add], revision_order::check),
    (&[Function::Read, Function::Write, Function::Cas, Function::Add], linear::check),
    (&[Function::Txn], cycles::check),
    (&[Function::Add], durability::check),
    (&[Function::Watch], watches::check),
    (&[Function::Range, Function::Change], ranges::check),
    (&[Function::Balances, Function::Transfer], bank::check),
    (&[Function::Grant], leases::check),
    (&[Function::Guarded], locks::check),
    (&[Function::Make], tasks::check),
    (&[Function::Silence], workers::check),
    (&[Function::Fleet], fleet::check),
    (&[Function::Campaign], fences::check),
    (&[Function::Hash], replicas::check),
    (&[Function::Probe], recovery::check),
    (&[Function::Members], membership::check),
    (&[Function::Rollback, Function::Undo], rollback::check),
    (&[Function::Restore, Function::Backup], backup::check),
    (&[Function::Records], archive::check),
    (&[Function::Evict, Function::Token, Function::Break], trust::check),
];

/// Runs every checker that applies to the history. If `canary` is set, the unfenced lock is
/// required to have failed.
pub fn all(events: &[Event], canary: bool) -> Vec<Verdict> {
    let history = History::of(events);
    let functions: BTreeSet<Function> = events.iter().map(|event| event.f).collect();
    let applicable = ALL.iter().filter(|(of, _)| of.iter().any(|f| functions.contains(f)));
    let mut checks: Vec<fn(&History) -> Verdict> = applicable.map(|(_, check)| *check).collect();

    if !history.invalid.is_empty() {
        checks.push(processes);
    }
    if canary {
        checks.push(locks::canary);
    } else if functions.contains(&Function::Unfenced) {
        checks.push(locks::unfenced);
    }

    // The checkers run on two threads, each of which takes the next checker that has not started.
    let begun = AtomicUsize::new(0);
    let next = || {
        let at = begun.fetch_add(1, Ordering::Relaxed);
        Some((at, checks.get(at)?(&history)))
    };
    let work = || std::iter::from_fn(next).collect::<Vec<_>>();
    let mut verdicts = std::thread::scope(|scope| {
        let other = scope.spawn(work);
        [work(), other.join().expect("a checker does not panic")].concat()
    });

    verdicts.sort_by_key(|(at, _)| *at);
    verdicts.into_iter().map(|(_, verdict)| verdict).collect()
}

/// Checks the assumption of all other checkers: a process runs one operation at a time. A violation
/// is a bug in the test itself.
fn processes(history: &History) -> Verdict {
    let say = |event: &&Event| {
        let what = if event.kind == Kind::Invoke {
            "began an operation during another one"
        } else {
            "ended an operation that it had not begun"
        };
        format!("event {}: process {} {what}", event.index, event.process)
    };
    let checked = format!("{} operations", history.operations.len());
    Verdict {
        property: "a process runs one operation at a time",
        checked,
        violations: history.invalid.iter().map(say).collect(),
    }
}

/// Parses a history from lines without their braces, for tests.
///
/// # Panics
/// If a line is not a valid event.
pub fn events_of(lines: &[impl AsRef<str>]) -> Vec<Event> {
    let text: String = lines.iter().map(|line| format!("{{{}}}\n", line.as_ref())).collect();
    crate::history::parse(&text).unwrap()
}

/// The event of a watcher that received a change of a key; `None` if it was deleted.
#[cfg(test)]
pub(crate) fn observed(key: &str, value: Option<&str>, revision: i64) -> String {
    let value = value.map_or_else(String::new, |value| format!(r#""value":"{value}","#));
    format!(r#""process":8,"type":"ok","f":"watch","key":"{key}",{value}"revision":{revision}"#)
}

/// The event of a watcher that received a put with the lease 7.
#[cfg(test)]
pub(crate) fn observed_leased(key: &str, value: &str, revision: i64) -> String {
    observed(key, Some(value), revision) + r#","lease":7"#
}

/// Runs `check` and expects a violation that contains `expect`, or none.
#[cfg(test)]
pub(crate) fn expect(
    check: fn(&History) -> Verdict,
    lines: &[impl AsRef<str>],
    expect: Option<&str>,
) {
    let violations = check(&History::of(&events_of(lines))).violations;
    match expect {
        None => assert!(violations.is_empty(), "{violations:?}"),
        Some(part) => {
            assert!(
                violations.iter().any(|violation| violation.contains(part)),
                "{part}: {violations:?}"
            )
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_applicable_checks_run() {
        let claims = |lines: &[&str], canary| -> Vec<&str> {
            all(&events_of(lines), canary).iter().map(|verdict| verdict.property).collect()
        };
        let balances = r#""process":1,"type":"invoke","f":"balances""#;
        let unfenced = r#""process":2,"type":"invoke","f":"unfenced""#;
        assert_eq!(claims(&[balances], false), ["money is neither created nor lost"]);
        assert_eq!(claims(&[unfenced], false), ["only the holder of an unfenced lock writes"]);
        assert!(claims(&[], true)[0].contains("canary"));
    }

    #[test]
    fn overlapping_operations_of_a_process_are_reported() {
        let (begin, end) = (
            r#""process":1,"type":"invoke","f":"probe""#,
            r#""process":1,"type":"ok","f":"probe""#,
        );
        let check = |lines: &[&str], violation: &str| {
            let verdicts = all(&events_of(lines), false);
            assert!(
                verdicts.iter().any(|verdict| verdict.violations == [violation]),
                "{verdicts:?}"
            );
        };
        check(&[end], "event 0: process 1 ended an operation that it had not begun");
        check(&[begin, begin, end], "event 1: process 1 began an operation during another one");
    }
}
