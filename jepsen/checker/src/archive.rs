//! Checks everything that a cluster stores besides its keys, which [`backup`](super::backup)
//! compares:
//!
//! - A root, node, token, user or role that was revoked never returns to the original cluster.
//! - A cluster that is restored from an archive has the revision and the records of that time.
//! - What was revoked later is named, and stays revoked. Only a replaced root may force the
//!   operator to undo it, and at least one restore to an earlier time must have kept it.
//! - Users keep their passwords. Managers keep their certificates, but have to acquire their fence
//!   again.

use std::collections::BTreeSet;

use crate::Verdict;
use crate::history::{Event, Function, History};
use crate::workloads::{ArchiveDetail, Records, RestoreDetail};

/// Runs the check.
pub fn check(history: &History) -> Verdict {
    let mut violations = Vec::new();
    let mut before = Records::new();
    let mut revoked = BTreeSet::new();
    for event in history.done(Function::Records) {
        let now: Records = event.detail().unwrap_or_default();
        let returned = now.keys().filter(|name| revoked.remove(*name));
        violations.extend(
            returned.map(|name| format!("{}: {name} was revoked, and has returned", event.name())),
        );
        revoked.extend(before.into_keys().filter(|name| !now.contains_key(name)));
        before = now;
    }

    let (mut restores, mut kept) = (0, 0);
    for event in history.done(Function::Restore) {
        let Ok(RestoreDetail { archive: Some(archive), .. }) = event.detail() else { continue };
        restores += 1;
        if archive.restored.is_some() && !archive.is_undone {
            kept += revoked_later(&archive).count();
        }
        violations.extend(
            differences(event, &archive).iter().map(|why| format!("{}: {why}", event.name())),
        );
    }

    if revoked.is_empty() || kept == 0 {
        violations.push(
            "no restore that was compared had to keep a revocation, which proves nothing"
                .to_owned(),
        );
    }

    let checked =
        format!("{} revocations; {restores} restores, which had to keep {kept}", revoked.len());
    Verdict {
        property: "an archive restores the whole cluster, and nothing revoked returns",
        checked,
        violations,
    }
}

fn revoked_later(archive: &ArchiveDetail) -> impl Iterator<Item = &String> {
    archive.then.keys().filter(|name| !archive.last.contains_key(*name))
}

fn differences(event: &Event, archive: &ArchiveDetail) -> Vec<String> {
    let ArchiveDetail { between: (from, to), then, last, named, is_undone, .. } = archive;
    let (mut found, revision) = (Vec::new(), event.found_at.unwrap_or(0));

    if revision < *from || to.is_some_and(|to| revision > to) {
        found.push(format!(
            "it has revision {revision}, but that time was after {from} and before {to:?}"
        ));
    }

    match archive.writes {
        Some((true, _)) => found.push("a fence of the original cluster is still valid".to_owned()),
        Some((_, false)) => found.push("a manager can't acquire its fence again".to_owned()),
        _ => {}
    }
    found.extend(
        archive.locked_out.iter().map(|name| format!("the password of user {name} is rejected")),
    );

    let Some(restored) = &archive.restored else { return found };
    if *is_undone && !revoked_later(archive).any(|name| name.starts_with("root ")) {
        found.push(
            "it could not keep the later revocations, although no root was replaced".to_owned(),
        );
    }

    for name in then.keys().chain(restored.keys()).collect::<BTreeSet<_>>() {
        let (original, now) = (then.get(name), restored.get(name));
        let is_revoked = original.is_some() && !last.contains_key(name);
        let id = name.split_once(' ').map_or(name.as_str(), |(_, id)| id);
        if is_revoked && !named.iter().any(|revocation| revocation.contains(id)) {
            found.push(format!("{name} was revoked later, but the restore does not say so"));
        }

        match is_revoked && !is_undone {
            true if now.is_some() => {
                found.push(format!("{name} was revoked later, and has returned"))
            }
            false if original != now => {
                found.push(format!("{name} was {original:?}, but was restored as {now:?}"))
            }
            _ => {}
        }
    }
    found
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::expect;

    fn records(names: &[&str]) -> Records {
        names.iter().map(|name| ((*name).to_owned(), String::new())).collect()
    }

    fn reading(names: &[&str]) -> String {
        format!(
            r#""process":1,"type":"ok","f":"records","detail":{}"#,
            serde_json::json!(records(names))
        )
    }

    /// Revision 5 is restored. The token of that time was revoked later. `change` makes a mistake.
    fn lines(change: fn(&mut ArchiveDetail)) -> Vec<String> {
        let (then, last) = (["quota", "token t1"], ["quota", "token t2"]);
        let mut archive = ArchiveDetail {
            between: (4, Some(6)),
            then: records(&then),
            last: records(&last),
            restored: Some(records(&["quota"])),
            named: vec!["join token t1 was revoked".to_owned()],
            is_undone: false,
            writes: Some((false, true)),
            locked_out: Vec::new(),
        };
        change(&mut archive);
        let detail = serde_json::json!({"archive": archive});
        let restore =
            format!(r#""process":1,"type":"ok","f":"restore","found_at":5,"detail":{detail}"#);
        vec![reading(&then), reading(&last), restore]
    }

    #[test]
    fn a_restored_cluster_has_the_state_of_that_time() {
        expect(check, &lines(|_| {}), None);
        expect(check, &lines(|detail| detail.between.0 = 6), Some("it has revision 5"));
        expect(check, &lines(|detail| detail.between.1 = Some(4)), Some("it has revision 5"));
        expect(
            check,
            &lines(|detail| detail.restored = Some(records(&[]))),
            Some("quota was Some"),
        );
        expect(
            check,
            &lines(|detail| detail.restored = Some(detail.last.clone())),
            Some("token t2 was None"),
        );
        expect(
            check,
            &lines(|detail| drop(detail.then.insert("quota".into(), "1".into()))),
            Some("quota was"),
        );
        expect(check, &lines(|detail| detail.writes = Some((true, true))), Some("still valid"));
        expect(check, &lines(|detail| detail.writes = Some((false, false))), Some("can't acquire"));
        expect(
            check,
            &lines(|detail| detail.locked_out.push("u1".into())),
            Some("password of user u1"),
        );
    }

    #[test]
    fn nothing_revoked_returns() {
        let returned = Some("token t1 was revoked later, and has returned");
        expect(check, &lines(|detail| detail.restored = Some(detail.then.clone())), returned);
        expect(check, &lines(|detail| detail.named[0].clear()), Some("does not say so"));
        expect(
            check,
            &[lines(|_| {}), vec![reading(&["token t1"])]].concat(),
            Some("t1 was revoked, and has"),
        );
        expect(check, &lines(|_| {})[..2], Some("proves nothing"));
    }

    #[test]
    fn one_restore_must_keep_revocations_and_only_a_replaced_root_excuses_the_others() {
        let undone: fn(&mut ArchiveDetail) =
            |detail| (detail.restored, detail.is_undone) = (Some(detail.then.clone()), true);
        let rotated: fn(&mut ArchiveDetail) = |detail| {
            detail.then.insert("root r1".into(), String::new());
            detail.named.push("root r1 was replaced".into());
            detail.restored = Some(detail.then.clone());
            detail.is_undone = true;
        };
        let after_a_good_one = |change| [&lines(|_| {})[..], &lines(change)[2..]].concat();
        for change in [rotated, |detail| detail.restored = None] {
            expect(check, &lines(change), Some("proves nothing"));
            expect(check, &after_a_good_one(change), None);
        }
        expect(check, &after_a_good_one(undone), Some("no root was replaced"));
    }
}
