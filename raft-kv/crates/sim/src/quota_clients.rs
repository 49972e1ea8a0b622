//! Clients that set and remove the quota.

use raft_kv_store::{Command, read};
use rand::RngExt;
use rand_chacha::ChaCha8Rng;

use crate::HostId;
use crate::cluster::Cluster;
use crate::scheduler::stream;

/// Creates the requests that change the quota.
pub(crate) struct QuotaClients {
    random: ChaCha8Rng,
    /// Fraction of the requests that set or remove the quota.
    share: f64,
}

impl QuotaClients {
    /// In half of the runs, clients do not use quotas.
    pub(crate) fn new(seed: u64) -> Self {
        let mut random = stream(seed, "space");
        let share = if random.random_bool(0.5) { random.random_range(0.005..0.05) } else { 0.0 };
        Self { random: stream(seed, "steward"), share }
    }

    /// Returns the client's next change to the quota, if any. The quota is set above or below the
    /// current usage, or removed.
    pub(crate) fn quota(&mut self, cluster: &Cluster, host: HostId) -> Option<Command> {
        if self.share == 0.0 || !self.random.random_bool(self.share) {
            return None;
        }
        let used = cluster.read(host, read::usage).ok()?.bytes;
        let bytes = match self.random.random_range(0..10) {
            0..=2 => Some(used * self.random.random_range(30..100) / 100),
            3..=5 => Some(used + self.random.random_range(0..200)),
            _ => None,
        };
        Some(Command::Quota { bytes: bytes.map(|bytes| bytes.max(1)) })
    }
}
