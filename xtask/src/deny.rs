//! Checks the licenses, bans, sources and known vulnerabilities of all dependencies with
//! `cargo-deny`.

use crate::summary::{TestSummary, counted};
use crate::tool::Tool;
use crate::workspace::Workspace;

const CARGO_DENY: Tool = Tool { name: "cargo-deny", version: "0.20.2", options: &[] };

/// Runs the checks. The one for vulnerabilities is skipped if their database can't be downloaded.
pub fn check(workspace: &Workspace) -> Result<TestSummary, String> {
    CARGO_DENY.install(workspace)?;
    let run = |words: &[&str]| counted(CARGO_DENY.command(workspace).args(words));
    let mut summary = run(&["check", "licenses", "bans", "sources"])?;
    if run(&["fetch", "db"])? == TestSummary::PASSED {
        summary.add(run(&["check", "advisories"])?);
    } else {
        println!("advisories were NOT checked: their database can't be downloaded");
        summary.add(TestSummary::SKIPPED);
    }
    Ok(summary)
}
