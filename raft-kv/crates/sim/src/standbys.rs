//! Clusters with read replicas, spares and witnesses: which hosts have them, and what operators do there.

use std::time::Duration;

use raft_kv_replica::request::NodeRequest;
use raft_kv_store::Command;
use raft_kv_types::{CommittedEntry, CommittedPayload, ConfChange, MemberKind, MemberRole, ZONE_LABEL};
use rand::Rng;
use rand_chacha::ChaCha8Rng;

use crate::HostId;
use crate::cluster::Cluster;
use crate::limits::{DEFAULT_REQUEST_TIMEOUT, MIN_REPLACE_AFTER, TICK};
use crate::scheduler::stream;

/// Interval between the decisions of operators.
pub(crate) const INTERVAL: Duration = Duration::from_millis(700);

/// The special members of a seed with 3 or 5 voters. A witness is one of these voters, and comes last. About 40 % of
/// all runs have one.
pub(crate) fn choose(seed: u64, voters: usize) -> Vec<MemberKind> {
    let replica = MemberKind::Replica;
    let spare = MemberKind::Spare { replace_after: MIN_REPLACE_AFTER };
    match stream(seed, "standbys").random_range(0..18) {
        0..5 if voters > 3 => Vec::new(),
        0 => vec![spare],
        1 => vec![replica, replica],
        2 => vec![spare, replica, replica],
        3 => vec![spare, MemberKind::Witness],
        4 => vec![replica, replica, MemberKind::Witness],
        5..=10 => vec![MemberKind::Witness],
        _ => Vec::new(),
    }
}

impl Cluster {
    /// Whether the host's members are witnesses.
    pub(crate) fn is_witness(&self, host: HostId) -> bool {
        self.standbys.by_host.get(&host) == Some(&MemberKind::Witness)
    }

    /// The number of hosts with keys, which come first.
    pub(crate) fn hosts_with_keys(&self) -> usize {
        self.witness_host().unwrap_or(self.hosts.len())
    }

    /// The host of the witness, if there is one.
    pub(crate) fn witness_host(&self) -> Option<HostId> {
        Some(self.hosts.len() - 1).filter(|host| self.is_witness(*host))
    }

    /// Whether the cluster survives the loss of this host's disk. With a witness, the disk of another member
    /// may be the only one with the newest writes.
    pub(crate) fn can_lose_disk(&self, host: HostId) -> bool {
        let Some(witness) = self.witness_host().filter(|witness| *witness != host) else { return true };
        let ends = [host, witness].map(|host| self.hosts[host].log_end());
        let mut others = (0..witness).filter(|other| *other != host);
        others.all(|other| ends.iter().all(|end| end.is_some_and(|end| end <= self.hosts[other].promise())))
    }

    /// Takes in the replacements among committed entries.
    pub(crate) fn note_replacements(&mut self, entries: &[CommittedEntry]) {
        for entry in entries {
            if let CommittedPayload::Config { change: ConfChange::Replace { spare, voter }, .. } =
                &entry.payload
                && entry.index > self.standbys.replaced_at
            {
                let kind = self.standbys.by_host.remove(&self.host_by_id[spare]);
                self.standbys.by_host.extend(kind.map(|kind| (self.host_by_id[voter], kind)));
                self.standbys.replaced_at = entry.index;
                self.counts.replacements += 1;
            }
        }
    }

    /// Whether every host has a member in the part that it should have, as the leader sees it.
    pub(crate) fn is_complete(&self) -> bool {
        let leader = self.leader().and_then(|leader| self.hosts[leader].replica());
        let members = leader.map_or(&[][..], |leader| leader.members());
        let standbys = members.iter().filter(|it| matches!(it.role, MemberRole::Replica | MemberRole::Spare));
        let wanted = self.standbys.by_host.keys().filter(|host| !self.is_witness(**host)).count();
        self.voters() == self.hosts.len() - wanted && standbys.count() == wanted
    }
}

/// Moves a member to another zone. The response is ignored.
pub(crate) fn operate(cluster: &mut Cluster, random: &mut ChaCha8Rng) {
    remove_last_member_with_data(cluster);
    let host = random.random_range(0..cluster.hosts().len());
    let command = match random.random_range(0..8) {
        0..=1 => {
            let zone = ["a", "b", "c"][random.random_range(0..3)];
            Command::MemberLabels {
                id: cluster.hosts()[host].id(),
                labels: [(ZONE_LABEL.into(), zone.into())].into(),
            }
        }
        _ => return,
    };
    cluster.ask(host, command.into(), DEFAULT_REQUEST_TIMEOUT);
}

/// Asks a leader to remove itself if only the witness would remain. It must refuse.
fn remove_last_member_with_data(cluster: &mut Cluster) {
    let Some(leader) = cluster.leader() else { return };
    let members = cluster.hosts()[leader].replica().map_or(&[][..], |leader| leader.members());
    let count = |role| members.iter().filter(|member| member.role == role).count();
    if (count(MemberRole::Voter), count(MemberRole::Witness)) == (1, 1) {
        cluster.ask(leader, NodeRequest::Conf(ConfChange::Remove(cluster.hosts()[leader].id())), TICK);
    }
}
