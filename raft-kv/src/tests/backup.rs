//! Backups of a running cluster and the clusters restored from them: their content, and which
//! clients and members they admit.

use std::collections::BTreeMap;
use std::fs;
use std::io::{Read, Write};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use bytes::Bytes;
use raft_kv_formats::backup::{BackupReader, BackupWriter};

use super::archive::Archiver;
use super::support::{cluster, config, connect, end, eventually, issued, open, put, tuning, value};
use crate::backups::{BackupKey, RestorePlan, restore_backup, verify_backup};
use crate::certificates::IssuedFor;
use crate::config::Overrides;
use crate::error::BackupError;
use crate::{
    Client, Credentials, DeleteRequest, Error, EventKind, KeyRange, KeyValue, Node, RangeRequest,
    Revision, Role, StartError, WatchBatch, WatchRequest,
};

fn plan(key: Option<&BackupKey>) -> RestorePlan {
    RestorePlan::default().key(key.cloned())
}

/// All keys with their metadata.
pub async fn all(client: &Client) -> BTreeMap<Bytes, KeyValue> {
    let request = RangeRequest::new(KeyRange::all());
    let mut stream = client.range_stream(request).await.unwrap();
    let mut found = BTreeMap::new();
    while let Some(chunk) = stream.next().await.unwrap() {
        found.extend(chunk.response.kvs.into_iter().map(|kv| (kv.key.clone(), kv)));
    }
    found
}

/// The keys at revision `to`, computed from the events of all revisions.
pub async fn replayed(client: &Client, to: Revision) -> BTreeMap<Bytes, KeyValue> {
    let request = WatchRequest { start_revision: 1, ..WatchRequest::new(KeyRange::all()) };
    let mut watch = client.watch(request).await.unwrap();

    let (mut keys, mut at) = (BTreeMap::new(), 1);
    while at < to {
        let changes = match watch.next().await.unwrap().unwrap() {
            WatchBatch::Changes(changes) => changes,
            WatchBatch::Part(change) => vec![change],
            other => panic!("{other:?}"),
        };
        for change in changes.into_iter().filter(|change| change.revision <= to) {
            at = change.revision;
            for event in change.events {
                match event.kind {
                    EventKind::Put => keys.insert(event.kv.key.clone(), event.kv),
                    EventKind::Delete => keys.remove(&event.kv.key),
                };
            }
        }
    }

    keys
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn a_second_restore_reuses_no_revision_and_no_term() {
    let dir = tempfile::tempdir().unwrap();
    let node = Node::create(config(dir.path(), "old")).await.unwrap();
    let file = dir.path().join("backup");
    node.client().backup(&file, None, false).await.unwrap();

    let mut seen = node.client().put_with(put("k", "v")).await.unwrap().header;
    node.shutdown().await.unwrap();

    for name in ["first", "second"] {
        let member_config = config(dir.path(), name);
        let restored = restore_backup(member_config.clone(), &file, &plan(None)).await.unwrap();
        assert!(
            seen.revision < restored.revision && restored.revision < 1 << 53,
            "{name}: {restored:?}"
        );

        let node = open(&member_config.data_dir).await;
        let header = node.client().put_with(put("k", name)).await.unwrap().header;
        assert!(header.term > seen.term, "{name}: {header:?} after {seen:?}");
        seen = header;
        node.shutdown().await.unwrap();
    }
}

/// Writes and deletes keys until `stop` is set.
pub fn writer(client: Client, number: u64, stop: Arc<AtomicBool>) -> tokio::task::JoinHandle<u64> {
    tokio::spawn(async move {
        let mut completed = 0u64;
        while !stop.load(Ordering::Relaxed) {
            let key = format!("{number}/{}", completed * 7919 % 61);
            if completed % 5 == 4 {
                client.delete_with(DeleteRequest::key(key)).await.unwrap();
            } else {
                let text = format!("{completed} ").repeat(usize::try_from(completed % 40).unwrap());
                client.put(&key, &text).await.unwrap();
            }
            completed += 1;
        }
        completed
    })
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn a_backup_under_load_is_consistent() {
    let dir = tempfile::tempdir().unwrap();
    let nodes = cluster(dir.path(), &["a", "b", "c"]).await;

    let stop = Arc::new(AtomicBool::new(false));
    let writers: Vec<_> = (0..3u64)
        .map(|number| writer(nodes[number as usize].client(), number, stop.clone()))
        .collect();
    let asking = issued(&nodes[1], "backup", IssuedFor::Administrator).await;

    let mut made = Vec::new();
    // Backups through members in this process, and one over QUIC.
    for (at, node) in nodes.iter().enumerate() {
        let before = nodes[0].client().put("mark", at.to_string()).await.unwrap();
        let file = dir.path().join(format!("{at}.backup"));
        let near = if at == 1 { connect(node, &asking).await.unwrap() } else { node.client() };
        let summary = near.backup(&file, None, false).await.unwrap();
        assert!(summary.info.revision >= before, "it contains all acknowledged writes");
        assert_eq!(verify_backup(&file, None).unwrap(), summary);
        made.push((file, summary));
    }

    stop.store(true, Ordering::Relaxed);
    for writer in writers {
        assert!(writer.await.unwrap() > 0);
    }

    for (at, (file, summary)) in made.into_iter().enumerate() {
        let expect = replayed(&nodes[0].client(), summary.info.revision).await;
        let member_config = config(dir.path(), &format!("new-{at}"));
        let restored = restore_backup(member_config.clone(), &file, &plan(None)).await.unwrap();
        assert_eq!(restored.from, summary.info.revision);
        assert!(restored.cluster != nodes[0].cluster() && !restored.kept_root);

        let node = open(&member_config.data_dir).await;
        assert_eq!(node.id(), restored.node);
        assert_eq!(node.cluster(), restored.cluster);
        let found = all(&node.client()).await;
        assert_eq!(found, expect);

        let header = node.client().put_with(put("after", "it")).await.unwrap().header;
        assert_eq!(
            header.revision,
            restored.revision + 1,
            "higher than all revisions of the old cluster"
        );
        assert!(header.term > 1 << 20, "the term is a fencing token too");

        // Watches that start at an earlier revision are told that it was compacted.
        for start_revision in [1, summary.info.revision, restored.revision - 1] {
            let request = WatchRequest { start_revision, ..WatchRequest::new(KeyRange::all()) };
            let mut watch = node.client().watch(request).await.unwrap();
            let batch = watch.next().await.unwrap().unwrap();
            assert_eq!(batch, WatchBatch::Compacted(restored.revision), "from {start_revision}");
        }

        node.shutdown().await.unwrap();
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn an_encrypted_backup_keeps_the_root_and_known_clients() {
    let dir = tempfile::tempdir().unwrap();
    let mut nodes = cluster(dir.path(), &["a", "b"]).await;
    let (kept, removed, late) = (
        issued(&nodes[0], "kept", IssuedFor::Anyone).await,
        issued(&nodes[0], "removed", IssuedFor::Anyone).await,
        issued(&nodes[0], "late", IssuedFor::Anyone).await,
    );
    let own = nodes[0].client();
    let token = own.join_token(Role::Manager).await.unwrap();
    let id = |credentials: &Credentials| credentials.identity().unwrap().node;
    own.remove_node(id(&removed)).await.unwrap();
    own.put("k", "v").await.unwrap();
    let (file, key) = (dir.path().join("backup"), BackupKey::generate());
    // A client needs an administrator's certificate for a backup, with or without the keys.
    let asking = connect(&nodes[0], &kept).await.unwrap();
    for key in [Some(&key), None] {
        let rejection = asking.backup(&file, key, false).await.unwrap_err();
        assert!(matches!(rejection, BackupError::Rejected(_)), "{rejection}");
    }
    assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 2, "no partial file is left");
    let summary = own.backup(&file, Some(&key), false).await.unwrap();
    assert!(summary.encrypted && summary.info.keys);
    let unknown = issued(&nodes[0], "unknown", IssuedFor::Anyone).await;
    let old_member = crate::certificates::credentials_of(nodes[1].data_dir()).unwrap().0;

    let member_config = config(dir.path(), "new");
    let wrong = restore_backup(member_config.clone(), &file, &plan(Some(&BackupKey::generate())))
        .await
        .unwrap_err();
    assert!(wrong.to_string().contains("another key"), "{wrong}");
    let without = plan(Some(&key)).without(vec![id(&unknown).to_string()]);
    let wrong = restore_backup(member_config.clone(), &file, &without).await.unwrap_err();
    assert!(wrong.to_string().contains("matches no node"), "{wrong}");
    let without =
        plan(Some(&key)).without(vec![id(&late).to_string()[..8].into(), id(&removed).to_string()]);
    let restored = restore_backup(member_config.clone(), &file, &without).await.unwrap();
    assert!(
        restored.removed_nodes.contains(&format!("client \"late\" ({})", id(&late))),
        "{restored:?}"
    );
    assert!(restored.kept_root && !restored.locked);
    // The old cluster is still running. Neither cluster admits members of the other.
    let node = open(&member_config.data_dir).await;
    let again = connect(&node, &kept).await.unwrap();
    assert_eq!(value(&again, "k").await.as_deref(), Some("v"));
    again.put("k", "w").await.unwrap();
    for (who, credentials) in
        [("removed", &removed), ("late", &late), ("unknown", &unknown), ("member", &old_member)]
    {
        let result = match connect(&node, credentials).await {
            Ok(own) => own.get("k").await.map(drop),
            Err(error) => Err(error),
        };
        assert!(matches!(result, Err(Error::Rejected(_))), "{who}: {result:?}");
    }
    assert_eq!(
        value(&nodes[0].client(), "k").await.as_deref(),
        Some("v"),
        "the old cluster is unchanged"
    );
    // Tokens for members of the old cluster are not valid.
    let endpoints = [node.addr().to_owned()];
    let joiner = config(dir.path(), "joiner");
    assert!(Node::join(joiner.clone(), &token, &endpoints).await.is_err());
    let token = node.client().join_token(Role::Manager).await.unwrap();
    let second = Node::join(joiner, &token, &endpoints).await.unwrap();
    eventually("the new member has the state", async || {
        (second.client().get("k").await.ok().flatten()?.value == "w").then_some(())
    })
    .await;
    // A client of the old cluster also accepts the new member.
    assert_eq!(value(&connect(&second, &kept).await.unwrap(), "k").await.as_deref(), Some("w"));
    // A certificate of the old cluster can be renewed. The new one belongs to the new cluster.
    let files = dir.path().join("files");
    fs::create_dir(&files).unwrap();
    crate::certificates::write_credentials(&files, &kept).unwrap();
    crate::certificates::renew_once(&endpoints, &files).await.unwrap();
    let renewed = crate::certificates::read_credentials_in(&files).unwrap();
    let (old, new) = (kept.identity().unwrap(), renewed.identity().unwrap());
    assert_eq!(new.cluster, restored.cluster);
    assert_eq!(new.node, old.node);
    connect(&second, &renewed).await.unwrap();
    end(nodes.drain(..).chain([second, node])).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn damaged_backups_are_rejected_and_existing_data_is_kept() {
    let dir = tempfile::tempdir().unwrap();
    let nodes = cluster(dir.path(), &["a"]).await;
    for number in 0..40 {
        nodes[0].client().put(format!("k{number}"), "x".repeat(2000)).await.unwrap();
    }
    let file = dir.path().join("backup");
    let client = nodes[0].client();
    client.backup(&file, None, false).await.unwrap();
    let mode = std::os::unix::fs::PermissionsExt::mode(&fs::metadata(&file).unwrap().permissions());
    assert_eq!(mode & 0o777, 0o600);
    let there = client.backup(&file, None, false).await.unwrap_err().to_string();
    assert!(there.contains("`force`"), "{there}");
    client.backup(&file, None, true).await.unwrap();
    let original = fs::read(&file).unwrap();
    let bent = dir.path().join("bent");
    for at in [40, original.len() / 3, original.len() - 1] {
        let mut bytes = original.clone();
        bytes[at] ^= 16;
        for bytes in [&bytes[..], &original[..at]] {
            fs::write(&bent, bytes).unwrap();
            let found = verify_backup(&bent, None).unwrap_err();
            assert!(
                matches!(&found, BackupError::Damaged(failed) if failed.why.contains("at byte")),
                "{found}"
            );
            let member_config = config(dir.path(), "new");
            let error =
                restore_backup(member_config.clone(), &bent, &plan(None)).await.unwrap_err();
            assert_eq!(error.to_string(), found.to_string());
            let left: Vec<_> = fs::read_dir(&member_config.data_dir)
                .unwrap()
                .map(|entry| entry.unwrap().file_name())
                .collect();
            assert_eq!(left, ["lock"]);
        }
    }
    // The first start would reject port 0, so the restore already does.
    let mut any_port = config(dir.path(), "new");
    any_port.listen_addr.set_port(0);
    let error = restore_backup(any_port, &file, &plan(None)).await.unwrap_err().to_string();
    assert!(error.contains("choose a fixed port"), "{error}");

    // A directory that contains a member is never overwritten.
    let taken =
        restore_backup(config(dir.path(), "a"), &file, &plan(None)).await.unwrap_err().to_string();
    assert!(taken.contains("another process uses it"), "{taken}");
    let member_config = config(dir.path(), "new");
    restore_backup(member_config.clone(), &file, &plan(None)).await.unwrap();
    let taken = restore_backup(member_config, &file, &plan(None)).await.unwrap_err().to_string();
    assert!(taken.contains("holds member"), "{taken}");
    let raise = plan(None).raise(0);
    let error =
        restore_backup(config(dir.path(), "other"), &file, &raise).await.unwrap_err().to_string();
    assert!(error.contains("revision increase"), "{error}");
}

/// A file can be damaged between the member's check and its copy. The checksums of the backup are
/// then right.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn a_backup_with_a_damaged_data_file_is_not_restored() {
    let dir = tempfile::tempdir().unwrap();
    let nodes = cluster(dir.path(), &["a"]).await;
    let (file, value) = (dir.path().join("backup"), "x".repeat(2000));
    nodes[0].client().put("key", value.clone()).await.unwrap();
    nodes[0].client().backup(&file, None, false).await.unwrap();

    let mut reader = BackupReader::new(fs::File::open(&file).unwrap(), None).unwrap();
    let mut content = Vec::new();
    reader.read_to_end(&mut content).unwrap();
    let at = content.windows(value.len()).position(|bytes| bytes == value.as_bytes()).unwrap();
    content[at] ^= 1;
    let mut writer = BackupWriter::new(Vec::new(), reader.info(), None).unwrap();
    writer.write_all(&content).unwrap();
    fs::write(&file, writer.finish().unwrap().0).unwrap();

    let error = restore_backup(config(dir.path(), "new"), &file, &plan(None)).await.unwrap_err();
    assert!(error.to_string().contains(".blob"), "{error}");
    end(nodes).await;
}

/// Users and passwords are restored only if the secrets can be decrypted. A locked cluster stays
/// locked.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn a_locked_cluster_stays_locked_and_users_keep_their_passwords() {
    use crate::auth::{AuthChange, hash_password};
    use crate::config::UnlockMode;

    let dir = tempfile::tempdir().unwrap();
    let nodes = cluster(dir.path(), &["a"]).await;
    let client = nodes[0].client();

    let hash = hash_password("secret").unwrap();
    for (name, role) in [("root", "root")] {
        let add = AuthChange::UserAdd { name: name.into(), password: Some(hash.clone().into()) };
        client.change_auth(add).await.unwrap();
        let _ = client.change_auth(AuthChange::RoleAdd { role: role.into() }).await;
        client
            .change_auth(AuthChange::UserGrant { name: name.into(), role: role.into() })
            .await
            .unwrap();
    }

    client.change_auth(AuthChange::enable()).await.unwrap();
    let old_token = client.authenticate("root", "secret").await.unwrap().body;

    let unlock = client.autolock(true).await.unwrap().key.unwrap();
    let unlock: crate::certificates::UnlockKey = unlock.0.parse().unwrap();
    eventually("the keys are replaced", async || {
        let status = client.lock_status().await.ok()?;
        (status.settled && status.locked).then_some(())
    })
    .await;

    let key = BackupKey::generate();
    let files = [dir.path().join("encrypted"), dir.path().join("plain")];
    client.backup(&files[0], Some(&key), false).await.unwrap();
    client.backup(&files[1], crate::backups::Encryption::AllowLoss, false).await.unwrap();

    for (file, key) in [(&files[0], Some(&key)), (&files[1], None)] {
        let member_config = config(dir.path(), if key.is_some() { "locked" } else { "open" });
        let restored = restore_backup(member_config.clone(), file, &plan(key)).await.unwrap();
        assert_eq!(restored.locked, key.is_some());
        assert_eq!(restored.kept_root, key.is_some());

        if key.is_some() {
            let locked = Node::open(&member_config.data_dir, Overrides::default(), tuning()).await;
            assert!(matches!(locked, Err(StartError::DataDir(crate::DataDirError::Locked { .. }))));
        }

        let overrides = Overrides::default().unlocking(UnlockMode::Key(unlock.clone()));
        let node = Node::open(&member_config.data_dir, overrides, tuning()).await.unwrap();
        let client = node.client();
        eventually("the member leads", async || client.put("k", "v").await.ok()).await;
        assert_eq!(client.authenticate("root", "secret").await.is_ok(), key.is_some());

        let local = node.local();
        let asked = local.caller(Some(&old_token), None);
        let acting = asked.map(|caller| local.clone().acting_as(caller));
        let result = match acting {
            Ok(acting) => acting.get("k").await.map(drop),
            Err(error) => Err(error),
        };
        assert!(
            matches!(result, Err(Error::Rejected(_))),
            "a token of the old cluster: {result:?}"
        );

        node.shutdown().await.unwrap();
    }
    tokio::time::timeout(Duration::from_secs(30), nodes.into_iter().next().unwrap().shutdown())
        .await
        .unwrap()
        .unwrap();
}

/// The full backup has none of the data keys that the secrets are sealed with in the end.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn an_archive_has_the_data_keys_and_changes_without_a_revision() {
    use crate::auth::{AuthChange, hash_password};
    use crate::config::UnlockMode;
    let dir = tempfile::tempdir().unwrap();
    let nodes = cluster(dir.path(), &["a"]).await;
    let (client, key) = (nodes[0].client(), BackupKey::generate());
    let archive = dir.path().join("archive");
    let mut archiver = Archiver::start(&client, &archive, super::archive::plan(Some(&key)));
    archiver.archived(client.put("k", "before").await.unwrap()).await;
    let (name, password) = (String::from("root"), Some(hash_password("secret").unwrap().into()));
    client.change_auth(AuthChange::UserAdd { name: name.clone(), password }).await.unwrap();
    client.change_auth(AuthChange::UserGrant { name: name.clone(), role: name }).await.unwrap();
    client.change_auth(AuthChange::enable()).await.unwrap();
    let unlock = client.autolock(true).await.unwrap().key.unwrap().0.parse().unwrap();
    eventually("the keys are replaced", async || {
        let status = client.lock_status().await.ok()?;
        (status.settled && status.locked).then_some(())
    })
    .await;
    archiver.archived(client.put("k", "after").await.unwrap()).await;
    archiver.stop().await;

    let member_config = config(dir.path(), "new");
    assert!(
        restore_backup(member_config.clone(), &archive, &plan(Some(&key))).await.unwrap().locked
    );
    let overrides = Overrides::default().unlocking(UnlockMode::Key(unlock));
    let node = Node::open(&member_config.data_dir, overrides, tuning()).await.unwrap();
    eventually("the member leads", async || node.client().put("k", "v").await.ok()).await;
    node.client().authenticate("root", "secret").await.unwrap();
    end(nodes.into_iter().chain([node])).await;
}
