//! Tests of the Watch service with a real member in this process.

mod bugs;
mod concurrency;
mod large_revisions;
mod model;
mod protocol;
mod relist;
mod scale;
mod tokens;
mod transport;

use std::path::Path;
use std::time::Duration;

use raft_kv::config::Overrides;
use raft_kv::{
    Config, DeleteRequest, KeyRange, LocalMember, Node, PutRequest, Revision, Tuning, Txn, TxnOp,
};
use raft_kv_grpc::etcdserverpb::watch_request::RequestUnion;
use raft_kv_grpc::etcdserverpb::{
    WatchCancelRequest, WatchCreateRequest, WatchProgressRequest, WatchRequest, WatchResponse,
};
use tokio::sync::mpsc;
use tokio_stream::StreamExt;
use tokio_stream::wrappers::UnboundedReceiverStream;
use tonic::Status;

use super::{WatchResponses, WatchService};
use crate::api::{CallerIdentity, EtcdApi};

/// Timeout of every wait.
const TIMEOUT: Duration = Duration::from_secs(20);

/// A member and its Watch service.
pub(crate) struct TestMember {
    pub(crate) node: Option<Node>,
    pub(crate) kv: LocalMember,
    pub(crate) service: EtcdApi,
    temp_dir: tempfile::TempDir,
}

fn tuning() -> Tuning {
    Tuning::default().log_segment_bytes(4 * 1024 * 1024)
}

pub(crate) fn etcd(node: &Node) -> EtcdApi {
    EtcdApi::new(node.local(), node.cluster(), node.id())
}

pub(crate) fn config(dir: &Path) -> Config {
    let listen_addr = test_kit::free_addr().unwrap();
    Config::new(dir.join("one"), "one", listen_addr).tuning(tuning())
}

impl TestMember {
    pub(crate) async fn new() -> Self {
        Self::with_tuning(tuning()).await
    }

    async fn with_tuning(tuning: Tuning) -> Self {
        let temp_dir = tempfile::tempdir().unwrap();
        let node = Node::create(config(temp_dir.path()).tuning(tuning)).await.unwrap();
        let service = etcd(&node);
        let member = Self { kv: node.local(), node: Some(node), service, temp_dir };
        // The first write waits for the first leader.
        member.delete("nothing").await;
        member
    }

    /// Restarts the member. Nothing is left in memory, so the history is read from disk.
    async fn restarted(self) -> Self {
        let Self { node, temp_dir, kv, service } = self;
        drop((kv, service));
        node.unwrap().shutdown().await.unwrap();
        let dir = temp_dir.path().join("one");
        let deadline = tokio::time::Instant::now() + TIMEOUT;
        let node = loop {
            // The tasks of its streams may hold the data directory a moment longer.
            match Node::open(&dir, Overrides::default(), tuning()).await {
                Ok(node) => break node,
                Err(error) => assert!(tokio::time::Instant::now() < deadline, "{error}"),
            }
            tokio::task::yield_now().await;
        };
        let (kv, service) = (node.local(), etcd(&node));
        let member = Self { node: Some(node), kv, service, temp_dir };
        member.delete("nothing").await;
        member
    }

    pub(crate) async fn put(&self, key: &str, value: &str) -> Revision {
        self.kv.put(key, value).await.unwrap()
    }

    pub(crate) async fn delete(&self, key: &str) -> Revision {
        self.kv.delete_with(DeleteRequest::key(key.to_owned())).await.unwrap().header.revision
    }

    async fn watchers(&self) -> u64 {
        self.kv.info().await.unwrap().body.watchers
    }

    /// Puts several keys in one revision.
    async fn put_all(&self, keys: impl IntoIterator<Item = (String, Vec<u8>)>) -> Revision {
        let puts = keys.into_iter().map(|(key, value)| TxnOp::put(key, value));
        self.kv.txn(Txn::new().then(puts)).await.unwrap().header.revision
    }

    fn open(&self) -> TestStream {
        self.open_as(CallerIdentity::default())
    }

    fn open_as(&self, identity: CallerIdentity) -> TestStream {
        let (requests, received) = mpsc::unbounded_channel();
        let received = UnboundedReceiverStream::new(received);
        let responses = self.service.watch_stream(identity, true, received).unwrap();
        TestStream { requests: Some(requests), responses }
    }
}

/// One watch stream from the client's side.
struct TestStream {
    requests: Option<mpsc::UnboundedSender<Result<WatchRequest, Status>>>,
    responses: WatchResponses,
}

/// Watches one key from the current revision on, with an id chosen by the server.
fn watch(key: &str) -> WatchCreateRequest {
    WatchCreateRequest { key: key.to_owned().into(), ..WatchCreateRequest::default() }
}

/// Watches all keys with this prefix.
fn watch_prefix(prefix: &str) -> WatchCreateRequest {
    WatchCreateRequest { range_end: KeyRange::prefix(prefix.to_owned()).end, ..watch(prefix) }
}

impl TestStream {
    fn send(&self, union: RequestUnion) {
        let request = WatchRequest { request_union: Some(union) };
        self.requests.as_ref().expect("it has not ended").send(Ok(request)).unwrap();
    }

    fn create(&self, create: WatchCreateRequest) {
        self.send(RequestUnion::CreateRequest(create));
    }

    fn cancel(&self, watch_id: i64) {
        self.send(RequestUnion::CancelRequest(WatchCancelRequest { watch_id }));
    }

    fn request_progress(&self) {
        self.send(RequestUnion::ProgressRequest(WatchProgressRequest {}));
    }

    async fn next(&mut self) -> WatchResponse {
        self.next_or_end().await.expect("the stream goes on").expect("no error")
    }

    async fn next_or_end(&mut self) -> Option<Result<WatchResponse, Status>> {
        tokio::time::timeout(TIMEOUT, self.responses.next()).await.expect("no response in time")
    }

    /// Creates a watcher and expects success. Returns its id.
    async fn created(&mut self, create: WatchCreateRequest) -> i64 {
        self.create(create);
        let response = self.next().await;
        assert!(
            response.created && !response.canceled && response.events.is_empty(),
            "{response:?}"
        );
        response.watch_id
    }

    /// All responses up to and including the first one for which `last` is true.
    async fn until(&mut self, last: impl Fn(&WatchResponse) -> bool) -> Vec<WatchResponse> {
        let mut all = Vec::new();
        loop {
            let response = self.next().await;
            let done = last(&response);
            all.push(response);
            if done {
                return all;
            }
        }
    }

    /// Expects that no other response precedes the progress response.
    async fn silent_until_progress(&mut self, revision: Revision) {
        self.request_progress();
        let response = self.next().await;
        assert_eq!(kind(&response), format!("progress of -1 at {revision}"));
    }
}

/// A response as one line of text.
fn kind(response: &WatchResponse) -> String {
    let revision = response.header.as_ref().expect("every response has a header").revision;
    let id = response.watch_id;

    match response {
        WatchResponse { created: true, canceled: true, cancel_reason, .. } => {
            format!("rejected {id}: {cancel_reason}")
        }
        WatchResponse { created: true, .. } => format!("created {id} at {revision}"),
        WatchResponse { canceled: true, compact_revision, cancel_reason, .. } => {
            format!("canceled {id}, compacted {compact_revision} {cancel_reason}")
                .trim_end()
                .to_owned()
        }
        WatchResponse { events, .. } if events.is_empty() => {
            format!("progress of {id} at {revision}")
        }
        WatchResponse { events, fragment, .. } => {
            let last = events.iter().map(revision_of).max().unwrap();
            assert!(last <= revision, "the header is behind the events");
            let more = if *fragment { " and more" } else { "" };
            format!("{id}: {}{more}", events.iter().map(event_text).collect::<Vec<_>>().join(" "))
        }
    }
}

fn revision_of(event: &raft_kv_grpc::mvccpb::Event) -> Revision {
    event.kv.as_ref().expect("every event has its key").mod_revision
}

fn event_text(event: &raft_kv_grpc::mvccpb::Event) -> String {
    let kv = event.kv.as_ref().expect("every event has its key");
    let sign = if event.r#type == 0 { "+" } else { "-" };
    let key = String::from_utf8_lossy(&kv.key);
    let before =
        event.prev_kv.as_ref().map_or(String::new(), |before| format!("<{}", before.mod_revision));
    format!("{sign}{key}@{}{before}", kv.mod_revision)
}
