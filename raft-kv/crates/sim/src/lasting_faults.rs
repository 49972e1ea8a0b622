//! Liveness under a fault that does not heal: one voter stays hung, slow or half connected. The
//! other members must still accept writes, keep a renewed lease alive and deliver events.
//!
//! The idea is from TigerBeetle's "Simulation Testing for Liveness".

use std::time::Duration;

use raft_kv_engine::request::{NodeRequest, NodeResponse};
use raft_kv_store::Command;
use raft_kv_types::error::Error;
use raft_kv_types::{KeyRange, LeaseId, WatchRequest};
use rand::RngExt;

use crate::HostId;
use crate::checks::{CheckResult, Violation, violation};
use crate::member::Speed;
use crate::run::{RECOVERY, SETTLING, SeedRun};
use crate::scheduler::{pick, stream};

const CHECK: &str = "a lasting fault stops nobody else";
/// How long the lease is renewed during the fault.
const RENEWAL_DURATION: Duration = Duration::from_secs(10);
/// After that, a write and its events may each take this long.
const TIMEOUT: Duration = Duration::from_secs(2);
/// The fault outlasts all checks.
const FAULT_DURATION: Duration = Duration::from_secs(16);
/// A lease ID that no client of the workload uses.
const LEASE: LeaseId = 1;
const TTL: i64 = 4;

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum LastingFault {
    HungDisk,
    SlowDisk,
    HungApply,
    SlowApply,
    ReceivesNothing,
    SendsNothing,
    /// No member applies anything, as during a large rollback. Only the lease is checked.
    AllApplyNothing,
}

impl LastingFault {
    const ALL: [Self; 7] = [
        Self::HungDisk,
        Self::SlowDisk,
        Self::HungApply,
        Self::SlowApply,
        Self::ReceivesNothing,
        Self::SendsNothing,
        Self::AllApplyNothing,
    ];
}

impl SeedRun {
    /// In half of all seeds, injects a lasting fault into the healed cluster and checks the other
    /// members.
    pub(crate) fn outlast_fault(&mut self) -> CheckResult {
        let mut random = stream(self.seed, "lasting faults");
        if self.options.intensity == 0.0 || random.random_bool(0.5) {
            return Ok(());
        }

        // A member that is still catching up would be a second fault.
        self.run_until(self.cluster.now() + SETTLING, |_| false)?;
        let hosts = self.cluster.hosts();
        // A member that finds old damage and stops would be a second fault too.
        let is_sound =
            hosts.iter().all(|host| !host.is_disk_damaged() && !host.has_damaged_state());
        if !is_sound || !self.cluster.is_complete() {
            return Ok(());
        }
        let Some(leader) = self.cluster.leader() else { return Ok(()) };

        let victim =
            if random.random_bool(0.6) { leader } else { random.random_range(0..hosts.len()) };
        let fault = pick(&mut random, &LastingFault::ALL).expect("there are faults");
        let others: Vec<_> =
            (0..self.cluster.hosts().len()).filter(|host| *host != victim).collect();

        // A full quota rejects the lease.
        let grant = Command::LeaseGrant { id: LEASE, ttl: TTL }.into();
        let granted = self.retry_until(&[leader], &grant, TIMEOUT, Result::is_ok)?;
        let start = self.cluster.now();
        self.inject(fault, victim);
        self.stops.add("lasting faults", 1);
        let failed = |what: &str| {
            violation(CHECK, format!("{what} after {fault:?} of m{victim} at {start:?}"))
        };

        let renew = NodeRequest::Lease { id: LEASE, renew: true };
        let is_renewed =
            |result: &Result<NodeResponse, Error>| matches!(result, Ok(NodeResponse::Lease(_)));
        while self.cluster.now() < start + RENEWAL_DURATION {
            if granted && !self.retry_until(&others, &renew, RECOVERY, is_renewed)? {
                return failed("a lease could not be renewed");
            }
            self.run_until(self.cluster.now() + Duration::from_millis(500), |_| false)?;
        }

        // The other members could keep serving under a hung leader for a while, but no lease would
        // expire.
        let hangs = matches!(fault, LastingFault::HungDisk | LastingFault::HungApply);
        if hangs && granted && self.cluster.leader() == Some(victim) {
            return failed("the leader did not hand over");
        }

        if fault != LastingFault::AllApplyNothing {
            if !self.write_succeeds(&others, TIMEOUT)? {
                return failed("no write succeeded");
            }
            if !self.events_arrive(&others)? {
                return failed("a watch fell behind");
            }
        }

        self.run_until(start + FAULT_DURATION, |_| false)?;
        self.nemesis.repair_links(&mut self.cluster);
        Ok(())
    }

    fn inject(&mut self, fault: LastingFault, victim: HostId) {
        let cluster = &mut self.cluster;
        let slow = Duration::from_secs(4);
        let id = cluster.hosts()[victim].id();
        let others: Vec<_> = cluster.ids().filter(|other| *other != id).collect();

        match fault {
            LastingFault::HungDisk => cluster.hang_disk(victim, FAULT_DURATION),
            LastingFault::SlowDisk => {
                cluster.set_speed(victim, Speed { sync: slow, ..Speed::default() })
            }
            LastingFault::HungApply => cluster.hang_apply(victim, FAULT_DURATION),
            LastingFault::SlowApply => {
                cluster.set_speed(victim, Speed { apply: slow, ..Speed::default() })
            }
            LastingFault::ReceivesNothing => {
                others.into_iter().for_each(|from| cluster.network().cut(from, id))
            }
            LastingFault::SendsNothing => {
                others.into_iter().for_each(|to| cluster.network().cut(id, to))
            }
            LastingFault::AllApplyNothing => {
                for host in 0..cluster.hosts().len() {
                    cluster.hang_apply(host, FAULT_DURATION);
                }
            }
        }
    }

    /// Returns whether a watch on each of the hosts soon receives all revisions that exist now.
    fn events_arrive(&mut self, hosts: &[HostId]) -> Result<bool, Violation> {
        let head = self.invariants.changes.head();
        let mut watch =
            |host: &HostId| self.cluster.watch(*host, WatchRequest::new(KeyRange::all()))?.ok();
        let Some(keys) = hosts.iter().map(&mut watch).collect::<Option<Vec<_>>>() else {
            return Ok(false);
        };
        let arrived = |run: &Self| keys.iter().all(|key| run.cluster.progress(*key) >= Some(head));
        let arrived = self.run_until(self.cluster.now() + TIMEOUT, arrived)?;
        for key in keys {
            self.cluster.unwatch(key);
        }
        Ok(arrived)
    }
}
