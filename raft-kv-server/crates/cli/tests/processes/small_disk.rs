//! Runs a test again on a small disk of its own: a tmpfs in separate user and mount namespaces.

use std::path::{Path, PathBuf};
use std::process::Command;

use crate::process::run;

/// The environment variable with the path of the disk, set when the test runs the second time.
const DISK_VARIABLE: &str = "RAFT_KV_TEST_SMALL_DISK";

/// Runs `test` with a disk of `mib` MiB. `name` is the full name of the calling test, which is
/// started again in the new namespaces.
#[track_caller]
pub fn with_small_disk(name: &str, mib: usize, test: impl FnOnce(&Path)) {
    if let Some(disk) = std::env::var_os(DISK_VARIABLE) {
        return test(&PathBuf::from(disk));
    }
    let folder = tempfile::tempdir().unwrap();
    let script =
        format!("mount -t tmpfs -o size={mib}m,mode=0700 none \"${DISK_VARIABLE}\" && exec \"$@\"");
    let mut command = Command::new("unshare");
    command.args(["--user", "--map-root-user", "--mount", "sh", "-c", &script, "sh"]);
    command.arg(std::env::current_exe().unwrap()).args([
        "--exact",
        name,
        "--include-ignored",
        "--nocapture",
    ]);
    command.env(DISK_VARIABLE, folder.path());
    let ended = run(command, &[]);
    assert!(
        ended.code == Some(0) && ended.stdout.contains("1 passed"),
        "this needs name spaces for users and mounts with a tmpfs (`unshare --user --map-root-user \
         --mount`, of util-linux), and a test called {name}: {ended:?}"
    );
}
