//! Backups, tested with the real binary: creation while members serve requests, verification, and
//! restore as a new cluster. Processes are killed during creation and restore.

use std::fs;
use std::path::{Path, PathBuf};

use crate::client_files::ClientFiles;
use crate::process::{
    CommandOutput, Member, command, free_address, kill_when, metrics_for, one_member, path_str,
    raft_kv, wait_for_success,
};

/// Creates a backup key in `dir`.
fn key_in(dir: &Path) -> PathBuf {
    let key = dir.join("backup.key");
    raft_kv(&["backup", "key", path_str(&key)]).assert_success();
    key
}

fn verify(file: &Path, more: &[&str]) -> CommandOutput {
    raft_kv(&[&["backup", "verify", path_str(file), "--json"], more].concat())
}

fn restore_args<'a>(file: &'a Path, dir: &'a Path, listen: &'a str) -> Vec<&'a str> {
    let member_args =
        ["--name", "new", "--listen-addr", listen, "--etcd-addr", free_address().leak(), "--json"];
    [&["backup", "restore", path_str(file), "--data-dir", path_str(dir)], &member_args[..]].concat()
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
    let temp_dir = tempfile::tempdir().unwrap();
    let (file, key) = (temp_dir.path().join("nightly"), key_in(temp_dir.path()));
    let mode = std::os::unix::fs::PermissionsExt::mode(&fs::metadata(&key).unwrap().permissions());
    assert_eq!(mode & 0o777, 0o600);
    raft_kv(&["backup", "key", path_str(&key)]).assert_fails(1, &["exists"]);
    let mut first = Member::init(temp_dir.path());
    let mut second = first.add_member("two", temp_dir.path());
    for (key, value) in [("a", "1"), ("b", "2")] {
        first.cli(&["put", key, value]).assert_success();
    }
    let kept = ClientFiles::issue(&first, "kept", temp_dir.path(), &[]);
    let old_token = first.token();
    // Any member can create a backup.
    let created =
        second.cli(&["backup", "create", path_str(&file), "--key-file", path_str(&key)]).json();
    assert_eq!(created["encrypted"], true);
    assert_eq!(created["keys"], true);
    assert_eq!(created["cluster"], first.cluster);
    let revision = created["revision"].as_i64().unwrap();
    assert_eq!(created["member"], second.id.clone());
    first.cli(&["backup", "create", path_str(&file)]).assert_fails(1, &["--force"]);
    first.cli(&["put", "after", "it"]).assert_success();
    let mut checked = verify(&file, &["--key-file", path_str(&key)]).json();
    checked["member"] = created["member"].clone();
    assert_eq!(checked, created);
    verify(&file, &[]).assert_fails(1, &["encrypted", "key"]);
    let other = temp_dir.path().join("other.key");
    raft_kv(&["backup", "key", path_str(&other)]).assert_success();
    verify(&file, &["--key-file", path_str(&other)]).assert_fails(1, &["another key"]);
    verify(&key, &[]).assert_fails(1, &["backup", "raft-kv"]);
    verify(&temp_dir.path().join("none"), &[]).assert_fails(1, &["can't be opened"]);

    // All members are lost.
    first.running.kill();
    second.running.kill();
    let (dir, listen) = (temp_dir.path().join("new"), free_address());
    let mut args = restore_args(&file, &dir, &listen);
    args.extend(["--key-file", path_str(&key), "--raise-revision", "1000"]);
    let restored = raft_kv(&args).json();
    assert_eq!(restored["kept_root"], true);
    assert_eq!(restored["revision"], revision + 1000);
    raft_kv(&args).assert_fails(1, &["holds member"]);
    let new = Member::restart(&dir);
    assert_eq!([&restored["member"], &restored["cluster"]], [&new.id, &new.cluster]);
    assert_ne!(new.cluster, first.cluster);
    assert_eq!(new.value("a"), "1");
    assert_eq!(new.value("b"), "2");
    new.cli(&["get", "after"]).assert_fails(6, &[]);
    assert_eq!(new.put("after", "that"), revision + 1001);
    // An old client still has access with its certificate.
    assert_eq!(kept.cli(&new.addr, &["get", "a"]).json()["kvs"][0]["value"], "1");
    kept.cli(&new.addr, &["get", "a", "--rev", "2"]).assert_fails(1, &["compacted"]);
    // The same holds for the client listener, which rejects members of the old cluster.
    assert!(metrics_for(&kept.credentials(), new.etcd_addr()).contains("200 OK"));
    let old_member = raft_kv::certificates::credentials_of(&first.data_dir).unwrap().0;
    assert!(!metrics_for(&old_member, new.etcd_addr()).contains("200 OK"));
    // New members join with a new token. The old token and the certificates of the old members are
    // not valid in the new cluster.
    let late = new.join_command("late", &old_token, &["--etcd-addr", "off"]);
    Member::start_command(late, &temp_dir.path().join("late")).unwrap_err().assert_fails(1, &[]);
    let third = new.add_member("three", temp_dir.path());
    wait_for_success("the member has the state", || third.cli(&["get", "after"]));
    assert_eq!(new.members().len(), 2);
}

#[test]
#[ignore = "slow"]
fn backup_without_a_key_contains_no_secrets() {
    let temp_dir = tempfile::tempdir().unwrap();
    let file = temp_dir.path().join("plain");
    let first = Member::init(temp_dir.path());
    first.cli(&["put", "a", "1"]).assert_success();
    let admin = ClientFiles::issue(&first, "admin", temp_dir.path(), &["--admin"]);
    let other = ClientFiles::issue(&first, "client", temp_dir.path(), &[]);

    // Over the network, only an administrator can create a backup.
    let create = |client: &ClientFiles, more: &[&str]| {
        let reach = ["--endpoints", &first.addr, "--cert-dir", path_str(&client.0)];
        raft_kv(&[&["backup", "create", path_str(&file)], more, &reach].concat())
    };

    let key = key_in(temp_dir.path());
    create(&other, &[]).assert_fails(1, &["--admin"]);
    create(&other, &["--key-file", path_str(&key)]).assert_fails(1, &["--admin"]);
    assert!(!file.exists());

    create(&admin, &[]).assert_success();
    let report = verify(&file, &[]).json();
    assert_eq!(report["encrypted"], false);
    assert_eq!(report["keys"], false);

    let (dir, listen) = (temp_dir.path().join("new"), free_address());
    let people: Vec<&str> =
        restore_args(&file, &dir, &listen).into_iter().filter(|word| *word != "--json").collect();
    let output = raft_kv(&people);
    output.assert_success();
    for part in ["it has the state of 2", "the root is new", "its usual command line"] {
        assert!(output.stdout.contains(part), "{output:?}");
    }

    let new = Member::restart(&dir);
    assert_eq!(new.value("a"), "1");
    admin.cli(&new.addr, &["get", "a"]).assert_fails(1, &["root"]);
}

#[test]
#[ignore = "slow"]
fn damaged_backups_are_detected() {
    let (temp_dir, first) = one_member();
    fill(&first, 4);
    let key = key_in(temp_dir.path());
    let damaged_file = temp_dir.path().join("damaged_file");

    for more in [&[][..], &["--key-file", path_str(&key)]] {
        let file = temp_dir.path().join("backup");
        first
            .cli(&[&["backup", "create", path_str(&file), "--force"], more].concat())
            .assert_success();
        let original = fs::read(&file).unwrap();

        for at in [60, original.len() / 2, original.len() - 1] {
            let mut bytes = original.clone();
            bytes[at] ^= 1;
            for damaged in [&bytes[..], &original[..at]] {
                fs::write(&damaged_file, damaged).unwrap();
                verify(&damaged_file, more).assert_fails(5, &["damaged at byte"]);
                let (dir, listen) = (temp_dir.path().join("new"), free_address());
                let args = [&restore_args(&damaged_file, &dir, &listen)[..], more].concat();
                raft_kv(&args).assert_fails(5, &["damaged at byte"]);
                assert!(!dir.join("node").exists() && !dir.join("state").exists());
            }
        }

        // A complete backup followed by extra bytes.
        fs::write(&damaged_file, [&original[..], &[0; 512]].concat()).unwrap();
        verify(&damaged_file, more).assert_fails(5, &["after its end"]);
    }
}

#[test]
#[ignore = "slow"]
fn killed_backup_leaves_no_valid_file() {
    let (temp_dir, first) = one_member();
    fill(&first, 8);
    let (file, part) = (temp_dir.path().join("backup"), temp_dir.path().join("backup.part"));
    let args = ["backup", "create", path_str(&file), "--data-dir", path_str(&first.data_dir)];

    // Kills the process before the first bytes arrive, and in the middle.
    for bytes in [0, 1, 0, 300_000] {
        let _ = fs::remove_file(&part);
        kill_when(command(&args), || fs::metadata(&part).is_ok_and(|meta| meta.len() >= bytes));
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
    wait_for_success("the member accepts another backup", || raft_kv(&args));
    verify(&file, &[]).assert_success();
    assert!(!part.exists());
}

#[test]
#[ignore = "slow"]
fn killed_restore_can_be_repeated() {
    let (temp_dir, first) = one_member();
    fill(&first, 3);
    let (file, key) = (temp_dir.path().join("backup"), key_in(temp_dir.path()));
    first
        .cli(&["backup", "create", path_str(&file), "--key-file", path_str(&key)])
        .assert_success();

    let points = [
        "staging.restore",
        "staging.restore/state/db-00000001/CURRENT",
        "staging.restore/log/marker",
        "staging.restore/keyring",
        "staging.complete",
        "state",
        "node",
    ];
    let mut highest = first.revision();
    for point in points {
        let (dir, listen) = (temp_dir.path().join("new"), free_address());
        let mut args = restore_args(&file, &dir, &listen);
        args.extend(["--key-file", path_str(&key)]);

        kill_when(command(&args), || dir.join(point).exists());
        if dir.join("staging.restore").exists() {
            let output = raft_kv(&["start", "--data-dir", path_str(&dir)]);
            output.assert_fails(1, &["interrupted", "raft-kv backup restore"]);
            raft_kv(&args).assert_success();
        }

        let new = Member::restart(&dir);
        let revision = new.revision();
        assert!(revision > highest, "killed at {point}: revision {revision} was used before");
        highest = revision;
        assert!(!dir.join("staging.restore").exists());

        drop(new);
        fs::remove_dir_all(&dir).unwrap();
    }
}

#[test]
#[ignore = "slow"]
fn with_a_key_an_unencrypted_backup_is_rejected() {
    let (temp_dir, one) = one_member();
    let (file, key) = (temp_dir.path().join("forged"), key_in(temp_dir.path()));
    one.cli(&["backup", "create", path_str(&file)]).assert_success();
    verify(&file, &[]).assert_success();
    let with_key = ["--key-file", path_str(&key)];
    verify(&file, &with_key).assert_fails(1, &["not encrypted", "without --key-file"]);
    let (dir, listen) = (temp_dir.path().join("new"), free_address());
    raft_kv(&[&restore_args(&file, &dir, &listen)[..], &with_key].concat())
        .assert_fails(1, &["not encrypted"]);
}
