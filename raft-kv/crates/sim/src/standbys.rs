//! Clusters with read replicas and witnesses: which hosts have them, and what operators do there.

use std::time::Duration;

use raft_kv_engine::request::NodeRequest;
use raft_kv_types::{ConfChange, MemberKind, MemberRole};
use rand::Rng;

use crate::HostId;
use crate::cluster::Cluster;
use crate::limits::TICK;
use crate::scheduler::stream;

/// Interval between the decisions of operators.
pub(crate) const INTERVAL: Duration = Duration::from_millis(700);

/// The special members of a seed with 3 or 5 voters. A witness is one of these voters, and comes
/// last. About 40 % of all runs have one.
pub(crate) fn choose(seed: u64, voters: usize) -> Vec<MemberKind> {
    let replica = MemberKind::Replica;
    match stream(seed, "standbys").random_range(0..18) {
        0..5 if voters > 3 => Vec::new(),
        0 | 1 => vec![replica],
        2 => vec![replica, replica],
        3 => vec![replica, MemberKind::Witness],
        4 => vec![replica, replica, MemberKind::Witness],
        5..=10 => vec![MemberKind::Witness],
        _ => Vec::new(),
    }
}

impl Cluster {
    /// Whether the host's members are witnesses.
    pub(crate) fn is_witness(&self, host: HostId) -> bool {
        self.standbys.get(&host) == Some(&MemberKind::Witness)
    }

    /// The number of hosts with keys, which come first.
    pub(crate) fn hosts_with_keys(&self) -> usize {
        self.witness_host().unwrap_or(self.hosts.len())
    }

    /// The host of the witness, if there is one.
    pub(crate) fn witness_host(&self) -> Option<HostId> {
        Some(self.hosts.len() - 1).filter(|host| self.is_witness(*host))
    }

    /// Whether the cluster survives the loss of this host's disk. With a witness, the disk of
    /// another member may be the only one with the newest writes.
    pub(crate) fn can_lose_disk(&self, host: HostId) -> bool {
        let Some(witness) = self.witness_host().filter(|witness| *witness != host) else {
            return true;
        };
        let ends = [host, witness].map(|host| self.hosts[host].log_end());
        let mut others = (0..witness).filter(|other| *other != host);
        others.all(|other| {
            ends.iter().all(|end| end.is_some_and(|end| end <= self.hosts[other].promise()))
        })
    }

    /// Whether every host has a member in the part that it should have, as the leader sees it.
    pub(crate) fn is_complete(&self) -> bool {
        let leader = self.leader().and_then(|leader| self.hosts[leader].engine());
        let members = leader.map_or(&[][..], |leader| leader.members());
        let standbys = members.iter().filter(|it| it.role == MemberRole::Replica);
        let wanted = self.standbys.keys().filter(|host| !self.is_witness(**host)).count();
        self.voters() == self.hosts.len() - wanted && standbys.count() == wanted
    }
}

/// Asks a leader to remove itself if only the witness would remain. It must refuse.
pub(crate) fn remove_last_member_with_data(cluster: &mut Cluster) {
    let Some(leader) = cluster.leader() else { return };
    let members = cluster.hosts()[leader].engine().map_or(&[][..], |leader| leader.members());
    let count = |role| members.iter().filter(|member| member.role == role).count();
    if (count(MemberRole::Voter), count(MemberRole::Witness)) == (1, 1) {
        cluster.ask(
            leader,
            NodeRequest::Conf(ConfChange::Remove(cluster.hosts()[leader].id())),
            TICK,
        );
    }
}
