//! The suite's data, and each kind of request at its largest. All requests go to one member and use
//! one certificate. Each function fails if a request fails or returns a wrong response.

use std::ops::Range;
use std::time::{Duration, Instant};

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use futures_util::future::try_join_all;
use futures_util::{StreamExt, TryStreamExt, stream};
use http_body_util::{BodyExt, Full};
use raft_kv::history::NewPoint;
use raft_kv::serving::limits::{
    Footprint, MAX_DELETE_BYTES, MAX_KEY_BYTES, MAX_RESPONSE_BYTES, MAX_TXN_OPS, MAX_WATCHERS,
    ROLLBACK_TIMEOUT, WATCHER_KEY_BYTES,
};
use raft_kv::{Client, Error, KeyRange, PutRequest, RangeRequest, Revision, Txn, TxnOp};
use raft_kv_grpc::etcdserverpb::kv_client::KvClient;
use raft_kv_grpc::etcdserverpb::range_request::{SortOrder, SortTarget};
use raft_kv_grpc::etcdserverpb::request_op::Request as Op;
use raft_kv_grpc::etcdserverpb::watch_client::WatchClient;
use raft_kv_grpc::etcdserverpb::watch_request::RequestUnion;
use raft_kv_grpc::{etcdserverpb as pb, mvccpb};
use rand::Rng;
use tokio::sync::mpsc;
use tokio::time::sleep;
use tonic::transport::Channel;
use tonic::{Status, Streaming};
use tower::ServiceExt;

use crate::cluster::MemberDirectory;

/// The prefix of the keys with small values. The last of them have a lease.
pub const SMALL: &str = "small/";
const SMALL_KEYS: usize = 300_000;
const LEASED_KEYS: usize = 100_000;
const SMALL_BYTES: usize = 400;
const LEASE: i64 = 7;

/// The prefix of the keys with large values.
pub const LARGE: &str = "large/";
const LARGE_KEYS: usize = 600;
const LARGE_BYTES: usize = 1 << 20;
/// The number of large values that fit into a response that is built in memory.
const LARGE_PER_RESPONSE: usize = MAX_RESPONSE_BYTES / LARGE_BYTES - 1;

/// The prefix of the longest keys. They come in small groups that differ only at the end, so
/// RocksDB's index has to store them whole and cannot shorten them.
pub const LONG: &str = "long/";
const LONG_KEYS: usize = 24_000;
const ALIKE_KEYS: usize = 3;

/// The number of clients that send a large request at once, each on its own connection.
pub const CLIENTS: usize = 12;
/// The number of keys in a page of large values.
const PAGE_KEYS: usize = 50;
/// The number of short requests for large values that are sent at once.
const BURST: usize = 150;
/// The number of writes in progress while the keys are created.
pub const WRITERS: usize = 8;

/// The number of flushes that each create a small blob file. Above 256 files, they are merged.
const FLUSHES: usize = 300;
/// The values that are written between two of these flushes.
const FLUSHED_VALUES: usize = 50;
const FLUSHED_VALUE_BYTES: usize = 20_000;
/// The number of large values that a member misses before it is cut off.
const BACKLOG_VALUES: usize = 300;

const ROLLBACK_POINT: &str = "before-the-deletes";
/// How long the result of a large delete, or a member that catches up, may take.
const COMPLETION_TIMEOUT: Duration = Duration::from_secs(180);
const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// Sends the requests.
#[derive(Clone)]
pub struct Requests {
    pub directory: MemberDirectory,
    pub member: usize,
    /// The connection over QUIC.
    pub client: Client,
}

impl Requests {
    pub async fn connect(directory: MemberDirectory, member: usize) -> Result<Self, String> {
        let client = directory.connect(&[member]).await?.with_timeout(COMPLETION_TIMEOUT);
        Ok(Self { directory, member, client })
    }

    pub async fn put_small_values(&self) -> Result<(), String> {
        self.client.grant_lease_with(LEASE, ROLLBACK_TIMEOUT).await.map_err(text)?;
        let value = random_value(SMALL_BYTES);
        let put = |number| {
            let lease = if number >= SMALL_KEYS - LEASED_KEYS { LEASE } else { 0 };
            TxnOp::Put(PutRequest { lease, ..PutRequest::new(key(SMALL, number), value.clone()) })
        };

        let txns = stream::iter((0..SMALL_KEYS).step_by(MAX_TXN_OPS)).map(|first| {
            let success = (first..SMALL_KEYS.min(first + MAX_TXN_OPS)).map(put).collect();
            self.client.txn(Txn { success, ..Txn::default() })
        });
        txns.buffer_unordered(WRITERS).try_for_each(async |_| Ok(())).await.map_err(text)
    }

    pub async fn put_large_values(&self) -> Result<(), String> {
        let value = random_value(LARGE_BYTES);
        let client = self.etcd_client().await?;

        let puts = stream::iter(0..LARGE_KEYS).map(async |number| {
            let (key, value) = (key(LARGE, number), value.clone());
            client.clone().put(pb::PutRequest { key, value, ..Default::default() }).await
        });
        puts.buffer_unordered(WRITERS / 2).try_for_each(async |_| Ok(())).await.map_err(message)
    }

    pub async fn put_long_keys(&self) -> Result<(), String> {
        let put = |number: usize| {
            let mut key = key(LONG, number % (LONG_KEYS / ALIKE_KEYS)).to_vec();
            key.resize(MAX_KEY_BYTES - size_of::<usize>(), b'k');
            key.extend(number.to_be_bytes());
            self.client.put(key, "")
        };
        let puts = stream::iter(0..LONG_KEYS).map(put);
        puts.buffer_unordered(WRITERS).try_for_each(async |_| Ok(())).await.map_err(text)
    }

    /// Creates as many small files of values as a lightly used member does in five hours.
    pub async fn flush_often(&self) -> Result<(), String> {
        let members = self.client.members().await.map_err(text)?.body;
        let value = random_value(FLUSHED_VALUE_BYTES);

        for flush in 0..FLUSHES {
            let put = |number| {
                TxnOp::put(key("flushed/", flush * FLUSHED_VALUES + number), value.clone())
            };
            let success = (0..FLUSHED_VALUES).map(put).collect();
            self.client.txn(Txn { success, ..Txn::default() }).await.map_err(text)?;

            // Every member flushes after a membership change, even if the change has no effect.
            self.client.update_member(members[0].record.clone()).await.map_err(text)?;
        }
        Ok(())
    }

    /// Writes more than a member's memory to the log.
    pub async fn put_backlog(&self) -> Result<(), String> {
        let value = random_value(LARGE_BYTES);
        let puts =
            stream::iter(0..BACKLOG_VALUES).map(|_| self.client.put("backlog", value.clone()));
        puts.buffer_unordered(WRITERS / 2).try_for_each(async |_| Ok(())).await.map_err(text)
    }

    /// Reads pages through gRPC, JSON and QUIC at once.
    pub async fn read_pages(&self) -> Result<(), String> {
        let page = |number: usize| span(LARGE, number * PAGE_KEYS..(number + 1) * PAGE_KEYS);
        let read = async |number: usize| match number % 4 {
            0 => self.json_range(page(number), PAGE_KEYS).await,
            1 => {
                let found =
                    self.client.range(RangeRequest::new(page(number))).await.map_err(text)?.body;
                expect_keys(found.kvs.len(), PAGE_KEYS)
            }
            _ => self.etcd_range(range(page(number)), PAGE_KEYS).await,
        };
        try_join_all((0..CLIENTS).map(read)).await.map(drop)
    }

    pub async fn read_whole_lists(&self) -> Result<(), String> {
        let small = || self.etcd_range(range(KeyRange::prefix(SMALL)), SMALL_KEYS);
        let large = self.etcd_range(range(KeyRange::prefix(LARGE)), LARGE_KEYS);
        let json = self.json_range(KeyRange::prefix(SMALL), SMALL_KEYS);
        let long = self.etcd_range(range(KeyRange::prefix(LONG)), LONG_KEYS);
        tokio::try_join!(small(), small(), large, json, long).map(drop)
    }

    /// Requests the largest responses that cannot be streamed as they are read: one with the most
    /// bytes, and one with the most keys.
    pub async fn read_largest_responses(&self) -> Result<(), String> {
        let most_keys = MAX_RESPONSE_BYTES / Footprint::Read.of(key(SMALL, 0).len(), 0);
        let most_bytes = span(LARGE, 0..LARGE_PER_RESPONSE);
        let sorted = |keys| pb::RangeRequest {
            sort_order: SortOrder::Descend.into(),
            sort_target: SortTarget::Mod.into(),
            ..range(keys)
        };

        let read = async |number: usize| match number % 4 {
            0 => self.etcd_range(sorted(most_bytes.clone()), LARGE_PER_RESPONSE).await,
            1 => {
                let request =
                    pb::RangeRequest { keys_only: true, ..sorted(span(SMALL, 0..most_keys)) };
                self.etcd_range(request, most_keys).await
            }
            2 => self.etcd_txn([Op::RequestRange(range(most_bytes.clone()))]).await,
            _ => {
                let success = vec![TxnOp::Range(RangeRequest::new(most_bytes.clone()))];
                self.client.txn(Txn { success, ..Txn::default() }).await.map(drop).map_err(text)
            }
        };
        try_join_all((0..2 * CLIENTS).map(read)).await.map(drop)
    }

    pub async fn get_large_values(&self) -> Result<(), String> {
        let client = self.etcd_client().await?;
        let get = async |number: usize| {
            let request = range(KeyRange::key(key(LARGE, number)));
            let etcd = async { client.clone().range(request).await.map_err(message) };
            let quic = async { self.client.get(key(LARGE, number)).await.map_err(text) };
            tokio::try_join!(etcd, quic).map(drop)
        };
        try_join_all((0..BURST).map(get)).await.map(drop)
    }

    /// Creates watches with long keys on one stream, until one is refused.
    pub async fn watch_until_refused(&self) -> Result<(), String> {
        let create = |number| {
            let key = format!("{number:0width$}", width = WATCHER_KEY_BYTES - 1).into();
            watch_request(pb::WatchCreateRequest { key, ..Default::default() })
        };
        // The requests are sent one at a time, because a stream with unsent requests would outlive
        // this call.
        let (creates, mut sent) = mpsc::unbounded_channel();
        let sent = stream::poll_fn(move |context| sent.poll_recv(context));
        let mut client = WatchClient::new(self.channel().await?);
        let mut responses = client.watch(sent).await.map_err(message)?.into_inner();

        for number in 0..MAX_WATCHERS {
            creates.send(create(number)).map_err(text)?;
            match responses.message().await.map_err(message)? {
                Some(response) if !response.canceled => {}
                Some(error) if error.cancel_reason.contains("`memory`") => return Ok(()),
                last => return Err(format!("the last response was {last:?}")),
            }
        }
        Err("no watch was refused".to_owned())
    }

    /// Sends short puts, each of which makes every member read and write a large value.
    pub async fn rewrite_large_values(&self) -> Result<(), String> {
        let client = self.etcd_client().await?;
        let put = async |number: usize| {
            let key = key(LARGE, number);
            let request =
                pb::PutRequest { key, ignore_value: true, prev_kv: true, ..Default::default() };
            client.clone().put(request).await.map(drop).map_err(message)
        };
        try_join_all((0..BURST).map(put)).await.map(drop)
    }

    pub async fn write_and_read(&self) -> Result<(), String> {
        let put = Op::RequestPut(pb::PutRequest { key: "other".into(), ..Default::default() });
        let read = Op::RequestRange(range(span(LARGE, 0..LARGE_PER_RESPONSE)));
        let txns = (0..CLIENTS).map(|_| self.etcd_txn([put.clone(), read.clone()]));
        try_join_all(txns).await.map(drop)
    }

    /// Deletes the most keys and the most bytes that a transaction may.
    pub async fn delete_in_one_batch(&self) -> Result<(), String> {
        let most_keys = MAX_DELETE_BYTES / Footprint::Change.of(key(SMALL, 0).len(), SMALL_BYTES);
        let delete = |number: usize| {
            let (prefix, keys) = if number.is_multiple_of(2) {
                (SMALL, most_keys)
            } else {
                (LARGE, LARGE_PER_RESPONSE)
            };
            let KeyRange { key, end } = span(prefix, number / 2 * keys..(number / 2 + 1) * keys);
            let request = pb::DeleteRangeRequest { key, range_end: end, prev_kv: true };
            self.etcd_txn([Op::RequestDeleteRange(request)])
        };
        try_join_all((0..CLIENTS / 2).map(delete)).await.map(drop)
    }

    pub async fn revoke_large_lease(&self) -> Result<(), String> {
        let left = self.count(SMALL).await? - LEASED_KEYS;
        ignore_unknown_outcome(self.client.revoke_lease(LEASE).await)?;
        self.await_count(SMALL, left).await
    }

    pub async fn delete_all(&self, prefix: &'static str) -> Result<(), String> {
        let request = raft_kv::DeleteRequest::new(KeyRange::prefix(prefix));
        ignore_unknown_outcome(self.client.delete_with(request).await)?;
        self.await_count(prefix, 0).await
    }

    /// Returns the revision of the point.
    pub async fn create_point(&self) -> Result<Revision, String> {
        let point =
            self.client.create_point(ROLLBACK_POINT, NewPoint::default()).await.map_err(text)?.body;
        Ok(point.revision)
    }

    pub async fn roll_back(&self, small_keys: usize) -> Result<(), String> {
        self.client.rollback(ROLLBACK_POINT, None).await.map_err(text)?;
        expect_keys(self.count(SMALL).await?, small_keys)
    }

    /// Watches from `revision` onwards until `events` events have arrived.
    pub async fn resume_watch(
        &self,
        prefix: &'static str,
        revision: Revision,
        prev_kv: bool,
        events: usize,
    ) -> Result<(), String> {
        let mut watch = self.etcd_watch(prefix, revision, prev_kv).await?;
        let mut received = 0;
        while received < events {
            let batch = watch.next().await?;
            received += batch.len();
            if batch.iter().any(|event| event.prev_kv.is_some() != prev_kv) {
                return Err("an event lacks its previous value, or has an unwanted one".to_owned());
            }
        }
        expect_keys(received, events)
    }

    /// Waits until a member has applied all that is committed now.
    pub async fn await_member(&self, member: usize) -> Result<(), String> {
        // Connecting is retried too. Right after an overload, the member may not have noticed yet
        // that the callers have closed their connections, and still refuse new ones.
        retry_until_ok(async || {
            let client = self.directory.connect(&[member]).await?;
            client.get("beat").await.map(drop).map_err(text)
        })
        .await
    }

    pub async fn revision(&self) -> Result<Revision, String> {
        Ok(self
            .client
            .range(RangeRequest::new(KeyRange::key("beat")))
            .await
            .map_err(text)?
            .header
            .revision)
    }

    pub async fn count(&self, prefix: &'static str) -> Result<usize, String> {
        let request = RangeRequest::prefix(prefix).count_only();
        Ok(self.client.range(request).await.map_err(text)?.body.count as usize)
    }

    async fn await_count(&self, prefix: &'static str, keys: usize) -> Result<(), String> {
        retry_until_ok(async || expect_keys(self.count(prefix).await?, keys)).await
    }

    pub async fn channel(&self) -> Result<Channel, String> {
        self.directory.channel_as(&self.directory.client_files(), self.member).await
    }

    /// A client of etcd's API on a new connection.
    pub async fn etcd_client(&self) -> Result<KvClient<Channel>, String> {
        Ok(KvClient::new(self.channel().await?).max_decoding_message_size(usize::MAX))
    }

    async fn etcd_range(&self, request: pb::RangeRequest, keys: usize) -> Result<(), String> {
        let response = self.etcd_client().await?.range(request).await.map_err(message)?;
        expect_keys(response.get_ref().kvs.len(), keys)
    }

    async fn etcd_txn(&self, ops: impl IntoIterator<Item = Op>) -> Result<(), String> {
        let success = ops.into_iter().map(|op| pb::RequestOp { request: Some(op) }).collect();
        let request = pb::TxnRequest { success, ..Default::default() };
        self.etcd_client().await?.txn(request).await.map(drop).map_err(message)
    }

    async fn json_range(&self, KeyRange { key, end }: KeyRange, keys: usize) -> Result<(), String> {
        let body =
            serde_json::json!({ "key": STANDARD.encode(key), "range_end": STANDARD.encode(end) });
        let body = tonic::body::Body::new(Full::new(Bytes::from(body.to_string())));
        let request = http::Request::post("/v3/kv/range").body(body).map_err(text)?;

        let response = self.channel().await?.oneshot(request).await.map_err(text)?;
        let json = response.into_body().collect().await.map_err(message)?.to_bytes();
        if json.ends_with(format!(r#""count":"{keys}"}}"#).as_bytes()) {
            return Ok(());
        }
        Err(format!("the JSON ends with {}", json[json.len().saturating_sub(200)..].escape_ascii()))
    }

    /// Opens a watch of etcd's API with fragments, on a new connection.
    pub async fn etcd_watch(
        &self,
        prefix: &'static str,
        start_revision: Revision,
        prev_kv: bool,
    ) -> Result<EtcdWatch, String> {
        let KeyRange { key, end: range_end } = KeyRange::prefix(prefix);
        let create = pb::WatchCreateRequest {
            key,
            range_end,
            start_revision,
            prev_kv,
            fragment: true,
            ..Default::default()
        };

        let mut client =
            WatchClient::new(self.channel().await?).max_decoding_message_size(usize::MAX);
        let responses =
            client.watch(stream::iter([watch_request(create)])).await.map_err(message)?;
        Ok(EtcdWatch(responses.into_inner()))
    }
}

/// The responses of one watch.
pub struct EtcdWatch(Streaming<pb::WatchResponse>);

impl EtcdWatch {
    /// The events of the next response.
    pub async fn next(&mut self) -> Result<Vec<mvccpb::Event>, String> {
        match self.0.message().await.map_err(message)? {
            Some(response) if !response.canceled => Ok(response.events),
            last => Err(format!("its last response was {last:?}")),
        }
    }
}

pub fn key(prefix: &str, number: usize) -> Bytes {
    format!("{prefix}{number:06}").into()
}

fn span(prefix: &str, numbers: Range<usize>) -> KeyRange {
    KeyRange::span(key(prefix, numbers.start), key(prefix, numbers.end))
}

fn range(KeyRange { key, end }: KeyRange) -> pb::RangeRequest {
    pb::RangeRequest { key, range_end: end, ..Default::default() }
}

pub fn watch_request(create: pb::WatchCreateRequest) -> pb::WatchRequest {
    pb::WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) }
}

pub fn random_value(bytes: usize) -> Bytes {
    let mut value = vec![0; bytes];
    rand::rng().fill_bytes(&mut value);
    value.into()
}

fn expect_keys(found: usize, expected: usize) -> Result<(), String> {
    if found == expected { Ok(()) } else { Err(format!("{found} keys instead of {expected}")) }
}

/// Ignores an unknown outcome, because a large delete continues after its request has timed out.
fn ignore_unknown_outcome<T>(result: Result<T, Error>) -> Result<(), String> {
    match result {
        Ok(_) | Err(Error::Unknown(_)) => Ok(()),
        Err(error) => Err(error.to_string()),
    }
}

/// Repeats `check` until it succeeds, or for [`COMPLETION_TIMEOUT`].
async fn retry_until_ok(check: impl AsyncFn() -> Result<(), String>) -> Result<(), String> {
    let began = Instant::now();
    loop {
        match check().await {
            Err(_) if began.elapsed() < COMPLETION_TIMEOUT => sleep(POLL_INTERVAL).await,
            result => return result,
        }
    }
}

/// Converts an error to the text that the suite reports.
pub fn text(error: impl ToString) -> String {
    error.to_string()
}

/// Converts a gRPC error to the text that the suite reports, including its cause.
pub fn message(status: Status) -> String {
    // The message of a transport error does not say what happened, but its source does.
    let cause = std::error::Error::source(&status).map(|cause| format!(" ({cause:?})"));
    format!("{:?}: {}{}", status.code(), status.message(), cause.unwrap_or_default())
}
