//! `cargo xtask bench`: builds the program `bench` and runs one of its subcommands. If the
//! benchmark needs the server, that is built too. The data goes into the build cache, because
//! `/tmp` may not be a real disk.

use std::process::Command;

use crate::builds::{self, BENCHES};
use crate::setup;
use crate::workspace::{Workspace, run};

/// The subcommands that start processes of the server.
const WITH_SERVER: [&str; 8] =
    ["catch-up", "compare", "fleet", "kubernetes", "resume", "scale", "slow-member", "steady"];
/// The subcommands that start etcd.
const WITH_ETCD: [&str; 6] =
    ["catch-up", "compare", "kubernetes", "resume", "slow-member", "steady"];

/// Builds what a benchmark needs, and returns the command that runs it.
///
/// `args` are passed on to the program, except for `--noise`. That flag leaves out the server,
/// which makes `compare` measure etcd against itself.
pub fn command(workspace: &Workspace, args: &[impl AsRef<str>]) -> Result<Command, String> {
    let mut args: Vec<&str> = args.iter().flat_map(|word| word.as_ref().splitn(2, '=')).collect();
    let noise = args.contains(&"--noise");
    args.retain(|word| *word != "--noise");

    let Some(&name) = args.first() else {
        return Err("no benchmark given; see `cargo xtask help`".to_owned());
    };
    if name == "counts" {
        return counts(workspace, &args);
    }

    let is_help = name.starts_with('-') || args.contains(&"--help");
    if WITH_ETCD.contains(&name) && !is_help {
        setup::install(&[&setup::GO])?;
    }
    if name == "catch-up" && !is_help {
        setup::install(&[&setup::ROOT, &setup::NETWORK_TOOLS])?;
    }
    if name == "steady" && !is_help {
        setup::install(&[&setup::ROOT, &setup::DISK_TOOLS])?;
    }
    if name == "slow-member" && !is_help {
        setup::install(&[&setup::STRACE])?;
    }

    let mut command = Command::new(builds::optimized(workspace, BENCHES, "bench")?);
    command.args(&args);
    if WITH_SERVER.contains(&name) && !(is_help || noise || args.contains(&"--bin")) {
        command.arg("--bin").arg(builds::release(workspace)?);
    }
    if !(is_help || args.contains(&"--dir")) {
        command.arg("--dir").arg(workspace.cache.join("bench"));
    }

    Ok(command)
}

/// Returns the command for the benchmark `counts`, which needs neither the server nor a network.
/// The counts include RocksDB and the allocator, so both are built as in a release.
fn counts(workspace: &Workspace, args: &[&str]) -> Result<Command, String> {
    setup::install(&[&setup::VALGRIND])?;
    let mut cargo = builds::optimizing(workspace, BENCHES, "bench")?;
    builds::build(cargo.args(["--no-default-features", "--features", "jemalloc"]))?;

    let mut command = Command::new(workspace.target.join("release/bench"));
    command.args(args).arg("--file").arg(workspace.root.join("benches/counts.txt"));
    command.arg("--compiler").arg(run(Command::new("rustc").arg("--version"))?);
    Ok(command)
}
