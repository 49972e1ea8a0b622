//! Checks that a rollback or an undo creates a single revision, which changes exactly the keys
//! under its prefix that differ and that it may restore. The watch events show what it changed.
//!
//! A rollback restores data and desired state. An undo restores only data, and never overwrites a
//! later change. Both leave a key unchanged if it has a lease, or had one in the version to
//! restore.

use std::collections::BTreeMap;

use crate::Verdict;
use crate::classes::KeyClass;
use crate::history::{Event, Function, History};
use crate::log::ChangeLog;
use crate::workloads::RollbackDetail;

/// Runs the check.
pub fn check(history: &History) -> Verdict {
    let log = ChangeLog::of(history.events, "");
    let mut violations = Vec::new();
    let mut keys = 0;
    let mut kept = 0;
    for event in history.done(Function::Rollback).chain(history.done(Function::Undo)) {
        match check_one(&log, event) {
            Ok(counts) => (keys, kept) = (keys + counts.0, kept + counts.1),
            Err(why) => violations.push(format!("{}: {why}", event.name())),
        }
    }

    let [rollbacks, undos] = [Function::Rollback, Function::Undo].map(|f| history.done(f).count());
    let checked = format!(
        "{rollbacks} rollbacks and {undos} undos, which restored {keys} keys and kept {kept}"
    );
    Verdict { property: "rollbacks and undos restore exactly what they may", checked, violations }
}

/// Checks one rollback or undo. Returns how many keys it changed, and how many it left different.
fn check_one(log: &ChangeLog, event: &Event) -> Result<(usize, usize), String> {
    let RollbackDetail { to, events } = event.detail()?;
    let revision = event.revision.ok_or("it has no revision")?;
    let (prefix, is_undo) = (event.key.as_deref().unwrap_or_default(), event.f == Function::Undo);

    // Without differences no revision is created, so the newest revision is compared.
    let before = if events == 0 { revision } else { revision - 1 };
    let keys: Vec<&str> =
        if is_undo { log.changes(to + 1).into_keys().collect() } else { log.keys().collect() };

    let (mut differ, mut kept) = (BTreeMap::new(), 0);
    for key in keys.into_iter().filter(|key| key.starts_with(prefix)) {
        let value = |revision| log.at(key, revision).and_then(|version| version.value);
        let lease = [to, before]
            .iter()
            .find_map(|at| log.at(key, *at).filter(|version| version.lease != 0));
        match KeyClass::of(key, lease.map_or(0, |version| version.lease)) {
            KeyClass::Desired if is_undo => {
                return Err(format!("it undid a change of the object {key}"));
            }
            _ if value(to) == value(before) => {}
            KeyClass::Data if is_undo && value(to + 1) != value(before) => {
                return Err(format!("it overwrote a later change of {key}"));
            }
            KeyClass::Data | KeyClass::Desired => drop(differ.insert(key, value(to))),
            KeyClass::Observed | KeyClass::Leased | KeyClass::Control => kept += 1,
        }
    }

    if events == 0 {
        return match differ.keys().next() {
            None => Ok((0, kept)),
            Some(key) => {
                Err(format!("it found no difference at {revision}, but {key} differs from {to}"))
            }
        };
    }

    let observed = log.changes(revision);
    if let Some(key) =
        differ.keys().chain(observed.keys()).find(|key| differ.get(*key) != observed.get(*key))
    {
        let expected =
            differ.get(key).map_or("stay".to_owned(), |value| format!("become {value:?}"));
        return Err(format!(
            "revision {revision} returns {prefix:?} to {to}: {key} should {expected}, but watchers \
             received {:?}",
            observed.get(key)
        ));
    }

    if usize::try_from(events) != Ok(observed.len()) {
        return Err(format!(
            "it reported {events} changed keys, but revision {revision} has {}",
            observed.len()
        ));
    }
    Ok((observed.len(), kept))
}

#[cfg(test)]
mod tests {
    use crate::{expect, observed, observed_leased};

    fn check(changes: &[(&str, Option<&str>)], events: i64, violation: Option<&str>) {
        let before = [
            ("z/a", Some("1")),
            ("z/b", Some("2")),
            ("z/a", Some("3")),
            ("z/b", None),
            ("z/c", Some("4")),
        ];
        let mut lines: Vec<String> = (2..)
            .zip(before)
            .map(|(revision, (key, value))| observed(key, value, revision))
            .collect();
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
        check(&[&good[..], &[("y", None)]].concat(), 4, Some("y should stay"));
        check(&[("z/a", Some("3")), good[1], good[2]], 3, Some("z/a should become"));
        check(&[], 0, Some("found no difference"));
    }

    /// Revision 9 returns all keys to revision 2. `before` are the changes up to then.
    fn check_all(
        f: &str,
        before: &[String],
        changes: &[(&str, Option<&str>)],
        violation: Option<&str>,
    ) {
        let mut lines = before.to_vec();
        lines.extend(changes.iter().map(|(key, value)| observed(key, *value, 9)));
        let detail = format!(r#"{{"to":2,"events":{}}}"#, changes.len());
        lines.push(format!(
            r#""process":1,"type":"ok","f":"{f}","key":"","revision":9,"detail":{detail}"#
        ));
        expect(super::check, &lines, violation);
    }

    #[test]
    fn leased_keys_tasks_and_fences_stay() {
        let plain = |key, value, revision| observed(key, Some(value), revision);
        for (key, then, now) in [
            ("released", observed_leased("released", "1", 2), observed("released", None, 3)),
            ("held", plain("held", "1", 2), observed_leased("held", "2", 3)),
            ("_rk/s/t", plain("_rk/s/t", "1", 2), plain("_rk/s/t", "2", 3)),
            ("_rk/f/m", plain("_rk/f/m", "1", 2), plain("_rk/f/m", "2", 3)),
        ] {
            let before = [then, now, plain("a", "2", 3)];
            for f in ["rollback", "undo"] {
                check_all(f, &before, &[("a", None)], None);
                check_all(
                    f,
                    &before,
                    &[("a", None), (key, Some("1"))],
                    Some(&format!("{key} should stay")),
                );
            }
        }
    }

    #[test]
    fn only_a_rollback_restores_objects() {
        let before = [observed("_rk/o/s/1", Some("1"), 3), observed("_rk/oi/n/s/1", Some("1"), 3)];
        let both = [("_rk/o/s/1", None), ("_rk/oi/n/s/1", None)];
        check_all("rollback", &before, &both, None);
        check_all("rollback", &before, &both[..1], Some("_rk/oi/n/s/1 should become None"));
        check_all("undo", &before, &both, Some("undid a change of the object"));
    }

    #[test]
    fn an_undo_keeps_later_changes() {
        let before = |later| [observed("a", Some("1"), 3), observed(later, Some("2"), 4)];
        check_all("undo", &before("b"), &[("a", None)], None);
        check_all("undo", &before("b"), &[("a", None), ("b", None)], Some("b should stay"));
        check_all("undo", &before("a"), &[("a", None)], Some("overwrote a later change of a"));
    }

    #[test]
    fn a_rollback_without_differences_creates_no_revision() {
        let line = r#""process":1,"type":"ok","f":"rollback","key":"z/","revision":2,"detail":{"to":2,"events":0}"#;
        expect(super::check, &[observed("z/a", Some("1"), 2).as_str(), line], None);
    }
}
