//! Authors, the history of keys, differences and undo: special cases, and random commands compared
//! with a model that keeps every state.

use std::collections::BTreeMap;

use proptest::prelude::*;
use raft_kv_types::error::AuthRejection;
use raft_kv_types::ext::CertifiedNodeExt;
use raft_kv_types::time::{from_millis, to_millis};

use super::users::{enable, role_add, role_grant, user_add, user_grant};
use super::*;
use crate::limits::MAX_REASON_BYTES;

/// Applies one entry.
fn apply(
    bench: &mut Bench,
    commands: impl IntoIterator<Item = impl Into<Proposal> + Clone>,
) -> ApplyOutput {
    let output = bench.entries(&[Vec::from_iter(commands)]);
    if bench.machine.job().is_some() { bench.finish_job() } else { output }
}

pub(super) fn by(bench: &Bench, user: &str, command: Command) -> Proposal {
    let revision = bench.view(auth::status).unwrap().revision;
    by_caller(Caller::User { name: user.into(), revision }, command)
}

fn undo(revision: Revision) -> Command {
    Command::undo(UndoRequest::new(revision))
}

/// All pages of a history.
fn changes(bench: &Bench, mut request: HistoryRequest) -> Vec<KeyChange> {
    let mut all = Vec::new();
    loop {
        let page = bench.view(|view| read::changes(view, &request)).unwrap().unwrap();
        assert!(request.limit == 0 || page.changes.len() as u64 <= request.limit);
        all.extend(page.changes);
        let Some(next) = page.next else { return all };
        request.page = Some(next);
    }
}

/// All pages of a difference, by key.
fn diff(bench: &Bench, mut request: DiffRequest) -> Result<Vec<KeyChange>, Rejection> {
    let mut all = Vec::new();
    loop {
        let page = bench.view(|view| read::diff(view, &request)).unwrap()?;
        all.extend(page.changes);
        all.sort_by(|one, other| one.key.cmp(&other.key));
        let Some(next) = page.next else { return Ok(all) };
        request.page = Some(next);
    }
}

fn authors(bench: &Bench, range: KeyRange) -> Vec<Author> {
    changes(bench, HistoryRequest::new(range))
        .into_iter()
        .map(|change| change.by.unwrap().author)
        .collect()
}

#[test]
fn every_kind_of_author_is_recorded() {
    let mut bench = Bench::new();
    let client = CertifiedNode::new(NodeId(8), Role::Client, "deploy", RootDigest([1; 32]));
    let record = (Table::Trust, crate::trust::node_key(client.id), Some(client.to_bytes()));

    bench.machine.store().write(StateBatch { writes: vec![record] }).unwrap();
    let from_client = |command: Proposal| from_node(client.id, command);
    let note = Annotation::default;

    let commands = [
        Command::LeaseGrant { id: 1, ttl: 10 }.into(),
        put_leased("a", 1).into(),
        from_client(put("b", "").into()),
        annotated(
            Annotation { reason: "why".into(), ..note() },
            from_client(by(&bench, "alice", put("b", ""))),
        ),
        annotated(Annotation { common_name: "app".into(), ..note() }, put("b", "")),
        annotated(Annotation { user: "bob".into(), node: Some(client.id), ..note() }, put("b", "")),
        Command::LeaseExpire { ids: vec![1], term: 1 }.into(),
    ];
    apply(&mut bench, commands);

    // The name stays after the node is gone.
    let removal = (Table::Trust, crate::trust::node_key(client.id), None);
    bench.machine.store().write(StateBatch { writes: vec![removal] }).unwrap();

    let found: Vec<_> = authors(&bench, KeyRange::all())
        .iter()
        .map(|author| format!("{author}|{}", author.reason))
        .collect();
    let expected = [
        "an expired lease|",
        "user bob on client deploy (0000000000000008)|",
        "client app|",
        "user alice on client deploy (0000000000000008)|why",
        "client deploy (0000000000000008)|",
        "member one|",
    ];
    assert_eq!(found, expected);
}

#[test]
fn invalid_reasons_are_rejected() {
    for reason in ["x".repeat(MAX_REASON_BYTES + 1), "two\nlines".into()] {
        let command = annotated(Annotation { reason, ..Annotation::default() }, put("a", "1"));
        assert!(
            matches!(command.origin.validate(), Err(Rejection::Invalid { field, .. }) if field == "reason")
        );
    }
}

#[test]
fn authors_need_few_bytes_under_load() {
    let mut bench = Bench::new();
    let puts: Vec<_> =
        (0..32).map(|key| by(&bench, &format!("user{}", key % 3), put("key", "v"))).collect();
    apply(&mut bench, puts);
    let size_of_authors = |(key, value): (Bytes, Bytes)| {
        let changes = format::logged_changes(&key, value.clone())
            .unwrap()
            .into_iter()
            .map(|(_, change)| change);
        value.len() - format::LogRecord::encode(0, &changes.collect(), &None).len()
    };
    let size = bench.view(|view| {
        view.scan(Table::Log, b"", None).map(|pair| size_of_authors(pair.unwrap())).sum::<usize>()
    });
    assert!(size <= 32 * 6);
}

#[test]
fn the_history_of_a_key_does_not_read_other_keys() {
    let mut bench = Bench::new();
    for round in 0..200 {
        apply(&mut bench, (0..20).map(|key| put(&format!("k{key}"), &round.to_string())));
    }
    let request = HistoryRequest::new(KeyRange::key("k7")).limit(10);
    let read = |view: &dyn StateView| {
        read::read_limited(view, &mut 100, |view| read::changes(view, &request))
    };
    assert_eq!(bench.view(read).unwrap().expect("few records are read").unwrap().changes.len(), 10);
}

#[test]
fn an_undo_keeps_leased_keys_and_tasks_and_names_them() {
    let mut bench = Bench::new();
    let grant = Command::LeaseGrant { id: 1, ttl: 10 };
    apply(
        &mut bench,
        [grant, put_leased("a", 1), put("b", ""), put("_rk/t/1", ""), delete(KeyRange::all())],
    );
    let preview =
        bench.view(|view| read::preview_undo(view, &UndoRequest::new(5))).unwrap().unwrap();
    assert_eq!(preview.kept_keys, KeptCounts { leased: 1, observed: 1, control: 0 });
    let mut kept = Vec::from_iter(preview.kept.iter().map(|kept| readable(&kept.key)));
    kept.sort();
    assert_eq!(kept, ["_rk/t/1", "a"]);
    assert_eq!(preview.keys, 1);
    assert_eq!(bench.ask(undo(5)), Ok(CommandResponse::Undone { keys: 1 }));
    assert_eq!(["a", "b", "_rk/t/1"].map(|key| bench.get(key, 0).is_some()), [false, true, false]);
    let nothing = bench.ask(undo_key(5, "a")).unwrap_err();
    assert!(nothing.to_string().contains("1 key with a lease"), "{nothing}");
}

#[test]
fn an_undo_respects_the_quota_and_leaves_objects_alone() {
    let mut bench = Bench::new();
    apply(&mut bench, [put("a", "long value"), put("_rk/o/x/1", "1"), delete(KeyRange::all())]);
    assert!(bench.ask(undo(4)).unwrap_err().to_string().contains("rollback to 3 --prefix _rk/o"));
    let only_a = Command::undo(UndoRequest::new(4).range(KeyRange::key("a")));
    bench.ask(Command::Quota { bytes: Some(5) }).unwrap();
    assert!(matches!(bench.ask(only_a.clone()), Err(Rejection::QuotaExceeded { .. })));
    bench.ask(Command::Quota { bytes: None }).unwrap();
    assert_eq!(bench.ask(only_a), Ok(CommandResponse::Undone { keys: 1 }));
}

/// A state with the user `u`, who may read and write `a`, and read `b`.
pub(super) fn with_user() -> Bench {
    let mut bench = Bench::new();
    bench.auth_ok([user_add("root"), user_grant("root", "root"), user_add("u"), role_add("r")]);
    bench.auth_ok([role_grant("r", PermissionKind::ReadWrite, KeyRange::key("a"))]);
    bench.auth_ok([
        role_grant("r", PermissionKind::Read, KeyRange::key("b")),
        user_grant("u", "r"),
        enable(),
    ]);
    bench
}

fn undo_key(revision: Revision, key: &'static str) -> Command {
    Command::undo(UndoRequest::new(revision).range(KeyRange::key(key)))
}

/// Whether an undo is denied for a range that the user may not write, whichever keys the revision
/// changed.
#[test]
fn an_undo_needs_permission_for_its_range() {
    let mut bench = with_user();
    let undos = [undo_key(2, "a"), undo_key(3, "b"), undo_key(2, "b"), undo(2)]
        .map(|undo| by(&bench, "u", undo));
    let outcomes = apply(
        &mut bench,
        [put("a", "1"), put("b", "1")].map(Proposal::from).into_iter().chain(undos),
    )
    .outcomes;
    assert_eq!(outcomes[2].result, Ok(CommandResponse::Undone { keys: 1 }));
    assert!(
        outcomes[3..]
            .iter()
            .all(|outcome| outcome.result == Err(Rejection::Auth(AuthRejection::Denied)))
    );
}

#[test]
fn a_time_before_a_restore_or_recovery_is_rejected() {
    let now = from_millis(4_000_000_000_000);

    let restore = |bench: &mut Bench| {
        let mut plan = super::restore::plan(false);
        plan.node.issued = now;
        StateMachine::restore(bench.machine.store(), &plan).unwrap().unwrap();
        bench.machine = StateMachine::open(bench.machine.store().clone()).unwrap().unwrap();
    };

    let recover = |bench: &mut Bench| {
        let mut epoch = super::epoch::new_epoch(bench, bench.machine.revision());
        epoch.node.issued = now;
        bench.machine.begin_epoch(&epoch).unwrap();
    };

    for discard in [&restore as &dyn Fn(&mut Bench), &recover] {
        let mut bench = Bench::new();
        bench.put("k", "v").unwrap();
        discard(&mut bench);

        let since = |at| diff(&bench, DiffRequest::new(Moment::Time { at }, Moment::Now));
        assert_eq!(since(now), Ok(Vec::new()));
        let rejection = since(from_millis(to_millis(now) - 1)).unwrap_err();
        assert!(rejection.to_string().contains("was compacted"), "{rejection}");
    }
}

#[test]
fn a_new_lease_is_a_change_also_after_the_old_one_has_ended() {
    let mut bench = Bench::new();
    let grants = [1, 2].map(|id| Command::LeaseGrant { id, ttl: 10 });
    apply(
        &mut bench,
        grants.into_iter().chain([
            put_leased("a", 1),
            put_leased("a", 2),
            Command::LeaseRevoke { id: 1 },
        ]),
    );
    assert!(bench.ask(undo(2)).is_err() && bench.get("a", 0).is_some());
    assert_eq!(diff(&bench, DiffRequest::new(Moment::Revision(2), Moment::Now)).unwrap().len(), 1);
}

#[test]
fn the_cost_of_an_undo_includes_the_search_for_its_keys() {
    let mut bench = Bench::new();
    apply(
        &mut bench,
        (0..160).map(|key| put(&format!("k{key}"), "")).chain([delete(KeyRange::all())]),
    );
    let cost = |range| {
        let undo = Command::undo(UndoRequest::new(162).range(range));
        bench.view(|view| read::check_cost(view, &Caller::Internal, &undo)).unwrap().unwrap()
    };
    assert_eq!([cost(KeyRange::key("k99")), cost(KeyRange::prefix("k99"))], [Some(1), Some(11)]);
}

#[test]
fn foreign_positions_are_rejected_or_harmless() {
    let mut bench = Bench::new();
    apply(
        &mut bench,
        [put("a", "1"), points::create("p", None, 1), put("b", "2"), delete(KeyRange::all())],
    );
    let number = || prop_oneof![-1i64..6, any::<i64>()];
    proptest!(|(numbers in [number(), number(), number()], part in prop_oneof![0u32..2, Just(u32::MAX)], skip: u32, after: bool)| {
        let position = [&numbers[0].to_bytes()[..], &part.to_bytes(), &(skip % 3).to_bytes()].concat();
        for range in [KeyRange::all(), KeyRange::key("a")] {
            let request = HistoryRequest::new(range).page(Bytes::from(position.clone()));
            let _ = bench.view(|view| read::changes(view, &request)).unwrap();
        }
        let start = ((numbers[1], numbers[2]), after.then(Bytes::new)).to_bytes();
        let request = DiffRequest::new(Moment::Now, Moment::Now).page(Bytes::from([&start[..], &position].concat()));
        let _ = bench.view(|view| read::diff(view, &request)).unwrap();
    });
}

#[derive(Clone, Debug)]
enum Action {
    Put(u8, u8),
    Delete(u8, u8),
    /// Undoes the revision so far back, and overwrites the changes of so many after it.
    Undo(i64, i64, Option<u8>),
    Compact(i64),
    Point(u8),
    RemovePoint(u8),
    Rollback(u8),
}

fn key(number: u8) -> Bytes {
    bytes(&format!("k{number}"))
}

fn entries() -> impl Strategy<Value = Vec<(Vec<(Action, u8)>, bool)>> {
    let action = prop_oneof![
        8 => (0u8..4, 0u8..4).prop_map(|(key, value)| Action::Put(key, value)),
        2 => (0u8..4, 1u8..4).prop_map(|(key, many)| Action::Delete(key, many)),
        4 => (0i64..5, 0i64..3, prop::option::weighted(0.2, 0u8..4))
            .prop_map(|(back, until, key)| Action::Undo(back, until, key)),
        1 => (0i64..6).prop_map(Action::Compact),
        2 => (0u8..3).prop_map(Action::Point),
        1 => (0u8..3).prop_map(Action::RemovePoint),
        1 => (0u8..3).prop_map(Action::Rollback),
    ];
    prop::collection::vec((prop::collection::vec((action, 0u8..2), 1..4), any::<bool>()), 1..25)
}

type Values = BTreeMap<Bytes, Bytes>;

/// Every state, and the changes that led to it.
#[derive(Default)]
struct Model {
    states: BTreeMap<Revision, Values>,
    /// The user, the time and the changed keys of each revision.
    revisions: BTreeMap<Revision, (String, i64, Vec<Bytes>)>,
}

impl Model {
    fn value(&self, key: &Bytes, at: Revision) -> Option<&Bytes> {
        self.states.get(&at)?.get(key)
    }

    fn last_change(&self, key: &Bytes, at: Revision) -> Revision {
        let last = self.revisions.range(..=at).rev().find(|(_, (.., keys))| keys.contains(key));
        last.map_or(0, |(revision, _)| *revision)
    }

    /// The state after an undo at the revision `now`; `None` if it is rejected.
    fn undo(&self, request: &UndoRequest, compacted: Revision, now: Revision) -> Option<Values> {
        let revision = request.revision;
        if revision <= compacted {
            return None;
        }

        let (.., keys) = self.revisions.get(&revision)?;
        let keys: Vec<_> = keys.iter().filter(|key| request.range.contains(key)).collect();

        if keys.is_empty() {
            return None;
        }

        let mut state = self.states.get(&now)?.clone();
        for key in keys {
            let [before, after, current] =
                [revision - 1, revision, now].map(|at| self.value(key, at));
            if current != before
                && current != after
                && self.last_change(key, now) > request.overwrite_until
            {
                return None;
            }
            match before {
                Some(value) => state.insert(key.clone(), value.clone()),
                None => state.remove(key),
            };
        }

        Some(state)
    }

    fn check_change(&self, change: &KeyChange, old: Revision, new: Revision) {
        let value = |kv: &Option<KeyValue>| kv.as_ref().map(|kv| kv.value.clone());
        assert_eq!(value(&change.new).as_ref(), self.value(&change.key, new), "{change:?}");
        if !change.compacted {
            assert_eq!(value(&change.old).as_ref(), self.value(&change.key, old), "{change:?}");
        }
        if let Some(by) = &change.by {
            let (user, time, keys) = &self.revisions[&change.revision];
            assert_eq!(&by.author.user, user, "{change:?}");
            assert_eq!(to_millis(by.time), *time, "{change:?}");
            assert!(keys.contains(&change.key), "{change:?}");
        }
    }

    fn check_history(&self, bench: &Bench, request: HistoryRequest) {
        let mut expected = Vec::new();
        for (revision, (user, time, keys)) in
            self.revisions.range(bench.machine.compacted() + 1..).rev()
        {
            if (request.by.is_empty() || *user == request.by)
                && request.since < Some(from_millis(*time))
            {
                expected.extend(
                    keys.iter()
                        .filter(|key| request.range.contains(key))
                        .map(|key| (*revision, key.clone())),
                );
            }
        }

        let found = changes(bench, request);
        assert!(found.is_sorted_by_key(|change| -change.revision));
        for change in &found {
            assert!(change.by.is_some());
            self.check_change(change, change.revision - 1, change.revision);
        }

        let changes: Vec<_> = found
            .into_iter()
            .filter(|change| !change.compacted)
            .map(|change| (change.revision, change.key))
            .collect();
        assert_eq!(changes, expected);
    }

    /// `has_authors`: whether a point or the history has kept every revision after `from`.
    fn check_diff(
        &self,
        bench: &Bench,
        moments: [Moment; 2],
        (from, to): (Revision, Revision),
        has_authors: bool,
    ) {
        let [start, end] = moments;
        let found = diff(bench, DiffRequest::new(start, end).limit(2)).unwrap();
        let differing = (0..4).map(key).filter(|key| self.value(key, from) != self.value(key, to));
        assert_eq!(
            Vec::from_iter(found.iter().map(|change| change.key.clone())),
            Vec::from_iter(differing)
        );

        for change in &found {
            self.check_change(change, from, to);
            if has_authors {
                let last = self.last_change(&change.key, from.max(to));
                // A key that returned and was deleted again may have the author of an earlier
                // delete.
                let is_deleted = self.value(&change.key, from.max(to)).is_none();
                let first = if is_deleted { from.min(to) + 1 } else { last };
                assert!(
                    (first..=last).contains(&change.revision) && change.by.is_some(),
                    "{change:?}"
                );
            }
        }
    }

    fn check(&self, bench: &Bench, is_collected: bool) {
        let (current, oldest) = (bench.machine.revision(), bench.machine.compacted().max(1));
        let time = |revision| {
            self.revisions.range(..=revision).next_back().map_or(0, |(_, (_, time, _))| *time)
        };

        for range in [KeyRange::all(), KeyRange::span(key(1), key(3)), KeyRange::key(key(0))] {
            let request = HistoryRequest::new(range);
            self.check_history(bench, request.clone().limit(3));
            self.check_history(bench, request.clone().by("u1").limit(1));
            self.check_history(bench, request.since(from_millis(time(current) - 25)));
        }

        for from in [oldest, (oldest + current) / 2] {
            self.check_diff(bench, [Moment::Revision(from), Moment::Now], (from, current), true);
            self.check_diff(bench, [Moment::Now, Moment::Revision(from)], (current, from), true);
            let last = (from..=current).rev().find(|later| time(*later) == time(from)).unwrap();
            self.check_diff(
                bench,
                [Moment::Time { at: from_millis(time(from)) }, Moment::Now],
                (last, current),
                true,
            );
        }

        let points = bench.view(read::points).unwrap();
        for (one, other) in points.iter().zip(points.iter().cycle().skip(1)) {
            let [start, end] = [one, other].map(|point| Moment::Point(point.name.clone()));
            self.check_diff(
                bench,
                [start.clone(), Moment::Now],
                (one.revision, current),
                is_collected,
            );
            if one.revision < current {
                let later = oldest.max(one.revision + 1).midpoint(current);
                let moments = [start.clone(), Moment::Revision(later)];
                self.check_diff(bench, moments, (one.revision, later), is_collected);
            }
            self.check_diff(bench, [start, end], (one.revision, other.revision), is_collected);
        }

        if is_collected {
            // One record for each key and period, and those of the segments.
            let records = bench.records(Table::Changed);
            assert!(records <= 4 * (3 * points.len() + points.len().min(1)), "{records} records");
        }
    }
}

fn command(action: &Action, revision: Revision) -> Command {
    let point = |number: &u8| format!("p{number}");
    match action {
        // The last value is stored separately.
        Action::Put(number, 3) => put(&format!("k{number}"), &long('3')),
        Action::Put(number, value) => put(&format!("k{number}"), &value.to_string()),
        Action::Delete(first, many) => delete(KeyRange::span(key(*first), key(first + many))),
        Action::Undo(back, until, only) => {
            let range = only.map_or(KeyRange::all(), |only| KeyRange::key(key(only)));
            Command::undo(
                UndoRequest::new(revision + 1 - back)
                    .overwrite_until(revision + 1 - back + until)
                    .range(range),
            )
        }
        Action::Compact(back) => Command::Compact { revision: revision - back },
        Action::Point(number) => points::create(&point(number), None, 1),
        Action::RemovePoint(number) => Command::Point(PointChange::Remove { name: point(number) }),
        Action::Rollback(number) => points::rollback(&point(number), None, 1),
    }
}

/// Applies each entry, collects the garbage if its flag is set, and compares with the model.
fn run(entries: &[(Vec<(Action, u8)>, bool)]) {
    let Bench { machine, term, .. } = Bench::new();
    let (mut bench, mut model) =
        (Bench::with_machine(machine.with_steps(2), term), Model::default());
    model.states.insert(1, Values::new());

    for (actions, collects) in entries {
        let (mut now, mut compacted) = (bench.machine.revision(), bench.machine.compacted());
        let mut commands: Vec<_> = actions
            .iter()
            .map(|(action, user)| (command(action, now), format!("u{user}")))
            .collect();
        if let Some(alone) = commands.iter().position(|(command, _)| command.must_apply_alone()) {
            commands = vec![commands.swap_remove(alone)];
        }

        let as_user = |(command, user): &(Command, String)| {
            annotated(Annotation { user: user.clone(), ..Annotation::default() }, command.clone())
        };
        let outcomes = apply(&mut bench, commands.iter().map(as_user)).outcomes;
        let time = 10 * bench.machine.applied().index as i64;

        for ((command, user), outcome) in commands.into_iter().zip(outcomes) {
            let mut state = model.states[&now].clone();
            let mut keys = Vec::new();

            match (&command, &outcome.result) {
                (Command::Put(put), _) => {
                    state.insert(put.key.clone(), put.value.clone());
                    keys.push(put.key.clone());
                }
                (Command::Delete(delete), _) => state.retain(|key, _| !delete.range.contains(key)),
                (Command::Compact { revision }, Ok(_)) => compacted = *revision,
                (_, Ok(CommandResponse::Point(PointChangeResponse::RolledBack(done)))) => {
                    while now + 1 < done.revision {
                        now += 1;
                        model.states.insert(now, state.clone());
                    }
                    state = model.states[&done.to].clone();
                }
                (Command::Undo { request, .. }, result) => {
                    let expected = model.undo(request, compacted, now);
                    assert_eq!(
                        result.is_ok(),
                        expected.is_some(),
                        "{request:?} returned {result:?}"
                    );
                    state = expected.unwrap_or(state);
                }
                _ => {}
            }
            if keys.is_empty() {
                keys.extend((0..4).map(key).filter(|key| state.get(key) != model.value(key, now)));
            }
            if !keys.is_empty() {
                now += 1;
                model.states.insert(now, state);
                model.revisions.insert(now, (user, time, keys));
            }
            assert_eq!(outcome.revision, now, "{command:?}");
        }

        if *collects {
            bench.collect_all();
        }

        model.check(&bench, *collects);
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(128))]
    #[test]
    fn history_differences_and_undo_match_the_model(entries in entries()) {
        run(&entries);
    }
}
