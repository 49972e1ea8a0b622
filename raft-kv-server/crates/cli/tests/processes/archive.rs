//! Archives, tested with the real binary: archiving, verification and restore. The archiver and
//! members are killed at critical moments, and a disk is full.

use std::collections::BTreeMap;
use std::fs;
use std::path::Path;
use std::process::Command;

use raft_kv::config::stored_config;
use raft_kv_types::crash::VARIABLE;
use serde_json::{Value, json};

use crate::client_files::ClientFiles;
use crate::namespaces::with_small_disk;
use crate::process::{
    CommandOutput, LIMIT, Member, Process, cli_on, command_on, free_address, one_member, path_str,
    raft_kv, run, spawn, text_field, wait_until,
};

/// The command `backup archive`, connected through `member`.
pub fn archive(dir: &Path, member: &Member, more: &[&str]) -> Command {
    command_on(
        &member.data_dir,
        &[&["backup", "archive", path_str(dir), "--every", "1s"], more].concat(),
    )
}

/// Waits for an event of the archiver that matches `look`.
pub fn wait_for_event(running: &mut Process, look: impl Fn(&Value) -> bool) -> Value {
    let end = std::time::Instant::now() + LIMIT;
    loop {
        let event = running.next_json().expect("the archiver runs");
        if look(&event) {
            return event;
        }
        assert!(std::time::Instant::now() < end, "not within {LIMIT:?}");
    }
}

pub fn wait_until_archived(running: &mut Process, revision: i64) {
    wait_for_event(running, |event| {
        event["archived"]
            .as_i64()
            .or(event["backup"]["revision"].as_i64())
            .is_some_and(|at| at >= revision)
    });
}

fn verify(dir: &Path) -> Value {
    raft_kv(&["backup", "verify", path_str(dir), "--json"]).json()
}

pub fn restore(archive_dir: &Path, dir: &Path, more: &[&str]) -> CommandOutput {
    let listen = free_address();
    let member_args = ["--name", "new", "--listen-addr", &listen, "--etcd-addr", &free_address()];
    cli_on(dir, &[&["backup", "restore", path_str(archive_dir)], &member_args[..], more].concat())
}

/// All keys of a member with their values.
fn keys(member: &Member) -> BTreeMap<String, String> {
    let response = member.cli(&["get", "", "--prefix"]).json();
    let kvs = response["kvs"].as_array().unwrap();
    kvs.iter().map(|kv| (text_field(kv, "key"), text_field(kv, "value"))).collect()
}

/// Every write with its revision. Each revision changes one key.
struct ExpectedKeys(Vec<(i64, String, String)>);

impl ExpectedKeys {
    fn put(&mut self, member: &Member, key: &str, value: &str) -> i64 {
        let revision = member.put(key, value);
        self.0.push((revision, key.into(), value.into()));
        revision
    }

    /// The expected keys at a revision.
    fn at(&self, revision: i64) -> BTreeMap<String, String> {
        let until = self.0.iter().take_while(|(at, ..)| *at <= revision);
        until.map(|(_, key, value)| (key.clone(), value.clone())).collect()
    }
}

/// Restores the archive at `revision` and compares the keys of the new cluster with the expected
/// ones.
fn check_restore(dir: &Path, at: &Path, revision: i64, written: &ExpectedKeys) {
    let _ = fs::remove_dir_all(at);
    let restored = restore(dir, at, &["--to", &revision.to_string()]).json();
    assert_eq!(restored["from_revision"], revision);
    assert_eq!(keys(&Member::restart(at)), written.at(revision), "revision {revision}");
}

#[test]
#[ignore = "slow"]
fn long_commands_use_the_renewed_certificate_of_their_member() {
    let (temp_dir, member) = one_member();
    let mut archiver = spawn(archive(&temp_dir.path().join("archive"), &member, &[]));
    wait_for_event(&mut archiver, |event| event["event"] == "full");
    let lease = text_field(&member.cli(&["lease", "grant", "20s"]).json(), "id");
    let mut renewing = spawn(command_on(&member.data_dir, &["lease", "keep-alive", &lease]));
    renewing.next_json().unwrap();
    // After a key compromise, the member's old certificate is rejected at once.
    member.cli(&["ca", "rotate", "--stolen", "--yes"]).assert_success();
    renewing.next_json().unwrap();
    let revision = member.put("k", "v");
    wait_until_archived(&mut archiver, revision);
    assert_eq!(archiver.stop().unwrap().code, Some(0));
}

#[test]
#[ignore = "slow"]
fn a_restored_lock_has_its_lease_and_no_time_after_the_end_is_restored() {
    let (temp_dir, member) = one_member();
    let (dir, new) = (temp_dir.path().join("archive"), temp_dir.path().join("new"));
    let mut archiver = spawn(archive(&dir, &member, &[]));
    wait_for_event(&mut archiver, |event| event["event"] == "full");
    let lease = text_field(&member.cli(&["lease", "grant", "10m"]).json(), "id");
    member.cli(&["put", "lock", "held", "--lease", &lease]).assert_success();
    wait_until_archived(&mut archiver, member.revision());
    archiver.kill();
    restore(&dir, &new, &["--to", "2999-01-01"]).assert_fails(1, &["ends at 2", "leave out --to"]);
    assert_eq!(restore(&dir, &new, &[]).json()["time"], verify(&dir)["ends"]);
    let restored = Member::restart(&new);
    assert_eq!(restored.value("lock"), "held");
    restored.cli(&["lease", "revoke", &lease]).assert_success();
    restored.cli(&["get", "lock"]).assert_fails(6, &[]);
}

#[test]
#[ignore = "slow"]
fn a_replaced_root_returns_only_on_request() {
    let (temp_dir, member) = one_member();
    let [dir, key, new, old] =
        ["archive", "key", "new", "old"].map(|name| temp_dir.path().join(name));
    raft_kv(&["backup", "key", path_str(&key)]).assert_success();
    let with_key = ["--key-file", path_str(&key)];

    let mut archiver = spawn(archive(&dir, &member, &with_key));
    wait_for_event(&mut archiver, |event| event["event"] == "full");

    let before = member.put("k", "1").to_string();
    member.put("k", "2");
    member.cli(&["ca", "rotate"]).assert_success();
    let client = ClientFiles::issue(&member, "late", temp_dir.path(), &[]);
    wait_until_archived(&mut archiver, member.put("k", "3"));
    archiver.kill();

    restore(&dir, &new, &with_key).assert_success();
    let restored = Member::restart(&new);
    // The client knows only the new root, and the full backup knows neither of them.
    assert_eq!(client.cli(&restored.addr, &["get", "k"]).json()["kvs"][0]["value"], "3");

    let earlier = [&with_key[..], &["--to", &before]].concat();
    restore(&dir, &old, &earlier).assert_fails(1, &["root", "was replaced", "--undo-revocations"]);
    let undone = restore(&dir, &old, &[&earlier[..], &["--undo-revocations"]].concat()).json();
    assert!(undone["undone_revocations"][0].as_str().unwrap().starts_with("root"), "{undone}");
}

#[test]
#[ignore = "slow"]
fn archive_survives_killed_members_and_archiver() {
    let temp_dir = tempfile::tempdir().unwrap();
    let (dir, new) = (temp_dir.path().join("archive"), temp_dir.path().join("new"));
    let first = Member::init(temp_dir.path());
    let second = first.add_member("two", temp_dir.path());
    let mut third = first.add_member("three", temp_dir.path());
    let mut written = ExpectedKeys(Vec::new());
    written.put(&first, "a", "0");

    // The archiver's own member is killed later, so it has to find the others.
    wait_until("the member has stored the addresses of the others", || {
        stored_config(&third.data_dir).unwrap().members.len() == 3
    });
    let mut running = spawn(archive(&dir, &third, &[]));
    let begun = wait_for_event(&mut running, |event| event["event"] == "full");
    let from = begun["backup"]["revision"].as_i64().unwrap();

    let one = written.put(&first, "a", "1");
    wait_until_archived(&mut running, one);

    third.running.kill();
    let two = written.put(&first, "b", "2");
    wait_until_archived(&mut running, two);

    running.kill();
    let three = written.put(&first, "a", "3");
    let mut running = spawn(archive(&dir, &third, &[]));
    wait_until_archived(&mut running, three);

    // On SIGTERM the archiver completes its current file.
    let four = written.put(&first, "c", "4");
    wait_for_event(&mut running, |event| {
        event["event"] == "status" && event["revision"].as_i64() >= Some(four)
    });
    assert_eq!(running.stop().unwrap().code, Some(0));

    let report = verify(&dir);
    assert_eq!(report["revision"], four, "{report}");
    assert_eq!(report["full_backups"], 1, "{report}");
    assert_eq!(report["gaps"], json!([]));
    for revision in [from, one, two, three, four] {
        check_restore(&dir, &new, revision, &written);
    }

    restore(&dir, &temp_dir.path().join("none"), &["--to", "1999-01-01"])
        .assert_fails(1, &["older"]);
    restore(&dir, &temp_dir.path().join("none"), &["--to", "999"])
        .assert_fails(1, &["does not contain revision 999"]);
    restore(&dir, &temp_dir.path().join("none"), &["--to", "2999-01-01"])
        .assert_fails(1, &["ends at"]);
    restore(&dir, &temp_dir.path().join("none"), &["--to", "tomorrow"])
        .assert_fails(2, &["2026-11-22T10:00Z"]);
    restore(&dir.join("alive.rkb"), &temp_dir.path().join("none"), &[])
        .assert_fails(1, &["name the archive's directory"]);
    let empty = temp_dir.path().join("empty");
    fs::create_dir(&empty).unwrap();
    raft_kv(&["backup", "verify", path_str(&empty)]).assert_fails(1, &["no archive was found"]);

    let mut again = spawn(archive(&dir, &second, &[]));
    wait_for_event(&mut again, |event| event["event"] == "status");
    run(archive(&dir, &second, &[]), &[]).assert_fails(1, &["another archiver"]);
    again.kill();
}

#[test]
#[ignore = "slow"]
fn archiving_continues_after_a_crash_at_any_point() {
    let temp_dir = tempfile::tempdir().unwrap();
    let (dir, new) = (temp_dir.path().join("archive"), temp_dir.path().join("new"));
    let first = Member::init(temp_dir.path());
    let mut written = ExpectedKeys(Vec::new());
    let mut last = written.put(&first, "a", "0");
    let often = ["--full-every", "1s", "--keep", "1s"];

    for crash_point in [
        "archive-full-written",
        "archive-full-named",
        "archive-changes-begun",
        "archive-changes-written",
        "archive-changes-named",
        "archive-changes-named:1",
        "archive-pruning",
        "archive-pruning:1",
    ] {
        // Old backups are deleted only where the test case needs it. Otherwise every revision
        // remains.
        let more = match crash_point {
            "archive-pruning" | "archive-pruning:1" => &often[..],
            "archive-full-written" | "archive-full-named" => &often[..2],
            _ => &[],
        };
        let mut doomed = archive(&dir, &first, more);
        doomed.env(VARIABLE, crash_point);
        let mut running = spawn(doomed);

        let mut number = 0;
        // The process must reach the crash point and die there.
        while running.is_running() {
            last = written.put(&first, "a", &format!("{crash_point}-{number}"));
            number += 1;
            assert!(number < 2_000, "the crash point {crash_point} was not reached");
        }
        assert_eq!(running.finish().unwrap().code, None, "{crash_point}");

        let mut next = spawn(archive(&dir, &first, &[]));
        wait_until_archived(&mut next, last);
        assert_eq!(next.stop().unwrap().code, Some(0), "{crash_point}");

        let report = verify(&dir);
        assert_eq!(report["revision"], last, "{crash_point}");
        assert_eq!(report["gaps"], json!([]), "{crash_point}");
        let from = report["from_revision"].as_i64().unwrap();
        for revision in [from, (from + last) / 2, last] {
            check_restore(&dir, &new, revision, &written);
        }
    }
}

#[test]
#[ignore = "needs a mount of its own"]
fn archiving_continues_after_a_full_disk() {
    with_small_disk("archive::archiving_continues_after_a_full_disk", 4, check_full_disk);
}

fn check_full_disk(disk: &Path) {
    let temp_dir = tempfile::tempdir().unwrap();
    let dir = disk.join("archive");
    let first = Member::init(temp_dir.path());
    let mut written = ExpectedKeys(Vec::new());
    let one = written.put(&first, "a", "1");

    let mut running = spawn(archive(&dir, &first, &[]));
    wait_until_archived(&mut running, one);

    let filler = disk.join("filler");
    let mut dd = Command::new("dd");
    dd.args(["if=/dev/zero", "bs=4K"]).arg(format!("of={}", filler.display()));
    run(dd, &[]);
    let two = written.put(&first, "a", "2");
    let failed = wait_for_event(&mut running, |event| event["event"] == "failed");
    assert!(failed["reason"].as_str().unwrap().contains("space"), "{failed}");

    // The cluster accepts writes while the archive's disk is full.
    let three = written.put(&first, "b", "3");

    fs::remove_file(&filler).unwrap();
    wait_until_archived(&mut running, three);
    assert_eq!(running.stop().unwrap().code, Some(0));

    let report = verify(&dir);
    assert_eq!(report["revision"], three);
    assert_eq!(report["gaps"], json!([]));
    for revision in [one, two, three] {
        check_restore(&dir, &temp_dir.path().join("new"), revision, &written);
    }
}

#[test]
#[ignore = "slow"]
fn an_archive_that_a_compromise_has_ended_is_restored_only_with_a_decision() {
    use crate::process::{command_on, one_member, path_str, raft_kv, spawn};

    let (temp_dir, member) = one_member();
    let [key, archive] = ["key", "archive"].map(|name| temp_dir.path().join(name));
    let [key, archive] = [&key, &archive].map(|path| path_str(path));
    raft_kv(&["backup", "key", key]).assert_success();
    let args = ["backup", "archive", archive, "--key-file", key, "--every", "1s"];
    let mut archiver = spawn(command_on(&member.data_dir, &args));
    archiver.next_json().unwrap();
    let verify = || raft_kv(&["backup", "verify", archive, "--key-file", key, "--json"]).json();
    assert!(verify()["ended"].is_null());

    member.cli(&["ca", "rotate", "--stolen", "--yes"]).assert_success();
    archiver.finish().unwrap().assert_fails(1, &["new archive"]);
    assert!(verify()["ended"].is_string());

    let restore = |name: &str, decision: &[&str]| {
        let dir = temp_dir.path().join(name);
        raft_kv(
            &[
                &["backup", "restore", archive, "--key-file", key, "--data-dir", path_str(&dir)],
                decision,
            ]
            .concat(),
        )
    };
    restore("undecided", &[]).assert_fails(1, &["--stolen", "--new-secrets", "--undo-revocations"]);
    restore("new", &["--new-secrets"]).assert_success();
    restore("old", &["--undo-revocations"]).assert_success();
}
