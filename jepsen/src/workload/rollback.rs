//! Writes and deletes a few keys, some of them with a lease. Sometimes it undoes a change, or rolls
//! the keys back to a rollback point. The workload `rollback-all` does the same to the keys of all
//! others.
//!
//! `draft` has no detail. `rollback` and `undo` have the prefix as `key` and, at the end, the
//! revision that they created and a [`RollbackDetail`].

use std::time::{Duration, SystemTime};

use raft_kv::history::{NewPoint, UndoRequest};
use raft_kv::{Client, DeleteRequest, Error, KeyRange, PutRequest, Unknown};
use rand::RngExt;
use tokio::time::{sleep, timeout};

use super::{RecordingClient, Runner, Workload};
use crate::checker::workloads::RollbackDetail;
use crate::history::{Detail, Event, Function};

/// The `rollback` workload.
pub static WORKLOAD: Workload = Workload {
    name: "rollback",
    about: "Rollbacks and undos of a few keys",
    prefix: PREFIX,
    runner: Runner::Clients(|client| Box::pin(run(client))),
    minimum: |run| {
        let rare = run.seconds / 10;
        vec![(Function::Draft, run.seconds), (Function::Rollback, rare), (Function::Undo, rare)]
    },
    final_check: None,
};

/// Rollbacks and undos without a prefix. This cannot be combined with the checks of registers,
/// lists, sets, ranges and accounts, which do not expect their keys to go back.
pub static OF_ALL_KEYS: Workload = Workload {
    name: "rollback-all",
    about: "Rollbacks and undos of all keys; not with register, append, set, ranges or bank",
    prefix: "",
    runner: Runner::Single(|state| Box::pin(run_on_all(state.client_preferring(0)))),
    minimum: |run| vec![(Function::Rollback, run.seconds / 10)],
    final_check: None,
};

/// The prefix of all keys, including those of the fault `rollback`.
const PREFIX: &str = "z/";
/// The prefix that clients roll back.
const FEW: &str = "z/few/";
const KEYS: u32 = 40;
/// Maximum number of writes between creating a rollback point and rolling back.
const MAX_WRITES_PER_ROLLBACK: u32 = 30;
/// A rollback that takes longer has an unknown outcome.
const TIMEOUT: Duration = Duration::from_secs(5);
/// Rollback points expire after this time, in case their client did not receive a response.
const LIFE: Duration = Duration::from_secs(60);
/// TTL of the lease of a key.
const TTL: Duration = Duration::from_secs(2);
/// Number of undos between creating a rollback point and rolling all keys back, and the pause
/// before each. In that time locks change their holders, and tasks their states.
const UNDOS: u32 = 8;
const PAUSE: Duration = Duration::from_millis(150);
/// An undo of all keys chooses among this many of the newest revisions.
const RECENT: i64 = 10;

async fn run(mut client: RecordingClient) {
    let mut count = 0;
    while !client.is_over() {
        count += 1;
        let point = format!("jepsen-{}-{count}", client.process());
        let created = create_point(&mut client, &point).await;

        for write in 0..client.rng().random_range(1..MAX_WRITES_PER_ROLLBACK) {
            if client.is_over() {
                return;
            }
            let value = format!("{}-{count}-{write}", client.process());
            let written = draft(&mut client, value).await;
            client.think().await;
            if let Some(revision) = written
                && client.rng().random_bool(0.2)
            {
                undo(&mut client, revision, FEW).await;
            }
        }

        if !created {
            continue;
        }

        let before = roll_back(&mut client, &point, FEW).await;
        if let Some(before) = before
            && client.rng().random_bool(0.5)
        {
            let value = format!("{}-{count}-undone", client.process());
            draft(&mut client, value).await;
            roll_back(&mut client, &before, FEW).await;
        }
        remove(&mut client, &point).await;
    }
}

async fn run_on_all(mut client: RecordingClient) {
    let mut count = 0;
    while !client.is_over() {
        count += 1;
        let point = format!("jepsen-all-{count}");
        let created = create_point(&mut client, &point).await;

        for _ in 0..UNDOS {
            sleep(PAUSE).await;
            let revision =
                client.state().recorder.last_revision() - client.rng().random_range(0..RECENT);
            undo(&mut client, revision, "").await;
        }

        if created {
            roll_back(&mut client, &point, "").await;
            remove(&mut client, &point).await;
        }
    }
}

async fn remove(client: &mut RecordingClient, point: &str) {
    if let Some(connection) = client.connection().await {
        // If this fails, the point expires.
        let _ = connection.remove_point(point).await;
    }
}

async fn create_point(client: &mut RecordingClient, point: &str) -> bool {
    let Some(connection) = client.connection().await else { return false };
    let expires = Some(SystemTime::now() + LIFE);
    connection.create_point(point, NewPoint::default().expires(expires)).await.is_ok()
}

/// Writes or deletes a random key, and returns the revision of the change.
async fn draft(client: &mut RecordingClient, value: String) -> Option<i64> {
    let key = format!("{FEW}{:02}", client.rng().random_range(0..KEYS));
    let (delete, leased) = (client.rng().random_bool(0.3), client.rng().random_bool(0.1));
    let invoke = Event::new(Function::Draft).with_key(key.as_str());
    let operation = async |connection: Client| {
        if delete {
            return Ok((connection.delete_with(DeleteRequest::key(key)).await?.header, ()));
        }
        let lease = if leased { connection.grant_lease(TTL).await? } else { 0 };
        Ok((connection.put_with(PutRequest::new(key, value).with_lease(lease)).await?.header, ()))
    };
    client.operate(invoke, operation, |_, ()| {}).await?.revision
}

fn detail(to: i64, events: u64) -> Option<Detail> {
    Some(Detail::new(&RollbackDetail { to, events: events.cast_signed() }))
}

async fn undo(client: &mut RecordingClient, revision: i64, prefix: &'static str) {
    let request = UndoRequest::new(revision).range(KeyRange::prefix(prefix));
    let response = |end: &mut Event, keys| end.detail = detail(revision - 1, keys);
    let invoke = Event::new(Function::Undo).with_key(prefix);
    client
        .operate(invoke, async |connection: Client| connection.undo(request).await, response)
        .await;
}

/// Rolls back to `point`, and returns the rollback point that undoes this rollback.
async fn roll_back(
    client: &mut RecordingClient,
    point: &str,
    prefix: &'static str,
) -> Option<String> {
    let invoke = Event::new(Function::Rollback).with_key(prefix);
    let mut before = None;
    let operation = async |connection: Client| {
        let done = timeout(
            TIMEOUT,
            connection.rollback(point, (!prefix.is_empty()).then(|| prefix.into())),
        );
        done.await.unwrap_or(Err(Error::Unknown(Unknown::Deadline)))
    };
    let response = |end: &mut Event, done: raft_kv::history::RollbackResult| {
        end.revision = Some(done.revision);
        end.detail = detail(done.to, done.events);
        before = done.undo;
    };
    client.operate(invoke, operation, response).await;
    before
}
