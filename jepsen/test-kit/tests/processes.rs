//! Child processes end with their owner, whatever ends it, and their output is complete.

use std::fs;
use std::net::UdpSocket;
use std::process::Command;
use std::time::Duration;

use serde_json::{Value, json};
use test_kit::{
    Process, Signal, await_voters, free_addr, run, run_until_done, string_field, wait_for,
};

fn sh(script: &str) -> Command {
    let mut command = Command::new("sh");
    command.args(["-c", script]);
    command
}

/// Whether the process still runs. One that has ended is a zombie until its parent has waited for
/// it.
fn is_running(pid: &Value) -> bool {
    fs::read_to_string(format!("/proc/{pid}/stat")).is_ok_and(|stat| !stat.contains(") Z "))
}

#[test]
fn results_and_failures_are_returned() {
    let check = |script: &str, expect: Result<Value, &str>| {
        let result = run(&sh(script), b"3").unwrap().result().map_err(String::from);
        match expect {
            Ok(value) => assert_eq!(result, Ok(value)),
            Err(part) => assert!(result.as_ref().unwrap_err().contains(part), "{result:?}"),
        }
    };
    check("echo step >&2; echo '{\"phase\": 1}'; cat", Ok(json!(3)));
    check("echo no such key >&2; echo 1; exit 4", Err("no such key"));
    check("echo plain", Err("plain"));
    check("head -c 300000 /dev/zero >&2; echo 1", Ok(json!(1)));
    let missing = Process::start(&Command::new("no-such-program")).unwrap_err();
    assert!(missing.contains("no-such-program is not installed"), "{missing}");
    assert!(string_field(&json!({}), "token").unwrap_err().contains("no token"));
}

#[test]
fn files_have_the_output_of_the_last_process_and_all_logs() {
    let dir = tempfile::tempdir().unwrap();
    let start = |script: &str| Process::start_in(dir.path(), "n1", &sh(script)).unwrap();
    let mut first =
        start("echo one >&2; echo '{\"event\": \"other\"}'; printf '{\"event\": '; exec sleep 60");
    assert_eq!(first.next_json(), Ok(json!({"event": "other"})));
    first.next_message("one").unwrap();
    assert_eq!(first.stdout.next_line(), None, "the line is incomplete");
    first.kill();
    assert!(first.signal(Signal::TERM).unwrap_err().contains("n1 exited unexpectedly"));
    let mut second = start("echo two >&2; echo '{\"event\": \"serving\"}'; exit 3");
    assert_eq!(second.serving(), Ok(json!({"event": "serving"})));
    let why = second.next_json().unwrap_err();
    assert!(why.contains("exit status: 3") && why.contains("one\n  two"), "{why}");
    assert_eq!(second.finish().unwrap().stderr, "two\n");
}

#[test]
fn a_panic_kills_children_even_if_they_are_paused() {
    let mut child = Process::start(&sh("echo {}; while :; do :; done")).unwrap();
    let pid = json!(child.id());
    child.next_json().unwrap();
    child.pause().unwrap();
    assert!(is_running(&pid));
    let unwound = std::panic::catch_unwind(std::panic::AssertUnwindSafe(move || {
        let _child = child;
        std::panic::resume_unwind(Box::new("a test fails"));
    }));
    assert!(unwound.is_err() && !is_running(&pid));
}

/// Set in the process that [`children_end_with_a_killed_process`] starts and kills.
const OWNER: &str = "RAFT_KV_OWNER";

#[test]
fn a_failed_test_keeps_the_logs_of_its_ended_and_running_processes() {
    let (send_dir, dir) = std::sync::mpsc::channel();
    let failing_test = std::thread::Builder::new().name("fails".into()).spawn(move || {
        send_dir.send(test_kit::dir_of_this_test()).unwrap();
        Process::start(&sh("echo ended >&2")).unwrap().finish().unwrap();
        let mut running = Process::start(&sh("echo running >&2; exec sleep 600")).unwrap();
        running.next_message("running").unwrap();
        panic!("the test fails");
    });
    failing_test.unwrap().join().unwrap_err();

    let dir = dir.recv().unwrap();
    let log = |name| std::fs::read_to_string(dir.join(name)).unwrap();
    assert!(log("0001.log").ends_with("\nended\n") && log("0002.log").ends_with("\nrunning\n"));
    std::fs::remove_dir_all(&dir).unwrap();
}

#[test]
fn children_end_with_a_killed_process() {
    if std::env::var_os(OWNER).is_some() {
        // The thread that starts a child may end before it.
        let script = format!("echo \"[$$, \\\"${OWNER}\\\"]\"; exec sleep 60");
        let mut child =
            std::thread::spawn(move || Process::start(&sh(&script)).unwrap()).join().unwrap();
        eprintln!("child {}", child.next_json().unwrap());
        child.finish().unwrap();
    }

    let mut owner = Command::new(std::env::current_exe().unwrap());
    owner.args(["--exact", "children_end_with_a_killed_process", "--nocapture"]).env(OWNER, "1");
    let mut owner = Process::start(&owner).unwrap();
    let line = owner.next_message("child [").unwrap();
    let child: Value = serde_json::from_str(line.split_once(' ').unwrap().1).unwrap();
    assert_eq!(child[1], "", "settings are not inherited");
    assert!(is_running(&child[0]));

    owner.kill();
    wait_for("the end of the child", Duration::from_secs(10), || {
        Ok((!is_running(&child[0])).then_some(()))
    })
    .unwrap();
}

#[test]
fn commands_are_repeated_until_they_are_done() {
    let mut left = 3;
    let output = run_until_done(|| {
        left -= 1;
        run(&sh(if left > 0 { "exit 3" } else { "exit 1" }), &[]).unwrap()
    });
    assert_eq!(output.code, Some(1));
    assert_eq!(left, 0);
    let roles = [vec!["voter"], vec!["voter", "learner"], vec!["voter", "voter"]];
    let mut responses = roles.iter().map(|roles| {
        let members: Vec<Value> = roles.iter().map(|role| json!({ "role": role })).collect();
        Ok(json!({ "members": members }))
    });
    await_voters(2, || responses.next().unwrap()).unwrap();
    assert!(responses.next().is_none());
}

#[test]
fn a_free_port_can_be_bound() {
    // Another process may take the port in between, but not every time.
    assert!((0..20).any(|_| UdpSocket::bind(free_addr().unwrap()).is_ok()));
}
