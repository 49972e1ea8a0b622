//! One client for each member, which uses only that member and writes a small key ten times a
//! second. This shows when a member serves again.

use std::time::Duration;

use raft_kv::PutRequest;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep};

use super::{RecordingClient, RunState, Runner, Workload};
use crate::history::{Event, Function};

/// The `probe` workload.
pub static WORKLOAD: Workload = Workload {
    name: "probe",
    about: "Writes through each member, to measure its recovery (always included)",
    prefix: "p/",
    runner: Runner::Single(|state| Box::pin(run(state))),
    minimum: |run| vec![(Function::Probe, run.nodes)],
    final_check: None,
};

/// Interval between two writes through a member.
const WRITE_INTERVAL: Duration = Duration::from_millis(100);

async fn run(state: RunState) {
    let mut members = JoinSet::new();
    for member in 0..state.directory.len() {
        members.spawn(beat(state.client_pinned_to(member)));
    }
    while let Some(ended) = members.join_next().await {
        ended.expect("a client of one member does not panic");
    }
}

async fn beat(mut client: RecordingClient) {
    let key = format!("p/{}", client.state().directory.name(client.home()));
    let mut count = 0_u64;
    while !client.is_over() {
        count += 1;
        let request = PutRequest::new(key.clone(), count.to_string());
        if client.put(Event::new(Function::Probe).with_key(key.as_str()), request).await.is_some() {
            client.state().beat(client.home());
        }
        sleep(WRITE_INTERVAL).await;
    }
}

/// Waits until every member has served a write since this call, at most for `limit`. The verdict
/// reports members that did not.
pub async fn await_all_members(state: &RunState, limit: Duration) {
    let (began, before) = (Instant::now(), state.beats());
    let is_behind = || state.beats().iter().zip(&before).any(|(now, before)| now == before);
    while is_behind() && began.elapsed() < limit {
        sleep(WRITE_INTERVAL / 4).await;
    }
}
