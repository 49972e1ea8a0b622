//! Test clusters in this process. Each member has its own directory and port.

use std::path::Path;
use std::time::{Duration, Instant};

use test_kit::free_addr;

use crate::{Client, Config, MemberRole, Node, PutRequest, Role, Tuning};

pub fn tuning() -> Tuning {
    Tuning::default().log_segment_bytes(1024 * 1024)
}

pub fn config(dir: &Path, name: &str) -> Config {
    Config::new(dir.join(name), name, free_addr().unwrap()).tuning(tuning())
}

/// Repeats an attempt until it succeeds. For example, the directory and the port of a member are in use
/// for a moment after its end.
pub async fn retried<T, E, F>(mut attempt: impl FnMut() -> F) -> T
where
    E: std::fmt::Display,
    F: Future<Output = Result<T, E>>,
{
    let deadline = Instant::now() + Duration::from_secs(60);
    loop {
        match attempt().await {
            Ok(value) => return value,
            Err(error) => assert!(Instant::now() < deadline, "{error}"),
        }
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
}

pub async fn eventually<T, F: Future<Output = Option<T>>>(what: &str, mut check: impl FnMut() -> F) -> T {
    retried(|| {
        let checked = check();
        async move { checked.await.ok_or_else(|| format!("not in time: {what}")) }
    })
    .await
}

pub async fn voters(client: &Client) -> usize {
    let members = client.members().await.map(|(_, members)| members).unwrap_or_default();
    members.iter().filter(|member| member.role == MemberRole::Voter).count()
}

pub fn put(key: &str, value: &str) -> PutRequest {
    PutRequest::new(key.to_owned(), value.to_owned())
}

pub async fn value(client: &Client, key: &str) -> Option<String> {
    let found = client.get(key.to_owned()).await.unwrap();
    found.map(|kv| String::from_utf8(kv.value.to_vec()).unwrap())
}

/// Set `RUST_LOG=debug` to see the logs of a failing test.
pub fn logs() {
    let _ = tracing_subscriber::fmt()
        .with_env_filter(tracing_subscriber::EnvFilter::from_default_env())
        .with_test_writer()
        .try_init();
}

pub async fn cluster(dir: &Path, names: &[&str]) -> Vec<Node> {
    logs();
    let first = Node::create(config(dir, names[0])).await.unwrap();
    let token = first.client().join_token(Role::Manager).await.unwrap();
    let mut nodes = vec![first];
    for name in &names[1..] {
        let endpoints = vec![nodes[0].addr().to_owned()];
        nodes.push(Node::join(config(dir, name), &token, &endpoints).await.unwrap());
    }
    let count = names.len();
    eventually("all members are voters", || async {
        (voters(&nodes[0].client()).await == count).then_some(())
    })
    .await;
    nodes
}
