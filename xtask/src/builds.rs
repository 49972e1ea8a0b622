//! The builds of the workspace.
//!
//! The tests and the tour use two unoptimized builds: one with test hooks, and one without them, as
//! users get it. Both share the same third-party crates (see `xtask/features`).

use std::collections::BTreeMap;
use std::fs;
use std::io::{BufRead, BufReader};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use serde_json::Value;

use crate::tiers::Tier;
use crate::workspace::{Optimize, Workspace, run};
use crate::{files, rocksdb, setup};

/// The package of the program `raft-kv`.
pub const CLI: &str = "raft-kv-cli";
/// The package of the program `bench`.
pub const BENCHES: &str = "raft-kv-benches";

/// Whether `raft-kv` is built with cloud storage and OTLP.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Integrations {
    /// Saves 40 crates in the builds of the README's two commands.
    Without,
    /// The same features as in the released packages.
    With,
}

/// The result of the build with test hooks.
#[derive(Debug, Default)]
pub struct TestBuild {
    /// The warnings of the compiler and of clippy.
    pub warnings: Vec<String>,
    /// The paths of the programs, by their names.
    programs: BTreeMap<String, PathBuf>,
}

impl TestBuild {
    /// Builds all tests, examples and programs of a tier.
    ///
    /// Both builds write the same `raft-kv` file, which the process tests start. Call this function
    /// again after [`shipped`] to get the test hooks back. Nothing is recompiled then.
    pub fn new(workspace: &Workspace, tier: Tier) -> Result<Self, String> {
        prepare(workspace, Optimize::Little)?;

        let mut command = cargo_test(workspace, tier);
        command.args(["--no-run", "--message-format", "json"]).stdout(Stdio::piped());
        let mut cargo = command.spawn().map_err(|error| format!("cargo: {error}"))?;

        let mut built = Self::default();
        let lines = BufReader::new(cargo.stdout.take().expect("stdout is piped")).lines();
        for line in lines.map_while(Result::ok) {
            built.read(&line);
        }

        match cargo.wait() {
            Ok(status) if status.success() => Ok(built),
            _ => Err(FAILED.to_owned()),
        }
    }

    /// Records one line of cargo's JSON output. Errors are printed immediately.
    fn read(&mut self, line: &str) {
        let message: Value = serde_json::from_str(line).unwrap_or_default();
        if let Some(rendered) = message["message"]["rendered"].as_str() {
            if message["message"]["level"] != "warning" {
                eprint!("{rendered}");
            } else if !self.warnings.iter().any(|known| known == rendered) {
                self.warnings.push(rendered.to_owned());
            }
        }

        if let (Some(name), Some(path)) =
            (message["target"]["name"].as_str(), message["executable"].as_str())
            && message["profile"]["test"] == false
        {
            self.programs.insert(name.to_owned(), path.into());
        }
    }

    /// Returns the path of a program. `cargo test` builds a package's programs only if the package
    /// has a `tests` directory.
    pub fn program(&self, name: &str) -> Result<&Path, String> {
        let path = self.programs.get(name).map(PathBuf::as_path);
        path.ok_or(format!("cargo has not built the program {name}"))
    }
}

/// Returns the cargo command that both unoptimized builds start from.
fn unoptimized(workspace: &Workspace, subcommand: &str, integrations: Integrations) -> Command {
    let mut command = workspace.cargo();
    // Without jemalloc, which takes minutes to compile.
    command.args([subcommand, "--no-default-features"]);
    if integrations == Integrations::With {
        command.arg(format!("--features={CLI}/integrations"));
    }

    // The checkout of an earlier commit may not have the script.
    let wrapper = workspace.root.join("xtask/rustc-wrapper.sh");
    if std::env::var_os("RUSTC_WRAPPER").is_none() && wrapper.exists() {
        command.env("RUSTC_WRAPPER", wrapper);
    }
    command
}

/// Returns the `cargo test` command for the build with test hooks, which the dev-dependencies
/// enable. Clippy compiles the workspace's own crates, so the lints need no separate build.
pub fn cargo_test(workspace: &Workspace, tier: Tier) -> Command {
    let integrations = if tier == Tier::Test { Integrations::Without } else { Integrations::With };
    let mut command = unoptimized(workspace, "test", integrations);
    command.env("RUSTC_WORKSPACE_WRAPPER", "clippy-driver");
    command.args((tier == Tier::All).then_some("--features=raft-kv-conformance/rust-client"));
    command.arg("--workspace").args(tier.excluded().flat_map(|package| ["--exclude", package]));
    command
}

/// Builds `raft-kv` and the example `orchestrator` without test hooks, and returns the path of
/// `raft-kv`. Both programs are linked into a separate directory, where the build with test hooks
/// does not overwrite them.
pub fn shipped(workspace: &Workspace, integrations: Integrations) -> Result<PathBuf, String> {
    const PROGRAMS: [&str; 2] = ["raft-kv", "orchestrator"];

    prepare(workspace, Optimize::Little)?;
    let mut command = unoptimized(workspace, "build", integrations);
    command.args(["-p", CLI, "-p", "raft-kv-orchestrator-example", "-p", "raft-kv-features"]);

    build(command.args(PROGRAMS.iter().flat_map(|program| ["--bin", program])))?;

    let dir = workspace.target.join("shipped");
    let link = |program: &str| {
        fs::create_dir_all(&dir)?;
        let link = dir.join(program);
        if link.exists() {
            fs::remove_file(&link)?;
        }
        fs::hard_link(workspace.target.join("debug").join(program), link)
    };

    PROGRAMS
        .into_iter()
        .try_for_each(link)
        .map_err(|error| format!("{}: {error}", dir.display()))?;
    Ok(dir.join("raft-kv"))
}

/// Builds `raft-kv` with all features of a release, including jemalloc, but without optimization.
/// Returns its path.
pub fn unoptimized_release(workspace: &Workspace) -> Result<PathBuf, String> {
    prepare(workspace, Optimize::Little)?;
    build(workspace.cargo().args(["build", "--locked", "-p", CLI, "--bin", "raft-kv"]))?;
    Ok(workspace.outputs().join("debug/raft-kv"))
}

/// Estimates how long [`shipped`] will take, based on times that were measured on two cores.
pub fn shipped_estimate(workspace: &Workspace) -> String {
    const ROCKSDB_CORE_MINUTES: usize = 7;
    const CRATES_CORE_MINUTES: usize = 14;

    let cores = std::thread::available_parallelism().map_or(1, usize::from);
    let minutes = |core_minutes: usize| core_minutes.div_ceil(cores).max(2);
    let crates = minutes(CRATES_CORE_MINUTES);

    if !workspace.rocksdb(Optimize::Little).exists() {
        let rocksdb = minutes(ROCKSDB_CORE_MINUTES);
        format!(
            "about {} minutes this first time, of which RocksDB takes {rocksdb}",
            rocksdb + crates
        )
    } else if !workspace.target.join("shipped").exists() {
        format!("about {crates} minutes this first time")
    } else {
        "seconds, or a few minutes after a change".to_owned()
    }
}

/// Builds `raft-kv` from the commit that added the newest fixture, and returns its path.
pub fn of_newest_fixture(workspace: &Workspace) -> Result<PathBuf, String> {
    const FIXTURES: &str = "raft-kv-server/crates/cli/tests/formats/*.tar.gz";
    let git = |args: &[&str]| run(Command::new("git").current_dir(&workspace.root).args(args));

    if git(&["rev-parse", "--is-shallow-repository"])? == "true" {
        return Err("this clone lacks earlier commits; run `git fetch --unshallow`".to_owned());
    }

    let commit = git(&["log", "-1", "--diff-filter=AM", "--format=%H", "--", FIXTURES])?;
    if commit.is_empty() {
        return Err(format!("no commit adds {FIXTURES}; commit the fixture first"));
    }

    let dir = workspace.cache.join("earlier").join(&commit);
    let program = dir.join("raft-kv");
    if !program.exists() {
        // This build needs a separate target directory. Otherwise, cargo would mistake its results
        // for builds of the current sources.
        let root = dir.join("checkout");
        let earlier = Workspace { target: root.join("target"), root, ..workspace.clone() };
        files::create(&earlier.root)?;

        git(&[
            "archive",
            "--output",
            &earlier.root.join("sources.tar").to_string_lossy(),
            &commit,
        ])?;
        run(Command::new("tar").current_dir(&earlier.root).args(["-xf", "sources.tar"]))?;

        fs::rename(shipped(&earlier, Integrations::Without)?, &program)
            .map_err(files::at(&program))?;
        files::remove(&earlier.root)?;
    }
    Ok(program)
}

/// Returns whether a program was built with test hooks. It looks for the name of the variable that
/// selects a crash point, because the same feature enables all hooks.
pub fn has_test_hooks(program: &Path) -> Result<bool, String> {
    contains(program, "RAFT_KV_CRASH_AT")
}

/// Returns whether the file of a program contains `text`.
pub fn contains(program: &Path, text: &str) -> Result<bool, String> {
    let status = Command::new("grep").args(["-qaF", text]).arg(program).status();
    match status.map_err(|error| format!("grep: {error}"))?.code() {
        Some(0) => Ok(true),
        Some(1) => Ok(false),
        _ => Err(format!("{} can't be read", program.display())),
    }
}

/// Fails if a program that is meant for users has test hooks.
pub fn reject_test_hooks(program: &Path) -> Result<(), String> {
    if has_test_hooks(program)? {
        return Err(format!(
            "{} has test hooks; only dev-dependencies and the simulator may turn on `test-hooks`",
            program.display()
        ));
    }
    Ok(())
}

/// Builds the optimized `raft-kv`, which is measured, tested and packaged. Returns its path.
pub fn release(workspace: &Workspace) -> Result<PathBuf, String> {
    let program = optimized(workspace, CLI, "raft-kv")?;
    reject_test_hooks(&program)?;
    Ok(program)
}

/// Builds a program of `package` with optimization. Returns its path.
pub fn optimized(workspace: &Workspace, package: &str, program: &str) -> Result<PathBuf, String> {
    build(&mut optimizing(workspace, package, program)?)?;
    Ok(workspace.outputs().join("release").join(program))
}

/// Builds RocksDB if necessary, and returns the command that [`optimized`] runs.
pub fn optimizing(workspace: &Workspace, package: &str, program: &str) -> Result<Command, String> {
    prepare(workspace, Optimize::Fully)?;
    let mut command = workspace.cargo();
    command.envs(workspace.rocksdb_variables(Optimize::Fully));
    command.args(["build", "--locked", "--release", "-p", package, "--bin", program]);
    Ok(command)
}

/// Installs the compilers, and builds RocksDB.
pub fn prepare(workspace: &Workspace, optimize: Optimize) -> Result<(), String> {
    setup::install(setup::BUILD)?;
    if !workspace.architecture.is_host() {
        setup::install(&[&setup::CROSS_TOOLS])?;
        setup::install_rust_target(&workspace.architecture.rust_target())?;
    }
    rocksdb::ensure(workspace, optimize)
}

const FAILED: &str = "the build failed; the errors are above";

/// Runs a build. Cargo prints the progress and the errors.
pub fn build(command: &mut Command) -> Result<(), String> {
    match command.stdout(std::io::stderr()).status() {
        Ok(status) if status.success() => Ok(()),
        Ok(_) => Err(FAILED.to_owned()),
        Err(error) => Err(format!("cargo: {error}")),
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn programs_and_warnings_are_read_from_the_messages_of_cargo() {
        let mut built = TestBuild::default();
        for (path, is_test) in [("program", false), ("tests-of-the-program", true)] {
            let artifact = json!({
                "executable": path, "target": { "name": "a" }, "profile": { "test": is_test },
            });
            built.read(&artifact.to_string());
            built.read(r#"{"message": {"level": "warning", "rendered": "unused"}}"#);
        }

        assert_eq!(built.program("a"), Ok(Path::new("program")));
        assert_eq!(built.warnings, ["unused"]);
    }
}
