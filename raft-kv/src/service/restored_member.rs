//! The start of a restored member that was given a list of members.
//!
//! etcd's guide restores a snapshot on every member. Here each restore makes a cluster of its own, and all of them
//! would serve the same clients.
//!
//! **Property:** at most one of them accepts a change. A restored cluster accepts none until it has a
//! majority of the list, and each member belongs to one cluster. Only listed members can join until then. A
//! member that finds another cluster earlier in the list also stops, so that the operator can let it join.

use std::time::Duration;

use raft_kv_net::pki::{ClusterToken, JoinSecret, MemberToken};
use raft_kv_rocks::state::StateDb;
use raft_kv_store::{StateStore, StateView, read};
use raft_kv_types::error::{Error, Rejection, StorageFailure};

use super::node::Node;
use crate::member::start_error::StartError;
use crate::mutation;
use raft_kv_remote::find_cluster::{FoundServer, find_cluster};

/// Pause between two rounds of questions.
const PAUSE: Duration = Duration::from_secs(1);

/// Whether the state is that of a restored cluster that has not accepted a change yet.
fn is_waiting(view: &dyn StateView) -> Result<bool, StorageFailure> {
    Ok(read::holds_state(view)? && read::forming(view)?.is_some() && read::epoch(view)? > 1)
}

/// Before the threads start: lets a restored member that is still alone wait for its list, which has this many
/// `others`. Without a list, it serves at once.
pub(super) fn await_list(state: &StateDb, others: usize) -> Result<(), StorageFailure> {
    if !state.view(|view| Ok::<_, StorageFailure>(is_waiting(view)? && read::joined_members(view)? == 1))? {
        return Ok(());
    }
    let members = if mutation!(ServeRestoredAlone) { 1 } else { others.div_ceil(2) + 1 };
    if members > 1 {
        tracing::info!(
            "the restored cluster waits for a majority of the members in --join; start them with empty data directories, \
             or start this member without --join, before any has joined, to let it serve alone"
        );
    }
    raft_kv_store::await_members(state, members as u64)
}

/// While a restored member waits, asks the `others` of its list whether they belong to another cluster. Completes only
/// if one of the first `earlier` does.
pub(super) async fn find_rival(
    node: &Node,
    others: &[String],
    earlier: usize,
    token: Option<&str>,
) -> StartError {
    let secret = match token.and_then(|token| token.parse().ok()) {
        Some(MemberToken::Cluster(token)) => token.secret(),
        _ => ClusterToken::generate().secret(),
    };
    let mut unknown: Vec<_> = others.iter().enumerate().collect();
    while node.service.member.read(is_waiting) == Ok(true) {
        let asked = unknown.iter().map(|(_, addr)| is_other_cluster(node, addr, &secret));
        let answers = futures_util::future::join_all(asked).await;
        for ((position, addr), is_other) in std::mem::take(&mut unknown).into_iter().zip(answers) {
            let why = |advice: &str| {
                format!(
                    "this member was restored from a backup, but {addr} belongs to another cluster. Restore on one \
                     member only: {advice}. If {addr} is a member of the old cluster or of an empty one, stop it, empty \
                     its directory, and give it the complete list of members"
                )
            };
            let join = "check that the other cluster has your data, and move the data directory of this member away; it then joins";
            match is_other {
                true if position < earlier => {
                    return StartError::data_dir(node.data_dir(), why(join));
                }
                true => tracing::error!(
                    "{}",
                    why(&format!("if {addr} accepts writes, {join}; otherwise, empty that one"))
                ),
                false => unknown.push((position, addr)),
            }
        }
        tokio::time::sleep(PAUSE).await;
    }
    std::future::pending().await
}

/// Whether the server at `addr` has a cluster, and it is not that of `node`.
async fn is_other_cluster(node: &Node, addr: &str, secret: &JoinSecret) -> bool {
    let is_stranger = async || matches!(node.endpoint.connect_to(addr, None).await, Err(Error::Rejected(_)));
    // It may join in between.
    is_stranger().await
        && matches!(
            find_cluster(secret, addr, None).await,
            Ok(FoundServer::Member(_)) | Err(Error::Rejected(Rejection::InvalidJoinToken { .. }))
        )
        && is_stranger().await
}
