//! Backups, tested with the real binary: creation while members serve requests, verification, and
//! restore as a new cluster. Processes are killed during creation and restore.

use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};
use std::{fs, thread};

use crate::process::{
    CommandOutput, LIMIT, Member, command, free_address, metrics_for, path_str, raft_kv, spawn, token_file,
    wait_until,
};

/// Creates a backup key in `folder`.
fn key_in(folder: &Path) -> PathBuf {
    let key = folder.join("backup.key");
    raft_kv(&["backup", "key", path_str(&key)]).assert_success();
    key
}

fn verify(file: &Path, more: &[&str]) -> CommandOutput {
    raft_kv(&[&["backup", "verify", path_str(file), "--json"], more].concat())
}

fn restore_args<'a>(file: &'a Path, dir: &'a Path, listen: &'a str) -> Vec<&'a str> {
    let place = ["--name", "new", "--listen-addr", listen, "--etcd-addr", "127.0.0.1:0", "--json"];
    [&["backup", "restore", path_str(file), "--data-dir", path_str(dir)], &place[..]].concat()
}

fn value(member: &Member, key: &str) -> String {
    member.cli(&["get", key]).json()["kvs"][0]["value"].as_str().unwrap().to_owned()
}

/// Fills the store with data that can't be compressed.
fn fill(member: &Member, many: usize) {
    for number in 0..many {
        let letter = |at: u32| {
            let mixed = at.wrapping_add(number as u32 * 100_000).wrapping_mul(2_654_435_761);
            char::from(b'0' + ((mixed ^ mixed >> 15).wrapping_mul(2_246_822_519) >> 26) as u8)
        };
        let noise: String = (0..100_000u32).map(letter).collect();
        member.cli(&["put", &format!("noise/{number}"), &noise]).assert_success();
    }
}

#[test]
fn lost_cluster_is_restored_from_its_backup() {
    let folder = tempfile::tempdir().unwrap();
    let (file, key) = (folder.path().join("nightly"), key_in(folder.path()));
    let mode = std::os::unix::fs::PermissionsExt::mode(&fs::metadata(&key).unwrap().permissions());
    assert_eq!(mode & 0o777, 0o600);
    raft_kv(&["backup", "key", path_str(&key)]).assert_fails(1, &["exists"]);
    let mut first = Member::init(folder.path());
    let mut second = first.add_member("two", folder.path());
    for (key, value) in [("a", "1"), ("b", "2")] {
        first.cli(&["put", key, value]).assert_success();
    }
    let certs = folder.path().join("certs");
    first.cli(&["cert", "issue", "kept", "--out", path_str(&certs)]).assert_success();
    let old_token = token_file(folder.path(), &first.token());
    // Any member can create a backup.
    let made = second.cli(&["backup", "create", path_str(&file), "--key-file", path_str(&key)]).json();
    assert_eq!(
        (&made["encrypted"], &made["keys"], &made["cluster"]),
        (&true.into(), &true.into(), &first.cluster.clone().into())
    );
    let revision = made["revision"].as_i64().unwrap();
    assert_eq!(made["member"], second.id.clone());
    first.cli(&["backup", "create", path_str(&file)]).assert_fails(1, &["--force"]);
    first.cli(&["put", "after", "it"]).assert_success();
    let mut checked = verify(&file, &["--key-file", path_str(&key)]).json();
    checked["member"] = made["member"].clone();
    assert_eq!(checked, made);
    verify(&file, &[]).assert_fails(1, &["encrypted", "key"]);
    let other = folder.path().join("other.key");
    raft_kv(&["backup", "key", path_str(&other)]).assert_success();
    verify(&file, &["--key-file", path_str(&other)]).assert_fails(1, &["another key"]);
    verify(&key, &[]).assert_fails(1, &["backup", "raft-kv"]);
    verify(&folder.path().join("none"), &[]).assert_fails(1, &["can't be opened"]);

    // All members are lost.
    first.running.kill();
    second.running.kill();
    let (dir, listen) = (folder.path().join("new"), free_address());
    let mut words = restore_args(&file, &dir, &listen);
    words.extend(["--key-file", path_str(&key)]);
    let restored = raft_kv(&words).json();
    assert_eq!(
        (&restored["kept_root"], &restored["revision"]),
        (&true.into(), &(revision + 1_000_000_000).into())
    );
    raft_kv(&words).assert_fails(1, &["holds member"]);
    let new = Member::restart(&dir);
    assert_eq!(
        (new.id.clone(), new.cluster.clone()),
        (restored["member"].as_str().unwrap().into(), restored["cluster"].as_str().unwrap().into())
    );
    assert_ne!(new.cluster, first.cluster);
    assert_eq!((value(&new, "a"), value(&new, "b")), ("1".into(), "2".into()));
    new.cli(&["get", "after"]).assert_fails(6, &[]);
    let put = new.cli(&["put", "after", "that"]).json();
    assert_eq!(put["revision"].as_i64().unwrap(), revision + 1_000_000_001);
    // An old client still has access with its certificate.
    let reach = ["--endpoints", &new.addr, "--cert-dir", path_str(&certs), "--json"];
    let found = raft_kv(&[&["get", "a"][..], &reach].concat()).json();
    assert_eq!(found["kvs"][0]["value"], "1");
    let old = raft_kv(&[&["get", "a", "--rev", "2"][..], &reach].concat());
    old.assert_fails(1, &["compacted"]);
    // The same holds for the client listener, which rejects members of the old cluster.
    let etcd_addr = new.etcd_url.strip_prefix("https://").unwrap();
    let kept = raft_kv::read_credentials_in(&certs).unwrap();
    assert!(metrics_for(&kept, etcd_addr).contains("200 OK"));
    let old_member = raft_kv::credentials_of(&first.data_dir).unwrap().0;
    assert!(!metrics_for(&old_member, etcd_addr).contains("200 OK"));
    // New members join with a new token. The old token and the certificates of the old members are
    // not valid in the new cluster.
    let joining = free_address();
    let late = folder.path().join("late");
    let join = [
        "start",
        "--name",
        "late",
        "--listen-addr",
        &joining,
        "--etcd-addr",
        "off",
        "--data-dir",
        path_str(&late),
    ];
    raft_kv(&[&join[..], &["--token-file", &old_token, "--join", &new.addr]].concat()).assert_fails(1, &[]);
    let third = new.add_member("three", folder.path());
    wait_until("the member has the state", || (third.cli(&["get", "after"]).code == Some(0)).then_some(()));
    let members = new.cli(&["member", "ls"]).json();
    assert_eq!(members["members"].as_array().unwrap().len(), 2, "{members}");
}

#[test]
fn incremental_backups_restore_an_earlier_revision() {
    let folder = tempfile::tempdir().unwrap();
    let first = Member::init(folder.path());
    let [full, one, two] = ["full", "part-1", "part-2"].map(|name| folder.path().join(name));
    first.cli(&["put", "a", "1"]).assert_success();
    first.cli(&["backup", "create", path_str(&full)]).assert_success();
    first.cli(&["put", "a", "2"]).assert_success();
    let good = first.cli(&["put", "b", "2"]).json()["revision"].as_i64().unwrap();
    first.cli(&["backup", "create", path_str(&one), "--since", path_str(&full)]).assert_success();
    first.cli(&["del", "a"]).assert_success();
    let made = first.cli(&["backup", "create", path_str(&two), "--since", path_str(&one)]).json();
    assert_eq!((&made["since"], &made["revision"]), (&good.into(), &(good + 1).into()));
    assert_eq!(verify(&two, &[]).json(), made);
    let then = ["--then", path_str(&one), "--then", path_str(&two)];
    let restored = |name: &str, more: &[&str]| {
        let (dir, listen) = (folder.path().join(name), free_address());
        let words = [&restore_args(&full, &dir, &listen)[..], &then, more].concat();
        (raft_kv(&words), dir)
    };
    let (ended, dir) = restored("before", &["--to-revision", &good.to_string()]);
    assert_eq!(ended.json()["from_revision"], good);
    let new = Member::restart(&dir);
    assert_eq!((value(&new, "a"), value(&new, "b")), ("2".into(), "2".into()));
    let (ended, dir) = restored("all", &["--to", "2999-01-01"]);
    assert_eq!(ended.json()["from_revision"], good + 1);
    Member::restart(&dir).cli(&["get", "a"]).assert_fails(6, &[]);
    restored("early", &["--to", "1999-01-01T10:00Z"]).0.assert_fails(1, &["newer than"]);
    restored("late", &["--to-revision", "999"]).0.assert_fails(1, &["before revision 999"]);
    restored("when", &["--to", "tomorrow"]).0.assert_fails(2, &["2026-11-22T10:00Z"]);
}

#[test]
fn backup_without_a_key_contains_no_secrets() {
    let folder = tempfile::tempdir().unwrap();
    let file = folder.path().join("plain");
    let first = Member::init(folder.path());
    first.cli(&["put", "a", "1"]).assert_success();
    let (certs, other) = (folder.path().join("certs"), folder.path().join("other"));
    first.cli(&["cert", "issue", "admin", "--admin", "--out", path_str(&certs)]).assert_success();
    first.cli(&["cert", "issue", "client", "--out", path_str(&other)]).assert_success();
    // Over the network, only an administrator can create a backup.
    let create = |certs: &Path, more: &[&str]| {
        let reach = ["--endpoints", &first.addr, "--cert-dir", path_str(certs)];
        raft_kv(&[&["backup", "create", path_str(&file)], more, &reach].concat())
    };
    let key = key_in(folder.path());
    create(&other, &[]).assert_fails(1, &["--admin"]);
    create(&other, &["--key-file", path_str(&key)]).assert_fails(1, &["--admin"]);
    assert!(!file.exists());
    create(&certs, &[]).assert_success();
    let made = verify(&file, &[]).json();
    assert_eq!((&made["encrypted"], &made["keys"]), (&false.into(), &false.into()));
    let (dir, listen) = (folder.path().join("new"), free_address());
    let people: Vec<&str> =
        restore_args(&file, &dir, &listen).into_iter().filter(|word| *word != "--json").collect();
    let said = raft_kv(&people);
    said.assert_success();
    for part in ["the root is new", "raft-kv start --data-dir"] {
        assert!(said.stdout.contains(part), "{said:?}");
    }
    let new = Member::restart(&dir);
    assert_eq!(value(&new, "a"), "1");
    let reach = ["--endpoints", &new.addr, "--cert-dir", path_str(&certs)];
    raft_kv(&[&["get", "a"][..], &reach].concat()).assert_fails(1, &["root"]);
}

#[test]
fn damaged_backups_are_detected() {
    let folder = tempfile::tempdir().unwrap();
    let first = Member::init(folder.path());
    fill(&first, 4);
    let key = key_in(folder.path());
    let damaged_file = folder.path().join("damaged_file");
    for more in [&[][..], &["--key-file", path_str(&key)]] {
        let file = folder.path().join("backup");
        first.cli(&[&["backup", "create", path_str(&file), "--force"], more].concat()).assert_success();
        let whole = fs::read(&file).unwrap();
        for at in [60, whole.len() / 2, whole.len() - 1] {
            let mut bytes = whole.clone();
            bytes[at] ^= 1;
            for damaged in [&bytes[..], &whole[..at]] {
                fs::write(&damaged_file, damaged).unwrap();
                verify(&damaged_file, more).assert_fails(5, &["damaged at byte"]);
                let (dir, listen) = (folder.path().join("new"), free_address());
                let words = [&restore_args(&damaged_file, &dir, &listen)[..], more].concat();
                raft_kv(&words).assert_fails(5, &["damaged at byte"]);
                assert!(!dir.join("node").exists() && !dir.join("state").exists());
            }
        }
        // A complete backup followed by extra bytes.
        fs::write(&damaged_file, [&whole[..], &[0; 512]].concat()).unwrap();
        verify(&damaged_file, more).assert_fails(5, &["after its end"]);
    }
}

/// Starts a command and kills it as soon as `path` exists. The command may end before that.
fn kill_when_exists(words: &[&str], path: &Path) {
    kill_when(words, path, || path.exists());
}

fn kill_when(words: &[&str], path: &Path, now: impl Fn() -> bool) {
    let mut running = spawn(command(words));
    let end = Instant::now() + LIMIT;
    while !now() && running.is_running() {
        assert!(Instant::now() < end, "{} was not created", path.display());
        thread::sleep(Duration::from_micros(200));
    }
    if running.is_running() {
        running.kill();
    }
}

#[test]
fn killed_backup_leaves_no_valid_file() {
    let folder = tempfile::tempdir().unwrap();
    let first = Member::init(folder.path());
    fill(&first, 8);
    let (file, part) = (folder.path().join("backup"), folder.path().join("backup.part"));
    let words = ["backup", "create", path_str(&file), "--data-dir", path_str(&first.data_dir)];
    // Kills the process before the first bytes arrive, and in the middle.
    for bytes in [0, 1, 0, 300_000] {
        let _ = fs::remove_file(&part);
        kill_when(&words, &part, || fs::metadata(&part).is_ok_and(|meta| meta.len() >= bytes));
        if file.exists() {
            verify(&file, &[]).assert_success();
            fs::remove_file(&file).unwrap();
        } else {
            // The partial file is complete only if the process was killed just before renaming it.
            let code = verify(&part, &[]).code.unwrap();
            assert!([0, 1, 5].contains(&code), "{code}");
        }
    }
    // Neither the partial file nor the state on the member prevents the next backup.
    wait_until("the member accepts another backup", || (raft_kv(&words).code == Some(0)).then_some(()));
    verify(&file, &[]).assert_success();
    assert!(!part.exists());
}

#[test]
fn killed_restore_can_be_repeated() {
    let folder = tempfile::tempdir().unwrap();
    let first = Member::init(folder.path());
    fill(&first, 3);
    let (file, key) = (folder.path().join("backup"), key_in(folder.path()));
    first.cli(&["backup", "create", path_str(&file), "--key-file", path_str(&key)]).assert_success();
    let points =
        ["restoring", "state", "state/db-00000001/CURRENT", "log", "log/marker", "keyring", "cert", "node"];
    for point in points {
        let (dir, listen) = (folder.path().join("new"), free_address());
        let mut words = restore_args(&file, &dir, &listen);
        words.extend(["--key-file", path_str(&key)]);
        kill_when_exists(&words, &dir.join(point));
        if !dir.join("node").exists() {
            let ended = raft_kv(&["start", "--data-dir", path_str(&dir)]);
            ended.assert_fails(1, &["interrupted", "raft-kv backup restore"]);
            raft_kv(&words).assert_success();
        }
        let new = Member::restart(&dir);
        assert_eq!(new.revision(), 1_000_000_004, "killed at {point}");
        assert!(!dir.join("restoring").exists());
        drop(new);
        fs::remove_dir_all(&dir).unwrap();
    }
}
