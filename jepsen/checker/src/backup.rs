//! Checks that a cluster restored from a backup has exactly the keys of the backup's revision,
//! according to the watchers of the original cluster. A backup must also contain everything
//! acknowledged before it was requested.

use std::collections::BTreeMap;

use crate::Verdict;
use crate::history::{Event, Function, History};
use crate::log::ChangeLog;
use crate::workloads::RestoredKey;

/// Runs the check.
pub fn check(history: &History) -> Verdict {
    let log = ChangeLog::of(history.events, "");
    let (mut violations, mut keys, mut restored) = (Vec::new(), 0, 0);
    for event in history.done(Function::Restore) {
        restored += 1;
        match check_restore(&log, event) {
            Ok(count) => keys += count,
            Err(why) => violations.push(format!("event {}: {why}", event.index)),
        }
    }
    let mut made = 0;
    for (observed, backup) in history.operations_with_known_revision(|_| true) {
        let Some(end) = backup.done().filter(|end| end.f == Function::Backup) else { continue };
        made += 1;
        let (begin, revision) = (backup.invoke.index, end.revision.unwrap_or(0));
        if observed > revision {
            violations.push(format!(
                "event {begin}: the backup has revision {revision}, but {observed} was already acknowledged"
            ));
        }
    }
    let checked = format!("{} backups, {restored} restored with {keys} keys", made);
    Verdict { property: "restored backups match the original data", checked, violations }
}

/// Compares one restored cluster with the original; returns its number of keys.
fn check_restore(log: &ChangeLog, event: &Event) -> Result<usize, String> {
    let rows: Vec<RestoredKey> = event.detail()?;
    let revision = event.found_at.ok_or("the backup has no revision")?;
    let is: BTreeMap<&str, _> = rows
        .iter()
        .map(|(key, value, create, at, version)| (key.as_str(), (value.as_str(), *create, *at, *version)))
        .collect();
    let was: BTreeMap<&str, _> = log
        .keys()
        .filter_map(|key| {
            log.at(key, revision)
                .map(|it| (key, (it.value.unwrap_or_default(), it.create, it.revision, it.version)))
        })
        .collect();
    match was.keys().chain(is.keys()).find(|key| was.get(*key) != is.get(*key)) {
        None => Ok(rows.len()),
        Some(key) => Err(format!(
            "{key} was {:?} at revision {revision}, but was restored as {:?}",
            was.get(key),
            is.get(key)
        )),
    }
}

#[cfg(test)]
mod tests {
    use crate::{expect, observed};

    fn check(rows: &str, violation: Option<&str>) {
        let restore = format!(r#""process":1,"type":"ok","f":"restore","found_at":4,"detail":[{rows}]"#);
        let lines = [
            observed("a", Some("1"), 2),
            observed("b", Some("2"), 3),
            observed("a", Some("3"), 4),
            observed("a", None, 5),
            restore,
        ];
        expect(super::check, &lines, violation);
    }

    #[test]
    fn a_restored_backup_has_the_original_keys() {
        check(r#"["a","3",2,4,2],["b","2",3,3,1]"#, None);
        check(r#"["b","2",3,3,1]"#, Some("restored as None"));
        check(r#"["a","1",2,2,1],["b","2",3,3,1]"#, Some("a was"));
        check(r#"["a","3",2,4,2],["b","2",3,3,1],["c","",4,4,1]"#, Some("c was None"));
    }

    #[test]
    fn a_backup_contains_earlier_acknowledged_writes() {
        let check = |revision: i64, violation| {
            let end = format!(r#""process":1,"type":"ok","f":"backup","revision":{revision}"#);
            let lines = [
                r#""process":2,"type":"ok","f":"watch","revision":5"#,
                r#""process":1,"type":"invoke","f":"backup""#,
                &end,
            ];
            expect(super::check, &lines, violation);
        };
        check(5, None);
        check(4, Some("5 was already acknowledged"));
    }
}
