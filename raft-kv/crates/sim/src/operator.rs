//! What operators do with the cluster's CA. They rotate it, sometimes because a key was stolen,
//! abort rotations, and start a rotation on top of another. Meanwhile, clients disappear or are
//! revoked, members stay down during a rotation, excluded members are readmitted, and leaders crash
//! at each step.
//!
//! The cluster must remain able to recover: no member may be excluded while another one may be
//! lost.

use std::collections::BTreeMap;
use std::time::Duration;

use raft_kv_store::{Command, read};
use raft_kv_types::time::to_seconds_or_max;
use raft_kv_types::{CertifiedNode, Role, TrustChange, UndoRequest};
use rand::RngExt;
use rand_chacha::ChaCha8Rng;

use crate::HostId;
use crate::certificates::NINETY_DAYS;
use crate::cluster::Cluster;
use crate::fault_kinds::Fault;
use crate::faults::{Nemesis, RunTimer};
use crate::limits::DEFAULT_REQUEST_TIMEOUT;
use crate::scheduler::{Counts, pick, stream};

/// Interval between the decisions of operators.
pub(crate) const INTERVAL: Duration = Duration::from_millis(500);
/// Deadline of a rotation that must wait for every node, in seconds.
const NEVER: i64 = 1 << 40;

/// Decides what operators do, and counts it.
pub(crate) struct Operator {
    random: ChaCha8Rng,
    /// Probability that operators act at each interval.
    chance: f64,
    /// Probability that a leader crashes at a step of a rotation.
    crash: f64,
    roots: u64,
    lost: u32,
    over: bool,
    /// Since when each excluded member has been rejected by the others.
    excluded: BTreeMap<HostId, Duration>,
    /// The newest trust revision for which a crash of the leader was considered.
    considered: u64,
    pub(crate) counts: Counts,
}

impl Operator {
    /// In a quarter of the runs the CA does not change, unless `always` is set.
    pub(crate) fn new(seed: u64, always: bool) -> Self {
        let mut random = stream(seed, "operator");
        let busy = random.random_range(0.03..0.25);
        let is_active = always || random.random_bool(0.75);
        let chance = if always { busy * 2.0 } else { busy };
        Self {
            chance: if is_active { chance } else { 0.0 },
            crash: [0.0, 0.1, 0.4][random.random_range(0..3)],
            roots: 1,
            lost: 0,
            over: false,
            excluded: BTreeMap::new(),
            considered: 0,
            counts: Counts::default(),
            random,
        }
    }

    /// Stops taking new actions. Rotations in progress complete, and excluded members are
    /// readmitted.
    pub(crate) fn end(&mut self) {
        self.over = true;
    }

    /// Readmits excluded members, and may take one random action.
    pub(crate) fn look(&mut self, cluster: &mut Cluster, nemesis: &mut Nemesis) {
        self.readmit_excluded(cluster);
        if self.over || !self.random.random_bool(self.chance) {
            return;
        }

        let Some(host) = pick(&mut self.random, &cluster.running_hosts()) else { return };
        let Some(trusted) = cluster.trusted(host) else { return };
        let rotating = trusted.rotation.is_some();

        match self.random.random_range(0..20) {
            0..=2 if self.lost < 3 => {
                let lifetime = if self.random.random_bool(0.5) {
                    self.random.random_range(3..20)
                } else {
                    NEVER
                };
                self.lost += 1;
                cluster.lose_client(host, lifetime);
                nemesis.record_fault(Fault::LostClient, cluster.now(), cluster.now());
                self.counts.add("clients lost", 1);
            }
            3..=5 => self.keep_stopped(cluster, nemesis, host),
            6..=9 if rotating => {
                let deadline = self.deadline(cluster);
                cluster.abort_rotation(host, deadline);
                self.counts.add("rotations aborted by an operator", 1);
            }
            kind => {
                // A second rotation on top of another one is rarer.
                if rotating && kind > 14 {
                    return;
                }
                let deadline = self.deadline(cluster);
                let stolen = deadline != NEVER && self.random.random_bool(0.25);
                self.roots += 1;
                cluster.rotate(host, self.roots, deadline, stolen);
                let fault = if stolen { Fault::StolenRoot } else { Fault::ReplaceRoot };
                nemesis.record_fault(fault, cluster.now(), cluster.now());
                self.counts.add("rotations requested", 1);
            }
        }
    }

    /// Undoes one of the newest revisions, whichever client or program created it. Also admits and
    /// revokes clients.
    pub(crate) fn interfere(&mut self, cluster: &mut Cluster) {
        let Some(host) = pick(&mut self.random, &cluster.running_hosts()) else {
            return;
        };
        let newest = cluster.read(host, read::current_revision).unwrap_or_default();
        let undo = UndoRequest::new((newest - self.random.random_range(0..4)).max(2));
        cluster.ask(host, Command::undo(undo).into(), DEFAULT_REQUEST_TIMEOUT);
        self.revoke_client(cluster, host);
    }

    /// Sometimes revokes a client whose certificate outlasts the run, or admits one if there is
    /// none.
    fn revoke_client(&mut self, cluster: &mut Cluster, host: HostId) {
        let nodes = cluster.read(host, read::nodes).unwrap_or_default();
        let now = cluster.wall(host);
        let lasts = |node: &&CertifiedNode| to_seconds_or_max(node.expires) > now + NINETY_DAYS / 2;
        match nodes.iter().filter(lasts).find(|node| node.role == Role::Client) {
            Some(_) if self.random.random_bool(0.75) => {}
            Some(node) => {
                cluster.request_trust_change(host, TrustChange::NodeRemove { id: node.id, now })
            }
            None => cluster.lose_client(host, NINETY_DAYS),
        }
    }

    fn deadline(&mut self, cluster: &Cluster) -> i64 {
        match self.random.random_bool(0.5) {
            _ if Nemesis::has_unsound_host(cluster, None) => NEVER,
            true => self.random.random_range(1..4),
            false => self.random.random_range(4..25),
        }
    }

    /// Keeps a member down for so long that rotations complete without it.
    fn keep_stopped(&mut self, cluster: &mut Cluster, nemesis: &mut Nemesis, host: HostId) {
        if (0..cluster.hosts().len()).all(|host| cluster.hosts()[host].runs())
            && !Nemesis::has_unsound_host(cluster, None)
        {
            let time = Duration::from_millis(self.random.random_range(2000..15_000));
            nemesis.keep_stopped(host, cluster.now() + time);
            nemesis.record_fault(Fault::LongAbsence, cluster.now(), cluster.now() + time);
            cluster.crash(host, self.random.random_bool(0.5));
            self.counts.add("members stopped for a long time", 1);
        }
    }

    /// Replaces the members that have been excluded for a while.
    fn readmit_excluded(&mut self, cluster: &mut Cluster) {
        let now = cluster.now();
        for host in 0..cluster.hosts().len() {
            if !cluster.is_excluded(host) {
                self.excluded.remove(&host);
                continue;
            }

            let since = *self.excluded.entry(host).or_insert(now);
            let timeout = Duration::from_millis(self.random.random_range(2500..8000));
            if !self.over && now - since <= timeout {
                continue;
            }
            let Some(contact) = cluster.leader() else { continue };

            let excluded_host = cluster.hosts()[host].id();
            let id = cluster.hosts()[contact].id();
            if !cluster.network.is_parted(excluded_host, id) {
                cluster.readmit(host);
            }
        }
    }

    /// Handles a change to a member's trusted roots. If that member is the leader, it or another
    /// member may crash shortly afterwards.
    pub(crate) fn trust_changed(
        &mut self,
        cluster: &Cluster,
        host: HostId,
    ) -> Option<(Duration, RunTimer)> {
        if self.over || cluster.leader() != Some(host) {
            return None;
        }

        let epoch = cluster.trusted(host)?.trust_revision;
        if epoch <= self.considered || !self.random.random_bool(self.crash) {
            return None;
        }

        self.considered = epoch;
        let delay = Duration::from_micros(self.random.random_range(0..30_000));
        if self.random.random_bool(0.3) {
            // Another member crashes just as it is about to receive its new certificate.
            self.counts.add("members that crashed at a step of a rotation", 1);
            let other = self.random.random_range(0..cluster.hosts().len());
            return Some((delay, RunTimer::Kill(other)));
        }
        self.counts.add("leaders that crashed at a step of a rotation", 1);
        Some((delay, RunTimer::Kill(host)))
    }
}
