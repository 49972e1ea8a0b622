//! The Go module, and the examples in Go and Python.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use serde_json::Value;
use test_kit::{Process, build_go, go_toolchain, run_go, string_field};

use super::scripts::{run_command, venv_for};
use super::{ClientTestConfig, scripts_dir};
use crate::server::RaftKv;

/// The time for the tests of the Go module, with their build.
const GO_TEST_TIMEOUT: Duration = Duration::from_secs(30 * 60);

fn wait_for<T>(what: &str, mut look: impl FnMut() -> Option<T>) -> Result<T, String> {
    test_kit::wait_for(what, test_kit::LIMIT, || Ok(look()))
}

fn server_dir(path: &str) -> PathBuf {
    scripts_dir().join("../../../raft-kv-server").join(path)
}

/// Checks that the generated code is current, and runs the module's own tests on real members.
///
/// # Errors
/// A check or a test has failed.
pub fn go_module(setting: &ClientTestConfig) -> Result<usize, String> {
    let Some(binary) = &setting.binary else { return Ok(0) };
    let (module, go) = (server_dir("go"), go_toolchain()?);
    let toolchain = go.parent().map(Path::to_owned).unwrap_or_default();
    let path = format!("{}:{}", toolchain.display(), std::env::var("PATH").unwrap_or_default());

    let generated = tempfile::tempdir().map_err(|error| error.to_string())?;
    run_command(Command::new(module.join("generate.sh")).arg(generated.path()).env("PATH", path))?;
    let packages = [generated.path(), &module].map(|dir| dir.join("raftkvpb"));
    run_command(Command::new("diff").args(["--recursive", "--brief"]).args(packages))
        .map_err(|why| format!("run raft-kv-server/go/generate.sh: {why}"))?;

    run_go(&module, &["mod", "tidy", "-diff"])?;
    run_go(&module, &["vet", "./..."])?;
    let unformatted = run_go(&module, &["fmt", "./..."])?;
    if !unformatted.is_empty() {
        return Err(format!("`go fmt` has changed {unformatted}"));
    }

    let binary = std::path::absolute(binary).map_err(|error| error.to_string())?;
    let mut test = Command::new(go);
    test.args(["test", "-race", "-count=1", "-p=1", "./..."]).env("RAFT_KV_BIN", binary);
    let output = Process::start(test.current_dir(&module))?.finish_within(GO_TEST_TIMEOUT)?;
    output.success()?;
    Ok(1)
}

/// Returns the command that runs a program of the examples in Python, whose stubs it generates.
fn python(setting: &ClientTestConfig) -> Result<impl Fn(&str) -> Command, String> {
    let examples = server_dir("examples/python");
    let dir = setting.tools.join("python-worker");
    let python = venv_for(&dir, &examples.join("requirements.txt"))?;

    let mut generate = Command::new(&python);
    generate.args(["-m", "grpc_tools.protoc", "--python_out=.", "--grpc_python_out=."]);
    generate.arg("--proto_path").arg(server_dir("crates/grpc/proto")).current_dir(&dir);
    run_command(generate.args(["raftkv/v1/orchestration.proto", "raftkv/v1/worker.proto"]))?;

    Ok(move |program: &str| {
        let mut command = Command::new(&python);
        command.arg("-B").arg(examples.join(program)).env("PYTHONPATH", &dir);
        command
    })
}

/// Runs the examples as the guide does. They must keep a service running while the leading manager,
/// the worker in Go and a member are killed, and the CA is replaced.
///
/// # Errors
/// The programs can't be built, or the service does not run as it should.
pub fn examples(setting: &ClientTestConfig) -> Result<usize, String> {
    let Some(binary) = &setting.binary else { return Ok(0) };
    let python = python(setting)?;
    for name in ["manager", "worker"] {
        let program = setting.tools.join("go").join(name);
        build_go(&server_dir("go"), &format!("./examples/{name}"), &program)?;
    }

    let mut server = RaftKv::start(binary, super::MEMBERS)?;
    let dir = tempfile::tempdir().map_err(|error| error.to_string())?;
    let path = |name: &str| dir.path().join(name).to_string_lossy().into_owned();
    // The last member is never killed. The programs are only given the first member's address.
    let cli = |server: &RaftKv, args: &[&str]| server.cluster.run_json(super::MEMBERS - 1, args);
    let first_addr = server.address.addrs[0].clone();

    let start_go = |program: &str, name: &str, role: &[&str]| {
        let token = cli(&server, &[&["token", "create"], role].concat())?;
        let mut command = Command::new(setting.tools.join("go").join(program));
        command.args([name, &first_addr]).env("RAFT_KV_TOKEN", string_field(&token, "token")?);
        Process::start(command.current_dir(&dir))
    };
    let mut leader = start_go("manager", "manager-1", &["client", "--orchestrator"])?;
    leader.next_message("INFO leading")?;
    let mut standby = start_go("manager", "manager-2", &["client", "--orchestrator"])?;
    let mut first = start_go("worker", "worker-1", &["worker"])?;

    let (token, endpoints, certs) = (path("token"), first_addr.clone(), path("worker-2"));
    cli(&server, &["token", "create", "worker", "--out", &token])?;
    let mut enroll = Command::new(binary);
    enroll.args(["enroll", "--name", "worker-2", "--token-file", &token, "--out", &certs]);
    run_command(enroll.args(["--endpoints", &endpoints]))?;
    let mut renew = Command::new(binary);
    renew.args(["cert", "renew", "--watch", "--endpoints", &endpoints, "--cert-dir", &certs]);
    let _renewer = Process::start(&renew)?;
    let _second = Process::start(python("worker.py").args([&certs, &first_addr]))?;

    let list = |server: &RaftKv, args: &[&str], field: &str| {
        cli(server, args).ok()?[field].as_array().cloned()
    };
    // The name of a worker is stored a moment after its session has begun.
    let ready = |name: &str| {
        wait_for(&format!("{name} is ready"), || {
            cli(&server, &["worker", "show", name]).ok().filter(|worker| worker["state"] == "ready")
        })
    };
    ready("worker-1")?;
    let second = ready("worker-2")?;
    let second = string_field(&second, "id")?;

    // The tasks wait for the test's directory to disappear, so they exit when the test does.
    let command = format!("sh -c 'while [ -d {} ]; do sleep 1; done'", dir.path().display());
    let deploy = |server: &RaftKv, command: &str, replicas: usize| -> Result<(), String> {
        let spec = serde_json::json!({ "command": command, "replicas": replicas }).to_string();
        fs::write(path("spec"), spec).map_err(|error| error.to_string())?;
        wait_for("the service is stored", || {
            cli(server, &["state", "update", "service", "web", "--spec", &path("spec")]).ok()
        })
        .map(drop)
    };
    let running =
        |server: &RaftKv, replicas: usize, only_on: Option<&str>| -> Result<Vec<Value>, String> {
            wait_for(&format!("{replicas} tasks run, on {only_on:?}"), || {
                let runs = |task: &Value| {
                    task["state"] == "running" && only_on.is_none_or(|node| task["node"] == node)
                };
                list(server, &["task", "ls"], "tasks")
                    .filter(|all| all.len() == replicas && all.iter().all(runs))
            })
        };
    let manager = path("data/manager-1");
    run_command(python("create_service.py").args([&manager, &first_addr, "web", &command, "3"]))?;
    let before = running(&server, 3, None)?;

    leader.kill();
    standby.next_message("INFO leading")?;
    if running(&server, 3, None)? != before {
        return Err("the tasks have changed with the manager".into());
    }
    first.kill();
    running(&server, 3, Some(&second))?;

    for killed in ["manager-1", "worker-1"] {
        cli(&server, &["node", "rm", killed])?;
    }

    // The manager and the worker must both reconnect with their new certificates.
    cli(&server, &["ca", "rotate", "--stolen", "--yes"])?;
    server.cluster.kill(0)?;
    deploy(&server, &command, 4)?;
    let before = running(&server, 4, Some(&second))?;

    // A deployment that fails costs one replica.
    deploy(&server, "false", 4)?;
    let count_kept = |tasks: &[Value]| tasks.iter().filter(|task| before.contains(task)).count();
    wait_for("a task is replaced", || {
        list(&server, &["task", "ls"], "tasks").filter(|all| count_kept(all) < 4)
    })?;
    deploy(&server, &command, 4)?;
    if count_kept(&running(&server, 4, Some(&second))?) != 3 {
        return Err("the deployment has stopped more than one replica".into());
    }
    cli(&server, &["worker", "set", "worker-2", "--availability", "drain"])?;
    running(&server, 0, None)?;
    Ok(1)
}
