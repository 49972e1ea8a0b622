//! Counts the tests that passed, failed or were skipped, from the output of test runners.

use std::io::{BufRead, BufReader};
use std::process::{Command, Stdio};

/// Numbers of tests.
#[derive(Debug, Default, Clone, Copy, PartialEq, Eq)]
pub struct TestSummary {
    /// Tests that passed.
    pub passed: u64,
    /// Tests that failed.
    pub failed: u64,
    /// Tests that did not run.
    pub skipped: u64,
}

impl TestSummary {
    /// One test that passed.
    pub const PASSED: Self = Self { passed: 1, failed: 0, skipped: 0 };
    /// One test that failed.
    pub const FAILED: Self = Self { passed: 0, failed: 1, skipped: 0 };
    /// One test that did not run.
    pub const SKIPPED: Self = Self { passed: 0, failed: 0, skipped: 1 };

    /// Parses libtest's last line: `test result: ok. 5 passed; 0 failed; 0 ignored; …`.
    pub fn parse(line: &str) -> Option<Self> {
        let (_, counts) = line.trim().strip_prefix("test result: ")?.split_once(". ")?;
        let count =
            |word| counts.split(';').find_map(|part| part.strip_suffix(word)?.trim().parse().ok());
        Some(Self {
            passed: count("passed")?,
            failed: count("failed")?,
            skipped: count("ignored").unwrap_or(0),
        })
    }

    /// Adds other counts.
    pub fn add(&mut self, other: Self) {
        self.passed += other.passed;
        self.failed += other.failed;
        self.skipped += other.skipped;
    }

    /// The worst result among the tests, in one word.
    pub fn verdict(&self) -> &'static str {
        match (self.failed, self.skipped) {
            (0, 0) => "ok",
            (0, _) => "skipped",
            _ => "FAILED",
        }
    }

    /// The last line of every run.
    pub fn line(&self) -> String {
        format!("{} passed, {} failed, {} skipped", self.passed, self.failed, self.skipped)
    }
}

/// Runs a command, prints its output, and counts the tests in it. A command that reports no tests
/// counts as one.
pub fn counted(command: &mut Command) -> Result<TestSummary, String> {
    let spawned = command.stdout(Stdio::piped()).spawn();
    let mut child =
        spawned.map_err(|error| format!("{}: {error}", command.get_program().display()))?;
    let mut summary = TestSummary::default();
    let output = BufReader::new(child.stdout.take().expect("stdout is piped"));
    for line in output.split(b'\n').map_while(Result::ok) {
        let line = String::from_utf8_lossy(&line);
        summary.add(TestSummary::parse(&line).unwrap_or_default());
        // Most test programs have no test that a filter selects.
        if !(line.is_empty()
            || line == "running 0 tests"
            || line.contains("ok. 0 passed; 0 failed; 0 ignored"))
        {
            println!("{line}");
        }
    }
    if !child.wait().map_err(|error| error.to_string())?.success() {
        summary.failed = summary.failed.max(1);
    }
    Ok(if summary == TestSummary::default() { TestSummary::PASSED } else { summary })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn check(output: &str, code: u8, expect: &str) {
        let summary =
            counted(Command::new("sh").args(["-c", &format!("echo '{output}'; exit {code}")]));
        assert_eq!(summary.unwrap().line(), expect, "{output}");
    }

    #[test]
    fn final_lines_are_summed() {
        let two = "test result: ok. 5 passed; 0 failed; 0 ignored; 0 measured; 2 filtered out; \
                   finished in 0.1s\n\
                   test result: FAILED. 3 passed; 2 failed; 1 ignored; 0 measured; 0 filtered out";
        check(two, 3, "8 passed, 2 failed, 1 skipped");
        check("test result: ok. 4 passed; 0 failed", 0, "4 passed, 0 failed, 0 skipped");
    }

    #[test]
    fn a_command_without_counts_is_one_test() {
        check("test a ... ok\n5 passed", 0, "1 passed, 0 failed, 0 skipped");
        check("test result: what is this", 1, "0 passed, 1 failed, 0 skipped");
    }

    #[test]
    fn a_failing_command_fails_whatever_it_prints() {
        check("test result: ok. 4 passed; 0 failed", 1, "4 passed, 1 failed, 0 skipped");
        assert!(counted(&mut Command::new("no-such-command-here")).is_err());
    }
}
