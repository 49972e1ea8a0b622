//! Checks that a rollback creates one revision that changes exactly the keys below its prefix which
//! differ from the rollback point. The watch events show what it changed.

use std::collections::BTreeMap;

use crate::Verdict;
use crate::history::{Event, Function, History};
use crate::log::ChangeLog;
use crate::workloads::RollbackDetail;

/// Sorts after every key that begins with a prefix.
const BEHIND: char = '~';

/// Runs the check.
pub fn check(history: &History) -> Verdict {
    let log = ChangeLog::of(history.events, "");
    let (mut violations, mut done, mut keys) = (Vec::new(), 0, 0);
    for event in history.done(Function::Rollback) {
        done += 1;
        match check_rollback(&log, event) {
            Ok(changed) => keys += changed,
            Err(why) => violations.push(format!("{}: {why}", event.name())),
        }
    }
    let checked = format!("{done} rollbacks of {keys} keys");
    Verdict { property: "rollbacks change exactly what differs", checked, violations }
}

/// Checks one rollback; returns how many keys it changed.
fn check_rollback(log: &ChangeLog, event: &Event) -> Result<usize, String> {
    let RollbackDetail { to, events } = event.detail()?;
    let revision = event.revision.ok_or("the rollback has no revision")?;
    let prefix = event.key.as_deref().unwrap_or_default();
    // A rollback without differences creates no revision, so the newest revision is compared.
    let before = if events == 0 { revision } else { revision - 1 };
    let at = |revision| -> BTreeMap<&str, &str> {
        let keys = log.range(prefix, &format!("{prefix}{BEHIND}"), revision).into_iter();
        keys.filter_map(|(key, version)| Some((key, version.value?))).collect()
    };
    let (then, now) = (at(to), at(before));
    let mut differ: BTreeMap<&str, Option<&str>> = BTreeMap::new();
    differ
        .extend(then.iter().filter(|(key, value)| now.get(*key) != Some(value)).map(|(k, v)| (*k, Some(*v))));
    differ.extend(now.keys().filter(|key| !then.contains_key(*key)).map(|key| (*key, None)));
    if events == 0 {
        return match differ.keys().next() {
            None => Ok(0),
            Some(key) => Err(format!("it found no difference at {revision}, but {key} differs from {to}")),
        };
    }
    let observed = log.changes(revision);
    if let Some(key) = differ.keys().chain(observed.keys()).find(|key| differ.get(*key) != observed.get(*key))
    {
        let (was, is) = (differ.get(key), observed.get(key));
        return Err(format!(
            "revision {revision} rolls {prefix} back to {to}: {key} should become {was:?}, but watchers received {is:?}"
        ));
    }
    if usize::try_from(events) != Ok(observed.len()) {
        return Err(format!(
            "it reported {events} changed keys, but revision {revision} has {}",
            observed.len()
        ));
    }
    Ok(observed.len())
}

#[cfg(test)]
mod tests {
    use crate::{expect, observed};

    fn check(changes: &[(&str, Option<&str>)], events: i64, violation: Option<&str>) {
        let before =
            [("z/a", Some("1")), ("z/b", Some("2")), ("z/a", Some("3")), ("z/b", None), ("z/c", Some("4"))];
        let mut lines: Vec<String> =
            (2..).zip(before).map(|(revision, (key, value))| observed(key, value, revision)).collect();
        lines.push(observed("y", Some("5"), 7));
        lines.extend(changes.iter().map(|(key, value)| observed(key, *value, 8)));
        let revision = if events == 0 { 7 } else { 8 };
        lines.push(format!(
            r#""process":1,"type":"ok","f":"rollback","key":"z/","revision":{revision},"detail":{{"to":3,"events":{events}}}"#
        ));
        expect(super::check, &lines, violation);
    }

    #[test]
    fn a_rollback_changes_only_what_differs() {
        let good = [("z/a", Some("1")), ("z/b", Some("2")), ("z/c", None)];
        check(&good, 3, None);
        check(&good, 2, Some("reported 2"));
        check(&good[..2], 2, Some("z/c should become"));
        check(&[&good[..], &[("y", None)]].concat(), 4, Some("y should become None"));
        check(&[("z/a", Some("3")), good[1], good[2]], 3, Some("z/a should become"));
        check(&[], 0, Some("found no difference"));
    }

    #[test]
    fn a_rollback_without_differences_creates_no_revision() {
        let line =
            r#""process":1,"type":"ok","f":"rollback","key":"z/","revision":2,"detail":{"to":2,"events":0}"#;
        expect(super::check, &[observed("z/a", Some("1"), 2).as_str(), line], None);
    }
}
