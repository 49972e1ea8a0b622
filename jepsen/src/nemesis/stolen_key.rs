//! An attacker who has the CA's key keeps connections to one member open while that member joins,
//! is repaired, and goes through a CA rotation. None of the attacker's requests may be served.
//!
//! During a join and a repair, the member has no state against which to check a certificate. A
//! connection that it accepts then must not gain access when the state arrives.

use std::time::{Duration, SystemTime};

use raft_kv::certificates::read_credentials_in;
use raft_kv::{Client, Credentials, NodeId, RangeRequest, Role};
use raft_kv_grpc::etcdserverpb::kv_client::KvClient;
use raft_kv_grpc::etcdserverpb::{self};
use raft_kv_grpc::worker_client::channel;
use raft_kv_pki::{LEAF_VALIDITY, NodeKey, RootKey, Subject, client_name_of, issue};
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};

use super::Action::{self, Each};
use super::{Fault, FaultContext, Impact, Targets, damage, members, trust};
use crate::cluster::DedicatedResources;

pub(super) const FAULTS: &[Fault] = &[Fault {
    name: "stolen-ca-key",
    about: "forged certificates hold connections to a member across a join, a repair and a rotation",
    targets: Targets::Any,
    impact: Impact::Identity,
    needs: DedicatedResources::NONE,
    inject: Each(attack),
    heal: Action::NOTHING,
}];

/// The pause between two attempts. It is short, because a small state arrives within a moment.
const RETRY_DELAY: Duration = Duration::from_millis(10);
/// How long the attack continues after each step, before its result is checked.
const OBSERVATION_TIME: Duration = Duration::from_secs(1);
/// How long an attacker who also has a node's key may take to be served.
const CONTROL_TIMEOUT: Duration = Duration::from_secs(30);
const KEY: &str = "absent";

/// Tasks that each try to read a key. A task finishes, with the name of its port, once it is served.
type Attempts = JoinSet<&'static str>;

fn attack(context: &mut FaultContext, index: usize) -> Result<(), String> {
    let root = install_known_root(context)?;
    check_control(context, index, &root)?;

    let other = &context.cluster.members()[context.cluster.running_except(&[index])?];
    let mut attempts = Attempts::new();
    for node in [NodeId(0xbad), other.id.parse().map_err(text)?] {
        let subject = Subject { node, role: Role::Manager, ..client(context)?.0 };
        let forged = forge(&root, &subject, &NodeKey::generate())?;
        start_attempts(&mut attempts, context, index, forged);
    }

    let mut check = |context: &FaultContext, step: &str| {
        context.await_serving(index)?;
        std::thread::sleep(OBSERVATION_TIME);
        let Some(port) = attempts.try_join_next() else { return Ok(()) };
        Err(format!("a forged certificate was served over {} after {step}", port.map_err(text)?))
    };

    members::remove(context, index)?;
    members::join(context, index)?;
    check(context, "a join")?;

    // The member acknowledges a write after the image is taken, so the image is out of date.
    damage::take_image(context.cluster, index)?;
    check(context, "a restart")?;
    damage::put_back(context.cluster, index)?;
    context.cluster.await_voters()?;
    check(context, "a repair")?;

    context.cluster.run_on_any(&["ca", "rotate", "--yes", "--detach"])?;
    trust::await_rotation(context)?;
    check(context, "a rotation")
}

/// Rotates the cluster to a root whose key this process keeps.
fn install_known_root(context: &mut FaultContext) -> Result<RootKey, String> {
    let root = RootKey::generate(client(context)?.0.cluster, SystemTime::now());
    let chain = vec![root.cert_der().to_vec()];
    let pem =
        Credentials { chain, key: root.key_der().to_vec(), ..Credentials::default() }.to_pem();

    let write = |name: &str, content: &str| {
        let path = context.cluster.dir().join(name);
        raft_kv_pki::write_private(&path, content.as_bytes()).map_err(text)?;
        Ok::<_, String>(path.display().to_string())
    };

    let (cert, key) = (write("stolen.pem", &pem.cert)?, write("stolen.key", &pem.key)?);
    let rotate = ["ca", "rotate", "--yes", "--detach", "--ca-cert", &cert, "--ca-key", &key];
    context.cluster.run_on_any(&rotate)?;
    trust::await_rotation(context)?;
    Ok(root)
}

/// Shows that the attack can succeed: a certificate that is forged for the real key of a client is
/// served on both ports.
fn check_control(context: &FaultContext, index: usize, root: &RootKey) -> Result<(), String> {
    let (subject, key) = client(context)?;
    let mut attempts = Attempts::new();
    start_attempts(&mut attempts, context, index, forge(root, &subject, &key)?);

    let served = context.block_on(async { timeout(CONTROL_TIMEOUT, attempts.join_all()).await });
    served.map(drop).map_err(|_| "the attack proves nothing: its control was not served".into())
}

/// The subject and the current key of the workload's client.
fn client(context: &FaultContext) -> Result<(Subject, NodeKey), String> {
    let credentials = read_credentials_in(context.state.directory.client_files()).map_err(text)?;
    let identity = credentials.identity().map_err(text)?;
    let subject = Subject {
        cluster: identity.cluster,
        node: identity.node,
        role: identity.role,
        name: client_name_of(&credentials.chain[0]).unwrap_or_default(),
        hosts: Vec::new(),
    };
    Ok((subject, NodeKey::from_der(&credentials.key).map_err(text)?))
}

fn forge(root: &RootKey, subject: &Subject, key: &NodeKey) -> Result<Credentials, String> {
    let leaf =
        issue(root, subject, &key.public(), SystemTime::now(), LEAF_VALIDITY, &mut rand::rng());
    Ok(Credentials::new(key, &[leaf.map_err(text)?], &[root.cert_der()]))
}

/// Starts an attempt on each port of a member. Both kinds of client keep a connection for as long as
/// the member leaves it open, and then reconnect.
fn start_attempts(attempts: &mut Attempts, context: &FaultContext, index: usize, own: Credentials) {
    let directory = &context.state.directory;

    let (endpoints, credentials) = (directory.endpoints(&[index]), own.clone());
    attempts.spawn(async move {
        let client = until_ok(|| Client::connect(&endpoints, credentials.clone())).await;
        until_ok(|| client.range(RangeRequest::key(KEY))).await;
        "QUIC"
    });

    let addr = directory.grpc_addr(index).to_owned();
    attempts.spawn(async move {
        let channel = until_ok(|| channel(&addr, &own)).await;
        let request = etcdserverpb::RangeRequest { key: KEY.into(), ..Default::default() };
        until_ok(|| async { KvClient::new(channel.clone()).range(request.clone()).await }).await;
        "gRPC"
    });
}

async fn until_ok<T, E, F: Future<Output = Result<T, E>>>(attempt: impl Fn() -> F) -> T {
    loop {
        if let Ok(value) = attempt().await {
            return value;
        }
        sleep(RETRY_DELAY).await;
    }
}

fn text(error: impl std::fmt::Display) -> String {
    error.to_string()
}
