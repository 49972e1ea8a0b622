//! Waits until a cluster has a leader or its new members are voters, and copies data directories.

use std::path::Path;
use std::process::Command;

use serde_json::Value;

use crate::output::CommandOutput;
use crate::process::run;
use crate::wait::{LIMIT, poll, wait_for};

/// The exit code of a command that was certainly not carried out.
const NOT_DONE: Option<i32> = Some(3);

/// Repeats a command that was not carried out. A busy cluster may be without a leader for longer
/// than the timeout of a command.
pub fn run_until_done(mut attempt: impl FnMut() -> CommandOutput) -> CommandOutput {
    let output = poll(LIMIT, || Some(attempt()).filter(|output| output.code != NOT_DONE));
    output.unwrap_or_else(attempt)
}

/// Waits until the cluster has `count` members and all of them are voters. `list` returns the
/// result of `member ls`.
///
/// # Errors
/// This took too long.
pub fn await_voters(
    count: usize,
    mut list: impl FnMut() -> Result<Value, String>,
) -> Result<(), String> {
    let mut last = Ok(Value::Null);
    let waited = wait_for("all members are voters", LIMIT, || {
        last = list();
        let members = last.as_ref().ok().and_then(|response| response["members"].as_array());
        let votes = |member: &Value| member["role"] == "voter";
        let all = members.is_some_and(|all| all.len() == count && all.iter().all(votes));
        Ok(all.then_some(()))
    });
    waited.map_err(|why| format!("{why}; the last response was {last:?}"))
}

/// Copies a data directory with the owners and modes of its files.
///
/// # Panics
/// The copy fails.
#[track_caller]
pub fn copy(from: &Path, to: &Path) {
    let mut cp = Command::new("cp");
    cp.arg("-aT").arg(from).arg(to);
    run(&cp, &[]).unwrap().assert_success();
}
