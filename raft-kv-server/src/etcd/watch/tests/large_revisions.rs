//! Revisions that the store reads in parts.

use raft_kv::serving::limits::MAX_JSON_WATCH_MESSAGE_BYTES;
use tokio_stream::Stream;
use tonic::Streaming;

use super::transport::connected;
use super::*;
use crate::api::response_budget::ResponseBudget;
use crate::etcd::watch::DecodedResponses;
use crate::etcd::watch::queue::Framing;

const VALUE_BYTES: usize = 100_000;
/// The keys of each of the prefixes `a` and `b`. Together they are too large for the gateway.
const KEYS: usize = 100;
const _: () = assert!(2 * KEYS * VALUE_BYTES > MAX_JSON_WATCH_MESSAGE_BYTES);

/// A member, and the revision of a rollback that has restored all keys. One put follows it.
async fn after_rollback() -> (TestMember, Revision) {
    let member = TestMember::new().await;
    for number in 0..KEYS {
        member
            .put_all(["a", "b"].map(|prefix| (format!("{prefix}/{number}"), vec![1; VALUE_BYTES])))
            .await;
    }
    member.kv.create_point("good", Default::default()).await.unwrap();
    member.kv.delete_with(DeleteRequest::prefix("a/")).await.unwrap();
    member.kv.delete_with(DeleteRequest::prefix("b/")).await.unwrap();

    let header = member.kv.rollback("good", None).await.unwrap().header;
    member.put("a/last", "").await;
    (member, header.revision)
}

fn watch_from(start_revision: Revision, prefix: &str, fragment: bool) -> WatchCreateRequest {
    WatchCreateRequest { start_revision, fragment, ..watch_prefix(prefix) }
}

async fn open_grpc(
    service: EtcdApi,
    watchers: Vec<WatchCreateRequest>,
) -> Streaming<WatchResponse> {
    let request =
        |create| WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) };
    let requests: Vec<_> = watchers.into_iter().map(request).collect();
    let mut client = connected(service).await.max_decoding_message_size(usize::MAX);
    client.watch(tokio_stream::iter(requests)).await.unwrap().into_inner()
}

/// The next response with events, joined from its fragments.
async fn joined(
    responses: &mut (impl Stream<Item = Result<WatchResponse, Status>> + Unpin),
) -> WatchResponse {
    let mut next =
        async || tokio::time::timeout(TIMEOUT, responses.next()).await.unwrap().unwrap().unwrap();
    let mut response = next().await;
    while response.created {
        response = next().await;
    }

    while response.fragment {
        let fragment = next().await;
        assert_eq!(
            fragment.watch_id, response.watch_id,
            "a response between the fragments of another one"
        );
        response.events.extend(fragment.events);
        response.fragment = fragment.fragment;
    }
    response
}

#[tokio::test]
async fn each_watcher_gets_a_rollback_as_one_response() {
    let (member, rollback) = after_rollback().await;
    let watchers = [("a", true), ("b", true), ("a", false), ("b", false)]
        .map(|(prefix, fragment)| watch_from(rollback, prefix, fragment));

    // This budget has room for one part at a time.
    let service = member.service.clone().with_budget(ResponseBudget::of(2 << 20));
    let grpc = open_grpc(service, watchers.to_vec()).await;
    let gateway = member.open();
    for create in watchers {
        gateway.create(create);
    }

    let streams: [Box<dyn Stream<Item = _> + Unpin>; 2] =
        [Box::new(grpc), Box::new(gateway.responses)];
    for mut responses in streams {
        let mut sizes = vec![Vec::new(); 4];
        for _ in 0..6 {
            let response = joined(&mut responses).await;
            sizes[response.watch_id as usize].push(response.events.len());
        }
        assert_eq!(sizes, [vec![KEYS, 1], vec![KEYS], vec![KEYS, 1], vec![KEYS]]);
    }
}

#[tokio::test]
async fn a_revision_above_the_limit_ends_the_watch_as_compacted() {
    let (member, rollback) = after_rollback().await;
    let both = |from| WatchCreateRequest { range_end: "c".into(), ..watch_from(from, "a", false) };
    let mut client = member.open();

    client.created(both(rollback)).await;
    let response = client.next().await;
    assert_eq!(kind(&response), format!("canceled 0, compacted {}", rollback + 1));

    client.created(both(response.compact_revision)).await;
    assert_eq!(kind(&client.next().await), format!("1: +a/last@{}", rollback + 1));
}

#[tokio::test]
async fn a_compaction_never_leaves_a_client_with_half_a_revision() {
    let (member, rollback) = after_rollback().await;
    let begin = async |fragment| {
        let create = RequestUnion::CreateRequest(watch_from(rollback, "a", fragment));
        let requests = tokio_stream::once(Ok(WatchRequest { request_union: Some(create) }));
        let (mut pieces, _) = member
            .service
            .start_watch(CallerIdentity::default(), false, requests, Framing::Pieces)
            .unwrap();
        // The creation, and the beginning of the revision.
        for _ in 0..2 {
            pieces.next().await.unwrap().0.unwrap();
        }
        pieces
    };
    let mut fragments = DecodedResponses(begin(true).await).map(|(response, _)| response.unwrap());
    let message = begin(false).await;

    member.kv.compact(rollback + 1, false).await.unwrap();

    let response = (&mut fragments).filter(|response| !response.fragment).next().await.unwrap();
    assert_eq!(kind(&response), format!("canceled 0, compacted {}", rollback + 1));
    let failed = message.filter_map(|(piece, _)| piece.err()).next().await.unwrap();
    assert_eq!(failed.code(), tonic::Code::Unavailable);
}
