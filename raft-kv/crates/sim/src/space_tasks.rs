//! Quotas and disk space. Each member raises an alarm when its disk space is low and clears it when
//! there is enough again. The leader clears the alarms of members that have been silent for long.
//!
//! Clients set quotas. Alarms of other kinds must not be changed here.

use std::collections::BTreeMap;
use std::time::Duration;

use raft_kv_engine::engine::EngineInput;
use raft_kv_engine::health::DiskSpace;
use raft_kv_engine::request::NodeRequest;
use raft_kv_store::{Command, read};
use raft_kv_types::{AlarmKind, AlarmRequest, NodeId};
use rand::Rng;
use rand_chacha::ChaCha8Rng;

use crate::HostId;
use crate::cluster::Cluster;
use crate::limits::{DISK_ALARM_TIMEOUT, DISK_CHECK_INTERVAL, LOW_DISK_CHECK_INTERVAL};
use crate::scheduler::stream;

/// Timeout of a request that changes an alarm.
const TIMEOUT: Duration = Duration::from_secs(5);

/// Creates requests about quotas and alarms, for clients and for members.
pub(crate) struct SpaceTasks {
    random: ChaCha8Rng,
    /// Fraction of the requests that set or remove the quota.
    share: f64,
    /// When the leader last heard from each member with an alarm.
    silent: BTreeMap<(HostId, NodeId), Duration>,
}

impl SpaceTasks {
    /// In half of the runs, clients do not use quotas.
    pub(crate) fn new(seed: u64) -> Self {
        let mut random = stream(seed, "space");
        let share = if random.random_bool(0.5) { random.random_range(0.005..0.05) } else { 0.0 };
        Self { random: stream(seed, "steward"), share, silent: BTreeMap::new() }
    }

    /// The client's next change of the quota, if any. The new quota is above or below the current
    /// usage, or removed.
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

    /// Checks the disk space of a member. Returns the time until the next check.
    pub(crate) fn look(&mut self, cluster: &mut Cluster, host: HostId) -> Duration {
        self.clear_alarms_of_silent(cluster, host);
        let member = &cluster.hosts()[host];
        let id = member.id();
        let free = member.free();
        let reserve = cluster.disk_reserve();
        let Some(raised) = low_space_alarms(cluster, host) else { return DISK_CHECK_INTERVAL };
        let raised = raised.contains(&id);
        let enough = if raised { reserve + reserve / 4 } else { reserve };
        let space =
            if free < enough { DiskSpace::Low } else { DiskSpace::above_reserve(free, reserve) };
        cluster.input(host, EngineInput::DiskSpace(space));
        let change = match (free < enough, raised) {
            (true, false) => Some(AlarmRequest::Activate(id, AlarmKind::DiskLow)),
            (false, true) => Some(AlarmRequest::Deactivate(id, AlarmKind::DiskLow)),
            _ => None,
        };
        if let Some(change) = change {
            // The response is ignored. The next check repeats the request if necessary.
            cluster.ask(host, NodeRequest::from(Command::Alarm(change)), TIMEOUT);
        }
        if free < reserve.saturating_mul(4) { LOW_DISK_CHECK_INTERVAL } else { DISK_CHECK_INTERVAL }
    }

    fn clear_alarms_of_silent(&mut self, cluster: &mut Cluster, host: HostId) {
        let member = &cluster.hosts()[host];
        let me = member.id();
        let now = cluster.now();
        let status = member.engine().map(|engine| engine.status());
        let Some(status) = status.filter(|status| status.leader == Some(me)) else {
            return self.silent.retain(|(at, _), _| *at != host);
        };
        let raised = low_space_alarms(cluster, host).unwrap_or_default();
        self.silent.retain(|(at, id), _| *at != host || raised.contains(id));
        for id in raised.into_iter().filter(|id| *id != me) {
            let last = self.silent.entry((host, id)).or_insert(now);
            if status.progress.get(&id).is_some_and(|progress| progress.recent_active) {
                *last = now;
            } else if now - *last >= DISK_ALARM_TIMEOUT {
                let command = Command::Alarm(AlarmRequest::Deactivate(id, AlarmKind::DiskLow));
                cluster.ask(host, NodeRequest::from(command), TIMEOUT);
            }
        }
    }
}

fn low_space_alarms(cluster: &Cluster, host: HostId) -> Option<Vec<NodeId>> {
    let alarms =
        cluster.hosts()[host].runs().then(|| cluster.read(host, read::alarms))?.ok()?.into_iter();
    Some(alarms.filter(|(_, kind)| *kind == AlarmKind::DiskLow).map(|(id, _)| id).collect())
}
