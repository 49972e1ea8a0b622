//! Builds and runs the test suites of `jepsen/`, and counts what they did. The suites are defined
//! there (`jepsen --list-suites`).

use std::fs::File;
use std::io::{BufRead, BufReader};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use crate::builds::TestBuild;
use crate::tiers::Tier;
use crate::workspace::{Workspace, now, run, run_or};
use crate::{files, setup};

/// The built test program and the server that it tests.
pub struct Suites {
    program: PathBuf,
    server: PathBuf,
    /// The names of the suites, in order.
    pub names: Vec<String>,
}

/// The activity of a run, counted in its history.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct SuiteActivity {
    /// Completed client operations, which were all checked.
    pub operations: u64,
    /// The number of injected faults.
    pub faults: u64,
    /// Number of members whose power was cut.
    pub power_cuts: u64,
}

impl Suites {
    /// Builds the test program.
    pub fn build(workspace: &Workspace, tier: Tier, server: PathBuf) -> Result<Self, String> {
        setup::install(setup::SUITES)?;
        let program = TestBuild::new(workspace, tier)?.program("jepsen")?.to_owned();

        let text = run(Command::new(&program).arg("--list-suites"))?;
        let names: Vec<String> = text
            .lines()
            .filter_map(|line| line.split_whitespace().next())
            .map(str::to_owned)
            .collect();

        if names.is_empty() {
            Err("jepsen has no suites".to_owned())
        } else {
            Ok(Self { program, server, names })
        }
    }

    /// Runs every suite once, with a new seed. The error names the suites that have failed.
    pub fn run_all(&self) -> Result<(), String> {
        let seed = now();
        let mut failed = Vec::new();
        for name in &self.names {
            eprintln!("-- suite {name}");
            let dir = std::env::temp_dir().join(format!("jepsen-{name}-{seed}"));
            let (activity, ended) = self.run(name, seed, &dir, None);
            println!("   {} operations checked, {} faults", activity.operations, activity.faults);
            if let Err(why) = ended {
                println!("FAILED  {name}: {why}");
                failed.push(name.as_str());
            }
        }

        if failed.is_empty() { Ok(()) } else { Err(format!("failed: {}", failed.join(", "))) }
    }

    /// Runs one suite in the empty directory `dir`, which is removed if the run succeeds. The
    /// output goes to `log` if given. The error contains the command that repeats the run.
    pub fn run(
        &self,
        name: &str,
        seed: u64,
        dir: &Path,
        log: Option<&Path>,
    ) -> (SuiteActivity, Result<(), String>) {
        let mut command = Command::new(&self.program);
        command.arg("--bin").arg(&self.server).args(["--suite", name, "--seed", &seed.to_string()]);
        command.arg("--dir").arg(dir).stdin(Stdio::null());

        let mut attempt = || {
            if let Some(log) = log {
                let file = File::create(log).map_err(files::at(log))?;
                command.stdout(file.try_clone().map_err(files::at(log))?).stderr(file);
            }
            let (program, server) = (self.program.display(), self.server.display());
            let line = format!("{program} --bin {server} --suite {name} --seed {seed}");
            run_or(&mut command, &format!("{line}; its files are in {}", dir.display()))
        };

        let result = attempt();
        let activity = File::open(dir.join("history.jsonl"))
            .map_or_else(|_| SuiteActivity::default(), |file| count(BufReader::new(file)));
        (activity, result.and_then(|()| files::remove(dir)))
    }
}

/// Counts the events in a history, which contains one event per line.
fn count(history: impl BufRead) -> SuiteActivity {
    let mut activity = SuiteActivity::default();
    for line in history.lines().map_while(Result::ok) {
        let Ok(event) = serde_json::from_str::<serde_json::Value>(&line) else { continue };
        let word = |name: &str| event[name].as_str().unwrap_or_default();
        match (word("type"), word("f")) {
            ("ok", "watch" | "final-read") => {}
            ("ok", _) => activity.operations += 1,
            (_, "break") => {
                activity.faults += 1;
                let affected = event["elements"].as_array().map_or(0, Vec::len);
                activity.power_cuts +=
                    if word("value").starts_with("power-cut") { affected as u64 } else { 0 };
            }
            _ => {}
        }
    }
    activity
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_history_is_counted() {
        let history = r#"{"type":"invoke","f":"write","process":1}
{"type":"ok","f":"write","process":1}
{"type":"ok","f":"watch","process":2}
{"type":"info","f":"break","value":"power-cut-all","elements":["a","b","c"],"process":-1}
{"type":"info","f":"break","value":"kill","elements":["a"],"process":-1}
{"type":"info","f":"write","process":1}
half a li"#;
        assert_eq!(
            count(history.as_bytes()),
            SuiteActivity { operations: 1, faults: 2, power_cuts: 3 }
        );
    }
}
