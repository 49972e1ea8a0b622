//! A watch stream on each server. It sends requests, records everything that it receives, and
//! detects when both streams have become idle.
//!
//! Each server may pack events into responses as it likes, so the comparison is of each watch's
//! events in order.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use raft_kv_grpc::etcdserverpb::watch_request::RequestUnion;
use raft_kv_grpc::etcdserverpb::{WatchRequest, WatchResponse};
use raft_kv_grpc::mvccpb::Event;
use tokio::sync::mpsc;
use tokio::task::JoinHandle;
use tokio_stream::wrappers::ReceiverStream;

use crate::endpoint::EndpointClient;

/// Longer than the 100 ms interval at which etcd synchronizes its watchers.
const IDLE_TIME: Duration = Duration::from_millis(230);
/// Streams differ if they have not received the same events after this time.
const SETTLE_TIMEOUT: Duration = Duration::from_secs(6);
/// How long to wait for the response to a cancellation. There is none if the watch ID does not
/// exist.
const ACKNOWLEDGE_TIMEOUT: Duration = Duration::from_millis(400);
const CREATE_TIMEOUT: Duration = Duration::from_secs(5);
const POLL_INTERVAL: Duration = Duration::from_millis(5);

/// One item that a watch received.
#[derive(Clone, Debug, PartialEq)]
pub enum WatchItem {
    /// The watch was created at this revision.
    Created(i64),
    /// The watch was canceled.
    Canceled {
        /// The compacted revision, if compaction was the reason.
        compact_revision: i64,
        /// The reason as text.
        reason: String,
    },
    /// A change of a key.
    Event(Event),
    /// A response without events: the progress of the watch.
    Progress(i64),
}

/// The received items of every watch, by watch ID.
pub type WatchItems = BTreeMap<i64, Vec<WatchItem>>;

/// The code and the text of the status with which a stream has ended, if it has.
pub type StreamEnd = Option<(i32, String)>;

#[derive(Debug, Default)]
struct StreamLog {
    items: WatchItems,
    responses: usize,
    acknowledged: usize,
    ended: StreamEnd,
    /// Describes a revision whose events were split over two responses that were not marked as
    /// fragments.
    split: Option<String>,
    fragment: bool,
}

impl StreamLog {
    fn take(&mut self, response: WatchResponse) {
        self.responses += 1;
        let revision = response.header.as_ref().map_or(-1, |header| header.revision);
        let progress = !response.created && !response.canceled && response.events.is_empty();
        self.acknowledged += usize::from(response.created || response.canceled || progress);

        // A watch that was created with the ID -1 shares that ID with every rejected watch, and
        // their relative order is undefined. Its events are therefore recorded separately.
        let shared = response.watch_id == -1 && !response.events.is_empty();
        let id = if shared { i64::MIN } else { response.watch_id };
        let items = self.items.entry(id).or_default();

        if response.created {
            items.push(WatchItem::Created(revision));
        }
        if progress {
            items.push(WatchItem::Progress(revision));
        }

        if let (Some(WatchItem::Event(last)), Some(first), false) =
            (items.last(), response.events.first(), self.fragment)
        {
            let at = |event: &Event| event.kv.as_ref().map_or(0, |kv| kv.mod_revision);
            if at(last) == at(first) {
                let (id, revision) = (response.watch_id, at(first));
                self.split = Some(format!("watch {id}: revision {revision} came in two responses"));
            }
        }

        self.fragment = response.fragment;
        items.extend(response.events.into_iter().map(WatchItem::Event));
        if response.canceled {
            let (compact_revision, reason) = (response.compact_revision, response.cancel_reason);
            items.push(WatchItem::Canceled { compact_revision, reason });
        }
    }
}

/// One open watch stream.
#[derive(Debug)]
pub struct WatchStream {
    log: Arc<Mutex<StreamLog>>,
    sender: mpsc::Sender<WatchRequest>,
    task: JoinHandle<()>,
}

impl WatchStream {
    /// Opens a stream without sending a request.
    pub fn open(endpoint: &EndpointClient, user: Option<&str>) -> Self {
        let (sender, receiver) = mpsc::channel(64);
        let request = endpoint.with_token(ReceiverStream::new(receiver), user);
        let mut client = endpoint.watch.clone();

        let log = Arc::new(Mutex::new(StreamLog::default()));
        let shared_log = Arc::clone(&log);
        let task = tokio::spawn(async move {
            let follow = async {
                let mut stream = client.watch(request).await?.into_inner();
                while let Some(response) = stream.message().await? {
                    shared_log.lock().take(response);
                }
                Ok(())
            };
            let end = follow.await.err().unwrap_or_else(|| tonic::Status::ok(""));
            shared_log.lock().ended = Some((end.code() as i32, end.message().to_owned()));
        });
        Self { log, sender, task }
    }

    /// Sends one request and waits for its acknowledgment.
    pub async fn send(&self, request: WatchRequest) {
        let creates = matches!(request.request_union, Some(RequestUnion::CreateRequest(_)));
        let limit = if creates { CREATE_TIMEOUT } else { ACKNOWLEDGE_TIMEOUT };
        let before = self.log.lock().acknowledged;
        if self.sender.send(request).await.is_err() {
            return;
        }

        let began = Instant::now();
        while began.elapsed() < limit && !self.acknowledged_since(before) {
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    fn acknowledged_since(&self, before: usize) -> bool {
        let log = self.log.lock();
        log.acknowledged > before || log.ended.is_some()
    }

    /// Returns the items that the stream has received so far, and the status with which it ended.
    pub fn items(&self) -> (WatchItems, StreamEnd) {
        let log = self.log.lock();
        (log.items.clone(), log.ended.clone())
    }

    /// Describes a revision that was split over two responses without a fragment mark.
    pub fn split(&self) -> Option<String> {
        self.log.lock().split.clone()
    }

    /// The number of responses so far.
    pub fn responses(&self) -> usize {
        self.log.lock().responses
    }
}

impl Drop for WatchStream {
    fn drop(&mut self) {
        self.task.abort();
    }
}

/// Waits until the streams have `settled` and their number of `responses` has not changed for a
/// while, or until the timeout shows that they differ.
pub async fn wait_until_settled(responses: impl Fn() -> usize, settled: impl Fn() -> bool) {
    let began = Instant::now();
    let mut settled_since: Option<(Instant, usize)> = None;
    while began.elapsed() < SETTLE_TIMEOUT {
        let count = responses();
        match settled_since.filter(|(_, then)| *then == count) {
            Some((since, _)) if since.elapsed() >= IDLE_TIME => return,
            Some(_) => {}
            None => settled_since = settled().then(|| (Instant::now(), count)),
        }
        tokio::time::sleep(POLL_INTERVAL * 4).await;
    }
}
