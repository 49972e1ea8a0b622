//! Members that are started with a cluster token and the same list of addresses, and members that
//! replace others.

use std::collections::BTreeSet;
use std::fs;
use std::net::SocketAddr;
use std::path::Path;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use raft_kv_formats::messages::{JoinRequest, Request, Response, ServiceResult, WaitingMember};
use raft_kv_net::MemberConnection;
use raft_kv_pki::ext::ClusterTokenExt;
use raft_kv_pki::{JoinSecret, TokenClaim};
use raft_kv_types::codec::Wire;
use test_kit::free_addr;

use super::support::{
    cluster, config, end, eventually, free_space, logs, make_leader, retried, shut_down, tuning,
    until, value, wait_for_leader, wait_for_voters,
};
use crate::backups::{RestorePlan, restore_backup};
use crate::certificates::{ClusterToken, NodeKey, credentials_of, readmit};
use crate::config::{ClusterToJoin, FreeSpace, holds_member};
use crate::{
    Client, Config, Credentials, Error, Node, NodeId, Rejection, Role, StartError, enroll,
};

/// The configurations of members that form a cluster.
fn configs(dir: &Path, names: &[&str]) -> Vec<Config> {
    logs();
    let token = ClusterToken::generate().to_string();
    let configs: Vec<Config> = names.iter().map(|name| config(dir, name)).collect();
    let endpoints: Vec<String> =
        configs.iter().map(|config| config.listen_addr.to_string()).collect();
    configs.into_iter().map(|config| config.join(token.clone(), endpoints.clone())).collect()
}

/// Starts a member as soon as its address is free.
async fn started(config: &Config) -> Node {
    retried(async || {
        let started = Node::start(config.clone()).await;
        assert!(
            started.as_ref().err().is_none_or(|error| error.to_string().contains("in use")),
            "{started:?}"
        );
        started
    })
    .await
}

async fn have_joined(nodes: &[&Node]) {
    let client = nodes[0].client();
    wait_for_voters(&client, nodes.len()).await;
    let ids: BTreeSet<NodeId> = nodes.iter().map(|node| node.id()).collect();
    let members = client.members().await.unwrap().body;
    assert_eq!(members.iter().map(|member| member.record.id).collect::<BTreeSet<_>>(), ids);
    assert!(nodes.iter().all(|node| node.cluster() == nodes[0].cluster()));
}

/// Waits until a member listens at the address of `config`.
async fn listens(config: &Config) {
    let addr = config.listen_addr.to_string();
    eventually("the member listens", async || MemberConnection::unverified(&addr).await.ok()).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn members_form_one_cluster_in_any_start_order() {
    for order in [[0, 1, 2], [2, 1, 0]] {
        let dir = tempfile::tempdir().unwrap();
        let configs = configs(dir.path(), &["a", "b", "c"]);

        let start = |number: usize| {
            let (earlier, own) = (&order[..number], &configs[order[number]]);
            let configs = &configs;
            async move {
                for member in earlier {
                    listens(&configs[*member]).await;
                }
                started(own).await
            }
        };

        let (one, two, three) = tokio::join!(start(0), start(1), start(2));
        have_joined(&[&one, &two, &three]).await;

        let tokens = one.client().tokens().await.unwrap();
        assert_eq!(tokens.len(), 1);
        assert_eq!(tokens[0].0.as_str(), "cluster");
        assert_eq!(tokens[0].1.expires, None);
        shut_down([one, two, three]).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn the_first_member_returns_with_an_empty_disk() {
    let dir = tempfile::tempdir().unwrap();
    let configs = configs(dir.path(), &["a", "b", "c"]);
    let (a, b, c) = tokio::join!(started(&configs[0]), started(&configs[1]), started(&configs[2]));
    have_joined(&[&a, &b, &c]).await;
    a.client().put("k", "v").await.unwrap();
    let old = a.id();
    a.shutdown().await.unwrap();
    fs::remove_dir_all(&configs[0].data_dir).unwrap();

    let a = started(&configs[0]).await;
    assert_ne!(a.id(), old);
    have_joined(&[&a, &b, &c]).await;
    assert_eq!(value(&a.client(), "k").await.as_deref(), Some("v"));
    shut_down([a, b, c]).await;
}

/// The cluster calls only the second address of the list, because the first member was removed.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn no_cluster_is_created_while_another_member_of_the_list_is_called() {
    let dir = tempfile::tempdir().unwrap();
    let listed = configs(dir.path(), &["a", "b"]);
    let unlisted =
        ["c", "d"].map(|name| Config { join: listed[0].join.clone(), ..config(dir.path(), name) });
    let (a, b) = tokio::join!(started(&listed[0]), started(&listed[1]));
    let (c, d) = tokio::join!(started(&unlisted[0]), started(&unlisted[1]));
    have_joined(&[&a, &b, &c, &d]).await;

    let removed = a.id();
    a.shutdown().await.unwrap();
    retried(async || c.client().remove_member(removed, true).await).await;
    b.shutdown().await.unwrap();
    for config in listed.iter() {
        fs::remove_dir_all(&config.data_dir).unwrap();
    }

    let listening = listed[1]
        .clone()
        .tuning(tuning().listen_before_create(crate::internal_limits::LISTEN_BEFORE_CREATE));
    let (a, b) = tokio::join!(started(&listed[0]), started(&listening));
    assert_eq!([a.cluster(), b.cluster()], [c.cluster(); 2]);
    end([a, b, c, d]).await;
}

/// Whether a member that is alone in its list finds its cluster again, of which only others have
/// the data.
async fn finds_members_that_are_not_listed() -> bool {
    let dir = tempfile::tempdir().unwrap();
    let first = configs(dir.path(), &["a"]).remove(0);
    let a = started(&first).await;
    let unlisted =
        ["b", "c"].map(|name| Config { join: first.join.clone(), ..config(dir.path(), name) });
    let (b, c) = tokio::join!(started(&unlisted[0]), started(&unlisted[1]));
    have_joined(&[&a, &b, &c]).await;
    a.shutdown().await.unwrap();
    fs::remove_dir_all(&first.data_dir).unwrap();
    let a = started(
        &first.tuning(tuning().listen_before_create(crate::internal_limits::LISTEN_BEFORE_CREATE)),
    )
    .await;
    let is_same = a.cluster() == b.cluster();
    end([a, b, c]).await;
    is_same
}

#[test]
#[ignore = "slow"]
fn a_member_listens_for_its_cluster_before_it_creates_one() {
    assert!(super::support::block_on(finds_members_that_are_not_listed()));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn no_create_forbids_a_cluster_also_to_the_others() {
    let dir = tempfile::tempdir().unwrap();
    let alone = Node::start(config(dir.path(), "alone").no_create(true)).await.unwrap_err();
    assert!(alone.to_string().contains("Config::no_create"), "{alone}");
    for forbidding in [0, 1] {
        let mut configs = configs(&dir.path().join(forbidding.to_string()), &["a", "b"]);
        configs[forbidding].no_create = true;
        tokio::select! {
            started = futures_util::future::join_all(configs.iter().map(started)) => panic!("{started:?}"),
            () = tokio::time::sleep(std::time::Duration::from_secs(2)) => {}
        }
        assert!(!configs.iter().any(|config| holds_member(&config.data_dir)));
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn a_cluster_forms_if_a_read_replica_comes_first_in_the_list() {
    let dir = tempfile::tempdir().unwrap();
    let mut configs = configs(dir.path(), &["a", "b", "c"]);
    configs[0].kind = Some(crate::cluster::MemberKind::Replica);

    let nodes = futures_util::future::join_all(configs.iter().map(started)).await;
    eventually("a write succeeds", async || nodes[1].client().put("k", "v").await.ok()).await;
    assert!(nodes.iter().all(|node| node.cluster() == nodes[0].cluster()));
    end(nodes).await;
}

/// Tells the first member of the list that the one at `position` has no data.
async fn announce(config: &Config, position: u64, endpoints: &[String]) -> Result<Response, Error> {
    let first = config.listen_addr.to_string();
    announce_on(&MemberConnection::unverified(&first).await?, config, position, endpoints).await
}

/// Tells the first of three members, as soon as it listens, that the others have no data.
async fn announce_others(first: &Config, list: &[String]) {
    listens(first).await;
    for position in [1, 2] {
        // The member may close the connection before its response arrives.
        let _ = announce(first, position, list).await;
    }
}

/// The request with which the member `b` joins.
fn join_request(secret: &JoinSecret, key: &NodeKey, addr: &str) -> Request {
    let (secret, request) = (secret.to_text().into(), key.request().into());
    let (name, addr, client_url) = ("b".into(), addr.into(), String::new());
    Request::Join(JoinRequest {
        secret,
        request,
        name,
        addr,
        client_url,
        kind: None,
        unlock_proof: None,
    })
}

async fn announce_on(
    connection: &MemberConnection,
    config: &Config,
    position: u64,
    endpoints: &[String],
) -> Result<Response, Error> {
    let secret = config.join.as_ref().unwrap().token.0.parse::<ClusterToken>().unwrap().secret();
    let session = connection.session_id();

    let endpoints = secret.prove(TokenClaim::Endpoints(endpoints), &session);
    let proof = secret.prove(TokenClaim::Node, &session);

    let request = Request::FindCluster {
        proof,
        new_member: Some(WaitingMember {
            endpoints,
            position,
            can_create: true,
            is_searching: false,
        }),
    };
    let answered = connection.call(request.to_bytes()).await?;
    Ok(ServiceResult::from_bytes(answered).unwrap()?.1)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn the_first_member_creates_no_cluster_without_the_others() {
    let dir = tempfile::tempdir().unwrap();
    let configs = configs(dir.path(), &["a", "b", "c"]);
    let (first, list) = (&configs[0], configs[0].join.clone().unwrap().endpoints);
    let other_list: Vec<String> = list.iter().rev().cloned().collect();
    let mut starting = pin!(Node::start(first.clone()));
    let announced = async {
        listens(first).await;
        for _ in 0..3 {
            let same = announce(first, 1, &list).await;
            assert!(
                matches!(same, Ok(Response::NoCluster { same_endpoints: true, .. })),
                "{same:?}"
            );
            let other = announce(first, 2, &other_list).await;
            assert!(
                matches!(other, Ok(Response::NoCluster { same_endpoints: false, .. })),
                "{other:?}"
            );
        }
        assert!(!holds_member(&first.data_dir), "the third member may have data");
        // That was the only obstacle. The member may close the connection before its response
        // arrives.
        let _ = announce(first, 2, &list).await;
        until("the cluster is created", async || holds_member(&first.data_dir)).await;
    };
    tokio::select! {
        started = &mut starting => panic!("it must not serve clients alone: {started:?}"),
        () = announced => {}
    }

    // If the first member lost its disk now, or another process had its address, the others could
    // form another cluster. So this one accepts no changes yet, not even with its own certificate.
    let write = async {
        let (credentials, addr) = credentials_of(&first.data_dir).unwrap();
        let connect = || async {
            Client::connect(std::slice::from_ref(&addr), credentials.clone()).await.ok()
        };
        let client = eventually("the first member listens", connect).await;
        while client.put("k", "v").await.is_err() {}
    };
    let mut write = pin!(write);
    let second = async {
        let b = started(&configs[1]).await;
        wait_for_voters(&b.client(), 2).await;
        b
    };
    let b = tokio::select! {
        started = &mut starting => panic!("two of three members are not enough: {started:?}"),
        () = &mut write => panic!("a write was acknowledged before all members vote"),
        b = second => b,
    };
    let (a, (), c) = tokio::join!(starting, write, started(&configs[2]));
    let a = a.unwrap();
    have_joined(&[&a, &b, &c]).await;
    assert_eq!(value(&c.client(), "k").await.as_deref(), Some("v"));
    shut_down([a, b, c]).await;
}

/// Regression test: it took the members that wait for it for ones that reject its certificate.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn the_first_member_stops_just_after_it_created_the_cluster() {
    let dir = tempfile::tempdir().unwrap();
    let configs = configs(dir.path(), &["a", "b", "c"]);
    let (first, list) = (&configs[0], configs[0].join.clone().unwrap().endpoints);
    let created = async {
        announce_others(first, &list).await;
        until("the cluster is created", async || holds_member(&first.data_dir)).await;
    };
    tokio::select! {
        started = Node::start(first.clone()) => panic!("it must not serve clients alone: \
                                                        {started:?}"),
        () = created => {}
    }
    let again = retried(|| Node::start(first.clone()));
    let (a, b, c) = tokio::join!(again, started(&configs[1]), started(&configs[2]));
    have_joined(&[&a, &b, &c]).await;
    shut_down([a, b, c]).await;
}

/// Regression test: such members waited forever for the data of the old cluster.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn members_without_data_leave_a_cluster_that_no_longer_exists() {
    let dir = tempfile::tempdir().unwrap();
    let configs = configs(dir.path(), &["a", "b", "c"]);
    let (first, list) = (&configs[0], configs[0].join.clone().unwrap().endpoints);

    let joined = async {
        announce_others(first, &list).await;
        // Its disk has no space for the data.
        let full = tuning().free_space(FreeSpace::Custom(Arc::new(|| 0u64)));
        started(&configs[1].clone().tuning(full)).await
    };

    let b = tokio::select! {
        started = Node::start(first.clone()) => panic!("it must not serve clients alone: \
                                                        {started:?}"),
        b = joined => b,
    };

    let mut empty = first.clone();
    empty.data_dir = dir.path().join("empty");
    let again = async {
        b.stopped().await;
        assert!(b.leave_lost_cluster().await.unwrap());
        started(&configs[1]).await
    };

    let (a, b, c) = tokio::join!(started(&empty), again, started(&configs[2]));
    have_joined(&[&a, &b, &c]).await;
    shut_down([a, b, c]).await;
}

/// Regression test: members whose first certificates were not valid, because a clock was wrong,
/// could not get others until they voted.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn members_of_a_new_cluster_get_other_certificates() {
    let dir = tempfile::tempdir().unwrap();
    let configs = configs(dir.path(), &["a", "b", "c"]);
    let first = &configs[0];
    let ClusterToJoin { token, endpoints: list } = first.join.clone().unwrap();

    let (key, secret) = (NodeKey::generate(), token.0.parse::<ClusterToken>().unwrap().secret());

    let join = || async {
        let connection = MemberConnection::unverified(&list[0]).await.ok()?;
        announce_on(&connection, first, 1, &list).await.ok()?;
        let request = join_request(&secret, &key, &list[1]);
        let answered = connection.call(request.to_bytes()).await.ok()?;
        match ServiceResult::from_bytes(answered).unwrap() {
            Ok((_, Response::Joined(joined))) => Some(joined),
            _ => None,
        }
    };

    let readmitted = async {
        announce_others(first, &list).await;
        let joined = eventually("a member joins the new cluster", join).await;
        let credentials = Credentials::new(&key, &joined.chain, &joined.roots);
        // The request is served, although this certificate is valid and needs no replacement.
        let error = readmit(&credentials, &token.0, &list[..1]).await.unwrap_err();
        assert!(error.to_string().contains("belongs to a member"), "{error}");
    };

    tokio::select! {
        started = Node::start(first.clone()) => panic!("it must not serve clients alone: \
                                                        {started:?}"),
        () = readmitted => {}
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn members_with_a_wrong_cluster_token_are_rejected() {
    let dir = tempfile::tempdir().unwrap();

    // A list with one entry: the member is the whole cluster.
    let one = configs(dir.path(), &["a"]).remove(0);
    let ClusterToJoin { token, endpoints: list } = one.join.clone().unwrap();
    let a = started(&one).await;
    wait_for_leader(&a).await;

    let two = config(dir.path(), "b");
    let wrong = ClusterToken::generate().to_string();
    for started in [
        Node::start(two.clone().join(wrong.clone(), list.clone())).await,
        Node::join(two.clone(), &wrong, &list).await,
    ] {
        let Err(StartError::Rejected(Rejection::InvalidJoinToken { why })) = started else {
            panic!("{started:?}");
        };
        assert!(why.contains("unknown"), "{why}");
    }

    let b = Node::join(two, &token.0, &list).await.unwrap();
    have_joined(&[&a, &b]).await;
    shut_down([b, a]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn the_cluster_token_enrolls_administrators() {
    let dir = tempfile::tempdir().unwrap();
    let one = configs(dir.path(), &["a"]).remove(0);
    let ClusterToJoin { token, endpoints } = one.join.clone().unwrap();
    let a = started(&one).await;
    wait_for_leader(&a).await;
    let client = Client::connect(&endpoints, enroll(&token.0, &endpoints, "x").await.unwrap())
        .await
        .unwrap();
    // Only administrators can list the tokens.
    assert_eq!(client.tokens().await.unwrap().len(), 1);
    // Other tokens for members are not for clients.
    let other = client.join_token(Role::Manager).await.unwrap();
    let result = enroll(&other, &endpoints, "x").await;
    assert!(
        matches!(result, Err(Error::Rejected(Rejection::InvalidJoinToken { .. }))),
        "{result:?}"
    );
    shut_down([a]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn a_member_that_was_started_again_while_it_joined_can_join() {
    let dir = tempfile::tempdir().unwrap();
    let one = configs(dir.path(), &["a"]).remove(0);
    let a = started(&one).await;
    wait_for_leader(&a).await;

    let secret = one.join.unwrap().token.0.parse::<ClusterToken>().unwrap().secret();
    let addr = free_addr().unwrap().to_string();

    let join = || async {
        let request = join_request(&secret, &NodeKey::generate(), &addr);
        let connection = MemberConnection::unverified(a.addr()).await.unwrap();
        ServiceResult::from_bytes(connection.call(request.to_bytes()).await.unwrap()).unwrap()
    };

    // The first process has stopped, but its request is still in progress.
    let (first, second) = tokio::join!(join(), join());
    for answered in [first, second] {
        let may_retry = matches!(answered, Ok((_, Response::Joined(_))) | Err(Error::NotDone(_)));
        assert!(may_retry, "{answered:?}");
    }

    let third = join().await;
    assert!(matches!(third, Ok((_, Response::Joined(_)))), "{third:?}");
    shut_down([a]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn a_member_waits_for_the_cluster_that_it_joins() {
    let dir = tempfile::tempdir().unwrap();
    let first = config(dir.path(), "a");
    let a = started(&first).await;

    let token = a.client().join_token(Role::Manager).await.unwrap();
    a.shutdown().await.unwrap();

    let bind = || async { tokio::net::UdpSocket::bind(first.listen_addr).await.ok() };
    let socket = eventually("the address is free", bind).await;

    let second = config(dir.path(), "b").join(token, [first.listen_addr.to_string()]);
    let opened = async {
        // Each attempt has its own port. After the second one, the first has failed.
        let mut attempts = BTreeSet::<SocketAddr>::new();
        while attempts.len() < 2 {
            attempts.insert(socket.recv_from(&mut [0; 2048]).await.unwrap().1);
        }
        drop(socket);
        started(&first).await
    };

    let (b, a) = tokio::join!(started(&second), opened);
    have_joined(&[&a, &b]).await;
    shut_down([b, a]).await;
}

/// Regression test: a member without data could not respond to a leader that had joined after it.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn a_new_member_gets_its_data_from_a_later_one() {
    let dir = tempfile::tempdir().unwrap();
    let a = Node::create(config(dir.path(), "a")).await.unwrap();
    let (token, endpoints) =
        (a.client().join_token(Role::Manager).await.unwrap(), [a.addr().to_owned()]);
    // It accepts no data yet.
    let free = Arc::new(AtomicU64::new(0));
    let full = config(dir.path(), "b").tuning(tuning().free_space(free_space(&free)));
    let b = Node::join(full, &token, &endpoints).await.unwrap();
    let c = Node::join(config(dir.path(), "c"), &token, &endpoints).await.unwrap();
    make_leader(&a.client(), &c).await;
    free.store(1 << 40, Ordering::Relaxed);
    have_joined(&[&a, &b, &c]).await;
    shut_down([a, b, c]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn a_lost_voter_is_replaced_by_its_name_and_address() {
    let dir = tempfile::tempdir().unwrap();
    let nodes = cluster(dir.path(), &["a", "b", "c"]).await;
    let Ok([a, b, c]) = <[Node; 3]>::try_from(nodes) else { panic!("three members") };
    let token = a.client().join_token(Role::Manager).await.unwrap();
    let (addr, endpoints) = (c.addr().to_owned(), [a.addr().to_owned()]);
    let same_name = |dir_name: &str, listen: &str| {
        Config::new(dir.path().join(dir_name), "c", listen.parse().unwrap()).tuning(tuning())
    };

    // The member is running, and may be another one than the operator meant.
    let other_addr = free_addr().unwrap().to_string();
    for twin in
        [same_name("d", &other_addr).advertise_addr(addr.clone()), same_name("d", &other_addr)]
    {
        let result = Node::join(twin, &token, &endpoints).await;
        let Err(StartError::Rejected(Rejection::MemberConflict { owner, .. })) = result else {
            panic!("{result:?}");
        };
        assert_eq!(owner, c.id());
    }
    have_joined(&[&a, &b, &c]).await;

    let old = c.id();
    c.shutdown().await.unwrap();
    eventually("the address is free", async || std::net::UdpSocket::bind(&addr).ok()).await;
    // With another address, it is another member.
    let result = Node::join(same_name("d", &other_addr), &token, &endpoints).await;
    assert!(
        matches!(result, Err(StartError::Rejected(Rejection::MemberConflict { .. }))),
        "{result:?}"
    );
    let c = Node::join(same_name("d", &addr), &token, &endpoints).await.unwrap();
    assert_ne!(c.id(), old);
    have_joined(&[&a, &b, &c]).await;

    // Without a quorum, nothing is changed.
    let old = c.id();
    end([b, c]).await;
    eventually("the address is free", async || std::net::UdpSocket::bind(&addr).ok()).await;
    let result = Node::join(same_name("e", &addr), &token, &endpoints).await;
    assert!(
        matches!(result, Err(StartError::Cluster(Error::NotDone(_) | Error::Unknown(_)))),
        "{result:?}"
    );
    let members = a.client().local_members().await.unwrap().body;
    assert!(members.len() == 3 && members.iter().any(|member| member.record.id == old));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn members_join_a_restored_cluster_with_the_cluster_token() {
    let dir = tempfile::tempdir().unwrap();
    let old = started(&config(dir.path(), "old")).await;
    eventually("a write succeeds", async || old.client().put("k", "v").await.ok()).await;
    let file = dir.path().join("backup");
    old.client().backup(&file, None, false).await.unwrap();
    shut_down([old]).await;

    let configs = configs(dir.path(), &["a", "b", "c"]);
    let token: ClusterToken = configs[1].join.as_ref().unwrap().token.0.parse().unwrap();
    // Not the first member of the list, which would create a cluster if the others had no data.
    let plan = RestorePlan::default().cluster_token(token);
    restore_backup(configs[1].clone(), &file, &plan).await.unwrap();
    let (a, b, c) = tokio::join!(started(&configs[0]), started(&configs[1]), started(&configs[2]));
    have_joined(&[&a, &b, &c]).await;
    assert_eq!(value(&a.client(), "k").await.as_deref(), Some("v"));
    shut_down([a, b, c]).await;
}

/// Restores a backup on all three members, as etcd's guide says, and follows the advice in the errors.
#[tokio::test]
#[ignore = "slow"]
async fn a_restore_on_every_member_makes_no_second_cluster() {
    let dir = tempfile::tempdir().unwrap();
    let old = started(&config(dir.path(), "old")).await;
    eventually("a write succeeds", async || old.client().put("k", "v").await.ok()).await;
    let file = dir.path().join("backup");
    old.client().backup(&file, None, false).await.unwrap();
    shut_down([old]).await;
    let configs = Vec::from_iter(
        configs(dir.path(), &["a", "b", "c"]).into_iter().map(|config| config.no_create(true)),
    );
    let token: ClusterToken = configs[0].join.as_ref().unwrap().token.0.parse().unwrap();
    let plan = RestorePlan::default().cluster_token(token);
    for config in &configs {
        restore_backup(config.clone(), &file, &plan).await.unwrap();
    }

    let is_refused = async |config: &Config| {
        let error = Node::start(config.clone()).await.unwrap_err();
        assert!(error.to_string().contains("move the data directory of this member"), "{error}");
    };
    let start_empty = async |config: &Config| {
        retried(async || fs::remove_dir_all(&config.data_dir)).await;
        started(config).await
    };
    // A member that is emptied before the other has stopped might join that one.
    let follow_advice = async {
        tokio::join!(is_refused(&configs[1]), is_refused(&configs[2]));
        tokio::join!(start_empty(&configs[1]), start_empty(&configs[2]))
    };
    let (a, (b, c)) = tokio::join!(Node::start(configs[0].clone()), follow_advice);

    let nodes = [a.unwrap(), b, c];
    assert!(nodes.iter().all(|node| node.cluster() == nodes[0].cluster()));
    assert_eq!(value(&nodes[0].client(), "k").await.as_deref(), Some("v"));
    end(nodes).await;
}
