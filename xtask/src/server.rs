//! Builds the server for deployments and measurements.
//!
//! The profile `pgo` is like `dist`, but the compiler knows which code runs often. The server is
//! built with counters, runs the workloads of `bench compare` for a minute, and is then built again.

use std::path::{Path, PathBuf};
use std::process::Command;

use crate::workspace::{Workspace, run};
use crate::{builds, files};

/// Builds the server in a profile: `pgo` for deployments, and `dist`, `release` or `dev` to save
/// time. Returns its path.
pub fn build(workspace: &Workspace, profile: &str) -> Result<PathBuf, String> {
    match profile {
        "dev" => builds::shipped(workspace, builds::Integrations::With),
        "release" | "dist" => builds::optimized(workspace, profile, builds::CLI, "raft-kv"),
        "pgo" => profile_guided(workspace),
        _ => Err(format!("unknown profile {profile:?}; use dist, pgo, release or dev")),
    }
}

/// Builds the server twice. The counts are kept for later builds of the same commit.
fn profile_guided(workspace: &Workspace) -> Result<PathBuf, String> {
    let host = &compiler_field("host")?;
    let commit = run(Command::new("git").current_dir(&workspace.root).args(["rev-parse", "HEAD"]))?;
    let all = workspace.cache.join("pgo");
    let directory = all.join(commit);
    let (counts, merged) = (directory.join("counts"), directory.join("merged.profdata"));
    let server = workspace.target.join(host).join("dist/raft-kv");
    if !merged.exists() {
        let merge = profile_tool(&compiler_field("LLVM version")?, host)?;
        files::remove(&all)?;
        eprintln!("pgo: building the server with counters");
        let generate = format!("-Cprofile-generate={}", counts.display());
        // With counters, the linker would keep unused functions, which need missing parts of RocksDB.
        let mut command = cargo_with(workspace, host, &[&generate, "-Clink-arg=-Wl,--gc-sections"])?;
        // Without this variable, a member exits before it has written its counts.
        builds::build(command.env("PGO_COUNTERS", "1"))?;
        eprintln!("pgo: running it");
        run_workloads(workspace, &server, &directory.join("run"))?;
        run(Command::new(merge).arg("merge").arg(&counts).arg("--output").arg(&merged))?;
    }
    eprintln!("pgo: building the server for what was counted");
    builds::build(&mut cargo_with(workspace, host, &[&format!("-Cprofile-use={}", merged.display())])?)?;
    Ok(server)
}

/// The command that builds the server with more options for the compiler. `host` is this machine, as
/// the compiler names it.
fn cargo_with(workspace: &Workspace, host: &str, options: &[&str]) -> Result<Command, String> {
    let mut command = builds::optimizing(workspace, "dist", builds::CLI, "raft-kv")?;
    // With a target, the options do not apply to programs that only run during the build.
    command.arg("--target").arg(host).arg("--config").arg(format!("target.{host}.rustflags={options:?}"));
    Ok(command)
}

/// Runs the workloads that have targets.
fn run_workloads(workspace: &Workspace, server: &Path, directory: &Path) -> Result<(), String> {
    let program = builds::optimized(workspace, "release", builds::BENCHES, "bench")?;
    let mut command = Command::new(program);
    command.args(["compare", "--bin"]).arg(server).arg("--dir").arg(directory);
    run(command.args(["--quick", "--server", "raft-kv", "--rounds", "1"])).map(drop)
}

/// What the compiler says about itself under this name, such as `host` for this machine's target.
pub fn compiler_field(name: &str) -> Result<String, String> {
    field(&run(Command::new("rustc").arg("-vV"))?, name).map(str::to_owned)
}

/// A field in the output of `rustc -vV`.
fn field<'a>(compiler: &'a str, name: &str) -> Result<&'a str, String> {
    let value = compiler.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(": "));
    value.ok_or_else(|| format!("rustc -vV does not print its {name}"))
}

/// The program that merges the counts of Rust code. Its version of LLVM must be that of the compiler.
fn profile_tool(llvm: &str, host: &str) -> Result<PathBuf, String> {
    let version = llvm.split('.').next().unwrap_or(llvm);
    let component = PathBuf::from(run(Command::new("rustc").args(["--print", "sysroot"]))?);
    let places = [
        component.join("lib/rustlib").join(host).join("bin/llvm-profdata"),
        format!("/usr/lib/llvm-{version}/bin/llvm-profdata").into(),
    ];
    places.into_iter().find(|place| place.exists()).ok_or_else(|| {
        format!(
            "llvm-profdata of LLVM {version} is missing. Run one of these, and then the command again:\n\n    \
             sudo apt-get install -y --no-install-recommends llvm-{version}\n    \
             rustup component add llvm-tools\n"
        )
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_compiler_tells_its_version_of_llvm() {
        let compiler = "rustc 1.95.0\nhost: x86_64-unknown-linux-gnu\nLLVM version: 22.1.2";
        assert_eq!(field(compiler, "host"), Ok("x86_64-unknown-linux-gnu"));
        assert_eq!(field(compiler, "LLVM version"), Ok("22.1.2"));
        assert!(field(compiler, "release").is_err());
    }
}
