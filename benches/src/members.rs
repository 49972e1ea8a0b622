//! Members of one cluster in this process, on loopback.

use std::path::Path;
use std::time::Duration;

use raft_kv::cluster::{MemberRole, RaftRole};
use raft_kv::{Config, Node, Role};
use test_kit::free_addr;

use crate::error::Result;
use crate::wait::retry;

const START_TIMEOUT: Duration = Duration::from_secs(60);

/// Starts `count` members with their data below `dir`, and waits until all are voters.
///
/// # Errors
/// A member failed, or not all are voters in time.
pub async fn start(dir: &Path, count: u64) -> Result<Vec<Node>> {
    let config = |number: u64| {
        let name = format!("n{number}");
        free_addr().map(|addr| Config::new(dir.join(&name), name, addr))
    };
    let first = Node::create(config(1)?).await?;
    let (client, seed) = (first.client(), vec![first.addr().to_owned()]);
    let token = client.join_token(Role::Manager).await?;

    let mut nodes = vec![first];
    for number in 2..=count {
        nodes.push(Node::join(config(number)?, &token, &seed).await?);
    }

    let all_vote = async || {
        let members = client.members().await?.body;
        let voters =
            members.iter().filter(|member| member.role == MemberRole::Voter).count() as u64;
        if voters == count {
            Ok(())
        } else {
            Err(format!("not all members are voters: {members:?}").into())
        }
    };
    retry(START_TIMEOUT, all_vote).await.map(|()| nodes)
}

/// The index of the leader, once it is ready.
///
/// # Errors
/// There was no leader for a minute.
pub async fn leader(nodes: &[Node]) -> Result<usize> {
    let leads = |node: &Node| {
        let leadership = *node.leadership().borrow();
        leadership.role == RaftRole::Leader && leadership.ready
    };
    retry(START_TIMEOUT, async || Ok(nodes.iter().position(leads).ok_or("there is no leader")?))
        .await
}

/// Stops the members, one after the other.
///
/// # Errors
/// A member has failed.
pub async fn shut_down(nodes: Vec<Node>) -> Result {
    for node in nodes {
        node.shutdown().await?;
    }
    Ok(())
}
