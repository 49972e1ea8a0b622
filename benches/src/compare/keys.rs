//! Loads keys before a measurement, and checks whether a member serves and has caught up.

use std::ops::Range;
use std::time::{Duration, Instant};

use bytes::Bytes;
use futures_util::{StreamExt, TryStreamExt, stream};
use raft_kv_grpc::endpoints::EtcdEndpoint;
use raft_kv_grpc::etcdserverpb::kv_client::KvClient;
use raft_kv_grpc::etcdserverpb::request_op::Request as Op;
use raft_kv_grpc::etcdserverpb::{PutRequest, RangeRequest, RequestOp, TxnRequest};
use tonic::transport::Channel;

use super::clusters::Server;
use crate::data;
use crate::error::Result;
use crate::wait::retry;

/// Maximum time until a cluster serves.
const SERVE_TIMEOUT: Duration = Duration::from_secs(60);
/// A new member that has not caught up within this time has failed. It may have to copy 100 GB.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(3600);
/// Clients that share a connection.
const CLIENTS_PER_CONNECTION: u64 = 16;

/// Returns the endpoint of each connection that `clients` clients need. The connections are spread
/// evenly over the members, starting with the member `first`.
pub fn spread(server: &Server, first: usize, clients: u64) -> impl Iterator<Item = &EtcdEndpoint> {
    let endpoints = &server.endpoints;
    let count = clients.div_ceil(CLIENTS_PER_CONNECTION).next_multiple_of(endpoints.len() as u64);
    endpoints.iter().cycle().skip(first).take(count as usize)
}

/// Channels to the endpoints that [`spread`] returns. They connect when they are first used.
pub fn connections(server: &Server, first: usize, clients: u64) -> Vec<Channel> {
    spread(server, first, clients).map(|endpoint| server.channel(endpoint)).collect()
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
pub async fn ready(server: &Server) -> Result {
    for endpoint in &server.endpoints {
        let mut client = KvClient::new(server.channel(endpoint));
        let served =
            retry(SERVE_TIMEOUT, async || Ok(client.put(put_request("ready".into())).await?)).await;
        served.map_err(|status| format!("{} does not serve: {status}", server.name))?;
    }
    Ok(())
}

/// How keys are loaded.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum LoadMode {
    /// One key in each request.
    Puts,
    /// This many keys in each transaction.
    Transactions(u64),
}

impl LoadMode {
    /// The fastest way to load keys.
    pub const BATCHES: Self = Self::Transactions(100);

    /// The number of keys in each request.
    pub fn keys(self) -> u64 {
        match self {
            Self::Puts => 1,
            Self::Transactions(keys) => keys,
        }
    }
}

/// How long it took to load keys.
#[derive(Clone, Copy, Debug)]
pub struct LoadTimes {
    /// The time for all keys.
    pub total: Duration,
    /// The latency of the slowest request.
    pub slowest: Duration,
}

/// Puts the keys 0 to `keys` with this many clients.
///
/// # Errors
/// The first request that failed.
pub async fn fill(server: &Server, keys: u64, clients: u64, mode: LoadMode) -> Result<LoadTimes> {
    fill_with(server, 0..keys, clients, mode, |number| put_request(key(number))).await
}

/// Sends `put(number)` for each of `numbers`, using `clients` concurrent clients.
///
/// # Errors
/// The first request that failed.
pub async fn fill_with(
    server: &Server,
    numbers: Range<u64>,
    clients: u64,
    mode: LoadMode,
    put: impl Fn(u64) -> PutRequest,
) -> Result<LoadTimes> {
    let channels = connections(server, 0, clients);
    let (began, end, step) = (Instant::now(), numbers.end, mode.keys());

    let send = |(first, channel): (u64, &Channel)| {
        let (mut client, put) = (KvClient::new(channel.clone()), &put);
        async move {
            let began = Instant::now();
            if mode == LoadMode::Puts {
                client.put(put(first)).await?;
            } else {
                let op = |number| RequestOp { request: Some(Op::RequestPut(put(number))) };
                let success = (first..end.min(first + step)).map(op).collect();
                client.txn(TxnRequest { success, ..TxnRequest::default() }).await?;
            }
            Ok::<_, tonic::Status>(began.elapsed())
        }
    };

    let requests = numbers.step_by(step as usize).zip(channels.iter().cycle()).map(send);
    // `buffered` keeps every request within `clients` positions of the oldest unfinished request.
    // Independent clients would load at the pace of the fastest member, until the slowest member
    // fell so far behind that its clients timed out.
    let latencies = stream::iter(requests).buffered(clients as usize);
    let longer = async |slowest: Duration, latency| Ok(slowest.max(latency));
    let slowest = latencies.try_fold(Duration::ZERO, longer).await;
    let slowest = slowest.map_err(|status| format!("{}, loading: {status}", server.name))?;
    Ok(LoadTimes { total: began.elapsed(), slowest })
}

/// Waits until a new member has applied everything that the cluster had committed a moment earlier.
///
/// # Errors
/// Fails after an hour, with the member's progress.
pub async fn caught_up(cluster: Channel, new: Channel) -> Result {
    let has_all = async || match (revision(&cluster, false).await?, revision(&new, true).await?) {
        (target, applied) if applied >= target => Ok(()),
        (target, applied) => Err(format!("it has revision {applied} of {target}").into()),
    };
    let waited = retry(CATCH_UP_TIMEOUT, has_all).await;
    Ok(waited.map_err(|why| {
        format!("the new member has not caught up within {CATCH_UP_TIMEOUT:?}: {why}")
    })?)
}

/// Returns the current revision, as the member behind `channel` reports it.
///
/// # Errors
/// The request failed, or the first key has not been loaded yet.
pub async fn revision(channel: &Channel, serializable: bool) -> Result<i64> {
    let request =
        RangeRequest { key: key(0), count_only: true, serializable, ..RangeRequest::default() };
    let response = KvClient::new(channel.clone()).range(request).await?.into_inner();
    if response.count != 1 {
        return Err("the first key does not exist yet".into());
    }
    Ok(response.header.ok_or("the response has no header")?.revision)
}
