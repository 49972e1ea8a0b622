//! Damaged data on a member's disk, with real processes. The damaged file is reported, and the
//! member restores its data from the others, at the next start or while it runs.

use std::fs;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

use raft_kv::monitoring::AlertKind;
use serde_json::Value;

use crate::process::{Member, cli_on, command_on, files_below, spawn, wait_until};

/// The largest file below `dir` whose path contains `part`.
fn largest_file(dir: &Path, part: &str) -> PathBuf {
    let mut files = files_below(dir);
    files.retain(|path| path.to_str().unwrap().contains(part));
    files.into_iter().max_by_key(|path| fs::metadata(path).unwrap().len()).expect("there is a file")
}

/// Flips a bit in the middle of a file. Returns its offset.
fn flip_bit(path: &Path) -> u64 {
    let at = fs::metadata(path).unwrap().len() / 2;
    let file = fs::File::options().read(true).write(true).open(path).unwrap();
    let mut byte = [0];
    file.read_exact_at(&mut byte, at).unwrap();
    file.write_all_at(&[byte[0] ^ 4], at).unwrap();
    at
}

fn check(data_dir: &Path) -> (Option<i32>, Value) {
    let output = cli_on(data_dir, &["check"]);
    (output.code, serde_json::from_str(output.stdout.trim()).unwrap_or_default())
}

/// Three members with the same data. The third one is stopped and has all data in its files.
fn three_members(dir: &Path) -> (Member, Member, PathBuf) {
    let one = Member::init(dir);
    let two = one.add_member("two", dir);
    let third = one.add_member("three", dir);
    for number in 0..40 {
        one.cli(&["put", &format!("key-{number}"), &"v".repeat(500)]).assert_success();
    }
    one.wait_for_voters(3);
    third.wait_until_caught_up(&one);
    (one, two, third.stop())
}

#[test]
#[ignore = "slow"]
fn damaged_member_recovers_at_start() {
    let temp_dir = tempfile::tempdir().unwrap();
    let (one, _two, data_dir) = three_members(temp_dir.path());
    let (code, clean) = check(&data_dir);
    assert_eq!(code, Some(0), "{clean}");
    assert_eq!(clean["damaged"], Value::Bool(false), "{clean}");
    assert_eq!(check(&one.data_dir).0, Some(1), "the member is running");

    let table = largest_file(&data_dir, "MANIFEST");
    let at = flip_bit(&table);
    let (code, report) = check(&data_dir);
    assert_eq!(code, Some(5), "{report}");
    let problem = &report["problems"][0];
    assert_eq!(problem["file"], table.to_str().unwrap(), "{report}");
    assert_eq!(problem["severity"], "damage", "{report}");
    assert!(problem["offset"].as_u64().unwrap() <= at, "{report}");

    let old = clean["log"]["member"].as_str().unwrap().to_owned();
    let restarted = Member::restart(&data_dir);
    assert_ne!(restarted.id, old);
    one.wait_for_voters(3);
    let gauge = || one.alert_gauge(AlertKind::DataReplaced);
    wait_until("the other members know of the repair", || gauge() == 1);
    assert_eq!(restarted.value("key-39"), "v".repeat(500));
    assert!(one.members().iter().all(|member| member["id"] != old.as_str()));
    // Once both have applied the same entries, the checksums over their states must be equal.
    restarted.wait_until_caught_up(&one);
    restarted.stop();
    let one_dir = one.stop();
    let (mine, theirs) = (check(&data_dir).1["state"].clone(), check(&one_dir).1["state"].clone());
    assert_eq!(mine["revision"], theirs["revision"], "{mine} {theirs}");
    assert_eq!(mine["members"], 3, "{mine} {theirs}");
    if mine["applied"] == theirs["applied"] {
        assert_eq!(mine["checksum"], theirs["checksum"]);
    }
}

#[test]
#[ignore = "slow"]
fn damaged_member_recovers_while_running() {
    let temp_dir = tempfile::tempdir().unwrap();
    let (one, _two, data_dir) = three_members(temp_dir.path());
    let mut running = spawn(command_on(&data_dir, &["start", "--scrub-interval", "1s"]));
    let serving = running.next_json().expect("the member serves requests");
    let (pid, old) = (running.id(), serving["id"].clone());

    flip_bit(&largest_file(&data_dir, ".sst"));
    let again = running.next_json().expect("the member serves requests again");
    assert_eq!(again["event"], "serving");
    assert_eq!(running.id(), pid);
    assert_ne!(again["id"], old);

    one.wait_for_voters(3);
    assert!(one.members().iter().any(|member| member["id"] == again["id"]));
    assert_eq!(cli_on(&data_dir, &["get", "key-39"]).json()["kvs"][0]["value"], "v".repeat(500));
    assert!(data_dir.join("damaged/report").exists());

    let output = running.stop().unwrap();
    assert_eq!(output.code, Some(0), "{output:?}");
    for part in ["ERROR", ".sst", "offset", "restarting this member", "rejoined with a new id"] {
        assert!(output.stderr.contains(part), "no {part:?} in {}", output.stderr);
    }
}
