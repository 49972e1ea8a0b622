//! Clients in other languages. Their package managers install the versions that are pinned in this
//! crate. The packages are kept between runs.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::Duration;

use test_kit::{Process, is_installed};

use super::{ClientTestConfig, scripts_dir, set_environment};
use crate::server::Server;

/// The time that a script has to finish before it is killed.
const SCRIPT_TIMEOUT: Duration = Duration::from_secs(360);

/// The versions of the real programs, which `docs/src/reference/tested-programs.md` also lists.
const REAL_SERVERS: [&str; 3] = ["kubernetes-server=1.34.3", "vault=2.0.1", "postgresql=18.6"];
const COREDNS: &str = "github.com/coredns/coredns@v1.15.0";

/// A script that extracts etcd's alerts and dashboards from Debian's package. Installing the
/// package would start a server.
const ETCD_MIXIN: &str = r#"
apt-get download etcd-server
dpkg-deb --fsys-tarfile etcd-server_*.deb |
    tar -xO --wildcards '*/mixin.libsonnet.gz' | gunzip > mixin.libsonnet
jsonnet --multi . --exec '
    local mixin = import "mixin.libsonnet";
    { "alerts.json": mixin.prometheusAlerts } + mixin.grafanaDashboards
'
"#;

/// Unpacks Debian's Prometheus. Installing the package would start a system service. Newer releases
/// of Debian have `promtool` in a package of its own.
const PROMETHEUS: &str = r#"
apt-get download prometheus
apt-get download promtool || true
for package in *.deb; do dpkg-deb --extract "$package" .; done
"#;

/// Runs the scenario with Python's package `etcd3`.
///
/// # Errors
/// The packages can't be installed, or the script fails.
pub async fn python(setting: &ClientTestConfig) -> Result<(), String> {
    let python = venv(&setting.tools, "python")?;
    let server = setting.cluster().await?;
    run_script(Command::new(python).arg(scripts_dir().join("python/scenario.py")), &server, None)
}

/// Runs the scenario with Node's package `etcd3`.
///
/// # Errors
/// See [`python`].
pub async fn node(setting: &ClientTestConfig) -> Result<(), String> {
    let dir = setting.tools.join("node");
    let from = scripts_dir().join("node");
    let lock =
        fs::read_to_string(from.join("package-lock.json")).map_err(|error| error.to_string())?;
    install_once(&dir, &lock, || {
        for name in ["package.json", "package-lock.json"] {
            fs::copy(from.join(name), dir.join(name))
                .map_err(|error| format!("{name}: {error}"))?;
        }
        run_command(
            Command::new("npm")
                .args(["ci", "--ignore-scripts", "--no-audit", "--no-fund"])
                .current_dir(&dir),
        )
    })?;

    let server = setting.cluster().await?;
    let mut command = Command::new("node");
    command.arg(from.join("scenario.js")).env("NODE_PATH", dir.join("node_modules"));
    run_script(&mut command, &server, None)
}

/// Runs Patroni's own etcd store through leader elections and failovers. The member that it is
/// connected to is killed during the test.
///
/// # Errors
/// See [`python`].
pub async fn patroni(setting: &ClientTestConfig) -> Result<(), String> {
    let python = venv(&setting.tools, "patroni")?;
    let server = setting.cluster().await?;
    let mut command = Command::new(python);
    run_script(
        command.arg(scripts_dir().join("patroni/scenario.py")),
        &server,
        first_member(&server),
    )
}

/// Runs a Prometheus server with both our and etcd's alerts and dashboards. One member is killed
/// during the test.
///
/// # Errors
/// See [`python`].
pub async fn prometheus(setting: &ClientTestConfig) -> Result<(), String> {
    if setting.binary.is_none() {
        return Ok(());
    }

    let python = venv(&setting.tools, "python")?;
    let mixin = setting.tools.join("etcd-mixin");
    unpack_once(&mixin, ETCD_MIXIN)?;

    let mut command = Command::new(python);
    if !(is_installed("prometheus") && is_installed("promtool")) {
        let dir = setting.tools.join("prometheus");
        unpack_once(&dir, PROMETHEUS)?;
        let path = std::env::var("PATH").unwrap_or_default();
        command.env("PATH", format!("{}/usr/bin:{path}", dir.display()));
    }

    let server = setting.cluster().await?;
    command.arg(scripts_dir().join("prometheus/scenario.py")).env("MIXIN", mixin);
    run_script(&mut command, &server, first_member(&server))
}

/// Uses every page of `raft-kv console` in Chromium. One member is paused, and later killed.
///
/// # Errors
/// See [`python`].
pub async fn console(setting: &ClientTestConfig) -> Result<(), String> {
    let Some(binary) = &setting.binary else { return Ok(()) };
    let python = venv(&setting.tools, "console")?;
    let server = setting.cluster().await?;
    let mut command = command_line_script(&python, "console", binary, &server);
    run_script(&mut command, &server, first_member(&server))
}

/// Writes backups and an archive to MinIO, an S3 server, and restores them. MinIO is installed from
/// conda-forge unless it is on the path.
///
/// # Errors
/// See [`python`].
pub async fn object_storage(setting: &ClientTestConfig) -> Result<(), String> {
    let Some(binary) = &setting.binary else { return Ok(()) };
    let mut minio = PathBuf::from("minio");
    if !is_installed(&minio) {
        minio =
            conda_programs(&setting.tools.join("minio"), &["minio-server>=2025"])?.join("minio");
    }

    let server = setting.cluster().await?;
    let mut command = command_line_script(Path::new("python3"), "object-storage", binary, &server);
    run_script(command.env("MINIO", minio), &server, None)
}

/// Takes Kubernetes, CoreDNS, Patroni and Vault through rollbacks, leader failures, certificate
/// renewals and a CA rotation. The script starts its own cluster, because it restarts members.
///
/// # Errors
/// See [`python`].
pub fn real_programs(setting: &ClientTestConfig) -> Result<(), String> {
    let Some(binary) = &setting.binary else { return Ok(()) };
    let python = venv(&setting.tools, "real-programs")?;
    let servers = conda_programs(&setting.tools.join("real-servers"), &REAL_SERVERS)?;

    let coredns_dir = setting.tools.join("coredns");
    install_once(&coredns_dir, COREDNS, || {
        let mut go = Command::new(test_kit::go_toolchain()?);
        go.env("GOBIN", &coredns_dir).env("GOTOOLCHAIN", "local").env("CGO_ENABLED", "0");
        run_command(go.args(["install", COREDNS]))
    })?;

    let path = std::env::var("PATH").unwrap_or_default();
    let mut command = Command::new(python);
    // `-B` keeps Python from writing its caches into the checkout.
    command.arg("-B").arg(scripts_dir().join("real-programs/scenario.py"));
    command.env("RAFT_KV", binary).env("COREDNS", coredns_dir.join("coredns"));
    command.env("PATH", format!("{}:{path}", servers.display())).stdin(Stdio::null());

    // Every wait in the script has its own limit. Killing the script would leave its servers running.
    let status = command.status().map_err(|error| format!("{command:?}: {error}"))?;
    if status.success() { Ok(()) } else { Err(format!("{status}; the details are above")) }
}

/// Installs `packages` from conda-forge in `dir`, and returns the directory with their programs.
fn conda_programs(dir: &Path, packages: &[&str]) -> Result<PathBuf, String> {
    let environment = dir.join("environment");
    install_once(dir, &packages.join(" "), || {
        let mut micromamba = Command::new("micromamba");
        micromamba.args(["create", "--quiet", "--yes", "--channel", "conda-forge"]).args(packages);
        run_command(micromamba.arg("--prefix").arg(&environment))
    })?;
    Ok(environment.join("bin"))
}

/// The command for a Python script that uses the command line of raft-kv as an administrator.
fn command_line_script(python: &Path, name: &str, binary: &Path, server: &Server) -> Command {
    let mut command = Command::new(python);
    command.arg(scripts_dir().join(name).join("scenario.py")).env("RAFT_KV", binary);
    if let (Server::RaftKv(started), Some(files)) = (server, &server.address().files) {
        command.env("RAFT_KV_ENDPOINTS", started.endpoints());
        command.envs(files.cert.parent().map(|dir| ("RAFT_KV_CERT_DIR", dir)));
    }
    command
}

/// The process ID of the first member of raft-kv.
fn first_member(server: &Server) -> Option<u32> {
    match server {
        Server::RaftKv(cluster) => cluster.cluster.members()[0].pid(),
        Server::Etcd(_) => None,
    }
}

/// The Python interpreter of a virtual environment with the packages that `name` needs.
fn venv(tools: &Path, name: &str) -> Result<PathBuf, String> {
    venv_for(&tools.join(name), &scripts_dir().join(name).join("requirements.txt"))
}

/// The Python interpreter of a virtual environment in `dir`, with these requirements.
pub(super) fn venv_for(dir: &Path, requirements: &Path) -> Result<PathBuf, String> {
    let wanted = fs::read_to_string(requirements).map_err(|error| error.to_string())?;
    install_once(dir, &wanted, || {
        run_command(Command::new("python3").args(["-m", "venv", "--clear"]).arg(dir.join("venv")))?;
        let mut pip = Command::new(dir.join("venv/bin/python"));
        run_command(
            pip.args(["-m", "pip", "install", "--quiet", "--disable-pip-version-check", "-r"])
                .arg(requirements),
        )
    })?;
    Ok(dir.join("venv/bin/python"))
}

/// Runs a shell script in `dir`, unless the same script has filled it before.
fn unpack_once(dir: &Path, script: &str) -> Result<(), String> {
    install_once(dir, script, || {
        run_command(Command::new("sh").args(["-ec", script]).current_dir(dir))
    })
}

/// Calls `make` to fill `dir`, unless it was filled for the same `wanted` before.
fn install_once(
    dir: &Path,
    wanted: &str,
    make: impl FnOnce() -> Result<(), String>,
) -> Result<(), String> {
    let stamp = dir.join("made-for");
    if fs::read_to_string(&stamp).is_ok_and(|made| made == wanted) {
        return Ok(());
    }

    fs::create_dir_all(dir).map_err(|error| format!("{}: {error}", dir.display()))?;
    make()?;
    fs::write(&stamp, wanted).map_err(|error| format!("{}: {error}", stamp.display()))
}

pub(super) fn run_command(command: &mut Command) -> Result<(), String> {
    let output =
        command.stdin(Stdio::null()).output().map_err(|error| format!("{command:?}: {error}"))?;
    if output.status.success() {
        return Ok(());
    }
    Err(format!("{command:?}: {}\n{}", output.status, String::from_utf8_lossy(&output.stderr)))
}

/// Runs a script to completion with an application's certificate. The script may kill the process
/// `victim`. On a timeout, only the script's own process is killed.
fn run_script(command: &mut Command, server: &Server, victim: Option<u32>) -> Result<(), String> {
    let address = match server {
        Server::RaftKv(cluster) => cluster.application_address()?,
        Server::Etcd(_) => server.address().clone(),
    };
    set_environment(command, &address);
    if let Some(pid) = victim {
        command.env("KILL", pid.to_string());
    }
    Ok(Process::start(command)?.finish_within(SCRIPT_TIMEOUT)?.success().map(drop)?)
}
