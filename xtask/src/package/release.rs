//! The facts about a release, and the file operations, that all package formats need.

use std::path::Path;
use std::process::Command;

use crate::architecture::Architecture;
use crate::files::create;
use crate::workspace::{Workspace, run};

/// The metadata that all packages of a release share.
pub struct Release<'a> {
    pub workspace: &'a Workspace,
    /// The version of the server.
    pub version: String,
    /// The architecture of the server.
    pub architecture: Architecture,
    /// The commit.
    pub commit: String,
    /// The time of the commit, in seconds since 1970. All packed files have this time.
    pub time: String,
    /// The compression level, from 1 to 9.
    pub level: u8,
}

impl<'a> Release<'a> {
    pub fn new(workspace: &'a Workspace, binary: &Path, level: u8) -> Result<Self, String> {
        let version = run(workspace.architecture.command(binary).arg("--version"))?;
        let mut git = Command::new("git");
        let commit = run(git.current_dir(&workspace.root).args(["log", "-1", "--format=%H %ct"]))
            .map_err(|why| {
            format!("packages name their commit, so they need a git clone: {why}")
        })?;
        let (commit, time) = commit.split_once(' ').ok_or("git log prints no commit")?;

        Ok(Self {
            workspace,
            version: version.trim_start_matches("raft-kv ").to_owned(),
            architecture: workspace.architecture,
            commit: commit.to_owned(),
            time: time.to_owned(),
            level,
        })
    }

    /// A `tar` command whose result depends only on the names and contents of the files.
    pub fn tar(&self, action: &str, archive: &Path, dir: &Path) -> Command {
        let mut tar = Command::new("tar");
        tar.args([action, "--format=gnu", "--sort=name", "--numeric-owner"]);
        tar.arg(format!("--mtime=@{}", self.time));
        tar.arg("--file").arg(archive).arg("--directory").arg(dir);
        tar
    }
}

/// Copies a file or a directory, and creates any missing parents of the copy.
pub fn copy(from: &Path, to: &Path) -> Result<(), String> {
    create(to.parent().unwrap_or(to))?;
    run(Command::new("cp").args(["--recursive", "--dereference"]).arg(from).arg(to)).map(drop)
}

/// Makes everything in a directory readable for all users, whatever the umask is.
pub fn publish(dir: &Path) -> Result<(), String> {
    run(Command::new("chmod").args(["--recursive", "u=rwX,go=rX"]).arg(dir)).map(drop)
}
