//! A simulated cluster in one thread: hosts, the network between them and a clock, advanced one
//! event at a time.
//!
//! The cluster moves data between its parts as the production runtime does, and makes no decisions
//! of its own. [`crate::checks`] judges the results, and [`crate::faults`] chooses the faults.

use std::collections::BTreeMap;
use std::time::{Duration, SystemTime};

use bytes::Bytes;
use raft_kv_consensus::files::sim_disk::DiskImage;
use raft_kv_consensus::log;
use raft_kv_consensus::log::Durable;
use raft_kv_consensus::raft::PeerMessage;
use raft_kv_engine::engine::EngineInput;
use raft_kv_engine::flush_schedule::LogRetention;
use raft_kv_engine::request::{LocalRequest, NodeRequest, NodeResponse, Ticket};
use raft_kv_store::watch::WatcherId;
use raft_kv_store::{Genesis, LeaseChange, StateStore, StateView, read};
use raft_kv_types::error::{Error, NotDone, Rejection, StorageFailure};
use raft_kv_types::{
    ClusterId, CommittedEntry, Index, IssuedFor, Leadership, MemberRecord, NodeId, Revision,
    RevisionEvents, Role, SealedSecret, SnapshotMeta, Term, TokenRecord, TrustState, WatchBatch,
    WatchRequest, setters,
};
use rand::{Rng, RngExt};
use rand_chacha::ChaCha8Rng;

use crate::HostId;
use crate::bitrot::SimStore;
use crate::certificates::{
    CaState, PendingJoin, SimCertificate, SimCredentials, TrustSettings, authority,
};
use crate::member::{FirstMember, Host, Speed, StopReason, StoppedHost};
use crate::network::{Network, NetworkOptions};
use crate::scheduler::{Scheduler, Trace, stream};

/// Member states are compared when the applied index is a multiple of this.
pub const COMPARE_EVERY: Index = 32;

/// Options of a simulated cluster.
#[derive(Clone, Debug)]
pub struct ClusterOptions {
    /// Number of hosts. The first one starts the cluster and the others join it.
    pub hosts: usize,
    /// How many of the hosts run read replicas. These are the last hosts.
    pub replicas: usize,
    /// Behavior of the network.
    pub network: NetworkOptions,
    /// Sizes of the raft log.
    pub log: log::LogOptions,
    /// When the state is flushed, and how much of the log is kept.
    pub log_retention: LogRetention,
    /// Size of the buffer of recent changes for watchers, in bytes.
    pub recent_bytes: usize,
    /// The number of keys that one step of a rollback processes, on every member.
    pub step_keys: usize,
    /// Whether to keep the trace as text in addition to its hash.
    pub text: bool,
}

setters!(ClusterOptions { hosts: usize, network: NetworkOptions, log_retention: LogRetention });

impl Default for ClusterOptions {
    fn default() -> Self {
        Self {
            hosts: 3,
            replicas: 0,
            network: NetworkOptions::default(),
            log: log::LogOptions {
                segment_bytes: 16 * 1024,
                spare_segments: 2,
                cache_bytes: 16 * 1024,
            },
            log_retention: LogRetention::default(),
            recent_bytes: 4096,
            step_keys: crate::limits::APPLY_STEP_KEYS,
            text: false,
        }
    }
}

/// Identifies a watch within one incarnation of a process.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct WatchKey {
    /// The host.
    pub host: HostId,
    /// The incarnation of the host's process.
    pub incarnation: u64,
    /// The watcher.
    pub id: WatcherId,
}

/// Something that happened in the cluster while it processed an event.
#[derive(Clone, Debug)]
pub enum ClusterEvent {
    /// A process started.
    Started(HostId),
    /// A process exited, or could not start.
    Stopped(HostId, StopReason),
    /// A host got a new member.
    Joined(HostId),
    /// A member that runs on an old copy of its disk sent a vote or an acknowledgment.
    StalePromise(NodeId),
    /// The leadership changed, as a member sees it.
    Leadership(HostId, Leadership),
    /// A member granted its vote in a term.
    Voted {
        /// The member that votes.
        voter: NodeId,
        /// The term of the vote.
        term: Term,
        /// The candidate.
        candidate: NodeId,
    },
    /// A member's log changed.
    LogWritten(HostId),
    /// A member learned that entries are committed.
    Committed(HostId, Vec<CommittedEntry>),
    /// A member applied entries or installed a snapshot.
    Applied {
        /// The host.
        host: HostId,
        /// The position of its state.
        at: SnapshotMeta,
        /// The revision at that position.
        revision: Revision,
        /// The changes; empty if a snapshot was installed.
        changes: Vec<RevisionEvents>,
        /// Changes of leases.
        leases: Vec<LeaseChange>,
        /// The outcome of each request, in order.
        outcomes: Vec<raft_kv_store::ProposalResult>,
        /// Whether a snapshot was installed.
        installed: bool,
    },
    /// A member has applied entries, and a job is running afterwards.
    JobInProgress(HostId),
    /// Damage was found in a member's state. Its process is about to exit.
    DamageFound(HostId),
    /// A request was answered.
    Response(HostId, Ticket, Result<NodeResponse, Error>),
    /// A watcher received a batch.
    Watched(WatchKey, WatchBatch),
    /// The trusted roots or the known nodes changed in a member's state.
    TrustChanged(HostId),
    /// A timer set with [`Cluster::timer`] expired.
    Timer(u64),
}

/// An event in the scheduler's queue. The `u64` after a host is the incarnation of its process, so
/// that an event for an earlier process is ignored.
pub(crate) enum ScheduledEvent {
    Tick(HostId, u64),
    RunEngine(HostId, u64),
    WriteLog(HostId, u64),
    Durable(HostId, u64, Durable),
    Apply(HostId, u64),
    Flushed(HostId, u64, Box<SnapshotMeta>),
    Watch(WatchKey),
    Frame { from: NodeId, to: NodeId, bytes: Bytes },
    Snapshot { from: NodeId, to: NodeId, message: Box<PeerMessage>, store: SimStore },
    Input(NodeId, EngineInput<Durable>),
    Join(HostId),
    Start(HostId, u64),
    CheckCertificate(HostId, u64),
    CertificateSaved(HostId, u64, Box<SimCertificate>),
    CheckConnections(HostId, u64),
    Scrub(HostId, u64),
    MeasureDisk(HostId, u64),
    StopDamaged(HostId, u64),
    Timer(u64),
}

/// Independent random streams, one for each concern.
pub(crate) struct RandomStreams {
    pub(crate) delays: ChaCha8Rng,
    pub(crate) ids: ChaCha8Rng,
    pub(crate) crashes: ChaCha8Rng,
    pub(crate) transfers: ChaCha8Rng,
    pub(crate) joins: ChaCha8Rng,
    pub(crate) trust: ChaCha8Rng,
    pub(crate) bitrot: ChaCha8Rng,
    pub(crate) gone: ChaCha8Rng,
    /// Whether a host tells the others when one of its processes has exited. Some networks do not
    /// deliver such reports.
    pub(crate) reports_exits: bool,
}

/// Counters of a simulated cluster.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct ClusterCounts {
    /// Snapshots sent.
    pub snapshots_sent: u64,
    /// Snapshots that did not arrive.
    pub snapshots_lost: u64,
    /// Snapshots installed.
    pub snapshots_installed: u64,
    /// Times that a Raft log was compacted.
    pub truncations: u64,
    /// Members that joined.
    pub joins: u64,
    /// Members that stopped because they had been removed.
    pub removals_noticed: u64,
    /// Times that a member had an unfinished job.
    pub applies_in_job: u64,
    /// Processes that exited with an unfinished job in their state.
    pub stops_in_job: u64,
    /// Process starts that found an unfinished job.
    pub starts_in_job: u64,
    /// Checkpoints with an unfinished job.
    pub checkpoints_in_job: u64,
    /// Snapshots that replaced a state with an unfinished job.
    pub installs_in_job: u64,
    /// Batches of the state that crashes undid.
    pub batches_lost: u64,
    /// Reads of history for watchers that had fallen behind.
    pub watch_reads: u64,
    /// Members that were notified that their leader's process is gone.
    pub exit_reports: u64,
    /// Members that received this notification although the process was running.
    pub false_exit_reports: u64,
    /// Handshakes that failed.
    pub rejected: u64,
    /// Connections closed because the peer's certificate was no longer trusted.
    pub closed: u64,
    /// Certificates that members installed.
    pub issued: u64,
    /// Members readmitted after they had been excluded.
    pub readmitted: u64,
    /// Processes that exited because damage was found in their state.
    pub damage_found: u64,
    /// Process starts that failed because of damage.
    pub damaged_starts: u64,
    /// Snapshots that were rejected because they were damaged.
    pub damaged_snapshots: u64,
}

/// A cluster in one thread, driven by one seed. Time only advances in [`step`](Self::step) and
/// [`run_for`](Self::run_for).
///
/// ```
/// use std::time::{Duration, SystemTime};
/// use raft_kv_sim::{Cluster, ClusterOptions};
///
/// let mut cluster = Cluster::new(7, ClusterOptions::default());
/// let mut happened = Vec::new();
/// cluster.run_for(Duration::from_secs(20), &mut happened);
/// assert!(cluster.leader().is_some());
/// assert_eq!(cluster.voters(), 3);
/// ```
pub struct Cluster {
    pub(crate) seed: u64,
    pub(crate) options: ClusterOptions,
    pub(crate) id: ClusterId,
    pub(crate) scheduler: Scheduler<ScheduledEvent>,
    pub(crate) trace: Trace,
    pub(crate) streams: RandomStreams,
    pub(crate) network: Network,
    pub(crate) hosts: Vec<Host>,
    pub(crate) host_by_id: BTreeMap<NodeId, HostId>,
    pub(crate) next_ticket: Ticket,
    pub(crate) joining: BTreeMap<HostId, PendingJoin>,
    pub(crate) ca: CaState,
    pub(crate) happened: Vec<ClusterEvent>,
    pub(crate) counts: ClusterCounts,
}

impl Cluster {
    /// Creates a cluster with one member. The other hosts start to join it at once.
    pub fn new(seed: u64, options: ClusterOptions) -> Self {
        let mut cluster = Self::empty(seed, options);
        cluster.start_cluster();
        cluster
    }

    /// Creates hosts without members.
    fn empty(seed: u64, options: ClusterOptions) -> Self {
        let mut gone = stream(seed, "gone");
        let mut streams = RandomStreams {
            delays: stream(seed, "delays"),
            ids: stream(seed, "ids"),
            crashes: stream(seed, "crashes"),
            transfers: stream(seed, "transfers"),
            joins: stream(seed, "joins"),
            trust: stream(seed, "trust"),
            bitrot: stream(seed, "rot"),
            reports_exits: gone.random_bool(0.5),
            gone,
        };

        let id = ClusterId(streams.ids.next_u64() | 1);
        let network = Network::new(stream(seed, "network"), options.network);
        let hosts = (0..options.hosts)
            .map(|host| Host::new(format!("m{host}"), stream(seed, &format!("disk {host}"))))
            .collect();
        Self {
            seed,
            trace: Trace::new(options.text),
            id,
            scheduler: Scheduler::default(),
            streams,
            network,
            hosts,
            host_by_id: BTreeMap::new(),
            next_ticket: 1,
            joining: BTreeMap::new(),
            ca: CaState::default(),
            happened: Vec::new(),
            counts: ClusterCounts::default(),
            options,
        }
    }

    /// Creates a cluster that succeeds another cluster, starting at time `now`. All hosts but the
    /// first are empty.
    pub(crate) fn successor(
        seed: u64,
        options: ClusterOptions,
        first: FirstMember,
        now: Duration,
    ) -> Self {
        let mut cluster = Self::empty(seed, options);
        cluster.id = first.cluster;
        cluster.scheduler.advance_to(now);

        // All hosts run the next build, because the state may already have its cluster version.
        for host in &mut cluster.hosts {
            host.installed = true;
        }
        cluster.hosts[0].create_successor(&first, cluster.options.log);
        cluster.host_by_id.insert(first.record.id, 0);
        cluster.start_first_host();
        cluster
    }

    /// Replaces a host with a host from the preceding cluster, including the data that it had.
    pub(crate) fn replace_host(&mut self, host: HostId, gone: StoppedHost) {
        if self.hosts[host].runs() {
            self.end(host, true, StopReason::Crashed);
        }

        self.host_by_id.insert(gone.id, host);
        self.hosts[host].replace_host(gone);
        for other in 0..self.hosts.len() {
            self.note_removed(other);
        }
        self.restart(host, Duration::ZERO);
    }

    /// The IDs of all members that ever existed.
    pub(crate) fn ids(&self) -> impl Iterator<Item = NodeId> + '_ {
        self.host_by_id.keys().copied()
    }

    fn start_cluster(&mut self) {
        let _build = raft_kv_store::newer_build::enter(false);
        let member = self.record(0);

        let first = authority(1, None);
        let certificate = SimCertificate::of(&first, member.id, self.streams.trust.next_u64());
        let trusted =
            TrustState { trust_revision: 1, roots: vec![first.clone()], ..TrustState::default() };
        let genesis = Genesis {
            cluster: self.id,
            member: member.clone(),
            authority: first,
            node: certificate.record(Role::Manager, &member.name, self.wall(0)),
            tokens: ["manager", "worker"]
                .map(|name| (name.to_owned(), token(Role::Manager)))
                .into(),
            voters: 1,
        };

        self.hosts[0].create(&genesis, self.options.log);
        self.hosts[0].credentials = Some(SimCredentials {
            certificate,
            trust_settings: TrustSettings::of(&trusted, &[], 0),
        });
        self.host_by_id.insert(member.id, 0);
        self.start_first_host();
    }

    /// Starts the first host. The others request to join.
    fn start_first_host(&mut self) {
        self.scheduler.after(Duration::ZERO, ScheduledEvent::Start(0, 0));
        for host in 1..self.hosts.len() {
            self.scheduler.after(Duration::from_millis(500), ScheduledEvent::Join(host));
        }
    }

    /// Creates a member record with a new ID for a host.
    pub(crate) fn record(&mut self, host: HostId) -> MemberRecord {
        let id = NodeId(self.streams.ids.next_u64() | 1);
        let name = self.hosts[host].name.clone();
        MemberRecord { id, addr: format!("{name}:1"), name, ..Default::default() }
    }

    /// The simulated time.
    pub fn now(&self) -> Duration {
        self.scheduler.now()
    }

    /// Number of events processed so far.
    pub fn events(&self) -> u64 {
        self.scheduler.taken()
    }

    /// The trace of everything that happened.
    pub fn trace(&self) -> &Trace {
        &self.trace
    }

    /// The hosts.
    pub fn hosts(&self) -> &[Host] {
        &self.hosts
    }

    /// The hosts whose process runs.
    pub(crate) fn running_hosts(&self) -> Vec<HostId> {
        (0..self.hosts.len()).filter(|host| self.hosts[*host].runs()).collect()
    }

    /// The network, for faults.
    pub fn network(&mut self) -> &mut Network {
        &mut self.network
    }

    /// Counters of this cluster.
    pub fn counts(&self) -> ClusterCounts {
        self.counts
    }

    /// Returns the host whose member is the leader and is ready. If there are two, the higher term
    /// wins.
    pub fn leader(&self) -> Option<HostId> {
        let leads = |host: &HostId| {
            let leadership = self.hosts[*host].engine()?.leadership();
            (leadership.leader == Some(self.hosts[*host].id) && leadership.ready)
                .then_some(leadership.term)
        };
        (0..self.hosts.len()).filter(|host| leads(host).is_some()).max_by_key(leads)
    }

    /// Number of voters in the leader's configuration. 0 without a leader.
    pub fn voters(&self) -> usize {
        let conf = self.leader().and_then(|host| self.hosts[host].applied()).map(|at| at.conf);
        conf.map_or(0, |conf| conf.voters.len())
    }

    /// Processes one event and appends everything that happened to `happened`.
    pub fn step(&mut self, happened: &mut Vec<ClusterEvent>) {
        if let Some(event) = self.scheduler.take() {
            self.handle(event);
            self.guard();
        }
        happened.append(&mut self.happened);
    }

    /// When the next event is due.
    pub fn next_at(&self) -> Option<Duration> {
        self.scheduler.next_at()
    }

    /// Processes all events in the next `time`.
    pub fn run_for(&mut self, time: Duration, happened: &mut Vec<ClusterEvent>) {
        let until = self.now() + time;
        while self.scheduler.next_at().is_some_and(|at| at <= until) {
            self.step(happened);
        }
        self.scheduler.advance_to(until);
    }

    /// Reports [`ClusterEvent::Timer`] with `token` after `delay`.
    pub fn timer(&mut self, delay: Duration, token: u64) {
        self.scheduler.after(delay, ScheduledEvent::Timer(token));
    }

    /// Sends a request to a member. Returns `None` if its process is not running.
    pub fn ask(&mut self, host: HostId, what: NodeRequest, timeout: Duration) -> Option<Ticket> {
        let now = self.now();
        let speed = self.hosts[host].speed;
        let step = self.hosts[host].step;
        let process = self.hosts[host].process.as_mut()?;

        let ticket = self.next_ticket;
        self.next_ticket += 1;
        process.pending_requests.insert(ticket);
        let deadline = process.loop_clock(now, &speed, step) + timeout;
        process.requests.push(LocalRequest { ticket, deadline, request: what });
        self.run_engine_soon(host);
        Some(ticket)
    }

    /// Reads a member's own state as it is now.
    ///
    /// # Errors
    /// [`Error::NotDone`] if the member has no state yet, and [`Error::Stopped`] if it can't be
    /// read.
    pub fn read<R>(
        &self,
        host: HostId,
        read: impl FnOnce(&dyn StateView) -> Result<R, StorageFailure>,
    ) -> Result<R, Error> {
        let found = self.hosts[host]
            .visible_state()
            .view(|view| read::holds_state(view)?.then(|| read(view)).transpose());
        found
            .map_err(|failed| Error::Stopped(failed.into()))?
            .ok_or(Error::NotDone(NotDone::NoState))
    }

    /// Starts a watch on a member. Returns `None` if its process is not running.
    pub fn watch(
        &mut self,
        host: HostId,
        request: WatchRequest,
    ) -> Option<Result<WatchKey, Rejection>> {
        let process = self.hosts[host].process.as_mut()?;
        let incarnation = process.incarnation;
        let added = process.hub.add(request);
        Some(added.map(|id| {
            let key = WatchKey { host, incarnation, id };
            self.scheduler.after(Duration::from_micros(50), ScheduledEvent::Watch(key));
            key
        }))
    }

    /// Cancels a watch. Does nothing if the watch no longer exists.
    pub fn unwatch(&mut self, key: WatchKey) {
        let process = self.hosts[key.host]
            .process
            .as_mut()
            .filter(|process| process.incarnation == key.incarnation);
        if let Some(process) = process {
            process.hub.remove(key.id);
        }
    }

    /// The revision up to which a watcher has received everything. `None` if the watcher is behind.
    pub fn progress(&self, key: WatchKey) -> Option<Revision> {
        let process = self.hosts[key.host]
            .process
            .as_ref()
            .filter(|process| process.incarnation == key.incarnation)?;
        process.hub.progress(key.id)
    }

    /// Kills the process on `host`. Its writes survive, even if they were not synced.
    pub fn kill_process(&mut self, host: HostId) {
        self.crash(host, false);
    }

    /// Cuts the power of `host`, which may lose the writes that were not synced.
    pub fn cut_power(&mut self, host: HostId) {
        self.crash(host, true);
    }

    /// Kills the process on `host`, which also loses power if `loses_power` is set.
    pub fn crash(&mut self, host: HostId, loses_power: bool) {
        if self.hosts[host].runs() {
            self.end(host, loses_power, StopReason::Crashed);
        }
    }

    /// Turns the power of a host off and on again. Does nothing while its process runs.
    pub fn power_cycle(&mut self, host: HostId) {
        if !self.hosts[host].runs() {
            self.hosts[host].disk = self.hosts[host].disk.crash();
        }
    }

    /// Updates the log marker of a running member, as the member does every second. Returns whether
    /// that succeeded.
    ///
    /// If a disk loses writes that the marker does not cover yet, only the other members can detect
    /// the loss. The fault `LyingSync` tests that.
    pub fn mark(&mut self, host: HostId) -> bool {
        self.hosts[host].process.as_mut().is_some_and(|process| process.writer.mark().is_ok())
    }

    /// Kills a process and restores the log's segments from an old disk image, but not the marker
    /// beside them.
    pub fn restore_log(&mut self, host: HostId, image: &DiskImage) {
        self.cut_power(host);
        self.hosts[host].disk =
            self.hosts[host].disk.restore_files(image, |name| name.starts_with("segment"));
    }

    /// Starts a stopped process after `delay`.
    pub fn restart(&mut self, host: HostId, delay: Duration) {
        let incarnation = self.hosts[host].incarnation;
        self.scheduler.after(delay, ScheduledEvent::Start(host, incarnation));
    }

    /// Stops a process gracefully, as SIGTERM does.
    pub fn stop(&mut self, host: HostId) {
        if let Some(process) = &mut self.hosts[host].process {
            process.stopping = true;
            process.inputs.push(EngineInput::Stop);
            self.run_engine_soon(host);
        }
    }

    /// Suspends a process for `time`. Its clock keeps running.
    pub fn pause(&mut self, host: HostId, time: Duration) {
        let until = self.now() + time;
        if let Some(process) = &mut self.hosts[host].process {
            process.paused_until = process.paused_until.max(until);
        }
    }

    /// Sets the speed of a host. The rate of its clock does not change while its process runs.
    pub fn set_speed(&mut self, host: HostId, speed: Speed) {
        let clock =
            if self.hosts[host].runs() { self.hosts[host].speed.clock } else { speed.clock };
        self.hosts[host].speed = Speed { clock, ..speed };
    }

    /// Makes the disk that holds a host's log hang for `time`.
    pub fn hang_disk(&mut self, host: HostId, time: Duration) {
        self.hosts[host].hung_until = self.now() + time;
    }

    /// Makes the apply stage of a host hang for `time`.
    pub fn hang_apply(&mut self, host: HostId, time: Duration) {
        self.hosts[host].apply_hung_until = self.now() + time;
    }

    /// Cuts the power of a host and empties its disk. The host joins the cluster again.
    pub fn lose_disk(&mut self, host: HostId) {
        self.cut_power(host);
        self.lose(host);
    }

    /// Records that a fault damaged a host's disk, so that its member is allowed to fail.
    pub fn mark_disk_damaged(&mut self, host: HostId) {
        self.hosts[host].disk_damaged = true;
    }

    /// Sets how many seconds a host's wall clock is ahead of the correct time. Negative values set
    /// it back.
    pub fn step_clock(&mut self, host: HostId, seconds: i64) {
        self.hosts[host].step = seconds;
    }

    /// Damages a block of a host's state, or removes one of its files. Returns whether there was
    /// any data to damage.
    pub fn damage_state(&mut self, host: HostId, file: bool) -> bool {
        let Host { bitrot, store, .. } = &self.hosts[host];
        let struck = bitrot.damage_some(store, file, &mut self.streams.bitrot);
        self.hosts[host].disk_damaged |= struck;
        struck
    }

    /// Lets a host without a member join the cluster under a new ID.
    pub fn join(&mut self, host: HostId) {
        self.scheduler.after(Duration::ZERO, ScheduledEvent::Join(host));
    }

    /// A hash of a member's state. Members with the same applied index must have the same hash.
    pub fn state_hash(&self, host: HostId) -> Result<u64, StorageFailure> {
        self.hosts[host].store.view(read::hash)
    }
}

/// A join token, which the simulation does not use.
fn token(role: Role) -> TokenRecord {
    let secret = SealedSecret::default();
    let label = String::new();
    let issued_for = IssuedFor::Anyone;
    let created = SystemTime::UNIX_EPOCH;
    TokenRecord { role, issued_for, secret, label, created, expires: None, uses: None }
}

#[cfg(test)]
mod tests {
    use raft_kv_store::{Command, CommandResponse};
    use raft_kv_types::PutRequest;

    use super::*;

    fn formed(seed: u64) -> (Cluster, Vec<ClusterEvent>) {
        let mut cluster =
            Cluster::new(seed, ClusterOptions { text: true, ..ClusterOptions::default() });
        let mut happened = Vec::new();
        cluster.run_for(Duration::from_secs(20), &mut happened);
        (cluster, happened)
    }

    #[test]
    fn three_hosts_form_a_cluster_and_serve() {
        let (mut cluster, mut happened) = formed(3);
        assert_eq!(cluster.voters(), 3, "{:#?}", cluster.trace().lines());

        happened.clear();
        let put = PutRequest::new("k", "v");
        let what = NodeRequest::from(Command::Put(put));
        let ticket = cluster.ask(2, what, Duration::from_secs(5)).unwrap();
        cluster.run_for(Duration::from_secs(1), &mut happened);

        let reply = happened.iter().find_map(|event| match event {
            ClusterEvent::Response(2, answered, result) if *answered == ticket => {
                Some(result.clone())
            }
            _ => None,
        });
        let response = reply.expect("the request was answered").expect("the request succeeded");
        assert!(matches!(
            response,
            NodeResponse::Applied { revision: 2, answer: CommandResponse::Put(_), .. }
        ));

        let hashes: Vec<_> = (0..3).map(|host| cluster.state_hash(host).unwrap()).collect();
        assert!(hashes.iter().all(|hash| *hash == hashes[0]));
    }

    #[test]
    fn same_seed_gives_same_trace() {
        let lines = |seed| formed(seed).0.trace().lines().to_vec();
        assert_eq!(lines(11), lines(11));
        assert_ne!(formed(11).0.trace().hash(), formed(12).0.trace().hash());
    }

    #[test]
    fn isolated_learner_notices_its_removal() {
        use raft_kv_types::{ConfChange, RaftRole};
        let mut cluster =
            Cluster::new(4, ClusterOptions { text: true, ..ClusterOptions::default() });
        let mut happened = Vec::new();

        let follows = |event: &ClusterEvent| matches!(event, ClusterEvent::Leadership(2, it) if it.role == RaftRole::Learner && it.leader.is_some());
        while !happened.iter().any(follows) {
            cluster.step(&mut happened);
        }

        let (learner, others) =
            (cluster.hosts()[2].id(), [cluster.hosts()[0].id(), cluster.hosts()[1].id()]);
        cluster.network().split(&[learner], &others);
        cluster
            .ask(0, NodeRequest::Conf(ConfChange::Remove(learner)), Duration::from_secs(5))
            .unwrap();
        cluster.run_for(Duration::from_secs(10), &mut happened);

        cluster.network().heal();
        cluster.run_for(Duration::from_secs(15), &mut happened);

        let is_removal =
            |event: &ClusterEvent| matches!(event, ClusterEvent::Stopped(2, StopReason::Removed));
        assert!(happened.iter().any(is_removal), "{:#?}", cluster.trace().lines());
    }
}
