//! Damaged files on a member's disk. Damage is detected in every type of file, and repaired from a
//! second copy or from the other members. Damaged data is never served, and data without another
//! copy is never deleted.

use std::fs;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use super::support::{
    alerts_of, cluster, config, eventually, make_leader, open, raised, shut_down, tuning, until,
    value, wait_for_leader, wait_for_voters,
};
use crate::certificates::credentials_of;
use crate::config::Overrides;
use crate::monitoring::AlertKind;
use crate::repair::{Severity, check_data_dir};
use crate::{Client, Error, Node, RangeRequest, StartError};

/// Flips one bit of the file.
fn flip(path: &Path, at: u64, bit: u8) {
    let file = fs::File::options().read(true).write(true).open(path).unwrap();
    let mut byte = [0];
    file.read_exact_at(&mut byte, at).unwrap();
    byte[0] ^= 1 << bit;
    file.write_all_at(&byte, at).unwrap();
}

fn len(path: &Path) -> u64 {
    fs::metadata(path).unwrap().len()
}

/// All files below `dir`, except unused ones and those that a repair has set aside.
fn files(dir: &Path) -> Vec<PathBuf> {
    let mut found = Vec::new();
    for path in fs::read_dir(dir).unwrap().map(|entry| entry.unwrap().path()) {
        let name = path.file_name().unwrap().to_str().unwrap();
        let unread = ["lock", "LOCK", "LOG", "IDENTITY"].contains(&name)
            || ["LOG.", "OPTIONS-", "spare-"].iter().any(|front| name.starts_with(front));
        if path.is_dir() {
            found.extend(if name == "damaged" { Vec::new() } else { files(&path) });
        } else if !unread && len(&path) > 0 {
            found.push(path);
        }
    }
    found.sort();
    found
}

fn named(dir: &Path, part: &str) -> PathBuf {
    let all = files(dir).into_iter().filter(|path| path.to_str().unwrap().contains(part));
    all.max_by_key(|path| len(path)).unwrap_or_else(|| panic!("no {part}"))
}

/// The oldest segment of the log. Later ones may be preallocated and empty.
fn segment(dir: &Path) -> PathBuf {
    let mut all = files(dir).into_iter().filter(|path| path.to_str().unwrap().contains("segment-"));
    all.next().expect("the log has a segment")
}

/// Writes the same data for each test. Some of it ends up in tables, the rest in the log.
async fn fill(node: &Node) {
    wait_for_leader(node).await;
    for number in 0..50 {
        node.client().put(format!("key-{number:03}"), "v".repeat(200)).await.unwrap();
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn a_flipped_bit_is_found_in_every_file_that_is_read() {
    let temp_dir = tempfile::tempdir().unwrap();
    let node = Node::create(config(temp_dir.path(), "a")).await.unwrap();
    fill(&node).await;
    let dir = temp_dir.path().join("a");

    let in_use = check_data_dir(&dir, None).unwrap_err().to_string();
    assert!(in_use.contains("another process uses it"), "{in_use}");
    node.shutdown().await.unwrap();

    let clean = check_data_dir(&dir, None).unwrap();
    assert!(!clean.is_damaged() && clean.unseen.is_empty(), "{clean:?}");
    let (log, state) = (clean.log.unwrap(), clean.state.clone().unwrap());
    assert!(log.whole && log.end.index >= state.applied.index && state.revision == 51, "{clean:?}");

    let all = files(&dir);
    for class in [
        "marker",
        "segment-",
        ".sst",
        "MANIFEST",
        "CURRENT",
        "cacert.pem",
        "cert.pem",
        "key.pem",
        "keyring",
    ] {
        assert!(
            all.iter().any(|path| path.to_str().unwrap().contains(class)),
            "no {class} in {all:?}"
        );
    }
    assert!(all.contains(&dir.join("node")) && all.contains(&dir.join("spare")));

    let ahead =
        |path: &&PathBuf| path.to_str().unwrap().contains("segment-") && **path != segment(&dir);
    // The content of the file that keeps etcd out is never read.
    for path in all.iter().filter(|path| !ahead(path) && **path != dir.join("member")) {
        // Only the written part of a segment matters: the header and at least the first records.
        let end = if path.to_str().unwrap().contains("segment-") { 400 } else { len(path) };

        for step in 0..8 {
            let at = (end - 1) * step / 7;
            flip(path, at, 2);

            let report = check_data_dir(&dir, None).unwrap();
            let name = path.display().to_string();
            let found = report
                .problems
                .iter()
                .find(|problem| problem.file == name && problem.severity > Severity::Note);
            let problem = found.unwrap_or_else(|| panic!("{name} at {at}: {report:?}"));
            assert!(problem.offset.is_none_or(|offset| offset <= at), "{at}: {problem}");
            flip(path, at, 2);
        }
    }

    assert_eq!(check_data_dir(&dir, None).unwrap(), clean, "the check changes nothing");
}

/// Name of a damage, the function that causes it in a stopped member, and whether the member keeps
/// its id.
type Damage = (&'static str, fn(&Path), bool);

fn break_file(dir: &Path, part: &str) {
    let path = named(dir, part);
    flip(&path, len(&path) / 2, 5);
}

const DAMAGES: [Damage; 11] = [
    ("the manifest", |dir| break_file(dir, "MANIFEST"), false),
    ("CURRENT", |dir| break_file(dir, "CURRENT"), false),
    ("a record of the log", |dir| flip(&segment(dir), 80, 1), false),
    (
        "all copies of the marker",
        |dir| fs::write(dir.join("log/marker"), [0; 8192]).unwrap(),
        false,
    ),
    ("a table's end", |dir| flip(&named(dir, ".sst"), len(&named(dir, ".sst")) - 2, 1), false),
    ("the state", |dir| fs::remove_dir_all(dir.join("state")).unwrap(), false),
    ("the node's identity", |dir| break_file(dir, "/node"), true),
    ("the keyring", |dir| break_file(dir, "keyring"), true),
    ("the certificate", |dir| break_file(dir, "/cert.pem"), true),
    ("the roots", |dir| fs::remove_file(dir.join("cert/cacert.pem")).unwrap(), true),
    ("the key", |dir| break_file(dir, "key.pem"), true),
];

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_damaged_member_repairs_itself() {
    let temp_dir = tempfile::tempdir().unwrap();
    let mut nodes = cluster(temp_dir.path(), &["a", "b", "c"]).await;
    fill(&nodes[0]).await;

    // This member created the cluster and has learned about the others only since.
    let mut member = nodes.remove(0);
    let dir = temp_dir.path().join("a");

    for (what, damage, keeps_id) in DAMAGES {
        nodes[0].client().put("last", what).await.unwrap();
        let id = member.id();
        member.shutdown().await.unwrap();
        assert!(!check_data_dir(&dir, None).unwrap().is_damaged(), "before {what}");

        damage(&dir);
        let report = check_data_dir(&dir, None).unwrap();
        assert!(report.is_damaged(), "{what}: {report:?}");

        member = Node::open(&dir, Overrides::default(), tuning())
            .await
            .unwrap_or_else(|error| panic!("{what}: {error}"));
        assert_eq!(member.id() == id, keeps_id, "{what}");
        assert_eq!(dir.join("damaged/report").exists(), dir.join("damaged").exists());

        wait_for_voters(&nodes[0].client(), 3).await;
        eventually("the member has caught up", async || {
            let report = member.client().get("last").await.ok().flatten();
            report.filter(|kv| kv.value == what)
        })
        .await;
    }

    let hash = |node: &Node| {
        let client = node.client();
        async move { client.hash_kv(0).await.unwrap().body }
    };

    assert_eq!(hash(&member).await, hash(&nodes[0]).await);
    assert_eq!(value(&member.client(), "key-049").await, Some("v".repeat(200)));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn the_data_of_a_single_member_is_never_deleted() {
    let temp_dir = tempfile::tempdir().unwrap();
    let node = Node::create(config(temp_dir.path(), "a")).await.unwrap();
    fill(&node).await;
    node.shutdown().await.unwrap();

    let dir = temp_dir.path().join("a");
    let current = named(&dir, "CURRENT");
    let original = fs::read(&current).unwrap();
    fs::write(&current, "nonsense").unwrap();

    for _ in 0..2 {
        let StartError::Storage(failed) =
            Node::open(&dir, Overrides::default(), tuning()).await.unwrap_err()
        else {
            panic!("the error is a storage error")
        };
        assert!(
            failed.next.contains("no other member") && failed.next.contains("restore a backup"),
            "{failed}"
        );
    }

    fs::write(&current, original).unwrap();
    let node = open(&dir).await;
    wait_for_leader(&node).await;
    assert_eq!(value(&node.client(), "key-049").await, Some("v".repeat(200)));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn a_damaged_majority_waits_and_deletes_nothing() {
    let temp_dir = tempfile::tempdir().unwrap();
    let mut nodes = cluster(temp_dir.path(), &["a", "b", "c"]).await;
    fill(&nodes[0]).await;

    let ids: Vec<_> = nodes.iter().map(Node::id).collect();
    shut_down(nodes.drain(1..)).await;
    let (b, c) = (temp_dir.path().join("b"), temp_dir.path().join("c"));

    let (broken, whole) = (named(&b, "CURRENT"), fs::read(named(&b, "CURRENT")).unwrap());
    fs::write(&broken, "nonsense").unwrap();
    fs::write(named(&c, "CURRENT"), "nonsense").unwrap();
    let before = (files(&b), files(&c));

    let opening = |dir: &Path| {
        let dir = dir.to_owned();
        async move { Node::open(&dir, Overrides::default(), tuning()).await }
    };

    let both = async { tokio::join!(opening(&b), opening(&c)) };
    assert!(
        tokio::time::timeout(Duration::from_secs(4), both).await.is_err(),
        "there is no quorum to admit them"
    );
    assert_eq!((files(&b), files(&c)), before);

    // After one of them is repaired there is a quorum, and the other one recovers on its own.
    fs::write(&broken, whole).unwrap();
    let (b, c) = tokio::join!(opening(&b), opening(&c));
    let (b, c) = (b.unwrap(), c.unwrap());

    assert!(b.id() == ids[1] && c.id() != ids[2]);
    wait_for_voters(&nodes[0].client(), 3).await;
    assert_eq!(value(&c.client(), "key-049").await, Some("v".repeat(200)));
}

/// Damages files until the member stops, and returns its reason. A damaged file may be deleted at
/// the same moment, in which case the damage is not detected and the next attempt counts.
async fn noticed(member: &Node, rot: impl Fn()) -> String {
    for _ in 0..5 {
        rot();
        match tokio::time::timeout(Duration::from_secs(20), member.stopped()).await {
            Ok(Error::Stopped(stopped)) => return stopped.why,
            Ok(other) => panic!("the member stops because of the damage, not because of {other}"),
            Err(_) => {}
        }
    }
    panic!("the damage was not detected");
}

/// Name of a damage, and the function that causes it in a running member.
type Rot = (&'static str, fn(&Path));

const ROTS: [Rot; 3] = [
    ("a block of a table", |dir| flip(&named(dir, ".sst"), len(&named(dir, ".sst")) / 2, 4)),
    ("a record of the log", |dir| flip(&segment(dir), 80, 1)),
    ("a truncated table", |dir| {
        let path = named(dir, ".sst");
        fs::File::options().write(true).open(&path).unwrap().set_len(len(&path) - 9).unwrap();
    }),
];

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn damage_in_a_running_member_is_detected_and_never_served() {
    let temp_dir = tempfile::tempdir().unwrap();
    let mut nodes = cluster(temp_dir.path(), &["a", "b", "c"]).await;
    fill(&nodes[0]).await;

    let quick = tuning().scrub_every(Duration::from_millis(300));
    let dir = temp_dir.path().join("c");
    nodes.pop().unwrap().shutdown().await.unwrap();

    let mut member = Node::open(&dir, Overrides::default(), quick.clone()).await.unwrap();

    for (what, rot) in ROTS {
        until("all files were read twice and are undamaged", async || {
            member.scrub_status().rounds > 1
        })
        .await;
        let status = member.scrub_status();
        assert!(
            status.problems == 0 && status.bytes > 0 && status.ended.is_some(),
            "{what}: {status:?}"
        );

        let id = member.id();
        let why = noticed(&member, || rot(&dir)).await;
        assert!(why.contains("offset") && member.is_damaged(), "{what}: {why}");

        let request = RangeRequest { serializable: true, ..RangeRequest::prefix("key-001") };
        assert!(
            member.client().range(request).await.is_err(),
            "{what}: the member serves no more requests"
        );
        assert!(member.shutdown().await.is_err());
        assert!(dir.join("damage").exists(), "the damage is recorded for the next start");

        member = Node::open(&dir, Overrides::default(), quick.clone()).await.unwrap();
        assert!(member.id() != id && !dir.join("damage").exists(), "{what}");
        wait_for_voters(&nodes[0].client(), 3).await;
        assert_eq!(value(&member.client(), "key-049").await, Some("v".repeat(200)), "{what}");

        // Restart the member, so that its state is written to files again.
        member.shutdown().await.unwrap();
        member = Node::open(&dir, Overrides::default(), quick.clone()).await.unwrap();
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn a_backup_of_damaged_data_fails_and_stops_the_member() {
    let temp_dir = tempfile::tempdir().unwrap();
    let dir = temp_dir.path().join("a");
    let node = Node::create(config(temp_dir.path(), "a")).await.unwrap();
    fill(&node).await;
    node.shutdown().await.unwrap();
    let node = open(&dir).await;
    wait_for_leader(&node).await;

    // The second block contains values, which nothing else reads.
    let (table, backup) = (named(&dir, ".sst"), temp_dir.path().join("backup"));
    flip(&table, 5000, 4);
    node.client().backup(&backup, None, false).await.unwrap_err();
    assert!(!backup.exists());
    let why = node.stopped().await.to_string();
    assert!(node.is_damaged() && why.contains(table.to_str().unwrap()), "{why}");
    assert!(node.shutdown().await.is_err());

    // The only member follows the advice, with a copy of the file.
    flip(&table, 5000, 4);
    let error = Node::open(&dir, Overrides::default(), tuning()).await.err().unwrap();
    assert!(error.to_string().contains("delete the file `damage`"), "{error}");
    fs::remove_file(dir.join("damage")).unwrap();
    let node = open(&dir).await;
    wait_for_leader(&node).await;
    node.client().backup(&backup, None, false).await.unwrap();
}

/// Clients use the certificate in the member's data directory while the member recovers. The
/// member's own connection must stay open until it has its new id, even if the clients' connections
/// are closed.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn a_member_recovers_while_clients_use_its_certificate() {
    let temp_dir = tempfile::tempdir().unwrap();
    let mut nodes = cluster(temp_dir.path(), &["a", "b", "c"]).await;
    fill(&nodes[0]).await;

    let member = nodes.pop().unwrap();
    let (dir, id) = (temp_dir.path().join("c"), member.id());
    member.shutdown().await.unwrap();

    let (own, _) = credentials_of(&dir).unwrap();
    let asking: Vec<_> = nodes
        .iter()
        .cycle()
        .take(8)
        .map(|node| {
            let (addr, own) = (node.addr().to_owned(), own.clone());
            tokio::spawn(async move {
                let client = Client::connect(&[addr], own).await.unwrap();
                // Repeat until the certificate belongs to no member.
                while client.get("key-001").await.is_ok() {}
            })
        })
        .collect();

    flip(&segment(&dir), 80, 1);
    let member = open(&dir).await;
    assert_ne!(member.id(), id);
    wait_for_voters(&nodes[0].client(), 3).await;
    assert_eq!(value(&member.client(), "key-049").await, Some("v".repeat(200)));

    for asking in asking {
        asking.await.unwrap();
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn a_member_with_another_value_is_named() {
    use raft_kv_store::{StateBatch, StateStore, Table};

    let dir = tempfile::tempdir().unwrap();
    let nodes = cluster(dir.path(), &["a", "b", "c"]).await;
    nodes[0].client().put("k", "good").await.unwrap();
    assert_eq!(value(&nodes[2].client(), "k").await.unwrap(), "good");
    let state = nodes[2].service().member.runtime.state();
    let good = state.view(|view| view.get(Table::Live, b"k")).unwrap().unwrap();
    let mut evil = good.to_vec();
    let at = good.windows(4).position(|part| part == b"good").unwrap();
    evil[at..at + 4].copy_from_slice(b"evil");
    let write = |record| {
        state.write(StateBatch { writes: vec![(Table::Live, "k".into(), Some(record))] }).unwrap()
    };

    // Each new leader compares the members, without waiting for the usual interval.
    write(evil.into());
    make_leader(&nodes[0].client(), &nodes[1]).await;
    let alert = raised(&nodes[1], AlertKind::DataDiffers).await;
    assert_eq!(alert.subject, nodes[2].id().to_string());
    assert!(alert.text.contains("`raft-kv member rm c`"), "{alert:?}");

    write(good);
    make_leader(&nodes[0].client(), &nodes[0]).await;
    until("it agrees again", async || alerts_of(&nodes[1], AlertKind::DataDiffers).is_empty())
        .await;
    shut_down(nodes).await;
}
