//! Measures loads that delete many keys: a queue, and leases that expire together.

use std::time::{Duration, Instant};

use futures_util::{StreamExt, TryStreamExt, stream};
use raft_kv_grpc::etcdserverpb::kv_client::KvClient;
use raft_kv_grpc::etcdserverpb::lease_client::LeaseClient;
use raft_kv_grpc::etcdserverpb::{
    CompactionRequest, DeleteRangeRequest, LeaseGrantRequest, PutRequest, RangeRequest,
};

use super::clusters::Server;
use super::keys::{LoadMode, fill_with, key, put_request, ready};
use super::metric::{Metrics, record_metric};
use crate::error::Result;

/// The number of items that pass the queue at once while it is prepared.
const QUEUE_STEP: u64 = 10_000;
/// The time for granting each lease and attaching its key.
const TIME_PER_LEASE: Duration = Duration::from_micros(700);

fn all_keys() -> RangeRequest {
    RangeRequest { key: "key".into(), range_end: "kez".into(), ..RangeRequest::default() }
}

/// Passes `items` through a queue and compacts the history. Then measures a single client that
/// appends an item, and reads and deletes the first item.
///
/// # Errors
/// The first request that failed.
pub async fn queue(server: &Server, items: u64, during: Duration, metrics: &mut Metrics) -> Result {
    ready(server).await?;
    let mut client = KvClient::new(server.channel(&server.endpoints[server.leader().await?]));

    let mut revision = 0;
    for first in (0..items).step_by(QUEUE_STEP as usize) {
        let end = items.min(first + QUEUE_STEP);
        fill_with(server, first..end, 4, LoadMode::BATCHES, |number| put_request(key(number)))
            .await?;
        let deleted = client.delete_range(DeleteRangeRequest {
            key: key(first),
            range_end: key(end),
            prev_kv: false,
        });
        revision = deleted.await?.into_inner().header.ok_or("the response has no header")?.revision;
    }

    client.compact(CompactionRequest { revision, physical: true }).await?;

    let began = Instant::now();
    let mut completed = 0;
    while began.elapsed() < during {
        client.put(put_request(key(items + completed))).await?;
        let first =
            client.range(RangeRequest { limit: 1, ..all_keys() }).await?.into_inner().kvs.pop();
        let key = first.ok_or("the queue is empty")?.key;
        client.delete_range(DeleteRangeRequest { key, ..DeleteRangeRequest::default() }).await?;
        completed += 1;
    }
    record_metric(
        server,
        ("queue", "items/s"),
        vec![completed as f64 / began.elapsed().as_secs_f64()],
        metrics,
    );
    Ok(())
}

/// Measures how long it takes to expire `leases` leases that are due in the same second, and how
/// much that delays a writer. Each lease has one key.
///
/// # Errors
/// The first request that failed.
pub async fn expiry(server: &Server, leases: u32, metrics: &mut Metrics) -> Result {
    ready(server).await?;
    let channel = server.channel(&server.endpoints[server.leader().await?]);
    let due = Instant::now() + TIME_PER_LEASE * leases + Duration::from_secs(5);

    let grant = async |id: u32| {
        let ttl = due.saturating_duration_since(Instant::now()).as_secs() as i64 + 1;
        LeaseClient::new(channel.clone())
            .lease_grant(LeaseGrantRequest { id: id.into(), ttl })
            .await
            .map(drop)
    };
    stream::iter(1..=leases).map(grant).buffered(256).try_collect::<()>().await?;

    let leased = |number| PutRequest { lease: number as i64 + 1, ..put_request(key(number)) };
    fill_with(server, 0..leases.into(), 4, LoadMode::BATCHES, leased).await?;
    tokio::time::sleep_until(due.into()).await;

    let mut client = KvClient::new(channel);
    let mut slowest = Duration::ZERO;
    while client.range(RangeRequest { count_only: true, ..all_keys() }).await?.get_ref().count > 0 {
        for _ in 0..10 {
            let began = Instant::now();
            client.put(put_request("other".into())).await?;
            slowest = slowest.max(began.elapsed());
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
    }

    record_metric(
        server,
        ("leases that expire together", "s"),
        vec![due.elapsed().as_secs_f64()],
        metrics,
    );
    record_metric(
        server,
        ("slowest concurrent put", "ms"),
        vec![slowest.as_secs_f64() * 1e3],
        metrics,
    );
    Ok(())
}
