//! Read replicas.

use raft_kv_types::MemberRole;

use super::*;

impl TestCluster {
    pub(super) fn roles(&self) -> Vec<MemberRole> {
        self.members[&self.leader().unwrap()]
            .engine
            .members()
            .iter()
            .map(|member| member.role)
            .collect()
    }
}

#[test]
fn a_replica_is_never_promoted() {
    let mut cluster = TestCluster::with_learners(3, &[MemberKind::Replica; 3]);
    cluster.run_for(Duration::from_secs(1));

    let leader = cluster.leader().unwrap();
    let ticket =
        cluster.request(leader, vec![NodeRequest::Conf(ConfChange::Promote(NodeId(4)))])[0];
    assert!(matches!(cluster.response(leader, ticket), Some(Err(Error::Rejected(_)))));

    cluster.members.remove(&cluster.follower());
    cluster.run_for(Duration::from_secs(10));
    assert_eq!(cluster.roles()[3..], [MemberRole::Replica; 3]);
}
