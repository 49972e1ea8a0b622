//! The first program of `docs/src/get-started/link.md`.

use raft_kv::{Config, Node};

#[tokio::main]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    let args: Vec<String> = std::env::args().skip(1).collect();
    let [name, listen_addr, join @ ..] = &args[..] else {
        return Err("usage: manager NAME IP:PORT [MEMBER]".into());
    };

    // Creates a cluster, joins one, or restarts the member whose data is in the directory.
    let mut config = Config::new(format!("data/{name}"), name, listen_addr.parse()?);
    if let [member] = join {
        // Other users of the machine could see a token in the arguments.
        config = config.join(std::env::var("RAFT_KV_TOKEN").unwrap_or_default(), [member]);
    }
    let node = Node::start(config).await?;
    let client = node.client();
    println!("{name} is running");

    client.put(format!("services/{name}"), "started").await?;
    let mut watch = client.watch_prefix("services/").await?;
    loop {
        tokio::select! {
            Some(event) = watch.next() => println!("{:?}", event?),
            _ = tokio::signal::ctrl_c() => break,
        }
    }

    // An open watch would delay the shutdown by two seconds.
    drop(watch);
    // Moves the leadership to another member first, so that no write fails.
    node.shutdown().await?;
    Ok(())
}
