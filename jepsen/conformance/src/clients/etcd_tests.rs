//! etcd's own tests of its server and `etcdctl` (its Go package "common"), against `raft-kv` under
//! the name `etcd`. They use fixed ports, so each runs in a network namespace of its own.

use std::os::unix::fs::symlink;
use std::path::Path;
use std::process::Command;
use std::sync::Mutex;
use std::time::Duration;

use test_kit::{Process, run_go};

use super::{ClientTestConfig, scripts_dir};

const MODULE: &str = "go.etcd.io/etcd/tests/v3";
/// The tests mostly wait.
const AT_ONCE: usize = 3;
const TEST_TIMEOUT: Duration = Duration::from_secs(15 * 60);

/// The tests that can't pass, and what their output must contain.
/// `etcd-differences.md` gives the reasons.
const EXCEPTIONS: &[(&str, &str)] = &[
    ("TestAuthAlarm", "expect to find alarm"),
    ("TestAuthJWTExpire", NO_JWT),
    ("TestAuthJWTOnly", NO_JWT),
    ("TestAuthLeaseGrantLeases", NO_JWT),
    ("TestAuthLeaseTimeToLive", NO_JWT),
    ("TestAuthRevisionConsistency", NO_JWT),
    ("TestAuthTestCacheReload", NO_JWT),
    ("TestAuthTxn", NO_JWT),
    ("TestAuthority", "decoded hpack field"),
    ("TestMemberAdd", "An error is expected but got nil"),
    ("TestMemberRemove", "An error is expected but got nil"),
    ("TestVerifyHashKVAfterCompactAndDefrag", "Not equal"),
];
/// It overwrites one key until the quota is reached, which never happens here. So it could only
/// time out.
const SKIPPED: &str = "TestAlarm\n";
const NO_JWT: &str = "tokens are not JWTs";

/// Runs all tests, and returns how many have passed.
///
/// # Errors
/// They can't be built, one has failed that is no exception, or an exception has passed.
pub fn run(setting: &ClientTestConfig) -> Result<usize, String> {
    let Some(binary) = &setting.binary else { return Ok(0) };
    let temp_dir = tempfile::tempdir().map_err(|error| error.to_string())?;
    let temp_dir = temp_dir.path();
    prepare(binary, temp_dir)?;
    let names = test_kit::run(suite(temp_dir).arg("-test.list=^Test"), &[])?
        .success()?
        .replace(SKIPPED, "");

    let waiting = Mutex::new(names.lines());
    let next = || waiting.lock().expect("no thread panics").next();
    let work = || {
        std::iter::from_fn(next).filter_map(|name| check(temp_dir, name).err()).collect::<Vec<_>>()
    };
    let failures: Vec<String> = std::thread::scope(|scope| {
        let threads = [(); AT_ONCE].map(|()| scope.spawn(work));
        threads.into_iter().flat_map(|thread| thread.join().expect("no thread panics")).collect()
    });

    if failures.is_empty() {
        Ok(names.lines().count() - EXCEPTIONS.len())
    } else {
        Err(failures.join("\n"))
    }
}

/// Fills `temp_dir` with the programs and the certificates, where the tests look for them.
fn prepare(binary: &Path, dir: &Path) -> Result<(), String> {
    let module = scripts_dir().join("etcd-tests");
    let program = dir.join("common/suite");
    run_go(
        &module,
        &[
            "test",
            "-c",
            "-vet=off",
            "-tags=e2e",
            "-o",
            &program.to_string_lossy(),
            &format!("{MODULE}/common"),
        ],
    )?;

    let sources = run_go(&module, &["list", "-m", "-f={{.Dir}}", MODULE])?;
    let etcdctl = test_kit::etcdctl()?;
    let link = || {
        symlink(std::path::absolute(binary)?, dir.join("etcd"))?;
        symlink(etcdctl.get_program(), dir.join("etcdctl"))?;
        symlink(Path::new(sources.trim()).join("fixtures"), dir.join("fixtures"))
    };
    link().map_err(|error| format!("{}: {error}", dir.display()))
}

/// With a namespace for processes, too, so that the members of a failed test end with it.
fn suite(dir: &Path) -> Command {
    let mut command = Command::new("unshare");
    command.args([
        "--net",
        "--pid",
        "--kill-child",
        "sh",
        "-ec",
        r#"ip link set lo up; ./suite "$@""#,
        "sh",
    ]);
    command.current_dir(dir.join("common")).arg("-bin-dir").arg(dir);
    command
}

fn check(dir: &Path, name: &str) -> Result<(), String> {
    let mut command = suite(dir);
    command.args(["-test.failfast", &format!("-test.run=^{name}$")]);
    let output = Process::start(&command)?.finish_within(TEST_TIMEOUT)?;
    let has_passed = output.code == Some(0);
    eprintln!("{name}: {}", if has_passed { "passed" } else { "failed" });
    match EXCEPTIONS.iter().find(|(exception, _)| *exception == name) {
        None if has_passed => Ok(()),
        Some(_) if has_passed => Err(format!("{name} passes; remove it from the exceptions")),
        Some((_, expected)) if output.stdout.contains(expected) => Ok(()),
        _ => Err(format!("{name}:\n{}{}", output.stdout, output.stderr)),
    }
}
