//! Checks that a range returns exactly the keys of its revision, in the requested order and within
//! the limit. Only compacted and future revisions may be rejected. A change must have exactly the
//! requested effect, at its own revision.

use std::collections::BTreeMap;

use crate::Verdict;
use crate::history::{Event, Function, History, Operation};
use crate::log::{ChangeLog, Version};
use crate::workloads::{ChangeStep, FoundKey, RANGES, RangeQuery, RangeResult, SortKey};

/// Runs the check.
pub fn check(history: &History) -> Verdict {
    let property = "ranges return the keys of their revision";
    let log = ChangeLog::of(history.events, RANGES);
    let (mut violations, mut counts) = (Vec::new(), RangeCounts::default());
    let compactions = Compactions::of(&history.operations);
    for operation in &history.operations {
        let Some(end) = operation.done() else { continue };
        let held = match end.f {
            Function::Change => change(&log, end),
            Function::Range => range(&log, operation.invoke, end, &compactions, &mut counts),
            _ => continue,
        };
        counts.changes += usize::from(end.f == Function::Change);
        if let Err(why) = held {
            violations.push(format!("{}: {why}", end.name()));
        }
    }

    let RangeCounts { changes, now, before, rejected } = counts;
    let checked = format!(
        "{now} ranges of the current revision, {before} of older ones, {rejected} rejected; \
         {changes} changes"
    );
    Verdict { property, checked, violations }
}

#[derive(Default)]
struct RangeCounts {
    changes: usize,
    now: usize,
    before: usize,
    rejected: usize,
}

/// The revisions that may or must have been compacted at each point of the history.
struct Compactions {
    begun: Vec<(u64, i64)>,
    ended: Vec<(u64, i64)>,
}

impl Compactions {
    fn of(operations: &[Operation]) -> Self {
        let (mut begun, mut ended) = (Vec::new(), Vec::new());
        for operation in
            operations.iter().filter(|operation| operation.invoke.f == Function::Compact)
        {
            let revision = operation.invoke.detail().unwrap_or(0);
            begun.push((operation.invoke.index, revision));
            ended.extend(operation.done().map(|end| (end.index, revision)));
        }
        Self { begun: running_maximum(begun), ended: running_maximum(ended) }
    }

    /// Returns the revision that had certainly been compacted when an operation began at `index`.
    fn certain(&self, index: u64) -> i64 {
        newest(&self.ended, index)
    }

    /// Returns the highest revision that may have been compacted when an operation completed at
    /// `index`.
    fn possible(&self, index: u64) -> i64 {
        newest(&self.begun, index)
    }
}

/// Replaces each revision with the newest one up to that index.
fn running_maximum(mut marks: Vec<(u64, i64)>) -> Vec<(u64, i64)> {
    marks.sort_unstable();
    let mut newest = 0;
    for (_, revision) in &mut marks {
        newest = newest.max(*revision);
        *revision = newest;
    }
    marks
}

fn newest(marks: &[(u64, i64)], index: u64) -> i64 {
    let before = marks.partition_point(|(at, _)| *at < index);
    marks[..before].last().map_or(0, |(_, revision)| *revision)
}

/// Compares the effect of a change's steps with what watchers received at its revision.
fn change(log: &ChangeLog, end: &Event) -> Result<(), String> {
    let (steps, removed): (Vec<ChangeStep>, i64) = end.detail()?;
    let revision = end.revision.ok_or("the change has no revision")?;

    if removed == 0 && steps.iter().all(|step| matches!(step, ChangeStep::Delete(..))) {
        // A change without effect creates no revision, so the response carries the newest one.
        let left = steps.iter().find_map(|step| match step {
            ChangeStep::Delete(from, to) => {
                log.range(from, to, revision).first().map(|(key, _)| *key)
            }
            ChangeStep::Put(..) => None,
        });
        return left.map_or(Ok(()), |key| {
            Err(format!("it deleted nothing, but {key} existed at {revision}"))
        });
    }

    let mut expected: BTreeMap<&str, Option<&str>> = BTreeMap::new();
    for step in &steps {
        match step {
            ChangeStep::Put(key, value) => drop(expected.insert(key, Some(value))),
            ChangeStep::Delete(from, to) => {
                expected
                    .extend(log.range(from, to, revision - 1).iter().map(|(key, _)| (*key, None)));
            }
        }
    }

    let observed = log.changes(revision);
    if observed == expected {
        return Ok(());
    }
    Err(format!(
        "revision {revision} should change {expected:?}, but watchers received {observed:?}"
    ))
}

fn range(
    log: &ChangeLog,
    invoke: &Event,
    end: &Event,
    compactions: &Compactions,
    counts: &mut RangeCounts,
) -> Result<(), String> {
    let (query, result): (RangeQuery, RangeResult) = end.detail()?;
    let (certain, possible) = (compactions.certain(invoke.index), compactions.possible(end.index));

    match result {
        RangeResult::Compacted(oldest) => {
            counts.rejected += 1;
            let is_possible = oldest <= possible && (query.local || oldest >= certain);
            if query.revision == 0 || query.revision >= oldest || !is_possible {
                return Err(format!(
                    "revision {} was rejected as compacted up to {oldest}; expected between \
                     {certain} and {possible}",
                    query.revision
                ));
            }
        }
        RangeResult::Future(newest) => {
            counts.rejected += 1;
            if query.revision <= newest {
                return Err(format!(
                    "revision {} was rejected as a future one, but the newest is {newest}",
                    query.revision
                ));
            }
        }
        RangeResult::Found { at, rows, more, count } => {
            let revision = if query.revision == 0 { at } else { query.revision };
            counts.now += usize::from(query.revision == 0);
            counts.before += usize::from(query.revision != 0);
            if revision > at {
                return Err(format!("revision {revision} was returned, but the newest was {at}"));
            }
            if query.revision != 0 && revision < certain && !query.local {
                return Err(format!(
                    "revision {revision} was returned, although {certain} had been compacted"
                ));
            }

            let expected = match query.to.as_str() {
                "" => log
                    .at(&query.from, revision)
                    .map(|found| (query.from.as_str(), found))
                    .into_iter()
                    .collect(),
                to => log.range(&query.from, to, revision),
            };
            compare(&query, revision, &expected, &rows, (more, count))?;
        }
    }
    Ok(())
}

/// The value by which a key is sorted. Keys with equal values may come in any order.
fn sort_value<'a>(by: SortKey, key: &'a str, found: &Version<'a>) -> (i64, &'a str) {
    match by {
        SortKey::Key => (0, key),
        SortKey::Version => (found.version, ""),
        SortKey::Create => (found.create, ""),
        SortKey::Mod => (found.revision, ""),
        SortKey::Value => (0, found.value.unwrap_or_default()),
    }
}

fn compare(
    query: &RangeQuery,
    revision: i64,
    expected: &[(&str, Version)],
    rows: &[FoundKey],
    (more, count): (bool, i64),
) -> Result<(), String> {
    if count != expected.len() as i64 {
        return Err(format!(
            "it counted {count} keys at {revision}, but there were {}",
            expected.len()
        ));
    }

    let mut sort_values: Vec<_> = (expected.iter())
        .filter(|(_, found)| !query.count && found.revision >= query.since)
        .map(|(key, found)| sort_value(query.by, key, found))
        .collect();
    sort_values.sort_unstable();
    if query.descend {
        sort_values.reverse();
    }

    let limit = if query.limit > 0 { query.limit as usize } else { usize::MAX };
    let cut = sort_values.len() > limit;
    sort_values.truncate(limit);
    if more != cut || rows.len() != sort_values.len() {
        return Err(format!(
            "it returned {} keys at {revision} and reported{} more; expected {}",
            rows.len(),
            if more { "" } else { " no" },
            sort_values.len()
        ));
    }

    let mut seen_keys = std::collections::BTreeSet::new();
    for (row, sort_value_here) in rows.iter().zip(&sort_values) {
        let expected_row = expected.iter().find(|(key, _)| *key == row.key);
        let same = expected_row.is_some_and(|(key, expected_row)| {
            let value = if query.keys { "" } else { expected_row.value.unwrap_or_default() };
            (row.create, row.modified, row.version)
                == (expected_row.create, expected_row.revision, expected_row.version)
                && row.value == value
                && sort_value(query.by, key, expected_row) == *sort_value_here
        });
        if !same || !seen_keys.insert(&row.key) {
            return Err(format!("it returned {row:?} at {revision}, expected {expected_row:?}"));
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::history::Detail;
    use crate::{expect, observed};

    fn line(
        process: i64,
        kind: &str,
        f: &str,
        revision: i64,
        detail: &impl serde::Serialize,
    ) -> String {
        let detail = serde_json::to_string(&Detail::new(detail)).unwrap();
        format!(
            r#""process":{process},"type":"{kind}","f":"{f}","revision":{revision},"detail":{detail}"#
        )
    }

    /// The checker runs after these revisions: 2 writes a=1 and b=2, 3 writes b=3, 4 writes c=4, 5
    /// deletes a, 6 writes another key.
    fn after(lines: &[String], violation: Option<&str>) {
        let log = [
            observed("g/a", Some("1"), 2),
            observed("g/b", Some("2"), 2),
            observed("g/b", Some("3"), 3),
            observed("g/c", Some("4"), 4),
            observed("g/a", None, 5),
            observed("r/1", Some("5"), 6),
        ];
        expect(check, &[&log, lines].concat(), violation);
    }

    fn row(key: &str, value: &str, create: i64, modified: i64, version: i64) -> FoundKey {
        FoundKey { key: key.into(), value: value.into(), create, modified, version }
    }

    fn query(query: &RangeQuery, result: RangeResult, violation: Option<&str>) {
        let end = line(1, "ok", "range", 6, &(query, result));
        after(&[line(1, "invoke", "range", 0, &(query,)), end], violation);
    }

    fn all(revision: i64) -> RangeQuery {
        RangeQuery { from: "g/".into(), to: "g0".into(), revision, ..RangeQuery::default() }
    }

    fn found(rows: &[FoundKey], more: bool, count: i64) -> RangeResult {
        RangeResult::Found { at: 6, rows: rows.to_vec(), more, count }
    }

    #[test]
    fn a_range_returns_the_keys_of_its_revision() {
        let (a, b, c) =
            (row("g/a", "1", 2, 2, 1), row("g/b", "3", 2, 3, 2), row("g/c", "4", 4, 4, 1));
        query(&all(0), found(&[b.clone(), c.clone()], false, 2), None);
        query(&all(4), found(&[a.clone(), b.clone(), c.clone()], false, 3), None);
        query(&all(0), found(&[a.clone(), b.clone(), c.clone()], false, 3), Some("counted 3"));
        query(&all(4), found(&[b.clone(), c.clone()], false, 3), Some("it returned 2 keys"));
        let stale = row("g/b", "2", 2, 2, 1);
        query(&all(4), found(&[a.clone(), stale, c.clone()], false, 3), Some("it returned"));
        query(&all(4), found(&[a.clone(), a.clone(), c], false, 3), Some("it returned"));
        let one = RangeQuery { to: String::new(), from: "g/b".into(), ..all(3) };
        query(&one, found(std::slice::from_ref(&b), false, 1), None);
        query(&one, found(&[], false, 0), Some("counted 0"));
    }

    #[test]
    fn orders_limits_and_filters() {
        let (a, b, c) =
            (row("g/a", "1", 2, 2, 1), row("g/b", "3", 2, 3, 2), row("g/c", "4", 4, 4, 1));
        let newest = RangeQuery { by: SortKey::Mod, descend: true, limit: 2, ..all(4) };
        query(&newest, found(&[c.clone(), b.clone()], true, 3), None);
        query(&newest, found(&[b.clone(), c.clone()], true, 3), Some("it returned"));
        query(&newest, found(&[c.clone(), b.clone()], false, 3), Some("no more"));
        query(&newest, found(&[b.clone(), a.clone()], true, 3), Some("it returned"));

        // a and c were both written once, so either may come first.
        let least = RangeQuery { by: SortKey::Version, limit: 1, ..all(4) };
        query(&least, found(std::slice::from_ref(&a), true, 3), None);
        query(&least, found(std::slice::from_ref(&c), true, 3), None);
        query(&least, found(std::slice::from_ref(&b), true, 3), Some("it returned"));

        query(&RangeQuery { since: 3, ..all(4) }, found(&[b, c], false, 3), None);
        query(&RangeQuery { count: true, ..all(4) }, found(&[], false, 3), None);
        query(
            &RangeQuery { keys: true, limit: 1, ..all(4) },
            found(&[row("g/a", "", 2, 2, 1)], true, 3),
            None,
        );
        query(
            &RangeQuery { keys: true, limit: 1, ..all(4) },
            found(&[a], true, 3),
            Some("it returned"),
        );
    }

    #[test]
    fn only_future_and_compacted_revisions_are_rejected() {
        query(&all(9), RangeResult::Future(6), None);
        query(&all(5), RangeResult::Future(6), Some("rejected as a future one"));
        query(&all(7), found(&[], false, 0), Some("the newest was 6"));
        query(&all(2), RangeResult::Compacted(4), Some("between 0 and 0"));
        let compacted = |result: RangeResult, violation: Option<&str>| {
            let begin = line(9, "invoke", "compact", 0, &4);
            let end = r#""process":9,"type":"ok","f":"compact""#.to_owned();
            let ask = line(1, "invoke", "range", 0, &(all(3),));
            after(&[begin, end, ask, line(1, "ok", "range", 6, &(all(3), result))], violation);
        };
        compacted(RangeResult::Compacted(4), None);
        compacted(RangeResult::Compacted(3), Some("rejected as compacted up to 3"));
        let (a, b) = (row("g/a", "1", 2, 2, 1), row("g/b", "3", 2, 3, 2));
        compacted(found(&[a, b], false, 2), Some("though 4 had been compacted"));
    }

    #[test]
    fn a_change_matches_the_watch_events() {
        let changed =
            |steps: &[ChangeStep], removed: i64, revision: i64, violation: Option<&str>| {
                let end = line(1, "ok", "change", revision, &(steps, removed));
                let lines = [line(1, "invoke", "change", 0, &steps), end];
                after(&lines, violation);
            };
        let put = |key: &str, value: &str| ChangeStep::Put(key.into(), value.into());
        let delete = |from: &str, to: &str| ChangeStep::Delete(from.into(), to.into());
        changed(&[put("g/a", "1"), put("g/b", "2")], 0, 2, None);
        changed(&[put("g/a", "1")], 0, 2, Some("revision 2 should change"));
        changed(&[put("g/b", "4")], 0, 3, Some("revision 3 should change"));
        changed(&[delete("g/a", "g/b")], 1, 5, None);
        changed(&[delete("g/a", "g/c")], 2, 5, Some("revision 5 should change"));
        // The key was already deleted.
        changed(&[delete("g/a", "g/b")], 0, 5, None);
        changed(&[delete("g/c", "g/d")], 0, 6, Some("deleted nothing, but g/c existed"));
    }
}
