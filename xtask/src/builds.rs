//! Builds the programs that other commands run.

use std::path::PathBuf;
use std::process::Command;
use std::time::Instant;

use crate::rocksdb::{self, Optimize};
use crate::setup;
use crate::workspace::Workspace;

/// Arguments of every debug build. Another selection of packages or features would recompile many
/// crates.
pub const DEBUG: [&str; 4] =
    ["--workspace", "--no-default-features", "--features", "raft-kv/node,raft-kv/sim"];

/// Builds `programs` and the example `embedded` like `cargo test` does, so that `up` and `test`
/// share one build. Returns the directory of the programs; the example is in `examples` there.
pub fn debug(workspace: &Workspace, programs: &[&str]) -> Result<PathBuf, String> {
    setup::ensure(workspace)?;
    eprintln!("building {} (minutes the first time, seconds later)", programs.join(", "));
    let started = Instant::now();
    let mut command = workspace.cargo();
    command.arg("build").args(DEBUG);
    // Cargo enables the features that tests need only if an example or a test is built.
    command.args(["--example", "embedded"]);
    build(command.args(programs.iter().flat_map(|program| ["--bin", program])))?;
    eprintln!("built in {:.0} s", started.elapsed().as_secs_f64());
    Ok(workspace.target.join("debug"))
}

/// Builds a program of `package` for measurements. Returns its path.
pub fn optimized(
    workspace: &Workspace,
    profile: &str,
    package: &str,
    program: &str,
) -> Result<PathBuf, String> {
    build(&mut optimizing(workspace, profile, package, program)?)?;
    Ok(workspace.target.join(profile).join(program))
}

/// Builds RocksDB if necessary, and returns the command that [`optimized`] runs.
pub fn optimizing(
    workspace: &Workspace,
    profile: &str,
    package: &str,
    program: &str,
) -> Result<Command, String> {
    setup::ensure(workspace)?;
    rocksdb::ensure(workspace, Optimize::Fully)?;
    let mut command = workspace.cargo();
    rocksdb::link(&mut command, workspace, Optimize::Fully);
    command.args(["build", "--profile", profile, "-p", package, "--bin", program]);
    Ok(command)
}

/// Runs a build. Cargo prints the progress and the errors.
pub fn build(command: &mut Command) -> Result<(), String> {
    match command.stdout(std::io::stderr()).status() {
        Ok(status) if status.success() => Ok(()),
        Ok(_) => Err("the build failed; the errors are above".to_owned()),
        Err(error) => Err(format!("cargo: {error}")),
    }
}
