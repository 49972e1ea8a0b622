//! The output of tasks. Workers write it to files of a limited size. The command `logs` asks a
//! manager for the paths of these files and reads them, so it must run on the machine of the
//! worker.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::{self, BufRead, BufReader, PipeReader, Read, Write};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::Duration;
use std::{mem, thread};

use serde::Deserialize;

use crate::control::{self, ManagerCommand};
use crate::program::BoxError;

/// The interval at which `--follow` looks for new output and new tasks.
const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// The number of characters of a task's ID that are shown. A shorter prefix would too often be
/// mistaken for the name of a service, such as `db`.
const SHORT_ID_LEN: usize = 6;

#[derive(clap::Args, Debug)]
pub struct LogsArgs {
    /// A service, or a task's ID; its first six characters are enough
    #[arg(value_name = "SERVICE|TASK")]
    name: String,
    /// Wait for more output
    #[arg(short, long)]
    follow: bool,
    /// Print only the last N lines of each task
    #[arg(short = 'n', long, value_name = "N")]
    tail: Option<usize>,
}

/// Writes the output of a task to its log until the task has ended. When the log reaches `limit`
/// bytes, it replaces the previous log and a new file is started, so each task has at most two
/// files.
pub fn write(output: &PipeReader, log: &Path, limit: u64) -> io::Result<()> {
    while io::copy(&mut output.take(limit), &mut File::create(log)?)? == limit {
        fs::rename(log, previous(log))?;
    }
    Ok(())
}

fn previous(log: &Path) -> PathBuf {
    log.with_extension("old")
}

/// Prints the output of a service or a task.
pub fn run(args: &LogsArgs, data_dir: &Path) -> Result<(), BoxError> {
    #[derive(Deserialize)]
    struct Task {
        id: String,
        service: String,
        slot: u64,
        node: Option<String>,
        log: Option<PathBuf>,
    }

    let mut logs: BTreeMap<String, Option<LogReader>> = BTreeMap::new();
    loop {
        let tasks: Vec<Task> =
            serde_json::from_value(control::send(data_dir, &ManagerCommand::Ps)?)?;

        for Task { id, service, slot, node, log } in tasks {
            let is_this_task = args.name.len() >= SHORT_ID_LEN && id.starts_with(&args.name);
            if service != args.name && !is_this_task {
                continue;
            }
            let Some(path) = log else { continue };

            let name = format!("{service}.{slot}.{id:.SHORT_ID_LEN$}@{}", node.unwrap_or_default());
            let log = logs.entry(id).or_insert_with(|| {
                let log = LogReader::open(path, args.tail.unwrap_or(usize::MAX));
                log.inspect_err(|error| eprintln!("{name} has no log on this machine: {error}"))
                    .ok()
            });

            let Some(log) = log else { continue };
            for line in log.lines(args.follow)? {
                writeln!(
                    io::stdout(),
                    "{name} | {}",
                    String::from_utf8_lossy(&line).trim_end_matches('\n')
                )?;
            }
        }

        if logs.is_empty() {
            return Err(format!("no task of {:?} has started", args.name).into());
        }
        if !args.follow {
            return Ok(());
        }

        thread::sleep(POLL_INTERVAL);
    }
}

/// Reads a log while it is written.
struct LogReader {
    path: PathBuf,
    file: BufReader<File>,
    /// The beginning of an incomplete line.
    line: Vec<u8>,
    /// The maximum number of lines that the next read returns.
    tail: usize,
}

impl LogReader {
    fn open(path: PathBuf, tail: usize) -> io::Result<Self> {
        let file = File::open(previous(&path)).or_else(|_| File::open(&path))?;
        Ok(Self { path, file: BufReader::new(file), line: Vec::new(), tail })
    }

    /// Returns the lines that were written since the last call. With `follow`, an incomplete last
    /// line is held back until it is complete.
    fn lines(&mut self, follow: bool) -> io::Result<Vec<Vec<u8>>> {
        let mut lines = Vec::new();
        loop {
            // Open the newest file before reading the current one. If they turn out to differ, the
            // writer had already finished the current file, so nothing is skipped.
            let newest = File::open(&self.path);
            while self.file.read_until(b'\n', &mut self.line)? > 0 {
                if self.line.ends_with(b"\n") {
                    lines.push(mem::take(&mut self.line));
                }
            }

            match newest {
                Ok(newest) if newest.metadata()?.ino() != self.file.get_ref().metadata()?.ino() => {
                    self.file = BufReader::new(newest);
                }
                _ => break,
            }
        }

        if !follow && !self.line.is_empty() {
            lines.push(mem::take(&mut self.line));
        }

        let tail = mem::replace(&mut self.tail, usize::MAX);
        Ok(lines.split_off(lines.len().saturating_sub(tail)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn logs_are_limited_and_can_be_followed() {
        let dir = tempfile::tempdir().unwrap();
        let log = dir.path().join("a.log");
        File::create(&log).unwrap();

        let (output, mut task) = io::pipe().unwrap();
        let path = log.clone();
        let writer = thread::spawn(move || write(&output, &path, 100));

        let mut reader = LogReader::open(log.clone(), 1).unwrap();
        let lines: Vec<String> = (0..100).map(|number| format!("line {number}\n")).collect();

        for line in &lines {
            task.write_all(line.as_bytes()).unwrap();
            let read = std::iter::repeat_with(|| reader.lines(true).unwrap())
                .find(|lines| !lines.is_empty());
            assert_eq!(read.unwrap(), [line.as_bytes()]);
        }

        task.write_all(b"the end").unwrap();
        drop(task);
        writer.join().unwrap().unwrap();

        let last =
            |count| LogReader::open(log.clone(), count).unwrap().lines(false).unwrap().concat();
        assert_eq!(String::from_utf8(last(2)).unwrap(), "line 99\nthe end");

        // The previous log is full.
        let all = lines.concat() + "the end";
        assert_eq!(
            String::from_utf8(last(usize::MAX)).unwrap(),
            &all[all.len() - 100 - all.len() % 100..]
        );
    }
}
