//! The smallest program that links raft-kv: a member makes a bad change, and rolls it back.

use raft_kv::history::NewPoint;
use raft_kv::{Client, Config, Node};

#[tokio::main]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    // Creates a cluster in `data`, or restarts it. Others would add `.join(token, [member])`.
    let addr = std::env::args().nth(1).unwrap_or("127.0.0.1:2380".into());
    let node = Node::start(Config::new("data", "one", addr.parse()?)).await?;
    let client = node.client();

    // A write returns when a majority of the members has it on disk.
    client.put("services/web", "web:1").await?;
    client.create_point("before-deploy", NewPoint::default()).await?;

    client.put("services/web", "web:broken").await?;
    client.put("services/debug", "shell:1").await?;
    show("deployed", &client).await?;

    client.rollback("before-deploy", None).await?;
    show("rolled back", &client).await?;

    client.remove_point("before-deploy").await?;
    Ok(node.shutdown().await?)
}

async fn show(when: &str, client: &Client) -> Result<(), raft_kv::Error> {
    for kv in client.get_prefix("services/").await? {
        println!("{when}: {} = {}", kv.key.escape_ascii(), kv.value.escape_ascii());
    }
    Ok(())
}
