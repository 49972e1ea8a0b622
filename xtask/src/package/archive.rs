//! The archive that works on any distribution, and the layout in which packages install its files.

use std::path::{Path, PathBuf};
use std::process::Command;

use super::licenses::{Component, licenses};
use super::release::{Release, copy, publish};
use crate::files::{create, write};
use crate::workspace::run;

/// The files of the archive, and where packages install them.
const FILES: &[(&str, &str)] = &[
    ("raft-kv", "usr/bin/raft-kv"),
    ("raft-kv.service", "usr/lib/systemd/system/raft-kv.service"),
    ("raft-kv-archive.service", "usr/lib/systemd/system/raft-kv-archive.service"),
    ("raft-kv-renew@.service", "usr/lib/systemd/system/raft-kv-renew@.service"),
    ("raft-kv.toml", "usr/share/raft-kv/raft-kv.toml"),
    ("LICENSE", "usr/share/doc/raft-kv/copyright"),
    ("THIRD-PARTY-LICENSES", "usr/share/doc/raft-kv/THIRD-PARTY-LICENSES"),
    ("docs", "usr/share/doc/raft-kv/docs"),
    // Minimal systems do not install anything below /usr/share/doc.
    ("monitoring", "usr/share/raft-kv/monitoring"),
    ("completions/raft-kv.bash", "usr/share/bash-completion/completions/raft-kv"),
    ("completions/_raft-kv", "usr/share/zsh/vendor-completions/_raft-kv"),
    ("completions/raft-kv.fish", "usr/share/fish/vendor_completions.d/raft-kv.fish"),
    ("man", MAN_PAGES),
];
const MAN_PAGES: &str = "usr/share/man/man1";

/// Collects the files of the archive. Returns their directory.
pub fn collect(
    release: &Release,
    program: &Path,
    components: &[Component],
    scratch: &Path,
) -> Result<PathBuf, String> {
    let dir =
        scratch.join(format!("raft-kv-{}-linux-{}", release.version, release.architecture.name()));
    let (man, completions) = (dir.join("man"), dir.join("completions"));
    create(&man)?;
    create(&completions)?;

    let binary = dir.join("raft-kv");
    run(release.architecture.tool("strip").arg("-o").arg(&binary).arg(program))?;

    run(release.architecture.command(&binary).args(["man", "--out"]).arg(&man))?;
    for (shell, name) in [("bash", "raft-kv.bash"), ("zsh", "_raft-kv"), ("fish", "raft-kv.fish")] {
        let script = run(release.architecture.command(&binary).args(["completion", shell]))?;
        write(&completions.join(name), &format!("{script}\n"))?;
    }

    for source in [
        "LICENSE",
        "docs",
        "raft-kv-server/deploy/monitoring",
        "raft-kv-server/deploy/packaging/raft-kv.service",
        "raft-kv-server/deploy/packaging/raft-kv-archive.service",
        "raft-kv-server/deploy/packaging/raft-kv-renew@.service",
        "raft-kv-server/deploy/packaging/raft-kv.toml",
    ] {
        copy(&release.workspace.root.join(source), &dir)?;
    }
    write(&dir.join("THIRD-PARTY-LICENSES"), &licenses(components))?;

    publish(&dir)?;
    Ok(dir)
}

/// Copies the files into the layout that packages install. Returns the directory that represents
/// `/`.
pub fn install(contents: &Path, scratch: &Path) -> Result<PathBuf, String> {
    let installed = scratch.join("installed");
    for (name, path) in FILES {
        copy(&contents.join(name), &installed.join(path))?;
    }

    run(Command::new("gzip")
        .args(["-9", "--no-name", "--recursive"])
        .arg(installed.join(MAN_PAGES)))?;
    publish(&installed)?;
    Ok(installed)
}

/// Packs the files. Returns the name of the archive.
pub fn archive(release: &Release, contents: &Path, out: &Path) -> Result<String, String> {
    let dir = contents.file_name().unwrap_or_default().to_string_lossy();
    let name = format!("{dir}.tar.gz");
    let scratch = contents.parent().unwrap_or(contents);

    let mut tar = release.tar("--create", &out.join(&name), scratch);
    tar.arg(format!("--use-compress-program=gzip --no-name -{}", release.level));
    run(tar.args(["--owner=0", "--group=0"]).arg(&*dir))?;
    Ok(name)
}
