//! Snapshot transfers between processes that are killed. At every step the receiver must restart
//! with its previous state or with the complete snapshot. Data that had arrived must not be sent
//! again.

use std::path::Path;
use std::process::Command;

use serde_json::Value;

use crate::process::{Member, path_str, raft_kv, spawn, wait_for};

/// The size of one value in bytes. The values can't be compressed.
const VALUE_BYTES: usize = 300_000;
const VALUE_COUNT: usize = 6;

/// Waits until the sender has sent this part of the snapshot to a member.
fn wait_for_percent(sender: &Member, name: &str, percent: u64) {
    wait_for(&format!("{name} has received {percent} %"), || {
        let list = sender.cli(&["member", "ls"]).json();
        let member = list["members"].as_array()?.iter().find(|member| member["name"] == name)?;
        (member["snapshot"]["percent"].as_u64()? >= percent).then_some(())
    });
}

fn join_command(first: &Member, name: &str, dir: &Path) -> Command {
    let data_dir = dir.join(name);
    first.join_command(
        name,
        &first.token(),
        &["--etcd-addr", "off", "--data-dir", path_str(&data_dir)],
    )
}

fn all_keys(member: &Member) -> Option<Value> {
    let output = member.cli(&["get", "", "--prefix"]);
    (output.code == Some(0)).then(|| output.json()["kvs"].clone())
}

fn fill(member: &Member) {
    let mut seed = 88172645463325252u64;
    for number in 0..VALUE_COUNT {
        let mut value = Vec::with_capacity(VALUE_BYTES);
        while value.len() < VALUE_BYTES {
            seed ^= seed << 13;
            seed ^= seed >> 7;
            seed ^= seed << 17;
            value.extend(seed.to_le_bytes());
        }
        member.cli_with_input(&["put", &format!("large{number}"), "-"], &value).assert_success();
    }
}

#[test]
#[ignore = "slow"]
fn snapshot_transfer_survives_kills_at_every_step() {
    let dir = tempfile::tempdir().unwrap();
    let root_dir = dir.path();
    let mut member = Member::init_with(root_dir, &["--snapshot-rate", "128KiB"]);
    fill(&member);
    let wanted = all_keys(&member).unwrap();
    assert_eq!(wanted.as_array().unwrap().len(), VALUE_COUNT);

    // The sender is killed. After its restart it has the same files and sends only what is missing.
    let mut two = spawn(join_command(&member, "two", root_dir));
    wait_for_percent(&member, "two", 35);
    member.running.kill();
    member = Member::start(&["start", "--snapshot-rate", "524288"], &root_dir.join("one")).unwrap();
    two.next_message("installed a snapshot").unwrap();
    let reused = |member: &Member| {
        member.cli(&["status"]).json()["snapshots"]["reused_bytes"].as_u64().unwrap()
    };
    assert!(reused(&member) > VALUE_BYTES as u64, "the transfer started from the beginning");
    let page = member.metrics();
    assert!(page.contains("raft_kv_snapshot_sent_bytes_total"), "{page}");
    drop(two);
    // The member may be a voter by now, so it is removed from the cluster before its process ends.
    let again = restart_and_compare(root_dir, "two", &wanted);
    member.cli(&["member", "rm", "two", "--force"]).assert_success();
    drop(again);

    for (name, at) in [
        ("three", Err("receiving a snapshot")),
        ("four", Ok(10)),
        ("five", Ok(40)),
        ("six", Err("received a snapshot")),
        ("seven", Err("installing a snapshot")),
        ("eight", Err("installed a snapshot")),
    ] {
        let before = reused(&member);
        let mut doomed = spawn(join_command(&member, name, root_dir));
        match at {
            Ok(percent) => wait_for_percent(&member, name, percent),
            Err(message) => drop(doomed.next_message(message).unwrap()),
        }
        drop(doomed);
        let again = restart_and_compare(root_dir, name, &wanted);
        if at == Ok(40) {
            assert!(reused(&member) > before, "{name}: received data was sent again");
        }
        member.cli(&["member", "rm", name, "--force"]).assert_success();
        drop(again);
    }
    let output = raft_kv(&[
        "start",
        "--data-dir",
        root_dir.join("one").to_str().unwrap(),
        "--snapshot-rate",
        "9",
    ]);
    output.assert_fails(2, &["--snapshot-rate", "at least 64KiB"]);
}

/// Starts the member again and waits until it has the same keys as the first one.
fn restart_and_compare(dir: &Path, name: &str, wanted: &Value) -> Member {
    let member = Member::restart(&dir.join(name));
    let stored_keys = wait_for(&format!("{name} has caught up"), || all_keys(&member));
    assert!(stored_keys == *wanted, "{name} has different keys");
    member
}
