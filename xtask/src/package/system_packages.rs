//! The `.deb` and the `.rpm`, made by the tools of Debian and Red Hat. Both install the same files
//! and run the same scripts.

use std::path::Path;
use std::process::Command;

use super::release::{Release, copy, publish};
use crate::files::{self, create, write};
use crate::workspace::run;

/// The minor version of the oldest glibc that `install.md` promises to support.
const PROMISED_GLIBC: u32 = 34;
/// Libraries that every distribution has, because they are parts of glibc.
const GLIBC: [&str; 4] = ["libc.so.", "libm.so.", "ld-linux-x86-64.so.", "ld-linux-aarch64.so."];

/// Packs the installed files and Debian's control files as a `.deb`, and returns its name.
pub fn deb(release: &Release, installed: &Path, glibc: &str, out: &Path) -> Result<String, String> {
    let sources = release.workspace.root.join("raft-kv-server/deploy/packaging");
    let template = files::read(&sources.join("control"))?;

    let version = package_version(release);
    let sizes = run(Command::new("find").arg(installed).args(["-type", "f", "-printf", "%s\n"]))?;
    let size: u64 = sizes.lines().filter_map(|size| size.parse::<u64>().ok()).sum();
    let control =
        template.replace("{version}", &version).replace("{arch}", release.architecture.name());
    let control = control.replace("{kilobytes}", &size.div_ceil(1024).to_string());

    let dir = installed.join("DEBIAN");
    create(&dir)?;
    write(&dir.join("control"), &control.replace("{glibc}", glibc))?;
    for script in ["postinst", "prerm", "postrm"] {
        copy(&sources.join(script), &dir)?;
    }
    publish(&dir)?;

    let name = format!("raft-kv_{version}_{}.deb", release.architecture.name());
    let mut dpkg = Command::new("dpkg-deb");
    dpkg.env("SOURCE_DATE_EPOCH", &release.time).args(["--root-owner-group", "-Zxz"]);
    run(dpkg
        .arg(format!("-z{}", release.level))
        .arg("--build")
        .arg(installed)
        .arg(out.join(&name)))?;
    Ok(name)
}

/// Packs the installed files as an `.rpm`. Returns its name.
pub fn rpm(
    release: &Release,
    installed: &Path,
    scratch: &Path,
    out: &Path,
) -> Result<String, String> {
    let sources = release.workspace.root.join("raft-kv-server/deploy/packaging");
    let version = package_version(release);
    let cpu = release.architecture.cpu();
    let name = format!("raft-kv-{version}-1.{cpu}.rpm");

    let mut rpmbuild = Command::new("rpmbuild");
    rpmbuild.env("SOURCE_DATE_EPOCH", &release.time).args(["-bb", "--quiet", "--target", cpu]);
    for (name, value) in [
        ("version", version),
        ("tree", installed.display().to_string()),
        ("scripts", sources.display().to_string()),
        ("_topdir", scratch.join("rpm").display().to_string()),
        ("_rpmdir", out.display().to_string()),
        ("_rpmfilename", name.clone()),
        ("_binary_payload", format!("w{}.zstdio", release.level)),
    ] {
        rpmbuild.arg("--define").arg(format!("{name} {value}"));
    }
    run(rpmbuild.arg(sources.join("raft-kv.spec")))?;
    Ok(name)
}

/// Returns the version in the notation of package managers, in which a prerelease such as
/// `1.0.0~rc.1` sorts before `1.0.0`.
fn package_version(release: &Release) -> String {
    release.version.replace('-', "~")
}

/// Returns the oldest version of glibc with which a program runs. Fails if that version is newer
/// than the promised version.
pub fn needed_glibc(release: &Release, program: &Path) -> Result<String, String> {
    oldest_glibc(&run(release.architecture.tool("objdump").arg("-p").arg(program))?)
}

/// Implements [`needed_glibc`] on the output of `objdump -p`.
fn oldest_glibc(headers: &str) -> Result<String, String> {
    let needed = headers.lines().filter_map(|line| line.trim().strip_prefix("NEEDED"));
    if let Some(other) =
        needed.map(str::trim).find(|name| !GLIBC.iter().any(|part| name.starts_with(part)))
    {
        return Err(format!(
            "the binary needs {other}, which other systems may not have; link it statically"
        ));
    }

    let versions = headers.split_whitespace().filter_map(|word| word.strip_prefix("GLIBC_2."));
    let newest =
        versions.filter_map(|version| version.split('.').next()?.parse::<u32>().ok()).max();
    match newest.ok_or("the binary does not use glibc")? {
        minor @ ..=PROMISED_GLIBC => Ok(format!("2.{minor}")),
        minor => Err(format!(
            "the binary needs glibc 2.{minor}, but must run with 2.{PROMISED_GLIBC}; build it on \
             Debian 12, or add the symbols that `objdump -T` lists for this version to \
             xtask/src/old_glibc.c, and have cargo link again with `touch \
             raft-kv-server/crates/cli/build.rs`"
        )),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_newest_symbol_decides_which_glibc_is_needed() {
        let headers = "Dynamic Section:\n  NEEDED               libm.so.6\n  NEEDED               libc.so.6\n\n\
                       Version References:\n  required from libc.so.6:\n    0x09691974 0x00 42 GLIBC_2.3.4\n\
                       \x20   0x069691b4 0x00 02 GLIBC_2.34\n    0x09691a75 0x00 40 GLIBC_2.9\n";
        assert_eq!(oldest_glibc(headers), Ok("2.34".to_owned()));
        assert!(
            oldest_glibc(&headers.replace("2.34", "2.35"))
                .unwrap_err()
                .contains("needs glibc 2.35")
        );
        let other = headers.replace("libm", "libstdc++");
        assert!(oldest_glibc(&other).unwrap_err().contains("libstdc++.so.6"));
    }
}
