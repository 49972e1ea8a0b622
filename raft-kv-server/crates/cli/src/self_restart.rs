//! Restarts a member that stopped because it cannot use the data on its disk.
//!
//! The process executes itself again with the same command line, which repairs the data directory
//! as any start does. After a limited number of restarts, the process exits instead, so that its
//! supervisor sees the exit code.

use std::ffi::OsString;
use std::io::{self, Write};
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::Command;

use raft_kv::certificates::UnlockKey;
use zeroize::Zeroizing;

use crate::failure::{Failure, Kind};

/// The environment variable that counts the restarts so far.
pub const RESTART_COUNT: &str = "RAFT_KV_STARTED_AGAIN";
const MAX_RESTARTS: u32 = 8;

/// The number of times that the member has restarted itself.
pub fn restarts() -> u32 {
    std::env::var(RESTART_COUNT).ok().and_then(|count| count.parse().ok()).unwrap_or(0)
}

/// Restarts the member, and returns only if that fails. `why` is the reason why the member stopped.
/// `unlock_key` is the key that it read from standard input, which is passed on to the new process.
pub fn restart(why: &str, unlock_key: Option<&UnlockKey>) -> Failure {
    let failed = |more: &str| Failure::new(Kind::Stopped, format!("{why}{more}"));
    if restarts() >= MAX_RESTARTS {
        return failed("; it has already been restarted several times");
    }

    let program = match std::env::current_exe() {
        Ok(program) => program,
        Err(error) => return failed(&format!("; failed to restart it: {error}")),
    };

    tracing::warn!("restarting this member to fetch its data from the other members");
    raft_kv::logging::flush();
    let error = match command(&program, std::env::args_os().skip(1), unlock_key) {
        Ok(mut command) => {
            command.arg0("raft-kv").env(RESTART_COUNT, (restarts() + 1).to_string()).exec()
        }
        Err(error) => error,
    };
    failed(&format!("; failed to restart it: {error}"))
}

fn command(
    program: &Path,
    words: impl Iterator<Item = OsString>,
    unlock_key: Option<&UnlockKey>,
) -> io::Result<Command> {
    let mut command = Command::new(program);
    command.args(words);
    if let Some(key) = unlock_key {
        let (input, mut key_writer) = io::pipe()?;
        key_writer.write_all(Zeroizing::new(key.to_text()).as_bytes())?;
        command.stdin(input);
    }
    Ok(command)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unlock_key_from_standard_input_is_passed_on() {
        let key = UnlockKey::generate();
        let mut restart = command(Path::new("cat"), std::iter::empty(), Some(&key)).unwrap();
        assert_eq!(restart.output().unwrap().stdout, key.to_text().into_bytes());
    }
}
