//! Checks the licenses, bans, sources and known vulnerabilities of all dependencies with
//! `cargo-deny`.

use crate::tool::Tool;
use crate::workspace::{Workspace, run_or};

const CARGO_DENY: Tool =
    Tool { name: "cargo-deny", version: "0.22.3", version_args: &["--version"], options: &[] };

/// Whether the dependencies were checked against the database of known vulnerabilities.
pub enum Advisories {
    Checked,
    /// The database could not be downloaded.
    Unavailable,
}

/// Runs the checks. The error names the check that failed.
pub fn check(workspace: &Workspace) -> Result<Advisories, String> {
    CARGO_DENY.install(workspace)?;
    let run = |args: &[&str]| {
        let failure = format!("`cargo deny {}` failed", args.join(" "));
        run_or(CARGO_DENY.command(workspace).args(args), &failure)
    };

    run(&["check", "licenses", "bans", "sources"])?;
    if run(&["fetch", "db"]).is_err() {
        return Ok(Advisories::Unavailable);
    }
    run(&["check", "advisories"]).map(|()| Advisories::Checked)
}
