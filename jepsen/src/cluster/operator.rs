//! Runs `raft-kv` commands as an operator does on a member's machine.

use std::path::Path;
use std::process::Command;
use std::time::Duration;

use serde_json::Value;
use test_kit::{CommandOutput, Process, run_until_done, string_field};

use super::{Cluster, TOKEN};

/// Time limit of a command. It is long because some wait for a whole cluster under faults.
const COMMAND_TIMEOUT: Duration = Duration::from_secs(300);

impl Cluster {
    /// Runs a `raft-kv` command in a member's namespace, without its data directory.
    ///
    /// # Errors
    /// The command failed.
    pub fn run_standalone(&self, index: usize, args: &[&str]) -> Result<String, CommandOutput> {
        finished(&self.command(index, &self.binary, args)).success()
    }

    /// Like [`run_standalone`](Self::run_standalone), with a join token.
    ///
    /// # Errors
    /// The command failed.
    pub fn run_with_token(
        &self,
        index: usize,
        args: &[&str],
        token: &str,
    ) -> Result<String, CommandOutput> {
        finished(self.command(index, &self.binary, args).env(TOKEN, token)).success()
    }

    /// Runs a command with a member's data directory, and returns its JSON output. The command is
    /// retried as long as it was certainly not done, because a leader may have to be elected first.
    ///
    /// # Errors
    /// The command failed.
    pub fn run_json(&self, index: usize, args: &[&str]) -> Result<Value, CommandOutput> {
        let mut command = self.command(index, &self.binary, args);
        command.arg("--json").arg("--data-dir").arg(&self.members[index].data_dir);
        run_until_done(|| finished(&command)).result()
    }

    /// Like [`run_json`](Self::run_json), on the first member that runs.
    ///
    /// # Errors
    /// No member runs, or the command failed.
    pub fn run_on_any(&self, args: &[&str]) -> Result<Value, String> {
        Ok(self.run_json(self.running_except(&[])?, args)?)
    }

    /// Starts a `raft-kv` command in a member's namespace without waiting for it to finish.
    ///
    /// # Errors
    /// The process can't be started.
    pub fn spawn_command(
        &self,
        index: usize,
        data: &Path,
        args: &[&str],
    ) -> Result<Process, String> {
        Process::start(self.command(index, &self.binary, args).arg("--data-dir").arg(data))
    }

    /// Turns autolock on or off. While it is on, members started from here get the unlock key.
    ///
    /// # Errors
    /// The command failed.
    pub fn set_autolock(&mut self, index: usize, on: bool) -> Result<(), String> {
        let response = self.run_json(index, &["autolock", if on { "on" } else { "off" }])?;
        self.unlock_key = if on { Some(string_field(&response, "unlock_key")?) } else { None };
        Ok(())
    }

    /// Creates a token with which members join.
    ///
    /// # Errors
    /// The command failed.
    pub fn join_token(&self, index: usize) -> Result<String, String> {
        string_field(&self.run_json(index, &["token", "create", "manager"])?, "token")
    }
}

/// Runs a command to completion. A command that could not be run has no exit code.
fn finished(command: &Command) -> CommandOutput {
    let output = Process::start(command).and_then(|process| process.finish_within(COMMAND_TIMEOUT));
    output.unwrap_or_else(CommandOutput::not_run)
}
