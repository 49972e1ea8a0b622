//! Runs a test again in namespaces of its own, where it has a small disk or an empty network.

use std::path::{Path, PathBuf};
use std::process::Command;

/// The environment variable with a temporary directory, which is set when the test runs the second time.
const DIR_VARIABLE: &str = "RAFT_KV_TEST_NAMESPACE_DIR";

/// Runs `test` with a disk of `mib` MiB. `name` is the full name of the calling test.
#[track_caller]
pub fn with_small_disk(name: &str, mib: usize, test: impl FnOnce(&Path)) {
    let mount = format!("mount -t tmpfs -o size={mib}m,mode=0700 none \"${DIR_VARIABLE}\"");
    run_in_namespace(name, "--mount", &mount, test);
}

/// Runs `test` in a network that has only the loopback interface, which is down. `name` is the full
/// name of the calling test.
#[track_caller]
pub fn with_own_network(name: &str, test: impl FnOnce()) {
    run_in_namespace(name, "--net", "true", |_| test());
}

/// Starts the test `name` again in a new `namespace`, after the shell command `setup`. That second
/// process calls `test`.
#[track_caller]
fn run_in_namespace(name: &str, namespace: &str, setup: &str, test: impl FnOnce(&Path)) {
    if let Some(dir) = std::env::var_os(DIR_VARIABLE) {
        return test(&PathBuf::from(dir));
    }

    let dir = tempfile::tempdir().unwrap();
    let script = format!("{setup} && exec \"$@\"");
    let mut command = Command::new("unshare");
    command.args(["--user", "--map-root-user", namespace, "sh", "-c", &script, "sh"]);
    command.arg(std::env::current_exe().unwrap());
    command
        .args(["--exact", name, "--include-ignored", "--nocapture"])
        .env(DIR_VARIABLE, dir.path());

    // Each wait inside the test has its own time limit. The whole test can take longer than that
    // limit while other tests share the machine.
    let output = command.output().expect("unshare can be started");
    assert!(
        output.status.success() && String::from_utf8_lossy(&output.stdout).contains("1 passed"),
        "this needs `unshare --user --map-root-user {namespace}` from util-linux, and a test called \
         {name}: {output:?}"
    );
}
