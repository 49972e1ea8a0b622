//! Child processes whose output can be read at any time.
//!
//! Dropping a [`Process`] kills it, even during a panic. If this process is killed, the kernel
//! kills its children. A child is signalled only through its handle, so its ID cannot have been
//! reused.

use std::ffi::OsStr;
use std::fs::{self, File, Permissions};
use std::io::{self, BufRead, BufReader, Read, Seek, SeekFrom, Write};
use std::os::fd::AsRawFd;
use std::os::unix::fs::PermissionsExt;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, ExitStatus, Stdio};
use std::sync::LazyLock;
use std::sync::mpsc::{Sender, channel};
use std::time::Duration;
use std::{env, thread};

use rustix::process::{Pid, Signal, WaitId, WaitIdOptions, kill_process, waitid};
use serde_json::Value;

use crate::failure_logs;
use crate::output::CommandOutput;
use crate::wait::{LIMIT, interrupt, poll, wait_for};

/// Children do not inherit variables with these prefixes, because they would configure `raft-kv`,
/// `etcd` or `etcdctl`.
const SETTINGS: [&str; 2] = ["RAFT_KV_", "ETCD"];
/// Lines of a log that are shown when its process fails.
const LOG_TAIL: usize = 15;

/// A process that was started here. Dropping it kills it.
#[derive(Debug)]
pub struct Process {
    child: Child,
    name: String,
    /// Its standard output.
    pub stdout: LineReader,
    /// Its standard error.
    pub stderr: LineReader,
}

impl Process {
    /// Starts a program without input.
    ///
    /// # Errors
    /// The program can't be started.
    pub fn start(command: &Command) -> Result<Self, String> {
        Self::start_with_input(command, &[])
    }

    /// Like [`start`](Self::start), with standard input.
    ///
    /// # Errors
    /// See [`start`](Self::start).
    pub fn start_with_input(command: &Command, input: &[u8]) -> Result<Self, String> {
        let files = || Ok([unnamed_file(input)?, unnamed_file(&[])?, unnamed_file(&[])?]);
        let [stdin, out, log] =
            files().map_err(|error: io::Error| format!("the files for its output: {error}"))?;
        let child = spawn(command, false, stdin.1.into(), out.0, log.0)?;
        Ok(Self::new(child, shown(command), out.1, log.1))
    }

    /// Starts a program without input. Its output replaces the file `NAME.out` in `dir`, and its
    /// messages are added to `NAME.log`.
    ///
    /// # Errors
    /// See [`start`](Self::start).
    pub fn start_in(dir: &Path, name: &str, command: &Command) -> Result<Self, String> {
        Self::start_named(dir, name, command, false)
    }

    /// Like [`start_in`](Self::start_in), but the process continues if this one is killed, and
    /// after [`leave`](Self::leave).
    ///
    /// # Errors
    /// See [`start`](Self::start).
    pub fn start_detached(dir: &Path, name: &str, command: &Command) -> Result<Self, String> {
        Self::start_named(dir, name, command, true)
    }

    fn start_named(
        dir: &Path,
        name: &str,
        command: &Command,
        detached: bool,
    ) -> Result<Self, String> {
        let path = |kind: &str| dir.join(format!("{name}.{kind}"));
        let files = || {
            let out = (File::create(path("out"))?, File::open(path("out"))?);
            let log = File::options().create(true).append(true).open(path("log"))?;
            let mut reader = File::open(path("log"))?;
            reader.seek(SeekFrom::End(0))?;
            Ok([out, (log, reader)])
        };
        let [out, log] =
            files().map_err(|error: io::Error| format!("{}: {error}", path("log").display()))?;

        let child = spawn(command, detached, Stdio::null(), out.0, log.0)?;
        Ok(Self::new(child, name.to_owned(), out.1, log.1))
    }

    fn new(child: Child, name: String, stdout: File, stderr: File) -> Self {
        Self { child, name, stdout: LineReader::new(stdout), stderr: LineReader::new(stderr) }
    }

    /// Its process ID.
    pub fn id(&self) -> u32 {
        self.child.id()
    }

    /// Its exit status, once it has exited.
    pub fn exit_status(&mut self) -> Option<ExitStatus> {
        self.child.try_wait().expect("only this value waits for the child")
    }

    /// Whether it has not exited yet.
    pub fn is_running(&mut self) -> bool {
        self.exit_status().is_none()
    }

    /// Checks that it has not exited.
    ///
    /// # Errors
    /// Its exit status, and the end of its log.
    pub fn check_running(&mut self) -> Result<(), String> {
        match self.exit_status() {
            None => Ok(()),
            Some(status) => {
                Err(format!("{} exited unexpectedly ({status}){}", self.name, self.tail()))
            }
        }
    }

    /// Sends a signal.
    ///
    /// # Errors
    /// The process has exited.
    pub fn signal(&mut self, signal: Signal) -> Result<(), String> {
        self.check_running()?;
        send_signal(self.id(), signal)
    }

    /// Sends SIGSTOP, and waits until all threads have stopped, because they keep running for a
    /// moment after the signal is sent.
    ///
    /// # Errors
    /// The process has exited.
    pub fn pause(&mut self) -> Result<(), String> {
        self.signal(Signal::STOP)?;

        let states = WaitIdOptions::STOPPED | WaitIdOptions::EXITED | WaitIdOptions::NOWAIT;
        waitid(WaitId::Pid(Pid::from_child(&self.child)), states)
            .map_err(|error| format!("{}: {error}", self.name))?;
        self.check_running()
    }

    /// Kills the process if it is still running, and waits for it to exit.
    pub fn kill(&mut self) {
        // Both calls fail only if it has already exited.
        let _ = self.child.kill();
        let _ = self.child.wait();
    }

    /// Waits for the process to exit. An interrupt does not cancel the wait.
    ///
    /// # Errors
    /// It is still running after `limit`.
    pub fn wait(&mut self, limit: Duration) -> Result<ExitStatus, String> {
        let status = poll(limit, || self.exit_status());
        status
            .ok_or_else(|| format!("{} is still running after {limit:?}{}", self.name, self.tail()))
    }

    /// Waits for the process to exit, and returns the output that has not been read yet.
    ///
    /// # Errors
    /// It is still running after `limit`.
    pub fn finish_within(mut self, limit: Duration) -> Result<CommandOutput, String> {
        let exit = wait_for(&format!("the end of {}", self.name), limit, || Ok(self.exit_status()));
        let status = exit.map_err(|why| why + &self.tail())?;
        let (stdout, stderr) = (self.stdout.rest(), self.stderr.rest());
        Ok(CommandOutput { command: self.name.clone(), code: status.code(), stdout, stderr })
    }

    /// Like [`finish_within`](Self::finish_within) with the usual [`LIMIT`].
    ///
    /// # Errors
    /// It is still running.
    pub fn finish(self) -> Result<CommandOutput, String> {
        self.finish_within(LIMIT)
    }

    /// Sends SIGTERM and waits for the process to exit. An interrupt does not cancel the wait.
    ///
    /// # Errors
    /// It is still running.
    pub fn stop(mut self) -> Result<CommandOutput, String> {
        // If it has already exited, its exit code shows it.
        let _ = self.signal(Signal::TERM);
        self.wait(LIMIT)?;
        self.finish()
    }

    /// Waits for the next line that it prints, which must be JSON.
    ///
    /// # Errors
    /// It has exited, or printed nothing or something else.
    pub fn next_json(&mut self) -> Result<Value, String> {
        let line = self.next_line("output", |process| process.stdout.next_line())?;
        serde_json::from_str(&line).map_err(|error| format!("{}: {error}: {line}", self.name))
    }

    /// Waits for the next message that contains `part`.
    ///
    /// # Errors
    /// It has exited, or there is none.
    pub fn next_message(&mut self, part: &str) -> Result<String, String> {
        self.next_line(part, |process| {
            std::iter::from_fn(|| process.stderr.next_line()).find(|line| line.contains(part))
        })
    }

    fn next_line(
        &mut self,
        what: &str,
        read: impl Fn(&mut Self) -> Option<String>,
    ) -> Result<String, String> {
        let result = poll(LIMIT, || {
            // Checked first, so that the last line of a process that exits is not missed.
            let running = self.check_running();
            read(self).map(Ok).or_else(|| running.err().map(Err)).or_else(interrupt)
        });
        result.unwrap_or_else(|| {
            Err(format!("no {what} of {} within {LIMIT:?}{}", self.name, self.tail()))
        })
    }

    fn tail(&self) -> String {
        tail(&path_of(self.stderr.file.get_ref()))
    }

    /// Waits until a member serves requests. Returns its `serving` event with its ID and addresses.
    ///
    /// # Errors
    /// It has exited, or does not serve in time.
    pub fn serving(&mut self) -> Result<Value, String> {
        loop {
            let event = self.next_json()?;
            if event["event"] == "serving" {
                return Ok(event);
            }
        }
    }

    /// Lets a detached process continue after this one has exited.
    pub fn leave(self) {
        std::mem::forget(self);
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        self.kill();

        // Its log may be in memory, or in a directory that the failing test removes.
        failure_logs::remember(&self.name, self.stderr.file.get_ref());
        if std::thread::panicking() {
            eprintln!("{} was ended by the failure{}", self.name, self.tail());
        }
    }
}

/// Reads a file line by line while a process writes it.
#[derive(Debug)]
pub struct LineReader {
    file: BufReader<File>,
    line: Vec<u8>,
}

impl LineReader {
    fn new(file: File) -> Self {
        Self { file: BufReader::new(file), line: Vec::new() }
    }

    /// The next line, once it is complete.
    pub fn next_line(&mut self) -> Option<String> {
        self.file.read_until(b'\n', &mut self.line).expect("an open file can be read");
        self.line.ends_with(b"\n").then(|| self.take())
    }

    /// Everything that was not read yet.
    pub fn rest(&mut self) -> String {
        self.file.read_to_end(&mut self.line).expect("an open file can be read");
        self.take()
    }

    fn take(&mut self) -> String {
        String::from_utf8_lossy(&std::mem::take(&mut self.line)).into_owned()
    }
}

/// Runs a command to its end.
///
/// # Errors
/// It can't be started, or does not end in time. A command that fails is not an error.
pub fn run(command: &Command, input: &[u8]) -> Result<CommandOutput, String> {
    Process::start_with_input(command, input)?.finish()
}

/// Sends a signal to any process.
///
/// # Errors
/// There is no such process.
pub fn send_signal(pid: u32, signal: Signal) -> Result<(), String> {
    let id = i32::try_from(pid).ok().and_then(Pid::from_raw).ok_or("this is no process ID")?;
    kill_process(id, signal).map_err(|error| format!("process {pid}: {error}"))
}

/// Whether a program exists, given its path or its name.
pub fn is_installed(program: impl AsRef<Path>) -> bool {
    let (program, dirs) = (program.as_ref(), env::var_os("PATH").unwrap_or_default());
    program.is_file() || env::split_paths(&dirs).any(|dir| dir.join(program).is_file())
}

/// The last lines of a log, to be added to an error message.
pub fn tail(log: &Path) -> String {
    let Ok(text) = fs::read_to_string(log) else { return String::new() };
    let lines: Vec<&str> = text.lines().collect();
    let from = lines.len().saturating_sub(LOG_TAIL);
    format!("; the end of its log:\n  {}", lines[from..].join("\n  "))
}

/// A temporary file that contains `content`, for writing and for reading. Only its owner can read
/// it, because commands that print a secret require that.
fn unnamed_file(content: &[u8]) -> io::Result<(File, File)> {
    let mut file = tempfile::tempfile()?;
    file.set_permissions(Permissions::from_mode(0o600))?;
    file.write_all(content)?;
    let reader = File::open(path_of(&file))?;
    Ok((file, reader))
}

/// A path with which this process can open the file again, even if it has no name.
fn path_of(file: &File) -> PathBuf {
    format!("/proc/self/fd/{}", file.as_raw_fd()).into()
}

/// The first words of a command, for messages.
fn shown(command: &Command) -> String {
    let program = Path::new(command.get_program()).file_name().unwrap_or_default();
    let args = [program].into_iter().chain(command.get_args()).map(OsStr::to_string_lossy);
    args.take_while(|word| !word.starts_with("--")).collect::<Vec<_>>().join(" ")
}

/// Starts a copy of `command` in a process group of its own, so that Ctrl-C reaches only this
/// process.
fn spawn(
    command: &Command,
    detached: bool,
    stdin: Stdio,
    stdout: File,
    stderr: File,
) -> Result<Child, String> {
    let program = command.get_program();
    if !is_installed(program) {
        return Err(format!("{} is not installed", program.display()));
    }

    let mut copy = Command::new("setpriv");
    copy.args(["--pdeathsig", if detached { "clear" } else { "KILL" }, "--"]);
    copy.arg(program).args(command.get_args());
    command.get_current_dir().map(|dir| copy.current_dir(dir));

    for (name, _) in env::vars_os() {
        // A mutation is meant for all processes of a test.
        if name != "RAFT_KV_MUTATION"
            && SETTINGS.iter().any(|start| name.to_string_lossy().starts_with(start))
        {
            copy.env_remove(name);
        }
    }
    for (name, value) in command.get_envs() {
        match value {
            Some(value) => copy.env(name, value),
            None => copy.env_remove(name),
        };
    }

    copy.stdin(stdin).stdout(stdout).stderr(stderr).process_group(0);
    launch(copy).map_err(|error| format!("{}: {error}", shown(command)))
}

/// Starts a process from a thread that never exits. This is necessary because the kernel sends
/// `--pdeathsig` when the thread that started the process exits.
fn launch(command: Command) -> io::Result<Child> {
    type Launch = (Command, Sender<io::Result<Child>>);
    static LAUNCHER: LazyLock<Sender<Launch>> = LazyLock::new(|| {
        let (sender, launches) = channel::<Launch>();
        thread::spawn(move || {
            for (mut command, started) in launches {
                let _ = started.send(command.spawn());
            }
        });
        sender
    });

    let (started, child) = channel();
    LAUNCHER.send((command, started)).expect("the thread never ends");
    child.recv().expect("the thread never ends")
}
