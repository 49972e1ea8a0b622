//! Checks the system packages that a build needs. Missing ones are installed if possible; otherwise
//! the error contains the exact command.

use std::env;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::Instant;

use crate::rocksdb::{self, Optimize};
use crate::workspace::Workspace;

/// A system dependency of the build.
struct Need {
    what: &'static str,
    why: &'static str,
    found: fn() -> bool,
    /// The Debian packages; `{llvm}` is replaced with the version of LLVM.
    packages: &'static [&'static str],
}

const NEEDS: &[Need] = &[
    Need {
        what: "a C and C++ compiler with make",
        why: "RocksDB, aws-lc and jemalloc are compiled here",
        found: || ["gcc", "g++", "make"].iter().all(|name| on_path(name)),
        packages: &["build-essential"],
    },
    Need {
        what: "libclang",
        why: "RocksDB's bindings are generated from its headers",
        found: || env::var_os("LIBCLANG_PATH").is_some() || found_below(LIBRARY_DIRS, "libclang", ".so"),
        packages: &["libclang1-{llvm}"],
    },
    Need {
        what: "clang's own headers",
        why: "libclang cannot read C without them",
        found: || env::var_os("BINDGEN_EXTRA_CLANG_ARGS").is_some() || clang_headers(),
        packages: &["libclang-common-{llvm}-dev"],
    },
    Need {
        what: "ccache",
        why: "C and C++ code is then compiled only once",
        found: || on_path("ccache"),
        packages: &["ccache"],
    },
    Need {
        what: "protoc and its include files",
        why: "the crate etcd-client, which tests the server, generates code with them",
        found: || on_path("protoc") && protobuf_files(),
        packages: &["protobuf-compiler", "libprotobuf-dev"],
    },
    Need {
        what: "Prometheus",
        why: "alerts and dashboards are tested with it",
        found: || on_path("prometheus") && on_path("promtool"),
        packages: &[PROMETHEUS],
    },
    Need {
        what: "jsonnet",
        why: "etcd's alerts and dashboards are written in it",
        found: || on_path("jsonnet"),
        packages: &["jsonnet"],
    },
    Need {
        what: "mkfs.ext4, mount and perl",
        why: "members are tested with power failures",
        found: || {
            ["mount", "perl"].iter().all(|name| on_path(name)) && Path::new("/usr/sbin/mkfs.ext4").exists()
        },
        packages: &["e2fsprogs", "mount", "perl-base", "util-linux", "iproute2"],
    },
    Need {
        what: "strace and libfaketime",
        why: "members are tested with failing syncs and wrong clocks",
        found: || on_path("strace") && found_below(FAKETIME_DIRS, "libfaketimeMT", ".so"),
        packages: &["strace", "faketime"],
    },
    Need {
        what: "valgrind",
        why: "it counts the instructions of the hot paths",
        found: || on_path("valgrind"),
        packages: &["valgrind"],
    },
    Need {
        what: "openssl",
        why: "it runs the examples for an external CA",
        found: || on_path("openssl"),
        packages: &["openssl"],
    },
    Need {
        what: "Python with venv",
        why: "its etcd clients and Patroni are tested against the server",
        found: || on_path("python3") && venv(),
        packages: &["python3", "python3-venv"],
    },
    Need {
        what: "Node with npm",
        why: "its etcd client is tested against the server",
        found: || on_path("node") && on_path("npm"),
        packages: &["nodejs", "npm"],
    },
    Need {
        what: "Go",
        why: "etcd, its clients and Kubernetes are built with it and tested against the server",
        found: || on_path("go"),
        packages: &["golang-go"],
    },
    Need {
        what: "dpkg-deb and rpmbuild",
        why: "they create the packages of a release",
        found: || on_path("dpkg-deb") && on_path("rpmbuild"),
        packages: &["dpkg", "rpm"],
    },
];

/// Installed only for its test, because it is large.
const BROWSER: Need = Need {
    what: "Chromium",
    why: "the console is tested in it",
    found: || on_path("chromium"),
    packages: &["chromium"],
};

const PROMETHEUS: &str = "prometheus";
const LIBRARY_DIRS: &[&str] = &[
    "/usr/lib/llvm-*/lib",
    "/usr/lib/x86_64-linux-gnu",
    "/usr/lib/aarch64-linux-gnu",
    "/usr/lib64",
    "/usr/lib",
];
const FAKETIME_DIRS: &[&str] = &["/usr/lib/*/faketime", "/usr/lib64/faketime"];
const HEADER_DIRS: &[&str] = &["/usr/lib/llvm-*/lib/clang/*/include", "/usr/lib/clang/*/include"];
/// Supported versions of LLVM for generating the bindings, oldest first.
const LLVM: std::ops::RangeInclusive<u32> = 14..=21;

/// Prepares the machine for building the project: system packages, then RocksDB.
pub fn ensure(workspace: &Workspace) -> Result<(), String> {
    ensure_packages(NEEDS)?;
    rocksdb::ensure(workspace, Optimize::Little)
}

/// Installs the browser in which the console is tested.
pub fn ensure_browser() -> Result<(), String> {
    ensure_packages(&[BROWSER])
}

fn ensure_packages(needs: &[Need]) -> Result<(), String> {
    let missing: Vec<&Need> = needs.iter().filter(|need| !(need.found)()).collect();
    if missing.is_empty() {
        return Ok(());
    }
    for need in &missing {
        eprintln!("setup: {} is missing ({})", need.what, need.why);
    }
    if !on_path("apt-get") {
        let names = missing.iter().map(|need| need.what).collect::<Vec<_>>().join(", ");
        return Err(format!(
            "apt-get is not available. Install these with your package manager and run the command again: {names}"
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
    eprintln!("setup: installing {}", packages.join(" "));
    let mut arguments = vec!["install", "-y", "-q", "--no-install-recommends"];
    arguments.extend(packages.iter().map(String::as_str));
    apt(&prefix, &arguments)?;
    if packages.iter().any(|name| name == PROMETHEUS) {
        disable_prometheus(&prefix)?;
    }
    match needs.iter().find(|need| !(need.found)()) {
        None => Ok(()),
        Some(need) => Err(format!(
            "{} is still missing after {}. Install it manually and run the command again",
            need.what,
            by_hand(&packages)
        )),
    }
}

/// The command prefix for root permissions: empty for root, `sudo` if it works without a password,
/// `None` otherwise.
fn privilege() -> Option<Vec<&'static str>> {
    if is_root() {
        return Some(vec![]);
    }
    let sudo = Command::new("sudo").args(["-n", "true"]).stdin(Stdio::null()).stderr(Stdio::null()).status();
    sudo.is_ok_and(|status| status.success()).then(|| vec!["sudo", "-n"])
}

/// Whether this process has the permissions of root.
pub fn is_root() -> bool {
    effective_user(&fs::read_to_string("/proc/self/status").unwrap_or_default()) == Some(0)
}

fn effective_user(status: &str) -> Option<u32> {
    let line = status.lines().find_map(|line| line.strip_prefix("Uid:"))?;
    line.split_whitespace().nth(1)?.parse().ok()
}

fn apt(prefix: &[&str], arguments: &[&str]) -> Result<(), String> {
    let line: Vec<&str> =
        prefix.iter().copied().chain(["env", "DEBIAN_FRONTEND=noninteractive", "apt-get"]).collect();
    let shown = format!("apt-get {}", arguments.join(" "));
    let started = Instant::now();
    eprintln!("setup: {shown}");
    let output = Command::new(line[0])
        .args(&line[1..])
        .args(arguments)
        .stdin(Stdio::null())
        .output()
        .map_err(|error| format!("{shown}: {error}"))?;
    if !output.status.success() {
        eprintln!("{}{}", String::from_utf8_lossy(&output.stdout), String::from_utf8_lossy(&output.stderr));
        return Err(format!("{shown} failed; its output is above"));
    }
    eprintln!("setup: done in {:.0} s", started.elapsed().as_secs_f64());
    Ok(())
}

/// Debian also starts Prometheus as a service, which the tests do not use. Without an init system, the
/// commands fail and there is nothing to stop.
fn disable_prometheus(prefix: &[&str]) -> Result<(), String> {
    let script = "update-rc.d prometheus disable; service prometheus stop";
    let line = [prefix, &["sh", "-c", script]].concat();
    let ended = Command::new(line[0]).args(&line[1..]).stdin(Stdio::null()).output();
    ended.map(drop).map_err(|error| format!("{script}: {error}"))
}

fn packages(missing: &[&Need], llvm: u32) -> Vec<String> {
    let names = missing.iter().flat_map(|need| need.packages);
    names.map(|name| name.replace("{llvm}", &llvm.to_string())).collect()
}

fn by_hand(packages: &[String]) -> String {
    format!("sudo apt-get update && sudo apt-get install -y {}", packages.join(" "))
}

/// The oldest LLVM in this system's package lists, or that of Debian 12 if they contain none.
fn llvm_version() -> u32 {
    let offered = |version: &u32| {
        let name = format!("libclang-common-{version}-dev");
        let answer = Command::new("apt-cache").args(["policy", &name]).output();
        answer.is_ok_and(|output| {
            let text = String::from_utf8_lossy(&output.stdout).into_owned();
            text.contains("Candidate:") && !text.contains("Candidate: (none)")
        })
    };
    LLVM.into_iter().find(offered).unwrap_or(*LLVM.start())
}

pub fn on_path(name: &str) -> bool {
    env::var_os("PATH").is_some_and(|path| env::split_paths(&path).any(|dir| dir.join(name).is_file()))
}

fn venv() -> bool {
    let asked = Command::new("python3").args(["-c", "import venv, ensurepip"]).output();
    asked.is_ok_and(|output| output.status.success())
}

fn found_below(dirs: &[&str], start: &str, part: &str) -> bool {
    dirs.iter().flat_map(|pattern| expand(Path::new("/"), pattern)).any(|dir| {
        names_in(&dir).iter().any(|name| {
            name.strip_prefix(start).is_some_and(|rest| {
                rest.contains(part) && rest.starts_with(['.', '-']) && !rest.contains("cpp")
            })
        })
    })
}

/// protoc searches next to its own directory; builds also use the directory in PROTOC_INCLUDE.
fn protobuf_files() -> bool {
    let path = env::var_os("PATH").unwrap_or_default();
    let beside = env::split_paths(&path).filter_map(|dir| Some(dir.parent()?.join("include")));
    let given = env::var_os("PROTOC_INCLUDE").map(PathBuf::from);
    beside.chain(given).any(|dir| dir.join("google/protobuf/descriptor.proto").is_file())
}

fn clang_headers() -> bool {
    HEADER_DIRS
        .iter()
        .flat_map(|pattern| expand(Path::new("/"), pattern))
        .any(|dir| dir.join("stdbool.h").is_file())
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
                    let mut found = names_in(&dir);
                    found.retain(|name| name.starts_with(start));
                    found.into_iter().map(|name| dir.join(name)).collect()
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
        let all: Vec<&Need> = NEEDS.iter().collect();
        assert_eq!(
            by_hand(&packages(&all, 14)),
            "sudo apt-get update && sudo apt-get install -y \
             build-essential libclang1-14 libclang-common-14-dev ccache protobuf-compiler libprotobuf-dev \
             prometheus jsonnet \
             e2fsprogs mount perl-base util-linux iproute2 strace faketime valgrind openssl \
             python3 python3-venv nodejs npm golang-go dpkg rpm"
        );
    }

    #[test]
    fn patterns_name_directories() {
        let top = tempfile::tempdir().unwrap();
        for dir in ["usr/lib/llvm-14/lib/clang/14.0.6/include", "usr/lib/llvm-19/lib", "usr/lib/other"] {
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
