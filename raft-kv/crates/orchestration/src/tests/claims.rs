//! What becomes of the records of a restored cluster when workers name their tasks.

use bytes::Bytes;
use raft_kv_store::Command;
use raft_kv_types::codec::Wire;
use raft_kv_types::error::{Error, NotDone};
use raft_kv_types::{NodeId, Revision, Txn, TxnOp};

use super::{Orch, key, orchestrator, status, task};
use crate::TaskState::{Complete, Running};
use crate::leadership::fence::{Fence, RestoreRecord};
use crate::limits::{CLAIM_PERIOD, MAX_CLAIMS};
use crate::records::layout;
use crate::store::KeyValueStore;
use crate::test_support::run;
use crate::{Change, Claim, Page, Task, TaskBy, TaskState, WorkerState, spec_digest};

/// A cluster whose backup had the workers 1 to 3, and in slot `n` the task `old<n>` on worker 1.
struct Restored {
    orch: Orch,
    revision: Revision,
}

impl Restored {
    fn with_slots(slots: u64) -> Self {
        let (world, orch) = orchestrator();
        for node in (1..=3).map(NodeId) {
            run(orch.describe_worker(node, "w".into(), "".into())).unwrap();
            run(orch.set_worker_state(node, WorkerState::Ready)).unwrap();
        }
        for slot in 1..=slots {
            let id = format!("old{slot}");
            run(orch.create_task(task(&id, "web", slot, Some(1)))).unwrap();
            run(orch.report(NodeId(1), vec![(id, status(Running))])).unwrap();
        }

        run(orch.describe_worker(NodeId(9), "a revision for the restore".into(), "".into()))
            .unwrap();
        Self { revision: world.revision(), orch }
    }

    /// Each claim has an ID, a slot, a spec and a state.
    fn claim(&self, node: u64, claims: &[(&str, u64, &str, TaskState)]) {
        let claims = claims.iter().map(|(id, slot, spec, state)| Claim {
            id: (*id).into(),
            created: None,
            service: "web".into(),
            slot: *slot,
            spec_digest: spec_digest(spec.as_bytes()),
            state: *state,
        });
        run(self.orch.accept_claims(NodeId(node), self.revision, claims.collect())).unwrap();
    }

    /// Acts as a manager that runs the spec `run` with a secret, but not on worker 3.
    fn resolve(&self) {
        let cache = run(self.orch.cache()).unwrap();
        let changes =
            cache.state().resolve_claims(&cache.state().tasks_of("web"), |slot, worker| {
                let task = Task::new("web", slot, "run").refs(vec![key("secret", "s")]);
                (worker.id != NodeId(3)).then_some(task)
            });
        run(self.orch.batch(changes)).unwrap();
    }

    fn tasks(&self) -> Vec<String> {
        let describe = |task: Task| {
            let claimed = if task.is_claimed() { " claimed" } else { "" };
            let secret = if task.refs.is_empty() { "" } else { " with secret" };
            let node = task.node.unwrap().0;
            format!("{} on {node} {}{claimed}{secret}", task.id, task.status.state.as_str())
        };
        let all = run(self.orch.tasks(TaskBy::Service("web".into()), Page::all())).unwrap();
        all.items.into_iter().map(describe).collect()
    }
}

#[test]
fn records_follow_what_their_worker_has() {
    let cluster = Restored::with_slots(3);
    run(cluster.orch.create_task(task("later", "web", 5, Some(1)))).unwrap();
    assert!(!run(cluster.orch.has_claimed(NodeId(1), cluster.revision)).unwrap());

    let named =
        [("old1", 1, "run", Running), ("old2", 2, "run", Complete), ("new", 4, "", Running)];
    cluster.claim(1, &named);
    let expected = [
        "old1 on 1 running",
        "old2 on 1 complete",
        "old3 on 1 orphaned",
        "new on 1 running claimed",
        "later on 1 assigned",
    ];
    assert_eq!(cluster.tasks(), expected);
    assert!(run(cluster.orch.has_claimed(NodeId(1), cluster.revision)).unwrap());
}

#[test]
fn only_a_matching_claim_on_a_fitting_worker_is_adopted() {
    let cluster = Restored::with_slots(0);
    cluster.claim(2, &[("same", 1, "run", Running), ("other", 2, "run:2", Running)]);
    cluster.claim(3, &[("unfit", 3, "run", Running)]);

    let expected = [
        "same on 2 running with secret",
        "other on 2 running claimed",
        "unfit on 3 running claimed",
    ];
    for _ in 0..2 {
        cluster.resolve();
        assert_eq!(cluster.tasks(), expected);
    }

    let wrong_spec = Change::Adopt(Task::new("web", 2, "run").id("other"));
    run(cluster.orch.batch(vec![wrong_spec])).unwrap_err();
}

#[test]
fn tasks_that_share_a_slot_are_all_adopted() {
    let cluster = Restored::with_slots(1);
    cluster.claim(1, &[("old1", 1, "run", Running), ("a", 1, "run", Running)]);
    cluster.claim(2, &[("b", 1, "run", Running)]);

    cluster.resolve();
    let expected =
        ["a on 1 running with secret", "b on 2 running with secret", "old1 on 1 running"];
    assert_eq!(cluster.tasks(), expected);
}

#[test]
fn a_claim_replaces_the_record_of_an_earlier_task_with_the_same_id() {
    let cluster = Restored::with_slots(1);
    let earlier = run(cluster.orch.task("old1")).unwrap().unwrap();
    let created = earlier.created + std::time::Duration::from_secs(60);
    let claim = Claim {
        id: earlier.id,
        created: Some(created),
        service: "web".into(),
        slot: 1,
        spec_digest: spec_digest(b"run:2"),
        state: Running,
    };

    run(cluster.orch.accept_claims(NodeId(1), cluster.revision, vec![claim])).unwrap();
    assert_eq!(cluster.tasks(), ["old1 on 1 running claimed"]);
    assert_eq!(run(cluster.orch.task("old1")).unwrap().unwrap().created, created);
}

#[test]
fn a_fence_that_is_not_in_the_backup_waits_for_the_workers_too() {
    let (world, orch) = orchestrator();
    let put =
        |key, value| run(orch.store().txn(Txn::new().then([TxnOp::put(key, value)]))).unwrap();
    let open_session = || put(layout::alive(NodeId(1)), Bytes::new());
    let acquire = |name| run(Fence::acquire(orch.store(), name, 1));

    open_session();
    acquire("before").expect("nobody waits without a restore");

    let record = RestoreRecord { revision: world.revision() + 1, noticed: orch.now() };
    put(layout::last_restore(), record.to_bytes());
    let too_early = acquire("after");
    assert!(matches!(too_early, Err(Error::NotDone(NotDone::Unreachable(_)))), "{too_early:?}");

    open_session();
    acquire("after").unwrap();
}

#[test]
fn long_after_a_restore_a_worker_can_only_report_its_own_tasks() {
    let cluster = Restored::with_slots(2);
    let noticed = cluster.orch.now() - CLAIM_PERIOD;
    let record = RestoreRecord { revision: cluster.revision, noticed };
    let put = TxnOp::put(layout::last_restore(), record.to_bytes());
    run(cluster.orch.store().txn(Txn::new().then([put]))).unwrap();

    cluster.claim(2, &[("old2", 2, "run", Running), ("new", 3, "run", Running)]);
    cluster.claim(1, &[("old1", 1, "run", Complete), ("old2", 2, "run", Running)]);
    assert_eq!(cluster.tasks(), ["old1 on 1 complete", "old2 on 1 running"]);
}

#[test]
fn a_worker_that_has_enrolled_again_gets_back_only_unconfirmed_tasks_that_it_knows() {
    let cluster = Restored::with_slots(2);
    cluster.claim(2, &[("old1", 1, "run", Running), ("old2", 2, "a guess", Running)]);
    assert_eq!(cluster.tasks(), ["old1 on 2 running claimed", "old2 on 1 running"]);

    cluster.claim(1, &[("old1", 1, "run", Running), ("old2", 2, "run", Running)]);
    cluster.claim(3, &[("old2", 2, "run", Running)]);
    assert_eq!(cluster.tasks(), ["old1 on 2 running claimed", "old2 on 1 running"]);
}

#[test]
fn a_task_that_was_still_claimed_at_the_backup_follows_its_worker_too() {
    let mut cluster = Restored::with_slots(0);
    cluster.claim(1, &[("new", 1, "run", Running)]);

    cluster.revision += 1000;
    cluster.claim(2, &[("new", 1, "run", Running)]);
    assert_eq!(cluster.tasks(), ["new on 2 running claimed"]);
}

#[test]
fn repeated_attempts_store_no_more_claims_than_one() {
    let cluster = Restored::with_slots(0);
    let ids = Vec::from_iter((0..MAX_CLAIMS + 10).map(|number| number.to_string()));
    for ids in ids.chunks(MAX_CLAIMS / 2 + 5) {
        cluster.claim(2, &Vec::from_iter(ids.iter().map(|id| (id.as_str(), 1, "", Running))));
    }
    assert_eq!(cluster.tasks().len(), MAX_CLAIMS);
}

#[test]
fn a_full_cluster_accepts_claims() {
    let cluster = Restored::with_slots(0);
    cluster.orch.store().ask(Command::Quota { bytes: Some(1) });

    cluster.claim(1, &[("new", 1, "run", Running)]);
    assert_eq!(cluster.tasks(), ["new on 1 running claimed"]);
}
