//! Tests of the state machine: a simple reference model, and the special cases of etcd.

mod alarms;
mod archive;
mod cluster_versions;
mod costs;
mod disk_space;
mod epoch;
mod etcd_semantics;
mod import;
mod key_history;
mod large_deletes;
mod limits;
mod model;
mod nodes;
mod online_rollback;
mod points;
mod points_rules;
mod purge;
mod quota;
mod random;
mod ranges;
mod restore;
mod retention;
mod rotation;
mod sealing;
mod state_classes;
mod tokens;
mod trust;
mod users;

use bytes::Bytes;
use proptest::strategy::Strategy;
use proptest::test_runner::{Config, TestCaseError, TestRng, TestRunner};
use raft_kv_types::codec::Wire;
use raft_kv_types::error::{Rejection, StorageFailure};
use raft_kv_types::time::{
    from_seconds, from_seconds_or_max as until, to_seconds, to_seconds_or_max,
};
use raft_kv_types::*;

use super::*;
use crate::bench::*;
use crate::members::{cluster_version, upgrade};
use crate::tables::format;

/// A value that is large enough to be stored separately.
pub fn long(digit: char) -> String {
    format!("{digit}{:0>1$}", 1, format::MAX_INLINE_BYTES)
}

fn member(id: NodeId, name: &str) -> MemberRecord {
    MemberRecord { id, name: name.into(), addr: format!("{name}:1"), ..MemberRecord::default() }
}

fn txn(success: Vec<TxnOp>) -> Command {
    Command::Txn(Txn::new().then(success))
}

impl Bench {
    /// A member with this state, whose clients do not send the commands.
    fn open(store: MemoryStore) -> Self {
        Self::with_machine(StateMachine::open(store).unwrap().unwrap(), 1)
    }

    fn trust(&mut self, change: TrustChange) -> Result<CommandResponse, Rejection> {
        self.ask(Command::Trust(change))
    }

    fn configure(&mut self, change: ConfChange, after: ConfState) {
        self.payload(CommittedPayload::Config { change, request: None, after });
    }

    fn standing(&self, id: u64) -> NodeStanding {
        self.view(|view| read::standing(view, NodeId(id))).unwrap()
    }

    fn node(&self, id: u64) -> Option<CertifiedNode> {
        self.view(|view| read::node(view, NodeId(id))).unwrap()
    }

    /// The number of all records in a table, including internal ones.
    fn records(&self, table: Table) -> usize {
        self.view(|view| view.scan(table, b"", None).count())
    }
}

type Verdict = Result<(), TestCaseError>;

fn same<T: PartialEq + std::fmt::Debug>(what: &str, machine: T, model: T) -> Verdict {
    if machine == model {
        return Ok(());
    }
    Err(TestCaseError::fail(format!("{what}: the machine has {machine:?}, the model {model:?}")))
}

/// Runs the same `cases` test cases each time. A failing case is reduced in up to
/// `max_shrink_iters` attempts.
fn run_cases<S: Strategy>(
    cases: u32,
    max_shrink_iters: u32,
    inputs: &S,
    check: impl Fn(S::Value) -> Verdict,
) -> Result<(), String> {
    let config = Config { cases, failure_persistence: None, max_shrink_iters, ..Config::default() };
    let rng = TestRng::deterministic_rng(config.rng_algorithm);
    TestRunner::new_with_rng(config, rng).run(inputs, check).map_err(|error| error.to_string())
}
