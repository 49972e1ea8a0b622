//! The storage quota and low disk space in a running cluster. Writes are rejected before they are
//! proposed, and work again as soon as there is space.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use super::support::{
    cluster, cluster_of, committed, config, end, eventually, free_space, put, retried, shut_down,
    tuning, until, value,
};
use crate::backups::BackupError;
use crate::config::Overrides;
use crate::history::{NewPoint, UndoRequest};
use crate::kv::IdempotencyKey;
use crate::orchestration::KeyValueStore;
use crate::quota::{AlarmKind, AlarmRequest, Usage};
use crate::serving::migration::{Export, ExportedValues, SendBlock, StateRecord};
use crate::{
    Client, Config, DeleteRequest, Error, Node, NotDone, PutRequest, Rejection, Txn, TxnOp,
};

async fn usage(client: &Client) -> Usage {
    client.quota().await.unwrap().body
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn writes_over_the_quota_are_rejected_before_they_are_proposed() {
    let dir = tempfile::tempdir().unwrap();
    let nodes = cluster(dir.path(), &["a", "b"]).await;
    let (one, two) = (nodes[0].client(), nodes[1].client());

    assert_eq!(usage(&one).await, Usage { bytes: 0, keys: 0, quota: Some(8 << 30) });
    one.put("key", "12345").await.unwrap();

    let set = two.set_quota(Some(10)).await.unwrap().body;
    assert_eq!(set, Usage { bytes: 8, keys: 1, quota: Some(10) });

    // Wait until this member has applied the change, so that nothing else is in progress when
    // entries are counted.
    assert_eq!(usage(&one).await, set);
    let before = (committed(&one).await, one.info().await.unwrap().header.revision);

    let full = Error::from(Rejection::QuotaExceeded { live: 8, quota: 10 });
    let larger = PutRequest { value: "12345678".into(), ..put("key", "") };
    let txn =
        Txn { failure: vec![], success: vec![TxnOp::Put(larger.clone())], ..Default::default() };

    for client in [&one, &two] {
        for _ in 0..10 {
            assert_eq!(client.put("k2", "12").await.unwrap_err(), full);
            assert_eq!(client.put_with(larger.clone()).await.unwrap_err(), full);
            assert_eq!(client.txn(txn.clone()).await.unwrap_err(), full);
        }
    }

    let after = (committed(&one).await, one.info().await.unwrap().header.revision);
    // There were 60 rejections. The cluster itself may have added a few entries in the meantime.
    assert!(after.0 - before.0 < 30 && after.1 == before.1, "{before:?} {after:?}");

    one.put("key", "54321").await.unwrap();
    // Space of a deleted key is available immediately, whichever member deleted it.
    for _ in 0..20 {
        two.put("key", "1234567").await.unwrap();
        two.delete("key").await.unwrap();
        one.put("key", "7654321").await.unwrap();
        one.delete("key").await.unwrap();
    }

    two.set_quota(None).await.unwrap();
    one.put("key", "x".repeat(100)).await.unwrap();
    assert_eq!(usage(&two).await, Usage { bytes: 103, keys: 1, quota: None });

    let info = two.info().await.unwrap().body;
    assert_eq!(info.usage.bytes, 103);
    assert_eq!(info.usage.quota, None);
    assert_eq!(info.disk_low, vec![]);

    let error = one.set_quota(Some(0)).await.unwrap_err();
    assert!(matches!(error, Error::Rejected(Rejection::Invalid { .. })), "{error}");

    shut_down(nodes).await;
}

/// Concurrent writes are accepted exactly until the quota is reached.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn concurrent_writes_never_exceed_the_quota() {
    let dir = tempfile::tempdir().unwrap();
    let nodes = cluster(dir.path(), &["a", "b"]).await;
    nodes[0].client().set_quota(Some(500)).await.unwrap();

    let ask = |n: usize| {
        let client = nodes[n % 2].client().with_timeout(Duration::from_secs(60));
        tokio::spawn(async move { client.put(format!("k{n:02}"), "1234567").await })
    };

    let mut key_count = 0;
    for asked in (0..100).map(ask).collect::<Vec<_>>() {
        match asked.await.unwrap() {
            Ok(_) => key_count += 1,
            Err(Error::Rejected(Rejection::QuotaExceeded { quota: 500, .. })) => {}
            Err(other) => panic!("{other}"),
        }
    }

    let used = usage(&nodes[1].client()).await;
    assert_eq!(key_count, 50);
    assert_eq!(used, Usage { bytes: 500, keys: 50, quota: Some(500) });

    // A repeated request is not checked against the quota again.
    nodes[1].client().set_quota(Some(510)).await.unwrap();
    let once = IdempotencyKey { client: 7, seq: 1 };
    let client = nodes[0].client();
    let again = || client.txn_once(once, Txn::new().then([TxnOp::put("new", "7654321")]));

    let result = again().await.unwrap();
    nodes[1].client().set_quota(Some(1)).await.unwrap();
    assert_eq!(again().await.unwrap().header.revision, result.header.revision);

    shut_down(nodes).await;
}

/// A configuration with the simulated free disk space `free`.
fn with_free_space(config: Config, free: &Arc<AtomicU64>) -> Config {
    config.tuning(tuning().free_space(free_space(free)).disk_reserve_bytes(8 << 20))
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn a_delete_or_rollback_that_could_fill_the_disk_of_another_member_is_rejected() {
    let dir = tempfile::tempdir().unwrap();
    let free = Arc::new(AtomicU64::new(1 << 40));
    let configs = [config(dir.path(), "a"), with_free_space(config(dir.path(), "b"), &free)];
    let nodes = cluster_of(configs).await;
    let client = nodes[0].client();
    client.create_point("empty", NewPoint::default()).await.unwrap();
    for prefix in ["k/a", "k/b"] {
        let puts = (0..125).map(|n| TxnOp::put(format!("{prefix}{n:08000}"), ""));
        client.txn(Txn::new().then(puts)).await.unwrap();
    }

    free.store(7 << 20, Ordering::Relaxed);
    alarmed(&client, 1).await;
    for error in [
        client.delete_with(DeleteRequest::prefix("k/")).await.unwrap_err(),
        client.check_rollback("empty", None, Default::default()).await.unwrap_err(),
        client.rollback("empty", None).await.unwrap_err(),
    ] {
        assert!(matches!(error, Error::Rejected(Rejection::NoDiskRoom { .. })), "{error}");
    }
    shut_down(nodes).await;
}

#[tokio::test]
async fn the_response_to_a_read_with_a_retry_id_is_not_stored() {
    let dir = tempfile::tempdir().unwrap();
    let nodes = cluster_of([config(dir.path(), "a")]).await;
    let client = nodes[0].client();
    let read = Txn::new().then([TxnOp::Range(crate::RangeRequest::key("k"))]);
    let nested = Txn::new().then([TxnOp::Txn(read.clone())]);

    for txn in [read, nested] {
        client.put("k", vec![7; 100_000]).await.unwrap();
        let once = client.txn_once(IdempotencyKey { client: 1, seq: 1 }, txn.clone());
        assert!(once.await.unwrap().body == client.txn(txn).await.unwrap().body);
    }
    shut_down(nodes).await;
}

async fn short(client: &Client, expect: usize) {
    let look = || async { (client.info().await.ok()?.body.disk_low.len() == expect).then_some(()) };
    eventually("the expected number of members has low disk space", look).await;
}

/// Waits until the member of `client` has applied this many alarms for low disk space.
async fn alarmed(client: &Client, expect: usize) {
    let has_alarms = async || {
        let alarms = client.alarm(AlarmRequest::List(None)).await.unwrap().body;
        alarms.iter().filter(|(_, kind)| *kind == AlarmKind::DiskLow).count() == expect
    };
    until("the expected number of members has an alarm", has_alarms).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn low_disk_space_blocks_writes_until_space_is_free() {
    let dir = tempfile::tempdir().unwrap();
    let plenty = 1 << 40;
    let free = [Arc::new(AtomicU64::new(plenty)), Arc::new(AtomicU64::new(plenty))];
    let configs = [("a", 0), ("b", 1)]
        .map(|(name, disk)| with_free_space(config(dir.path(), name), &free[disk]));
    let [first, second] = cluster_of(configs).await.try_into().unwrap();
    let (one, two) = (first.client(), second.client());
    one.put("k", "v").await.unwrap();
    one.create_point("p", NewPoint::default()).await.unwrap();
    let (ids, error) = (
        [first.id(), second.id()],
        Error::from(Rejection::AlarmActive { kind: AlarmKind::DiskLow }),
    );

    free[1].store(4 << 20, Ordering::Relaxed);
    alarmed(&one, 1).await;
    alarmed(&two, 1).await;
    assert_eq!(two.info().await.unwrap().body.disk_free, 4 << 20);
    for client in [&one, &two] {
        assert_eq!(
            client.alarm(AlarmRequest::List(None)).await.unwrap().body,
            [(ids[1], AlarmKind::DiskLow)]
        );
        assert_eq!(client.put("k", "w").await.unwrap_err(), error);
        assert_eq!(client.grant_lease(Duration::from_secs(60)).await.unwrap_err(), error);
        client.grant_session_lease(Duration::from_secs(60)).await.unwrap();
    }
    // Reads work, and so do requests that free space.
    assert_eq!(value(&two, "k").await.as_deref(), Some("v"));
    let gone = two.delete_with(DeleteRequest::key("k")).await.unwrap();
    assert_eq!(one.preview_undo(UndoRequest::new(gone.header.revision)).await.unwrap_err(), error);
    assert_eq!(one.check_rollback("p", None, Default::default()).await.unwrap_err(), error);
    one.compact(gone.header.revision, true).await.unwrap();

    // Each member has its own alarm, and an alarm raised manually is only cleared manually.
    free[0].store(0, Ordering::Relaxed);
    alarmed(&one, 2).await;
    one.alarm(AlarmRequest::Activate(ids[0], AlarmKind::NoSpace)).await.unwrap();
    // This is enough space to avoid a new alarm, but not enough to clear an active one.
    free[1].store((8 << 20) + (256 << 10), Ordering::Relaxed);
    free[0].store(plenty, Ordering::Relaxed);
    alarmed(&one, 1).await;
    assert_eq!(one.info().await.unwrap().body.disk_low, [ids[1]]);
    free[1].store(plenty, Ordering::Relaxed);
    alarmed(&one, 0).await;
    assert_eq!(
        one.alarm(AlarmRequest::List(None)).await.unwrap().body,
        [(ids[0], AlarmKind::NoSpace)]
    );
    let by_hand = Error::from(Rejection::AlarmActive { kind: AlarmKind::NoSpace });
    assert_eq!(two.put("k", "w").await.unwrap_err(), by_hand);
    one.alarm(AlarmRequest::Deactivate(ids[0], AlarmKind::NoSpace)).await.unwrap();
    two.put("k", "w").await.unwrap();
    shut_down([first, second]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn a_low_disk_blocks_writes_only_while_its_member_is_needed_for_the_quorum() {
    let dir = tempfile::tempdir().unwrap();
    let free = Arc::new(AtomicU64::new(1 << 40));
    let [a, b, c] = ["a", "b", "c"].map(|name| config(dir.path(), name));
    let [a, b, c] = cluster_of([a, b, with_free_space(c, &free)]).await.try_into().unwrap();
    let client = a.client();

    free.store(7 << 20, Ordering::Relaxed);
    short(&client, 1).await;
    short(&c.client(), 1).await;
    client.put("k", "v").await.unwrap();
    assert_eq!(client.alarm(AlarmRequest::List(None)).await.unwrap().body, []);

    let data_dir = b.data_dir().to_owned();
    b.shutdown().await.unwrap();
    let rejection = Error::from(Rejection::AlarmActive { kind: AlarmKind::DiskLow });
    until("writes are rejected", async || client.put("k", "v").await == Err(rejection.clone()))
        .await;

    let b = Node::open(&data_dir, Overrides::default(), tuning()).await.unwrap();
    until("writes resume", async || client.put("k", "v").await.is_ok()).await;
    shut_down([a, b, c]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn a_paused_member_discards_its_data_once_the_data_of_the_cluster_fits_in_its_place() {
    let dir = tempfile::tempdir().unwrap();
    let free = Arc::new(AtomicU64::new(1 << 40));
    let [a, b, c] = ["a", "b", "c"].map(|name| config(dir.path(), name));
    let [a, b, c] = cluster_of([a, b, with_free_space(c, &free)]).await.try_into().unwrap();
    let client = a.client();
    for number in 0..16 {
        client.put(format!("large/{number}"), vec![7; 1 << 20]).await.unwrap();
    }
    client.put("kept", "v").await.unwrap();
    assert_eq!(value(&c.client(), "kept").await.as_deref(), Some("v"));
    c.service().member.runtime.state().rewrite(raft_kv_store::Table::Values).unwrap();

    free.store(0, Ordering::Relaxed);
    short(&client, 1).await;
    let deleted =
        client.delete_with(DeleteRequest::prefix("large/")).await.unwrap().header.revision;
    client.compact(deleted, true).await.unwrap();
    a.service().member.runtime.state().rewrite(raft_kv_store::Table::Values).unwrap();

    until("the member stops", async || c.is_damaged()).await;
    let (old_id, data_dir) = (c.id(), c.data_dir().to_owned());
    end([c]).await;
    let c = Node::open(&data_dir, Overrides::default(), tuning()).await.unwrap();
    assert_ne!(c.id(), old_id);
    assert!(!data_dir.join("damaged").exists());
    retried(async || c.client().get("kept").await).await;
    shut_down([a, b, c]).await;
}

/// Encodes an export as the values of its keys, in many small blocks.
fn send_values(export: &Export, send: SendBlock<Vec<u8>>) -> Result<(), BackupError> {
    export.for_each_record(ExportedValues::Real, |record| match record {
        StateRecord::Put(kv) => kv.value.chunks(32 * 1024).try_for_each(|part| send(part.to_vec())),
        _ => Ok(()),
    })
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn a_paused_member_sends_an_outdated_etcd_snapshot_only_without_a_quorum() {
    let dir = tempfile::tempdir().unwrap();
    let free = Arc::new(AtomicU64::new(1 << 40));
    let [a, b, c] = ["a", "b", "c"].map(|name| config(dir.path(), name));
    let [a, b, c] = cluster_of([a, b, with_free_space(c, &free)]).await.try_into().unwrap();
    let (client, paused) = (a.client(), c.client().with_timeout(Duration::from_millis(200)));
    client.put("k", "v").await.unwrap();

    // Deletes of a long key that does not exist take space only in the log.
    free.store(200_000, Ordering::Relaxed);
    let long_delete = || DeleteRequest::key(vec![7; crate::limits::MAX_KEY_BYTES]);
    until("the member has paused", async || {
        paused.delete_with(long_delete()).await.err() == Some(Error::NotDone(NotDone::DiskFull))
    })
    .await;
    let deleted = client.delete_with(DeleteRequest::key("k")).await.unwrap().header.revision;

    let member = c.local();
    let snapshot = member.export(send_values).await;
    assert!(matches!(snapshot, Err(Error::NotDone(_))), "{snapshot:?}");

    end([a, b]).await;
    let (header, _) = retried(async || member.export(send_values).await).await;
    assert!(header.revision < deleted);
    end([c]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn a_stalled_download_is_cancelled_if_it_holds_old_files_on_a_low_disk() {
    let dir = tempfile::tempdir().unwrap();
    let free = Arc::new(AtomicU64::new(1 << 40));
    let nodes = cluster_of([with_free_space(config(dir.path(), "a"), &free)]).await;
    let client = nodes[0].client();
    let has_copy = || dir.path().join("a/copies/0").exists();
    for key in ["k/1", "k/2", "k/3", "k/4"] {
        client.put(key, vec![7; 1 << 20]).await.unwrap();
    }
    let (_, mut snapshot) = nodes[0].local().export(send_values).await.unwrap();

    let deleted = client.delete_with(DeleteRequest::prefix("k/")).await.unwrap().header.revision;
    client.compact(deleted, true).await.unwrap();
    nodes[0].service().member.runtime.state().rewrite(raft_kv_store::Table::Values).unwrap();
    assert!(has_copy(), "there is still enough space");

    free.store(9 << 20, Ordering::Relaxed);
    until("the files are released", async || !has_copy()).await;
    let error = loop {
        if let Err(error) = snapshot.next().await.expect("the snapshot ends with an error") {
            break error;
        }
    };
    assert!(error.to_string().contains("nearly full disk"), "{error}");
    shut_down(nodes).await;
}
