//! Saves the logs of a test's processes if the test fails, whichever runner has started it.
//!
//! A test is a thread, and it fails by panicking. Each thread therefore remembers the logs of its
//! processes as they are dropped. A panic writes them to a directory, followed by the logs of the
//! processes that are dropped while the thread unwinds. Nothing is written for a test that passes.

use std::cell::RefCell;
use std::collections::VecDeque;
use std::fs::{self, File};
use std::os::unix::fs::FileExt;
use std::path::PathBuf;
use std::sync::Once;
use std::{env, io, panic, process, thread};

/// The environment variable that names the directory for the logs of failed tests. The default is
/// `raft-kv-test-logs` in the system's temporary directory.
pub const LOGS_VARIABLE: &str = "RAFT_KV_TEST_LOGS";

/// The most bytes of logs that a thread remembers. The oldest logs are dropped first, because
/// programs such as `jepsen` start processes for hours.
const MAX_REMEMBERED_BYTES: usize = 16 << 20;

thread_local! {
    static LOGS: RefCell<ThreadLogs> = RefCell::default();
}

#[derive(Default)]
struct ThreadLogs {
    /// The logs that are not saved yet, oldest first. Each begins with its command.
    unsaved: VecDeque<Vec<u8>>,
    unsaved_bytes: usize,
    /// The number of files that have been written.
    saved: usize,
}

/// Remembers the log of a process that has ended.
pub(crate) fn remember(command: &str, log: &File) {
    static INSTALL_HOOK: Once = Once::new();
    // The hook can't be replaced during a panic.
    if !thread::panicking() {
        INSTALL_HOOK.call_once(|| {
            let previous = panic::take_hook();
            panic::set_hook(Box::new(move |info| {
                previous(info);
                with_logs(ThreadLogs::save);
            }));
        });
    }

    let messages = read_end(log).unwrap_or_else(|error| format!("unreadable: {error}").into());
    with_logs(|logs| {
        logs.add([format!("$ {command}\n").as_bytes(), &messages].concat());
        if thread::panicking() {
            logs.save();
        }
    });
}

fn with_logs(action: impl FnOnce(&mut ThreadLogs)) {
    // This fails only while the thread exits, when no test can fail any more.
    let _ = LOGS.try_with(|logs| logs.try_borrow_mut().map(|mut logs| action(&mut logs)));
}

/// Reads the end of a log, without moving the position of its reader.
fn read_end(log: &File) -> io::Result<Vec<u8>> {
    let len = log.metadata()?.len();
    let start = len.saturating_sub(MAX_REMEMBERED_BYTES as u64 / 4);
    let mut bytes = vec![0; (len - start) as usize];
    log.read_exact_at(&mut bytes, start)?;
    Ok(bytes)
}

impl ThreadLogs {
    fn add(&mut self, log: Vec<u8>) {
        self.unsaved_bytes += log.len();
        self.unsaved.push_back(log);
        while self.unsaved_bytes > MAX_REMEMBERED_BYTES
            && let Some(oldest) = self.unsaved.pop_front()
        {
            self.unsaved_bytes -= oldest.len();
        }
    }

    /// Writes each unsaved log to a file. The files are numbered in the order in which their
    /// processes were dropped.
    fn save(&mut self) {
        let dir = dir_of_this_test();
        if self.saved == 0 && !self.unsaved.is_empty() {
            eprintln!("the logs of this test's processes are in {}", dir.display());
        }

        self.unsaved_bytes = 0;
        for log in self.unsaved.drain(..) {
            self.saved += 1;
            let path = dir.join(format!("{:04}.log", self.saved));
            if let Err(error) = fs::create_dir_all(&dir).and_then(|()| fs::write(&path, log)) {
                eprintln!("failed to write {}: {error}", path.display());
            }
        }
    }
}

/// The directory in which the logs of the test on this thread are saved if it fails.
pub fn dir_of_this_test() -> PathBuf {
    let default = || env::temp_dir().join("raft-kv-test-logs");
    let root = env::var_os(LOGS_VARIABLE).map_or_else(default, PathBuf::from);
    // The test harness names each thread after its test.
    let test = thread::current().name().unwrap_or("unnamed").replace("::", ".");
    root.join(format!("{test}-{}", process::id()))
}
