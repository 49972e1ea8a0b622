//! A disk whose writes fail. The member stops at the first failed write and names the file, the
//! reason and a solution. It exits with code 5 and keeps every acknowledged write.

use std::process::Command;

use crate::process::{Member, Process, command_on, one_member, run, spawn, wait_for};

/// The maximum size of a file in bytes. Writes beyond it fail, which simulates a failing disk.
/// RocksDB's small files and the first part of the log fit below the limit.
const MAX_FILE_BYTES: usize = 1024 * 1024;

/// Starts the member in `data_dir` in a process whose writes beyond [`MAX_FILE_BYTES`] fail.
fn start_limited(data_dir: &std::path::Path) -> Process {
    // The shell's `ulimit -f` counts blocks of 512 bytes. With the signal ignored, the write itself
    // returns an error.
    let script = format!("trap '' XFSZ; ulimit -f {}; exec \"$@\"", MAX_FILE_BYTES / 512);
    let mut command = Command::new("sh");
    command
        .args(["-c", &script, "sh", env!("CARGO_BIN_EXE_raft-kv"), "start", "--json", "--data-dir"])
        .arg(data_dir);
    spawn(command)
}

#[test]
#[ignore = "slow"]
fn member_stops_at_the_first_failed_write() {
    let (_dir, one) = one_member();
    one.cli(&["put", "before", "v"]).json();
    let data_dir = one.stop();

    let mut running = start_limited(&data_dir);
    assert_eq!(running.next_json().expect("the member serves requests")["event"], "serving");
    let value = "x".repeat(300_000);
    let mut put = |key: &str| {
        wait_for("the write succeeds, or the member has stopped", || {
            let output = run(command_on(&data_dir, &["put", key, "-"]), value.as_bytes());
            (output.code != Some(3) || !running.is_running()).then_some(output)
        })
    };
    let mut there = vec![("before".to_owned(), 1)];
    let failed = (0..8).map(|number| format!("key-{number}")).find_map(|key| {
        let output = put(&key);
        match output.code {
            Some(0) => there.push((key, 1)),
            // The member exited before it received this request.
            Some(3) => there.push((key, 0)),
            _ => {}
        }
        (output.code != Some(0)).then_some(output)
    });
    let failed = failed.expect("eight large values do not fit below the limit");
    assert!(matches!(failed.code, Some(3..=5)), "{failed:?}");
    running.finish().unwrap().assert_fails(5, &["log", "failed", "check the disk"]);

    let again = Member::restart(&data_dir);
    for (key, count) in there {
        assert_eq!(again.cli(&["get", &key, "--count-only"]).json()["count"], count, "{key}");
    }
}
