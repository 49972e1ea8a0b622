//! `cargo xtask bench`: builds the program `bench` and runs one of its subcommands. It also builds
//! the server for those that measure it, and puts their data into the build cache, on a real disk.

use std::process::Command;

use crate::builds::{self, BENCHES};
use crate::setup;
use crate::workspace::{Workspace, run};

/// The subcommands that start processes of the server.
const WITH_SERVER: [&str; 7] =
    ["catch-up", "compare", "fleet", "kubernetes", "resume", "scale", "slow-member"];
/// The subcommands that start etcd.
const WITH_ETCD: [&str; 5] = ["catch-up", "compare", "kubernetes", "resume", "slow-member"];

/// Builds what a benchmark needs, and returns its command. The program gets all of `words` except
/// `--noise`.
pub fn command(workspace: &Workspace, words: &[impl AsRef<str>]) -> Result<Command, String> {
    let mut words: Vec<&str> = words.iter().flat_map(|word| word.as_ref().splitn(2, '=')).collect();
    let noise = words.contains(&"--noise");
    words.retain(|word| *word != "--noise");
    let Some(&name) = words.first() else {
        return Err("no benchmark given; see `cargo xtask help`".to_owned());
    };
    if name == "counts" {
        return counts(workspace, &words);
    }
    let is_help = name.starts_with('-') || words.contains(&"--help");
    if WITH_ETCD.contains(&name) && !is_help {
        setup::install(&[&setup::GO])?;
    }
    if name == "catch-up" && !is_help {
        setup::install(&[&setup::ROOT, &setup::NETWORK_TOOLS])?;
    }
    if name == "slow-member" && !is_help {
        setup::install(&[&setup::STRACE])?;
    }
    let mut command = Command::new(builds::optimized(workspace, BENCHES, "bench")?);
    command.args(&words);
    if WITH_SERVER.contains(&name) && !(is_help || noise || words.contains(&"--bin")) {
        command.arg("--bin").arg(builds::release(workspace)?);
    }
    if !(is_help || words.contains(&"--dir")) {
        command.arg("--dir").arg(workspace.cache.join("bench"));
    }
    Ok(command)
}

/// The instruction counts need neither the server nor a network. They include the instructions of
/// RocksDB and of the allocator, so both are those of a release.
fn counts(workspace: &Workspace, words: &[&str]) -> Result<Command, String> {
    setup::install(&[&setup::VALGRIND])?;
    let mut cargo = builds::optimizing(workspace, BENCHES, "bench")?;
    builds::build(cargo.args(["--no-default-features", "--features", "jemalloc"]))?;
    let mut command = Command::new(workspace.target.join("release/bench"));
    command.args(words).arg("--file").arg(workspace.root.join("benches/counts.txt"));
    command.arg("--compiler").arg(run(Command::new("rustc").arg("--version"))?);
    Ok(command)
}
