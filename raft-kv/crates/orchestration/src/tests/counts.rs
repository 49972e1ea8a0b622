//! The numbers that operators see.

use raft_kv_types::NodeId;

use super::{Orch, key, orchestrator, status, task};
use crate::TaskState::{Complete, Failed, Running};
use crate::test_support::run;
use crate::{Index, Object, Replicas, SlotFailures, TaskState, WorkerState};

/// Creates a task, for which its worker then reports `state`.
fn add_task(orch: &Orch, service: &str, slot: u64, node: u64, state: TaskState) -> String {
    let id = run(orch.create_task(task("", service, slot, Some(node)))).unwrap().id;
    let status = status(state).error(format!("task {id}"));
    run(orch.report(NodeId(node), vec![(id.clone(), status)])).unwrap();
    id
}

fn add_service(orch: &Orch, id: &str, replicas: u64) -> Object {
    let spec = format!(r#"{{"replicas": {replicas}}}"#);
    run(orch.create(Object::new(key("service", id), id, spec))).unwrap()
}

#[test]
fn a_slot_is_missing_unless_its_task_runs_on_a_ready_worker_or_is_complete() {
    let (_, orch) = orchestrator();
    for (node, state) in [(1, WorkerState::Ready), (2, WorkerState::Down)] {
        run(orch.describe_worker(NodeId(node), "w".into(), "".into())).unwrap();
        run(orch.set_worker_state(NodeId(node), state)).unwrap();
    }
    run(orch.add_indexes("service", &[Index::replicas("/replicas")])).unwrap();
    for (id, replicas) in [("empty", 3), ("job", 2), ("web", 3)] {
        add_service(&orch, id, replicas);
    }
    for (service, slot, node, state) in [
        ("job", 1, 1, Failed),
        ("job", 1, 1, Complete),
        ("job", 2, 1, Running),
        ("web", 1, 1, Running),
        ("web", 1, 1, Running),
        ("web", 2, 2, Running),
        ("without a number", 1, 1, Running),
        ("without a number", 65, 1, Failed),
    ] {
        add_task(&orch, service, slot, node, state);
    }

    let counts = run(orch.counts()).unwrap();
    let replicas = counts.services.values().map(|Replicas { running, wanted }| (*running, *wanted));
    assert_eq!(Vec::from_iter(replicas), [(0, 3), (1, 1), (1, 3), (1, 2)]);
    assert_eq!(counts.missing_tasks(), 6);
    assert_eq!(counts.tasks[&Running], 5);
}

#[test]
fn failures_outlast_their_tasks_but_not_their_service() {
    let (_, orch) = orchestrator();
    let service = add_service(&orch, "web", 1);
    let ids = [Failed, Complete, Failed].map(|state| add_task(&orch, "web", 1, 1, state));
    for id in ids.iter() {
        run(orch.delete_task(id)).unwrap();
    }
    let remaining = || {
        run(orch.forget_failures(&run(orch.counts()).unwrap())).unwrap();
        Vec::from_iter(run(orch.deleted_failures()).unwrap())
    };

    let failures = SlotFailures { count: 2, last_error: format!("task {}", ids[2]) };
    assert_eq!(remaining(), [(("web".into(), 1), failures)]);
    run(orch.delete(&service.key, service.version)).unwrap();
    assert_eq!(remaining(), []);
}
