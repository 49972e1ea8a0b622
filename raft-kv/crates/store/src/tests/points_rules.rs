//! The rules of rollback points one by one: rejected changes, expiry, schedules, commands in the
//! same entry, and cost.

use std::time::Duration;

use raft_kv_types::time::from_millis;

use super::points::{create, rollback};
use super::*;
use crate::limits::*;

fn point(bench: &Bench, name: &str) -> Option<RollbackPoint> {
    bench.view(|view| read::point(view, name)).unwrap()
}

fn names(bench: &Bench) -> Vec<String> {
    bench.view(read::points).unwrap().into_iter().map(|point| point.name).collect()
}

fn change(bench: &mut Bench, change: PointChange) -> Result<PointChangeResponse, Rejection> {
    match bench.ask(Command::Point(change))? {
        CommandResponse::Point(reply) => Ok(reply),
        other => panic!("a change of points returns {other:?}"),
    }
}

/// Rolls back to a point and returns the result.
fn back(bench: &mut Bench, name: &str, prefix: Option<&str>) -> RollbackResult {
    match bench.ask(rollback(name, prefix.map(bytes), 5)) {
        Ok(CommandResponse::Point(PointChangeResponse::RolledBack(done))) => done,
        other => panic!("a rollback returns {other:?}"),
    }
}

/// Applies a change. `expect` is a part of the expected error, if any.
#[track_caller]
fn check(bench: &mut Bench, asked: PointChange, expect: Result<(), &str>) {
    let before = bench.view(read::points).unwrap();
    match (change(bench, asked), expect) {
        (Ok(_), Ok(())) => {}
        (Err(rejection), Err(part)) => {
            assert!(rejection.to_string().contains(part), "{rejection}");
            assert_eq!(
                bench.view(read::points).unwrap(),
                before,
                "what is refused changes nothing"
            );
        }
        (got, expect) => panic!("{got:?}, not {expect:?}"),
    }
}

fn creation(
    name: &str,
    expires: Option<i64>,
    now: i64,
    author: &str,
    comment: &str,
) -> PointChange {
    let (name, author, comment) = (name.into(), author.into(), comment.into());
    PointChange::Create { name, at: None, expires, author, comment, now }
}

fn named(name: &str) -> PointChange {
    creation(name, None, 1, "", "")
}

fn at(name: &str, revision: Revision) -> PointChange {
    let Command::Point(change) = create(name, Some(revision), 1) else { unreachable!() };
    change
}

#[test]
fn a_point_is_listed_as_it_was_created() {
    let mut bench = Bench::new();
    bench.put("k", "v").unwrap();

    let request = creation("before-upgrade", Some(900), 100, "ann", "just in case");
    let expected_point = RollbackPoint {
        name: "before-upgrade".into(),
        revision: 2,
        created: from_millis(100),
        expires: Some(from_millis(900)),
        author: "ann".into(),
        comment: "just in case".into(),
        origin: PointOrigin::Request,
    };
    assert_eq!(
        change(&mut bench, request),
        Ok(PointChangeResponse::Created(expected_point.clone()))
    );

    bench.reopen();
    assert_eq!(point(&bench, "before-upgrade"), Some(expected_point.clone()));

    let removal = PointChange::Remove { name: "before-upgrade".into() };
    assert_eq!(change(&mut bench, removal), Ok(PointChangeResponse::Removed(expected_point)));
    assert!(names(&bench).is_empty());
}

#[test]
fn invalid_points_are_rejected() {
    let bench = &mut Bench::new();
    for number in 0..9 {
        bench.put("k", &number.to_string()).unwrap();
    }
    bench.ask(Command::Compact { revision: 5 }).unwrap();

    check(bench, named("one"), Ok(()));
    check(bench, named("one"), Err("already"));
    check(bench, named(""), Err("empty"));
    check(bench, named("two words"), Err("spaces"));
    check(bench, named("tab\t"), Err("control"));
    check(bench, named("before-rollback-7"), Err("reserved for rollbacks"));
    check(bench, named(&"n".repeat(MAX_POINT_NAME_BYTES + 1)), Err("the limit is 128"));

    check(bench, at("old", 4), Err("has been compacted"));
    check(bench, at("future", 11), Err("does not exist yet"));
    check(bench, at("none", 0), Err("must be positive"));
    check(bench, at("oldest", 5), Ok(()));
    check(bench, at("newest", 10), Ok(()));

    let with =
        |expires, now, author: &str, comment: &str| creation("n", expires, now, author, comment);
    check(bench, with(Some(5), 5, "", ""), Err("must be in the future"));
    check(bench, with(None, -1, "", ""), Err("1970"));
    check(bench, with(Some(i64::MAX), 5, "", ""), Err("2500"));
    check(bench, with(None, 5, "a\nb", ""), Err("author"));
    check(bench, with(None, 5, "", "a\u{1b}b"), Err("comment"));
    check(bench, with(None, 5, "", &"c".repeat(MAX_POINT_COMMENT_BYTES + 1)), Err("comment"));

    check(bench, PointChange::Remove { name: "none".into() }, Err("rollback point ls"));
    check(bench, PointChange::RemoveSchedule { name: "none".into() }, Err("rollback point ls"));
    check(bench, PointChange::ExpirePoints { now: -1 }, Err("1970"));

    let unknown = bench.ask(rollback("none", None, 1)).unwrap_err();
    assert!(matches!(&unknown, Rejection::ObjectNotFound { .. }), "{unknown}");
    let prefix = Some(Bytes::from(vec![b'x'; MAX_KEY_BYTES + 1]));
    assert!(matches!(bench.ask(rollback("one", prefix, 1)), Err(Rejection::KeyTooLarge { .. })));

    for (every, keep) in
        [(MIN_SCHEDULE_SECONDS - 1, 1), (MAX_SCHEDULE_SECONDS + 1, 1), (60, 0), (60, 257)]
    {
        let schedule = PointSchedule { name: "s".into(), every: Duration::from_secs(every), keep };
        check(bench, PointChange::SetSchedule(schedule), Err("not"));
    }
}

#[test]
fn points_are_limited_except_those_of_rollbacks() {
    let bench = &mut Bench::new();
    for number in 0..MAX_POINTS {
        check(bench, named(&format!("p{number}")), Ok(()));
    }
    check(bench, named("more"), Err("which is the limit"));
    for number in 0..MAX_UNDO_POINTS + 3 {
        bench.put("k", &number.to_string()).unwrap();
        assert_eq!(back(bench, "p0", None).events, 1);
    }
    assert_eq!(names(bench).len(), MAX_POINTS + MAX_UNDO_POINTS);
    // Each rollback created two revisions, starting with revision 1. The newest points are kept.
    assert!(
        point(bench, "before-rollback-7").is_none() && point(bench, "before-rollback-9").is_some()
    );
    check(bench, PointChange::Remove { name: "p7".into() }, Ok(()));
    check(bench, named("more"), Ok(()));
}

#[test]
fn clients_cannot_use_up_all_points() {
    let bench = &mut Bench::new();
    let by_client = |name: &str| by_caller(Caller::Anonymous, create(name, None, 1));
    for number in 1..MAX_CLIENT_POINTS {
        bench.ask(by_client(&format!("p{number}"))).unwrap();
    }
    let last = bench.ask_with_key(1, 1, by_client("last"));
    assert!(last.is_ok(), "{last:?}");
    let error = bench.ask(by_client("more")).unwrap_err().to_string();
    assert!(error.contains("only an administrator"), "{error}");
    assert_eq!(bench.ask_with_key(1, 1, by_client("last")), last, "a retry gets the same response");
    check(bench, named("more"), Ok(()));
}

#[test]
fn a_schedule_waits_for_a_free_point() {
    let bench = &mut Bench::new();
    for number in 0..MAX_POINTS {
        check(bench, named(&format!("p{number}")), Ok(()));
    }

    let schedule =
        PointSchedule { name: "hourly".into(), every: Duration::from_secs(3600), keep: 1 };
    check(bench, PointChange::SetSchedule(schedule), Ok(()));

    let state = |bench: &Bench, now| {
        let read::PointsDue { is_due, blocked } =
            bench.view(|view| read::points_due(view, now)).unwrap();
        (is_due, blocked, bench.view(read::schedules).unwrap()[0].last)
    };

    check(bench, PointChange::ExpirePoints { now: 1_000 }, Ok(()));
    assert_eq!(state(bench, 1_000), (false, vec!["hourly".to_owned()], None));

    check(bench, PointChange::Remove { name: "p7".into() }, Ok(()));
    assert_eq!(state(bench, 2_000), (true, vec![], None));
    check(bench, PointChange::ExpirePoints { now: 2_000 }, Ok(()));
    assert_eq!(state(bench, 2_000), (false, vec![], Some(from_millis(2_000))));

    // There is no free point again, but the schedule replaces its own one.
    let next = 2_000 + 3_600_000;
    assert!(state(bench, next).0);
    check(bench, PointChange::ExpirePoints { now: next }, Ok(()));
    assert_eq!(state(bench, next), (false, vec![], Some(from_millis(next))));
    assert_eq!(names(bench).len(), MAX_POINTS);
}

#[test]
fn undo_points_are_limited_for_each_author() {
    let bench = &mut Bench::new();
    check(bench, named("p"), Ok(()));

    let undo_of = |bench: &mut Bench, author: &str| {
        bench.put("k", "v").unwrap();
        let (point, author) = ("p".to_owned(), author.to_owned());
        bench
            .ask(Command::Point(PointChange::Rollback {
                point,
                prefix: None,
                author,
                now: 5,
                secrets: Default::default(),
                kubernetes_prefix: None,
            }))
            .unwrap();
        undo_point_name(bench.machine.revision())
    };

    let first = undo_of(bench, "first");
    for _ in 0..=MAX_UNDO_POINTS {
        undo_of(bench, "busy");
    }
    assert!(point(bench, &first).is_some());
    assert_eq!(names(bench).len(), 2 + MAX_UNDO_POINTS);

    // If there are too many of all authors, the one with the most points loses some.
    for number in 2..MAX_ALL_UNDO_POINTS {
        undo_of(bench, &number.to_string());
    }
    assert!(point(bench, &first).is_some());
    assert_eq!(names(bench).len(), 1 + MAX_ALL_UNDO_POINTS);
}

#[test]
fn a_point_expires_and_schedules_make_new_ones() {
    let bench = &mut Bench::new();
    let due = |bench: &Bench, now| bench.view(|view| read::points_due(view, now)).unwrap().is_due;
    let expire_points =
        |bench: &mut Bench, now| change(bench, PointChange::ExpirePoints { now }).unwrap();
    check(bench, creation("short", Some(5_000), 1, "", ""), Ok(()));
    assert!(!due(bench, 4_999) && due(bench, 5_000));
    expire_points(bench, 4_999);
    assert_eq!(names(bench), ["short"]);
    expire_points(bench, 5_000);
    assert!(names(bench).is_empty() && !due(bench, 9_000));

    let schedule =
        PointSchedule { name: "hourly".into(), every: Duration::from_secs(3600), keep: 2 };
    check(bench, PointChange::SetSchedule(schedule.clone()), Ok(()));
    // The time 2026-11-22T10:00:00Z.
    let start = 1_795_341_600_000;
    assert!(due(bench, start));
    expire_points(bench, start);
    assert_eq!(names(bench), ["hourly-20261122T100000Z"]);
    let origin = PointOrigin::Schedule { name: "hourly".into() };
    assert_eq!(point(bench, "hourly-20261122T100000Z").unwrap().origin, origin);
    // Two leaders propose the same time: the change is made once. A slightly earlier time from
    // another clock has no effect.
    expire_points(bench, start);
    assert!(!due(bench, start + 3_599_999) && !due(bench, start - 5_000));
    for hour in 1..4 {
        bench.put("k", &hour.to_string()).unwrap();
        expire_points(bench, start + hour * 3_600_000);
    }
    assert_eq!(names(bench), ["hourly-20261122T120000Z", "hourly-20261122T130000Z"]);
    // A clock that was far ahead must not stop the schedule.
    expire_points(bench, start + 365 * 24 * 3_600_000);
    assert!(due(bench, start + 4 * 3_600_000));
    let status = bench.view(read::schedules).unwrap();
    assert_eq!(status.len(), 1);
    assert_eq!(status[0].schedule, schedule);
    check(bench, PointChange::RemoveSchedule { name: "hourly".into() }, Ok(()));
    assert!(!due(bench, start + 99 * 3_600_000));
    assert_eq!(names(bench).len(), 2, "what it made stays");
    for number in 0..MAX_SCHEDULES {
        let schedule = PointSchedule { name: number.to_string(), ..schedule.clone() };
        check(bench, PointChange::SetSchedule(schedule), Ok(()));
    }
    check(bench, PointChange::SetSchedule(schedule), Err("which is the limit"));
}

#[test]
fn a_rollback_without_differences_creates_nothing() {
    let bench = &mut Bench::new();
    bench.put("a", "1").unwrap();
    check(bench, named("p"), Ok(()));
    for value in ["2", "1"] {
        bench.put("a", value).unwrap();
    }

    let done = back(bench, "p", None);
    assert_eq!(done, RollbackResult { to: 2, revision: 4, compared: 1, ..Default::default() });
    assert_eq!(bench.machine.revision(), 4);
    assert_eq!(names(bench), vec!["p".to_owned()]);

    bench.put("a", "3").unwrap();
    bench.put("b", "1").unwrap();
    let result = back(bench, "p", Some("b"));
    let undo = Some("before-rollback-7".to_owned());

    assert_eq!(
        result,
        RollbackResult { to: 2, revision: 7, compared: 1, events: 1, undo, ..Default::default() }
    );

    let expected = PointOrigin::Rollback { to: "p".into(), revision: 7, prefix: bytes("b") };
    let point = point(bench, "before-rollback-7").unwrap();
    assert_eq!(point.revision, 6);
    assert_eq!(point.origin, expected);
    assert_eq!(point.author.as_str(), "ann");

    assert_eq!(bench.get("a", 0).unwrap().value, bytes("3"));
    assert_eq!(bench.get("b", 0), None);
}

#[test]
fn create_revision_and_version_are_those_of_a_put() {
    let bench = &mut Bench::new();
    bench.put("kept", "1").unwrap();
    bench.put("gone", "1").unwrap();
    check(bench, named("p"), Ok(()));
    bench.put("kept", "2").unwrap();
    bench.ask(delete(KeyRange::key("gone"))).unwrap();
    assert_eq!(back(bench, "p", None).revision, 6);
    let of = |key| {
        let kv = bench.get(key, 0).unwrap();
        (kv.create_revision, kv.mod_revision, kv.version)
    };
    assert_eq!(of("kept"), (2, 6, 3));
    assert_eq!(of("gone"), (6, 6, 1));
}

#[test]
fn a_rollback_is_applied_in_order_and_once() {
    let bench = &mut Bench::new();
    bench.put("a", "1").unwrap();
    check(bench, named("p"), Ok(()));
    bench.put("a", "2").unwrap();
    bench.put("b", "1").unwrap();
    bench.put("b", "2").unwrap();

    // Entries in the same batch are applied in their order.
    let entries = [vec![put("a", "3")], vec![rollback("p", None, 1)], vec![put("a", "4")]];
    let applied = bench.entries(&entries);

    let revisions: Vec<_> = applied.outcomes.iter().map(|outcome| outcome.revision).collect();
    assert_eq!(revisions, vec![6, 7, 8]);
    assert_eq!(applied.changes.len(), 3);
    assert_eq!(bench.machine.applied().index, 9);
    assert_eq!(
        [5, 6, 7, 8].map(|at| bench.get("a", at).unwrap().value),
        ["2", "3", "1", "4"].map(bytes)
    );

    // A retry with the same ID is not executed again.
    let first = bench.ask_with_key(1, 1, rollback("p", None, 1));
    bench.put("a", "5").unwrap();
    assert_eq!(bench.ask_with_key(1, 1, rollback("p", None, 1)), first);
    assert_eq!(bench.get("a", 0).unwrap().value, "5");
    assert!(bench.ask_with_key(1, 2, rollback("none", None, 1)).is_err());

    // A rollback from a removed or unknown node is rejected.
    let unknown_node = from_node(NodeId(77), rollback("p", None, 1));
    assert!(bench.ask(unknown_node).is_err());
    assert_eq!(bench.get("a", 0).unwrap().value, "5");
}

/// The removal of compacted versions must not depend on when a point was created. A point can be
/// created at an older readable revision, but not at a compacted one.
#[test]
fn a_compacted_revision_with_a_point_cannot_be_watched() {
    let bench = &mut Bench::new();
    for number in 0..5 {
        bench.put("k", &number.to_string()).unwrap();
    }
    check(bench, at("p", 3), Ok(()));

    bench.ask(Command::Compact { revision: 6 }).unwrap();
    bench.collect_all();

    assert_eq!(bench.get("k", 3).unwrap().value, "1");
    assert_eq!(bench.history(3), Err(Rejection::Compacted { requested: 3, compacted: 6 }));
    let hash = bench.view(|view| read::hash_kv(view, 3)).unwrap();
    assert_eq!(hash, Err(Rejection::Compacted { requested: 3, compacted: 6 }));

    // A second point at the same revision also works.
    check(bench, at("q", 3), Ok(()));
    check(bench, PointChange::Remove { name: "p".into() }, Ok(()));
    bench.collect_all();
    assert_eq!(back(bench, "q", None).events, 1);

    check(bench, PointChange::Remove { name: "q".into() }, Ok(()));
    let gone = RangeRequest::new(KeyRange::all()).at_revision(3);
    assert!(bench.range(&gone).is_err());
}

/// The versions that only a removed point kept are removed in steps, with other commands in
/// between.
#[test]
fn pinned_versions_are_removed_in_steps() {
    let bench = &mut Bench::new();
    let many = COMPACT_STEP_KEYS * 2 + 7;

    let fill = |bench: &mut Bench, value: &str| {
        let puts: Vec<_> = (0..many).map(|number| put(&format!("k{number:05}"), value)).collect();
        bench.entries(&puts.chunks(100).map(<[_]>::to_vec).collect::<Vec<_>>());
    };
    let past = |bench: &Bench| bench.records(Table::Past);
    let changed = |bench: &Bench| bench.records(Table::Changed);

    fill(bench, "1");
    check(bench, named("older"), Ok(()));
    bench.put("k00000", "older").unwrap();
    check(bench, named("newer"), Ok(()));
    fill(bench, "2");

    let revision = bench.machine.revision();
    bench.ask(Command::Compact { revision }).unwrap();
    bench.collect_all();

    // There is a record for each changed key, and one for the author of each readable version.
    assert_eq!(past(bench), many + 1);
    assert_eq!(changed(bench), (many + 1) + (2 * many + 1));

    // The older point needs all versions of the newer one except one.
    check(bench, PointChange::Remove { name: "newer".into() }, Ok(()));
    let mut steps = 0;
    while bench.machine.collect().unwrap() {
        steps += 1;
        bench.reopen();
    }

    assert!(steps > 3, "{steps} steps");
    assert_eq!(past(bench), many);
    assert_eq!(changed(bench), many + 2 * many);

    check(bench, PointChange::Remove { name: "older".into() }, Ok(()));
    assert!(bench.machine.collect().unwrap());
    // After the point is removed, no new one can be created at its revision.
    check(bench, at("again", 2), Err("compacted"));

    bench.collect_all();
    assert_eq!(past(bench), 0);
    assert_eq!(changed(bench), 0);
}

#[test]
fn keys_that_come_and_go_leave_nothing_at_a_point() {
    let bench = &mut Bench::new();
    check(bench, named("kept"), Ok(()));

    for round in 0..20 {
        // One key is deleted at once. The other one outlives a point, as under a schedule.
        for key in ["lock", "task"] {
            bench.put(&format!("{key}/{round}"), "").unwrap();
        }
        bench.ask(delete(KeyRange::prefix("lock/"))).unwrap();

        let churned = format!("lock/{round}/again");
        check(bench, named("hourly"), Ok(()));
        bench.ask(delete(KeyRange::prefix("task/"))).unwrap();
        check(bench, PointChange::Remove { name: "hourly".into() }, Ok(()));

        bench.put(&churned, "").unwrap();
        bench.ask(delete(KeyRange::key(churned))).unwrap();

        if round % 2 == 0 {
            bench.collect_all();
        }
    }

    assert_eq!(back(bench, "kept", None).compared, 0);

    let revision = bench.machine.revision();
    bench.ask(Command::Compact { revision }).unwrap();
    bench.collect_all();
    assert_eq!(bench.records(Table::Past), 0);
    assert_eq!(bench.records(Table::Changed), 0);
}

#[test]
fn the_point_of_a_rollback_expires() {
    let bench = &mut Bench::new();
    check(bench, named("p"), Ok(()));
    bench.put("k", "v").unwrap();
    back(bench, "p", None);
    for (after, left) in [(4, 2), (5, 1)] {
        check(
            bench,
            PointChange::ExpirePoints { now: UNDO_POINT_LIFETIME.as_millis() as i64 + after },
            Ok(()),
        );
        assert_eq!(names(bench).len(), left);
    }
}

/// All other writes wait for a rollback.
#[test]
fn clients_cannot_roll_back_many_keys() {
    let bench = &mut Bench::new();
    check(bench, named("early"), Ok(()));

    let write = |bench: &mut Bench, numbers: std::ops::Range<u64>| {
        for number in numbers {
            bench.put(&format!("k/{number}"), "").unwrap();
        }
    };

    let cost = |bench: &Bench, caller: Caller, prefix: &str| {
        bench
            .view(|view| {
                read::check_cost(view, &caller, &rollback("early", Some(bytes(prefix)), 1))
            })
            .unwrap()
    };

    write(bench, 0..MAX_CLIENT_CHANGED_KEYS);
    assert!(cost(bench, Caller::Anonymous, "k/").is_ok());

    write(bench, MAX_CLIENT_CHANGED_KEYS..MAX_CLIENT_CHANGED_KEYS + 1);
    let error = cost(bench, Caller::Anonymous, "k/").unwrap_err().to_string();
    assert!(error.contains("ask an administrator"), "{error}");
    assert!(cost(bench, Caller::Anonymous, "k/1").is_ok());
    assert!(cost(bench, Caller::Internal, "k/").is_ok());
}
