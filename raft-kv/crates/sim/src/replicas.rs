//! Clusters with read replicas: how many a seed has, and which hosts run them.

use raft_kv_types::MemberRole;
use rand::RngExt;

use crate::HostId;
use crate::cluster::Cluster;
use crate::scheduler::stream;

/// Returns the number of read replicas for a seed. Clusters of five voters get none, because every
/// additional host makes a run slower.
pub(crate) fn choose_count(seed: u64, voters: usize) -> usize {
    if voters > 3 {
        return 0;
    }
    match stream(seed, "replicas").random_range(0..10) {
        0..2 => 1,
        2 => 2,
        _ => 0,
    }
}

impl Cluster {
    /// Whether the members on this host join as read replicas.
    pub(crate) fn is_replica(&self, host: HostId) -> bool {
        host >= self.hosts.len() - self.options.replicas
    }

    /// Whether the leader sees a member on every host, each in its intended role.
    pub(crate) fn is_complete(&self) -> bool {
        let leader = self.leader().and_then(|leader| self.hosts[leader].engine());
        let members = leader.map_or(&[][..], |leader| leader.members());
        let replicas = members.iter().filter(|member| member.role == MemberRole::Replica).count();

        replicas == self.options.replicas && self.voters() + replicas == self.hosts.len()
    }
}
