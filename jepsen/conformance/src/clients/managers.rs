//! The managers and workers of `raft-kv-server/examples`, in Python and in Go. They must keep a
//! service running while the leading manager, a worker and a member are killed, and the CA is
//! replaced.

use std::ffi::OsString;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use serde_json::Value;
use test_kit::{Process, build_go, go_toolchain, string_field};

use super::scripts::{run_command, venv_for};
use super::{ClientTestConfig, scripts_dir};
use crate::server::RaftKv;

/// The first words of the commands that start a manager and a worker, and their environment.
struct Programs {
    manager: Vec<OsString>,
    worker: Vec<OsString>,
    python_path: PathBuf,
}

fn wait_for<T>(what: &str, mut look: impl FnMut() -> Option<T>) -> Result<T, String> {
    test_kit::wait_for(what, test_kit::LIMIT, || Ok(look()))
}

fn repository() -> PathBuf {
    scripts_dir().join("../../..")
}

/// Runs the examples in Python.
///
/// # Errors
/// The packages can't be installed, or the service does not run as it should.
pub fn python(setting: &ClientTestConfig) -> Result<usize, String> {
    let examples = repository().join("raft-kv-server/examples/python");
    let dir = setting.tools.join("python-managers");
    let python = venv_for(&dir, &examples.join("requirements.txt"))?;
    let mut generate = Command::new(&python);
    generate.args([
        "-m",
        "grpc_tools.protoc",
        "--python_out=.",
        "--grpc_python_out=.",
        "--proto_path",
    ]);
    generate.arg(repository().join("raft-kv-server/crates/grpc/proto")).current_dir(&dir);
    run_command(
        generate
            .args(["orchestration", "worker", "election", "lease", "header", "mvcc"].map(proto)),
    )?;
    let program = |name: &str| vec![python.clone().into(), "-B".into(), examples.join(name).into()];
    run(
        setting,
        &Programs {
            manager: program("manager.py"),
            worker: program("worker.py"),
            python_path: dir,
        },
    )
}

fn proto(name: &str) -> String {
    format!("{name}.proto")
}

/// Runs the examples in Go.
///
/// # Errors
/// The programs can't be built, or the service does not run as it should.
pub fn go(setting: &ClientTestConfig) -> Result<usize, String> {
    let examples = repository().join("raft-kv-server/examples/go");
    let toolchain = go_toolchain()?.parent().map(Path::to_owned).unwrap_or_default();
    let path = format!("{}:{}", toolchain.display(), std::env::var("PATH").unwrap_or_default());
    run_command(Command::new(examples.join("generate.sh")).env("PATH", path))?;
    let program = |name: &str| {
        let program = setting.tools.join("go").join(name);
        build_go(&examples, &format!("./{name}"), &program).map(|()| vec![program.into()])
    };
    run(
        setting,
        &Programs {
            manager: program("manager")?,
            worker: program("worker")?,
            python_path: PathBuf::new(),
        },
    )
}

fn run(setting: &ClientTestConfig, programs: &Programs) -> Result<usize, String> {
    let Some(binary) = &setting.binary else { return Ok(0) };
    let mut server = RaftKv::start(binary, super::MEMBERS)?;
    let dir = tempfile::tempdir().map_err(|error| error.to_string())?;
    let path = |name: &str| dir.path().join(name).to_string_lossy().into_owned();
    // The last member is never killed.
    let cli = |server: &RaftKv, words: &[&str]| server.cluster.run_json(super::MEMBERS - 1, words);
    let mut renewers = Vec::new();
    let mut start = |words: &[OsString], name: &str, role: &[&str]| {
        let token = path(&format!("{name}.token"));
        cli(&server, &[&["token", "create", "--out", &token], role].concat())?;
        let endpoints = server.endpoints();
        let mut enroll = Command::new(binary);
        run_command(enroll.args([
            "enroll",
            "--name",
            name,
            "--token-file",
            &token,
            "--endpoints",
            &endpoints,
            "--out",
            &path(name),
        ]))?;
        let mut renew = Command::new(binary);
        renewers.push(Process::start(renew.args([
            "cert",
            "renew",
            "--watch",
            "--endpoints",
            &endpoints,
            "--cert-dir",
            &path(name),
        ]))?);
        let mut command = Command::new(&words[0]);
        command.args(&words[1..]).arg(path(name)).env("PYTHONPATH", &programs.python_path);
        Process::start(
            command.args(role.contains(&"worker").then_some(name)).args(&server.address.addrs),
        )
    };
    let mut leader = start(&programs.manager, "manager-1", &["client", "--orchestrator"])?;
    leader.next_message("leading in term")?;
    let mut standby = start(&programs.manager, "manager-2", &["client", "--orchestrator"])?;
    let mut first = start(&programs.worker, "worker-1", &["worker"])?;
    let _second = start(&programs.worker, "worker-2", &["worker"])?;
    let list = |server: &RaftKv, words: &[&str], field: &str| {
        cli(server, words).ok()?[field].as_array().cloned()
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

    // The tasks end with the test, because they wait for its directory to go.
    let command = format!("sh -c 'while [ -d {} ]; do sleep 1; done'", dir.path().display());
    let deploy =
        |server: &RaftKv, verb: &str, command: &str, replicas: usize| -> Result<(), String> {
            let spec = serde_json::json!({ "command": command, "replicas": replicas }).to_string();
            fs::write(path("spec"), spec).map_err(|error| error.to_string())?;
            wait_for("the service is stored", || {
                cli(server, &["state", verb, "service", "web", "--spec", &path("spec")]).ok()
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
    deploy(&server, "create", &command, 3)?;
    let before = running(&server, 3, None)?;

    leader.kill();
    standby.next_message("leading in term")?;
    if running(&server, 3, None)? != before {
        return Err("the tasks have changed with the manager".into());
    }
    first.kill();
    running(&server, 3, Some(&second))?;

    // Both must connect again, with their new certificates.
    cli(&server, &["ca", "rotate", "--stolen", "--yes"])?;
    server.cluster.kill(0)?;
    deploy(&server, "update", &command, 4)?;
    let before = running(&server, 4, Some(&second))?;

    // A deployment that fails costs one replica.
    deploy(&server, "update", "false", 4)?;
    let kept = |tasks: &[Value]| tasks.iter().filter(|task| before.contains(task)).count();
    wait_for("a task is replaced", || {
        list(&server, &["task", "ls"], "tasks").filter(|all| kept(all) < 4)
    })?;
    deploy(&server, "update", &command, 4)?;
    if kept(&running(&server, 4, Some(&second))?) != 3 {
        return Err("the deployment has stopped more than one replica".into());
    }
    cli(&server, &["worker", "set", "worker-2", "--availability", "drain"])?;
    running(&server, 0, None)?;
    Ok(1)
}
