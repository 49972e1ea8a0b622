//! The Watch service over HTTP/2 in memory, and its behavior without a leader.

use raft_kv::cluster::RaftRole;
use raft_kv::{Leadership, NodeId};
use raft_kv_grpc::etcdserverpb::watch_client::WatchClient;
use tokio::sync::watch as channel;
use tokio_stream::Stream;
use tonic::transport::{Channel, Endpoint, Server};
use tonic::{Code, Request};

use super::*;

pub(super) async fn connected(service: EtcdApi) -> WatchClient<Channel> {
    let (ours, theirs) = tokio::io::duplex(64 * 1024);
    let incoming = tokio_stream::once(Ok::<_, std::io::Error>(theirs));
    tokio::spawn(
        Server::builder().add_service(WatchService(service)).serve_with_incoming(incoming),
    );
    let mut ours = Some(hyper_util::rt::TokioIo::new(ours));
    let connector = tower::service_fn(move |_| {
        let ours = ours.take().ok_or_else(|| std::io::Error::other("it is connected once"));
        async move { ours }
    });
    let endpoint = Endpoint::from_static("http://127.0.0.1");
    WatchClient::new(endpoint.connect_with_connector(connector).await.unwrap())
}

fn requests(
    create: WatchCreateRequest,
    needs_leader: bool,
) -> Request<impl Stream<Item = WatchRequest>> {
    let request = WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) };
    let mut request = Request::new(tokio_stream::once(request));
    if needs_leader {
        request.metadata_mut().insert("hasleader", "true".parse().unwrap());
    }
    request
}

#[tokio::test]
async fn grpc_client_receives_events() {
    let member = TestMember::new().await;
    let mut client = connected(member.service.clone()).await;
    let mut responses = client.watch(requests(watch("a"), true)).await.unwrap().into_inner();
    assert_eq!(kind(&responses.message().await.unwrap().unwrap()), "created 0 at 1");
    member.put("a", "").await;
    // The requests have ended, but the responses continue.
    assert_eq!(kind(&responses.message().await.unwrap().unwrap()), "0: +a@2");
}

#[tokio::test]
async fn only_streams_that_require_a_leader_end_without_one() {
    let member = TestMember::new().await;
    let node = member.node.as_ref().unwrap();
    let leader = |leader| Leadership { term: 1, role: RaftRole::Follower, leader, ready: false };
    let (sender, leadership) = channel::channel(leader(None));
    let etcd = EtcdApi::new(node.local(), node.cluster(), node.id()).with_leadership(leadership);
    let mut client = connected(etcd).await;

    let mut open = async |needs_leader| {
        let mut responses =
            client.watch(requests(watch("a"), needs_leader)).await.unwrap().into_inner();
        assert!(responses.message().await.unwrap().unwrap().created);
        responses
    };

    let (mut other, mut responses) = (open(false).await, open(true).await);
    // A short interval without a leader has no effect, even when the stream has just opened.
    sender.send_replace(leader(Some(NodeId(1))));
    sender.send_replace(leader(None));
    sender.send_replace(leader(Some(NodeId(2))));
    member.put("a", "").await;
    assert_eq!(responses.message().await.unwrap().unwrap().events.len(), 1);

    let began = std::time::Instant::now();
    sender.send_replace(leader(None));
    let late = open(true).await;
    for mut responses in [responses, late] {
        let error = responses.message().await.unwrap_err();
        assert_eq!(error.code(), Code::Unavailable);
        assert_eq!(error.message(), "etcdserver: no leader");
        assert!(began.elapsed() >= Duration::from_secs(3), "three election timeouts");
    }

    assert_eq!(other.message().await.unwrap().unwrap().events.len(), 1);
}
