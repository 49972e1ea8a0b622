//! Unary ranges that exceed the memory limit of one response. A client must receive a normal
//! message or an error, and never a wrong result.

use http_body_util::{BodyExt, Full};
use prost::Message;
use raft_kv::{Config, Node};
use raft_kv_grpc::etcdserverpb::kv_client::KvClient;
use raft_kv_grpc::etcdserverpb::range_request::{SortOrder, SortTarget};
use raft_kv_grpc::etcdserverpb::{DeleteRangeRequest, RangeRequest, RangeResponse};
use raft_kv_server::api::EtcdApi;
use raft_kv_server::listener::routes;
use test_kit::free_addr;
use tonic::{Code, Status};
use tower::ServiceExt;

use crate::protos::framed;

const VALUE_BYTES: usize = 900 * 1024;
const KEYS: usize = 90;

/// A member with more data under `large/` than one response may hold in memory.
async fn member(dir: &std::path::Path) -> Node {
    let config = Config::new(dir.join("a"), "a", free_addr().unwrap());
    let node = Node::create(config).await.unwrap();
    node.leadership().wait_for(|leadership| leadership.ready).await.unwrap();
    for at in 0..KEYS {
        node.client().put(key(at), value(at)).await.unwrap();
    }
    node
}

fn router(node: &Node) -> axum::Router {
    routes::grpc(EtcdApi::new(node.local(), node.cluster(), node.id())).prepare().into_axum_router()
}

fn key(at: usize) -> String {
    format!("large/{at:03}")
}

fn value(at: usize) -> Vec<u8> {
    let period: Vec<u8> = (0..256).map(|byte| (byte * (at + 1)) as u8).collect();
    period.repeat(VALUE_BYTES / period.len())
}

fn all() -> RangeRequest {
    RangeRequest { key: "large/".into(), range_end: "large0".into(), ..RangeRequest::default() }
}

#[tokio::test]
#[ignore = "slow"]
async fn large_responses_are_one_message() {
    let temp_dir = tempfile::tempdir().unwrap();
    let node = member(temp_dir.path()).await;
    let mut client = KvClient::new(router(&node)).max_decoding_message_size(usize::MAX);
    let mut check = async |request: RangeRequest, keys: usize, more: bool| {
        let response = client.range(request).await.unwrap().into_inner();
        assert_eq!(response.kvs.len(), keys);
        assert_eq!(response.more, more);
        assert_eq!(response.count, KEYS as i64);
        for (at, kv) in response.kvs.iter().enumerate() {
            assert!(
                kv.key == key(at) && kv.value == value(at),
                "{:?} has its original value",
                kv.key
            );
            assert_eq!(kv.create_revision, at as i64 + 2);
            assert_eq!(kv.version, 1);
        }
        response.header.unwrap()
    };

    let header = check(all(), KEYS, false).await;
    assert_eq!(header.revision, KEYS as i64 + 1);
    assert_eq!(header.member_id, node.id().0);
    check(RangeRequest { limit: 80, ..all() }, 80, true).await;
    check(RangeRequest { serializable: true, ..all() }, KEYS, false).await;

    // Reads an older revision after one key has changed.
    node.client().put(key(3), "x").await.unwrap();
    let header = check(RangeRequest { revision: KEYS as i64 + 1, ..all() }, KEYS, false).await;
    assert_eq!(header.revision, KEYS as i64 + 2);

    let sorted = RangeRequest {
        sort_order: SortOrder::Descend as i32,
        sort_target: SortTarget::Mod as i32,
        ..all()
    };
    assert_eq!(client.range(sorted).await.unwrap_err().code(), Code::ResourceExhausted);
    node.shutdown().await.unwrap();
}

#[tokio::test]
#[ignore = "slow"]
async fn compaction_ends_a_response_in_progress() {
    let temp_dir = tempfile::tempdir().unwrap();
    let node = member(temp_dir.path()).await;
    let request = http::Request::post("/etcdserverpb.KV/Range")
        .header("content-type", "application/grpc")
        .header("te", "trailers")
        .body(Full::new(bytes::Bytes::from(framed(&all().encode_to_vec()))))
        .unwrap();
    let mut body = router(&node).oneshot(request).await.unwrap().into_body();
    let first = body.frame().await.unwrap().unwrap().into_data().unwrap();
    let length = u32::from_be_bytes(first[1..5].try_into().unwrap()) as usize;
    assert!(length > KEYS * VALUE_BYTES);

    let mut client = KvClient::new(router(&node));
    let delete =
        DeleteRangeRequest { key: "large/".into(), range_end: "large0".into(), prev_kv: false };
    let revision = client.delete_range(delete).await.unwrap().into_inner().header.unwrap().revision;
    node.client().compact(revision, true).await.unwrap();

    // Go's client reports the status only if it could decode the message.
    let rest = body.collect().await.unwrap();
    let status = Status::from_header_map(rest.trailers().unwrap()).unwrap();
    assert!(
        status.code() == Code::OutOfRange && status.message().ends_with("compacted"),
        "{status}"
    );
    let message = [&first[5..], &rest.to_bytes()].concat();
    assert_eq!(message.len(), length);
    assert!(RangeResponse::decode(&message[..]).unwrap().kvs.len() < KEYS);
    node.shutdown().await.unwrap();
}
