//! Calls the service of a real member in this process, without a socket.

use raft_kv::cluster::RaftRole;
use raft_kv::serving::ClientCertificate;
use tonic::Code;

use super::super::kv::tests::{TestCluster, by, by_member, etcd_error, rejection};
use super::*;

fn list(linearizable: bool) -> Request<MemberListRequest> {
    Request::new(MemberListRequest { linearizable })
}

#[tokio::test]
async fn member_list_is_linearizable_or_local() {
    let one = TestCluster::start().await;
    let cluster = &one.etcd;
    for linearizable in [true, false] {
        let listed = cluster.member_list(list(linearizable)).await.unwrap().into_inner();
        let header = listed.header.unwrap();
        assert_eq!(header.revision, 0);
        assert_eq!(header.cluster_id, one.node.cluster().0);
        let [member] = &listed.members[..] else { panic!("one member") };
        assert_eq!(member.id, one.node.id().0);
        assert_eq!(member.name.as_str(), "one");
        assert_eq!(member.peer_ur_ls, [format!("https://{}", one.node.addr())]);
        assert!(!member.is_learner);
    }
}

#[tokio::test]
async fn errors_equal_those_of_etcd() {
    let one = TestCluster::start().await;
    let cluster = &one.etcd;
    let me = one.node.id().0;
    let bad = etcd_error(Code::InvalidArgument, "given member URLs are invalid");
    for urls in
        [vec![], vec![""], vec!["h:1"], vec!["https://h"], vec!["ftp://h:1"], vec!["https://h:1/x"]]
    {
        let peer_ur_ls: Vec<String> = urls.into_iter().map(str::to_owned).collect();
        let add = MemberAddRequest { peer_ur_ls: peer_ur_ls.clone(), is_learner: false };
        assert_eq!(
            rejection(cluster.member_add(by_member(&one.etcd, add)).await),
            bad,
            "{peer_ur_ls:?}"
        );
        let update = MemberUpdateRequest { id: me, peer_ur_ls };
        assert_eq!(rejection(cluster.member_update(by_member(&one.etcd, update)).await), bad);
    }

    // Only the key in the member's record may add members.
    let own_certificate =
        ClientCertificate::from_leaf(&one.node.trust().credentials().chain[0]).unwrap();
    let add = |url: &str, is_learner| {
        let request = MemberAddRequest { peer_ur_ls: vec![url.into()], is_learner };
        cluster.member_add(by(&own_certificate, request))
    };
    for (url, is_learner) in [("https://127.0.0.1:1", true), ("https://127.0.0.1:2", false)] {
        let added = add(url, is_learner).await.unwrap().into_inner().member.unwrap();
        assert_eq!(&*added.name, "");
        assert_eq!(&*added.peer_ur_ls[0], url);
        assert_eq!(added.is_learner, is_learner);
        let already_exists = etcd_error(Code::FailedPrecondition, "Peer URLs already exists");
        assert_eq!(rejection(add(url, is_learner).await), already_exists);
    }
    let too_many = etcd_error(Code::FailedPrecondition, "too many learner members in cluster");
    assert_eq!(rejection(add("https://127.0.0.1:3", true).await), too_many);

    let unknown = etcd_error(Code::NotFound, "member not found");
    let remove = |id| by_member(&one.etcd, MemberRemoveRequest { id });
    let promote = |id| by_member(&one.etcd, MemberPromoteRequest { id });
    assert_eq!(rejection(cluster.member_remove(remove(9)).await), unknown);
    assert_eq!(rejection(cluster.member_promote(promote(9)).await), unknown);
    let update = MemberUpdateRequest { id: 9, peer_ur_ls: vec!["https://h:1".into()] };
    assert_eq!(rejection(cluster.member_update(by_member(&one.etcd, update)).await), unknown);
    let needed = etcd_error(
        Code::FailedPrecondition,
        "re-configuration failed due to not enough started members",
    );
    assert_eq!(rejection(cluster.member_remove(remove(me)).await), needed);
    let voter = etcd_error(Code::FailedPrecondition, "can only promote a learner member");
    assert_eq!(rejection(cluster.member_promote(promote(me)).await), voter);
}

#[tokio::test]
async fn member_list_works_without_a_leader() {
    let one = TestCluster::start().await;
    let cluster = one.seen_as(false, RaftRole::Follower);
    assert_eq!(cluster.member_list(list(false)).await.unwrap().into_inner().members.len(), 1);
    let mut asking = list(false);
    asking.metadata_mut().insert("hasleader", "true".parse().unwrap());
    assert_eq!(
        rejection(cluster.member_list(asking).await),
        etcd_error(Code::Unavailable, "no leader")
    );
}

/// Callers without permission get the same error whether the member exists or not.
#[tokio::test]
async fn permissions_are_checked_before_the_member_id() {
    let one = TestCluster::start().await;
    let bob = one.enable_auth().await;
    let cluster = &one.etcd;
    let denied = etcd_error(Code::PermissionDenied, "permission denied");

    let peer_ur_ls = Vec::new();
    let add = MemberAddRequest { peer_ur_ls: peer_ur_ls.clone(), is_learner: false };
    assert_eq!(rejection(cluster.member_add(by(&bob, add)).await), denied);

    for id in [one.node.id().0, 9] {
        let update = MemberUpdateRequest { id, peer_ur_ls: peer_ur_ls.clone() };
        assert_eq!(rejection(cluster.member_update(by(&bob, update)).await), denied);
        assert_eq!(
            rejection(cluster.member_remove(by(&bob, MemberRemoveRequest { id })).await),
            denied
        );
        assert_eq!(
            rejection(cluster.member_promote(by(&bob, MemberPromoteRequest { id })).await),
            denied
        );
    }
}
