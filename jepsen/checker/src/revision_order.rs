//! Checks that the clients' operations are linearizable, using the revisions in their responses.
//!
//! Revisions give the order in which the store claims to have executed the operations. Checking a
//! given order is easy, whereas finding one is hard:
//!
//! - Each write must have its own revision.
//! - An operation must not have a lower revision than an operation that completed before it began.
//! - Replaying the writes in this order must give every read the value that it saw.
//!
//! A write with an unknown outcome takes the revision at which it was seen, or counts as not done.

use std::collections::{BTreeMap, HashMap};

use crate::Verdict;
use crate::history::{Event, Function, History, Kind, Operation};
use crate::workloads::is_register;

/// Runs the check.
pub fn check(history: &History) -> Verdict {
    let property = "operations are linearizable, using revisions";
    let mut order = RevisionOrder::default();
    order.collect_writes(&history.operations);
    order.check_observed_values(history);
    order.check_real_time(history);

    let resolved_count = order.resolved.len();
    let reads = order.replay(&history.operations);
    let unresolved =
        history.operations.iter().filter(|op| op.writes() && op.outcome() == Kind::Info).count();
    let checked = format!(
        "{} writes and {reads} reads; of {unresolved} writes with an unknown outcome {} were seen",
        order.by_revision.len(),
        resolved_count
    );
    Verdict { property, checked, violations: order.violations }
}

#[derive(Default)]
struct RevisionOrder<'a> {
    /// For each key, its revisions and values.
    versions: HashMap<&'a str, Vec<(i64, &'a str)>>,
    /// For each revision, the index at which its write began.
    by_revision: HashMap<i64, u64>,
    /// For each value, the operation that writes it.
    writers: HashMap<&'a str, usize>,
    /// Operations with an unknown outcome that were seen, with their revisions.
    resolved: BTreeMap<usize, i64>,
    violations: Vec<String>,
}

/// Whether a completed operation changed the store.
fn changed(end: &Event) -> bool {
    match end.f {
        Function::Write | Function::Add => true,
        Function::Cas => end.swapped == Some(true),
        _ => false,
    }
}

/// Whether a completed operation read one key. A compare-and-set that did not write counts.
fn reads(end: &Event) -> bool {
    end.f == Function::Read || (end.f == Function::Cas && end.swapped == Some(false))
}

fn key_and_value(event: &Event) -> (&str, &str) {
    (event.key.as_deref().unwrap_or_default(), event.value.as_deref().unwrap_or_default())
}

impl<'a> RevisionOrder<'a> {
    fn violation(&mut self, event: &Event, why: impl std::fmt::Display) {
        self.violations.push(format!(
            "event {} ({:?} of process {}): {why}",
            event.index, event.f, event.process
        ));
    }

    /// Records that the write `invoke` has `revision`, as shown by `event`.
    fn insert(&mut self, invoke: &'a Event, event: &Event, revision: i64) {
        let (key, value) = key_and_value(invoke);
        if let Some(other) = self.by_revision.insert(revision, invoke.index) {
            self.violation(
                event,
                format_args!(
                    "revision {revision} belongs to the write that began at event {other}"
                ),
            );
        }
        self.versions.entry(key).or_default().push((revision, value));
    }

    /// Collects the writes whose revision is known.
    fn collect_writes(&mut self, operations: &[Operation<'a>]) {
        for (number, operation) in operations.iter().enumerate().filter(|(_, op)| op.writes()) {
            let (_, value) = key_and_value(operation.invoke);
            if self.writers.insert(value, number).is_some() {
                self.violation(operation.invoke, "a value is written twice: bug in the workload");
            }
            if let Some(end) = operation.done().filter(|end| changed(end)) {
                match end.revision {
                    Some(revision) => self.insert(operation.invoke, end, revision),
                    None => self.violation(end, "the write has no revision"),
                }
            }
        }
    }

    /// Checks that everything clients saw was written, and to that key. This also determines which
    /// writes with an unknown outcome were done.
    fn check_observed_values(&mut self, history: &History<'a>) {
        // Keys of other workloads have their own checkers.
        let register = |event: &Event| event.key.as_deref().is_some_and(is_register);
        let responses =
            history.events.iter().filter(|event| event.kind == Kind::Ok && register(event));
        for event in responses.filter(|event| reads(event) || event.f == Function::Watch) {
            let (Some(value), Some(found_at)) = (event.value.as_deref(), event.found_at) else {
                continue;
            };
            let Some(&writer) = self.writers.get(value) else {
                self.violation(event, format_args!("{value:?} was never written"));
                continue;
            };

            let operation = &history.operations[writer];
            if operation.invoke.key != event.key {
                self.violation(event, format_args!("{value:?} was written to another key"));
            } else if operation.invoke.index > event.index {
                self.violation(event, format_args!("{value:?} was seen before it was written"));
            } else {
                self.check_observed_revision(event, writer, operation, found_at);
            }
        }
    }

    /// Checks that the value in `event` was found at the revision of its write. If the outcome of that
    /// write is unknown, the first observation determines its revision.
    fn check_observed_revision(
        &mut self,
        event: &Event,
        writer: usize,
        operation: &Operation<'a>,
        found_at: i64,
    ) {
        let observed = match operation.end.filter(|end| end.kind != Kind::Info) {
            Some(end) if end.kind == Kind::Ok && changed(end) => end.revision,
            Some(_) => {
                self.violation(event, format_args!("the write of {:?} had failed", event.value));
                return;
            }
            None => self.resolved.get(&writer).copied(),
        };

        match observed {
            Some(revision) if revision == found_at => {}
            Some(revision) => {
                let why = format!(
                    "the write of {:?} has revision {revision}, not {found_at}",
                    event.value
                );
                self.violation(event, why);
            }
            None => {
                self.resolved.insert(writer, found_at);
                self.insert(operation.invoke, event, found_at);
            }
        }
    }

    /// Checks that no operation has a lower revision than an operation that completed before it
    /// began.
    fn check_real_time(&mut self, history: &History<'a>) {
        let operations = history.operations_with_revision_floor(|event| event.f != Function::Watch);
        for (number, (floor, operation)) in operations.enumerate() {
            let (revision, writes) = match (operation.done(), self.resolved.get(&number)) {
                // An operation without a revision says nothing about the order.
                (Some(Event { revision: None, .. }), _) => continue,
                (Some(end), _) => (end.revision.unwrap_or(0), changed(end)),
                (None, Some(revision)) => (*revision, true),
                (None, None) => continue,
            };
            if revision < floor || (writes && revision == floor) {
                let why = format!(
                    "it has revision {revision}, but {floor} was already known when it began"
                );
                self.violation(operation.end.unwrap_or(operation.invoke), why);
            }
        }
    }

    /// Checks that every read saw the newest version at its revision; returns the number of reads.
    fn replay(&mut self, operations: &[Operation<'a>]) -> usize {
        for versions in self.versions.values_mut() {
            versions.sort_unstable();
        }
        let mut count = 0;
        for end in operations.iter().filter_map(Operation::done) {
            let (key, value) = key_and_value(end);
            let revision = end.revision.unwrap_or(0);
            if reads(end) {
                count += 1;
                let newest = self.newest(key, revision);
                let found = end.found_at.map(|found_at| (found_at, value));
                if newest != found {
                    self.violation(
                        end,
                        format_args!(
                            "{key} at {revision} is {newest:?}, but the read returned {found:?}"
                        ),
                    );
                }
                if end.swapped.is_some() && end.value.is_some() && end.value == end.expected {
                    self.violation(end, "it found what it expected and did not write");
                }
            } else if end.f == Function::Cas && end.swapped == Some(true) {
                self.check_swap(end, revision);
            }
        }

        for (number, revision) in std::mem::take(&mut self.resolved) {
            if operations[number].invoke.f == Function::Cas {
                self.check_swap(operations[number].invoke, revision);
            }
        }
        count
    }

    /// A compare-and-set that wrote at a revision must have found the value it expected.
    fn check_swap(&mut self, event: &'a Event, revision: i64) {
        let before = self.newest(key_and_value(event).0, revision - 1).map(|(_, value)| value);
        if before != event.expected.as_deref() {
            self.violation(event, format_args!("it wrote although the value was {before:?}"));
        }
    }

    /// Returns the revision and the value of `key` as of `revision`.
    fn newest(&self, key: &'a str, revision: i64) -> Option<(i64, &'a str)> {
        let versions = self.versions.get(key)?;
        let visible = versions.partition_point(|(written_at, _)| *written_at <= revision);
        versions[..visible].last().copied()
    }
}

#[cfg(test)]
mod tests {
    use super::check;
    use crate::expect;

    const W1: [&str; 2] = [
        r#""process":1,"type":"invoke","f":"write","key":"r/a","value":"x""#,
        r#""process":1,"type":"ok","f":"write","key":"r/a","value":"x","revision":2"#,
    ];
    const READ: &str = r#""process":2,"type":"invoke","f":"read","key":"r/a""#;

    fn after_w1(rest: &[&str], violation: Option<&str>) {
        expect(check, &[&W1, rest].concat(), violation);
    }

    #[test]
    fn a_read_sees_the_newest_write() {
        let good = r#""process":2,"type":"ok","f":"read","key":"r/a","value":"x","found_at":2,"revision":2"#;
        after_w1(&[READ, good], None);
    }

    #[test]
    fn a_lost_write_is_found() {
        after_w1(
            &[READ, r#""process":2,"type":"ok","f":"read","key":"r/a","revision":2"#],
            Some("returned None"),
        );
    }

    #[test]
    fn a_stale_read_is_found() {
        // The revision fits the value, but is older than a write that had already ended.
        after_w1(
            &[READ, r#""process":2,"type":"ok","f":"read","key":"r/a","revision":1"#],
            Some("was already known"),
        );
    }

    #[test]
    fn a_read_during_a_write_may_see_either_value() {
        let read = r#""process":2,"type":"ok","f":"read","key":"r/a","revision":1"#;
        expect(check, &[READ, W1[0], W1[1], read], None);
    }

    #[test]
    fn one_revision_for_two_writes_is_found() {
        after_w1(
            &[
                r#""process":2,"type":"invoke","f":"write","key":"r/b","value":"y""#,
                r#""process":2,"type":"ok","f":"write","key":"r/b","value":"y","revision":2"#,
            ],
            Some("belongs to the write"),
        );
    }

    #[test]
    fn a_write_with_an_outdated_revision_is_found() {
        after_w1(
            &[
                r#""process":2,"type":"invoke","f":"write","key":"r/b","value":"y""#,
                r#""process":2,"type":"ok","f":"write","key":"r/b","value":"y","revision":1"#,
            ],
            Some("was already known"),
        );
    }

    const UNKNOWN: [&str; 2] = [
        r#""process":3,"type":"invoke","f":"write","key":"r/a","value":"z""#,
        r#""process":3,"type":"info","f":"write","key":"r/a","value":"z""#,
    ];

    #[test]
    fn a_write_with_unknown_outcome_takes_effect_at_most_once() {
        let read = |found: i64, revision: i64| {
            format!(
                r#""process":2,"type":"ok","f":"read","key":"r/a","value":"z","found_at":{found},"revision":{revision}"#
            )
        };
        let never = r#""process":2,"type":"ok","f":"read","key":"r/a","value":"x","found_at":2,"revision":2"#;

        after_w1(&[UNKNOWN[0], UNKNOWN[1], READ, never], None);
        after_w1(&[UNKNOWN[0], UNKNOWN[1], READ, &read(3, 3)], None);
        after_w1(&[UNKNOWN[0], UNKNOWN[1], READ, never, READ, &read(3, 3)], None);

        // Seen at two revisions.
        after_w1(
            &[UNKNOWN[0], UNKNOWN[1], READ, &read(3, 3), READ, &read(4, 4)],
            Some("has revision 3"),
        );

        // At a revision that was already known before the write began.
        after_w1(&[UNKNOWN[0], UNKNOWN[1], READ, &read(1, 2)], Some("was already known"));

        // Seen and then lost.
        let forgotten = r#""process":2,"type":"ok","f":"read","key":"r/a","value":"x","found_at":2,"revision":4"#;
        after_w1(
            &[UNKNOWN[0], UNKNOWN[1], READ, &read(3, 3), READ, forgotten],
            Some("the read returned"),
        );

        // Only a watcher saw it.
        let watched = r#""process":9,"type":"ok","f":"watch","key":"r/a","value":"z","found_at":3,"revision":3"#;
        after_w1(&[UNKNOWN[0], UNKNOWN[1], watched, READ, forgotten], Some("the read returned"));
    }

    #[test]
    fn a_failed_write_is_never_read() {
        let failed = r#""process":3,"type":"fail","f":"write","key":"r/a","value":"z""#;
        let read = r#""process":2,"type":"ok","f":"read","key":"r/a","value":"z","found_at":3,"revision":3"#;
        after_w1(&[UNKNOWN[0], failed, READ, read], Some("had failed"));
        let foreign = r#""process":2,"type":"ok","f":"read","key":"r/a","value":"?","found_at":3,"revision":3"#;
        after_w1(&[READ, foreign], Some("never written"));
    }

    #[test]
    fn a_compare_and_set_writes_only_over_the_expected_value() {
        let begin =
            r#""process":2,"type":"invoke","f":"cas","key":"r/a","value":"y","expected":"x""#;
        let swapped = r#""process":2,"type":"ok","f":"cas","key":"r/a","value":"y","expected":"x","swapped":true,"revision":3"#;
        after_w1(&[begin, swapped], None);
        let odd = r#""process":2,"type":"ok","f":"cas","key":"r/a","value":"x","found_at":2,"expected":"x","swapped":false,"revision":2"#;
        after_w1(&[begin, odd], Some("did not write"));
        // The outcome was unknown, but the value was seen (found by the fuzz target
        // `revision_order`).
        let read = r#""process":4,"type":"ok","f":"read","key":"r/a","value":"y","found_at":3,"revision":3"#;
        let read = [begin, r#""process":4,"type":"invoke","f":"read","key":"r/a""#, read];
        after_w1(&read, None);
        expect(check, &read, Some("although the value was None"));
        expect(check, &[begin, swapped], Some("although the value was None"));
    }
}
