//! Workers that fall silent. Each opens a session, closes its connection, and waits
//! until the cluster reports it as unreachable. Then it returns.
//!
//! Both operations have the worker as `key`. `silence` is its last heartbeat. In `presence`,
//! `swapped` is true if the worker was reported.

use std::time::Duration;

use raft_kv::orchestration::{Orchestrator, SystemClock, WorkerState};
use raft_kv::{Client, Error, Header, NodeId, RangeRequest};
use tokio::time::sleep;

use super::session::Worker;
use super::{RecordingClient, Runner, Workload};
use crate::history::{Event, Function};

/// The `workers` workload.
pub static WORKLOAD: Workload = Workload {
    name: "workers",
    about: "Workers that fall silent, and must be reported as unreachable",
    prefix: "_rk/w/",
    runner: Runner::Clients(|client| Box::pin(run(client))),
    minimum: |_| vec![(Function::Silence, 1)],
    final_check: None,
};

/// Interval between two heartbeats or reads.
const POLL_INTERVAL: Duration = Duration::from_millis(300);

async fn run(mut client: RecordingClient) {
    let Some(mut worker) = Worker::enroll(&mut client).await else { return };
    let (id, mut is_late) = (worker.id, client.state().overtime());
    while !client.is_over() {
        sleep(POLL_INTERVAL).await;
        if !is_back(&mut client, &mut worker).await {
            continue;
        }

        let operation = async |_| Ok((Header::default(), worker.heartbeat().await?));
        if client
            .operate(Event::new(Function::Silence).with_key(id.to_string()), operation, |_, ()| {})
            .await
            .is_none()
        {
            continue;
        }

        worker.disconnect();
        while !is_late() && !is_reported(&mut client, id).await {
            sleep(POLL_INTERVAL).await;
        }
    }
}

/// Sends a heartbeat, and returns whether the cluster no longer reports the worker's last silence.
async fn is_back(client: &mut RecordingClient, worker: &mut Worker) -> bool {
    let Some(connection) = client.connection().await else { return false };
    worker.heartbeat().await.is_ok()
        && matches!(
            state_of(connection, worker.id).await,
            Ok(WorkerState::Ready | WorkerState::Unknown)
        )
}

async fn is_reported(client: &mut RecordingClient, id: NodeId) -> bool {
    let operation = async |connection: Client| {
        // The header of this read shows the checker that a leader is serving.
        let header = connection.range(RangeRequest::key("presence")).await?.header;
        let state = state_of(connection, id).await?;
        Ok((header, matches!(state, WorkerState::Unreachable | WorkerState::Down)))
    };
    let invoke = Event::new(Function::Presence).with_key(id.to_string());
    let end =
        client.operate(invoke, operation, |end, is_reported| end.swapped = Some(is_reported)).await;
    end.is_some_and(|end| end.swapped == Some(true))
}

async fn state_of(connection: Client, id: NodeId) -> Result<WorkerState, Error> {
    let record = Orchestrator::new(connection, SystemClock).worker(id).await?;
    Ok(record.map_or(WorkerState::Unknown, |record| record.state))
}
