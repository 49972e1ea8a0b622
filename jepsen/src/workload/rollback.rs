//! Writes and deletes a few keys, and sometimes rolls them back to a rollback point.
//!
//! `draft` has no detail. `rollback` has the prefix as `key` and, at the end, the revision that it
//! created and a [`RollbackDetail`].

use std::time::{Duration, SystemTime};

use raft_kv::{Client, DeleteRequest, Error, NewPoint, PutRequest, Unknown};
use rand::Rng;
use tokio::time::timeout;

use super::{RecordingClient, Runner, Workload};
use crate::checker::workloads::RollbackDetail;
use crate::history::{Detail, Event, Function};

/// See the module documentation.
pub static WORKLOAD: Workload = Workload {
    name: "rollback",
    about: "Rollbacks of a few keys, and their undo",
    prefix: PREFIX,
    runner: Runner::Clients(|client| Box::pin(run(client))),
    minimum: |run| vec![(Function::Draft, run.seconds), (Function::Rollback, run.seconds / 10)],
    final_check: None,
};

/// The prefix of all keys, including those of the fault `rollback`.
const PREFIX: &str = "z/";
/// The prefix that clients roll back.
const FEW: &str = "z/few/";
const KEYS: u32 = 40;
/// Maximum number of writes between creating a rollback point and rolling back.
const WRITES: u32 = 30;
/// A rollback that takes longer has an unknown outcome.
const TIMEOUT: Duration = Duration::from_secs(5);
/// Rollback points expire after this time, in case their client did not get a
/// response.
const LIFE: Duration = Duration::from_secs(60);

async fn run(mut client: RecordingClient) {
    let mut count = 0;
    while !client.is_over() {
        count += 1;
        let point = format!("jepsen-{}-{count}", client.process());
        let made = make(&mut client, &point).await;
        for write in 0..client.rng().random_range(1..WRITES) {
            if client.is_over() {
                return;
            }
            let value = format!("{}-{count}-{write}", client.process());
            draft(&mut client, value).await;
            client.think().await;
        }
        if !made {
            continue;
        }
        let undo = back(&mut client, point.clone()).await;
        if let Some(undo) = undo.filter(|_| client.rng().random_bool(0.5)) {
            let value = format!("{}-{count}-undone", client.process());
            draft(&mut client, value).await;
            back(&mut client, undo).await;
        }
        if let Some(connection) = client.connection().await {
            // If this fails, the point expires.
            let _ = connection.point_remove(&point).await;
        }
    }
}

async fn make(client: &mut RecordingClient, point: &str) -> bool {
    let Some(connection) = client.connection().await else { return false };
    let expires = Some(SystemTime::now() + LIFE);
    connection.point_create(point, NewPoint::default().expires(expires)).await.is_ok()
}

async fn draft(client: &mut RecordingClient, value: String) {
    let key = format!("{FEW}{:02}", client.rng().random_range(0..KEYS));
    let delete = client.rng().random_bool(0.3);
    let invoke = Event::new(Function::Draft).with_key(key.as_str());
    let operation = async |connection: Client| {
        if delete {
            return Ok((connection.delete_with(DeleteRequest::key(key)).await?.0, ()));
        }
        Ok((connection.put_with(PutRequest::new(key, value)).await?.0, ()))
    };
    client.operate(invoke, operation, |_, ()| {}).await;
}

/// Returns the rollback point that undoes it.
async fn back(client: &mut RecordingClient, point: String) -> Option<String> {
    let invoke = Event::new(Function::Rollback).with_key(FEW);
    let mut undo = None;
    let operation = async |connection: Client| {
        let done = timeout(TIMEOUT, connection.rollback(&point, Some(FEW.into()))).await;
        done.unwrap_or(Err(Error::Unknown(Unknown::Deadline)))
    };
    let answer = |end: &mut Event, done: raft_kv::RollbackResult| {
        end.revision = Some(done.revision);
        let events = i64::try_from(done.events).unwrap_or(i64::MAX);
        end.detail = Some(Detail::new(&RollbackDetail { to: done.to, events }));
        undo = done.undo;
    };
    client.operate(invoke, operation, answer).await;
    undo
}
