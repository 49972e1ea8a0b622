//! `cargo xtask sim`: builds the simulator with optimization and runs it. It needs no RocksDB.

use std::process::Command;

use crate::setup;
use crate::workspace::Workspace;

/// The package of the simulator.
pub const PACKAGE: &str = "raft-kv-sim";
/// From this many seeds on, the longer build with full optimization pays off.
const MANY_SEEDS: u64 = 50_000;

/// The command that runs the simulator with these arguments.
pub fn command(workspace: &Workspace, words: &[impl AsRef<str>]) -> Result<Command, String> {
    setup::install(&[&setup::COMPILER])?;
    let words = words.iter().map(AsRef::as_ref);
    let seeds = words.clone().skip_while(|word| *word != "--seeds").nth(1).and_then(|word| word.parse().ok());
    let profile = if seeds < Some(MANY_SEEDS) { "release" } else { "dist" };
    let mut command = workspace.cargo();
    command.args(["run", "--profile", profile, "-p", PACKAGE, "--bin", "sim", "--"]).args(words);
    Ok(command)
}
