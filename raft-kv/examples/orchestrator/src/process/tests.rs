//! Tests with real processes. The worker receives orders twice, and is restarted without its
//! memory.

use tokio::sync::mpsc::{UnboundedReceiver, unbounded_channel};

use super::*;

fn spec(line: &str) -> Vec<u8> {
    let command = vec!["sh".into(), "-c".into(), line.into()];
    serde_json::to_vec(&Run { command, environment: BTreeMap::new() }).unwrap()
}

/// Waits for the next report. The test runner limits the time.
fn next(reports: &mut UnboundedReceiver<Report>) -> (String, TaskState, Option<u32>) {
    let (id, status) = reports.blocking_recv().unwrap();
    (id, status.state, status.exit_code)
}

#[test]
fn final_states_are_reported() {
    let dir = tempfile::tempdir().unwrap();
    let (sender, mut reports) = unbounded_channel();
    let mut processes = TaskProcesses::open(&dir.path().join("tasks"), sender).unwrap();
    for (id, line, state, code) in [
        ("a", "exit 0", TaskState::Complete, Some(0)),
        ("b", "exit 7", TaskState::Failed, Some(7)),
        ("c", "kill -9 $$", TaskState::Failed, None),
    ] {
        processes.start(id, 1, &spec(line));
        assert_eq!(next(&mut reports), (id.into(), TaskState::Running, None));
        assert_eq!(next(&mut reports), (id.into(), state, code));
    }
    processes.start("d", 1, b"no spec");
    assert_eq!(next(&mut reports).1, TaskState::Rejected);
    processes.start("e", 1, &spec("sleep 1000 & wait"));
    assert_eq!(next(&mut reports).1, TaskState::Running);
    processes.stop("e");
    assert_eq!(next(&mut reports), ("e".into(), TaskState::Shutdown, None));
}

#[test]
fn all_processes_of_a_task_end_if_their_worker_is_killed() {
    let dir = tempfile::tempdir().unwrap();
    let processes = TaskProcesses::open(&dir.path().join("tasks"), unbounded_channel().0).unwrap();
    let mut task = processes.spawn("a", 1, &spec("sleep 1000; true")).unwrap();
    // The shell and its child process.
    while remaining(&processes.dir).unwrap().len() < 2 {
        thread::sleep(POLL_INTERVAL);
    }
    // The kernel closes this pipe when the worker ends.
    drop(task.guard.stdin.take());
    while !remaining(&processes.dir).unwrap().is_empty() {
        thread::sleep(POLL_INTERVAL);
    }
    assert!(!task.guard.wait().unwrap().success() && !task.command.wait().unwrap().success());
}

#[test]
fn tasks_end_with_their_worker() {
    let dir = tempfile::tempdir().unwrap();
    let (sender, mut reports) = unbounded_channel();
    let starts = dir.path().join("starts");
    let line = format!("echo $TASK_ID $TASK_SLOT >> {}; sleep 1000", starts.display());
    let tasks = dir.path().join("tasks");

    let mut processes = TaskProcesses::open(&tasks, sender.clone()).unwrap();
    processes.start("a", 3, &spec(&line));
    processes.start("b", 1, &spec("exit 4"));
    while next(&mut reports) != ("b".into(), TaskState::Failed, Some(4)) {}

    while fs::read_to_string(&starts).unwrap_or_default().is_empty() {
        thread::sleep(POLL_INTERVAL);
    }

    // Simulates SIGKILL: nothing is reported, and the processes remain for the next worker.
    for stop in processes.running.values() {
        std::mem::forget(stop.clone());
    }
    std::mem::forget(processes);

    let mut again = TaskProcesses::open(&tasks, sender).unwrap();
    assert!(
        !kill_remaining(&again.dir).unwrap(),
        "remaining processes are killed before any task is started"
    );
    for (id, code) in [("a", None), ("b", Some(4))] {
        again.stop(id);
        while next(&mut reports) != (id.into(), TaskState::Failed, code) {}
    }

    assert_eq!(fs::read_to_string(&starts).unwrap(), "a 3\n");
    again.forget("a");
    again.forget("b");
    assert_eq!(fs::read_dir(&tasks).unwrap().count(), 0);
}
