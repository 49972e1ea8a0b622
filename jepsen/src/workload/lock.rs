//! Locks made of a lease and a key, whose holders write to a protected register. Some holders are
//! faulty: they sleep until another client has the lock, and then write anyway.
//!
//! With fencing, the write compares the lock's creation revision, which is the holder's token, and
//! the write of a faulty holder is rejected. Without fencing it succeeds. Such a lock does not
//! guarantee mutual exclusion, and the run must detect that.
//!
//! `acquire` has the lock as `key`; its revision is the token. `guarded` (without fencing
//! `unfenced`) has the register as `key`, the written value as `value` and the token as detail. For
//! all of them `swapped` is true if they succeeded.

use std::time::Duration;

use raft_kv::{Compare, PutRequest, Txn, TxnOp, TxnResponse};
use rand::RngExt;
use tokio::time::sleep;

use super::{RecordingClient, Runner, Workload};
use crate::checker::workloads::{FENCED_LOCK, UNFENCED_LOCK, guarded_key, lock_key};
use crate::history::{Event, Function};

/// The lock with fencing.
pub static WORKLOAD: Workload = Workload {
    name: "lock",
    about: "A lock with fencing tokens",
    prefix: FENCED_LOCK,
    runner: Runner::Clients(|client| Box::pin(run(client, &WORKLOAD, true))),
    minimum: |run| vec![(Function::Acquire, run.seconds / 5), (Function::Guarded, run.seconds / 2)],
    final_check: None,
};

/// The lock without fencing: the canary.
pub static UNFENCED: Workload = Workload {
    name: "unfenced-lock",
    about: "A lock without fencing tokens, which must be found to fail (see --canary)",
    prefix: UNFENCED_LOCK,
    runner: Runner::Clients(|client| Box::pin(run(client, &UNFENCED, false))),
    minimum: |run| {
        vec![(Function::Acquire, run.seconds / 5), (Function::Unfenced, run.seconds / 2)]
    },
    final_check: None,
};

/// TTL of a holder's lease.
const TTL: Duration = Duration::from_secs(2);
/// Polling interval while the lock is held by another client.
const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// Number of writes by each holder.
const WRITES_PER_HOLDER: u32 = 3;

/// Works until the run is over.
async fn run(mut client: RecordingClient, of: &'static Workload, fenced: bool) {
    let mut count = 0;
    while !client.is_over() {
        let Some((token, lease)) = acquire(&mut client, of).await else {
            sleep(POLL_INTERVAL).await;
            continue;
        };

        let careless = client.rng().random_bool(0.3);
        if careless {
            until_lost(&mut client, of, token).await;
        }
        for _ in 0..WRITES_PER_HOLDER {
            count += 1;
            write(&mut client, of, token, count, fenced).await;
            client.think().await;
        }

        // If this fails, the lease expires.
        if let Some(connection) = client.connection().await {
            let _ = connection.revoke_lease(lease).await;
        }
    }
}

/// The token of the current holder; `None` if the lock is free.
async fn holder(client: &mut RecordingClient, of: &Workload) -> Result<Option<i64>, ()> {
    let connection = client.connection().await.ok_or(())?;
    let lock = connection.get(lock_key(of.prefix)).await.map_err(drop)?;
    Ok(lock.map(|kv| kv.create_revision))
}

/// Sleeps until its lease has expired and another client has the lock.
async fn until_lost(client: &mut RecordingClient, of: &Workload, token: i64) {
    sleep(TTL).await;
    while !client.is_over()
        && !matches!(holder(client, of).await, Ok(Some(other)) if other != token)
    {
        sleep(POLL_INTERVAL).await;
    }
}

/// Acquires the lock if it is free. Returns its token and its lease.
async fn acquire(client: &mut RecordingClient, of: &Workload) -> Option<(i64, i64)> {
    if holder(client, of).await != Ok(None) {
        return None;
    }
    let lease = client.connection().await?.grant_lease(TTL).await.ok()?;

    let lock = lock_key(of.prefix);
    let value = client.process().to_string();
    let put = TxnOp::Put(PutRequest::new(lock.clone(), value.clone()).with_lease(lease));
    let request = Txn::new().when([Compare::version(lock.clone()).equals(0)]).then([put]);

    let end =
        attempt(client, Event::new(Function::Acquire).with_key(lock).with_value(value), request)
            .await?;
    if end.swapped != Some(true) {
        return None;
    }
    Some((end.revision?, lease))
}

/// Writes to the register as the lock's holder.
async fn write(client: &mut RecordingClient, of: &Workload, token: i64, count: u32, fenced: bool) {
    let (key, value) = (guarded_key(of.prefix), format!("{token} {}-{count}", client.process()));
    let fence = fenced.then(|| Compare::create_revision(lock_key(of.prefix)).equals(token));
    let request = Txn::new().when(fence).then([TxnOp::put(key.clone(), value.clone())]);
    let f = if fenced { Function::Guarded } else { Function::Unfenced };
    attempt(client, Event::new(f).with_key(key).with_value(value).with_detail(&token), request)
        .await;
}

/// Runs a transaction and records whether it succeeded.
async fn attempt(client: &mut RecordingClient, invoke: Event, request: Txn) -> Option<Event> {
    let reply = |end: &mut Event, response: TxnResponse| end.swapped = Some(response.succeeded);
    client.operate(invoke, async |connection| connection.txn(request).await, reply).await
}
