//! `cargo xtask sim`: builds the simulator with optimization and runs it. It needs no RocksDB.

use std::process::Command;

use crate::setup;
use crate::workspace::Workspace;

/// The package of the simulator.
pub const PACKAGE: &str = "raft-kv-sim";

/// The command that runs the simulator with these arguments.
pub fn command(workspace: &Workspace, args: &[impl AsRef<str>]) -> Result<Command, String> {
    setup::install(&[&setup::COMPILER])?;
    let args = args.iter().map(AsRef::as_ref);
    let mut command = workspace.cargo();
    command.args(["run", "--release", "-p", PACKAGE, "--bin", "sim", "--"]).args(args);
    Ok(command)
}
