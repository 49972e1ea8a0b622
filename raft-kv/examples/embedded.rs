//! Three managers of an orchestrator share their state. Each has one member in its process, and
//! only the leader makes decisions.
//!
//! Run it with `cargo run -p raft-kv --example embedded`. It ends by itself and prints what it did.

use std::net::UdpSocket;
use std::path::Path;
use std::time::Duration;

use raft_kv::cluster::MemberRole;
use raft_kv::{Client, Compare, Config, Node, Role, Txn, TxnOp};

type Failure = Box<dyn std::error::Error + Send + Sync>;

/// Each manager has its own directory. Its address usually comes from a configuration file; here it
/// is a free local port.
fn config(folder: &Path, name: &str) -> Result<Config, Failure> {
    let listen = UdpSocket::bind("127.0.0.1:0")?.local_addr()?;
    Ok(Config::new(folder.join(name), name, listen))
}

/// Writes a decision of the leader of `term`, unless a later leader has written one.
async fn decide(client: &Client, term: u64, decision: &str) -> Result<bool, Failure> {
    let (newest, revision) = match client.get("leader/term").await? {
        Some(kv) => (std::str::from_utf8(&kv.value)?.parse()?, kv.mod_revision),
        None => (0, 0),
    };
    if newest > term {
        return Ok(false);
    }
    let txn = Txn::new().when([Compare::mod_revision("leader/term").equals(revision)]).then([
        TxnOp::put("leader/term", term.to_string()),
        TxnOp::put("decision", decision.to_owned()),
    ]);
    Ok(client.txn(txn).await?.1.succeeded)
}

/// New members vote once they have received the state.
async fn wait_for_voters(client: &Client, count: usize) -> Result<(), Failure> {
    while client.members().await?.1.iter().filter(|member| member.role == MemberRole::Voter).count()
        < count
    {
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
    Ok(())
}

#[tokio::main]
async fn main() -> Result<(), Failure> {
    let folder = tempfile::tempdir()?;

    // The first manager creates the cluster. The others join it with a token.
    let first = Node::start(config(folder.path(), "manager-1")?).await?;
    let token = first.client().join_token(Role::Manager).await?;
    let second =
        Node::start(config(folder.path(), "manager-2")?.join(&token, [first.addr()])).await?;
    let third =
        Node::start(config(folder.path(), "manager-3")?.join(&token, [first.addr()])).await?;
    tokio::time::timeout(Duration::from_secs(10), wait_for_voters(&first.client(), 3)).await??;
    println!("three managers form cluster {}", first.cluster());

    // Every manager can write. The others can read the value at once, and watch for changes.
    let mut changes = third.client().watch_prefix("services/").await?;
    second.client().put("services/web", "replicas=3").await?;
    let web =
        third.client().get("services/web").await?.ok_or("a read must see an earlier write")?;
    println!("manager-3 reads services/web = {}", web.value.escape_ascii());
    if let Some(event) = changes.next().await.transpose()? {
        println!("manager-3 is notified of {}", event.kv.key.escape_ascii());
    }

    // The leader decides. Each later leader has a higher term, so that a former one is rejected.
    let mut leadership = second.leadership();
    let before = *leadership.borrow();
    println!(
        "term {}: decided = {}",
        before.term,
        decide(&first.client(), before.term, "5 replicas").await?
    );
    first.shutdown().await?;
    let after = *leadership.wait_for(|now| now.term > before.term && now.leader.is_some()).await?;
    println!(
        "term {}: decided = {}",
        after.term,
        decide(&second.client(), after.term, "6 replicas").await?
    );
    let late = decide(&third.client(), before.term, "1 replica").await?;
    println!("term {}: decided = {late} (a former leader)", before.term);
    assert!(!late, "a former leader's decision was accepted");

    third.shutdown().await?;
    second.shutdown().await?;
    println!("stopped cleanly");
    Ok(())
}
