//! Checks of the platforms that this machine is not: Linux on the other architecture, which runs in
//! QEMU, and macOS, for which the programs are only compiled and linked.

use std::path::PathBuf;
use std::process::Command;
use std::{env, iter};

use crate::architecture::Architecture;
use crate::builds::{self, CLI};
use crate::workspace::{Workspace, run, run_or};
use crate::{files, package, setup};

/// What `cargo xtask` says on a Mac.
pub const MACOS_ADVICE: &str = "\
these commands need Linux. On macOS, build raft-kv with cargo instead.

A dependency needs protoc 3.x and rejects later versions, including Homebrew's. Download
protoc-21.12-osx-aarch_64.zip (protoc 3.21.12) from the releases of protocolbuffers/protobuf on
GitHub, and then run:

    unzip -d ~/.local/protoc-21.12 protoc-21.12-osx-aarch_64.zip
    export PROTOC=~/.local/protoc-21.12/bin/protoc
    cargo build

The program is then target/debug/raft-kv. See docs/src/get-started/link.md for details.";

const MACOS_TARGET: &str = "aarch64-apple-darwin";
/// Zig is a C and C++ compiler and a linker for macOS that needs nothing from Apple.
const ZIG_PACKAGES: [&str; 2] = ["ziglang==0.15.2", "cargo-zigbuild==0.25.1"];
/// An error message that RocksDB contains only if it syncs its files with `F_FULLFSYNC`.
const FULL_SYNC_MESSAGE: &str = "while fcntl(F_FULLFSYNC)";

/// Builds and packages `raft-kv` for the other architecture, and runs it in one cluster with this
/// machine's `native` binary.
pub fn check_other_architecture(workspace: &Workspace, native: PathBuf) -> Result<(), String> {
    let other = match workspace.architecture {
        Architecture::Amd64 => Architecture::Arm64,
        Architecture::Arm64 => Architecture::Amd64,
    };
    let cross = workspace.building_for(other);
    let emulated = other.command(&builds::unoptimized_release(&cross)?);

    let mut script = workspace.program(&workspace.root.join("jepsen/mixed-architectures.sh"));
    script.arg(native).arg(emulated.get_program()).args(emulated.get_args());
    run_or(&mut script, "the mixed cluster has failed; the details are above")?;

    package::check_cross_compiled(&cross)
}

/// Type-checks everything that a developer builds on a Mac with Apple silicon, and links `raft-kv`.
pub fn check_macos(workspace: &Workspace) -> Result<(), String> {
    setup::install_rust_target(MACOS_TARGET)?;
    let tools = install_zig(workspace)?;

    let zigbuild = |subcommand: &str| {
        let mut command = workspace.program(&tools.join("cargo-zigbuild"));
        command.args([subcommand, "--locked", "--target", MACOS_TARGET]);
        command.env("CARGO_TARGET_DIR", workspace.cross_target());
        // As on a Mac, `librocksdb-sys` compiles RocksDB itself.
        command.env_remove("ROCKSDB_LIB_DIR").env_remove("PROTOC");

        let inherited = env::var_os("PATH").unwrap_or_default();
        let path = env::join_paths(iter::once(tools.clone()).chain(env::split_paths(&inherited)));
        command.env("PATH", path.map_err(|error| error.to_string())?);
        Ok::<_, String>(command)
    };

    // The integrations use Apple's frameworks, which only its SDK contains.
    builds::build(zigbuild("zigbuild")?.args([
        "-p",
        CLI,
        "--bin",
        "raft-kv",
        "--no-default-features",
    ]))?;

    let program = workspace.cross_target().join(MACOS_TARGET).join("debug/raft-kv");
    if !builds::contains(&program, FULL_SYNC_MESSAGE)? {
        return Err("RocksDB's syncs are not durable on macOS; see .cargo/config.toml".to_owned());
    }

    let packages =
        [CLI, "raft-kv", "raft-kv-manager-example", "raft-kv-orchestrator-example", "xtask"];
    let mut check = zigbuild("check")?;
    builds::build(
        check.args(packages.iter().flat_map(|package| ["-p", package])).args(["--lib", "--bins"]),
    )
}

/// Installs Zig in the build cache, and returns the directory of its programs.
fn install_zig(workspace: &Workspace) -> Result<PathBuf, String> {
    let environment = workspace.cache.join("tools/zig");
    let programs = environment.join("bin");
    if !programs.join("pip").exists() {
        files::create(&environment)?;
        run(Command::new("python3").args(["-m", "venv"]).arg(&environment))?;
    }

    run(Command::new(programs.join("pip")).args(["install", "--quiet"]).args(ZIG_PACKAGES))?;
    Ok(programs)
}
