//! Large range requests, streamed and in pages, with concurrent writes. They are sent to a member
//! in this process and over the network.

use super::support::{cluster, eventually, put, shut_down};
use crate::certificates::credentials_of;
use crate::client::Reply;
use crate::kv::{RangeChunk, SortOrder};
use crate::{
    Client, DeleteRequest, Error, KeyRange, KeyValue, RangeRequest, Rejection, Txn, TxnOp,
};

const KEYS: usize = 2000;

fn key_of(number: usize) -> String {
    format!("pods/{number:06}")
}

/// Values from 0 bytes to many KiB. Small ones are stored in the record itself, large ones
/// separately.
fn value_of(number: usize) -> String {
    number.to_string().repeat(if number.is_multiple_of(100) { 20_000 } else { number % 40 })
}

async fn fill(client: &Client) {
    for from in (0..KEYS).step_by(100) {
        let puts =
            (from..from + 100).map(|number| TxnOp::Put(put(&key_of(number), &value_of(number))));
        client.txn(Txn { success: puts.collect(), ..Txn::default() }).await.unwrap();
    }
}

fn pods() -> RangeRequest {
    RangeRequest::prefix("pods/")
}

async fn local_and_remote_clients(name: &str) -> (tempfile::TempDir, crate::Node, [Client; 2]) {
    let dir = tempfile::tempdir().unwrap();
    let node = cluster(dir.path(), &[name]).await.remove(0);
    let (credentials, addr) = credentials_of(dir.path().join(name)).unwrap();
    let remote = Client::connect(&[addr], credentials).await.unwrap();
    let clients = [node.client(), remote];
    fill(&clients[0]).await;
    (dir, node, clients)
}

/// Reads a complete stream. With `disturb`, keys that were not sent yet are changed and deleted
/// between the chunks.
async fn collect(client: &Client, request: RangeRequest, disturb: bool) -> Vec<RangeChunk> {
    let mut stream = client.range_stream(request).await.unwrap();
    let mut chunks: Vec<RangeChunk> = Vec::new();
    while let Some(chunk) = stream.next().await.unwrap() {
        if disturb && chunks.len() < 3 {
            client.put(key_of(KEYS - 1 - chunks.len()), "later").await.unwrap();
            client.put(format!("pods/new{}", chunks.len()), "later").await.unwrap();
            client.delete_with(DeleteRequest::key(key_of(KEYS - 10 - chunks.len()))).await.unwrap();
        }
        chunks.push(chunk);
    }
    assert!(stream.next().await.unwrap().is_none(), "the stream stays at its end");
    let (last, before) = chunks.split_last().unwrap();
    assert!(last.last && before.iter().all(|chunk| !chunk.last && !chunk.response.more));
    chunks
}

fn keys(chunks: Vec<RangeChunk>) -> Vec<KeyValue> {
    chunks.into_iter().flat_map(|chunk| chunk.response.kvs).collect()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn a_stream_has_one_revision_and_bounded_chunks() {
    let (_dir, node, clients) = local_and_remote_clients("stream").await;
    for client in &clients {
        let Reply { header, body: whole } = client.range(pods()).await.unwrap();
        let chunks = collect(client, pods(), true).await;
        assert_eq!(chunks[0].response.kvs.len(), 10);
        assert_eq!(chunks[1].response.kvs.len(), 20);
        let largest = 1 << 20;
        for chunk in &chunks {
            let bytes: usize = chunk.response.kvs.iter().map(|kv| kv.value.len()).sum();
            assert!(bytes < 2 * largest, "{bytes}");
            assert_eq!(chunk.header.revision, header.revision);
        }
        let last = chunks.last().unwrap().response.clone();
        assert_eq!(last.count, whole.count);
        assert!(!last.more);
        assert_eq!(keys(chunks), whole.kvs, "the stream shows the revision of its start");

        let limited = RangeRequest { limit: 25, keys_only: true, ..pods() };
        let page = client.range(limited.clone()).await.unwrap().body;
        let chunks = collect(client, limited, false).await;
        let last = chunks.last().unwrap().response.clone();
        assert!(last.more);
        assert_eq!(last.count, page.count);
        assert_eq!(keys(chunks), page.kvs);
        for (request, expect) in [
            (RangeRequest { count_only: true, ..pods() }, page.count),
            (RangeRequest { range: KeyRange::key(key_of(7)), ..pods() }, 1),
            (RangeRequest { range: KeyRange::key("none"), ..pods() }, 0),
            (RangeRequest { limit: -3, serializable: true, ..pods() }, page.count),
            (RangeRequest { revision: header.revision, ..pods() }, whole.count),
        ] {
            let chunks = collect(client, request.clone(), false).await;
            let current = client.range(request.clone()).await.unwrap().header.revision;
            assert_eq!(chunks[0].header.revision, current, "{request:?}");
            assert_eq!(chunks.last().unwrap().response.count, expect, "{request:?}");
            let sent = if request.count_only { 0 } else { expect };
            assert_eq!(keys(chunks).len() as i64, sent);
        }
    }
    node.shutdown().await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn unsupported_and_compacted_streams_fail() {
    let (_dir, node, clients) = local_and_remote_clients("refused").await;

    for client in &clients {
        let sorted = RangeRequest { sort_order: SortOrder::Descend, ..pods() };
        let filtered = RangeRequest { min_mod_revision: 3, ..pods() };
        for request in [sorted, filtered] {
            let error = client.range_stream(request).await.err();
            let field = matches!(&error, Some(Error::Rejected(Rejection::Invalid { field, .. })) if field == "sort or filter");
            assert!(field, "{error:?}");
        }

        let future = client.range_stream(RangeRequest { revision: 1 << 40, ..pods() }).await.err();
        assert!(
            matches!(future, Some(Error::Rejected(Rejection::FutureRevision { .. }))),
            "{future:?}"
        );

        let mut stream = client.range_stream(pods()).await.unwrap();
        let first = stream.next().await.unwrap().unwrap();
        client.put("other", "v").await.unwrap();
        client.compact(first.header.revision + 1, false).await.unwrap();
        let error = stream.next().await.err();
        assert!(matches!(error, Some(Error::Rejected(Rejection::Compacted { .. }))), "{error:?}");

        let old = client.range_stream(RangeRequest { revision: 1, ..pods() }).await.err();
        assert!(matches!(old, Some(Error::Rejected(Rejection::Compacted { .. }))), "{old:?}");
    }

    node.shutdown().await.unwrap();
}

/// Chunks grow while values are small, until the next one would exceed the maximum response size.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn a_stream_handles_growing_values() {
    let (_dir, node, clients) = local_and_remote_clients("large").await;
    const LARGE: usize = 900 * 1024;
    for number in 0..30 {
        clients[0].put(format!("mixed/1/{number:03}"), "x".repeat(LARGE)).await.unwrap();
    }
    for number in 0..200 {
        clients[0].put(format!("mixed/0/{number:03}"), "x").await.unwrap();
    }
    for client in &clients {
        let request = RangeRequest::prefix("mixed/");
        let sorted = RangeRequest { sort_order: SortOrder::Descend, ..request.clone() };
        let error = client.range(sorted).await.err();
        assert!(
            matches!(error, Some(Error::Rejected(Rejection::ResponseTooLarge { .. }))),
            "{error:?}"
        );

        let keys = keys(collect(client, request.clone(), false).await);
        let page = client.range(request.limit(229)).await.unwrap().body;
        assert!(page.more && page.count == 230 && page.kvs == keys[..229]);
        let bytes: usize = keys.iter().map(|kv| kv.value.len()).sum();
        assert_eq!(keys.len(), 230);
        assert_eq!(bytes, 30 * LARGE + 200);
        assert!(keys.is_sorted_by(|a, b| a.key < b.key));
    }
    node.shutdown().await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn pages_count_the_remaining_keys() {
    let (_dir, node, clients) = local_and_remote_clients("pages").await;

    for client in &clients {
        let whole = client.range(RangeRequest { keys_only: true, ..pods() }).await.unwrap().body;
        let mut request = RangeRequest { limit: 300, keys_only: true, ..pods() };
        let mut found = Vec::new();

        loop {
            let Reply { header, body: page } = client.range(request.clone()).await.unwrap();
            assert_eq!(page.count + found.len() as i64, whole.count);
            found.extend(page.kvs);

            let newer = RangeRequest { count_only: true, ..pods() };
            let before = client.range(newer.clone()).await.unwrap().body.count;
            client.put(format!("pods/x{}", found.len()), "later").await.unwrap();
            client.put(key_of(5), "again").await.unwrap();
            client.put("elsewhere", "later").await.unwrap();
            let after = client.range(newer).await.unwrap().body.count;
            assert!(after == before + 1 || after == before, "{before} {after}");

            if !page.more {
                break;
            }
            request.revision =
                if request.revision > 0 { request.revision } else { header.revision };
            let mut next = found[found.len() - 1].key.to_vec();
            next.push(0);
            request.range = KeyRange::span(next, request.range.end.clone());
        }
        assert_eq!(found, whole.kvs);

        // With a filter, the count is that of all keys in the range.
        let filtered = RangeRequest { min_mod_revision: 1, keys_only: true, ..pods() };
        let scanned = client.range(filtered).await.unwrap().body;
        let counted = client.range(RangeRequest { count_only: true, ..pods() }).await.unwrap().body;
        assert_eq!(scanned.kvs.len() as i64, counted.count);
    }

    node.shutdown().await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn all_members_have_the_same_checksum() {
    let dir = tempfile::tempdir().unwrap();
    let nodes = cluster(dir.path(), &["a", "b", "c"]).await;
    let client = nodes[0].client();

    fill(&client).await;
    fill(&client).await;
    // This compacts one member immediately. The others may still have the old revisions.
    client.compact(30, true).await.unwrap();
    let revision = client.put("last", "v").await.unwrap();

    let mut found = Vec::new();
    for node in &nodes {
        let hash = eventually("the last write and the compaction are applied", async || {
            let hash = node.client().hash_kv(revision).await.ok()?.body;
            (hash.compacted == 30).then_some(hash)
        });
        found.push(hash.await);
    }
    assert!(found.iter().all(|hash| *hash == found[0]), "{found:?}");

    let older = client.hash_kv(revision - 1).await.unwrap().body;
    assert_ne!(older.hash, found[0].hash);
    let error = client.hash_kv(29).await.err();
    assert!(matches!(error, Some(Error::Rejected(Rejection::Compacted { .. }))), "{error:?}");

    shut_down(nodes).await;
}
