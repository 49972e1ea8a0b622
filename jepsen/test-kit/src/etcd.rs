//! Builds etcd, `etcdctl` and `etcdutl`, against which raft-kv is compared.
//!
//! The programs are built once, from Go's module proxy into the build cache. Their release is
//! pinned in `jepsen/test-kit/etcd/go.mod`.

use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::LazyLock;

use crate::cache::cache_dir;
use crate::go::build_go;

/// A Go module that requires etcd, with the checksums of everything that is downloaded.
const MODULE: [(&str, &str); 2] =
    [("go.mod", include_str!("../etcd/go.mod")), ("go.sum", include_str!("../etcd/go.sum"))];
const SERVER: &str = "go.etcd.io/etcd/server/v3";
const CLIENT: &str = "go.etcd.io/etcd/etcdctl/v3";
const PROGRAMS: [(&str, &str); 3] =
    [("etcd", SERVER), ("etcdctl", CLIENT), ("etcdutl", "go.etcd.io/etcd/etcdutl/v3")];

/// Returns the command that starts a member of etcd. `cluster` lists all members as
/// `NAME=PEER_URL`.
///
/// # Errors
/// etcd can't be built.
pub fn etcd(
    name: &str,
    data_dir: &Path,
    client_url: &str,
    peer_url: &str,
    cluster: &str,
) -> Result<Command, String> {
    let mut command = program("etcd")?;
    command.args(["--name", name, "--data-dir"]).arg(data_dir);
    command.args(["--listen-client-urls", client_url, "--advertise-client-urls", client_url]);
    command.args(["--listen-peer-urls", peer_url, "--initial-advertise-peer-urls", peer_url]);
    command.args(["--initial-cluster", cluster]);
    Ok(command)
}

/// Returns the command `etcdctl`, without arguments.
///
/// # Errors
/// It can't be built.
pub fn etcdctl() -> Result<Command, String> {
    program("etcdctl")
}

/// Returns the command `etcdutl`, without arguments.
///
/// # Errors
/// It can't be built.
pub fn etcdutl() -> Result<Command, String> {
    program("etcdutl")
}

/// The release of etcd, such as `v3.7.4`.
pub fn etcd_release() -> &'static str {
    let required = |line: &'static str| line.trim().strip_prefix(SERVER)?.split_whitespace().next();
    MODULE[0].1.lines().find_map(required).unwrap_or_default()
}

fn program(name: &str) -> Result<Command, String> {
    static BUILT: LazyLock<Result<PathBuf, String>> = LazyLock::new(build);
    Ok(Command::new(BUILT.clone()?.join(name)))
}

/// Builds the programs that the cache does not have, and returns their directory.
fn build() -> Result<PathBuf, String> {
    let all = cache_dir()?.join("etcd");
    let built = all.join(etcd_release());
    let failed = |error: std::io::Error| format!("{}: {error}", all.display());
    fs::create_dir_all(&built).map_err(failed)?;

    // Other processes wait here until the first one has built the programs.
    let lock = File::create(all.join("lock")).map_err(failed)?;
    lock.lock().map_err(failed)?;

    for (program, package) in PROGRAMS.into_iter().filter(|(name, _)| !built.join(name).exists()) {
        let unfinished = all.join("unfinished");
        fs::create_dir_all(&unfinished).map_err(failed)?;
        for (name, content) in MODULE {
            fs::write(unfinished.join(name), content).map_err(failed)?;
        }
        build_go(&unfinished, package, &unfinished.join(program))?;
        fs::rename(unfinished.join(program), built.join(program)).map_err(failed)?;
    }
    Ok(built)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_release_is_that_of_the_module() {
        let required = format!("{SERVER} {} // indirect", etcd_release());
        assert!(MODULE[0].1.contains(&required), "{required}");
        assert!(MODULE[1].1.contains(&format!("{CLIENT} {} h1:", etcd_release())));
    }
}
