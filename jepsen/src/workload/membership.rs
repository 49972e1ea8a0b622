//! Requests the member list from each member, repeatedly during the run and from all members at the
//! end.
//!
//! `members` has the ID and name of each member as `elements`. Its `key` is `end` for the final
//! requests, after all faults have ended.

use std::time::Duration;

use raft_kv::Client;
use raft_kv::cluster::Member;
use tokio::time::sleep;

use super::{RunState, Runner, Workload};
use crate::checker::workloads::END;
use crate::history::{Event, Function};
use crate::interning::SharedStr;

/// The `membership` workload.
pub static WORKLOAD: Workload = Workload {
    name: "membership",
    about: "The member list of each member (always included)",
    prefix: "",
    runner: Runner::Single(|state| Box::pin(run(state))),
    minimum: |run| vec![(Function::Members, run.nodes)],
    final_check: Some(|state, limit| Box::pin(final_requests(state, limit))),
};

const PAUSE: Duration = Duration::from_millis(500);

async fn run(state: RunState) {
    for member in (0..state.directory.len()).cycle() {
        ask(&state, member, None).await;
        sleep(PAUSE).await;
        if state.is_over() {
            return;
        }
    }
}

async fn ask(state: &RunState, member: usize, key: Option<&str>) -> bool {
    let invoke = Event { f: Function::Members, key: key.map(SharedStr::from), ..Event::default() };
    let response = |end: &mut Event, members: Vec<Member>| {
        end.elements = members
            .iter()
            .map(|member| format!("{} {}", member.record.id, member.record.name).into())
            .collect();
        end.elements.sort();
    };
    let mut client = state.client_pinned_to(member);
    client
        .operate(invoke, async |connection: Client| connection.members().await, response)
        .await
        .is_some()
}

async fn final_requests(state: RunState, limit: Duration) -> Result<(), String> {
    let ask = |state, member| async move { ask(&state, member, Some(END)).await };
    state.check_each("its member list", limit, ask).await
}
