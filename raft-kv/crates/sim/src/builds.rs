//! Upgrades. Each host runs either this build or the next one. Operators upgrade hosts one by one,
//! sometimes downgrade one, and install the newer build when a member reports that it needs it.
//!
//! The next build supports one more cluster version; see `members/next_version.rs` in the store. A
//! member that runs this build cannot read what only the next build understands. It drops such a
//! frame, and such a log entry fails the run.

use std::time::Duration;

use raft_kv_engine::request::NodeRequest;
use raft_kv_store::cluster_version::NEWEST;
use raft_kv_store::newer_build::Entered;
use raft_kv_store::{Command, FutureValue, StateStore, newer_build};
use rand::RngExt;
use rand_chacha::ChaCha8Rng;

use crate::HostId;
use crate::cluster::{Cluster, ScheduledEvent};
use crate::fault_kinds::Fault;
use crate::faults::Nemesis;
use crate::member::{Host, StopReason};
use crate::scheduler::{Counts, stream};

/// Interval between the decisions of operators.
pub(crate) const INTERVAL: Duration = Duration::from_millis(400);
/// Timeout of a request that only the next build understands.
const TIMEOUT: Duration = Duration::from_secs(5);

impl Cluster {
    /// Installs the next build or this one on a host. A running process keeps its build until it
    /// exits.
    pub fn install_build(&mut self, host: HostId, next: bool) {
        self.hosts[host].installed = next;
    }

    /// The cluster version in a host's state; 0 if it has none.
    pub fn cluster_version(&self, host: HostId) -> u32 {
        self.hosts[host].store.view(raft_kv_store::read::cluster_version).unwrap_or_default()
    }

    /// Activates the build of the host that processes the event.
    pub(crate) fn enter_build(&self, event: &ScheduledEvent) -> Option<Entered> {
        let host = match event {
            ScheduledEvent::Frame { to, .. } | ScheduledEvent::Snapshot { to, .. } => {
                self.running(*to)?
            }
            ScheduledEvent::Start(host, _) => {
                return Some(newer_build::enter(self.hosts[*host].installed));
            }
            event => crate::process::place_of(event)?.0,
        };
        Some(newer_build::enter(self.hosts[host].next))
    }
}

impl StopReason {
    /// Reports a storage failure as `TooOld` if the build does not support the cluster version.
    pub(crate) fn with_version_errors(self) -> Self {
        match self {
            Self::Storage(failed) if failed.next.starts_with("this build is too old") => {
                Self::TooOld(failed)
            }
            why => why,
        }
    }
}

/// The operators who install builds.
pub(crate) struct Upgrader {
    random: ChaCha8Rng,
    /// Probability that a host gets another build at each interval; 0 if this run has no upgrades.
    chance: f64,
    /// The probability that a change of build is a downgrade.
    downgrade_chance: f64,
    is_finishing: bool,
    pub(crate) counts: Counts,
}

impl Upgrader {
    /// Half of the runs have no upgrades.
    pub(crate) fn new(seed: u64) -> Self {
        let mut random = stream(seed, "builds");
        let chance = if random.random_bool(0.5) { random.random_range(0.02..0.3) } else { 0.0 };
        let downgrade_chance = [0.0, 0.1, 0.4][random.random_range(0..3)];
        Self { random, chance, downgrade_chance, is_finishing: false, counts: Counts::default() }
    }

    /// Ends the random changes. From now on, every host is upgraded to the next build, one after
    /// the other.
    pub(crate) fn end(&mut self) {
        self.is_finishing = true;
    }

    /// Whether the upgrade, if there was one, is complete and has raised the cluster version.
    pub(crate) fn is_done(&self, cluster: &Cluster) -> bool {
        self.chance == 0.0
            || (0..cluster.hosts().len()).all(|host| cluster.cluster_version(host) > NEWEST)
    }

    /// Handles a process that has exited. If its build was too old, its host is upgraded.
    pub(crate) fn stopped(&mut self, cluster: &mut Cluster, host: HostId, why: &StopReason) {
        if matches!(why, StopReason::TooOld(_)) {
            self.counts.add("members that needed a newer build", 1);
            cluster.install_build(host, true);
        }
    }

    /// May change the build of a host, and sends requests that only the next build understands.
    pub(crate) fn look(&mut self, cluster: &mut Cluster, nemesis: &mut Nemesis) {
        // While a disk is damaged, the members that could detect this must stay up.
        let may_restart = self.is_finishing || !cluster.hosts().iter().any(Host::is_disk_damaged);
        if self.chance == 0.0 || !may_restart {
            return;
        }

        let hosts = cluster.hosts().len();
        self.ask(cluster);
        if self.is_finishing {
            let are_all_up =
                (0..hosts).all(|host| cluster.hosts()[host].runs()) && cluster.is_complete();
            let old = (0..hosts).find(|host| !cluster.hosts()[*host].next);
            if are_all_up && let Some(host) = old {
                self.replace(cluster, nemesis, host, true);
            }
            return;
        }

        if !self.random.random_bool(self.chance) {
            return;
        }

        let host = self.random.random_range(0..hosts);
        // No host can be downgraded once the cluster version has been raised.
        let raised = (0..hosts).any(|host| cluster.cluster_version(host) > NEWEST);
        let is_downgrade = !raised && self.random.random_bool(self.downgrade_chance);
        if cluster.hosts()[host].installed == is_downgrade {
            self.replace(cluster, nemesis, host, !is_downgrade);
        }
    }

    fn replace(&mut self, cluster: &mut Cluster, nemesis: &mut Nemesis, host: HostId, next: bool) {
        let fault = if next { Fault::Upgrade } else { Fault::Downgrade };
        nemesis.record_fault(fault, cluster.now(), cluster.now());
        self.counts.add(if next { "hosts upgraded" } else { "hosts downgraded" }, 1);

        cluster.install_build(host, next);
        if self.random.random_bool(0.3) { cluster.kill_process(host) } else { cluster.stop(host) }
    }

    /// Sends a member a command that the next build introduced, once the member runs that build.
    fn ask(&mut self, cluster: &mut Cluster) {
        let host = self.random.random_range(0..cluster.hosts().len());
        let mark = Command::FutureCommand { mark: FutureValue(self.random.random()) };
        let command = if cluster.hosts()[host].next { mark } else { Command::Noop };
        let command = if self.random.random_bool(0.3) { Command::Noop } else { command };
        // The response is ignored.
        cluster.ask(host, NodeRequest::from(command), TIMEOUT);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{ClusterEvent, ClusterOptions};

    fn run(cluster: &mut Cluster, seconds: u64) -> Vec<ClusterEvent> {
        let mut happened = Vec::new();
        cluster.run_for(Duration::from_secs(seconds), &mut happened);
        happened
    }

    fn levels(cluster: &Cluster) -> Vec<u32> {
        (0..3).map(|host| cluster.cluster_version(host)).collect()
    }

    fn upgrade(cluster: &mut Cluster, host: HostId, next: bool) -> Vec<ClusterEvent> {
        cluster.install_build(host, next);
        cluster.kill_process(host);
        cluster.restart(host, Duration::from_millis(100));
        run(cluster, 8)
    }

    #[test]
    fn version_rises_with_the_last_member_and_excludes_downgrades() {
        let mut cluster = Cluster::new(5, ClusterOptions::default());
        run(&mut cluster, 20);
        for host in [0, 1] {
            upgrade(&mut cluster, host, true);
            assert_eq!(levels(&cluster), [NEWEST; 3]);
        }
        // Hosts are upgraded and downgraded while one member still lacks the new build.
        upgrade(&mut cluster, 0, false);
        upgrade(&mut cluster, 2, true);
        assert_eq!(levels(&cluster), [NEWEST; 3]);
        upgrade(&mut cluster, 0, true);
        assert_eq!(levels(&cluster), [NEWEST + 1; 3]);
        let happened = upgrade(&mut cluster, 1, false);
        let is_too_old =
            |event: &ClusterEvent| matches!(event, ClusterEvent::Stopped(1, StopReason::TooOld(_)));
        assert!(happened.iter().any(is_too_old));
        upgrade(&mut cluster, 1, true);
        assert!(cluster.hosts()[1].runs());
    }

    #[test]
    fn stopped_member_delays_the_version() {
        let mut cluster = Cluster::new(6, ClusterOptions::default());
        run(&mut cluster, 20);
        for host in 0..3 {
            cluster.install_build(host, true);
        }
        cluster.kill_process(0);
        cluster.kill_process(1);
        cluster.kill_process(2);
        cluster.restart(0, Duration::ZERO);
        cluster.restart(1, Duration::ZERO);
        run(&mut cluster, 15);
        assert_eq!(levels(&cluster), [NEWEST; 3]);
        cluster.restart(2, Duration::ZERO);
        run(&mut cluster, 10);
        assert_eq!(levels(&cluster), [NEWEST + 1; 3]);
    }
}
