//! Members that join without a token, as those of etcd do.

use std::path::Path;
use std::time::Duration;

use raft_kv_net::PeerProver;
use raft_kv_remote::find_cluster::{FoundServer, find_cluster};
use raft_kv_types::{MemberRole, NodeStanding};

use super::support::{
    block_on, config, end, retried, tuning, until, wait_for_leader, wait_for_voters,
};
use crate::client::Reply;
use crate::config::Peers;
use crate::start::create_member::NewMember;
use crate::{Config, Node, StartError};

fn with_peers(config: Config, members: &[String]) -> Config {
    let peers = Peers { members: members.to_vec(), certificates: None };
    config.peers(peers).tuning(tuning().listen_before_create(Duration::ZERO))
}

/// One attempt of a new member that advertises `addr`.
async fn ask(through: &Node, name: &str, addr: &str) -> Result<(), StartError> {
    let dir = tempfile::tempdir().unwrap();
    let new = NewMember::prepare(config(dir.path(), name).advertise_addr(addr.to_owned()))?;
    let prover = PeerProver::read(None)?;
    let FoundServer::Member(connection) = find_cluster(&prover, through.addr(), None).await? else {
        panic!("it has a cluster");
    };
    new.ask_to_join(&prover, async { Ok(connection) }).await.map(drop)
}

async fn three(dir: &Path) -> Vec<Node> {
    let configs = ["a", "b", "c"].map(|name| config(dir, name));
    let members = configs.each_ref().map(|config| config.listen_addr.to_string());
    let starts = configs.map(|config| Node::start(with_peers(config, &members)));
    let nodes = futures_util::future::try_join_all(starts).await.unwrap();
    wait_for_voters(&nodes[0].client(), 3).await;
    nodes
}

#[tokio::test]
#[ignore = "slow"]
async fn the_first_list_admits_each_member_once() {
    let dir = tempfile::tempdir().unwrap();
    let mut nodes = three(dir.path()).await;
    let lost = nodes.pop().unwrap();
    let addr = lost.addr().to_owned();
    let id = lost.id();
    end([lost]).await;
    assert!(ask(&nodes[0], "c", &addr).await.is_err());

    retried(async || nodes[0].client().remove_member(id, true).await).await;
    let why = ask(&nodes[0], "c", &addr).await.unwrap_err().to_string();
    assert!(why.contains("does not expect it"), "{why}");
    end(nodes).await;
}

#[test]
#[ignore = "slow"]
fn a_peer_joins_only_other_peers_and_also_from_behind_nat() {
    let joins = |admits_peers: bool, addr: &str| {
        block_on(async {
            let dir = tempfile::tempdir().unwrap();
            let config = config(dir.path(), "a");
            let node = Node::start(if admits_peers { with_peers(config, &[]) } else { config })
                .await
                .unwrap();
            retried(async || node.client().add_member(addr, false).await).await;
            let joined = ask(&node, "b", addr).await;
            end([node]).await;
            joined.is_ok()
        })
    };
    assert!(joins(true, "192.0.2.1:1") && !joins(false, "127.0.0.1:1"));
}

/// The first member of kubeadm lists only itself.
#[tokio::test]
#[ignore = "slow"]
async fn a_member_that_lost_its_disk_serves_no_second_cluster() {
    let dir = tempfile::tempdir().unwrap();
    let mut nodes = three(dir.path()).await;
    let lost = nodes.remove(0);
    let empty =
        with_peers(Config::new(dir.path().join("empty"), "a", lost.addr().parse().unwrap()), &[]);
    end([lost]).await;

    // The others may call it before its start has ended.
    let start = async || match Node::start(empty.clone()).await {
        Err(error) if error.to_string().contains("second cluster") => Ok(None),
        started => started.map(Some),
    };
    if let Some(second) = retried(start).await {
        tokio::time::timeout(Duration::from_secs(60), second.stopped()).await.expect("it stops");
    }

    let is_refused = async || {
        Node::start(empty.clone()).await.unwrap_err().to_string().contains("second cluster")
    };
    until("it stays stopped", is_refused).await;
    end(nodes).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn an_announced_learner_keeps_its_id_and_waits_for_its_promotion() {
    let dir = tempfile::tempdir().unwrap();
    let first = Node::start(with_peers(config(dir.path(), "a"), &[])).await.unwrap();
    let client = first.client();

    let start = async |name, is_learner| {
        let config = with_peers(config(dir.path(), name), &[first.addr().to_owned()]);
        let Reply { body: members, .. } =
            retried(async || client.add_member(config.listen_addr.to_string(), is_learner).await)
                .await;
        let id = members.iter().find(|member| member.record.is_announced()).unwrap().record.id;
        // No certificate with this ID is accepted yet.
        assert_eq!(
            first.service().member.read(|view| raft_kv_store::read::standing(view, id)),
            Ok(NodeStanding::Unknown)
        );
        let node = Node::start(config).await.unwrap();
        assert_eq!(node.id(), id);
        wait_for_leader(&node).await;
        node
    };

    let learner = start("b", true).await;
    retried(async || learner.client().put("key", "value").await).await;

    let voter = start("c", false).await;
    wait_for_voters(&client, 2).await;

    let members = client.members().await.unwrap().body;
    assert!(
        members
            .iter()
            .any(|member| member.record.name == "b" && member.role == MemberRole::Learner),
        "{members:?}"
    );

    retried(async || client.promote_member(learner.id()).await).await;
    wait_for_voters(&client, 3).await;
    end([first, learner, voter]).await;
}
