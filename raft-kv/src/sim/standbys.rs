//! Clusters with read replicas, spares and witnesses: which hosts have them, and what operators do there.
//!
//! These runs also count the usage of a prefix, without limits, because the model of the clients has none.

use std::time::Duration;

use rand::Rng;
use rand_chacha::ChaCha8Rng;

use super::HostId;
use super::cluster::Cluster;
use super::scheduler::stream;
use crate::limits::{DEFAULT_REQUEST_TIMEOUT, MIN_REPLACE_AFTER};
use crate::state_machine::Command;
use crate::types::{
    CommittedEntry, CommittedPayload, ConfChange, MemberKind, MemberRole, Tenant, TenantChange, TenantLimits,
    ZONE_LABEL,
};

/// Interval between the decisions of operators.
pub(super) const INTERVAL: Duration = Duration::from_millis(700);

/// The special members of a seed with three voters. A witness is one of these voters, and comes last. A third of
/// all runs have one.
pub(super) fn choose(seed: u64) -> Vec<MemberKind> {
    let (replica, spare) = (MemberKind::Replica, MemberKind::Spare { replace_after: MIN_REPLACE_AFTER });
    match stream(seed, "standbys").random_range(0..18) {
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
    pub(super) fn is_witness(&self, host: HostId) -> bool {
        self.standbys.by_host.get(&host) == Some(&MemberKind::Witness)
    }

    /// The number of hosts with keys, which come first.
    pub(super) fn hosts_with_keys(&self) -> usize {
        self.hosts.len() - usize::from(self.is_witness(self.hosts.len() - 1))
    }

    /// Takes in the replacements among committed entries.
    pub(super) fn note_replacements(&mut self, entries: &[CommittedEntry]) {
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
    pub(super) fn is_complete(&self) -> bool {
        let leader = self.leader().and_then(|leader| self.hosts[leader].replica());
        let members = leader.map_or(&[][..], |leader| leader.members());
        let standbys = members.iter().filter(|it| matches!(it.role, MemberRole::Replica | MemberRole::Spare));
        let wanted = self.standbys.by_host.keys().filter(|host| !self.is_witness(**host)).count();
        self.voters() == self.hosts.len() - wanted && standbys.count() == wanted
    }
}

/// Moves a member to another zone, or changes the prefix whose usage is counted. The response is ignored.
pub(super) fn operate(cluster: &mut Cluster, random: &mut ChaCha8Rng) {
    let host = random.random_range(0..cluster.hosts().len());
    let prefix = Tenant::Prefix(["k", "k1"][random.random_range(0..2)].into());
    let command = match random.random_range(0..8) {
        0..=1 => {
            let zone = ["a", "b", "c"][random.random_range(0..3)];
            Command::MemberLabels {
                id: cluster.hosts()[host].id(),
                labels: [(ZONE_LABEL.into(), zone.into())].into(),
            }
        }
        2..=3 => Command::Tenant(TenantChange::Set(prefix, TenantLimits::default())),
        4 => Command::Tenant(TenantChange::Remove(prefix)),
        _ => return,
    };
    cluster.ask(host, command.into(), DEFAULT_REQUEST_TIMEOUT);
}
