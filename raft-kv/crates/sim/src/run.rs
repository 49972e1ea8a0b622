//! Runs one seed: a cluster forms, serves clients while faults are injected, recovers, and is
//! checked.
//!
//! Runs in which almost nothing happened are counted, because they prove nothing. A batch of seeds
//! with too many of them fails.

use std::collections::BTreeMap;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::time::Duration;

use raft_kv_consensus::log;
use raft_kv_engine::flush_schedule::LogRetention;
use raft_kv_engine::request::{NodeRequest, NodeResponse, Ticket};
use raft_kv_store::{Command, RotationAction, newer_build, read};
use raft_kv_types::PutRequest;
use raft_kv_types::error::Error;
use raft_kv_types::time::to_seconds;
use rand::RngExt;
use rand_chacha::ChaCha8Rng;

use crate::archiver::Archiver;
use crate::builds::Upgrader;
use crate::checks::history::{Operation, OperationOutcome};
use crate::checks::{CheckResult, Violation, promises, revision_order};
use crate::cluster::{Cluster, ClusterEvent, ClusterOptions};
use crate::fault_kinds::Fault;
use crate::faults::{Nemesis, RunTimer};
use crate::invariants::InvariantChecks;
use crate::managers::Managers;
use crate::member::{Speed, StopReason};
use crate::mutation::Mutation;
use crate::network::NetworkOptions;
use crate::operator::Operator;
use crate::point_clients::PointParams;
use crate::restore_recovery::{RestoreRecovery, StateBackup};
use crate::scheduler::{Counts, pick, stream};
use crate::workload::{Workload, WorkloadParams, WorkloadTimer};
use crate::{
    HostId, archiver, builds, catch_up, limits, mutation, operator, replicas, small_disks,
};

/// Options of a run.
#[derive(Clone, Copy, PartialEq, Debug)]
pub struct RunOptions {
    /// How long faults are injected, in simulated time.
    pub faults: Duration,
    /// Factor on the rate of faults; 0 for no faults.
    pub intensity: f64,
    /// A mutation to switch on.
    pub mutation: Option<Mutation>,
    /// Whether to keep the trace as text.
    pub text: bool,
    /// Whether the run concentrates on CA rotations.
    pub rotate: bool,
    /// Whether all features run together, including an orchestrator, an archive and revocations.
    pub together: bool,
}

impl Default for RunOptions {
    fn default() -> Self {
        Self {
            faults: Duration::from_secs(30),
            intensity: 1.0,
            mutation: None,
            text: false,
            rotate: false,
            together: false,
        }
    }
}

/// Why a run failed.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct RunFailure {
    /// The check that failed.
    pub check: String,
    /// A description of the observation.
    pub detail: String,
    /// When it failed, in simulated time.
    pub at: Duration,
}

/// The result of a run.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct RunReport {
    /// The seed.
    pub seed: u64,
    /// The simulated time that passed.
    pub simulated: Duration,
    /// Events processed.
    pub events: u64,
    /// Requests sent.
    pub requests: u64,
    /// Requests that succeeded.
    pub ok: u64,
    /// Requests whose outcome stayed unknown.
    pub unknown: u64,
    /// Terms that had a leader.
    pub elections: u64,
    /// Batches that watchers received.
    pub watched: u64,
    /// Occurrences of each kind of fault, and of each event that shows the effect of faults, by
    /// name.
    pub counts: BTreeMap<String, u64>,
    /// A hash of all events in their order.
    pub trace_hash: u64,
    /// The trace as text, if [`RunOptions::text`] is set.
    pub trace: Vec<String>,
    /// The failure, if the run failed.
    pub failure: Option<RunFailure>,
}

/// Longest time until the cluster has formed.
const BOOTSTRAP_TIMEOUT: Duration = Duration::from_secs(40);
/// After the faults end, a write must succeed within five maximum election timeouts.
pub(crate) const RECOVERY: Duration =
    Duration::from_millis(5 * limits::ELECTION_TIMEOUT.as_millis() as u64 * 3 / 2);
/// After the faults end, all members must be voters again within this time.
const REJOIN_TIMEOUT: Duration = Duration::from_secs(60);
/// How long clients continue after all members are back.
pub(crate) const SETTLING: Duration = Duration::from_secs(3);
/// How long the cluster is idle at the end. Every lease expires in this time.
const FINAL_IDLE_PERIOD: Duration = Duration::from_secs(12);
/// How often to check which members accept each other's certificates.
const TRUST_PROBE_INTERVAL: Duration = Duration::from_millis(200);
/// How much longer than its TTL a lease may live. A change of leader restarts the TTL.
const LEASE_SLACK: Duration = Duration::from_secs(4);

thread_local! {
    static PANIC_MESSAGE: std::cell::RefCell<Option<String>> = const { std::cell::RefCell::new(None) };
}

/// Records panics of all threads for the report of their run instead of printing them.
pub fn quiet_panics() {
    std::panic::set_hook(Box::new(|info| {
        let location =
            info.location().map(|at| format!("{}:{}", at.file(), at.line())).unwrap_or_default();
        let message = info.payload().downcast_ref::<String>().map(String::as_str);
        let message = message.or_else(|| info.payload().downcast_ref::<&str>().copied());
        let text = message.unwrap_or("a panic without a message");
        PANIC_MESSAGE.with(|last| *last.borrow_mut() = Some(format!("{location}: {text}")));
    }));
}

/// Runs one seed. The same seed and options give the same report.
pub fn run(seed: u64, options: &RunOptions) -> RunReport {
    mutation::with(options.mutation, || {
        // The checks must be able to read what the next build writes.
        let _build = newer_build::enter(true);
        let mut seed_run = SeedRun::new(seed, options);
        let ran = catch_unwind(AssertUnwindSafe(|| seed_run.run()));
        let failure = match ran {
            Ok(Ok(())) => None,
            Ok(Err(violation)) => Some(violation),
            Err(payload) => {
                let message = payload.downcast_ref::<String>().cloned();
                let message =
                    message.or_else(|| payload.downcast_ref::<&str>().map(ToString::to_string));
                let message = PANIC_MESSAGE.with(|last| last.borrow_mut().take()).or(message);
                Some(Violation::new("no panic", message.unwrap_or_default()))
            }
        };
        seed_run.report(failure)
    })
}

/// A cluster with clients, watchers, faults and checks.
pub(crate) struct SeedRun {
    pub(crate) seed: u64,
    pub(crate) options: RunOptions,
    pub(crate) cluster: Cluster,
    pub(crate) workload: Workload,
    pub(crate) nemesis: Nemesis,
    pub(crate) operator: Operator,
    pub(crate) upgrader: Upgrader,
    pub(crate) invariants: InvariantChecks,
    pub(crate) restore_recovery: RestoreRecovery,
    managers: Option<Managers>,
    archiver: Archiver,
    workload_timers: Vec<WorkloadTimer>,
    run_timers: BTreeMap<u64, RunTimer>,
    next_timer: u64,
    happened: Vec<ClusterEvent>,
    /// The requests of [`Self::retry_until`], with their responses.
    probes: BTreeMap<Ticket, Option<Response>>,
    pub(crate) stops: Counts,
    healthy: bool,
}

type Response = Result<NodeResponse, Error>;

const FIRST_TIMER: u64 = 1 << 32;

/// The bandwidths that the links of a run can have, in bytes per second: 10, 100 and 1,000 Mbit/s.
const BANDWIDTHS: [u64; 3] = [1_250_000, 12_500_000, 125_000_000];
/// One in this many seeds also runs the scenario of [`catch_up`], which moves megabytes.
const CATCH_UP_EVERY: u64 = 4;

fn choose_options(seed: u64, text: bool) -> (ClusterOptions, WorkloadParams, PointParams, f64) {
    let mut random = stream(seed, "setting");
    let ms = |random: &mut ChaCha8Rng, min: u64, max: u64| {
        Duration::from_millis(random.random_range(min..max))
    };
    let network =
        NetworkOptions { most_delay: ms(&mut random, 1, 20), ..NetworkOptions::default() };

    let voters = if random.random_bool(0.75) { 3 } else { 5 };
    let replicas = replicas::choose_count(seed, voters);
    let hosts = voters + replicas;

    let log_retention = LogRetention {
        flush_bytes: random.random_range(500..20_000),
        flush_after: ms(&mut random, 500, 8000),
        keep_for_followers: random.random_range(0..100),
        keep_at_most: random.random_range(100..400),
        keep_after_snapshot: 800,
        ..LogRetention::default()
    };
    let log = log::LogOptions {
        segment_bytes: 4096 * random.random_range(1..6),
        spare_segments: random.random_range(0..3),
        cache_bytes: random.random_range(0..20_000),
    };
    let recent_bytes = random.random_range(0..6000);

    // Each run disables some kinds of request and favors others, but always has puts and reads.
    let mut weights = [12, 6, 3, 3, 2, 5, 2, 4, 1, 1];
    for weight in &mut weights {
        *weight *= [0, 1, 1, 1, 3][random.random_range(0..5)];
    }
    weights[0] += 4;
    weights[1] += 3;

    let params = WorkloadParams {
        clients: random.random_range(3..12),
        watchers: random.random_range(2..6),
        think: ms(&mut random, 80, 600),
        padding: [0, 100, 2000][random.random_range(0..3)],
        weights,
        named: if random.random_bool(0.5) { 0.3 } else { 0.0 },
        serializable: if random.random_bool(0.5) { 0.3 } else { 0.0 },
    };

    let drift = if random.random_bool(0.5) { 0.05 } else { 0.0 };
    let points = PointParams::of(seed);
    let step_keys = points.step_keys;
    let options = ClusterOptions {
        hosts,
        replicas,
        network,
        log,
        log_retention,
        recent_bytes,
        step_keys,
        text,
    };
    (options, params, points, drift)
}

impl SeedRun {
    fn new(seed: u64, options: &RunOptions) -> Self {
        let (setting, params, mut points, drift) = choose_options(seed, options.text);
        if options.together {
            points.share = points.share.max(0.15);
        }
        let hosts = setting.hosts;
        let normal_network = setting.network;

        let mut cluster = Cluster::new(seed, setting);
        let mut random = stream(seed, "clocks");
        for host in 0..cluster.hosts().len() {
            let clock = 1.0 + (random.random::<f64>() * 2.0 - 1.0) * drift;
            cluster.set_speed(host, Speed { clock, ..Speed::default() });
        }

        let nemesis = Nemesis::new(seed, normal_network, options.intensity);
        let workload =
            Workload::new(seed, params, points, hosts, nemesis.fastest_clock(1.0 + drift));
        let workload_timers = workload.workload_timers();
        Self {
            seed,
            options: *options,
            managers: options.together.then(|| Managers::new(&cluster)),
            archiver: Archiver::new(seed),
            cluster,
            workload,
            nemesis,
            operator: Operator::new(seed, options.rotate),
            upgrader: Upgrader::new(seed),
            invariants: InvariantChecks::default(),
            restore_recovery: RestoreRecovery::new(seed, options.together),
            workload_timers,
            run_timers: BTreeMap::new(),
            next_timer: FIRST_TIMER,
            happened: Vec::new(),
            probes: BTreeMap::new(),
            stops: Counts::default(),
            healthy: false,
        }
    }

    fn run(&mut self) -> CheckResult {
        let bandwidth = pick(&mut stream(self.seed, "bandwidth"), &BANDWIDTHS);
        self.cluster.network().set_bandwidth(bandwidth.expect("the list is not empty"));

        for (position, _) in self.workload_timers.clone().iter().enumerate() {
            self.cluster.timer(Duration::from_millis(300 + 10 * position as u64), position as u64);
        }
        self.start_timer(Duration::ZERO, RunTimer::Probe);
        self.form()?;

        let ends = self.cluster.now() + self.options.faults;
        self.nemesis.ends = ends;
        self.start_timer(Duration::ZERO, RunTimer::Next);
        self.start_timer(Duration::ZERO, RunTimer::Operator);
        self.start_timer(Duration::ZERO, RunTimer::Builds);
        if self.options.together {
            for timer in [RunTimer::Archive, RunTimer::Interfere] {
                self.start_timer(Duration::ZERO, timer);
            }
        }
        let (backup, loss) = self.restore_recovery.draw(self.options.faults);
        if let Some(delay) = backup {
            self.start_timer(delay, RunTimer::Backup);
        }
        if let Some(delay) = loss {
            self.start_timer(delay, RunTimer::Lose);
        }

        self.run_until(ends, |_| false)?;
        self.heal()?;
        self.finish()?;

        let newest = self.cluster.hosts()[0].store();
        let revoked = &self.invariants.revocations.revoked;
        if let Some(store) = self.archiver.restore(newest, revoked)? {
            self.restore_recovery.backup = Some(StateBackup { store, at: self.cluster.now() });
        }
        self.restore_recovery.run_successors(self.seed, &self.cluster, &self.invariants.changes)?;
        if self.seed.is_multiple_of(CATCH_UP_EVERY) {
            catch_up::check(self.seed)?;
        }
        small_disks::check(self.seed)
    }

    fn form(&mut self) -> CheckResult {
        let formed =
            self.run_until(BOOTSTRAP_TIMEOUT, |seed_run| seed_run.cluster.is_complete())?;
        if formed { Ok(()) } else { blocked("the cluster did not form") }
    }

    /// Ends all faults. The cluster must serve requests soon afterwards, and must have all its
    /// members back a while later.
    fn heal(&mut self) -> CheckResult {
        for host in self.nemesis.end(&mut self.cluster) {
            self.cluster.restart(host, Duration::from_millis(100));
        }
        self.operator.end();
        self.healthy = true;

        let last = self.cluster.network().last_replay();
        self.run_until(last, |_| false)?;
        let since = self.cluster.now();
        let hosts: Vec<_> = (0..self.cluster.hosts().len()).collect();
        if !self.write_succeeds(&hosts, RECOVERY)? {
            return blocked("no request passed through the log in time after the faults had ended");
        }

        let is_complete =
            self.run_until(since + REJOIN_TIMEOUT, |seed_run| seed_run.cluster.is_complete())?;
        if !is_complete {
            return blocked("not all members came back after the faults had ended");
        }

        self.rotations_end(since)?;
        self.upgrade_ends()?;
        self.outlast_fault()?;
        let until = self.cluster.now() + SETTLING;
        self.run_until(until, |_| false).map(drop)
    }

    /// Completes an upgrade that has begun, after which the cluster version must rise.
    fn upgrade_ends(&mut self) -> CheckResult {
        self.upgrader.end();
        let until = self.cluster.now() + REJOIN_TIMEOUT;
        if self.run_until(until, |seed_run| seed_run.upgrader.is_done(&seed_run.cluster))? {
            return Ok(());
        }

        let levels: Vec<_> = (0..self.cluster.hosts().len())
            .map(|host| self.cluster.cluster_version(host))
            .collect();
        blocked(&format!(
            "every host has the next build, but the cluster version did not rise: {levels:?}"
        ))
    }

    /// Waits until all rotations have completed. A rotation without a deadline may continue if it
    /// waits only for nodes that are permanently gone.
    fn rotations_end(&mut self, since: Duration) -> CheckResult {
        let over = |seed_run: &Self| {
            let hosts = 0..seed_run.cluster.hosts().len();
            let all_readmitted = hosts.clone().all(|host| !seed_run.cluster.is_excluded(host));
            all_readmitted
                && seed_run
                    .cluster
                    .leader()
                    .is_some_and(|leader| seed_run.waits_for_lost_nodes(leader))
        };
        if self.run_until(since + REJOIN_TIMEOUT, over)? {
            return Ok(());
        }

        let seen: Vec<_> = (0..self.cluster.hosts().len())
            .map(|host| (self.cluster.trusted(host), self.cluster.is_excluded(host)))
            .collect();
        let verdict = self.cluster.leader().map(|leader| self.verdict(leader));
        Err(Violation::new("every rotation ends", format!("{verdict:?}, {seen:?}")))
    }

    fn verdict(&self, host: HostId) -> RotationAction {
        self.cluster.hosts()[host].read(|view| read::rotation_action(view, self.cluster.wall(host)))
    }

    /// Returns whether there is no rotation, or only a rotation without a deadline that waits for
    /// nodes that are permanently gone.
    fn waits_for_lost_nodes(&self, leader: HostId) -> bool {
        match self.verdict(leader) {
            RotationAction::Stable => true,
            RotationAction::Wait { pending, blocked: false } => {
                let Some(trusted) = self.cluster.trusted(leader) else { return false };
                let far = trusted.rotation.is_some_and(|rotation| {
                    to_seconds(rotation.deadline) > self.cluster.wall(leader) + 1000
                });
                far && pending
                    .iter()
                    .all(|id| self.cluster.hosts().iter().all(|host| host.id() != *id))
            }
            _ => false,
        }
    }

    /// Whether a write succeeds at one of the hosts in time.
    pub(crate) fn write_succeeds(
        &mut self,
        hosts: &[HostId],
        time: Duration,
    ) -> Result<bool, Violation> {
        // The key does not exist, so the state machine rejects the write. The request passes
        // through the log but changes nothing.
        let put = PutRequest { ignore_value: true, key: "probe".into(), ..PutRequest::default() };
        let is_rejected = |result: &Response| matches!(result, Err(Error::Rejected(_)));
        self.retry_until(hosts, &Command::Put(put).into(), time, is_rejected)
    }

    /// Sends a request to the hosts repeatedly, as a client would. Returns whether a `wanted`
    /// response arrived within `time`.
    pub(crate) fn retry_until(
        &mut self,
        hosts: &[HostId],
        request: &NodeRequest,
        time: Duration,
        wanted: impl Fn(&Response) -> bool,
    ) -> Result<bool, Violation> {
        let deadline = self.cluster.now() + time;
        let mut found = false;
        while !found && self.cluster.now() < deadline {
            let tickets =
                hosts.iter().filter_map(|host| self.cluster.ask(*host, request.clone(), time));
            self.probes.extend(tickets.map(|ticket| (ticket, None)));
            let next = self.cluster.now() + Duration::from_millis(200);
            found = self.run_until(next, |run| run.probes.values().flatten().any(&wanted))?;
        }
        self.probes.clear();
        Ok(found)
    }

    fn finish(&mut self) -> CheckResult {
        let healed = self.cluster.now();
        self.workload.stop_requests();
        self.managers.iter().for_each(Managers::end);
        self.run_until(healed + FINAL_IDLE_PERIOD, |_| false)?;
        self.run_until(healed + FINAL_IDLE_PERIOD + Duration::from_secs(20), |seed_run| {
            seed_run.has_converged()
        })?;

        let rotten = self.cluster.hosts().iter().position(|host| host.has_damaged_state());
        if let Some(host) = rotten {
            let detail = format!("m{host} continued with a damaged state");
            return Err(Violation::new("damage is found", detail));
        }
        self.invariants.at_end(&self.cluster)?;

        let head = self.invariants.changes.head();
        let slowest = self.workload.slowest_watcher();
        if slowest < head {
            return blocked(&format!("a watcher is at revision {slowest}, the store at {head}"));
        }

        let waiting = self.workload.waiting();
        if waiting > 0 {
            return blocked(&format!("{waiting} requests were never answered"));
        }

        let living = self.cluster.read(0, read::leases).unwrap_or_default();
        let living: Vec<_> = living.into_iter().map(|(id, _)| id).collect();
        self.workload.leases.at_end(&living, healed, LEASE_SLACK, self.cluster.now())?;
        let InvariantChecks { changes, points, undos, .. } = &self.invariants;
        revision_order::check(&self.workload.history, changes, points, undos)
    }

    fn has_converged(&self) -> bool {
        let indexes: Vec<_> =
            self.cluster.hosts().iter().map(|host| host.applied().map(|at| at.index)).collect();
        let same = indexes.iter().all(|index| index.is_some() && *index == indexes[0]);
        same && self.workload.slowest_watcher() >= self.invariants.changes.head()
            && self.workload.waiting() == 0
    }

    fn start_timer(&mut self, delay: Duration, timer: RunTimer) {
        self.run_timers.insert(self.next_timer, timer);
        self.cluster.timer(delay, self.next_timer);
        self.next_timer += 1;
    }

    /// Processes events until `done` returns true or the time is reached. Returns whether `done`
    /// was true.
    pub(crate) fn run_until(
        &mut self,
        until: Duration,
        done: impl Fn(&Self) -> bool,
    ) -> Result<bool, Violation> {
        let mut last_checked = Duration::ZERO;
        while self.cluster.next_at().is_some_and(|at| at <= until) {
            self.cluster.step(&mut self.happened);
            self.handle_events()?;
            // The condition is expensive, so it is not evaluated after every event.
            if self.cluster.now() > last_checked + Duration::from_millis(20) {
                last_checked = self.cluster.now();
                if done(self) {
                    return Ok(true);
                }
            }
        }
        Ok(done(self))
    }

    fn handle_events(&mut self) -> CheckResult {
        while !self.happened.is_empty() {
            for event in std::mem::take(&mut self.happened) {
                self.invariants.check_event(&self.cluster, &event)?;
                self.record_lease_ends()?;
                if let Some((delay, timer)) = self.nemesis.at(&self.cluster, &event) {
                    self.start_timer(delay, timer);
                }
                if let Some(managers) = &mut self.managers {
                    managers.take(&mut self.cluster, &event);
                }
                self.handle_event(event)?;
            }
        }
        Ok(())
    }

    fn record_lease_ends(&mut self) -> CheckResult {
        for (id, has_expired) in std::mem::take(&mut self.invariants.ended) {
            if has_expired && !self.workload.revoked.contains(&id) {
                self.workload.leases.expired(id, self.cluster.now())?;
            } else {
                self.workload.leases.ended(id);
            }
        }
        Ok(())
    }

    fn handle_event(&mut self, event: ClusterEvent) -> CheckResult {
        match event {
            ClusterEvent::Response(host, ticket, result) => {
                if let Some(response) = self.probes.get_mut(&ticket) {
                    *response = Some(result.clone());
                }
                self.workload.answered(&mut self.cluster, host, ticket, result)
            }
            ClusterEvent::Watched(key, batch) => {
                self.workload.watched(key, &batch, &self.invariants.changes)
            }
            ClusterEvent::Applied { host, .. } => {
                self.workload.member_applied(&self.cluster, host);
                Ok(())
            }
            ClusterEvent::Timer(token) => self.timer_expired(token),
            ClusterEvent::Stopped(host, why) => self.stopped(host, &why),
            ClusterEvent::JobInProgress(host) => {
                self.workload.read_during_rollback(&self.cluster, host)?;
                // Like all faults, these crashes begin only once the cluster has formed.
                if !self.healthy
                    && self.nemesis.ends != Duration::MAX
                    && let Some(micros) = self.workload.point_clients.crashes()
                {
                    let delay = Duration::from_micros(micros);
                    let now = self.cluster.now();
                    self.nemesis.record_fault(Fault::CrashInRollback, now, now + delay);
                    self.start_timer(delay, RunTimer::Kill(host));
                }
                Ok(())
            }
            ClusterEvent::DamageFound(host) => {
                self.workload.read_damaged_state(&self.cluster, host)
            }
            ClusterEvent::TrustChanged(host) => {
                if let Some((delay, timer)) = self.operator.trust_changed(&self.cluster, host) {
                    let now = self.cluster.now();
                    self.nemesis.record_fault(Fault::CrashInRotation, now, now + delay);
                    self.start_timer(delay, timer);
                }
                Ok(())
            }
            _ => Ok(()),
        }
    }

    fn timer_expired(&mut self, token: u64) -> CheckResult {
        if let Some(timer) = self.run_timers.remove(&token) {
            return self.run_timer_expired(timer);
        }
        if let Some(timer) = self.workload_timers.get(token as usize)
            && let Some(delay) =
                self.workload.timer_expired(&mut self.cluster, *timer, &self.invariants.changes)?
        {
            self.cluster.timer(delay, token);
        }
        Ok(())
    }

    fn run_timer_expired(&mut self, timer: RunTimer) -> CheckResult {
        match timer {
            RunTimer::Probe => {
                self.start_timer(TRUST_PROBE_INTERVAL, timer);
                self.invariants.probe(&self.cluster)?;
            }
            RunTimer::Operator => {
                self.start_timer(operator::INTERVAL, timer);
                self.operator.look(&mut self.cluster, &mut self.nemesis);
            }
            RunTimer::Archive => {
                self.start_timer(archiver::INTERVAL, timer);
                self.archiver.step(&self.cluster)?;
            }
            RunTimer::Interfere if !self.healthy => {
                self.start_timer(operator::INTERVAL, timer);
                self.operator.interfere(&mut self.cluster);
            }
            RunTimer::Builds => {
                self.start_timer(builds::INTERVAL, timer);
                self.upgrader.look(&mut self.cluster, &mut self.nemesis);
            }
            RunTimer::Backup | RunTimer::Lose => {
                let result = match timer {
                    RunTimer::Backup => self.restore_recovery.back_up(&self.cluster),
                    _ => self.restore_recovery.lose(&self.cluster),
                };
                if !result {
                    self.start_timer(Duration::from_millis(200), timer);
                }
            }
            _ => {
                for (delay, timer) in self.nemesis.timer_expired(&mut self.cluster, timer) {
                    self.start_timer(delay, timer);
                }
            }
        }
        Ok(())
    }

    fn stopped(&mut self, host: HostId, why: &StopReason) -> CheckResult {
        let kind = match why {
            StopReason::Crashed => "stopped: crashed",
            StopReason::Clean => "stopped: gracefully",
            StopReason::Storage(_) => "stopped: its disk failed",
            StopReason::Behind => "stopped: its log lacked acknowledged entries",
            StopReason::Older(_) => "stopped: its disk was an older copy",
            StopReason::TooOld(_) => "stopped: its build was too old",
            StopReason::Removed => "stopped: it was removed",
        };
        self.stops.add(kind, 1);

        let full = self.cluster.hosts()[host].has_limited_space();
        let excused = full
            || self.cluster.hosts()[host].is_disk_damaged()
            || self.nemesis.take_disk_error(host);
        promises::ended(host, why, excused)?;

        self.workload.stopped(host);
        self.upgrader.stopped(&mut self.cluster, host, why);
        if let Some(delay) = self.nemesis.stopped(&mut self.cluster, host, why) {
            self.start_timer(delay, RunTimer::Restart(host));
        }
        Ok(())
    }

    fn ok(&self) -> u64 {
        self.workload.history.iter().filter(|operation| operation.is_ok()).count() as u64
    }

    /// Returns whether almost nothing happened, because faults kept the cluster from having a
    /// leader. Such a run proves nothing, so a batch of seeds may contain only a few of them.
    fn is_idle(&self) -> bool {
        let ok = self.ok();
        let requests = self.workload.history.len() as u64;
        let watched: i64 = self.workload.watcher_revisions().iter().sum();
        ok < 10 || ok * 10 < requests || self.invariants.changes.head() < 5 || watched < 5
    }

    fn report(&self, failure: Option<Violation>) -> RunReport {
        let mut counts: BTreeMap<String, u64> = BTreeMap::new();
        for (fault, count) in &self.nemesis.counts {
            counts.insert(format!("fault: {fault:?}"), *count);
        }
        for (fault, count) in self.effective_fault_counts() {
            counts.insert(format!("mattered: {fault:?}"), count);
        }

        let clients = &self.workload.point_clients;
        let recovery = &self.restore_recovery;
        let meetings = self.meetings();
        let parts = [
            &self.stops,
            &recovery.counts,
            &self.upgrader.counts,
            &self.operator.counts,
            &clients.counts,
            &self.archiver.counts,
            &meetings,
        ];
        for (what, count) in
            parts.into_iter().flat_map(|part| part.0.clone()).chain(self.event_counts())
        {
            *counts.entry(what.to_owned()).or_default() += count;
        }
        counts
            .insert("runs in which almost nothing happened".to_owned(), u64::from(self.is_idle()));
        counts.retain(|_, count| *count > 0);

        let at = self.cluster.now();
        let unknown = |operation: &&Operation| operation.outcome == OperationOutcome::Unknown;
        RunReport {
            seed: self.seed,
            simulated: at,
            events: self.cluster.events(),
            requests: self.workload.history.len() as u64,
            ok: self.ok(),
            unknown: self.workload.history.iter().filter(unknown).count() as u64,
            elections: self.invariants.elections.count(),
            watched: self.workload.handed,
            counts,
            trace_hash: self.cluster.trace().hash(),
            trace: self.cluster.trace().lines().to_vec(),
            failure: failure.map(|violation| {
                let mut detail = violation.detail;
                if let Some((end, _)) = detail.char_indices().nth(2000) {
                    detail.truncate(end);
                }
                RunFailure { check: violation.check.to_owned(), detail, at }
            }),
        }
    }
}

fn blocked(what: &str) -> CheckResult {
    Err(Violation::new("the cluster makes progress", what))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn same_seed_gives_same_report() {
        let options = RunOptions { faults: Duration::from_secs(10), ..RunOptions::default() };
        let (one, two) = (run(1, &options), run(1, &options));
        assert_eq!(one.failure, None);
        assert_eq!(one, two);
        let together = RunOptions { together: true, ..options };
        assert_eq!(run(1, &together), run(1, &together));
    }

    #[test]
    fn rollbacks_are_atomic_under_faults() {
        let options = RunOptions { faults: Duration::from_secs(15), ..RunOptions::default() };
        let seeds = (0..).filter(|seed| {
            let params = PointParams::of(*seed);
            params.share > 0.1 && params.crash > 0.05 && params.step_keys < 4
        });

        let mut missing = vec![
            "rollbacks done",
            "rollbacks undone",
            "rollbacks interrupted by a crash",
            "reads during an unfinished job",
            "pages of differences after the first",
        ];

        for report in seeds.take(30).map(|seed| run(seed, &options)) {
            assert_eq!(report.failure, None, "seed {}", report.seed);
            missing.retain(|what| report.counts.get(*what).is_none_or(|count| *count == 0));
            if missing.is_empty() {
                return;
            }
        }

        panic!("no {missing:?}");
    }

    #[test]
    fn roots_are_rotated_under_faults() {
        let options =
            RunOptions { faults: Duration::from_secs(15), rotate: true, ..RunOptions::default() };
        let reports: Vec<RunReport> = (0..4).map(|seed| run(seed, &options)).collect();
        for report in reports.iter() {
            assert_eq!(report.failure, None, "seed {}", report.seed);
        }
        let settled =
            |report: &RunReport| report.counts.get("rotations settled").copied().unwrap_or(0);
        assert!(reports.iter().map(settled).sum::<u64>() > 2);
    }
}
