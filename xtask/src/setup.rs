//! The system packages that commands and steps need.
//!
//! Each command lists and installs only the packages that it uses. If it cannot install them, its
//! error shows the command to run manually.

use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::Instant;
use std::{env, fs};

use test_kit::is_installed;

use crate::workspace::run;

/// Something that a command needs on this machine.
pub struct Need {
    what: &'static str,
    why: &'static str,
    found: fn() -> bool,
    /// The Debian packages that provide it, in which `{llvm}` stands for the version of LLVM. If
    /// the list is empty, it cannot be installed automatically.
    packages: &'static [&'static str],
}

/// The tools that every build with RocksDB needs.
pub const BUILD: &[&Need] = &[&COMPILER, &LIBCLANG];
/// The prerequisites of the jepsen suites.
pub const SUITES: &[&Need] = &[&ROOT, &GO, &DISK_TOOLS, &NETWORK_TOOLS, &STRACE];
/// The prerequisites of the guides in the documentation.
pub const GUIDES: &[&Need] = &[&ROOT, &GO, &NETWORK_TOOLS, &CURL];

pub const COMPILER: Need = Need {
    what: "a C and C++ compiler with make",
    why: "RocksDB and aws-lc are compiled here",
    found: || ["gcc", "g++", "make"].iter().all(is_installed),
    packages: &["build-essential"],
};
const LIBCLANG: Need = Need {
    what: "libclang with its headers",
    why: "RocksDB's bindings are generated with it",
    found: has_libclang,
    packages: &["libclang1-{llvm}", "libclang-common-{llvm}-dev"],
};
pub const PROTOC: Need = Need {
    what: "protoc with its include files",
    why: "the crate etcd-client, which tests the server, generates code with it",
    found: || is_installed("protoc") && has_protobuf_includes(),
    packages: &["protobuf-compiler", "libprotobuf-dev"],
};
pub const GO: Need = Need {
    what: "Go",
    why: "etcd and other programs that raft-kv is tested with are built with it",
    found: || is_installed("go"),
    packages: &["golang-go"],
};
pub const OPENSSL: Need = Need {
    what: "openssl",
    why: "it runs the examples for an external CA",
    found: || is_installed("openssl"),
    packages: &["openssl"],
};
pub const CURL: Need = Need {
    what: "curl",
    why: "the guides and scripts use it",
    found: || is_installed("curl"),
    packages: &["curl"],
};
pub const DISK_TOOLS: Need = Need {
    what: "mkfs.ext4, mount and perl",
    why: "members are tested with power failures",
    found: || ["/usr/sbin/mkfs.ext4", "mount", "perl"].iter().all(is_installed),
    packages: &["e2fsprogs", "mount", "perl-base"],
};
pub const NETWORK_TOOLS: Need = Need {
    what: "iproute2",
    why: "members are tested in networks of their own",
    found: || is_installed("ip"),
    packages: &["iproute2"],
};
pub const STRACE: Need = Need {
    what: "strace",
    why: "members are tested with failing and slow syncs",
    found: || is_installed("strace"),
    packages: &["strace"],
};
pub const PYTHON: Need = Need {
    what: "Python with venv",
    why: "scenarios with other clients are written in it",
    found: has_venv,
    packages: &["python3", "python3-venv"],
};
pub const NODE: Need = Need {
    what: "Node with npm",
    why: "its etcd client is tested against the server, and it runs the linter for protobuf",
    found: || is_installed("node") && is_installed("npm"),
    packages: &["nodejs", "npm"],
};
pub const POSTGRES: Need = Need {
    what: "PostgreSQL",
    why: "Patroni runs it during a migration from etcd",
    found: || is_installed("pg_ctlcluster"),
    packages: &["postgresql"],
};
pub const JSONNET: Need = Need {
    what: "jsonnet",
    why: "etcd's alerts and dashboards are written in it",
    found: || is_installed("jsonnet"),
    packages: &["jsonnet"],
};
pub const BROWSER: Need = Need {
    what: "Chromium",
    why: "the console is tested in it",
    found: || is_installed("chromium"),
    packages: &["chromium"],
};
pub const PACKAGERS: Need = Need {
    what: "dpkg-deb and rpmbuild",
    why: "they create the packages of a release",
    found: || is_installed("dpkg-deb") && is_installed("rpmbuild"),
    packages: &["dpkg", "rpm"],
};
pub const CROSS_TOOLS: Need = Need {
    what: "a cross compiler and QEMU",
    why: "they build and run raft-kv for the other architecture",
    found: || OTHER_ARCHITECTURE_TOOLS.iter().all(is_installed),
    packages: &[CROSS_COMPILER_PACKAGE, "qemu-user"],
};
pub const CONTAINERD: Need = Need {
    what: "containerd and runc",
    why: "they run the container image",
    found: || is_installed("containerd") && is_installed("runc"),
    packages: &["containerd", "runc"],
};
pub const VALGRIND: Need = Need {
    what: "valgrind",
    why: "it counts the instructions of the hot paths",
    found: || is_installed("valgrind"),
    packages: &["valgrind"],
};
pub const MINIO: Need = Need {
    what: "`minio`, or `micromamba` to install it",
    why: "backups are written to it",
    found: || is_installed("minio") || is_installed("micromamba"),
    packages: &[],
};
pub const MICROMAMBA: Need = Need {
    what: "`micromamba`",
    why: "it installs Kubernetes, Vault and PostgreSQL",
    found: || is_installed("micromamba"),
    packages: &[],
};
pub const ROOT: Need = Need {
    what: "root permissions",
    why: "disks are mounted and networks are created",
    found: is_root,
    packages: &[],
};

const IS_ARM64: bool = cfg!(target_arch = "aarch64");
const CROSS_COMPILER_PACKAGE: &str =
    if IS_ARM64 { "g++-x86-64-linux-gnu" } else { "g++-aarch64-linux-gnu" };
const OTHER_ARCHITECTURE_TOOLS: [&str; 2] = if IS_ARM64 {
    ["x86_64-linux-gnu-g++", "qemu-x86_64"]
} else {
    ["aarch64-linux-gnu-g++", "qemu-aarch64"]
};

const LIBRARY_DIRS: &[&str] = &[
    "/usr/lib/llvm-*/lib",
    "/usr/lib/x86_64-linux-gnu",
    "/usr/lib/aarch64-linux-gnu",
    "/usr/lib64",
    "/usr/lib",
];
const HEADER_DIRS: &[&str] = &["/usr/lib/llvm-*/lib/clang/*/include", "/usr/lib/clang/*/include"];
/// Supported versions of LLVM for generating the bindings, oldest first.
const LLVM: std::ops::RangeInclusive<u32> = 14..=21;

/// Describes the first of `needs` that is missing and cannot be installed, if there is one.
pub fn unavailable(needs: &[&Need]) -> Option<String> {
    let need = needs.iter().find(|need| need.packages.is_empty() && !(need.found)())?;
    Some(format!("{} ({})", need.what, need.why))
}

/// Installs whichever of `needs` are missing.
pub fn install(needs: &[&Need]) -> Result<(), String> {
    if let Some(what) = unavailable(needs) {
        return Err(format!("this command needs {what}"));
    }

    let mut missing = needs.to_vec();
    missing.sort_by_key(|need| need.what);
    missing.dedup_by_key(|need| need.what);
    missing.retain(|need| !(need.found)());
    if missing.is_empty() {
        return Ok(());
    }

    for need in &missing {
        eprintln!("setup: this command needs {} ({})", need.what, need.why);
    }

    if !is_installed("apt-get") {
        let names = missing.iter().map(|need| need.what).collect::<Vec<_>>().join(", ");
        return Err(format!(
            "apt-get is not available. Install these with your package manager and run the command \
             again: {names}"
        ));
    }

    let Some(prefix) = privilege() else {
        return Err(format!(
            "installing packages requires root. Run the following, and then the command again:\n\n    {}\n",
            by_hand(&packages(&missing, llvm_version()))
        ));
    };

    apt(&prefix, &["update", "-q"])?;
    let packages = packages(&missing, llvm_version());
    let mut arguments = vec!["install", "-y", "-q", "--no-install-recommends"];
    arguments.extend(packages.iter().map(String::as_str));
    apt(&prefix, &arguments)?;

    match needs.iter().find(|need| !(need.found)()) {
        None => Ok(()),
        Some(need) => Err(format!(
            "{} is still missing after {}. Install it manually and run the command again",
            need.what,
            by_hand(&packages)
        )),
    }
}

/// Installs Rust's standard library for `target`, unless the toolchain already has it.
pub fn install_rust_target(target: &str) -> Result<(), String> {
    let dir = run(Command::new("rustc").args(["--print", "target-libdir", "--target", target]))?;
    if Path::new(&dir).exists() {
        return Ok(());
    }

    let added = run(Command::new("rustup").args(["target", "add", target]));
    added.map(drop).map_err(|why| format!("install Rust's standard library for {target}; {why}"))
}

/// The command prefix for root permissions: empty for root, `sudo` if it works without a password,
/// `None` otherwise.
fn privilege() -> Option<Vec<&'static str>> {
    if is_root() {
        return Some(vec![]);
    }
    let sudo = Command::new("sudo")
        .args(["-n", "true"])
        .stdin(Stdio::null())
        .stderr(Stdio::null())
        .status();
    sudo.is_ok_and(|status| status.success()).then(|| vec!["sudo", "-n"])
}

/// Whether this process has the permissions of root.
fn is_root() -> bool {
    effective_user(&fs::read_to_string("/proc/self/status").unwrap_or_default()) == Some(0)
}

fn effective_user(status: &str) -> Option<u32> {
    let line = status.lines().find_map(|line| line.strip_prefix("Uid:"))?;
    line.split_whitespace().nth(1)?.parse().ok()
}

fn apt(prefix: &[&str], arguments: &[&str]) -> Result<(), String> {
    let line: Vec<&str> = prefix
        .iter()
        .copied()
        .chain(["env", "DEBIAN_FRONTEND=noninteractive", "apt-get"])
        .collect();
    let shown_command = format!("apt-get {}", arguments.join(" "));

    let started = Instant::now();
    eprintln!("setup: {shown_command}");
    let output = Command::new(line[0])
        .args(&line[1..])
        .args(arguments)
        .stdin(Stdio::null())
        .output()
        .map_err(|error| format!("{shown_command}: {error}"))?;
    if !output.status.success() {
        eprintln!(
            "{}{}",
            String::from_utf8_lossy(&output.stdout),
            String::from_utf8_lossy(&output.stderr)
        );
        return Err(format!("{shown_command} failed; its output is above"));
    }

    eprintln!("setup: done in {:.0} s", started.elapsed().as_secs_f64());
    Ok(())
}

fn packages(missing: &[&Need], llvm: u32) -> Vec<String> {
    let names = missing.iter().flat_map(|need| need.packages);
    names.map(|name| name.replace("{llvm}", &llvm.to_string())).collect()
}

fn by_hand(packages: &[String]) -> String {
    format!("sudo apt-get update && sudo apt-get install -y {}", packages.join(" "))
}

/// Returns the oldest LLVM version in this system's package lists, or Debian 12's version if the
/// lists contain none.
fn llvm_version() -> u32 {
    let offered = |version: &u32| {
        let name = format!("libclang-common-{version}-dev");
        let response = Command::new("apt-cache").args(["policy", &name]).output();
        response.is_ok_and(|output| {
            let text = String::from_utf8_lossy(&output.stdout).into_owned();
            text.contains("Candidate:") && !text.contains("Candidate: (none)")
        })
    };

    LLVM.into_iter().find(offered).unwrap_or(*LLVM.start())
}

fn has_venv() -> bool {
    let asked = Command::new("python3").args(["-c", "import venv, ensurepip"]).output();
    asked.is_ok_and(|output| output.status.success())
}

/// Returns whether one of `dirs` contains a library whose name begins with `start` and contains
/// `part`. `libclang-cpp` is a different library, so it does not count.
fn has_library(dirs: &[&str], start: &str, part: &str) -> bool {
    dirs.iter().flat_map(|pattern| expand(Path::new("/"), pattern)).any(|dir| {
        names_in(&dir).iter().any(|name| {
            name.strip_prefix(start).is_some_and(|rest| {
                rest.contains(part) && rest.starts_with(['.', '-']) && !rest.contains("cpp")
            })
        })
    })
}

/// Looks where protoc does: next to its own directory, and in `PROTOC_INCLUDE`.
fn has_protobuf_includes() -> bool {
    let path = env::var_os("PATH").unwrap_or_default();
    let beside = env::split_paths(&path).filter_map(|dir| Some(dir.parent()?.join("include")));
    let include_dir = env::var_os("PROTOC_INCLUDE").map(PathBuf::from);
    beside.chain(include_dir).any(|dir| dir.join("google/protobuf/descriptor.proto").is_file())
}

fn has_libclang() -> bool {
    let mut headers = HEADER_DIRS.iter().flat_map(|pattern| expand(Path::new("/"), pattern));
    (env::var_os("LIBCLANG_PATH").is_some() || has_library(LIBRARY_DIRS, "libclang", ".so"))
        && (env::var_os("BINDGEN_EXTRA_CLANG_ARGS").is_some()
            || headers.any(|dir| dir.join("stdbool.h").is_file()))
}

/// The directories that match `pattern`, in which each part may end with `*`.
fn expand(top: &Path, pattern: &str) -> Vec<PathBuf> {
    let mut dirs = vec![top.to_owned()];
    for part in pattern.split('/').filter(|part| !part.is_empty()) {
        dirs = dirs
            .into_iter()
            .flat_map(|dir| match part.strip_suffix('*') {
                None => vec![dir.join(part)],
                Some(start) => {
                    let mut entries = names_in(&dir);
                    entries.retain(|name| name.starts_with(start));
                    entries.into_iter().map(|name| dir.join(name)).collect()
                }
            })
            .filter(|dir| dir.is_dir())
            .collect();
    }
    dirs
}

/// The names of the files and directories in a directory, sorted.
pub fn names_in(dir: &Path) -> Vec<String> {
    let Ok(entries) = fs::read_dir(dir) else { return vec![] };
    let mut names: Vec<String> =
        entries.flatten().map(|entry| entry.file_name().to_string_lossy().into_owned()).collect();
    names.sort();
    names
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_manual_command_lists_every_package_once() {
        assert_eq!(
            by_hand(&packages(BUILD, 14)),
            "sudo apt-get update && sudo apt-get install -y build-essential libclang1-14 \
             libclang-common-14-dev"
        );
    }

    #[test]
    fn patterns_name_directories() {
        let top = tempfile::tempdir().unwrap();
        for dir in
            ["usr/lib/llvm-14/lib/clang/14.0.6/include", "usr/lib/llvm-19/lib", "usr/lib/other"]
        {
            fs::create_dir_all(top.path().join(dir)).unwrap();
        }
        assert_eq!(expand(top.path(), "/usr/lib/llvm-*/lib").len(), 2);
        assert_eq!(expand(top.path(), "/usr/lib/llvm-*/lib/clang/*/include").len(), 1);
        assert!(expand(top.path(), "/usr/lib64").is_empty());
    }

    #[test]
    fn root_is_the_effective_user_zero() {
        assert_eq!(effective_user("Name:\tx\nUid:\t1000\t0\t0\t0\n"), Some(0));
        assert_eq!(effective_user("Uid:\t1000\t1000\t1000\t1000\n"), Some(1000));
        assert_eq!(effective_user(""), None);
    }
}
