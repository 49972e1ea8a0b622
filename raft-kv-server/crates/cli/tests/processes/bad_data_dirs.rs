//! Data directories on which a member must not start: in use, of another cluster, of a newer
//! version, unreadable or missing. Each error message says what to do, and the directory remains
//! unchanged.

use std::fs;
use std::path::Path;
use std::process::Command;

use crate::process::{CommandOutput, Member, free_address, one_member, raft_kv, token_file};

/// The file with the identity of the member.
const NODE_FILE: &str = "node";

fn start(options: &[&str], data_dir: &Path) -> CommandOutput {
    Member::start(&[&["start"][..], options].concat(), data_dir).unwrap_err()
}

#[test]
#[ignore = "slow"]
fn directory_in_use_is_rejected() {
    let (_dir, one) = one_member();
    start(&[], &one.data_dir).assert_fails(1, &["another process uses it", "stop that process"]);
    one.cli(&["put", "k", "v"]).json();
}

#[test]
#[ignore = "needs root and strace"]
fn file_system_without_hard_links_is_rejected() {
    let temp_dir = tempfile::tempdir().unwrap();
    let mut start = Command::new("strace");
    start.args(["-f", "-qq", "-o/dev/null", "-etrace=/^link", "-einject=/^link:error=EPERM"]);
    start.args([env!("CARGO_BIN_EXE_raft-kv"), "start", "--etcd-addr", "off"]);
    start.args(["--listen-addr", &free_address()]);

    let refused = Member::start_command(start, &temp_dir.path().join("data")).unwrap_err();
    refused.assert_fails(1, &["hard links", "ext4"]);
}

#[test]
#[ignore = "slow"]
fn directory_of_another_member_is_rejected() {
    let temp_dir = tempfile::tempdir().unwrap();
    let ours = Member::init(&temp_dir.path().join("ours"));
    let theirs = Member::init(&temp_dir.path().join("theirs"));
    let (cluster, data_dir) = (theirs.cluster.clone(), theirs.stop());
    let (token, listen) = (token_file(temp_dir.path(), &ours.token()), free_address());
    let join =
        ["--name", "two", "--listen-addr", &listen, "--token-file", &token, "--join", &ours.addr];
    start(&join, &data_dir)
        .assert_fails(1, &["it holds the member one, not two", "correct the name"]);
    // The directory is unchanged.
    assert_eq!(Member::restart(&data_dir).cluster, cluster);
    assert_eq!(ours.members().len(), 1);
}

#[test]
#[ignore = "slow"]
fn state_of_another_cluster_is_rejected() {
    let temp_dir = tempfile::tempdir().unwrap();
    let ours = Member::init(&temp_dir.path().join("ours"));
    let theirs = Member::init(&temp_dir.path().join("theirs"));
    let (ours_at, theirs_at) = (ours.stop(), theirs.stop());
    for part in ["log", "state"] {
        fs::remove_dir_all(ours_at.join(part)).unwrap();
        fs::rename(theirs_at.join(part), ours_at.join(part)).unwrap();
    }
    let output = start(&[], &ours_at);
    assert!(matches!(output.code, Some(1 | 5)), "{output:?}");
    assert!(output.stderr.contains("cluster"), "{output:?}");
    assert!(!output.stderr.contains("panicked"), "{output:?}");
}

#[test]
#[ignore = "slow"]
fn newer_format_and_damage_are_reported() {
    let temp_dir = tempfile::tempdir().unwrap();
    let data_dir = Member::init(temp_dir.path()).stop();
    let file = data_dir.join(NODE_FILE);
    let good = fs::read_to_string(&file).unwrap();
    let body = &good[..good.rfind("checksum").unwrap()];
    fs::write(&file, body.replace("format = 1", "format = 9")).unwrap();
    start(&[], &data_dir)
        .assert_fails(1, &["format 9", "newer version", "start it with the newer version"]);
    fs::write(&file, b"\xff\x00garbage").unwrap();
    fs::rename(data_dir.join("spare"), data_dir.join("kept")).unwrap();
    start(&[], &data_dir).assert_fails(1, &["node"]);
    // The member repairs the file from its second copy.
    fs::rename(data_dir.join("kept"), data_dir.join("spare")).unwrap();
    Member::restart(&data_dir).stop();
    assert_eq!(fs::read_to_string(&file).unwrap(), good);
}

#[test]
#[ignore = "slow"]
fn damaged_directory_is_not_taken_for_an_empty_one() {
    let (temp_dir, one) = one_member();
    one.cli(&["put", "k", "v"]).json();
    let data_dir = one.stop();
    let files = [NODE_FILE, "spare"].map(|name| (data_dir.join(name), temp_dir.path().join(name)));
    for (file, kept) in files.iter() {
        fs::rename(file, kept).unwrap();
    }
    let new = ["--listen-addr", &free_address(), "--etcd-addr", "127.0.0.1:0"];
    start(&new, &data_dir)
        .assert_fails(1, &["it contains `keyring`", "`node` and `spare` are missing"]);
    for (file, kept) in files.iter() {
        fs::rename(kept, file).unwrap();
    }
    assert_eq!(Member::restart(&data_dir).value("k"), "v");
}

#[test]
#[ignore = "slow"]
fn unusable_directories_are_reported() {
    let temp_dir = tempfile::tempdir().unwrap();
    let new = ["--listen-addr", &free_address(), "--etcd-addr", "127.0.0.1:0"];
    // A file in place of the directory can't be read by any user, not even by root.
    let file = temp_dir.path().join("file");
    fs::write(&file, "").unwrap();
    start(&new, &file.join("below")).assert_fails(1, &["can't be created"]);
    // The identity file is unreadable because a directory has its name.
    let data_dir = Member::init(temp_dir.path()).stop();
    fs::rename(data_dir.join(NODE_FILE), data_dir.join("kept")).unwrap();
    fs::create_dir(data_dir.join(NODE_FILE)).unwrap();
    start(&[], &data_dir).assert_fails(1, &["can't be read", "check its owner and mode"]);
    fs::remove_dir(data_dir.join(NODE_FILE)).unwrap();
    fs::rename(data_dir.join("kept"), data_dir.join(NODE_FILE)).unwrap();
    Member::restart(&data_dir);
}

#[test]
#[ignore = "slow"]
fn address_in_use_is_reported() {
    let (temp_dir, one) = one_member();
    // The first attempt leaves nothing behind that prevents a second one.
    for _ in 0..2 {
        let output = start(
            &["--listen-addr", &one.addr, "--etcd-addr", "127.0.0.1:0"],
            &temp_dir.path().join("two"),
        );
        output.assert_fails(1, &[&one.addr, "in use"]);
    }
    // The data directory of a member that was never started can't be used to reach the cluster.
    let nowhere = temp_dir.path().join("nowhere");
    let output = raft_kv(&["get", "k", "--data-dir", nowhere.to_str().unwrap()]);
    output.assert_fails(1, &["nowhere"]);
}
