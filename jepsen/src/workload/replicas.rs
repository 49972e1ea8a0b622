//! Requests a checksum of all keys at one revision from each member, repeatedly during the run and
//! from all members at the end.
//!
//! `hash` has the checksum as `value`. Its detail is the revision and the revision up to which the
//! member had compacted. Its `key` is `end` for the final requests, after all faults have ended.

use std::time::Duration;

use raft_kv::monitoring::StateHash;
use raft_kv::{Client, Header};
use tokio::time::{Instant, sleep};

use super::{RunState, Runner, Workload};
use crate::checker::workloads::END;
use crate::history::{Detail, Event, Function};
use crate::interning::SharedStr;

/// The `replicas` workload.
pub static WORKLOAD: Workload = Workload {
    name: "replicas",
    about: "Each member's checksum of all keys (always included)",
    prefix: "",
    runner: Runner::Single(|state| Box::pin(run(state))),
    minimum: |run| vec![(Function::Hash, run.nodes)],
    final_check: Some(|state, limit| Box::pin(final_requests(state, limit))),
};

/// Minimum time between two rounds.
const ROUND_INTERVAL: Duration = Duration::from_secs(3);
/// The pause after a round is at least this many times as long as the round, which reads all
/// data.
const PAUSE_FACTOR: u32 = 10;
/// Time limit of a final request.
const LONGEST: Duration = Duration::from_secs(30);
/// How often a member that has not reached the revision is asked again.
const TRIES: usize = 5;

async fn run(state: RunState) {
    while !state.is_over() {
        let began = Instant::now();
        let revision = state.recorder.last_revision();
        for member in 0..state.directory.len() {
            for _ in 0..TRIES {
                if state.is_over() || ask(&state, member, revision, None).await {
                    break;
                }
                sleep(Duration::from_millis(50)).await;
            }
        }

        let until = Instant::now() + ROUND_INTERVAL.max(began.elapsed() * PAUSE_FACTOR);
        while !state.is_over() && Instant::now() < until {
            sleep(Duration::from_millis(50)).await;
        }
    }
}

/// Requests the checksum and returns whether the member answered. Each call uses a new client,
/// which finds members that were unavailable before.
async fn ask(state: &RunState, member: usize, revision: i64, key: Option<&str>) -> bool {
    let invoke = Event { f: Function::Hash, key: key.map(SharedStr::from), ..Event::default() };
    let operation = async |connection: Client| {
        Ok((Header::default(), connection.hash_kv(revision).await?.body))
    };
    let response = |end: &mut Event, hash: StateHash| {
        end.value = Some(format!("{:08x}", hash.hash).into());
        end.detail = Some(Detail::new(&(hash.revision, hash.compacted)));
    };

    let mut client = state.client_pinned_to(member);
    if key == Some(END) {
        client = client.with_timeout(LONGEST);
    }
    client.operate(invoke, operation, response).await.is_some()
}

async fn final_requests(state: RunState, limit: Duration) -> Result<(), String> {
    let revision = state.recorder.last_revision();
    let what = format!("its checksum of revision {revision}");
    let ask = |state, member| async move { ask(&state, member, revision, Some(END)).await };
    state.check_each(&what, limit, ask).await
}
