//! Clients in Go: etcd's own, and the storage layer of kube-apiserver.

use std::path::{Path, PathBuf};
use std::process::Command;

use test_kit::{CommandOutput, Process, build_go};

use super::{ClientTestConfig, MEMBERS, scripts_dir, set_environment};
use crate::server::{RaftKv, ServerAddress};

/// Tests that a client survives three CA rotations without reading its files again.
///
/// # Errors
/// The program can't be built, or one of its checks has failed.
pub fn rotation(setting: &ClientTestConfig) -> Result<usize, String> {
    let Some(binary) = &setting.binary else { return Ok(0) };
    let program = build(setting, "rotation")?;
    let server = setting.start_raft_kv(binary)?;
    let mut client = start(&program, &server.application_address()?)?;
    client.next_message("chains of 2 certificates")?;
    // Each rotation adds a cross-signed certificate to the chain between a member's certificate and
    // the root that the client trusts.
    for certificates in 3..=5 {
        rotate(&server)?;
        client.next_message(&format!("chains of {certificates} certificates"))?;
    }
    Ok(1)
}

/// Tests that several watches of one client get all events of a large rollback.
///
/// # Errors
/// See [`rotation`].
pub fn rollback(setting: &ClientTestConfig) -> Result<usize, String> {
    let Some(binary) = &setting.binary else { return Ok(0) };
    let program = build(setting, "rollback")?;
    let server = setting.start_raft_kv(binary)?;
    let mut client = start(&program, &server.application_address()?)?;

    let line = client.next_message("waiting for a rollback to")?;
    let revision = line.split_whitespace().next_back().ok_or("the line has no revision")?;
    server.cluster.run_json(0, &["rollback", "point", "create", "good", "--rev", revision])?;
    server.cluster.run_json(0, &["rollback", "to", "good", "--all"])?;
    client.next_message("each watch got all events")?;
    Ok(1)
}

/// Tests that Kubernetes misses no change while a rollback skips revisions, the CA is rotated three
/// times, and each member, including the leader, is killed once.
///
/// # Errors
/// See [`rotation`].
pub fn kubernetes(setting: &ClientTestConfig) -> Result<usize, String> {
    let Some(binary) = &setting.binary else { return Ok(0) };
    let program = build(setting, "kubernetes")?;
    let mut server = setting.start_raft_kv(binary)?;
    let address = server.application_address()?;
    let _renewer = keep_current(binary, &server, &address)?;
    let mut client = start(&program, &address)?;
    client.next_message("completed round")?;
    skip_revisions(&server)?;

    for member in 0..MEMBERS {
        rotate(&server)?;
        server.cluster.kill(member)?;
        client.stderr.rest();
        // The first round may have begun before the member was killed.
        for _ in 0..2 {
            client.next_message("completed round")?;
        }
        server.cluster.restart(&[member])?;
    }
    Ok(1)
}

/// Rolls back 5 MB of unrelated keys. That is too much for one step, so the revision jumps.
fn skip_revisions(server: &RaftKv) -> Result<(), String> {
    let value = "v".repeat(100_000);
    server.cluster.run_json(0, &["rollback", "point", "create", "empty"])?;
    for number in 0..50 {
        server.cluster.run_json(0, &["put", &format!("unrelated/{number}"), &value])?;
    }

    server.cluster.run_json(0, &["rollback", "to", "empty", "--prefix", "unrelated/"])?;
    Ok(())
}

fn build(setting: &ClientTestConfig, name: &str) -> Result<PathBuf, String> {
    let program = setting.tools.join("go").join(name);
    build_go(&scripts_dir().join("go"), &format!("./{name}"), &program)?;
    Ok(program)
}

fn start(program: &Path, address: &ServerAddress) -> Result<Process, String> {
    let mut command = Command::new(program);
    set_environment(&mut command, address);
    Process::start(&command)
}

/// Renews the client's certificate as the documentation recommends.
fn keep_current(
    binary: &Path,
    server: &RaftKv,
    address: &ServerAddress,
) -> Result<Process, String> {
    let files =
        address.files.as_ref().and_then(|files| files.cert.parent()).ok_or("no certificate")?;
    let mut command = Command::new(binary);
    command
        .args(["cert", "renew", "--watch", "--endpoints", &server.endpoints(), "--cert-dir"])
        .arg(files);
    Process::start(&command)
}

/// Replaces the CA. Clients that do not renew their certificates keep their access.
fn rotate(server: &RaftKv) -> Result<(), CommandOutput> {
    server.cluster.run_json(0, &["ca", "rotate", "--yes", "--deadline", "5s"]).map(drop)
}
