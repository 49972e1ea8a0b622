//! Processes that an earlier command has started. They are identified by their ID and their start
//! time, so that a process that reuses an ID is never signalled.

use std::time::{Duration, Instant};
use std::{fs, thread};

use test_kit::{Signal, send_signal};

/// Interval at which processes are checked.
const POLL_INTERVAL: Duration = Duration::from_millis(10);

/// Identifies a process.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Identity {
    /// The process ID.
    pub pid: u32,
    /// The start time in clock ticks since the machine booted.
    pub start: u64,
}

impl Identity {
    /// The identity of a running process; `None` if there is none with this ID.
    pub fn of(pid: u32) -> Option<Self> {
        let stat = fs::read_to_string(format!("/proc/{pid}/stat")).ok()?;
        let (state, start) = state_and_start(&stat)?;
        (!matches!(state, 'Z' | 'X')).then_some(Self { pid, start })
    }

    /// Whether this process is still running.
    pub fn is_running(&self) -> bool {
        Self::of(self.pid) == Some(*self)
    }

    /// Sends a signal, if the process is still running.
    pub fn signal(&self, signal: Signal) -> Result<(), String> {
        if !self.is_running() {
            return Ok(());
        }
        send_signal(self.pid, signal)
            .or_else(|why| if self.is_running() { Err(why) } else { Ok(()) })
    }
}

/// The state (field 3) and the start time (field 22) in a line of `/proc/PID/stat`. Field 2, the
/// program's name, may contain any characters.
fn state_and_start(stat: &str) -> Option<(char, u64)> {
    let (_, fields) = stat.rsplit_once(')')?;
    let fields: Vec<&str> = fields.split_whitespace().collect();
    Some((fields.first()?.chars().next()?, fields.get(19)?.parse().ok()?))
}

/// Sends SIGTERM to all processes, and kills any that are still running after `timeout`. Returns
/// how many were running at first.
pub fn end_all(processes: &[Identity], timeout: Duration) -> Result<usize, String> {
    let running: Vec<Identity> = processes.iter().copied().filter(Identity::is_running).collect();
    for process in &running {
        process.signal(Signal::TERM)?;
    }

    let began = Instant::now();
    while running.iter().any(Identity::is_running) && began.elapsed() < timeout {
        thread::sleep(POLL_INTERVAL);
    }

    for process in running.iter().filter(|process| process.is_running()) {
        eprintln!("process {} did not stop in {} s; killing it", process.pid, timeout.as_secs());
        process.signal(Signal::KILL)?;
    }
    let began = Instant::now();
    while running.iter().any(Identity::is_running) {
        if began.elapsed() > timeout {
            return Err(
                "a process is still running after SIGKILL; its disk may be blocked".to_owned()
            );
        }
        thread::sleep(POLL_INTERVAL);
    }
    Ok(running.len())
}

#[cfg(test)]
mod tests {
    use std::process::Command;

    use test_kit::Process;

    use super::*;

    #[test]
    fn stat_is_parsed_with_any_program_name() {
        let line = "7 (a) b (c) S 1 2 3 4 5 6 7 8 9 10 11 12 13 14 15 16 17 18 4711 20";
        assert_eq!(state_and_start(line), Some(('S', 4711)));
        assert_eq!(state_and_start("7 (a"), None);
        assert_eq!(state_and_start("7 (a) Z 1"), None);
    }

    #[test]
    fn the_start_time_is_part_of_the_identity() {
        let me = Identity::of(std::process::id()).unwrap();
        let other = Identity { start: me.start + 1, ..me };
        assert!(me.is_running() && !other.is_running());
        // This would kill the test itself if the start time were ignored.
        assert_eq!(other.signal(Signal::KILL), Ok(()));
        assert_eq!(end_all(&[other], Duration::from_secs(1)), Ok(0));
    }

    #[test]
    fn a_detached_process_is_killed_if_it_ignores_sigterm() {
        let dir = tempfile::tempdir().unwrap();
        let mut command = Command::new("sh");
        command.args(["-c", "trap '' TERM; echo {}; while :; do sleep 0.05; done"]);
        let mut process = Process::start_detached(dir.path(), "n1", &command).unwrap();
        process.next_json().unwrap();
        let identity = Identity::of(process.id()).unwrap();
        process.leave();
        assert!(identity.is_running());
        assert_eq!(end_all(&[identity, identity], Duration::from_millis(200)), Ok(2));
        assert!(!identity.is_running());
        assert_eq!(end_all(&[identity], Duration::from_millis(200)), Ok(0));
    }
}
