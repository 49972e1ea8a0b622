//! Fan-out: many watchers of one prefix. Checks that each receives every event once and in order.

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use bytes::{BufMut, BytesMut};
use raft_kv_grpc::etcdserverpb::kv_client::KvClient;
use raft_kv_grpc::etcdserverpb::watch_client::WatchClient;
use raft_kv_grpc::etcdserverpb::watch_request::RequestUnion;
use raft_kv_grpc::etcdserverpb::{PutRequest, WatchCreateRequest, WatchRequest};
use tokio::sync::mpsc;
use tokio::task::JoinSet;
use tokio::time::Instant;
use tokio_stream::wrappers::ReceiverStream;
use tonic::Status;
use tonic::transport::Channel;

use super::clusters::Server;
use super::keys::connections;
use super::window::{DRAIN_TIMEOUT, Window, WorkloadResult};
use crate::data;

/// Clients that write during the measurement.
const WRITERS: usize = 16;
/// Maximum number of puts that the writers may be ahead of the watchers. This measures how fast
/// events arrive, not how large a backlog grows.
const MAX_UNWATCHED_PUTS: u64 = 64;
const POLL_INTERVAL: Duration = Duration::from_millis(1);

/// State shared by writers and watchers.
#[derive(Default)]
struct WatchProgress {
    listening: AtomicU64,
    written: AtomicU64,
    events: AtomicU64,
    error: OnceLock<String>,
}

/// Checks the events of one watcher.
#[derive(Default)]
struct EventOrder {
    revision: i64,
    /// The number of each writer's next put.
    next: [u64; WRITERS],
}

impl EventOrder {
    /// Checks the next event: its revision, and the value that a writer put.
    fn take(&mut self, revision: i64, value: &[u8]) -> Result<(), String> {
        let number = |at: usize| value.get(at..at + 8)?.try_into().map(u64::from_be_bytes).ok();
        let put = number(0).zip(number(8));
        let (writer, number) = put.ok_or_else(|| "an event without a put".to_owned())?;

        let next = self
            .next
            .get_mut(writer as usize)
            .ok_or_else(|| format!("there is no writer {writer}"))?;

        if number != *next {
            return Err(format!("received put {number} of writer {writer}, expected {next}"));
        }
        if revision <= self.revision {
            return Err(format!("revision {revision} arrived after {}", self.revision));
        }

        *next += 1;
        self.revision = revision;
        Ok(())
    }
}

fn value(writer: usize, number: u64) -> bytes::Bytes {
    let mut value = BytesMut::with_capacity(data::VALUE_BYTES);
    value.put_u64(writer as u64);
    value.put_u64(number);
    value.put_slice(&data::value()[16..]);
    value.freeze()
}

/// Measures `watchers` watchers, each with its own stream, by the number of delivered events.
pub async fn fan_out(
    server: &Server,
    first: usize,
    watchers: u64,
    during: Duration,
) -> WorkloadResult {
    let channels = connections(server, first, watchers);
    let of = |number: u64| channels[number as usize % channels.len()].clone();
    let shared = Arc::new(WatchProgress::default());

    let mut listening = JoinSet::new();
    for number in 0..watchers {
        let (channel, shared) = (of(number), shared.clone());
        listening.spawn(async move {
            let result = listen(channel, &shared).await;
            shared.error.get_or_init(|| result.err().unwrap_or_else(|| "a watch ended".to_owned()));
        });
    }

    let all_listen = || shared.listening.load(Ordering::Relaxed) == watchers;
    if let Err(error) = until(&shared, all_listen, "not all watchers were created").await {
        return WorkloadResult { error: Some(error), ..WorkloadResult::default() };
    }

    let window = Window::new(during);
    let mut writing = JoinSet::new();
    for writer in 0..WRITERS {
        writing.spawn(write(of(writer as u64), writer, watchers, window, shared.clone()));
    }

    let mut result = window.meter(server, || shared.events.load(Ordering::Relaxed)).await;
    result.error =
        writing.join_all().await.into_iter().find_map(Result::err).map(|status| status.to_string());

    if result.error.is_none() {
        let due = shared.written.load(Ordering::Relaxed) * watchers;
        let all_came = || shared.events.load(Ordering::Relaxed) == due;
        result.error = until(&shared, all_came, "events are lost").await.err();
    }
    result
}

/// Waits until `is_done` returns true. Fails if a watcher reports an error, or with the message
/// `otherwise` after a time limit.
async fn until(
    shared: &WatchProgress,
    is_done: impl Fn() -> bool,
    otherwise: &str,
) -> Result<(), String> {
    let limit = Instant::now() + DRAIN_TIMEOUT;
    while !is_done() {
        if let Some(error) = shared.error.get() {
            return Err(error.clone());
        }
        if Instant::now() > limit {
            return Err(format!("{otherwise} after {DRAIN_TIMEOUT:?}"));
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
    shared.error.get().map_or(Ok(()), |error| Err(error.clone()))
}

async fn listen(channel: Channel, shared: &WatchProgress) -> Result<(), String> {
    let ended_by = |status: Status| format!("a watch ended: {status}");
    let create =
        WatchCreateRequest { key: "watch".into(), range_end: "watci".into(), ..Default::default() };
    let (requests, receiver) = mpsc::channel(1);
    let _ = requests
        .send(WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) })
        .await;
    let stream = WatchClient::new(channel).watch(ReceiverStream::new(receiver)).await;
    let mut stream = stream.map_err(ended_by)?.into_inner();

    let mut order = EventOrder::default();
    while let Some(response) = stream.message().await.map_err(ended_by)? {
        if response.canceled {
            return Err(format!("a watch was cancelled: {}", response.cancel_reason));
        }
        for kv in response.events.iter().filter_map(|event| event.kv.as_ref()) {
            order.take(kv.mod_revision, &kv.value)?;
        }

        shared.listening.fetch_add(u64::from(response.created), Ordering::Relaxed);
        shared.events.fetch_add(response.events.len() as u64, Ordering::Relaxed);
    }
    // The stream ends when its request stream is dropped.
    drop(requests);
    Ok(())
}

async fn write(
    channel: Channel,
    writer: usize,
    watchers: u64,
    window: Window,
    shared: Arc<WatchProgress>,
) -> Result<(), Status> {
    let mut client = KvClient::new(channel);
    let mut number = 0;
    while !window.is_over() && shared.error.get().is_none() {
        let arrived = shared.events.load(Ordering::Relaxed) / watchers.max(1);
        if shared.written.load(Ordering::Relaxed) > arrived + MAX_UNWATCHED_PUTS {
            tokio::time::sleep(POLL_INTERVAL).await;
            continue;
        }

        let key = format!("watch{writer:02}").into();
        client
            .put(PutRequest { key, value: value(writer, number), ..PutRequest::default() })
            .await?;
        shared.written.fetch_add(1, Ordering::Relaxed);
        number += 1;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lost_duplicate_and_reordered_events_are_detected() {
        let check = |events: &[(i64, usize, u64)], expect: Result<(), &str>| {
            let mut order = EventOrder::default();
            let took = events.iter().try_for_each(|(revision, writer, number)| {
                order.take(*revision, &value(*writer, *number))
            });
            assert_eq!(took, expect.map_err(str::to_owned));
        };
        check(&[(5, 0, 0), (6, 3, 0), (8, 0, 1)], Ok(()));
        check(&[(5, 0, 0), (6, 0, 2)], Err("received put 2 of writer 0, expected 1"));
        check(&[(5, 0, 0), (6, 0, 0)], Err("received put 0 of writer 0, expected 1"));
        check(&[(5, 0, 0), (4, 1, 0)], Err("revision 4 arrived after 5"));
        check(&[(5, 16, 0)], Err("there is no writer 16"));
        assert_eq!(
            EventOrder::default().take(1, b"short"),
            Err("an event without a put".to_owned())
        );
    }
}
