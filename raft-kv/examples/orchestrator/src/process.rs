//! Runs the processes of a worker's tasks. Each process's exit status is written to disk before it
//! is reported.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::os::unix::process::{CommandExt, ExitStatusExt};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, ExitStatus, Stdio};
use std::sync::mpsc::{Receiver, RecvTimeoutError, Sender, channel};
use std::time::Duration;
use std::{io, thread};

use raft_kv::orchestration::{TaskState, TaskStatus};
use rustix::process::{Pid, Signal, kill_process, kill_process_group};
use serde::{Deserialize, Serialize};
use tokio::sync::mpsc::UnboundedSender;

use crate::compose::Run;
use crate::logs;

/// The environment variable that marks all processes of a worker, including their child processes.
const WORKER_VARIABLE: &str = "ORCHESTRATOR_WORKER";
/// The time between SIGTERM and SIGKILL.
const STOP_TIMEOUT: Duration = Duration::from_secs(5);
/// A shell script that kills its own process group when its standard input is closed. It ignores
/// the SIGTERM that stops a task.
const GUARD: &str = "trap '' TERM; read -r _; kill -s KILL 0";
/// The maximum size of a log file, in bytes. Each task has up to two such files.
const MAX_LOG_BYTES: u64 = 10 * 1024 * 1024;
/// The interval at which a process is checked.
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// The ID and the new status of a task.
pub type Report = (String, TaskStatus);

/// The final state of a task, as stored in its file.
#[derive(Clone, Serialize, Deserialize)]
struct FinalState {
    state: u32,
    error: String,
    exit_code: Option<u32>,
}

/// The processes of one task: a group that also contains their child processes.
struct ProcessGroup {
    /// The leader of the group, which runs [`GUARD`]. When the worker exits, even by being killed,
    /// the kernel closes the pipe to this process, and the process kills the whole group.
    guard: Child,
    command: Child,
}

/// The processes of one worker.
pub struct TaskProcesses {
    /// An absolute path. The directory contains the logs and the final state of each task that was
    /// started and not yet forgotten.
    dir: PathBuf,
    /// Dropping a sender stops the process.
    running: BTreeMap<String, Sender<()>>,
    reports: UnboundedSender<Report>,
}

impl TaskProcesses {
    /// Opens the directory and kills all processes that an earlier worker has left there.
    pub fn open(dir: &Path, reports: UnboundedSender<Report>) -> io::Result<Self> {
        fs::create_dir_all(dir)?;
        let dir = fs::canonicalize(dir)?;
        while kill_remaining(&dir)? {
            thread::sleep(POLL_INTERVAL);
        }
        Ok(Self { dir, running: BTreeMap::new(), reports })
    }

    /// Forgets a task that no longer belongs to this worker.
    pub fn forget(&mut self, id: &str) {
        self.running.remove(id);
        for extension in ["", "log", "old"] {
            let _ = fs::remove_file(self.file(id).with_extension(extension));
        }
    }

    /// Stops a task. If the task was started by an earlier worker process, this reports how it
    /// ended.
    pub fn stop(&mut self, id: &str) {
        if self.running.remove(id).is_none() {
            self.report(id, self.final_state(id));
        }
    }

    /// Returns the final state of a task that was started. If no state was recorded, the worker
    /// must have been killed while the task was running.
    fn final_state(&self, id: &str) -> FinalState {
        let stored =
            fs::read(self.file(id)).ok().and_then(|text| serde_json::from_slice(&text).ok());
        stored.unwrap_or_else(|| FinalState::new(TaskState::Failed, "the worker exited"))
    }

    /// Starts a task, and reports its states from then on.
    pub fn start(&mut self, id: &str, slot: u64, spec: &[u8]) {
        let group = match self.spawn(id, slot, spec) {
            Ok(group) => group,
            Err(error) => {
                return self.report(id, FinalState::new(TaskState::Rejected, &error.to_string()));
            }
        };

        let (stop, stopped) = channel();
        self.running.insert(id.to_owned(), stop);
        self.report(id, FinalState::new(TaskState::Running, ""));

        let file = self.file(id);
        let id = id.to_owned();
        let reports = self.reports.clone();
        thread::spawn(move || {
            let final_state = watch(group, &stopped);
            let encoded = serde_json::to_vec(&final_state).map_err(io::Error::other);
            if let Err(error) = encoded.and_then(|text| fs::write(&file, text)) {
                tracing::warn!(%error, task = id, "failed to store the final state of a task");
            }
            let _ = reports.send((id, final_state.status()));
        });
    }

    fn spawn(&self, id: &str, slot: u64, spec: &[u8]) -> io::Result<ProcessGroup> {
        let run: Run = serde_json::from_slice(spec).map_err(io::Error::other)?;
        let log = self.file(id).with_extension("log");
        File::create(&log)?;
        let (output, input) = io::pipe()?;
        let (program, arguments) = run.command.split_first().ok_or(io::ErrorKind::InvalidInput)?;

        let mut guard = Command::new("sh")
            .args(["-c", GUARD])
            .stdin(Stdio::piped())
            .process_group(0)
            .spawn()?;
        let command = Command::new(program)
            .args(arguments)
            .envs(&run.environment)
            .env(WORKER_VARIABLE, &self.dir)
            .env("TASK_ID", id)
            .env("TASK_SLOT", slot.to_string())
            .stdin(Stdio::null())
            .stdout(input.try_clone()?)
            .stderr(input)
            .process_group(Pid::from_child(&guard).as_raw_nonzero().get())
            .spawn();
        if command.is_err() {
            guard.kill()?;
            guard.wait()?;
        }

        thread::spawn(move || {
            if let Err(error) = logs::write(&output, &log, MAX_LOG_BYTES) {
                tracing::warn!(%error, log = %log.display(), "the output of a task is lost");
                // Discard the rest, because the task would block if nobody read its output.
                let _ = io::copy(&mut &output, &mut io::sink());
            }
        });

        Ok(ProcessGroup { command: command?, guard })
    }

    fn report(&self, id: &str, end: FinalState) {
        let _ = self.reports.send((id.to_owned(), end.status()));
    }

    fn file(&self, id: &str) -> PathBuf {
        self.dir.join(id)
    }
}

impl Drop for TaskProcesses {
    fn drop(&mut self) {
        self.running.clear();
        while matches!(kill_remaining(&self.dir), Ok(true)) {
            thread::sleep(POLL_INTERVAL);
        }
    }
}

impl FinalState {
    fn new(state: TaskState, error: &str) -> Self {
        Self { state: state.number(), error: error.to_owned(), exit_code: None }
    }

    fn status(self) -> TaskStatus {
        let state = TaskState::of_number(self.state).unwrap_or(TaskState::Failed);
        TaskStatus::from(state).error(self.error).exit_code(self.exit_code)
    }
}

/// Waits until the process exits, and stops it on request.
fn watch(processes: ProcessGroup, stopped: &Receiver<()>) -> FinalState {
    let ProcessGroup { mut guard, mut command } = processes;
    let group = Pid::from_child(&guard);
    let mut stop_requested: Option<std::time::Instant> = None;

    let status = loop {
        if let Some(status) = command.try_wait().transpose() {
            break status;
        }
        match stop_requested {
            None => {
                if let Err(RecvTimeoutError::Disconnected) | Ok(()) =
                    stopped.recv_timeout(POLL_INTERVAL)
                {
                    let _ = kill_process_group(group, Signal::TERM);
                    stop_requested = Some(std::time::Instant::now());
                }
            }
            Some(since) => {
                if since.elapsed() > STOP_TIMEOUT {
                    let _ = kill_process_group(group, Signal::KILL);
                }
                thread::sleep(POLL_INTERVAL);
            }
        }
    };

    // Child processes that are still running are killed too.
    let _ = kill_process_group(group, Signal::KILL);
    let _ = guard.wait();
    final_state_of(status, stop_requested.is_some())
}

fn final_state_of(status: io::Result<ExitStatus>, was_stopped: bool) -> FinalState {
    let code =
        status.as_ref().ok().and_then(ExitStatus::code).and_then(|code| u32::try_from(code).ok());
    let (state, error) = match status {
        _ if was_stopped => (TaskState::Shutdown, String::new()),
        Ok(status) if status.success() => (TaskState::Complete, String::new()),
        Ok(status) => match status.signal() {
            Some(signal) => (TaskState::Failed, format!("ended by signal {signal}")),
            None => (TaskState::Failed, format!("exit code {}", code.unwrap_or_default())),
        },
        Err(error) => (TaskState::Failed, error.to_string()),
    };
    FinalState { exit_code: code, ..FinalState::new(state, &error) }
}

/// Kills all processes whose [`WORKER_VARIABLE`] names `dir`. Returns whether there were any.
fn kill_remaining(dir: &Path) -> io::Result<bool> {
    let found = remaining(dir)?;
    for pid in &found {
        let _ = kill_process(*pid, Signal::KILL);
    }
    Ok(!found.is_empty())
}

/// Returns all processes whose [`WORKER_VARIABLE`] names `dir`.
///
/// Only Linux has `/proc`. On other systems, [`GUARD`] still kills each task's process group, but a
/// process that has left its group survives.
fn remaining(dir: &Path) -> io::Result<Vec<Pid>> {
    if !cfg!(target_os = "linux") {
        return Ok(Vec::new());
    }

    let mark = format!("{WORKER_VARIABLE}={}", dir.display()).into_bytes();
    let mut found = Vec::new();
    for entry in fs::read_dir("/proc")? {
        let name = entry?.file_name();
        let Some(pid) = name.to_str().and_then(|name| name.parse().ok()).and_then(Pid::from_raw)
        else {
            continue;
        };

        let environment =
            fs::read(format!("/proc/{}/environ", pid.as_raw_nonzero())).unwrap_or_default();
        if environment.split(|byte| *byte == 0).any(|pair| pair == mark) {
            found.push(pid);
        }
    }
    Ok(found)
}

#[cfg(test)]
mod tests;
