//! The first start of a restored member, in which it receives its name, its addresses and a
//! matching certificate.

use raft_kv_formats::node_config::{NodeConfig, check_name};
use raft_kv_net::check_listen_addr;
use raft_kv_pki::NodeKey;
use raft_kv_rocks::state::StateDb;
use raft_kv_store::{StateMachine, StateStore, read};
use raft_kv_types::MemberRecord;

use crate::ca::external_signer::Signer;
use crate::ca::issue::{LeafSigner, roots_of};
use crate::error::StartError;
use crate::member::config::Tuning;
use crate::member::disk::data_dir::DataDir;
use crate::member::disk::keystore::Keystore;

/// Gives a [provisional](NodeConfig::is_provisional) member the name and addresses in `node`, and
/// issues a certificate for them. This can safely be repeated until `node` has been stored.
pub(crate) async fn complete(
    dir: &DataDir,
    node: &mut NodeConfig,
    client_url: String,
    (keystore, external): (&Keystore, Option<&Signer>),
    tuning: &Tuning,
) -> Result<(), StartError> {
    check_name(&node.name)?;
    check_listen_addr(node.listen_addr)?;

    let state = StateDb::open(&dir.join("state"), tuning.memory.state_options())?;
    let empty = || {
        StartError::data_dir(
            dir.path(),
            "its state is empty; restore into an empty directory again",
        )
    };
    let mut machine = StateMachine::open(state.clone())?.ok_or_else(empty)?;

    let trusted = state.view(read::trusted)?;
    let clusters = (node.cluster, &state.view(read::predecessors)?[..]);
    let member = MemberRecord {
        id: node.node,
        name: node.name.clone(),
        addr: node.advertise_addr.clone(),
        client_url,
    };

    let signer =
        LeafSigner { keyring: &keystore.keyring(), external, validity: tuning.leaf_validity };
    let key = NodeKey::from_der(&keystore.load()?.key)?;
    let (credentials, record) = signer
        .first_member(trusted.issuing_root(), &roots_of(&trusted), clusters, &member, key)
        .await?;

    machine.set_first_member(&member, &record)?;
    keystore.save(&credentials)?;
    node.members = vec![(member.id, member.addr)];
    node.is_provisional = false;
    Ok(())
}
