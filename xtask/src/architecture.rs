//! The processor architectures that raft-kv is packaged for. One of them is this machine's. The
//! other is built with Debian's cross compiler, and its programs run in QEMU.

use std::env::consts::ARCH;
use std::path::{Path, PathBuf};
use std::process::Command;

/// The architecture of a Linux machine.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Architecture {
    Amd64,
    Arm64,
}

impl Architecture {
    const ALL: [Self; 2] = [Self::Amd64, Self::Arm64];

    /// Returns the architecture of this machine.
    pub fn of_host() -> Result<Self, String> {
        let found = Self::ALL.into_iter().find(|architecture| architecture.is_host());
        found.ok_or(format!("raft-kv is built on x86-64 and ARM64, but this machine is {ARCH}"))
    }

    /// Parses the name of a Rust target, such as `aarch64-unknown-linux-gnu`.
    pub fn of_target(target: &str) -> Result<Self, String> {
        let found = Self::ALL.into_iter().find(|architecture| architecture.rust_target() == target);
        let known = || Self::ALL.map(Self::rust_target).join(" or ");
        found.ok_or_else(|| format!("unknown target {target:?}; use {}", known()))
    }

    /// Whether this is the architecture of this machine.
    pub fn is_host(self) -> bool {
        self.cpu() == ARCH
    }

    /// The name that compilers, QEMU and RPM use.
    pub fn cpu(self) -> &'static str {
        match self {
            Self::Amd64 => "x86_64",
            Self::Arm64 => "aarch64",
        }
    }

    /// The name that Debian and container images use.
    pub fn name(self) -> &'static str {
        match self {
            Self::Amd64 => "amd64",
            Self::Arm64 => "arm64",
        }
    }

    /// The name of Rust's target.
    pub fn rust_target(self) -> String {
        format!("{}-unknown-linux-gnu", self.cpu())
    }

    /// The name of GCC's target, which is also the name of Debian's directories for it.
    pub fn gnu_target(self) -> String {
        format!("{}-linux-gnu", self.cpu())
    }

    /// The path at which programs expect the dynamic loader, relative to `/`.
    pub fn loader(self) -> &'static str {
        match self {
            Self::Amd64 => "lib64/ld-linux-x86-64.so.2",
            Self::Arm64 => "lib/ld-linux-aarch64.so.1",
        }
    }

    /// The name of a compiler or of one of the binutils for this architecture, such as `strip`.
    pub fn tool_name(self, tool: &str) -> String {
        if self.is_host() { tool.to_owned() } else { format!("{}-{tool}", self.gnu_target()) }
    }

    /// A command for the tool that [`tool_name`](Self::tool_name) names.
    pub fn tool(self, tool: &str) -> Command {
        Command::new(self.tool_name(tool))
    }

    /// The directory in which Debian installs the C library for a cross compiler.
    fn sysroot(self) -> PathBuf {
        Path::new("/usr").join(self.gnu_target())
    }

    /// A command that runs a program of this architecture on this machine.
    pub fn command(self, program: &Path) -> Command {
        if self.is_host() {
            return Command::new(program);
        }

        let mut emulator = Command::new(format!("qemu-{}", self.cpu()));
        emulator.arg("-L").arg(self.sysroot()).arg(program);
        emulator
    }

    /// The variables with which cargo builds for this architecture on another one.
    pub fn cross_variables(self) -> Vec<(String, String)> {
        if self.is_host() {
            return Vec::new();
        }

        let target = self.rust_target();
        let suffix = target.replace('-', "_");
        let headers = self.sysroot().join("include");
        vec![
            (format!("CARGO_TARGET_{}_LINKER", suffix.to_uppercase()), self.tool_name("gcc")),
            (format!("BINDGEN_EXTRA_CLANG_ARGS_{suffix}"), format!("-I{}", headers.display())),
            ("CARGO_BUILD_TARGET".to_owned(), target),
        ]
    }
}
