//! Checks that a watcher of all keys receives every revision once, in order and without gaps, even
//! if it had to restart its watch. All watchers must receive the same changes, including all
//! acknowledged writes. Only a large rollback may skip revisions.

use std::collections::{BTreeMap, BTreeSet};

use crate::Verdict;
use crate::history::{Event, Function, History, Kind};

/// The first revision that a write can have: an empty store has revision 1.
const FIRST: i64 = 2;

/// The events that one watcher received.
type ReceivedEvents<'a> = Vec<&'a Event>;

/// The rollbacks that can explain a gap.
#[derive(Clone)]
struct Rollbacks<'a> {
    /// The revisions of the acknowledged rollbacks.
    revisions: BTreeSet<i64>,
    /// The prefixes of the rollbacks with an unknown outcome. Each may have left one gap.
    unconfirmed: Vec<&'a str>,
}

impl<'a> Rollbacks<'a> {
    fn of(history: &'a History) -> Self {
        let is_unknown = |event: &&Event| event.f == Function::Rollback && event.kind == Kind::Info;
        let prefix = |event: &'a Event| event.key.as_deref().unwrap_or_default();
        Self {
            revisions: history.done(Function::Rollback).map(revision).collect(),
            unconfirmed: history.events.iter().filter(is_unknown).map(prefix).collect(),
        }
    }

    /// Whether a rollback explains the gap before the revision that has these `events`.
    fn explain_gap(&mut self, events: &[&Event]) -> bool {
        if self.revisions.contains(&revision(events[0])) {
            return true;
        }

        // Use the longest matching prefix, because a shorter one can explain more gaps later.
        let covers = |prefix: &str| events.iter().all(|event| change(event).0.starts_with(prefix));
        let candidates = (0..self.unconfirmed.len()).filter(|at| covers(self.unconfirmed[*at]));
        let found = candidates.max_by_key(|at| self.unconfirmed[*at].len());
        found.map(|position| self.unconfirmed.remove(position)).is_some()
    }
}

/// Runs the check.
pub fn check(history: &History) -> Verdict {
    let property = "watchers receive every revision once";
    let mut violations = Vec::new();
    let mut observed: BTreeMap<i64, ReceivedEvents> = BTreeMap::new();
    for event in history.events.iter().filter(|event| event.f == Function::Watch) {
        let observed = observed.entry(event.process).or_default();
        if event.kind == Kind::Ok {
            observed.push(event);
        }
    }

    let acknowledged = acknowledged(history);
    let rollbacks = Rollbacks::of(history);
    for (process, observed) in &mut observed {
        put_in_order(*process, observed, rollbacks.clone(), &mut violations);
        compare(*process, observed, &acknowledged, &mut violations);
    }

    for ((one, left), (other, right)) in observed.iter().zip(observed.iter().skip(1)) {
        if let Some(revision) = difference(left, right) {
            violations.push(format!(
                "watchers {one} and {other} received different changes of {revision}"
            ));
        }
    }

    let revisions: usize = observed.values().map(|observed| by_revision(observed).count()).sum();
    let checked = format!("{revisions} revisions received by {} watchers", observed.len());
    Verdict { property, checked, violations }
}

fn revision(event: &Event) -> i64 {
    event.revision.unwrap_or(0)
}

/// A key and its new value.
fn change(event: &Event) -> (&str, &str) {
    (event.key.as_deref().unwrap_or_default(), event.value.as_deref().unwrap_or_default())
}

fn sort_key(event: &Event) -> (i64, &str) {
    (revision(event), change(event).0)
}

fn by_revision<'t, 'a>(observed: &'t [&'a Event]) -> impl Iterator<Item = &'t [&'a Event]> {
    observed.chunk_by(|one, other| revision(one) == revision(other))
}

/// The first revision that both watchers received with different changes.
fn difference(left: &[&Event], right: &[&Event]) -> Option<i64> {
    let differs = |changes: &&[&Event]| {
        let mut others = of(right, revision(changes[0])).peekable();
        others.peek().is_some() && !others.eq(changes.iter().map(|event| change(event)))
    };
    by_revision(left).find(differs).map(|changes| revision(changes[0]))
}

/// The changes of one revision.
fn of<'t>(observed: &'t [&Event], at: i64) -> impl Iterator<Item = (&'t str, &'t str)> {
    let from = observed.partition_point(|event| revision(event) < at);
    observed[from..]
        .iter()
        .take_while(move |event| revision(event) == at)
        .map(|event| change(event))
}

/// Reports revisions that are missing, out of order or duplicated, and then sorts the events.
fn put_in_order(
    process: i64,
    observed: &mut ReceivedEvents,
    mut rollbacks: Rollbacks,
    violations: &mut Vec<String>,
) {
    let mut last = FIRST - 1;
    for events in observed.chunk_by(|one, next| revision(one) == revision(next)) {
        let (at, revision) = (events[0].index, revision(events[0]));
        if revision > last + 1 && !rollbacks.explain_gap(events) {
            violations.push(format!(
                "event {at}: watcher {process} received {revision} after {last}: revisions are \
                 missing"
            ));
        } else if revision < last {
            violations.push(format!(
                "event {at}: watcher {process} received {revision} after {last}: duplicate or out \
                 of order"
            ));
        }
        last = last.max(revision);
    }

    observed.sort_by(|one, other| sort_key(one).cmp(&sort_key(other)));
    for pair in observed.windows(2).filter(|pair| sort_key(pair[0]) == sort_key(pair[1])) {
        let (at, (revision, key)) = (pair[1].index, sort_key(pair[1]));
        violations
            .push(format!("event {at}: watcher {process} received {key} of {revision} twice"));
    }
}

/// The writes that were done: revision, key and value.
fn acknowledged<'a>(history: &History<'a>) -> Vec<(i64, (&'a str, &'a str))> {
    let written = history.operations.iter().filter(|operation| operation.writes());
    let done = written.filter_map(|operation| {
        let end = operation.done().filter(|end| end.swapped != Some(false))?;
        Some((end.revision?, change(operation.invoke)))
    });
    let mut completed_ops: Vec<_> = done.collect();
    completed_ops.sort_unstable();
    completed_ops
}

fn compare(
    process: i64,
    observed: &ReceivedEvents,
    done: &[(i64, (&str, &str))],
    violations: &mut Vec<String>,
) {
    let missing = |(revision, written): &&(i64, (&str, &str))| {
        !of(observed, *revision).any(|observed| observed == *written)
    };
    let mut missing = done.iter().filter(missing);
    if let Some((revision, (key, _))) = missing.next() {
        let count = 1 + missing.count();
        violations.push(format!(
            "watcher {process} missed {count} acknowledged writes, the first is {key} at {revision}"
        ));
    }
}

#[cfg(test)]
mod tests {
    use crate::expect;

    fn observed(process: i64, key: &str, revision: i64) -> String {
        format!(
            r#""process":{process},"type":"ok","f":"watch","key":"{key}","value":"v{revision}","revision":{revision}"#
        )
    }

    const WRITE: [&str; 2] = [
        r#""process":1,"type":"invoke","f":"write","key":"a","value":"v3""#,
        r#""process":1,"type":"ok","f":"write","key":"a","value":"v3","revision":3"#,
    ];
    const RECONNECT: &str = r#""process":8,"type":"info","f":"watch","error":"connection lost""#;

    fn check(revisions: &[(&str, i64)], violation: Option<&str>) {
        let lines: Vec<String> =
            revisions.iter().map(|(key, revision)| observed(8, key, *revision)).collect();
        let mut lines: Vec<&str> = lines.iter().map(String::as_str).collect();
        lines.insert(lines.len().min(1), RECONNECT);
        expect(super::check, &[&lines[..], &WRITE].concat(), violation);
    }

    #[test]
    fn revisions_arrive_once_and_in_order() {
        check(&[("a", 2), ("a", 3)], None);
        check(&[("a", 2), ("b", 2), ("a", 3)], None);
        check(&[("a", 3)], Some("are missing"));
        check(&[("a", 2), ("a", 4), ("a", 3)], Some("out of order"));
        check(&[("a", 2), ("a", 2), ("a", 3)], Some("a of 2 twice"));
        check(&[("a", 2), ("a", 3), ("a", 2)], Some("duplicate"));
    }

    #[test]
    fn only_a_rollback_skips_revisions() {
        let invoke = r#""process":1,"type":"invoke","f":"rollback""#;
        let done = r#""process":1,"type":"ok","f":"rollback","revision":9"#;
        expect(super::check, &[invoke, done, &observed(8, "a", 9)], None);
        expect(super::check, &[invoke, done, &observed(8, "a", 10)], Some("are missing"));

        let unknown = r#""process":1,"type":"info","f":"rollback","key":"z/""#;
        expect(super::check, &[invoke, unknown, &observed(8, "z/a", 9)], None);
        expect(super::check, &[invoke, unknown, &observed(8, "a", 9)], Some("are missing"));
    }

    #[test]
    fn watchers_receive_acknowledged_writes() {
        check(&[("a", 2)], Some("missed 1 acknowledged"));
        check(&[("a", 2), ("b", 3)], Some("missed 1 acknowledged"));
        check(&[], Some("missed 1 acknowledged"));
    }

    #[test]
    fn watchers_receive_the_same_changes() {
        let (one, other) = (observed(8, "a", 2), observed(9, "b", 2));
        expect(super::check, &[&one, &other], Some("different changes of 2"));
    }
}
