//! Test clusters in this process. Each member has its own directory and port.

use std::fmt::Display;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use raft_kv_pki::NodeKey;
use test_kit::free_addr;

use crate::certificates::IssuedFor;
use crate::client::Reply;
use crate::cluster::MemberRole;
use crate::config::{FreeSpace, Overrides};
use crate::monitoring::{Alert, AlertKind};
use crate::{Client, Config, Credentials, Error, Node, PutRequest, Role, Tuning};

pub fn tuning() -> Tuning {
    Tuning::default().log_segment_bytes(1024 * 1024).listen_before_create(Duration::ZERO)
}

pub fn config(dir: &Path, name: &str) -> Config {
    Config::new(dir.join(name), name, free_addr().unwrap()).tuning(tuning())
}

/// Repeats an attempt until it succeeds. For example, the directory and the port of a member are in
/// use for a moment after its end.
pub async fn retried<T, E: Display>(mut attempt: impl AsyncFnMut() -> Result<T, E>) -> T {
    let deadline = Instant::now() + Duration::from_secs(60);
    loop {
        match attempt().await {
            Ok(value) => return value,
            Err(error) => assert!(Instant::now() < deadline, "{error}"),
        }
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
}

/// Waits until `check` returns a value.
pub async fn eventually<T>(what: &str, mut check: impl AsyncFnMut() -> Option<T>) -> T {
    retried(async || check().await.ok_or_else(|| format!("not in time: {what}"))).await
}

/// Waits until `check` is true.
pub async fn until(what: &str, mut check: impl AsyncFnMut() -> bool) {
    eventually(what, async || check().await.then_some(())).await;
}

/// Runs a test on this thread alone.
pub fn block_on<T>(test: impl Future<Output = T>) -> T {
    tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap().block_on(test)
}

pub async fn wait_for_voters(client: &Client, count: usize) {
    until(&format!("{count} members vote"), async || voters(client).await == count).await;
}

/// Waits until the member serves a linearizable read.
pub async fn wait_for_leader(node: &Node) {
    retried(async || node.client().get("k").await).await;
}

/// Asks through `client` that `node` leads, until it does.
pub async fn make_leader(client: &Client, node: &Node) {
    let leads = async || {
        let _ = client.move_leader(Some(node.id())).await;
        node.leadership().borrow().leader == Some(node.id())
    };
    until("the member leads", leads).await;
}

/// The last log entry that is committed.
pub async fn committed(client: &Client) -> u64 {
    client.info().await.unwrap().body.committed
}

pub async fn voters(client: &Client) -> usize {
    let members =
        client.members().await.map(|Reply { body: members, .. }| members).unwrap_or_default();
    members.iter().filter(|member| member.role == MemberRole::Voter).count()
}

/// The active alerts with the cause `kind`, as `node` lists them.
pub fn alerts_of(node: &Node, kind: AlertKind) -> Vec<Alert> {
    node.watch_alerts().borrow().iter().filter(|alert| alert.kind == kind).cloned().collect()
}

/// Waits until `node` lists an alert with the cause `kind`, and returns it.
pub async fn raised(node: &Node, kind: AlertKind) -> Alert {
    eventually(kind.as_str(), async || alerts_of(node, kind).pop()).await
}

pub fn put(key: &str, value: &str) -> PutRequest {
    PutRequest::new(key.to_owned(), value.to_owned())
}

pub async fn value(client: &Client, key: &str) -> Option<String> {
    let found = client.get(key.to_owned()).await.unwrap();
    found.map(|kv| String::from_utf8(kv.value.to_vec()).unwrap())
}

/// A failing test shows the logs of its members. `RUST_LOG=debug` shows more.
pub fn logs() {
    let _ = tracing_subscriber::fmt()
        .with_env_filter(std::env::var("RUST_LOG").unwrap_or_else(|_| "info".to_owned()))
        .with_test_writer()
        .try_init();
}

/// A simulated disk with `free` bytes of free space.
pub fn free_space(free: &Arc<AtomicU64>) -> FreeSpace {
    let free = free.clone();
    FreeSpace::Custom(Arc::new(move || free.load(Ordering::Relaxed)))
}

/// Starts a cluster, and waits until all its members vote.
pub async fn cluster(dir: &Path, names: &[&str]) -> Vec<Node> {
    cluster_with(dir, names, &tuning()).await
}

pub async fn cluster_with(dir: &Path, names: &[&str], tuning: &Tuning) -> Vec<Node> {
    cluster_of(names.iter().map(|name| config(dir, name).tuning(tuning.clone()))).await
}

pub async fn cluster_of(configs: impl IntoIterator<Item = Config>) -> Vec<Node> {
    logs();
    let mut configs = configs.into_iter();
    let first = Node::create(configs.next().unwrap()).await.unwrap();
    let (token, endpoints) =
        (first.client().join_token(Role::Manager).await.unwrap(), [first.addr().to_owned()]);
    let mut nodes = vec![first];
    for config in configs {
        nodes.push(Node::join(config, &token, &endpoints).await.unwrap());
    }
    wait_for_voters(&nodes[0].client(), nodes.len()).await;
    nodes
}

/// Adds a member to the cluster of `through`. Does not wait until it votes.
pub async fn join(through: &Node, config: Config) -> Node {
    let token = through.client().join_token(Role::Manager).await.unwrap();
    Node::join(config, &token, &[through.addr().to_owned()]).await.unwrap()
}

/// Starts the member in `dir` again.
pub async fn open(dir: &Path) -> Node {
    Node::open(dir, Overrides::default(), tuning()).await.unwrap()
}

/// Shuts the members down in order. None of them may have failed.
pub async fn shut_down(nodes: impl IntoIterator<Item = Node>) {
    for node in nodes {
        node.shutdown().await.unwrap();
    }
}

/// Like [`shut_down`], for members that may have failed.
pub async fn end(nodes: impl IntoIterator<Item = Node>) {
    for node in nodes {
        let _ = node.shutdown().await;
    }
}

/// The credentials of a new client.
pub async fn issued(node: &Node, name: &str, issued_for: IssuedFor) -> Credentials {
    let (key, own) = (NodeKey::generate(), node.client());
    let issued = own.issue_certificate(name, Role::Client, issued_for, key.request().into()).await;
    let (chain, roots) = issued.unwrap();
    Credentials::new(&key, &chain, &roots)
}

pub async fn connect(node: &Node, credentials: &Credentials) -> Result<Client, Error> {
    Client::connect(&[node.addr().to_owned()], credentials.clone()).await
}

/// A new client with a certificate of its own, connected to `node`.
pub async fn new_client(node: &Node, name: &str, issued_for: IssuedFor) -> Client {
    connect(node, &issued(node, name, issued_for).await).await.unwrap()
}

/// The total size of the files below `path`, in bytes. A file is counted once for each of its links.
pub(crate) fn bytes_below(path: &std::path::Path) -> u64 {
    let Ok(entries) = std::fs::read_dir(path) else {
        return path.metadata().map_or(0, |file| file.len());
    };
    entries.flatten().map(|entry| bytes_below(&entry.path())).sum()
}
