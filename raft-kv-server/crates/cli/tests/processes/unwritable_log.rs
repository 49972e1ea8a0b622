//! A member starts, serves and stops whatever happens to its standard output and standard error.

use std::fs::{self, File, OpenOptions};
use std::io::Write;
use std::os::unix::fs::OpenOptionsExt;
use std::path::Path;
use std::process::Command;

use rustix::fs::{CWD, Mode, OFlags, mkfifoat};

use crate::process::{Member, metric, one_member, spawn, wait_for_success, wait_until};

/// The largest file that the member may write.
const MAX_FILE_BYTES: u64 = 1 << 30;

/// Restarts a member with both streams appended to `log`, and has it log a change.
fn change_with_log(mut member: Member, log: &Path) -> Member {
    member.running.kill();
    let script = format!("ulimit -f {}; exec \"$@\" >>\"$0\" 2>&1", MAX_FILE_BYTES / 512);
    let mut shell = Command::new("sh");
    shell.args(["-c", &script]).arg(log).env_remove("RUST_LOG");
    shell
        .args([env!("CARGO_BIN_EXE_raft-kv"), "start", "--json", "--data-dir"])
        .arg(&member.data_dir);
    member.running = spawn(shell);
    wait_for_success("it serves", || member.cli(&["ready"]));
    member.cli(&["quota", "set", "1GB"]).assert_success();
    member.cli(&["compact", &member.put("k", "v").to_string()]).assert_success();
    member
}

#[test]
#[ignore = "slow"]
fn full_file_loses_lines_but_no_changes() {
    let (temp_dir, member) = one_member();
    let path = temp_dir.path().join("log");
    let log = File::create(&path).unwrap();
    log.set_len(MAX_FILE_BYTES).unwrap();
    let member = change_with_log(member, &path);
    wait_until("there is an alert", || member.cli(&["alert", "ls"]).stdout.contains("log-output"));
    assert!(metric::<u64>(&member.metrics(), "raft_kv_log_lost_lines_total") > 0);

    log.set_len(0).unwrap();
    member.stop();
    let written = fs::read_to_string(path).unwrap();
    for part in ["log lines were lost here", "\"quota-set\"", "\"compact\"", "stopping"] {
        assert!(written.contains(part), "no {part} in {written}");
    }
    assert!(written.lines().all(|line| line.parse::<serde_json::Value>().is_ok()), "{written}");
}

#[test]
#[ignore = "slow"]
fn pipe_that_nobody_reads_delays_nothing() {
    let (temp_dir, member) = one_member();
    let path = temp_dir.path().join("log");
    mkfifoat(CWD, &path, Mode::RWXU).unwrap();
    let flags = OFlags::NONBLOCK.bits().cast_signed();
    let mut pipe =
        OpenOptions::new().read(true).write(true).custom_flags(flags).open(&path).unwrap();
    while pipe.write(&[0; 4096]).is_ok() {}
    change_with_log(member, &path).stop();
}
