//! Clients fill a cluster whose members have small disks of different sizes. The keys are then
//! deleted, or their leases expire. In between, members may crash, one may return after missing the
//! writes, and a rollback may try to bring back more data than fits.
//!
//! No member may stop or overfill its disk, and writes must resume without further help. The member
//! with the smallest disk may fall behind, but must catch up once it has more space. The scenario
//! uses its own cluster, because the clients of other runs write only a few keys.

use std::collections::BTreeMap;
use std::ops::Range;
use std::time::Duration;

use raft_kv_consensus::log::LogOptions;
use raft_kv_engine::flush_schedule::LogRetention;
use raft_kv_engine::request::{NodeRequest, NodeResponse};
use raft_kv_store::{Command, read};
use raft_kv_types::error::{Error, Rejection};
use raft_kv_types::{DeleteRequest, KeyRange, LeaseId, PointChange, PutRequest, Txn, TxnOp};
use rand::RngExt;
use rand_chacha::ChaCha8Rng;

use crate::HostId;
use crate::checks::{CheckResult, Violation, violation};
use crate::cluster::{Cluster, ClusterEvent, ClusterOptions};
use crate::member::{Host, StopReason};
use crate::scheduler::{pick, stream};

const CHECK: &str = "data never fills a disk, and deleting it frees space";

const HOSTS: usize = 3;
/// The sizes of the disks, as multiples of the reserve.
const DISK_RESERVES: Range<f64> = 2.0..4.0;
/// The number of puts that are sent at once.
const WRITERS: usize = 4;
/// As in production, the largest entry just fits into a segment of the log.
const MAX_VALUE_BYTES: usize = 800;
const LEASE_TTL: i64 = 10;
/// The time within which anything that the scenario waits for must happen.
const GIVE_UP: Duration = Duration::from_secs(30);
const REQUEST_TIMEOUT: Duration = Duration::from_secs(3);
/// The pause before a request is repeated.
const RETRY_DELAY: Duration = Duration::from_millis(300);
/// How long a crashed host stays down.
const RESTART_DELAY: Duration = Duration::from_millis(300);
/// The interval at which the disks and the responses are checked.
const POLL_INTERVAL: Duration = Duration::from_millis(5);

type Response = Result<NodeResponse, Error>;

/// Runs the scenario with the disks, the keys and the events that `seed` selects.
pub(crate) fn check(seed: u64) -> CheckResult {
    let mut scenario = Scenario::new(seed)?;
    match scenario.random.random_range(0..4) {
        0 => scenario.fill().and_then(|()| scenario.delete_all())?,
        1 => scenario.fill_with_leases()?,
        2 => scenario.roll_back_too_much()?,
        _ => scenario.fill_without_a_member()?,
    }

    // The history shrinks only after one leader has seen the shortage for ten seconds, so a series
    // of crashes could postpone that beyond any deadline.
    scenario.crash_rate = 0.0;
    scenario.repeat("writes did not resume", Command::Put(PutRequest::new("probe", "")))?;

    // A real member would make room by rejoining, which the simulator does not model.
    (0..HOSTS).for_each(|host| scenario.cluster.set_disk_bytes(host, u64::MAX));
    scenario.wait_for("a member did not resume on a larger disk", is_settled)
}

struct Scenario {
    cluster: Cluster,
    random: ChaCha8Rng,
    value_bytes: usize,
    /// The number of keys that clients have tried to write.
    keys: usize,
    /// The leases to which new keys are attached in turn.
    leases: Vec<LeaseId>,
    /// The probability that a member crashes before a request.
    crash_rate: f64,
}

impl Scenario {
    fn new(seed: u64) -> Result<Self, Violation> {
        let mut random = stream(seed, "small disks");
        let usual = ClusterOptions::default();
        let options = ClusterOptions {
            log: LogOptions { segment_bytes: 4096, ..usual.log },
            // As in production, the log between two flushes takes a small part of the reserve.
            log_retention: LogRetention::default().flush_bytes(random.random_range(2000..8000)),
            step_keys: random.random_range(2..8),
            ..usual
        };
        let mut scenario = Self {
            cluster: Cluster::new(seed, options),
            value_bytes: pick(&mut random, &[200, 500, MAX_VALUE_BYTES])
                .expect("the list is not empty"),
            keys: 0,
            leases: Vec::new(),
            crash_rate: if random.random_bool(0.5) { 0.02 } else { 0.0 },
            random,
        };
        scenario.wait_for("the cluster did not form", Cluster::is_complete)?;

        for host in 0..HOSTS {
            let reserves = scenario.random.random_range(DISK_RESERVES);
            let bytes = scenario.cluster.disk_reserve() as f64 * reserves;
            scenario.cluster.set_disk_bytes(host, bytes as u64);
        }
        // Each member has to measure its new disk, and to store the final configuration.
        scenario.run_for(REQUEST_TIMEOUT)?;
        Ok(scenario)
    }

    fn fill_with_leases(&mut self) -> CheckResult {
        self.leases = (1..=self.random.random_range(1..4)).collect();
        for id in self.leases.clone() {
            self.repeat("a lease was not granted", Command::LeaseGrant { id, ttl: LEASE_TTL })?;
        }
        self.fill()?;
        self.wait_for("the leases did not expire", |cluster| {
            leader(cluster).is_some_and(|leader| leader.read(read::leases).is_empty())
        })
    }

    /// The point keeps the deleted keys, so the rollback would have to store them a second time.
    fn roll_back_too_much(&mut self) -> CheckResult {
        let free = self.cluster.hosts().iter().map(|host| host.free()).min().unwrap_or_default();
        let room = (free - self.cluster.disk_reserve()) as usize;
        self.value_bytes = MAX_VALUE_BYTES;
        while self.keys * self.value_bytes < room / 2 {
            self.write()?;
        }

        let (name, author) = ("point".to_owned(), "operator".to_owned());
        let create = PointChange::Create {
            name: name.clone(),
            comment: String::new(),
            author: author.clone(),
            at: None,
            expires: None,
            now: 1,
        };
        self.ask(Command::Point(create))?.ok();
        self.delete_all()?;
        self.fill()?;
        let secrets = Default::default();
        let rollback = PointChange::Rollback {
            point: name,
            prefix: None,
            author,
            now: 2,
            secrets,
            kubernetes_prefix: None,
        };
        self.ask(Command::Point(rollback))?.ok();

        self.crash_rate = 0.0;
        self.wait_for("the rollback did not end", |cluster| {
            let is_idle = |host: HostId| has_applied_log(cluster, host) && !cluster.has_job(host);
            cluster.leader().is_some_and(is_idle)
        })?;
        for point in leader(&self.cluster).expect("a leader is idle").read(read::points) {
            let remove = PointChange::Remove { name: point.name };
            self.repeat("a point was not removed", Command::Point(remove))?;
        }
        self.delete_all()
    }

    /// A member that is stopped does not limit the writes, so it may have no room for them later.
    fn fill_without_a_member(&mut self) -> CheckResult {
        let absent = self.random.random_range(0..HOSTS);
        let id = self.cluster.hosts()[absent].id();
        self.crash_rate = 0.0;
        self.cluster.kill_process(absent);
        self.run_for(REQUEST_TIMEOUT)?;

        // With large disks, the others keep their logs. Otherwise, the member needs a snapshot.
        if self.random.random_bool(0.5) {
            let others = (0..HOSTS).filter(|host| *host != absent);
            for host in others {
                self.cluster.set_disk_bytes(host, u64::MAX);
            }
            self.value_bytes = MAX_VALUE_BYTES;
            while ((self.keys * self.value_bytes) as u64) < self.cluster.hosts()[absent].free() {
                self.write()?;
            }
        } else {
            self.fill()?;
        }

        self.cluster.restart(absent, Duration::ZERO);
        self.run_for(2 * REQUEST_TIMEOUT)?;
        self.wait_for("a member without room was not reported", |cluster| {
            let Some(leader) = leader(cluster) else { return false };
            is_settled(cluster)
                || leader.engine().is_some_and(|engine| {
                    engine.disk_outlook().low_members.contains(&id)
                        || engine.catch_up_problems().contains_key(&id)
                })
        })?;

        self.cluster.set_disk_bytes(absent, u64::MAX);
        self.wait_for("a member did not resume on a larger disk", |cluster| {
            has_applied_log(cluster, absent)
        })?;
        self.delete_all()
    }

    /// Writes until the cluster has rejected several rounds of puts in a row.
    fn fill(&mut self) -> CheckResult {
        let deadline = self.cluster.now() + 10 * GIVE_UP;
        let mut rejected_rounds = 0;
        while rejected_rounds < 3 {
            if self.cluster.now() > deadline {
                return violation(CHECK, "puts were neither accepted nor rejected".to_owned());
            }
            if self.write()?.iter().any(|response| matches!(response, Err(Error::Rejected(_)))) {
                rejected_rounds += 1;
                self.run_for(RETRY_DELAY)?;
            } else {
                rejected_rounds = 0;
            }
        }
        Ok(())
    }

    /// Puts a few new keys, and renews the leases.
    fn write(&mut self) -> Result<Vec<Response>, Violation> {
        let put = |number: usize| {
            let lease = number.checked_rem(self.leases.len()).map_or(0, |at| self.leases[at]);
            let request = PutRequest::new(key(number), vec![7; self.value_bytes]);
            NodeRequest::from(Command::Put(PutRequest { lease, ..request }))
        };
        let renewals = self.leases.iter().map(|&id| NodeRequest::Lease { id, renew: true });
        let requests = (self.keys..self.keys + WRITERS).map(put).chain(renewals).collect();

        self.keys += WRITERS;
        self.ask_all(requests)
    }

    /// Deletes all keys with one request. As the guide advises, a request for which there is no room
    /// is split.
    fn delete_all(&mut self) -> CheckResult {
        let in_transactions = self.random.random_bool(0.3);
        let (mut first, mut count) = (0, self.keys);
        let mut deadline = self.cluster.now() + GIVE_UP;

        while first < self.keys {
            let delete = DeleteRequest::new(KeyRange::span(key(first), key(first + count)));
            let command = if in_transactions {
                Command::Txn(Txn::new().then([TxnOp::Delete(delete)]))
            } else {
                Command::Delete(delete)
            };
            match self.ask(command)? {
                Ok(_) => (first, deadline) = (first + count, self.cluster.now() + GIVE_UP),
                Err(error) if self.cluster.now() > deadline => {
                    return violation(CHECK, format!("{count} keys cannot be deleted: {error}"));
                }
                Err(Error::Rejected(Rejection::NoDiskRoom { .. })) => count = count.div_ceil(2),
                Err(_) => {}
            }
            self.run_for(RETRY_DELAY)?;
        }
        Ok(())
    }

    /// Sends a command until it succeeds.
    fn repeat(&mut self, failure: &str, command: Command) -> CheckResult {
        let deadline = self.cluster.now() + GIVE_UP;
        loop {
            match self.ask(command.clone())? {
                Ok(_) => return Ok(()),
                // An earlier attempt has succeeded.
                Err(Error::Rejected(
                    Rejection::LeaseExists { .. } | Rejection::ObjectNotFound { .. },
                )) => return Ok(()),
                Err(_) if self.cluster.now() < deadline => self.run_for(RETRY_DELAY)?,
                Err(error) => return violation(CHECK, format!("{failure}: {error}")),
            };
        }
    }

    fn ask(&mut self, command: Command) -> Result<Response, Violation> {
        Ok(self.ask_all(vec![command.into()])?.remove(0))
    }

    /// Sends the requests to a random member, and waits for all responses. A member may crash first.
    fn ask_all(&mut self, requests: Vec<NodeRequest>) -> Result<Vec<Response>, Violation> {
        if self.cluster.running_hosts().len() == HOSTS && self.random.random_bool(self.crash_rate) {
            let host = self.running_host();
            self.cluster.crash(host, self.random.random());
            self.cluster.restart(host, RESTART_DELAY);
            // Wait for the member to return. If it missed many writes it could need a snapshot,
            // which is a separate scenario.
            self.run_for(2 * RESTART_DELAY)?;
        }

        let host = self.running_host();
        let send = |request| self.cluster.ask(host, request, REQUEST_TIMEOUT);
        let tickets: Vec<_> = requests.into_iter().filter_map(send).collect();
        let mut responses = BTreeMap::new();
        let deadline = self.cluster.now() + GIVE_UP;
        while responses.len() < tickets.len() {
            if self.cluster.now() > deadline {
                let why = format!("m{host} did not answer a request within {GIVE_UP:?}");
                return Err(Violation::new(CHECK, why));
            }
            for event in self.run_for(POLL_INTERVAL)? {
                if let ClusterEvent::Response(_, ticket, response) = event
                    && tickets.contains(&ticket)
                {
                    responses.insert(ticket, response);
                }
            }
        }
        Ok(responses.into_values().collect())
    }

    fn running_host(&mut self) -> HostId {
        pick(&mut self.random, &self.cluster.running_hosts()).expect("most members are running")
    }

    fn wait_for(&mut self, failure: &str, is_done: impl Fn(&Cluster) -> bool) -> CheckResult {
        let deadline = self.cluster.now() + GIVE_UP;
        while !is_done(&self.cluster) {
            if self.cluster.now() > deadline {
                return violation(CHECK, format!("{failure} within {GIVE_UP:?}"));
            }
            self.run_for(RETRY_DELAY)?;
        }
        Ok(())
    }

    /// Runs the cluster, and returns what has happened. Fails if a disk becomes full.
    fn run_for(&mut self, time: Duration) -> Result<Vec<ClusterEvent>, Violation> {
        let mut happened = Vec::new();
        for _ in 0..time.as_millis() / POLL_INTERVAL.as_millis() {
            self.cluster.run_for(POLL_INTERVAL, &mut happened);
            if let Some(host) = self.cluster.hosts().iter().position(|host| host.free() == 0) {
                return Err(Violation::new(CHECK, format!("the disk of m{host} is full")));
            }
        }

        for event in &happened {
            if let ClusterEvent::Stopped(host, why) = event
                && *why != StopReason::Crashed
            {
                return Err(Violation::new(CHECK, format!("m{host} has stopped: {why:?}")));
            }
        }
        Ok(happened)
    }
}

fn leader(cluster: &Cluster) -> Option<&Host> {
    cluster.leader().map(|host| &cluster.hosts()[host])
}

/// Whether the member on `host` runs, and has applied the whole log of a leader.
fn has_applied_log(cluster: &Cluster, host: HostId) -> bool {
    let end = leader(cluster).and_then(Host::log_end).map(|end| end.index);
    end.is_some() && cluster.hosts()[host].applied().map(|applied| applied.index) == end
}

fn is_settled(cluster: &Cluster) -> bool {
    (0..HOSTS).all(|host| has_applied_log(cluster, host))
}

fn key(number: usize) -> String {
    format!("key/{number:06}")
}
