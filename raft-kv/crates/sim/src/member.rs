//! A host and its member: the production engine, log writer, state machine and watch hub, on top of
//! a simulated disk and a store that loses unflushed data.
//!
//! Work that production code does on three threads is split into separate events here, so that
//! every interleaving of the threads can occur. This file makes no decisions that belong to
//! production code.

use std::collections::{BTreeSet, VecDeque};
use std::time::Duration;

use raft_kv_consensus::files::sim_disk::SimDisk;
use raft_kv_consensus::log;
use raft_kv_consensus::log::{Durable, LogWrite, LogWriter, OpenedLog, RaftLog};
use raft_kv_consensus::raft::LogView;
use raft_kv_engine::apply::{Applier, ApplyWork};
use raft_kv_engine::engine::{Engine, EngineIdentity, EngineInput};
use raft_kv_engine::flush_schedule::LogRetention;
use raft_kv_engine::request::{LocalRequest, Ticket};
use raft_kv_engine::wire::PeerFrame;
use raft_kv_store::watch::{WatchHub, WatchHubOptions};
use raft_kv_store::{EntryData, Genesis, MemoryStore, StateMachine, StateStore, StateView};
use raft_kv_types::error::StorageFailure;
use raft_kv_types::{
    ClusterId, CommittedEntry, CommittedPayload, ConfState, HardState, Index, MemberRecord, NodeId,
    SnapshotMeta, StaleDirectory, Term,
};
use rand::{RngExt, SeedableRng};
use rand_chacha::ChaCha8Rng;

use crate::bitrot::{Bitrot, SimStore};
use crate::certificates::SimCredentials;
use crate::limits;
use crate::scheduler::stream;

/// The speed of a host.
#[derive(Clone, Copy, PartialEq, Debug)]
pub struct Speed {
    /// The longest time that a sync usually takes.
    pub sync: Duration,
    /// The longest time that the state machine usually takes for a batch.
    pub apply: Duration,
    /// The rate of the host's clock, in seconds per second.
    pub clock: f64,
}

impl Default for Speed {
    fn default() -> Self {
        Self { sync: Duration::from_millis(2), apply: Duration::from_micros(500), clock: 1.0 }
    }
}

/// Why a process exited.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum StopReason {
    /// It was killed, or its host lost power.
    Crashed,
    /// It was stopped and has shut down gracefully.
    Clean,
    /// Its disk failed.
    Storage(StorageFailure),
    /// When it started, its log lacked entries that it had acknowledged.
    Behind,
    /// Other members detected that its disk is an older copy.
    Older(StaleDirectory),
    /// Its build does not support the cluster version.
    TooOld(StorageFailure),
    /// It was removed from the cluster.
    Removed,
}

/// Work that waits for the state machine.
pub(crate) enum ApplyTask {
    Work(ApplyWork),
    Checkpoint,
    Flush,
}

/// A snapshot that is being received. There is at most one at a time.
#[derive(Default)]
pub(crate) struct ReceivedSnapshot {
    pub(crate) whole: Option<(SnapshotMeta, SimStore)>,
    pub(crate) accepted: Option<(SnapshotMeta, SimStore)>,
}

/// One incarnation of a member's process.
pub(crate) struct MemberProcess {
    pub(crate) incarnation: u64,
    pub(crate) born: Duration,
    pub(crate) engine: Engine<RaftLog<SimDisk>>,
    pub(crate) writer: LogWriter<SimDisk>,
    pub(crate) applier: Applier<SimStore>,
    pub(crate) hub: WatchHub,
    pub(crate) inputs: Vec<EngineInput<Durable>>,
    pub(crate) frames: Vec<(NodeId, PeerFrame)>,
    pub(crate) requests: Vec<LocalRequest>,
    pub(crate) ticks: u32,
    pub(crate) engine_due: bool,
    /// The time at which the engine last asked to be called again.
    pub(crate) wake: Option<Duration>,
    pub(crate) writes: Vec<LogWrite>,
    pub(crate) persisting: bool,
    pub(crate) apply_queue: VecDeque<ApplyTask>,
    pub(crate) applying: bool,
    pub(crate) checkpoint: Option<(SnapshotMeta, SimStore)>,
    pub(crate) received_snapshot: ReceivedSnapshot,
    pub(crate) pending_requests: BTreeSet<Ticket>,
    pub(crate) paused_until: Duration,
    pub(crate) leaderless_since: Duration,
    pub(crate) stopping: bool,
}

/// The last log entry that is certainly on a member's disk. The member may have acknowledged it to
/// others.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Default)]
pub struct Promise {
    /// The term of the entry.
    pub term: Term,
    /// The index of the entry.
    pub index: Index,
}

/// A host: a disk, a store, and the process if one runs.
pub struct Host {
    pub(crate) name: String,
    pub(crate) id: NodeId,
    pub(crate) disk: SimDisk,
    pub(crate) store: MemoryStore,
    /// Whether the next build is installed, and whether the member is already running that build.
    /// See `builds`.
    pub(crate) installed: bool,
    pub(crate) next: bool,
    /// Seconds by which its wall clock is ahead of the correct time.
    pub(crate) step: i64,
    /// The damage in its store.
    pub(crate) bitrot: Bitrot,
    /// Damage that a running process has found. The next process refuses to use the data.
    pub(crate) detected_damage: Option<StorageFailure>,
    pub(crate) process: Option<MemberProcess>,
    pub(crate) incarnation: u64,
    pub(crate) speed: Speed,
    pub(crate) disk_damaged: bool,
    /// Its disk hangs until this time.
    pub(crate) hung_until: Duration,
    /// Its apply stage begins no work before this time.
    pub(crate) apply_hung_until: Duration,
    /// If an old image of the disk was restored, what other members know that is newer than that
    /// image.
    pub(crate) known_progress: Option<KnownProgress>,
    /// Bytes that the log and the state may take. Other data fills the rest of the disk.
    pub(crate) disk_bytes: u64,
    /// Whether that space has been limited at any time.
    pub(crate) has_had_limited_space: bool,
    pub(crate) member: bool,
    pub(crate) promise: Promise,
    /// The configuration that is certainly on its disk.
    pub(crate) durable_conf: ConfState,
    pub(crate) removed: BTreeSet<NodeId>,
    /// Its certificate and trusted roots. They are separate files, which a crash does not change.
    pub(crate) credentials: Option<SimCredentials>,
}

/// A host that has stopped permanently, with the data that it had at that time.
pub(crate) struct StoppedHost {
    pub(crate) id: NodeId,
    pub(crate) member: bool,
    pub(crate) disk: SimDisk,
    pub(crate) store: MemoryStore,
    pub(crate) credentials: Option<SimCredentials>,
}

/// The progress that other members know of, and that is newer than a restored disk.
#[derive(Clone, Debug)]
pub(crate) struct KnownProgress {
    /// The newest incarnation of its process, and its last acknowledged entry.
    pub(crate) incarnation: u64,
    pub(crate) promised: (Term, Index),
    pub(crate) processes: Vec<u64>,
}

/// The first member of a new cluster.
pub(crate) struct FirstMember {
    pub(crate) cluster: ClusterId,
    pub(crate) record: MemberRecord,
    pub(crate) credentials: SimCredentials,
    pub(crate) store: MemoryStore,
    pub(crate) boundary: SnapshotMeta,
}

impl FirstMember {
    /// The hard state with which its log begins.
    pub(crate) fn hard(&self) -> HardState {
        HardState { term: self.boundary.term, vote: NodeId(0), commit: self.boundary.index }
    }
}

/// Parameters of a process start.
pub(crate) struct StartOptions {
    pub(crate) cluster: ClusterId,
    pub(crate) boot: u64,
    pub(crate) seed: u64,
    pub(crate) now: Duration,
    pub(crate) log: log::LogOptions,
    pub(crate) log_retention: LogRetention,
    pub(crate) recent_bytes: usize,
    pub(crate) step_keys: usize,
    pub(crate) disk_reserve: u64,
}

impl Host {
    /// Creates a host with an empty disk and no member.
    pub(crate) fn new(name: String, random: ChaCha8Rng) -> Self {
        Self {
            name,
            id: NodeId(0),
            disk: SimDisk::new(random),
            store: MemoryStore::new(),
            installed: false,
            next: false,
            step: 0,
            bitrot: Bitrot::default(),
            detected_damage: None,
            process: None,
            incarnation: 0,
            speed: Speed::default(),
            disk_damaged: false,
            hung_until: Duration::ZERO,
            apply_hung_until: Duration::ZERO,
            known_progress: None,
            disk_bytes: u64::MAX,
            has_had_limited_space: false,
            member: false,
            promise: Promise::default(),
            durable_conf: ConfState::default(),
            removed: BTreeSet::new(),
            credentials: None,
        }
    }

    /// The ID of its current or last member; 0 before the first.
    pub fn id(&self) -> NodeId {
        self.id
    }

    /// Whether its process runs.
    pub fn runs(&self) -> bool {
        self.process.is_some()
    }

    /// Whether it has a member. The member may be down, but its data exists.
    pub fn is_member(&self) -> bool {
        self.member
    }

    /// Whether a fault damaged its disk and the member has not been replaced since.
    pub fn is_disk_damaged(&self) -> bool {
        self.disk_damaged
    }

    /// Its disk, for faults.
    pub fn disk(&self) -> &SimDisk {
        &self.disk
    }

    /// Its state as its process reads it.
    pub(crate) fn visible_state(&self) -> SimStore {
        SimStore { sound: self.store.clone(), bitrot: self.bitrot.clone() }
    }

    /// Returns whether damage was found in its state, after which none of the state may be served.
    pub fn has_found_damage(&self) -> bool {
        self.bitrot.failure().is_some()
    }

    /// Whether its state is damaged.
    pub fn has_damaged_state(&self) -> bool {
        self.bitrot.has_damage(&self.store)
    }

    /// Its state as it was written, without damage. Only checks may read it.
    pub fn store(&self) -> &MemoryStore {
        &self.store
    }

    /// Reads its state as it was written, which can't fail.
    pub(crate) fn read<R>(
        &self,
        read: impl FnOnce(&dyn StateView) -> Result<R, StorageFailure>,
    ) -> R {
        self.store.view(read).expect("the in-memory store does not fail")
    }

    /// The engine, while the process runs.
    pub fn engine(&self) -> Option<&Engine<RaftLog<SimDisk>>> {
        self.process.as_ref().map(|process| &process.engine)
    }

    /// Its process, which must run.
    pub(crate) fn process_mut(&mut self) -> &mut MemberProcess {
        self.process.as_mut().expect("the process runs")
    }

    /// The position of its state, while the process runs.
    pub fn applied(&self) -> Option<SnapshotMeta> {
        self.process.as_ref().map(|process| process.applier.applied())
    }

    /// Its certificate and trusted roots.
    pub fn credentials(&self) -> Option<&SimCredentials> {
        self.credentials.as_ref()
    }

    /// Whether its process is suspended at that time.
    pub fn is_paused(&self, now: Duration) -> bool {
        self.process.as_ref().is_some_and(|process| process.paused_until > now)
    }

    /// The last log entry that was certainly on the member's disk when this was last recorded.
    pub fn promise(&self) -> Promise {
        self.promise
    }

    /// Creates the first member of a new cluster on this host.
    pub(crate) fn create(&mut self, genesis: &Genesis, options: log::LogOptions) {
        let id = genesis.member.id;
        StateMachine::create(&self.store, genesis).expect("a new store takes its first state");
        let conf = ConfState { voters: vec![id], ..ConfState::default() };
        let boundary = SnapshotMeta { index: 1, term: 1, conf };
        let hard = HardState { term: 1, vote: NodeId(0), commit: 1 };
        self.create_member(genesis.cluster, id, boundary, hard, options);
    }

    /// Creates a joining member on this host. It waits for its first snapshot.
    pub(crate) fn join(
        &mut self,
        cluster: ClusterId,
        id: NodeId,
        random: ChaCha8Rng,
        options: log::LogOptions,
    ) {
        self.disk = SimDisk::new(random);
        self.disk_bytes = u64::MAX;
        self.store = MemoryStore::new();
        self.bitrot = Bitrot::default();
        self.detected_damage = None;
        self.create_member(cluster, id, SnapshotMeta::default(), HardState::default(), options);
    }

    fn create_member(
        &mut self,
        cluster: ClusterId,
        id: NodeId,
        boundary: SnapshotMeta,
        hard: HardState,
        options: log::LogOptions,
    ) {
        let identity = log::LogIdentity { cluster, node: id };
        let created = RaftLog::create(self.disk.clone(), options, identity, boundary, hard);
        drop(created.expect("a new disk takes a log"));
        self.id = id;
        self.member = true;
        self.disk_damaged = false;
        self.known_progress = None;
        self.promise = Promise::default();
        self.durable_conf = ConfState::default();
        self.removed = BTreeSet::new();
    }

    /// Returns what would remain of this host if its process ended now. The process continues.
    pub(crate) fn gone(&self, random: &mut ChaCha8Rng) -> StoppedHost {
        let keep = random.random_range(0..=self.store.unflushed());
        let mut own = ChaCha8Rng::from_seed(random.random());
        own.set_stream(1);
        StoppedHost {
            id: self.id,
            member: self.member && !self.disk_damaged,
            disk: SimDisk::new(own).restore(&self.disk.image()),
            store: self.store.after_crash(keep),
            credentials: self.credentials.clone(),
        }
    }

    /// Creates the first member of a succeeding cluster on this host.
    pub(crate) fn create_successor(&mut self, first: &FirstMember, options: log::LogOptions) {
        self.store = first.store.clone();
        self.credentials = Some(first.credentials.clone());
        self.create_member(
            first.cluster,
            first.record.id,
            first.boundary.clone(),
            first.hard(),
            options,
        );
    }

    /// Replaces this host's member and data with the member and data of a host from the preceding
    /// cluster.
    pub(crate) fn replace_host(&mut self, gone: StoppedHost) {
        let StoppedHost { id, member, disk, store, credentials } = gone;
        let name = std::mem::take(&mut self.name);
        let incarnation = self.incarnation + 1;
        let installed = self.installed;
        let new = Self::new(String::new(), stream(0, ""));
        *self = Self { name, id, member, disk, store, credentials, incarnation, installed, ..new };
    }

    /// Opens the data on the disk and starts the process, as production code does.
    pub(crate) fn start(&mut self, start: &StartOptions) -> Result<(), StopReason> {
        self.next = self.installed;
        if let Some(damage) = self.detected_damage.clone() {
            return Err(StopReason::Storage(damage));
        }

        let state = StateMachine::open(self.visible_state()).map_err(StopReason::Storage)?;
        let applied = state.map(|machine| machine.applied());
        let identity = log::LogIdentity { cluster: start.cluster, node: self.id };
        let opened = RaftLog::open(self.disk.clone(), start.log, identity, applied)
            .map_err(StopReason::Storage)?;
        let (log, writer) = match opened {
            OpenedLog::Ready { log, writer, .. } => (log, writer),
            OpenedLog::Incomplete { .. } => return Err(StopReason::Behind),
        };

        let applier = Applier::open(self.visible_state(), self.id, start.boot)
            .map_err(StopReason::Storage)?;
        let applier = applier.with_steps(start.step_keys);
        let report = applier.start().map_err(StopReason::Storage)?;
        let hub =
            WatchHub::new(WatchHubOptions { recent_bytes: start.recent_bytes }, report.revision);

        let identity = EngineIdentity {
            me: self.id,
            boot: start.boot,
            incarnation: log.incarnation(),
            seed: start.seed,
            election_timeout: limits::ELECTION_TIMEOUT,
        };
        let engine = Engine::new(&identity, log, report).map_err(StopReason::Storage)?;
        let engine = engine.with_disk(Some(self.measure_disk(start.disk_reserve)));

        self.incarnation += 1;
        self.process = Some(MemberProcess {
            incarnation: self.incarnation,
            born: start.now,
            engine: engine.with_log_retention(start.log_retention),
            writer,
            applier,
            hub,
            inputs: Vec::new(),
            frames: Vec::new(),
            requests: Vec::new(),
            ticks: 0,
            engine_due: false,
            wake: None,
            writes: Vec::new(),
            persisting: false,
            apply_queue: VecDeque::new(),
            applying: false,
            checkpoint: None,
            received_snapshot: ReceivedSnapshot::default(),
            pending_requests: BTreeSet::new(),
            paused_until: Duration::ZERO,
            leaderless_since: start.now,
            stopping: false,
        });
        Ok(())
    }

    /// Kills the process. If `power` is set, the host also loses power. The store keeps what was
    /// flushed, and some of the later batches.
    ///
    /// Returns the requests without a response, and the number of batches that were lost.
    pub(crate) fn kill(&mut self, power: bool, random: &mut ChaCha8Rng) -> (Vec<Ticket>, usize) {
        let pending_requests =
            self.process.take().map(|process| process.pending_requests).unwrap_or_default();

        // A power cut that was scheduled earlier may hit a lying disk. It must not lose acknowledged
        // entries, because nothing has made sure that another member can detect the loss.
        if power && self.known_progress.is_none() {
            self.disk.lie(false);
        }
        self.disk = if power { self.disk.crash() } else { self.disk.restart() };
        self.disk.fail_syncs(0);
        self.disk.fail_writes(0);
        self.bitrot.restart();

        let unflushed = self.store.unflushed();
        let keep = random.random_range(0..=unflushed);
        self.store.crash(keep);
        self.limit_log_space();
        (pending_requests.into_iter().collect(), unflushed - keep)
    }

    /// The last entry of the log, including entries that are staged but not written.
    pub fn log_end(&self) -> Option<Promise> {
        let log = self.engine()?.log();
        let index = log.last_index();
        let term = log.term(index).ok()??;
        Some(Promise { term, index })
    }
}

impl MemberProcess {
    /// The time on the process's clock, since its start.
    pub(crate) fn clock(&self, now: Duration, speed: &Speed) -> Duration {
        now.saturating_sub(self.born).mul_f64(speed.clock)
    }

    /// The monotonic time that the engine uses.
    pub(crate) fn loop_clock(&self, now: Duration, speed: &Speed, step: i64) -> Duration {
        let clock = self.clock(now, speed);
        if crate::mutation!(UseAdjustableClock) {
            let step_by = Duration::from_secs(step.unsigned_abs());
            return if step < 0 { clock.saturating_sub(step_by) } else { clock + step_by };
        }
        clock
    }

    /// The inputs for the engine, in the order in which the production loop sorts them.
    pub(crate) fn take_inputs(&mut self) -> Vec<EngineInput<Durable>> {
        let mut ticks = std::mem::take(&mut self.ticks);
        // First, the ticks that were deferred because the engine was idle.
        let delayed = ticks.min(self.engine.ticks_together() - 1);
        ticks -= delayed;
        let mut inputs: Vec<_> = (0..delayed).map(|_| EngineInput::Tick).collect();

        inputs.append(&mut self.inputs);
        if !self.frames.is_empty() {
            inputs.push(EngineInput::Frames(std::mem::take(&mut self.frames)));
        }
        if !self.requests.is_empty() {
            inputs.push(EngineInput::Requests(std::mem::take(&mut self.requests)));
        }
        // Ticks that were missed during a pause are dropped.
        inputs.extend((0..ticks.min(2)).map(|_| EngineInput::Tick));
        inputs
    }

    /// Records whether Raft accepted or ignored the snapshot that arrived.
    pub(crate) fn snapshot_processed(&mut self, accepted: bool) {
        let whole = self.received_snapshot.whole.take();
        if accepted {
            self.received_snapshot.accepted = whole;
        }
    }

    /// Returns the next task for the state machine. Queued entries are merged up to the next
    /// multiple of `stop_at`, so that members can be compared at that index.
    ///
    /// An entry that may execute a step of a job is returned alone, so that the checks can tell at
    /// which index the job ended.
    pub(crate) fn next_apply_task(&mut self, stop_at: Index) -> Option<ApplyTask> {
        let mut entries: Vec<CommittedEntry> = Vec::new();
        while let Some(item) = self.apply_queue.pop_front() {
            match item {
                ApplyTask::Work(ApplyWork::Entries(mut more)) => {
                    let is_stop = |entry: &CommittedEntry| entry.index.is_multiple_of(stop_at);
                    let alone = more.iter().position(must_apply_alone);
                    let first = entries.is_empty();
                    let take = match (more.iter().position(is_stop), alone) {
                        (Some(end), Some(alone)) if end < alone => Some(end + 1),
                        (_, Some(0)) if first => Some(1),
                        (_, Some(alone)) => Some(alone),
                        (end, None) => end.map(|end| end + 1),
                    };

                    if let Some(take) = take {
                        let rest = more.split_off(take);
                        if !rest.is_empty() {
                            self.apply_queue.push_front(ApplyTask::Work(ApplyWork::Entries(rest)));
                        }
                    }
                    entries.extend(more);
                    if take.is_some() {
                        break;
                    }
                }
                other if entries.is_empty() => return Some(other),
                other => {
                    self.apply_queue.push_front(other);
                    break;
                }
            }
        }
        (!entries.is_empty()).then_some(ApplyTask::Work(ApplyWork::Entries(entries)))
    }
}

/// Whether the entry must be applied alone, because it may execute a step of a job.
fn must_apply_alone(entry: &CommittedEntry) -> bool {
    let CommittedPayload::Proposals(bytes) = &entry.payload else { return false };
    // Entries of this kind are small.
    bytes.len() < 4096
        && EntryData::from_bytes(bytes.clone()).is_ok_and(
            |data| matches!(&data.proposals[..], [only] if only.command.must_apply_alone()),
        )
}

/// Whether the frame may be delivered twice. The transport never does that, but Raft must tolerate
/// it for its own messages.
pub(crate) fn may_repeat(frame: &PeerFrame) -> bool {
    matches!(frame, PeerFrame::Raft(_))
}

/// How long a tick of a host takes in simulated time.
pub(crate) fn tick(speed: &Speed) -> Duration {
    limits::TICK.div_f64(speed.clock)
}
