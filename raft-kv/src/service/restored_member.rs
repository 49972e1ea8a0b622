//! The first start of a restored member: it gets its name, addresses and token, and waits for its list of members.
//!
//! etcd's guide restores a snapshot on every member. Here each restore makes a cluster of its own, and all of them
//! would serve the same clients.
//!
//! **Property:** at most one of them accepts a change. A restored cluster accepts none until it has a
//! majority of the list, and each member belongs to one cluster. Only listed members can join until then. A
//! member that finds another cluster earlier in the list also stops, so that the operator can let it join.

use std::time::Duration;

use raft_kv_formats::node_config::{NodeConfig, check_name};
use raft_kv_net::check_listen_addr;
use raft_kv_net::pki::{ClusterToken, JoinSecret, Keyring, MemberToken, NodeKey};
use raft_kv_rocks::state::StateDb;
use raft_kv_store::{StateMachine, StateStore, StateView, read};
use raft_kv_types::MemberRecord;
use raft_kv_types::error::{Error, Rejection, StorageFailure};

use super::node::Node;
use crate::ca::external_signer::Signer;
use crate::ca::issue::{LeafSigner, roots_of};
use crate::ca::tokens::{belongs_to_cluster, cluster_token_record};
use crate::member::config::{Tuning, state_options};
use crate::member::data_dir::DataDir;
use crate::member::keystore::Keystore;
use crate::member::start_error::StartError;
use crate::mutation;
use raft_kv_remote::find_cluster::{FoundServer, find_cluster};

/// Pause between two rounds of questions.
const PAUSE: Duration = Duration::from_secs(1);

/// Whether the state is that of a restored cluster that has not accepted a change yet.
fn is_waiting(view: &dyn StateView) -> Result<bool, StorageFailure> {
    Ok(read::holds_state(view)? && read::forming(view)?.is_some() && read::epoch(view)? > 1)
}

/// Gives a [provisional](NodeConfig::is_provisional) member the name and addresses in `node`, and a certificate for
/// them. It can be repeated until `node` is stored.
pub(super) async fn complete(
    dir: &DataDir,
    node: &mut NodeConfig,
    client_url: String,
    (keystore, external): (&Keystore, Option<&Signer>),
    tuning: &Tuning,
) -> Result<(), StartError> {
    check_name(&node.name)?;
    check_listen_addr(node.listen_addr)?;
    let state = StateDb::open(&dir.join("state"), state_options(tuning))?;
    let empty =
        || StartError::data_dir(dir.path(), "its state is empty; restore into an empty directory again");
    let machine = StateMachine::open(state.clone())?.ok_or_else(empty)?;
    let trusted = state.view(read::trusted)?;
    let clusters = (node.cluster, &state.view(read::predecessors)?[..]);
    let member = MemberRecord {
        id: node.node,
        name: node.name.clone(),
        addr: node.advertise_addr.clone(),
        client_url,
    };
    let signer = LeafSigner { keyring: &keystore.keyring(), external, validity: tuning.leaf_validity };
    let key = NodeKey::from_der(&keystore.load()?.key)?;
    let (credentials, record) =
        signer.first_member(trusted.issuing_root(), &roots_of(&trusted), clusters, &member, key).await?;
    machine.set_first_member(&member, &record)?;
    keystore.save(&credentials)?;
    node.members = vec![(member.id, member.addr)];
    node.is_provisional = false;
    Ok(())
}

/// Before the threads start: lets a restored member that is still alone take its cluster token, and wait for its
/// list, which has this many `others`. Without a list, it serves at once.
pub(super) fn await_list(
    state: &StateDb,
    node: &NodeConfig,
    keyring: &Keyring,
    token: Option<&str>,
    others: usize,
) -> Result<(), StartError> {
    if !state.view(|view| Ok::<_, StorageFailure>(is_waiting(view)? && read::joined_members(view)? == 1))? {
        return Ok(());
    }
    match token.map(str::parse).transpose()? {
        Some(MemberToken::Cluster(token)) if !node.distrusts_token => {
            raft_kv_store::add_token(state, cluster_token_record(&token, keyring))?;
        }
        Some(token) if others > 0 && !state.view(|view| belongs_to_cluster(&token, view, keyring))? => {
            let what =
                if node.distrusts_token { "a thief may know it" } else { "it belongs to the old cluster" };
            let why = format!(
                "this member was restored, and does not take it, because {what}. Start the member without `join`, run \
                 `raft-kv token rotate cluster --out FILE`, and give that file to all members"
            );
            return Err(Rejection::invalid("token", why).into());
        }
        _ => {}
    }
    let members = if mutation!(ServeRestoredAlone) { 1 } else { others.div_ceil(2) + 1 };
    if members > 1 {
        tracing::info!(
            "the restored cluster waits for a majority of the members in --join; start them with empty data directories, \
             or start this member without --join, before any has joined, to let it serve alone"
        );
    }
    Ok(raft_kv_store::await_members(state, members as u64)?)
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
