//! The closed-loop load generator, which is the same for every server. Its clients are spread over
//! the members, use gRPC and TLS, and send each request as soon as the previous one completes.

use std::time::Duration;

use bytes::Bytes;
use futures_util::future::try_join_all;
use raft_kv_grpc::etcdserverpb::compare::{CompareResult, CompareTarget, TargetUnion};
use raft_kv_grpc::etcdserverpb::lease_client::LeaseClient;
use raft_kv_grpc::etcdserverpb::request_op::Request as Op;
use raft_kv_grpc::etcdserverpb::response_op::Response as Done;
use raft_kv_grpc::etcdserverpb::{
    Compare, LeaseGrantRequest, LeaseGrantResponse, LeaseKeepAliveRequest, LeaseKeepAliveResponse,
    LeaseRevokeRequest, LeaseRevokeResponse, PutRequest, PutResponse, RangeRequest, RequestOp,
    TxnRequest, TxnResponse,
};
use tokio::sync::mpsc;
use tokio::task::JoinSet;
use tokio::time::{Instant, timeout_at};
use tokio_stream::wrappers::ReceiverStream;
use tonic::transport::Channel;
use tonic::{Status, Streaming};

use super::clusters::Server;
use super::connection::Connection;
use super::keys::{connections, key, put_request, spread};
use super::watch;
use super::window::{DRAIN_TIMEOUT, Window, WorkloadResult};
use crate::data;
use crate::stats::micros;

/// Number of keys loaded before the measurements.
pub const KEYS: u64 = 10_000;
/// Numbers of clients, unless others are requested.
pub const CLIENTS: [u64; 3] = [1, 32, 256];
/// Number of clients that read ranges, unless another one is requested.
pub const RANGE_CLIENTS: u64 = 64;
/// Number of watchers in the fan-out measurement.
pub const WATCHERS: u64 = 1000;
/// TTL of leases in seconds.
const LEASE_SECONDS: i64 = 600;

/// The keys and values that a server holds during a measurement.
#[derive(Clone, Copy, Debug)]
pub struct DataSet {
    /// The number of keys.
    pub keys: u64,
    /// The size of each value.
    pub value_bytes: usize,
    /// Makes a value of that size.
    pub value: fn(usize) -> Bytes,
}

impl DataSet {
    /// A data set that fits in every cache.
    pub const SMALL: Self =
        Self { keys: KEYS, value_bytes: data::VALUE_BYTES, value: data::value_of };

    /// A put of the key with this number.
    pub fn put(self, number: u64) -> PutRequest {
        PutRequest {
            key: key(number),
            value: (self.value)(self.value_bytes),
            ..PutRequest::default()
        }
    }
}

/// The kind of load that the clients generate.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Workload {
    /// Put one key.
    Put,
    /// Get one key, linearizable.
    Get,
    /// Get one key, serializable.
    GetSerializable,
    /// One put for every nine linearizable gets.
    Mixed,
    /// Put the client's own key if it has not changed since the client's last put.
    CompareAndSet,
    /// Read this many keys, linearizable.
    Range(u64),
    /// Grant a lease, then revoke it.
    Lease,
    /// Keep the client's lease alive, each on its own stream.
    KeepAlive,
    /// Watch a prefix that others write to; delivered events are counted.
    Watch,
}

/// All workloads in the order of the table, each with its name for `--only` and its name in tables.
pub const WORKLOADS: [(Workload, &str, &str); 10] = [
    (Workload::Put, "put", "put"),
    (Workload::Get, "get", "get, linearizable"),
    (Workload::GetSerializable, "serializable", "get, serializable"),
    (Workload::Mixed, "mixed", "mixed, 1 put to 9 gets"),
    (Workload::CompareAndSet, "cas", "compare and set"),
    (Workload::Range(100), "range-100", "range of 100"),
    (Workload::Range(KEYS), "range-10000", "range of 10,000"),
    (Workload::Lease, "lease", "lease granted and revoked"),
    (Workload::KeepAlive, "keep-alive", "lease kept alive"),
    (Workload::Watch, "watch", "watch, events delivered"),
];

impl Workload {
    /// Its name in tables.
    pub fn name(self) -> &'static str {
        WORKLOADS.iter().find(|(workload, ..)| *workload == self).map_or("?", |(_, _, name)| name)
    }

    /// Returns the numbers of clients to measure this workload with, given the numbers that the
    /// user asked for.
    pub fn clients(self, asked: &[u64]) -> Vec<u64> {
        match self {
            Self::Watch => vec![WATCHERS],
            _ if !asked.is_empty() => asked.to_vec(),
            Self::Range(_) => vec![RANGE_CLIENTS],
            _ => CLIENTS.to_vec(),
        }
    }
}

/// Measures a workload with `clients` concurrent clients, beginning with connections to the member
/// `first`.
pub async fn measure_workload(
    server: &Server,
    data: DataSet,
    first: usize,
    workload: Workload,
    clients: u64,
    during: Duration,
) -> WorkloadResult {
    if workload == Workload::Watch {
        return watch::fan_out(server, first, clients, during).await;
    }

    let channels = connections(server, first, clients);
    let open = |endpoint| Connection::open(endpoint, server.tls.clone());
    let opened = match try_join_all(spread(server, first, clients).map(open)).await {
        Ok(opened) => opened,
        Err(status) => {
            return WorkloadResult { error: Some(status.to_string()), ..WorkloadResult::default() };
        }
    };

    let window = Window::new(during);
    let mut tasks = JoinSet::new();
    for (number, (connection, channel)) in
        (0..clients).zip(opened.into_iter().zip(channels).cycle())
    {
        let client =
            LoadClient { data, connection, channel, number, revision: 0, keep_alive_stream: None };
        tasks.spawn(client.run(workload, window));
    }

    let mut all = window.meter(server, || 0).await;
    for seen in tasks.join_all().await {
        all.done += seen.done;
        all.latencies.extend(seen.latencies);
        all.error = all.error.or(seen.error);
    }
    all
}

/// The response to a range, without the cost of decoding each key.
#[derive(prost::Message)]
struct RangeKeys {
    #[prost(bytes = "bytes", repeated, tag = "2")]
    kvs: Vec<bytes::Bytes>,
}

struct LoadClient {
    data: DataSet,
    connection: Connection,
    /// A channel to the same member, for streaming calls.
    channel: Channel,
    number: u64,
    /// The last known revision of its own key.
    revision: i64,
    keep_alive_stream: Option<KeepAliveStream>,
}

/// A lease and the stream that keeps it alive.
struct KeepAliveStream {
    lease: i64,
    requests: mpsc::Sender<LeaseKeepAliveRequest>,
    responses: Streaming<LeaseKeepAliveResponse>,
}

impl LoadClient {
    /// Sends requests until the window ends or one fails; returns the result with the error.
    async fn run(mut self, workload: Workload, window: Window) -> WorkloadResult {
        let mut result = WorkloadResult::default();
        let working = async {
            while !window.is_over() {
                let began = Instant::now();
                self.send_request(workload).await?;
                let end_time = Instant::now();
                let part = window.part(began, end_time);
                if part > 0.0 {
                    result.done += part;
                    result.latencies.push(micros(end_time - began));
                }
            }
            Ok::<_, Status>(())
        };

        result.error = match timeout_at(window.last(), working).await {
            Ok(ended) => ended.err().map(|status| status.to_string()),
            Err(_) => Some(format!("no response within {DRAIN_TIMEOUT:?}")),
        };
        result
    }

    async fn send_request(&mut self, workload: Workload) -> Result<(), Status> {
        let number = rand::random_range(0..self.data.keys);
        match workload {
            Workload::Mixed if rand::random_ratio(1, 10) => self.put(number).await,
            Workload::Put => self.put(number).await,
            Workload::Get | Workload::Mixed => self.range(number, 1, false).await,
            Workload::GetSerializable => self.range(number, 1, true).await,
            Workload::Range(keys) => {
                self.range(number.min(self.data.keys - keys), keys, false).await
            }
            Workload::CompareAndSet => self.compare_and_set().await,
            Workload::Lease => {
                let request = LeaseRevokeRequest { id: self.grant_lease().await? };
                let path = "/etcdserverpb.Lease/LeaseRevoke";
                self.connection.call::<LeaseRevokeResponse>(path, request).await.map(drop)
            }
            Workload::KeepAlive => self.keep_alive().await,
            Workload::Watch => Err(Status::internal("watchers are measured separately")),
        }
    }

    async fn put(&mut self, number: u64) -> Result<(), Status> {
        self.connection
            .call::<PutResponse>("/etcdserverpb.KV/Put", self.data.put(number))
            .await
            .map(drop)
    }

    async fn grant_lease(&mut self) -> Result<i64, Status> {
        let request = LeaseGrantRequest { id: 0, ttl: LEASE_SECONDS };
        Ok(self
            .connection
            .call::<LeaseGrantResponse>("/etcdserverpb.Lease/LeaseGrant", request)
            .await?
            .id)
    }

    async fn range(&mut self, from: u64, keys: u64, serializable: bool) -> Result<(), Status> {
        let range_end = if keys == 1 { Default::default() } else { key(from + keys) };
        let request =
            RangeRequest { key: key(from), range_end, serializable, ..RangeRequest::default() };
        let key_count =
            self.connection.call::<RangeKeys>("/etcdserverpb.KV/Range", request).await?.kvs.len();
        if key_count as u64 == keys {
            Ok(())
        } else {
            Err(Status::data_loss(format!("{key_count} of {keys} keys were found")))
        }
    }

    /// Writes the client's key if it is unchanged. On the first call, the comparison fails and the
    /// client learns the key's current revision.
    async fn compare_and_set(&mut self) -> Result<(), Status> {
        let own = key(self.number);

        let compare = Compare {
            result: CompareResult::Equal as i32,
            target: CompareTarget::Mod as i32,
            key: own.clone(),
            target_union: Some(TargetUnion::ModRevision(self.revision)),
            ..Compare::default()
        };
        let get = RangeRequest { key: own.clone(), ..RangeRequest::default() };
        let request = TxnRequest {
            compare: vec![compare],
            success: vec![RequestOp { request: Some(Op::RequestPut(put_request(own))) }],
            failure: vec![RequestOp { request: Some(Op::RequestRange(get)) }],
        };

        let response: TxnResponse = self.connection.call("/etcdserverpb.KV/Txn", request).await?;
        let read = response.responses.into_iter().next().and_then(|done| done.response);
        self.revision = match read {
            Some(Done::ResponseRange(found)) => {
                if self.revision != 0 {
                    return Err(Status::data_loss("another client wrote this client's key"));
                }
                found.kvs.first().map_or(0, |kv| kv.mod_revision)
            }
            _ => response.header.map_or(0, |header| header.revision),
        };
        Ok(())
    }

    async fn keep_alive(&mut self) -> Result<(), Status> {
        if self.keep_alive_stream.is_none() {
            let mut client = LeaseClient::new(self.channel.clone());
            let lease = self.grant_lease().await?;
            let (requests, asked) = mpsc::channel(1);
            // Some servers only respond to a stream after its first message.
            let _ = requests.send(LeaseKeepAliveRequest { id: lease }).await;
            let mut responses =
                client.lease_keep_alive(ReceiverStream::new(asked)).await?.into_inner();
            responses.message().await?;
            self.keep_alive_stream = Some(KeepAliveStream { lease, requests, responses });
        }

        let Some(keep_alive_stream) = &mut self.keep_alive_stream else { return Ok(()) };
        let _ = keep_alive_stream
            .requests
            .send(LeaseKeepAliveRequest { id: keep_alive_stream.lease })
            .await;
        match keep_alive_stream.responses.message().await? {
            Some(response) if response.ttl > 0 => Ok(()),
            other => Err(Status::data_loss(format!("the lease has expired: {other:?}"))),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn requested_numbers_of_clients_replace_the_usual_ones() {
        let check = |workload: Workload, asked: &[u64], expect: &[u64]| {
            assert_eq!(workload.clients(asked), expect, "{workload:?}");
        };
        check(Workload::Put, &[], &CLIENTS);
        check(Workload::Range(100), &[], &[RANGE_CLIENTS]);
        check(Workload::Range(100), &[2, 3], &[2, 3]);
        check(Workload::Watch, &[2], &[WATCHERS]);
    }

    #[test]
    fn workload_names_are_unique() {
        for (at, (workload, word, name)) in WORKLOADS.iter().enumerate() {
            assert_eq!(workload.name(), *name);
            assert!(
                WORKLOADS[at + 1..].iter().all(|(_, other, shown)| other != word && shown != name)
            );
        }
    }
}
