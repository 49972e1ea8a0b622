//! Command line tools from the package registry. Each is installed into the build cache, in one
//! fixed version.

use std::process::Command;

use crate::architecture::Architecture;
use crate::workspace::{Workspace, run_or};

/// A tool that cargo can install.
pub struct Tool {
    /// The name of its package and of its program.
    pub name: &'static str,
    /// A version that compiles with this project's minimum supported toolchain.
    pub version: &'static str,
    /// The arguments with which it prints its version.
    pub version_args: &'static [&'static str],
    /// Options for `cargo install`.
    pub options: &'static [&'static str],
}

impl Tool {
    /// A command of the installed tool, in the repository's directory.
    pub fn command(&self, workspace: &Workspace) -> Command {
        let mut command = Command::new(workspace.cache.join("tools/bin").join(self.name));
        command.current_dir(&workspace.root);
        command
    }

    /// Whether this version is installed.
    fn is_installed(&self, workspace: &Workspace) -> bool {
        let output = self.command(workspace).args(self.version_args).output();
        output.is_ok_and(|output| {
            String::from_utf8_lossy(&output.stdout).trim().ends_with(self.version)
        })
    }

    /// Installs the tool if necessary.
    pub fn install(&self, workspace: &Workspace) -> Result<(), String> {
        if self.is_installed(workspace) {
            return Ok(());
        }

        let Self { name, version, options, .. } = self;
        eprintln!("setup: building {name} {version}; this happens once");

        let mut command = workspace.building_for(Architecture::of_host()?).cargo();
        command.args(["install", "--locked", "--force", "--version", version, name]).args(*options);
        // A tool runs for seconds, and optimizing it would take minutes.
        command.arg("--debug").env("CARGO_PROFILE_DEV_DEBUG", "false");
        command.arg("--root").arg(workspace.cache.join("tools"));
        command.env("CARGO_TARGET_DIR", workspace.cache.join("tools/target"));

        run_or(
            &mut command,
            &format!("{name} {version} can't be installed; cargo's output is above"),
        )
    }
}
