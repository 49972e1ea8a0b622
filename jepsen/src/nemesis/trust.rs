//! Changes which certificates are trusted while the cluster serves: the root is replaced, join
//! tokens are rotated, a client is evicted. `checker::trust` checks the result.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use raft_kv::PutRequest;
use test_kit::string_field;

use super::Action::{self, Once};
use super::{Fault, FaultContext, Impact, Targets};
use crate::cluster::{Cluster, DedicatedResources};
use crate::history::{Event, Function, Kind};
use crate::workload::RunState;

const ROOT: Fault = Fault {
    name: "rotate-ca",
    about: "the CA is rotated, and clients renew their certificates",
    targets: Targets::All,
    impact: Impact::Latency,
    needs: DedicatedResources::NONE,
    inject: Once(|context| begin(context, &["rotate"])),
    heal: Once(await_rotation),
};

pub(super) const FAULTS: &[Fault] = &[
    ROOT,
    Fault {
        name: "rotate-ca-twice",
        about: "the CA is rotated again before the first rotation is complete",
        inject: Once(|context| begin(context, &["rotate", "rotate"])),
        ..ROOT
    },
    Fault {
        name: "abort-ca-rotation",
        about: "a rotation of the CA is started and aborted",
        inject: Once(abort_rotation),
        ..ROOT
    },
    Fault {
        name: "rotate-tokens",
        about: "join tokens are rotated, and the old ones must be rejected",
        inject: Once(rotate_tokens),
        heal: Action::NOTHING,
        ..ROOT
    },
    Fault {
        name: "evict",
        about: "a client is evicted while it sends requests",
        inject: Once(evict),
        heal: Action::NOTHING,
        ..ROOT
    },
];

/// A rotation of the root that takes longer than this has failed.
const STEP_TIMEOUT: Duration = Duration::from_secs(120);
const PAUSE: Duration = Duration::from_millis(200);
/// How long a client works before it is evicted.
const WORK: Duration = Duration::from_millis(1000);
/// How long the client keeps trying after its eviction.
const TRIES: Duration = Duration::from_millis(3500);
/// The prefix of its keys.
const PREFIX: &str = "x/";

fn begin(context: &mut FaultContext, steps: &[&str]) -> Result<(), String> {
    for step in steps {
        // Clients that do not renew their certificates keep their access.
        let confirmed = (*step == "rotate").then_some("--yes");
        let args: Vec<&str> = ["ca", *step, "--detach"].into_iter().chain(confirmed).collect();
        context.cluster.run_on_any(&args)?;
    }
    Ok(())
}

/// Starts a rotation and aborts it. An inactive client keeps the rotation from completing first.
fn abort_rotation(context: &mut FaultContext) -> Result<(), String> {
    let (via, name, _) = new_client(context)?;
    begin(context, &["rotate", "abort"])?;
    remove_node(context.cluster, via, &name)
}

/// Creates a client. Returns the member used for it, the client's name and the directory with its
/// certificate.
fn new_client(context: &FaultContext) -> Result<(usize, String, PathBuf), String> {
    let name = format!("jepsen-{}", context.state.process());
    let files = context.cluster.dir().join(&name);
    let via = context.cluster.running_except(&[])?;
    context
        .cluster
        .run_json(via, &["cert", "issue", &name, "--out", &files.display().to_string()])?;
    Ok((via, name, files))
}

pub(super) fn await_rotation(context: &mut FaultContext) -> Result<(), String> {
    let began = Instant::now();
    loop {
        let status = context.cluster.run_on_any(&["ca", "status"])?;
        if status["rotation"].is_null() {
            return Ok(());
        }
        if began.elapsed() > STEP_TIMEOUT {
            let pending = &status["pending"];
            return Err(format!(
                "the root has not settled after {STEP_TIMEOUT:?}; pending nodes: {pending}"
            ));
        }
        std::thread::sleep(PAUSE);
    }
}

fn rotate_tokens(context: &mut FaultContext) -> Result<(), String> {
    let via = context.cluster.running_except(&[])?;
    let made =
        context.cluster.run_json(via, &["token", "create", "client", "--label", "jepsen"])?;
    let (id, old) = (string_field(&made, "id")?, string_field(&made, "token")?);
    let new = string_field(&context.cluster.run_json(via, &["token", "rotate", &id])?, "token")?;

    let created = context.cluster.run_json(via, &["token", "create", "manager"])?;
    let (manager_id, old_manager) =
        (string_field(&created, "id")?, string_field(&created, "token")?);
    context.cluster.run_json(via, &["token", "rotate", &manager_id])?;

    let out_dir = context.cluster.dir().join("nobody");
    let out = out_dir.display().to_string();
    let addr = context.cluster.members()[via].addr.clone();
    let name = format!("jepsen-{}", context.state.process());
    let enroll = ["enroll", "--endpoints", &addr, "--name", &name, "--out", &out];
    let here = test_kit::free_addr()?.to_string();
    let join =
        ["start", "--join", &addr, "--data-dir", &out, "--name", &name, "--listen-addr", &here];
    let join = [&join[..], &["--etcd-addr", "off"]].concat();

    try_token(context, &out_dir, (&id, &old), true, &enroll)?;
    try_token(context, &out_dir, (&manager_id, &old_manager), true, &join)?;
    try_token(context, &out_dir, (&id, &new), false, &enroll)?;

    for id in [&id, &manager_id] {
        context.cluster.run_json(via, &["token", "revoke", id])?;
    }
    // The enrolled client never renews its certificate, so a later CA rotation would wait for it.
    remove_node(context.cluster, via, &name)
}

/// Tries a join token. A rejection is final; a command that was not done, for example during an
/// election, is retried.
fn try_token(
    context: &mut FaultContext,
    out_dir: &Path,
    (id, token): (&str, &str),
    old: bool,
    args: &[&str],
) -> Result<(), String> {
    let invoke = Event {
        f: Function::Token,
        value: Some(id.into()),
        swapped: Some(old),
        ..Event::default()
    };

    let began = Instant::now();
    context.record_action(invoke, |cluster, end| {
        let _ = std::fs::remove_dir_all(out_dir);
        loop {
            match cluster.run_with_token(cluster.running_except(&[])?, args, token) {
                Ok(_) => return Ok(()),
                Err(failure) if failure.code == Some(1) => {
                    end.kind = Kind::Fail;
                    end.error = Some(failure.into());
                    return Ok(());
                }
                Err(failure) if began.elapsed() > STEP_TIMEOUT => return Err(failure.into()),
                Err(_) => std::thread::sleep(PAUSE),
            }
        }
    })
}

fn evict(context: &mut FaultContext) -> Result<(), String> {
    let (via, name, files) = new_client(context)?;

    let over = Arc::new(AtomicBool::new(false));
    let (state, done) = (context.state.clone(), over.clone());
    let visitor = name.clone();
    let visit = tokio::spawn(async move { visit(&state, &visitor, &files, &done).await });

    std::thread::sleep(WORK);
    let invoke = Event::new(Function::Evict).with_value(name.as_str());
    let evicted = context.record_action(invoke, |cluster, _| remove_node(cluster, via, &name));

    std::thread::sleep(TRIES);
    over.store(true, Ordering::Relaxed);
    context.block_on(visit).map_err(|error| error.to_string())?;
    evicted
}

fn remove_node(cluster: &Cluster, via: usize, name: &str) -> Result<(), String> {
    cluster.run_json(via, &["node", "rm", name]).map(drop).map_err(String::from)
}

/// Writes one small key after another, through any member that accepts the client.
async fn visit(state: &RunState, name: &str, files: &Path, over: &AtomicBool) {
    let (mut connection, mut turn) = (None, 0);
    while !over.load(Ordering::Relaxed) {
        let event =
            Event { process: state.process(), ..Event::new(Function::Visit).with_value(name) };
        state.recorder.record(event.clone());
        let attempt = async {
            if connection.is_none() {
                turn += 1;
                connection =
                    Some(state.directory.connect_as(files, &[turn % state.directory.len()]).await?);
            }
            let request = PutRequest::new(format!("{PREFIX}{name}"), "");
            let connection = connection.clone().ok_or("no member answers")?.with_timeout(WORK);
            connection.put_with(request).await.map_err(|error| error.to_string())
        };
        let result = tokio::time::timeout(WORK, attempt)
            .await
            .unwrap_or_else(|_| Err("no response".to_owned()));

        let error = result.err();
        if error.is_some() {
            connection = None;
        }
        let kind = if error.is_some() { Kind::Info } else { Kind::Ok };
        state.recorder.record(Event { kind, error, ..event });
        tokio::time::sleep(PAUSE / 10).await;
    }
}
