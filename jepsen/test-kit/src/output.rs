//! The result of a command, for tools that report failures and for tests that panic.

use std::fmt;

use serde_json::Value;

/// The result of a command.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct CommandOutput {
    /// The program and its first words, for messages.
    pub command: String,
    /// The exit code, or `None` if the process was killed by a signal.
    pub code: Option<i32>,
    /// Its standard output.
    pub stdout: String,
    /// Its standard error.
    pub stderr: String,
}

impl CommandOutput {
    /// The result of a command that could not be run to its end, without an exit code.
    pub fn not_run(why: String) -> Self {
        Self { command: "not run".to_owned(), code: None, stdout: String::new(), stderr: why }
    }

    /// The output of a command that succeeded.
    ///
    /// # Errors
    /// The command failed.
    pub fn success(self) -> Result<String, Self> {
        if self.code == Some(0) { Ok(self.stdout) } else { Err(self) }
    }

    /// The JSON result of a command that succeeded. Commands that report progress print one line
    /// for each step; the last line is the result.
    ///
    /// # Errors
    /// The command failed, or printed something else.
    pub fn result(self) -> Result<Value, Self> {
        if self.code != Some(0) {
            return Err(self);
        }

        let last = self.stdout.lines().next_back().and_then(|line| serde_json::from_str(line).ok());
        last.ok_or(self)
    }

    /// The only JSON value that a command printed, which must have succeeded.
    ///
    /// # Panics
    /// If the command failed, or printed something else.
    #[track_caller]
    pub fn json(&self) -> Value {
        self.assert_success();
        serde_json::from_str(self.stdout.trim()).unwrap_or_else(|error| panic!("{error}: {self:?}"))
    }

    /// Checks that the command succeeded.
    ///
    /// # Panics
    /// If it failed.
    #[track_caller]
    pub fn assert_success(&self) {
        assert_eq!(self.code, Some(0), "{self:?}");
    }

    /// Checks the exit code of a command that must fail, and that its error message contains all
    /// `parts`.
    ///
    /// # Panics
    /// If one of them differs.
    #[track_caller]
    pub fn assert_fails(&self, code: i32, parts: &[&str]) {
        assert_eq!(self.code, Some(code), "{self:?}");
        for part in parts {
            assert!(self.stderr.contains(part), "no {part:?} in {self:?}");
        }
        assert!(!self.stderr.contains("panicked"), "{self:?}");
    }
}

impl fmt::Display for CommandOutput {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { command, code, stdout, stderr } = self;
        write!(f, "{command}: {} {} (exit code {code:?})", stderr.trim(), stdout.trim())
    }
}

impl From<CommandOutput> for String {
    fn from(failed: CommandOutput) -> Self {
        failed.to_string()
    }
}

/// The string field `name` of a JSON object.
///
/// # Errors
/// There is no such string.
pub fn string_field(object: &Value, name: &str) -> Result<String, String> {
    object[name].as_str().map(str::to_owned).ok_or_else(|| format!("no {name} in {object}"))
}
