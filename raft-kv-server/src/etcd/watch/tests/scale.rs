//! Many watchers, many streams, and clients that do not read.

use std::time::Instant;

use http_body_util::BodyExt;
use raft_kv::certificates::Identity;
use raft_kv::limits::MAX_KEY_BYTES;
use raft_kv::serving::ClientCertificate;
use raft_kv::{Error, NodeId, NotDone, Role};
use raft_kv_grpc::codec;
use tower::Service;

use super::*;
use crate::api::response_budget::ResponseBudget;
use crate::etcd::kv::tests::by;

#[tokio::test]
async fn ten_thousand_watchers_share_one_stream() {
    let member = TestMember::new().await;
    let mut client = member.open();

    for number in 0..10_000 {
        client.create(watch(&format!("key/{number}")));
    }
    for number in 0..10_000 {
        assert_eq!(kind(&client.next().await), format!("created {number} at 1"));
    }
    assert_eq!(member.watchers().await, 10_000);

    // A write that affects one watcher is sent only to that watcher.
    for (round, number) in [17, 9_999, 0, 5_000].into_iter().enumerate() {
        let key = format!("key/{number}");
        member.put(&key, "").await;
        assert_eq!(kind(&client.next().await), format!("{number}: +{key}@{}", round + 2));
    }
    client.silent_until_progress(5).await;

    let began = Instant::now();
    for number in 0..10_000 {
        client.cancel(number);
    }
    for number in 0..10_000 {
        assert_eq!(kind(&client.next().await), format!("canceled {number}, compacted 0"));
    }
    assert!(
        began.elapsed() < Duration::from_secs(10),
        "cancelling costs more than its own watcher"
    );
    assert_eq!(member.watchers().await, 0);
}

/// One caller can use half of a member's watchers. More are rejected one by one, so its other
/// watchers continue, and other callers still get theirs.
#[tokio::test]
async fn a_caller_leaves_watchers_to_others() {
    let member = TestMember::new().await;
    let cluster = member.node.as_ref().unwrap().cluster();
    let [one, other] = [1, 2].map(|node| {
        ClientCertificate::new(
            Identity { cluster, node: NodeId(node), role: Role::Client },
            Default::default(),
        )
    });

    let mut stream = member.open_as(CallerIdentity::of(&by(&one, ())));
    stream.created(watch("first")).await;
    let mut rest = member.kv.clone().with_certificate(&one).watch_set().unwrap();
    let mut next = 0;

    // Long keys count as many watchers.
    for key in [vec![b'k'; MAX_KEY_BYTES], vec![b'k']] {
        let request = raft_kv::WatchRequest::key(key);
        let error = loop {
            next += 1;
            if let Err(error) = rest.add(next, request.clone()) {
                break error;
            }
        };
        assert!(matches!(error, Error::NotDone(NotDone::LimitReached { .. })), "{error}");
    }

    stream.create(watch("k"));
    let rejected = kind(&stream.next().await);
    assert!(rejected.starts_with("rejected -1: ") && rejected.contains("watches"), "{rejected}");

    let mut others = member.open_as(CallerIdentity::of(&by(&other, ())));
    others.created(watch("k")).await;

    drop(rest);
    let again = stream.created(watch("k")).await;
    let revision = member.put("k", "").await;
    assert_eq!(kind(&stream.next().await), format!("{again}: +k@{revision}"));
}

#[tokio::test]
async fn thousand_streams_with_many_watchers() {
    let member = TestMember::new().await;
    let mut clients: Vec<TestStream> = (0..1000).map(|_| member.open()).collect();
    for client in &clients {
        for number in 0..20 {
            client.create(watch(&format!("key/{number}")));
        }
    }
    for client in &mut clients {
        for number in 0..20 {
            assert_eq!(kind(&client.next().await), format!("created {number} at 1"));
        }
    }
    assert_eq!(member.watchers().await, 20_000);
    member.put("key/7", "").await;
    for client in &mut clients {
        assert_eq!(kind(&client.next().await), "7: +key/7@2");
    }
}

#[tokio::test]
async fn clients_that_do_not_read_are_limited_and_block_no_others() {
    let member = TestMember::new().await;
    let mut stalled = member.open();
    let mut other = member.open();
    for number in 0..100 {
        stalled.created(watch_prefix("a")).await;
        assert_eq!(other.created(watch_prefix("a")).await, number);
    }

    let value = "x".repeat(10_000);
    for round in 2..=101 {
        assert_eq!(member.put("a", &value).await, round);
        let mut left = 100;
        while left > 0 {
            left -= other.next().await.events.len();
        }
    }

    // 100 MB were sent to the client that reads. For the other one, the service produced only what
    // its connection may buffer: the queue, and the response that waits for space in it.
    let queued = stalled.responses.get_ref().0.queued();
    assert!(queued <= crate::etcd::watch::queue::QUEUED_RESPONSES, "{queued} responses are queued");

    // When the client reads again, no event is missing.
    let mut responses = Vec::new();
    let mut last = [0; 100];
    while last.iter().any(|last| *last < 101) {
        let response = stalled.next().await;
        last[response.watch_id as usize] = revision_of(response.events.last().unwrap());
        responses.push((response.watch_id, response.events.len()));
    }

    let most = responses.iter().map(|(_, events)| *events).max().unwrap();
    assert!(most > 50, "pending events are not combined into few responses: {most}");
}

#[tokio::test]
async fn small_events_pass_large_ones_that_wait_for_budget() {
    let mut member = TestMember::new().await;
    let old = member.put("large", &"v".repeat(100_000)).await;
    member = member.restarted().await;
    let budget = ResponseBudget::of(1 << 20);
    member.service = member.service.with_budget(budget.clone());
    let all = budget.take(1 << 20).await;

    let mut stream = member.open();
    let from_disk = WatchCreateRequest { start_revision: old, ..watch("large") };
    for request in [from_disk, watch("large"), watch("large"), watch("small")] {
        stream.created(request).await;
    }

    member.put("large", &"v".repeat(100_000)).await;
    for _ in 0..3 {
        let revision = member.put("small", &"v".repeat(10_000)).await;
        assert_eq!(kind(&stream.next().await), format!("3: +small@{revision}"));
    }

    stream.cancel(1);
    assert_eq!(kind(&stream.next().await), "canceled 1, compacted 0");

    drop(all);
    let mut events = Vec::new();
    while events.len() < 3 {
        let response = stream.next().await;
        events.extend(response.events.iter().map(|event| (response.watch_id, revision_of(event))));
    }
    events.sort_by_key(|(watcher, _)| *watcher);
    assert_eq!(events, [(0, 2), (0, 3), (2, 3)]);
}

/// The frames of a stream's response, as a connection receives them.
struct Wire {
    body: tonic::body::Body,
    _requests:
        mpsc::UnboundedSender<Result<http_body::Frame<bytes::Bytes>, std::convert::Infallible>>,
}

impl Wire {
    /// Watches all keys that start with `k`, through all layers of a connection.
    async fn open(service: &EtcdApi) -> Self {
        let create = RequestUnion::CreateRequest(watch_prefix("k"));
        let frame = codec::encode(&WatchRequest { request_union: Some(create) });
        let (requests, received) = mpsc::unbounded_channel();
        requests.send(Ok(http_body::Frame::data(frame))).unwrap();
        let body = http_body_util::StreamBody::new(UnboundedReceiverStream::new(received));
        let request = http::Request::post("/etcdserverpb.Watch/Watch")
            .header("content-type", "application/grpc")
            .body(tonic::body::Body::new(body))
            .unwrap();
        let mut server = WatchService(service.clone());
        let mut body = server.call(request).await.unwrap().into_body();
        // The response to the create request.
        body.frame().await.unwrap().unwrap();
        Self { body, _requests: requests }
    }

    async fn frame(&mut self) -> Result<usize, tonic::Status> {
        let frame = tokio::time::timeout(TIMEOUT, self.body.frame()).await.expect("in time");
        Ok(frame.expect("it goes on")?.into_data().expect("no trailers").len())
    }
}

/// Clients that do not read hold no more than the budget, and do not block clients that read.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn stalled_streams_stay_within_the_budget_and_block_no_others() {
    const STREAMS: usize = 40;
    const VALUE: usize = 600 * 1024;
    const WHOLE: usize = 4 * 1024 * 1024;
    let member = TestMember::new().await;
    let budget = ResponseBudget::of(WHOLE).with_stall(Duration::from_millis(300));
    tokio::spawn(budget.clone().abort_unread_responses());
    let service = etcd(member.node.as_ref().unwrap()).with_budget(budget.clone());

    let mut stalled = Vec::new();
    for _ in 0..STREAMS {
        stalled.push(Wire::open(&service).await);
    }
    let mut reader = Wire::open(&service).await;

    member.put_all([("k".to_owned(), vec![b'v'; VALUE])]).await;
    // Each client takes what fits into the buffer of its connection, and then stops reading.
    let begun = stalled.into_iter().map(|mut wire| {
        tokio::spawn(async move {
            let first = wire.frame().await;
            (wire, first)
        })
    });
    let begun: Vec<_> = begun.collect();

    // In the meantime, another client reads without being blocked.
    let mut bytes = 0;
    while bytes < VALUE {
        bytes += reader.frame().await.unwrap();
    }

    // No client disconnects: the others can only start because some responses are aborted.
    let mut stalled = Vec::new();
    for begun in begun {
        let (wire, first) = tokio::time::timeout(TIMEOUT, begun).await.expect("in time").unwrap();
        assert!(first.unwrap() <= 64 * 1024);
        stalled.push(wire);
    }

    let mut ended = 0;
    for wire in &mut stalled {
        if let Err(status) = wire.frame().await {
            assert_eq!(status.message(), "etcdserver: too many requests; try again");
            ended += 1;
        }
    }
    // The budget is smaller than all responses together, so most of them must have been aborted.
    let fit = WHOLE / VALUE;
    assert!(ended >= STREAMS - fit, "{ended} of {STREAMS} were aborted");

    drop((reader, stalled));
    let deadline = tokio::time::Instant::now() + TIMEOUT;
    while budget.free() < WHOLE {
        assert!(tokio::time::Instant::now() < deadline, "{} bytes are free", budget.free());
        tokio::task::yield_now().await;
    }
}
