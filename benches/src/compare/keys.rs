//! Loads keys before a measurement, and checks whether a member serves and has caught up.

use std::ops::Range;
use std::time::{Duration, Instant};

use bytes::Bytes;
use futures_util::{StreamExt, TryStreamExt, stream};
use raft_kv_grpc::etcd_client::{EtcdEndpoint, channel};
use raft_kv_grpc::etcdserverpb::kv_client::KvClient;
use raft_kv_grpc::etcdserverpb::request_op::Request as Op;
use raft_kv_grpc::etcdserverpb::{PutRequest, RangeRequest, RequestOp, TxnRequest};
use tonic::transport::Channel;

use super::clusters::Server;
use crate::data;

/// Maximum time until a cluster serves.
const SERVE_LIMIT: Duration = Duration::from_secs(60);
/// A new member that has not caught up within this time has failed. It may have to copy 100 GB.
const LEVEL_LIMIT: Duration = Duration::from_secs(3600);
/// Polling interval.
const POLL_INTERVAL: Duration = Duration::from_millis(20);
/// Clients that share a connection.
const CLIENTS_PER_CONNECTION: u64 = 16;

/// The endpoint of each connection for this many clients. They are spread evenly over the members,
/// beginning with `first`.
pub fn spread(server: &dyn Server, first: usize, clients: u64) -> impl Iterator<Item = &EtcdEndpoint> {
    let endpoints = server.endpoints();
    let count = clients.div_ceil(CLIENTS_PER_CONNECTION).next_multiple_of(endpoints.len() as u64);
    endpoints.iter().cycle().skip(first).take(count as usize)
}

/// Channels to the endpoints that [`spread`] returns. They connect when they are first used.
pub fn connections(server: &dyn Server, first: usize, clients: u64) -> Vec<Channel> {
    let open = |endpoint| channel(std::slice::from_ref(endpoint), 0, Some(server.tls()));
    spread(server, first, clients).map(open).collect()
}

/// The key with this number.
pub fn key(number: u64) -> Bytes {
    format!("key{number:09}").into()
}

/// A put of a value that does not compress.
pub fn put_request(key: Bytes) -> PutRequest {
    PutRequest { key, value: data::value(), ..PutRequest::default() }
}

/// Waits until every member accepts a write.
///
/// # Errors
/// The last error of the cluster, after a minute.
pub async fn ready(server: &dyn Server) -> Result<(), String> {
    let began = Instant::now();
    for place in server.endpoints() {
        let mut client = KvClient::new(channel(std::slice::from_ref(place), 0, Some(server.tls())));
        while let Err(status) = client.put(put_request("ready".into())).await {
            if began.elapsed() > SERVE_LIMIT {
                return Err(format!("{} does not serve: {status}", server.name()));
            }
            tokio::time::sleep(POLL_INTERVAL * 5).await;
        }
    }
    Ok(())
}

/// How keys are loaded.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum LoadMode {
    /// One key in each request.
    Puts,
    /// A hundred keys in each transaction.
    Hundreds,
}

impl LoadMode {
    /// The number of keys in each request.
    pub fn keys(self) -> u64 {
        match self {
            Self::Puts => 1,
            Self::Hundreds => 100,
        }
    }
}

/// Puts the keys 0 to `keys` with this many clients. Returns how long that took.
///
/// # Errors
/// The first request that failed.
pub async fn fill(server: &dyn Server, keys: u64, clients: u64, by: LoadMode) -> Result<Duration, String> {
    fill_with(server, 0..keys, clients, by, |number| put_request(key(number))).await
}

/// Sends the put of each of these numbers, with this many clients. Returns how long that took.
///
/// # Errors
/// The first request that failed.
pub async fn fill_with(
    server: &dyn Server,
    numbers: Range<u64>,
    clients: u64,
    by: LoadMode,
    put: impl Fn(u64) -> PutRequest,
) -> Result<Duration, String> {
    let (began, end, step) = (Instant::now(), numbers.end, by.keys());
    let channels = connections(server, 0, clients);
    let send = |(first, channel): (u64, &Channel)| {
        let (mut client, put) = (KvClient::new(channel.clone()), &put);
        async move {
            if by == LoadMode::Puts {
                return client.put(put(first)).await.map(drop);
            }
            let op = |number| RequestOp { request: Some(Op::RequestPut(put(number))) };
            let success = (first..end.min(first + step)).map(op).collect();
            client.txn(TxnRequest { success, ..TxnRequest::default() }).await.map(drop)
        }
    };
    let requests = numbers.step_by(step as usize).zip(channels.iter().cycle()).map(send);
    // No request begins more than `clients` requests after the oldest open one. Independent clients would load
    // at the pace of the fastest member, until the slowest is so far behind that its clients time out.
    let sent = stream::iter(requests).buffered(clients as usize).try_collect::<()>().await;
    sent.map_err(|status| format!("{}, loading: {status}", server.name()))?;
    Ok(began.elapsed())
}

/// Waits until a new member itself has everything that the cluster had a moment before.
///
/// # Errors
/// The progress of the member after an hour.
pub async fn caught_up(cluster: Channel, new: Channel) -> Result<(), String> {
    let began = Instant::now();
    let mut why = String::new();
    while began.elapsed() < LEVEL_LIMIT {
        let aim = revision(&cluster, false).await;
        match (aim, revision(&new, true).await) {
            (Ok(aim), Ok(has)) if has >= aim => return Ok(()),
            (Ok(aim), Ok(has)) => why = format!("it has revision {has} of {aim}"),
            (Err(error), _) | (_, Err(error)) => why = error,
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
    Err(format!("the new member has not caught up within {LEVEL_LIMIT:?}: {why}"))
}

async fn revision(channel: &Channel, serializable: bool) -> Result<i64, String> {
    let request = RangeRequest { key: key(0), count_only: true, serializable, ..RangeRequest::default() };
    let found = KvClient::new(channel.clone()).range(request).await.map_err(|status| status.to_string())?;
    let found = found.into_inner();
    if found.count != 1 {
        return Err("the first key does not exist yet".into());
    }
    found.header.map(|header| header.revision).ok_or_else(|| "the response has no header".into())
}
