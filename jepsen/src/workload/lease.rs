//! Leases with attached keys. A client keeps its lease alive for a while, stops, waits until the
//! keys are deleted, and then tries to use the expired lease again.
//!
//! All operations have the lease as `key`. The detail of `grant` and `keep-alive` is the granted or
//! remaining TTL in seconds (-1 if the lease has expired). `attach` has the attached key as
//! `value`, and `held` the existing keys as `elements`.

use std::time::Duration;

use raft_kv::{Client, Error, Header, PutRequest, RangeRequest, Rejection, Reply};
use rand::RngExt;
use tokio::time::{Instant, sleep};

use super::{RecordingClient, RunState, Runner, Workload};
use crate::checker::workloads::LEASED;
use crate::history::{Detail, Event, Function};

/// The `lease` workload.
pub static WORKLOAD: Workload = Workload {
    name: "lease",
    about: "Keys on leases that are renewed for a while and then expire",
    prefix: LEASED,
    runner: Runner::Clients(|client| Box::pin(run(client))),
    minimum: |run| vec![(Function::Grant, run.seconds / 6), (Function::KeepAlive, run.seconds / 4)],
    final_check: Some(|state, limit| Box::pin(await_expiry(state, limit))),
};

/// TTL of the leases in seconds. The store's minimum is 2.
const TTL: std::ops::RangeInclusive<i64> = 2..=4;
/// Number of keys on one lease.
const KEYS: usize = 3;
/// Polling interval for the keys of an expiring lease.
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Works until the run is over.
async fn run(mut client: RecordingClient) {
    while !client.is_over() {
        let lease: i64 = client.rng().random_range(1..i64::MAX);
        let ttl = client.rng().random_range(TTL);
        if grant(&mut client, lease, ttl).await {
            for number in 0..KEYS {
                attach(&mut client, lease, number).await;
            }
            live(&mut client, lease, ttl).await;
        }
        client.think().await;
    }
}

/// Renews the lease a few times, and then waits until it has expired.
async fn live(client: &mut RecordingClient, lease: i64, ttl: i64) {
    for _ in 0..client.rng().random_range(0..4) {
        // Some renewals come just before the lease expires.
        let pause = Duration::from_secs(ttl as u64).mul_f64(client.rng().random_range(0.1..0.95));
        sleep(pause).await;
        if client.is_over() || !keep_alive(client, lease).await {
            break;
        }
    }
    while !client.is_over() {
        if held(client, &prefix(lease), Some(lease)).await.is_some_and(|keys| keys == 0) {
            keep_alive(client, lease).await;
            attach(client, lease, KEYS).await;
            return;
        }
        sleep(POLL_INTERVAL).await;
    }
}

fn prefix(lease: i64) -> String {
    format!("{LEASED}{lease:016x}/")
}

fn event(f: Function, lease: i64) -> Event {
    Event::new(f).with_key(format!("{lease:016x}"))
}

async fn grant(client: &mut RecordingClient, lease: i64, ttl: i64) -> bool {
    let invoke = event(Function::Grant, lease).with_detail(&ttl);
    let operation = async |connection: Client| {
        let Reply { header, body: (_, ttl) } =
            connection.grant_lease_with(lease, Duration::from_secs(ttl.unsigned_abs())).await?;
        Ok((header, ttl.as_secs()))
    };
    let response = |end: &mut Event, ttl| end.detail = Some(Detail::new(&ttl));
    client.operate(invoke, operation, response).await.is_some()
}

async fn attach(client: &mut RecordingClient, lease: i64, number: usize) {
    let key = format!("{}{number}", prefix(lease));
    let request = PutRequest::new(key.clone(), "1").with_lease(lease);
    client.put(event(Function::Attach, lease).with_value(key), request).await;
}

/// Whether the lease is still alive.
async fn keep_alive(client: &mut RecordingClient, lease: i64) -> bool {
    let operation = async |connection: Client| match connection.keep_lease_alive(lease).await {
        Ok(Reply { header, body: status }) => {
            Ok((header, status.remaining.map_or(-1, |ttl| ttl.as_secs().cast_signed())))
        }
        Err(Error::Rejected(Rejection::LeaseNotFound { .. })) => Ok((Header::default(), -1)),
        Err(error) => Err(error),
    };
    let mut lives = true;
    let response = |end: &mut Event, ttl: i64| {
        lives = ttl > 0;
        end.detail = Some(Detail::new(&ttl));
        // This revision may be older than the renewal, so it says nothing about the order.
        end.revision = None;
    };
    client.operate(event(Function::KeepAlive, lease), operation, response).await;
    lives
}

/// Number of existing keys with this prefix.
async fn held(client: &mut RecordingClient, prefix: &str, lease: Option<i64>) -> Option<usize> {
    let request = RangeRequest::prefix(prefix.to_owned()).keys_only();
    let invoke = lease.map_or(Event::new(Function::Held), |lease| event(Function::Held, lease));
    let reply = |end: &mut Event, response: raft_kv::RangeResponse| {
        end.elements =
            response.kvs.iter().map(|kv| String::from_utf8_lossy(&kv.key).into()).collect();
    };
    let end =
        client.operate(invoke, async |connection| connection.range(request).await, reply).await?;
    Some(end.elements.len())
}

/// Waits until all keys are deleted; no client renews a lease any more.
async fn await_expiry(state: RunState, limit: Duration) -> Result<(), String> {
    let mut client = state.client_preferring(0);
    let began = Instant::now();
    while held(&mut client, LEASED, None).await != Some(0) {
        if began.elapsed() > limit {
            let limit = limit.as_secs();
            return Err(format!(
                "keys of expired leases still exist {limit} s after the last fault"
            ));
        }
        sleep(POLL_INTERVAL).await;
    }
    Ok(())
}
