//! Checks that a cluster restored from a backup has exactly the keys of the backup's revision,
//! according to the original cluster's watchers. The keys keep their leases and expire with them.
//! Only the fences change, because they are closed. A backup must also contain everything that was
//! acknowledged before it was requested.

use std::collections::BTreeMap;

use crate::Verdict;
use crate::classes::{FENCES, KeyClass};
use crate::history::{Event, Function, History};
use crate::log::ChangeLog;
use crate::workloads::RestoreDetail;

/// Runs the check.
pub fn check(history: &History) -> Verdict {
    let log = ChangeLog::of(history.events, "");
    let mut violations = Vec::new();
    let mut keys = 0;
    let mut restored = 0;

    for event in history.done(Function::Restore) {
        restored += 1;
        match check_restore(&log, event) {
            Ok(count) => keys += count,
            Err(why) => violations.push(format!("event {}: {why}", event.index)),
        }
    }

    let mut backups = 0;
    for (observed, backup) in history.operations_with_revision_floor(|_| true) {
        let Some(end) = backup.done().filter(|end| end.f == Function::Backup) else { continue };
        backups += 1;
        let (begin, revision) = (backup.invoke.index, end.revision.unwrap_or(0));
        if observed > revision {
            violations.push(format!(
                "event {begin}: the backup has revision {revision}, but {observed} was already \
                 acknowledged"
            ));
        }
    }

    let checked = format!("{backups} backups, {restored} restored with {keys} keys");
    Verdict { property: "restored backups match the original data", checked, violations }
}

/// Compares one restored cluster with the original, and returns its number of keys.
fn check_restore(log: &ChangeLog, event: &Event) -> Result<usize, String> {
    if let Some(error) = &event.error {
        return Err(format!("the restore failed: {error}"));
    }
    let RestoreDetail { keys, outliving, .. } = event.detail()?;
    let revision = event.found_at.ok_or("the backup has no revision")?;

    let is: BTreeMap<&str, _> = keys
        .iter()
        .map(|(key, value, create, at, version, lease)| {
            (key.as_str(), (value.as_str(), *create, *at, *version, *lease))
        })
        .collect();
    let original = |key| {
        let it = log.at(key, revision)?;
        Some((key, (it.value?, it.create, it.revision, it.version, it.lease)))
    };
    let was: BTreeMap<&str, _> = log.keys().filter_map(original).collect();

    let is_right = |key: &str| match (was.get(key), is.get(key)) {
        // Closing a fence gives it a new value at a later revision.
        (Some(was), Some(is)) if key.starts_with(FENCES) => is.2 > revision && is.0 != was.0,
        // The store's own fence is closed even if no leader had acquired it yet.
        (None, Some(is)) if key == FENCES => is.2 > revision,
        (was, is) => was == is,
    };

    if let Some(key) = was.keys().chain(is.keys()).find(|key| !is_right(key)) {
        let (was, is) = (was.get(key), is.get(key));
        let class = KeyClass::of(key, was.or(is).map_or(0, |entry| entry.4));
        return Err(format!(
            "{class:?}: {key} was {was:?} at revision {revision}, but was restored as {is:?}"
        ));
    }

    match outliving.first() {
        Some(key) => Err(format!("{key} has outlived its lease in the restored cluster")),
        None => Ok(keys.len()),
    }
}

#[cfg(test)]
mod tests {
    use crate::{expect, observed, observed_leased};

    fn check(rows: &str, violation: Option<&str>) {
        let restore = format!(
            r#""process":1,"type":"ok","f":"restore","found_at":4,"detail":{{"keys":[{rows}]}}"#
        );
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
        check(r#"["a","3",2,4,2,0],["b","2",3,3,1,0]"#, None);
        check(r#"["b","2",3,3,1,0]"#, Some("restored as None"));
        check(r#"["a","1",2,2,1,0],["b","2",3,3,1,0]"#, Some("a was"));
        check(r#"["a","3",2,4,2,0],["b","2",3,3,1,0],["c","",4,4,1,0]"#, Some("c was None"));
    }

    #[test]
    fn leases_are_kept_and_fences_are_closed() {
        let check = |fence: &str, lease: i64, outliving: &str, violation| {
            let keys = format!(r#"[["_rk/f/m",{fence},0],["k","1",3,3,1,{lease}]]"#);
            let detail = format!(r#"{{"keys":{keys},"outliving":[{outliving}]}}"#);
            let restore =
                format!(r#""process":1,"type":"ok","f":"restore","found_at":3,"detail":{detail}"#);
            let lines =
                [observed("_rk/f/m", Some("open"), 2), observed_leased("k", "1", 3), restore];
            expect(super::check, &lines, violation);
        };

        let closed = r#""closed",2,1000,2"#;
        check(closed, 7, "", None);
        check(closed, 0, "", Some("Leased: k was"));
        check(closed, 7, r#""k""#, Some("k has outlived its lease"));
        check(r#""open",2,2,1"#, 7, "", Some("Control: _rk/f/m was"));

        expect(
            super::check,
            &[r#""process":1,"type":"ok","f":"restore","error":"gap""#],
            Some("failed: gap"),
        );
    }

    #[test]
    fn a_restore_creates_only_the_fence_of_the_store() {
        let keys = r#"["a","3",2,4,2,0],["b","2",3,3,1,0]"#;
        check(&format!(r#"["_rk/f","closed",1000,1000,1,0],{keys}"#), None);
        check(&format!(r#"["_rk/f/m","closed",1000,1000,1,0],{keys}"#), Some("_rk/f/m was None"));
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
