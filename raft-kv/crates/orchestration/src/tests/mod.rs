//! The typed layer on the real state machine. Random interleaved calls are compared with a simple
//! model, and individual tests check specific guarantees.

mod claims;
mod counts;
mod guarantees;
mod indexes;
mod invariants;
mod random_calls;
mod transactions;

use crate::test_support::{CountingClock, TestStore};
use raft_kv_types::NodeId;
use raft_kv_types::time::from_millis;

use crate::types::{Object, ObjectKey, Task, TaskState, TaskStatus};
use crate::{Index, Kind, Orchestrator, types};

/// A typed object.
#[derive(Clone, PartialEq, Debug, Default, serde::Serialize, serde::Deserialize)]
pub struct Service {
    team: String,
    ports: Vec<u16>,
}

impl Kind for Service {
    const NAME: &str = "service";
    const INDEXES: &[Index] = &[Index::new("team", "/team"), Index::unique("port", "/ports")];
}

type Orch = Orchestrator<TestStore, CountingClock>;

fn orchestrator() -> (TestStore, Orch) {
    let world = TestStore::yielding();
    (world.clone(), Orchestrator::new(world, CountingClock::default()))
}

fn key(kind: &str, id: &str) -> ObjectKey {
    ObjectKey { kind: kind.into(), id: id.into() }
}

fn object(id: &str, name: &str) -> Object {
    Object::new(key("service", id), name, "spec")
}

fn status(state: TaskState) -> TaskStatus {
    TaskStatus::new(state, from_millis(1))
}

fn task(id: &str, service: &str, slot: u64, node: Option<u64>) -> Task {
    Task {
        id: id.into(),
        node: node.map(NodeId),
        status: status(if node.is_some() { TaskState::Assigned } else { TaskState::New }),
        ..Task::new(service, slot, "run")
    }
}

fn labels(pairs: &[(&str, &str)]) -> types::Labels {
    pairs.iter().map(|(name, value)| ((*name).to_owned(), (*value).to_owned())).collect()
}
