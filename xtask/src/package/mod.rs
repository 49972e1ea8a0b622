//! `cargo xtask package`: builds the server once, and packs it in every supported format. The
//! sources of the packages are in `packaging`. The same binary always produces the same packages.

mod archive;
mod check;
mod image;
mod licenses;
mod release;
mod sbom;
mod system_packages;

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

pub use check::{check, check_cross_compiled};
use release::Release;

use crate::architecture::Architecture;
use crate::arguments::Arguments;
use crate::files::{self, create, write};
use crate::workspace::{Workspace, run};
use crate::{builds, setup};

/// The name of the list of the packages' checksums, which has the format of `sha256sum`.
fn checksums_file(architecture: Architecture) -> String {
    format!("SHA256SUMS-{}", architecture.name())
}

/// Builds all packages and lists them.
pub fn package(workspace: &Workspace, args: &[String]) -> Result<(), String> {
    let arguments = Arguments::parse(args, &[], &["--out", "--target"])?;
    let target = arguments.value("--target");
    let architecture = target.map_or(Ok(workspace.architecture), Architecture::of_target)?;
    let workspace = &workspace.building_for(architecture);
    let out =
        arguments.value("--out").map_or_else(|| workspace.target.join("package"), PathBuf::from);
    let out = files::absolute(out)?;

    let names = build(workspace, builds::release, 9, &out)?;
    for name in names {
        let path = out.join(name);
        let size = fs::metadata(&path).map_or(0, |file| file.len());
        println!("{:7.1} MB  {}", size as f64 / 1e6, path.display());
    }
    Ok(())
}

/// Builds all packages in `out`, with a `compression` from 1 to 9. Returns their names.
fn build(
    workspace: &Workspace,
    build_program: fn(&Workspace) -> Result<PathBuf, String>,
    compression: u8,
    out: &Path,
) -> Result<Vec<String>, String> {
    if workspace.given_rocksdb().is_some() {
        return Err("packages must not depend on a library of this machine; unset ROCKSDB_LIB_DIR"
            .to_owned());
    }

    setup::install(&[&setup::PACKAGERS])?;
    let program = build_program(workspace)?;
    let release = Release::new(workspace, &program, compression)?;

    let scratch = workspace.target.join(format!("packaging-{}", std::process::id()));
    create(&scratch)?;
    create(out)?;
    let packed = pack(&release, &program, &scratch, out);
    let removed = files::remove(&scratch);
    packed.and_then(|names| removed.map(|()| names))
}

fn pack(
    release: &Release,
    program: &Path,
    scratch: &Path,
    out: &Path,
) -> Result<Vec<String>, String> {
    let glibc = system_packages::needed_glibc(release, program)?;
    let components = licenses::linked(release.workspace)?;
    let contents = archive::collect(release, program, &components, scratch)?;
    let installed = archive::install(&contents, scratch)?;

    let mut names = vec![
        archive::archive(release, &contents, out)?,
        system_packages::rpm(release, &installed, scratch, out)?,
        system_packages::deb(release, &installed, &glibc, out)?,
        image::image(release, &contents, scratch, out)?,
        sbom::write(release, scratch, out)?,
    ];

    let checksums = run(Command::new("sha256sum").current_dir(out).args(&names))?;
    let name = checksums_file(release.architecture);
    write(&out.join(&name), &format!("{checksums}\n"))?;
    names.push(name);
    Ok(names)
}
