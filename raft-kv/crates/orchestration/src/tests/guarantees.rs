//! Tests of specific guarantees: costs, fences, ids, pages, limits and invalid stored values.

use bytes::Bytes;
use proptest::prelude::*;
use raft_kv_store::Command;
use raft_kv_store::bench::VOTER;
use raft_kv_types::error::{Error, Rejection};
use raft_kv_types::{AlarmKind, AlarmRequest, KeyValue, NodeId};

use super::invariants::read_state;
use super::{Orch, key, labels, object, orchestrator, status, task};
use crate::limits::{MAX_LABELS, MAX_REFS, MAX_SPEC_BYTES, MAX_STATUS_TEXT_BYTES, TASK_ID_LEN};
use crate::records::layout;
use crate::records::stored::{node_of, object_of, task_of};
use crate::test_support::{TestStore, run};
use crate::types::{Availability, Object, Task, TaskState, WorkerState};
use crate::{Change, Changed, Fence, ObjectBy, Page, Reported, TaskBy};

fn calls<T>(world: &TestStore, call: impl Future<Output = T>) -> (T, (usize, usize)) {
    world.take_calls();
    let result = run(call);
    (result, world.take_calls())
}

#[test]
fn a_report_costs_one_read_and_one_transaction() {
    let (world, orch) = orchestrator();
    for id in 0..32 {
        run(orch.create_task(task(&format!("t{id:02}"), "web", id, Some(5)))).unwrap();
    }
    let reports: Vec<_> =
        (0..32).map(|id| (format!("t{id:02}"), status(TaskState::Running))).collect();
    let before = world.revision();
    let (responses, cost) = calls(&world, orch.report(NodeId(5), reports.clone()));
    assert_eq!(responses.unwrap(), vec![Reported::Committed; 32]);
    assert_eq!(cost, (1, 1));
    let changes = world.bench().history(before + 1).unwrap();
    assert_eq!(changes.len(), 1);
    assert_eq!(changes[0].events.len(), 32);
    let (responses, cost) = calls(&world, orch.report(NodeId(5), reports));
    assert_eq!(responses.unwrap(), vec![Reported::Committed; 32]);
    assert_eq!(cost, (1, 0));
}

#[test]
fn an_assignment_costs_one_read_and_one_transaction() {
    let (world, orch) = orchestrator();
    run(orch.create_task(task("t", "web", 1, None))).unwrap();
    let (made, cost) = calls(&world, orch.assign("t", NodeId(5)));
    let created = made.unwrap();
    assert_eq!(cost, (1, 1));
    assert_eq!(created.status.state, TaskState::Assigned);
    assert_eq!(created.version, world.revision());
    assert_eq!(run(orch.task("t")).unwrap().unwrap(), created);
    let (again, cost) = calls(&world, orch.assign("t", NodeId(5)));
    assert_eq!(again.unwrap(), created);
    assert_eq!(cost, (1, 0));
}

#[test]
fn a_full_cluster_changes_its_tasks_but_creates_none() {
    let (world, orch) = orchestrator();
    let labeled = Task { labels: labels(&[("tier", "front")]), ..task("t", "web", 1, None) };
    run(orch.create_task(labeled)).unwrap();
    world.ask(Command::Quota { bytes: Some(1) });
    world.ask(Command::Alarm(AlarmRequest::Activate(VOTER, AlarmKind::NoSpace)));
    run(orch.assign("t", NodeId(5))).unwrap();
    let report = vec![("t".to_owned(), status(TaskState::Running))];
    assert_eq!(run(orch.report(NodeId(5), report)).unwrap(), [Reported::Committed]);
    run(orch.set_desired("t", TaskState::Shutdown)).unwrap();
    run(orch.set_task_status("t", status(TaskState::Orphaned))).unwrap();
    let full = Error::from(Rejection::AlarmActive { kind: AlarmKind::NoSpace });
    assert_eq!(run(orch.create_task(task("new", "web", 2, None))).unwrap_err(), full);
}

#[test]
fn generated_ids_are_unique() {
    let (_, orch) = orchestrator();
    let one = run(orch.create_task(task("", "web", 1, None))).unwrap().id;
    let two = run(orch.create_task(task("", "web", 1, None))).unwrap().id;
    assert_ne!(one, two);
    for id in [one, two] {
        assert_eq!(id.len(), TASK_ID_LEN);
        assert!(id.bytes().all(|byte| byte.is_ascii_lowercase() || byte.is_ascii_digit()), "{id}");
    }
}

#[test]
fn former_leaders_are_rejected() {
    let (world, orch) = orchestrator();
    run(orch.describe_worker(NodeId(1), "n".into(), Bytes::new())).unwrap();
    let old = run(Fence::acquire(&world, "test", 3)).unwrap();
    assert_eq!(run(Fence::acquire(&world, "test", 3)).unwrap(), old);

    let stale = orch.fenced(old);
    run(stale.create(object("a", "a"))).unwrap();

    let new = run(Fence::acquire(&world, "test", 4)).unwrap();
    let fenced = Error::Rejected(Rejection::Fenced { term: 3, held: 4 });
    assert_eq!(run(Fence::acquire(&world, "test", 3)), Err(fenced.clone()));

    let before = world.revision();
    assert_eq!(run(stale.create(object("b", "b"))).unwrap_err(), fenced);
    assert_eq!(run(stale.create_task(task("t", "a", 1, None))).unwrap_err(), fenced);
    assert_eq!(run(stale.set_status(&key("service", "a"), "x".into())).unwrap_err(), fenced);
    assert_eq!(run(stale.set_worker_state(NodeId(1), WorkerState::Down)).unwrap_err(), fenced);
    assert_eq!(world.revision(), before);

    // Another election has a fence of its own, and so has the store.
    run(Fence::acquire(&world, "other", 500)).unwrap();
    run(crate::acquire_store_fence(&world, 1, orch.now())).unwrap();
    run(orch.fenced(new).create(object("b", "b"))).unwrap();
}

#[test]
fn all_pages_of_a_listing_show_one_revision() {
    let (world, orch) = orchestrator();
    for id in ["a", "b", "c", "d", "e"] {
        run(orch.create_task(task(id, "web", 1, None))).unwrap();
    }

    let first = run(orch.tasks(TaskBy::Service("web".into()), Page::first(2))).unwrap();
    run(orch.delete_task("c")).unwrap();
    run(orch.set_desired("d", TaskState::Shutdown)).unwrap();
    run(orch.create_task(task("f", "web", 1, None))).unwrap();

    let rest = Page { after: first.next.clone(), limit: 9 };
    let rest = run(orch.tasks(TaskBy::Service("web".into()), rest)).unwrap();
    let ids: Vec<&str> = rest.items.iter().map(|task| task.id.as_str()).collect();
    assert_eq!(ids, vec!["c", "d", "e"]);
    assert_eq!(rest.revision, first.revision);
    assert_eq!(rest.next, None);
    assert_eq!(rest.items[1].desired, TaskState::Running);
    assert!(world.revision() > first.revision);

    let other = run(orch.tasks(TaskBy::All, Page { after: first.next.clone(), limit: 9 }));
    assert!(matches!(other, Err(Error::Rejected(Rejection::Invalid { .. }))), "{other:?}");

    world.compact();
    let late = run(orch.tasks(TaskBy::Service("web".into()), Page { after: first.next, limit: 9 }));
    assert!(matches!(late, Err(Error::Rejected(Rejection::Compacted { .. }))), "{late:?}");

    let none = run(orch.tasks(TaskBy::All, Page::first(0)));
    assert!(matches!(none, Err(Error::Rejected(Rejection::Invalid { .. }))), "{none:?}");
}

#[test]
fn lists_can_show_an_earlier_revision() {
    let (world, orch) = orchestrator();
    let created = run(orch.create(object("a", "old"))).unwrap();
    let before = world.revision();
    run(orch.delete(&created.key, created.version)).unwrap();
    run(orch.create(object("b", "new"))).unwrap();
    let listed = run(orch.objects("service", ObjectBy::All, Page::at(before))).unwrap();
    let names: Vec<&str> = listed.items.iter().map(|object| object.name.as_str()).collect();
    assert_eq!(names, vec!["old"]);
    assert_eq!(listed.revision, before);
    assert_eq!(listed.next, None);
}

#[test]
fn a_batch_is_atomic_and_ordered() {
    let (world, orch) = orchestrator();
    let created = run(orch.create(object("a", "old"))).unwrap();
    let before = world.revision();

    let b = Object { refs: vec![key("service", "a")], ..object("b", "old") };
    let (revision, changed) = run(orch.batch(vec![
        Change::Update(Object { name: "new".into(), ..created.clone() }),
        Change::Create(b),
        Change::CreateTask(task("t", "b", 1, None), None),
        Change::Assign { id: "t".into(), node: NodeId(9) },
    ]))
    .unwrap();
    assert_eq!(revision, before + 1);
    let Changed::Object(object) = &changed[0] else { panic!("{changed:?}") };
    assert_eq!(object.name.as_str(), "new");
    assert_eq!(object.version, revision);
    assert_eq!(run(orch.object(&created.key)).unwrap().as_ref(), Some(object));
    let Changed::Task(task) = &changed[3] else { panic!("{changed:?}") };
    assert_eq!(run(orch.task("t")).unwrap().as_ref(), Some(task));
    read_state(&world).unwrap();

    let failing =
        vec![Change::DeleteTask("t".into()), Change::Delete(key("service", "a"), object.version)];
    assert!(matches!(run(orch.batch(failing)), Err(Error::Rejected(Rejection::InUse { .. }))));
    assert_eq!(world.revision(), revision);

    let b = run(orch.object(&key("service", "b"))).unwrap().unwrap();
    let both =
        vec![Change::Delete(b.key, b.version), Change::Delete(key("service", "a"), object.version)];
    run(orch.batch(both)).unwrap();
    assert!(run(orch.objects("service", ObjectBy::All, Page::all())).unwrap().items.is_empty());
    read_state(&world).unwrap();
}

#[test]
fn limits_are_inclusive() {
    let (world, orch) = orchestrator();
    let refs: Vec<_> = (0..MAX_REFS).map(|at| key("service", &format!("{at}"))).collect();
    for to in &refs {
        run(orch.create(object(&to.id, &to.id))).unwrap();
    }
    let many = |value: char| -> Vec<(String, String)> {
        (0..MAX_LABELS).map(|at| (format!("{at:/>128}"), value.to_string().repeat(512))).collect()
    };
    let largest = Object {
        labels: many('/'),
        refs: refs.clone(),
        spec: Bytes::from(vec![0; MAX_SPEC_BYTES]),
        ..object(&"/".repeat(256), &"%".repeat(256))
    };
    let created = run(orch.create(largest.clone())).unwrap();
    let created = run(orch.update(Object { labels: many('='), ..created })).unwrap();
    read_state(&world).unwrap();
    run(orch.delete(&created.key, created.version)).unwrap();
    read_state(&world).unwrap();
    let refused =
        |object: Object| assert!(matches!(run(orch.create(object)), Err(Error::Rejected(_))));
    refused(Object { labels: [many('x'), labels(&[("y", "")])].concat(), ..largest.clone() });
    refused(Object { labels: labels(&[("y", "1"), ("y", "2")]), ..largest.clone() });
    refused(Object { refs: [refs, vec![key("service", "more")]].concat(), ..largest.clone() });
    refused(Object { spec: Bytes::from(vec![0; MAX_SPEC_BYTES + 1]), ..largest.clone() });
    refused(object("", "name"));
    refused(object("id", ""));
    refused(object(&"x".repeat(257), "name"));

    let tasks = |count: u64| -> Vec<Change> {
        (0..count).map(|slot| Change::CreateTask(task("", "web", slot, None), None)).collect()
    };
    run(orch.batch(tasks(97))).unwrap();
    read_state(&world).unwrap();
    let large = run(orch.batch(tasks(800)));
    assert!(matches!(large, Err(Error::Rejected(Rejection::BatchTooLarge { .. }))), "{large:?}");

    let mut long = status(TaskState::Running);
    long.message = "x".repeat(MAX_STATUS_TEXT_BYTES + 1);
    let report = run(orch.report(NodeId(5), vec![("t".into(), long)]));
    assert_eq!(report, Ok(vec![Reported::NotAssigned]), "a long text is no error");
    let strange: Vec<_> = ["", "\0", "/", &"x".repeat(70_000)]
        .map(|id| (id.to_owned(), status(TaskState::Running)))
        .into();
    assert_eq!(run(orch.report(NodeId(5), strange)).unwrap(), [Reported::NotAssigned; 4]);
}

#[test]
fn nodes_and_managers_change_different_fields_of_a_record() {
    let (_, orch) = orchestrator();
    let id = NodeId(5);
    let made = run(orch.describe_worker(id, "w5".into(), "linux".into())).unwrap();
    assert_eq!(made.state, WorkerState::Unknown);
    assert_eq!(made.availability, Availability::Active);

    let drained = crate::Worker {
        availability: Availability::Drain,
        labels: labels(&[("disk", "ssd")]),
        name: "not by managers".into(),
        ..made.clone()
    };
    let drained = run(orch.update_worker(drained)).unwrap();
    assert_eq!(drained.name.as_str(), "w5");
    assert_eq!(drained.availability, Availability::Drain);
    assert!(matches!(
        run(orch.update_worker(made)),
        Err(Error::Rejected(Rejection::VersionConflict { .. }))
    ));

    let ready = run(orch.set_worker_state(id, WorkerState::Ready)).unwrap();
    assert_eq!(run(orch.set_worker_state(id, WorkerState::Ready)).unwrap(), ready);
    assert_eq!(run(orch.workers(Page::all())).unwrap().items, [ready]);

    run(orch.create_task(task("t", "web", 1, Some(5)))).unwrap();
    assert!(matches!(run(orch.delete_worker(id)), Err(Error::Rejected(Rejection::InUse { .. }))));

    run(orch.report(id, vec![("t".into(), status(TaskState::Failed))])).unwrap();
    run(orch.delete_worker(id)).unwrap();
    assert_eq!(run(orch.worker(id)).unwrap(), None);
    assert!(matches!(
        run(orch.delete_worker(id)),
        Err(Error::Rejected(Rejection::ObjectNotFound { .. }))
    ));
}

fn bulk(orch: &Orch, count: u64) {
    for slot in 0..count {
        let id = format!("t{slot:03}");
        run(orch.create_task(task(&id, "web", 0, Some(5)))).unwrap();
        run(orch.report(NodeId(5), vec![(id, status(TaskState::Complete))])).unwrap();
    }
}

#[test]
fn trimming_removes_only_old_ended_tasks() {
    let (world, orch) = orchestrator();
    bulk(&orch, 20);
    run(orch.create_task(task("runs", "web", 0, Some(5)))).unwrap();
    assert_eq!(run(orch.trim("web", 0, 5)).unwrap(), 15);
    let left = run(orch.tasks(TaskBy::Slot("web".into(), 0), Page::all())).unwrap().items;
    let ids: Vec<&str> = left.iter().map(|task| task.id.as_str()).collect();
    assert_eq!(ids, ["runs", "t015", "t016", "t017", "t018", "t019"]);
    assert_eq!(run(orch.trim("web", 0, 5)).unwrap(), 0);
    read_state(&world).unwrap();
}

proptest! {
    #[test]
    fn keys_are_unique_and_can_be_decoded(
        one in prop::collection::vec(".{0,4}", 1..4),
        two in prop::collection::vec("[a/%=]{0,3}", 1..4),
    ) {
        let made = |parts: &[String]| layout::key(raft_kv_types::KeyFamily::Task, &parts.iter().map(String::as_str).collect::<Vec<_>>());
        for parts in [&one, &two] {
            prop_assert_eq!(layout::parts(&made(parts)), Some([&["t".to_owned()], &parts[..]].concat()));
        }
        prop_assert_eq!(made(&one) == made(&two), one == two);
    }

    #[test]
    fn invalid_stored_values_are_rejected_without_a_panic(
        key in prop::collection::vec(any::<u8>(), 0..20),
        value in prop::collection::vec(any::<u8>(), 0..80),
    ) {
        let _ = layout::parts(&[b"_rk/".as_slice(), &key].concat());
        let kv = KeyValue { key: key.into(), value: value.clone().into(), ..Default::default() };
        let _ = (object_of(&kv, None).is_ok(), task_of(&kv, Some(&kv)).is_ok(), node_of(&kv).is_ok());
        let (_, orch) = orchestrator();
        let listed = run(orch.tasks(TaskBy::All, Page { after: Some(value.into()), limit: 1 }));
        prop_assert!(matches!(listed, Err(Error::Rejected(_))));
    }
}
