//! Recovers stopped members. `member/disk/staging.rs` tests what happens after an interruption.

use std::fs;
use std::path::Path;

use raft_kv_types::{Purge, RangeRequest};
use test_kit::copy;

use super::*;
use crate::client::Reply;
use crate::node::Node;
use crate::tests::support::{cluster, config, end, eventually, open, put, tuning, value};

fn options() -> RecoverOptions {
    RecoverOptions { tuning: tuning(), ..RecoverOptions::default() }
}

const KEYS: usize = 40;

/// The data directory of one of two members that were killed, with keys in its log.
async fn survivor(dir: &Path) -> std::path::PathBuf {
    let nodes = cluster(dir, &["a", "b"]).await;
    for number in 0..KEYS {
        nodes[0].client().put(format!("k{number}"), "v").await.unwrap();
    }
    drop(nodes);
    let image = dir.join("a");
    eventually("the directory is free", async || DataDir::open(&image).ok()).await;
    image
}

async fn serves_everything(dir: &Path, recovery: &Recovery) {
    let node = open(dir).await;
    assert_eq!(node.id(), recovery.new_id);
    let found = node.client().range(RangeRequest::prefix("k")).await.unwrap().body;
    assert_eq!(found.count, KEYS as i64);
    node.client().put("new", "v").await.unwrap();
    assert_eq!(value(&node.client(), "new").await.as_deref(), Some("v"));
    let Reply { header, body: members } = node.client().members().await.unwrap();
    assert!(
        header.revision > recovery.new_revision && recovery.new_revision > recovery.kept_revision
    );
    assert_eq!(members.len(), 1);
    node.shutdown().await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_recovery_keeps_the_old_member_and_never_reuses_a_revision() {
    let temp_dir = tempfile::tempdir().unwrap();
    let image = survivor(temp_dir.path()).await;
    let survey = survey_recovery(&image, &options()).unwrap();
    let RecoverStatus::Possible(before) = survey else { panic!("{survey:?}") };
    assert_eq!(before.others.len(), 1);
    assert_eq!(before.epoch, 1);
    assert_eq!(before.role, Some(MemberRole::Voter));

    let mut highest = 0;
    for name in ["first-copy", "second-copy"] {
        let dir = temp_dir.path().join(name);
        copy(&image, &dir);
        let status = recover_from_quorum_loss(&dir, &options()).await.unwrap();
        let RecoverStatus::Done(recovery) = status else { panic!("{status:?}") };

        assert!(recovery.new_revision > highest, "an earlier recovery of this disk has used it");
        highest = recovery.new_revision;
        for part in ["log", "state", "cert", "keyring", "node"] {
            assert!(dir.join(&recovery.set_aside).join(part).exists(), "{part} is kept");
        }
        serves_everything(&dir, &recovery).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn running_and_single_members_are_not_recovered() {
    let temp_dir = tempfile::tempdir().unwrap();
    let node = Node::create(config(temp_dir.path(), "a")).await.unwrap();
    let dir = temp_dir.path().join("a");
    let busy = recover_from_quorum_loss(&dir, &options()).await.unwrap_err();
    assert!(busy.to_string().contains("another process uses it"), "{busy}");
    node.shutdown().await.unwrap();
    let RecoverStatus::Alone(alone) = recover_from_quorum_loss(&dir, &options()).await.unwrap()
    else {
        panic!()
    };
    assert_eq!(alone.epoch, 1);
    assert_eq!(alone.others.len(), 0);
    assert_eq!(alone.uncertain(), 0);
    let nothing = recover_from_quorum_loss(temp_dir.path(), &options()).await.unwrap_err();
    assert!(nothing.to_string().contains("holds no member"), "{nothing}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_member_with_a_damaged_value_is_not_recovered() {
    let temp_dir = tempfile::tempdir().unwrap();
    let nodes = cluster(temp_dir.path(), &["a", "b"]).await;
    nodes[0].client().put("large", "v".repeat(5000)).await.unwrap();
    end(nodes).await;

    let dir = temp_dir.path().join("a");
    let list = |temp_dir: &Path| fs::read_dir(temp_dir).unwrap().map(|entry| entry.unwrap().path());
    let mut files = list(&dir.join("state")).flat_map(|database| list(&database));
    let values = files.find(|file| file.extension().is_some_and(|kind| kind == "blob")).unwrap();
    let mut bytes = fs::read(&values).unwrap();
    bytes[2500] ^= 1;
    fs::write(&values, bytes).unwrap();

    let survey = survey_recovery(&dir, &options());
    for error in [survey, recover_from_quorum_loss(&dir, &options()).await] {
        let error = error.unwrap_err().to_string();
        assert!(error.contains(".blob") && error.contains("another member"), "{error}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn log_that_may_be_intact_is_never_discarded() {
    let temp_dir = tempfile::tempdir().unwrap();
    let dir = survivor(temp_dir.path()).await;

    // A symbolic link to itself cannot be opened. Unlike a missing permission, this also stops root.
    let marker = dir.join("log/marker");
    fs::remove_file(&marker).unwrap();
    std::os::unix::fs::symlink("marker", &marker).unwrap();

    for without_log in [false, true] {
        let options = RecoverOptions { without_log, ..options() };
        let error = recover_from_quorum_loss(&dir, &options).await.unwrap_err().to_string();
        assert!(error.contains("opening it failed") && !error.contains("without_log"), "{error}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn survey_reports_a_purge_that_would_be_rejected() {
    let temp_dir = tempfile::tempdir().unwrap();
    let dir = survivor(temp_dir.path()).await;

    let remove_survivor = Purge::default().remove(vec!["a".into()]);
    let options = RecoverOptions { purge: Some(remove_survivor), ..options() };

    let error = survey_recovery(&dir, &options).unwrap_err().to_string();
    assert!(error.contains("node to remove"), "{error}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn damaged_log_is_discarded_only_on_request() {
    let temp_dir = tempfile::tempdir().unwrap();
    let dir = survivor(temp_dir.path()).await;

    let given_up = RecoverOptions { without_log: true, ..options() };
    let error = recover_from_quorum_loss(&dir, &given_up).await.unwrap_err();
    assert!(error.to_string().contains("the log is intact"), "{error}");

    for damage in [
        |log: &Path| fs::write(log.join("marker"), [0; 8192]),
        |log: &Path| fs::remove_dir_all(log),
    ] {
        damage(&dir.join("log")).unwrap();
        let damaged = recover_from_quorum_loss(&dir, &options()).await.unwrap_err();
        let DataDirError::Storage(failed) = damaged else { panic!("{damaged}") };
        assert!(failed.next.contains("RecoverOptions::without_log"), "{failed}");
        assert!(survey_recovery(&dir, &options()).is_err());
    }

    assert!(!dir.join("log").exists(), "a survey creates nothing");

    let RecoverStatus::Done(recovery) = recover_from_quorum_loss(&dir, &given_up).await.unwrap()
    else {
        panic!()
    };
    assert!(recovery.without_log);
    assert_eq!(recovery.last_index, recovery.applied);
    assert_eq!(recovery.uncertain(), 0);

    let node = open(&dir).await;
    let header = node.client().put_with(put("new", "v")).await.unwrap().header;
    assert!(header.revision > recovery.new_revision);
    node.shutdown().await.unwrap();
}
