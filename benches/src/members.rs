//! Members of one cluster in this process, on loopback.

use std::path::Path;
use std::time::{Duration, Instant};

use raft_kv::{Config, MemberRole, Node, RaftRole, Role};
use test_kit::free_addr;

const START_LIMIT: Duration = Duration::from_secs(60);

/// Starts `count` members with their data below `dir`, and waits until all are voters.
///
/// # Errors
/// A member failed, or not all are voters in time.
pub async fn start(dir: &Path, count: u64) -> Result<Vec<Node>, String> {
    let config = |number: u64| {
        let name = format!("n{number}");
        Ok::<_, String>(Config::new(dir.join(&name), name, free_addr()?))
    };
    let first = Node::create(config(1)?).await.map_err(|error| error.to_string())?;
    let (client, seed) = (first.client(), vec![first.addr().to_owned()]);
    let token = client.join_token(Role::Manager).await.map_err(|error| error.to_string())?;
    let mut nodes = vec![first];
    for number in 2..=count {
        nodes.push(Node::join(config(number)?, &token, &seed).await.map_err(|error| error.to_string())?);
    }
    let began = Instant::now();
    loop {
        let members = client.members().await.map(|(_, members)| members).unwrap_or_default();
        if members.iter().filter(|member| member.role == MemberRole::Voter).count() as u64 == count {
            return Ok(nodes);
        }
        if began.elapsed() > START_LIMIT {
            return Err(format!("not all members are voters: {members:?}"));
        }
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
}

/// The index of the leader, once it is ready.
///
/// # Errors
/// There was no leader for a minute.
pub async fn leader(nodes: &[Node]) -> Result<usize, String> {
    let began = Instant::now();
    loop {
        let leads = nodes.iter().position(|node| {
            let leadership = *node.leadership().borrow();
            leadership.role == RaftRole::Leader && leadership.ready
        });
        if let Some(leader) = leads {
            return Ok(leader);
        }
        if began.elapsed() > START_LIMIT {
            return Err("there is no leader".to_owned());
        }
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
}
