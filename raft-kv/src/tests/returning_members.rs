//! Members that were offline while other members were replaced, and that no member from their own
//! time can help.

use std::path::Path;

use super::support::{
    cluster, config, end, eventually, join, make_leader, retried, tuning, wait_for_voters,
};
use crate::Node;
use crate::config::Overrides;

/// Adds a member called `name` through `old`, and then removes `old`.
async fn replace(dir: &Path, old: Node, name: &str) -> Node {
    let new = join(&old, config(dir, name)).await;
    wait_for_voters(&old.client(), 4).await;
    make_leader(&old.client(), &new).await;

    retried(async || new.client().remove_member(old.id(), true).await).await;
    end([old]).await;
    new
}

/// Starts the member in `dir` again, with the address of `other` as its only join address.
async fn open_with_address_of(dir: &Path, other: &Node) -> Node {
    let overrides = Overrides::default().endpoints(vec![other.addr().to_owned()]);
    retried(|| Node::open(dir, overrides.clone(), tuning())).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn a_returning_member_forms_a_quorum_with_a_member_that_it_has_never_seen() {
    let dir = tempfile::tempdir().unwrap();
    let [a, b, c] = cluster(dir.path(), &["a", "b", "c"]).await.try_into().unwrap();
    c.shutdown().await.unwrap();
    let d = replace(dir.path(), a, "d").await;
    b.shutdown().await.unwrap();

    let c = open_with_address_of(&dir.path().join("c"), &d).await;
    eventually("the two members accept writes", async || c.client().put("k", "v").await.ok()).await;
    end([c, d]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn a_returning_member_learns_of_its_leader_from_a_member_that_it_has_never_seen() {
    let dir = tempfile::tempdir().unwrap();
    let [a, b, c] = cluster(dir.path(), &["a", "b", "c"]).await.try_into().unwrap();
    c.shutdown().await.unwrap();
    let d = replace(dir.path(), a, "d").await;
    let leader = replace(dir.path(), b, "e").await;

    let c = open_with_address_of(&dir.path().join("c"), &d).await;
    eventually("the member has caught up", async || c.client().put("k", "v").await.ok()).await;
    end([c, d, leader]).await;
}
