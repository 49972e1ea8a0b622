//! `cargo xtask bench`: builds and runs the benchmark programs. `compare` compares the deployed
//! build of the server with etcd, and `scale` loads very many keys. Their data is in the build cache,
//! on a real disk. `counts` counts the instructions of the hot paths with callgrind and compares them
//! with the saved numbers.

use std::path::PathBuf;
use std::process::Command;

use crate::arguments::Arguments;
use crate::workspace::{Workspace, run_attached};
use crate::{builds, server, setup};

/// Options that are passed on to `compare`; its `--help` explains them.
const COMPARE: [&str; 7] = ["--only", "--server", "--clients", "--seconds", "--rounds", "--keys", "--kills"];
/// Options that are passed on to `scale`.
const SCALE: [&str; 4] = ["--keys", "--value-bytes", "--members", "--max-memory"];
/// Options of both: the directory for the data, and the build profile of the server.
const COMMON: [&str; 2] = ["--dir", "--profile"];

/// Runs a benchmark.
pub fn bench(workspace: &Workspace, words: &[String]) -> Result<(), String> {
    const AVAILABLE: &str = "use `cargo xtask bench` with compare, scale or counts";
    let Some((what, rest)) = words.split_first() else {
        return Err(format!("no benchmark given; {AVAILABLE}"));
    };
    match what.as_str() {
        "compare" => compare(workspace, rest),
        "scale" => run_attached(&mut scale(workspace, rest)?),
        "counts" => {
            let arguments = Arguments::parse(rest, &["--keep"], &[])?;
            run_attached(&mut counts(workspace, arguments.flag("--keep"))?)
        }
        _ => Err(format!("unknown benchmark {what:?}; {AVAILABLE}")),
    }
}

/// Builds the program that counts instructions. Returns the command that compares the counts with
/// the saved ones, or saves them.
pub fn counts(workspace: &Workspace, keep: bool) -> Result<Command, String> {
    setup::install(&[&setup::VALGRIND])?;
    let program = builds::optimized(workspace, "release", "raft-kv-benches", "counts")?;
    let compiler =
        Command::new("rustc").arg("--version").output().map_err(|error| format!("rustc: {error}"))?;
    let mut command = Command::new(program);
    command.arg("--file").arg(workspace.root.join("benches/counts.txt"));
    command.arg("--compiler").arg(String::from_utf8_lossy(&compiler.stdout).trim());
    if keep {
        command.arg("--keep");
    }
    Ok(command)
}

fn compare(workspace: &Workspace, words: &[String]) -> Result<(), String> {
    let arguments = Arguments::parse(words, &["--quick", "--noise"], &[&COMPARE[..], &COMMON].concat())?;
    setup::install(&[&setup::GO])?;
    let mut command = program(workspace, "compare", &arguments, &COMPARE)?;
    if !arguments.flag("--noise") {
        command.arg("--bin").arg(built_server(workspace, &arguments)?);
    }
    if arguments.flag("--quick") {
        command.arg("--quick");
    }
    run_attached(&mut command)
}

/// Builds the program that loads many keys, and the server. Returns the program's command.
pub fn scale(workspace: &Workspace, words: &[String]) -> Result<Command, String> {
    let arguments = Arguments::parse(words, &["--scattered"], &[&SCALE[..], &COMMON].concat())?;
    let mut command = program(workspace, "scale", &arguments, &SCALE)?;
    command.arg("--bin").arg(built_server(workspace, &arguments)?);
    if arguments.flag("--scattered") {
        command.arg("--scattered");
    }
    Ok(command)
}

/// Builds the server in the requested profile.
fn built_server(workspace: &Workspace, arguments: &Arguments) -> Result<PathBuf, String> {
    server::build(workspace, arguments.value("--profile").unwrap_or("dist"))
}

/// Builds a benchmark program. Returns its command with the directory for its data and the `options`
/// that were given.
fn program(
    workspace: &Workspace,
    name: &str,
    arguments: &Arguments,
    options: &[&str],
) -> Result<Command, String> {
    let mut command = Command::new(builds::optimized(workspace, "release", "raft-kv-benches", name)?);
    let folder = arguments.value("--dir").map_or_else(|| workspace.cache.join("bench"), Into::into);
    command.arg("--dir").arg(folder);
    for (name, value) in options.iter().filter_map(|name| Some((name, arguments.value(name)?))) {
        command.args([name, value]);
    }
    Ok(command)
}
