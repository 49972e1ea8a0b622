//! Crashes at critical moments: after an election, after a snapshot was installed, at startup, and
//! during a join.
//!
//! Each run uses some of these moments, each with its own probability.

use std::time::Duration;

use rand::RngExt;

use crate::HostId;
use crate::cluster::{Cluster, ClusterEvent};
use crate::fault_kinds::Fault;
use crate::faults::{Nemesis, RunTimer};

/// Longest time between the moment and the crash, in microseconds.
const MAX_DELAY_MICROS: u64 = 3000;

/// The critical moment that an event represents, and the host that it concerns.
fn crash_moment(cluster: &Cluster, event: &ClusterEvent) -> Option<(Fault, HostId)> {
    match event {
        ClusterEvent::Leadership(host, leadership)
            if leadership.leader == Some(cluster.hosts()[*host].id()) =>
        {
            Some((Fault::CrashAtElection, *host))
        }
        ClusterEvent::Applied { host, installed: true, .. } => {
            Some((Fault::CrashAfterInstall, *host))
        }
        ClusterEvent::Applied { host, at, .. } if !at.conf.learners.is_empty() => {
            Some((Fault::CrashInJoin, *host))
        }
        ClusterEvent::Started(host) => Some((Fault::CrashAtStart, *host)),
        _ => None,
    }
}

impl Nemesis {
    /// Decides whether a process is killed because of an event, and when.
    pub(crate) fn at(
        &mut self,
        cluster: &Cluster,
        event: &ClusterEvent,
    ) -> Option<(Duration, RunTimer)> {
        if self.over || self.ends == Duration::MAX || self.crash_moments.is_empty() {
            return None;
        }
        let (fault, host) = crash_moment(cluster, event)?;
        let chance = *self.crash_moments.get(&fault)?;
        if !self.random.random_bool(chance) {
            return None;
        }
        let delay = Duration::from_micros(self.random.random_range(0..MAX_DELAY_MICROS));
        self.record_fault(fault, cluster.now(), cluster.now() + delay);
        Some((delay, RunTimer::Kill(host)))
    }
}
