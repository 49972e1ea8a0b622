//! Checks of the platforms that this machine is not: Linux on the other architecture, which runs in
//! QEMU, and macOS, for which the programs are only compiled and linked.

use std::path::{Path, PathBuf};
use std::process::Command;
use std::{env, fs, iter};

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
/// Zig is a C and C++ compiler for macOS that needs nothing from Apple.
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
    let mut link = zigbuild("rustc")?;
    link.args(["-p", CLI, "--bin", "raft-kv", "--no-default-features", "--"]);
    // Zig's own linker crashes on some of AWS-LC's assembly code, so use the LLD that Rust ships.
    link.args(["-Clinker=rust-lld", "-Clinker-flavor=ld64.lld", "-Clink-arg=-lc++abi", "-L"]);
    builds::build(link.arg(collect_system_libraries(workspace, &tools)?))?;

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

/// Copies Zig's versions of the libraries that every Mac has into one directory, and returns it.
fn collect_system_libraries(workspace: &Workspace, tools: &Path) -> Result<PathBuf, String> {
    let dir = workspace.cross_target().join("macos-libraries");
    files::create(&dir)?;
    let python = || Command::new(tools.join("python"));
    let copy = |from: &Path, name: &str| fs::copy(from, dir.join(name)).map_err(files::at(from));

    // On macOS, libc and libm are part of libSystem. Rust asks for libiconv, but calls nothing in it.
    let zig = run(python().args(["-c", "import ziglang; print(ziglang.__path__[0])"]))?;
    let system = Path::new(&zig).join("lib/libc/darwin/libSystem.tbd");
    for name in ["libSystem.tbd", "libc.tbd", "libm.tbd", "libiconv.tbd"] {
        copy(&system, name)?;
    }

    // Zig compiles the C++ library on demand. Only its linker's command line says where it is.
    files::write(&dir.join("empty.cc"), "int main() {}")?;
    let mut compile = python();
    compile.args(["-m", "ziglang", "c++", "-target", "aarch64-macos-none", "-v", "empty.cc"]);
    let output = compile.current_dir(&dir).output().map_err(|error| format!("zig: {error}"))?;
    let log = String::from_utf8_lossy(&output.stderr);
    for name in ["libc++.a", "libc++abi.a"] {
        let library = log.split_whitespace().find(|word| word.ends_with(name));
        copy(library.ok_or(format!("zig has not linked {name}:\n{log}"))?.as_ref(), name)?;
    }

    Ok(dir)
}
