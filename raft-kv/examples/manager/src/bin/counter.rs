//! The smallest program that links raft-kv. It counts its own starts in a cluster of one member.

use raft_kv::{Config, Node};

#[tokio::main]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    // Creates a cluster in `data`, or restarts it. More members would add `.join(token, [addr])`.
    let addr = std::env::args().nth(1).unwrap_or("127.0.0.1:2380".into());
    let node = Node::start(Config::new("data", "one", addr.parse()?)).await?;
    let client = node.client();

    let starts: u64 = match client.get("starts").await? {
        Some(kv) => std::str::from_utf8(&kv.value)?.parse()?,
        None => 0,
    };
    // Returns when a majority of the members has the value on disk.
    client.put("starts", (starts + 1).to_string()).await?;
    println!("start number {}", starts + 1);

    node.shutdown().await?;
    Ok(())
}
