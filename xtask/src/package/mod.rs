//! `cargo xtask package`: builds the server once and packs it for every way to install it. The sources
//! of the packages are in `packaging`. The same binary always gives the same packages.

mod archive;
mod check;
mod components;
mod image;
mod system_packages;

use std::env::consts::ARCH;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

pub use check::check;

use crate::arguments::Arguments;
use crate::workspace::{Workspace, run};
use crate::{builds, server, setup};

/// The list of the packages' checksums, in the format of `sha256sum`.
const CHECKSUMS: &str = "SHA256SUMS";

/// What all packages of a release have in common.
struct Release<'a> {
    workspace: &'a Workspace,
    /// The version of the server.
    version: String,
    /// The architecture, as Debian and container images name it.
    arch: &'static str,
    /// The commit.
    commit: String,
    /// The time of the commit, in seconds since 1970. All packed files have this time.
    time: String,
    /// The compression level, from 1 to 9.
    level: u8,
}

impl<'a> Release<'a> {
    fn new(workspace: &'a Workspace, binary: &Path, level: u8) -> Result<Self, String> {
        let version = run(workspace.program(binary).arg("--version"))?;
        let mut git = Command::new("git");
        let commit = run(git.current_dir(&workspace.root).args(["log", "-1", "--format=%H %ct"]))?;
        let (commit, time) = commit.split_once(' ').ok_or("git log prints no commit")?;
        let arch = match ARCH {
            "x86_64" => "amd64",
            "aarch64" => "arm64",
            other => return Err(format!("packages for {other} are not supported")),
        };
        Ok(Self {
            workspace,
            version: version.trim_start_matches("raft-kv ").to_owned(),
            arch,
            commit: commit.to_owned(),
            time: time.to_owned(),
            level,
        })
    }

    /// A `tar` command whose result depends only on the names and contents of the files.
    fn tar(&self, action: &str, archive: &Path, directory: &Path) -> Command {
        let mut tar = Command::new("tar");
        tar.args([action, "--format=gnu", "--sort=name", "--numeric-owner"]);
        tar.arg(format!("--mtime=@{}", self.time))
            .arg("--file")
            .arg(archive)
            .arg("--directory")
            .arg(directory);
        tar
    }
}

/// Builds all packages and lists them.
pub fn package(workspace: &Workspace, words: &[String]) -> Result<(), String> {
    let arguments = Arguments::parse(words, &[], &["--out", "--profile"])?;
    let out = arguments.value("--out").map_or_else(|| workspace.target.join("package"), PathBuf::from);
    let out = std::path::absolute(&out).map_err(|error| format!("{}: {error}", out.display()))?;
    let names = build(workspace, arguments.value("--profile").unwrap_or("dist"), &out)?;
    for name in names {
        let path = out.join(name);
        let size = fs::metadata(&path).map_or(0, |file| file.len());
        println!("{:7.1} MB  {}", size as f64 / 1e6, path.display());
    }
    Ok(())
}

/// Builds all packages in `out`. Returns their names.
fn build(workspace: &Workspace, profile: &str, out: &Path) -> Result<Vec<String>, String> {
    setup::install(&[&setup::PACKAGERS])?;
    let program = server::build(workspace, profile)?;
    builds::reject_test_hooks(&program)?;
    let release = Release::new(workspace, &program, if ["dist", "pgo"].contains(&profile) { 9 } else { 1 })?;
    let scratch = workspace.target.join(format!("packaging-{}", std::process::id()));
    create(&scratch)?;
    create(out)?;
    let packed = pack(&release, &program, &scratch, out);
    let removed = fs::remove_dir_all(&scratch).map_err(|error| format!("{}: {error}", scratch.display()));
    packed.and_then(|names| removed.map(|()| names))
}

fn pack(release: &Release, program: &Path, scratch: &Path, out: &Path) -> Result<Vec<String>, String> {
    let components = components::linked(release.workspace)?;
    let contents = archive::collect(release, program, &components, scratch)?;
    let installed = archive::install(&contents, scratch)?;
    let mut names = vec![
        archive::archive(release, &contents, out)?,
        system_packages::rpm(release, &installed, scratch, out)?,
        system_packages::deb(release, &installed, out)?,
        image::image(release, &contents, scratch, out)?,
        components::inventory(release, &components, out)?,
    ];
    let checksums = run(Command::new("sha256sum").current_dir(out).args(&names))?;
    write(&out.join(CHECKSUMS), &format!("{checksums}\n"))?;
    names.push(CHECKSUMS.to_owned());
    Ok(names)
}

fn create(directory: &Path) -> Result<(), String> {
    fs::create_dir_all(directory).map_err(|error| format!("{}: {error}", directory.display()))
}

fn write(path: &Path, text: &str) -> Result<(), String> {
    fs::write(path, text).map_err(|error| format!("{}: {error}", path.display()))
}

/// Copies a file or a directory, and creates the directories above the copy.
fn copy(from: &Path, to: &Path) -> Result<(), String> {
    create(to.parent().unwrap_or(to))?;
    run(Command::new("cp").args(["--recursive", "--dereference"]).arg(from).arg(to)).map(drop)
}

/// Makes everything in a directory readable for all users, whatever the umask is.
fn publish(directory: &Path) -> Result<(), String> {
    run(Command::new("chmod").args(["--recursive", "u=rwX,go=rX"]).arg(directory)).map(drop)
}
