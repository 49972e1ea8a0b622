//! The threads that connect the engine, which performs no I/O, to the disk, the network and the
//! clients:
//!
//! - `raft_thread` runs the engine. It shares the thread of `peer_runtime` with the connections to
//!   other members.
//! - `log_thread` writes and syncs the log.
//! - `apply_thread` feeds the state machine and notifies watchers.
//! - `flusher` writes the state to disk, and creates checkpoints.
//!
//! A disk failure or a bug in any of these threads stops the node, after which it serves no
//! requests.

mod apply_thread;
mod audit_lines;
mod client_probe;
mod collection_credit;
mod durations;
mod flusher;
mod history_searcher;
mod log_thread;
mod own_kind;
mod peer_runtime;
mod raft_thread;
pub mod request_permit;
mod shared;
mod snapshots;
pub mod stages;
mod waiting_reads;
mod watch_registry;

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::mpsc::{Receiver, channel};
use std::sync::{Arc, OnceLock};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

pub(crate) use audit_lines::AUDITED_FILE;
pub use durations::{EventCounts, StageDurations};
pub(crate) use history_searcher::OnFound;
use own_kind::OwnKind;
use parking_lot::Mutex;
pub use peer_runtime::PeerRuntime;
use raft_kv_consensus::files::DirFiles;
use raft_kv_consensus::log::{LogStats, LogWriter, RaftLog};
use raft_kv_consensus::raft::{PeerMessage, RaftStatus};
use raft_kv_engine::apply::Applier;
use raft_kv_engine::disk::{DiskMeasurement, DiskOutlook};
use raft_kv_engine::engine::{Engine, EngineIdentity, EngineInput};
use raft_kv_engine::flush_schedule::LogRetention;
use raft_kv_engine::pending_requests::ProposalCounts;
use raft_kv_engine::request::{NodeRequest, NodeResponse};
use raft_kv_engine::wire::PeerFrame;
use raft_kv_rocks::state::StateDb;
use raft_kv_store::archive::Journal;
use raft_kv_store::{StateStore, StateView};
use raft_kv_types::error::{Error, NotDone, StorageFailure};
use raft_kv_types::ext::StorageFailureExt;
use raft_kv_types::{
    CatchUpProblem, Index, Leadership, LeaseId, NodeId, Revision, SpaceStatus, StaleDirectory,
};
pub use raft_thread::PeerTransport;
use shared::{AbortOnPanic, RaftThreadMessage, RaftThreadSender, spawn};
pub use snapshots::{IncomingSnapshot, PartialFiles};
use stages::{StageRecorder, TracedRequest};
use tokio::sync::mpsc::unbounded_channel;
use tokio::sync::{oneshot, watch};
use waiting_reads::{Answer, WaitingReads};
pub(crate) use watch_registry::WatchCapacity;
pub(crate) use watch_registry::WatchNotifier;
pub use watch_registry::WatchRegistry;

use crate::internal_limits;

/// Maximum size of received frames that wait for the Raft thread, in bytes.
const MAX_INBOX_BYTES: usize = 32 * 1024 * 1024;

/// The inputs from which a node's runtime is built.
pub struct RuntimeParts {
    /// The identity and the seed of the engine.
    pub identity: EngineIdentity,
    /// The opened log.
    pub log: RaftLog<DirFiles>,
    /// The log's writer.
    pub writer: LogWriter<DirFiles>,
    /// The opened state.
    pub state: StateDb,
    /// The member's data directory. Checkpoints and incoming snapshots are below it.
    pub dir: PathBuf,
    /// The first measurement of the disk, which limits the replay of the log.
    pub disk: Option<DiskMeasurement>,
    /// When the state is flushed and how much of the log is kept.
    pub log_retention: LogRetention,
    /// The limits on watchers.
    pub watches: WatchCapacity,
    /// The maximum number of leases.
    pub max_leases: usize,
}

/// The running loop of a node: its threads, and access to its state.
pub struct NodeRuntime {
    to_raft: RaftThreadSender,
    election_timeout: Duration,
    waiting_reads: WaitingReads,
    inbox_bytes: Arc<AtomicUsize>,
    state: StateDb,
    journal: Journal,
    watches: Arc<WatchRegistry>,
    leadership: watch::Receiver<Leadership>,
    ended: watch::Receiver<Option<Error>>,
    log_stats: Arc<Mutex<LogStats>>,
    log_busy_since: Arc<Mutex<Option<Instant>>>,
    durations: StageDurations,
    pub(crate) counts: Arc<EventCounts>,
    collected: watch::Receiver<Revision>,
    collection_credit: Arc<collection_credit::CollectionCredit>,
    job: watch::Receiver<Option<raft_kv_types::Index>>,
    auth: watch::Receiver<u64>,
    auth_enabled: Arc<AtomicBool>,
    trust: watch::Receiver<u64>,
    space: Arc<Mutex<SpaceStatus>>,
    own_kind: Arc<OwnKind>,
    stale: Arc<OnceLock<StaleDirectory>>,
    has_found_damage: Arc<AtomicBool>,
    dir: PathBuf,
    incoming: Arc<IncomingSnapshot>,
    checkpoints: snapshots::CheckpointStore,
    /// `None` once the threads have been joined.
    threads: Mutex<Option<RunningThreads>>,
    /// The thread of the Raft loop. It serves connections for as long as this value exists.
    peers: PeerRuntime,
}

/// The handles with which the threads are joined.
struct RunningThreads {
    /// Closed when the Raft loop and its last flush have ended.
    raft: Receiver<()>,
    others: [JoinHandle<()>; 2],
}

impl RunningThreads {
    fn join(self) {
        let _ = self.raft.recv();
        for thread in self.others {
            thread.join().expect("a panic in the loop aborts the process");
        }
    }
}

/// Returns the timeout of a request. As in etcd, it leaves time for two elections.
fn request_timeout(election_timeout: Duration) -> Duration {
    internal_limits::DEFAULT_REQUEST_TIMEOUT
        + 2 * (election_timeout - internal_limits::ELECTION_TIMEOUT)
}

impl NodeRuntime {
    /// Starts the threads. The Raft loop runs on `peers`. This must be called within the runtime
    /// that serves clients, because that runtime is probed for stalls.
    pub fn start(
        parts: RuntimeParts,
        transport: Arc<dyn PeerTransport>,
        peers: PeerRuntime,
    ) -> Result<Self, StorageFailure> {
        let RuntimeParts {
            identity,
            log,
            writer,
            state,
            dir,
            disk,
            log_retention,
            watches,
            max_leases,
        } = parts;

        let incoming = Arc::new(IncomingSnapshot::new(&dir)?);
        let checkpoints = snapshots::CheckpointStore::new(&dir)?;
        let applier = Applier::open(state.clone(), identity.me, identity.boot)?;
        let start = applier.start()?;
        let journal = applier.journal().clone();
        if let Some(members) = &start.members {
            transport.members(members);
        }

        // What the threads publish for the rest of the member.
        let watches = Arc::new(WatchRegistry::new(start.revision, watches));
        let first_auth = start.auth.unwrap_or_default();
        let (auth_sender, auth) = watch::channel(first_auth.revision);
        let auth_enabled = Arc::new(AtomicBool::new(first_auth.enabled));
        let (trust_sender, trust) = watch::channel(0);
        let (job_sender, job) = watch::channel(start.job.map(|job| job.index));
        let space = Arc::new(Mutex::new(start.space));
        let own_kind = Arc::new(OwnKind::new(identity.me));
        own_kind.update(&start);

        let engine = Engine::new(&identity, log, start)?
            .with_log_retention(log_retention)
            .with_disk(disk)
            .with_max_leases(max_leases);

        let (to_raft, raft_inbox) = unbounded_channel();
        let (to_log, log_inbox) = channel();
        let (to_apply, apply_inbox) = channel();
        let (leadership_sender, leadership) = watch::channel(*engine.leadership());
        let (ended_sender, ended) = watch::channel(None);
        let (collected_sender, collected) = watch::channel(0);

        let collection_credit = Arc::new(collection_credit::CollectionCredit::default());
        collection_credit.renew(disk);
        let stale = Arc::new(OnceLock::new());
        let has_found_damage = Arc::new(AtomicBool::new(false));
        let log_stats = Arc::new(Mutex::new(LogStats::default()));
        let inbox_bytes = Arc::new(AtomicUsize::new(0));
        let durations = StageDurations::default();
        let counts = Arc::new(EventCounts::default());

        let shared_log =
            log_thread::SharedLog::new(writer, log_stats.clone(), durations.log_sync.clone());
        let log_busy_since = shared_log.busy_since.clone();
        let log_thread = log_thread::LogThread { log: shared_log.clone(), back: to_raft.clone() };

        let apply_stage = Arc::new(Mutex::new(apply_thread::ApplyStage {
            applier,
            audit: audit_lines::AuditLines::new(&dir, identity.me, engine.last_index()),
            state: state.clone(),
            watches: watches.clone(),
            incoming: incoming.clone(),
            back: to_raft.clone(),
            collected: collected_sender,
            collection_credit: collection_credit.clone(),
            job: job_sender,
            auth: auth_sender,
            auth_enabled: auth_enabled.clone(),
            trust: trust_sender,
            space: space.clone(),
            own_kind: own_kind.clone(),
            ended: ended_sender.clone(),
            slow: Arc::default(),
            durations: durations.apply.clone(),
            counts: counts.clone(),
            uncollected_changes: 0,
        }));

        let (running, raft) = channel();
        let flusher = flusher::Flusher {
            state: state.clone(),
            back: to_raft.clone(),
            running: running.clone(),
        };
        let raft_thread = raft_thread::RaftThread {
            engine,
            clock: Instant::now(),
            read_timeout: request_timeout(identity.election_timeout),
            inbox: raft_inbox,
            inbox_bytes: inbox_bytes.clone(),
            log: log_thread::LogQueue { log: shared_log, to_thread: to_log },
            apply: apply_thread::ApplyQueue::new(apply_stage.clone(), to_apply),
            flusher,
            transport,
            checkpoints: checkpoints.clone(),
            incoming: incoming.clone(),
            leadership: leadership_sender,
            ended: ended_sender,
            stale: stale.clone(),
            has_found_damage: has_found_damage.clone(),
            callers: Default::default(),
            traced: Default::default(),
            next_ticket: 1,
            durations: durations.clone(),
            counts: counts.clone(),
            commit_timer: Default::default(),
            wake: None,
            client_probe: client_probe::ClientProbe::new(tokio::runtime::Handle::current()),
        };

        let others = [
            spawn("raft-kv log", move || log_thread.run(&log_inbox)),
            spawn("raft-kv apply", move || {
                apply_thread::ApplyStage::run(&apply_stage, &apply_inbox)
            }),
        ];

        #[expect(clippy::disallowed_methods, reason = "a panic of the task aborts the process")]
        peers.handle().spawn(async move {
            let _guards = (AbortOnPanic, running);
            raft_thread.run().await;
        });

        Ok(Self {
            to_raft,
            election_timeout: identity.election_timeout,
            waiting_reads: WaitingReads::default(),
            inbox_bytes,
            state,
            journal,
            watches,
            leadership,
            ended,
            log_stats,
            log_busy_since,
            durations,
            counts,
            collected,
            collection_credit,
            job,
            auth,
            auth_enabled,
            trust,
            space,
            own_kind,
            stale,
            has_found_damage,
            dir,
            incoming,
            checkpoints,
            threads: Mutex::new(Some(RunningThreads { raft, others })),
            peers,
        })
    }

    /// See [`Tuning::election_timeout`](crate::Tuning::election_timeout).
    pub fn election_timeout(&self) -> Duration {
        self.election_timeout
    }

    /// The default timeout of a client's request.
    pub fn request_timeout(&self) -> Duration {
        request_timeout(self.election_timeout)
    }

    /// Passes a request to the loop and waits for the response.
    pub async fn request(
        &self,
        request: NodeRequest,
        timeout: Duration,
    ) -> Result<NodeResponse, Error> {
        let (reply, response) = Answer::channel();
        let traced = TracedRequest::of(&request);
        let arrived = Instant::now();
        let message =
            RaftThreadMessage::Request { request, arrived, timeout, answer: reply, traced };

        if self.to_raft.send(message).is_err() {
            return Err(self.why_ended());
        }
        response.await.unwrap_or_else(|_| Err(self.why_ended()))
    }

    /// Waits until a linearizable read may be served from this member's own state.
    pub async fn barrier(&self, timeout: Duration) -> Result<(), Error> {
        // Reads with another deadline, or whose stages are recorded, can't share a request.
        if timeout != self.request_timeout() || StageRecorder::is_active() {
            return Box::pin(self.request(NodeRequest::Barrier, timeout)).await.map(drop);
        }

        let (reply, response) = Answer::channel();
        if let Some(message) = self.waiting_reads.add(reply) {
            // If the loop has exited, the message is dropped, which notifies the callers.
            let _ = self.to_raft.send(RaftThreadMessage::Reads(message));
        }
        response.await.unwrap_or_else(|_| Err(self.why_ended())).map(drop)
    }

    fn why_ended(&self) -> Error {
        self.ended.borrow().clone().unwrap_or(Error::NotDone(NotDone::ShuttingDown))
    }

    /// Reads this member's local state, without contacting other members.
    pub fn read<R>(
        &self,
        read: impl FnOnce(&dyn StateView) -> Result<R, StorageFailure>,
    ) -> Result<R, Error> {
        // The first snapshot is stored a moment before it is announced, and must not be read until
        // then.
        if !self.has_state() {
            return Err(Error::NotDone(NotDone::NoState));
        }

        self.state
            .view(|view| {
                if raft_kv_store::read::holds_state(view)? {
                    read(view).map(Some)
                } else {
                    Ok(None)
                }
            })
            .map_err(|failed| Error::Stopped(failed.into()))?
            .ok_or(Error::NotDone(NotDone::NoState))
    }

    /// Like [`read`](Self::read), but returns `None` if the read would be slow: if it needs more
    /// than `keys` records, or cannot be done [briefly](StateDb::view_briefly).
    pub fn read_briefly<R>(
        &self,
        mut keys: u64,
        read: impl FnOnce(&dyn StateView) -> Result<R, StorageFailure>,
    ) -> Result<Option<R>, Error> {
        let result = self.state.view_briefly(|view| {
            if !raft_kv_store::read::holds_state(view)? {
                return Ok(None);
            }
            raft_kv_store::read::read_limited(view, &mut keys, read).map(Some)
        });

        match result {
            Some(Ok(result)) => result.ok_or(Error::NotDone(NotDone::NoState)),
            Some(Err(failed)) => Err(Error::Stopped(failed.into())),
            None => Ok(None),
        }
    }

    /// The recent changes to leases, nodes, users and settings, which archivers need.
    pub fn journal(&self) -> &Journal {
        &self.journal
    }

    /// The store of the state machine.
    pub fn state(&self) -> &StateDb {
        &self.state
    }

    /// The watchers of this node.
    pub fn watches(&self) -> &Arc<WatchRegistry> {
        &self.watches
    }

    /// Role, term and leader, updated when they change.
    pub fn leadership(&self) -> watch::Receiver<Leadership> {
        self.leadership.clone()
    }

    /// The current role, term and leader.
    pub fn current_leadership(&self) -> Leadership {
        *self.leadership.borrow()
    }

    /// Why the loop has ended; `None` while it runs.
    pub fn ended(&self) -> watch::Receiver<Option<Error>> {
        self.ended.clone()
    }

    /// The revision up to which old versions were physically removed.
    pub fn collected(&self) -> watch::Receiver<Revision> {
        self.collected.clone()
    }

    /// The index of the entry that started the running job, updated when a job begins or ends.
    pub fn job_changes(&self) -> watch::Receiver<Option<raft_kv_types::Index>> {
        self.job.clone()
    }

    /// Waits until the current job, such as a large rollback, has finished on this member. Returns
    /// immediately if there is no job, and also returns if the member stops.
    pub async fn job_ended(&self) {
        let mut job = self.job_changes();
        if job.borrow_and_update().is_some() {
            let _ = job.changed().await;
        }
    }

    /// The revision of users and roles, updated when they change.
    pub fn auth_changes(&self) -> watch::Receiver<u64> {
        self.auth.clone()
    }

    /// Returns a receiver that is notified when members, roots, nodes or tokens change. Its value
    /// increases whenever a node is removed.
    pub fn trust_changes(&self) -> watch::Receiver<u64> {
        self.trust.clone()
    }

    /// Whether authentication is enabled, according to the entries that this member has applied.
    /// While it is disabled, this saves each request a read of the state.
    pub fn auth_enabled(&self) -> bool {
        self.auth_enabled.load(Ordering::Acquire)
    }

    /// The space in use and whether it is running low, according to the entries that this member
    /// has applied. While there is plenty, this saves each request a read of the state.
    pub fn space(&self) -> SpaceStatus {
        *self.space.lock()
    }

    /// Whether this member has a state. A new member receives it with its first snapshot.
    pub fn has_state(&self) -> bool {
        self.own_kind.is_known()
    }

    /// Whether this member is a read replica.
    pub fn is_replica(&self) -> bool {
        self.own_kind.is_replica()
    }

    /// Whether this member stays a learner until a client promotes it.
    pub fn awaits_promotion(&self) -> bool {
        self.own_kind.awaits_promotion()
    }

    /// Returns the evidence that this member's data directory is an outdated copy, if the other
    /// members have reported any. In that case, the loop has already exited.
    pub fn stale_directory(&self) -> Option<StorageFailure> {
        let stale = self.stale.get()?;
        Some(StorageFailure::damaged(self.dir.display().to_string(), stale.to_string()))
    }

    /// Whether the loop has ended because it has read damaged data.
    pub fn has_found_damage(&self) -> bool {
        self.has_found_damage.load(Ordering::Acquire)
    }

    /// The syncs and bytes written by the log so far.
    pub fn log_stats(&self) -> LogStats {
        *self.log_stats.lock()
    }

    /// How long the stages of requests take.
    pub fn durations(&self) -> &StageDurations {
        &self.durations
    }

    /// The snapshot that is being received.
    pub fn incoming(&self) -> &Arc<IncomingSnapshot> {
        &self.incoming
    }

    /// The number of checkpoints that have been created for other members since this member
    /// started.
    pub fn checkpoints_made(&self) -> u64 {
        self.checkpoints.count()
    }

    /// The status of Raft, and the counts of this member's proposals.
    pub async fn status(&self) -> Result<(RaftStatus, ProposalCounts), Error> {
        self.ask_engine(RaftThreadMessage::RaftStatus).await
    }

    /// The members that cannot catch up, each with the reason. The result is empty unless this
    /// member is the leader.
    pub async fn catch_up_problems(&self) -> Result<BTreeMap<NodeId, CatchUpProblem>, Error> {
        self.ask_engine(RaftThreadMessage::CatchUpProblems).await
    }

    /// The members that have recently given up the leadership because their Tokio runtime was
    /// blocked, and for how long it was blocked. Only the leader knows about the other members.
    pub async fn blocked_runtimes(&self) -> Result<BTreeMap<NodeId, Duration>, Error> {
        self.ask_engine(RaftThreadMessage::BlockedRuntimes).await
    }

    /// The leases in the order in which they expire; empty if this member does not lead.
    pub async fn leases_by_expiry(&self) -> Result<Vec<LeaseId>, Error> {
        self.ask_engine(RaftThreadMessage::LeasesByExpiry).await
    }

    /// Passes a frame from a verified member to the loop. It waits while too many bytes are queued,
    /// which applies back-pressure to the connection.
    pub async fn frame(&self, from: NodeId, frame: PeerFrame, bytes: usize) {
        while self.inbox_bytes.load(Ordering::Relaxed) > MAX_INBOX_BYTES {
            tokio::time::sleep(Duration::from_millis(1)).await;
        }

        self.inbox_bytes.fetch_add(bytes, Ordering::Relaxed);
        // A loop that has ended drops the frame.
        let _ = self.to_raft.send(RaftThreadMessage::Frame(from, frame, bytes));
    }

    /// Reports that a complete snapshot has arrived in `dir`, which [`IncomingSnapshot::start`]
    /// returned.
    pub fn snapshot_arrived(&self, from: NodeId, message: PeerMessage, dir: PathBuf) {
        let Some(meta) = message.snapshot_meta() else {
            self.incoming.abort(PartialFiles::Remove);
            return;
        };
        self.incoming.complete(meta, dir);
        let _ = self.to_raft.send(RaftThreadMessage::Frame(from, PeerFrame::Raft(message), 0));
    }

    /// Reports that the connection to a member was lost.
    pub fn unreachable(&self, id: NodeId) {
        let _ = self.to_raft.send(RaftThreadMessage::Input(EngineInput::Unreachable(id)));
    }

    /// Reports that a member's host has confirmed that its process has exited.
    pub fn process_exited(&self, id: NodeId) {
        let _ = self.to_raft.send(RaftThreadMessage::Input(EngineInput::ProcessExited(id)));
    }

    /// Passes a measurement of the disk to the engine; `None` if the disk cannot be measured.
    pub fn disk_measured(&self, measurement: Option<DiskMeasurement>) {
        self.collection_credit.renew(measurement);
        let _ = self.to_raft.send(RaftThreadMessage::Input(EngineInput::DiskMeasured(measurement)));
    }

    /// Reports whether this member's disk has room for a snapshot that the leader has offered.
    pub fn snapshot_offered(&self, fits: bool) {
        let _ = self.to_raft.send(RaftThreadMessage::Input(EngineInput::SnapshotOffered { fits }));
    }

    /// Returns the engine's conclusions from the latest measurements of all disks.
    pub async fn disk_outlook(&self) -> Result<DiskOutlook, Error> {
        self.ask_engine(RaftThreadMessage::DiskOutlook).await
    }

    /// Sends a question to the Raft thread, and waits for the answer.
    async fn ask_engine<T>(
        &self,
        question: fn(oneshot::Sender<T>) -> RaftThreadMessage,
    ) -> Result<T, Error> {
        let (sender, response) = oneshot::channel();
        self.to_raft.send(question(sender)).map_err(|_| self.why_ended())?;
        response.await.map_err(|_| self.why_ended())
    }

    /// Whether a write to the log has been waiting for the disk for two election timeouts. This
    /// does not ask the Raft thread, because that thread may itself be stuck.
    pub fn is_log_stalled(&self) -> bool {
        self.log_busy_since.lock().is_some_and(|since| since.elapsed() > 2 * self.election_timeout)
    }

    /// Reports that the member `to` has received another part of the snapshot that ends at `index`.
    pub fn snapshot_progressed(&self, to: NodeId, index: Index) {
        let input = EngineInput::SnapshotProgress { to, index };
        let _ = self.to_raft.send(RaftThreadMessage::Input(input));
    }

    /// Reports that the member `to` has refused a snapshot, because only `free` of the `needed`
    /// bytes are available on its disk.
    pub fn snapshot_does_not_fit(&self, to: NodeId, needed: u64, free: u64) {
        let input = EngineInput::SnapshotDoesNotFit { to, needed, free };
        let _ = self.to_raft.send(RaftThreadMessage::Input(input));
    }

    /// Reports that the transfer of a snapshot has finished, successfully or not.
    pub fn snapshot_sent(&self, to: NodeId, ok: bool) {
        let _ = self.to_raft.send(RaftThreadMessage::Input(EngineInput::SnapshotSent { to, ok }));
    }

    /// Stops the node, because it was removed or something outside of the loop failed.
    pub fn fail(&self, error: Error) {
        let _ = self.to_raft.send(RaftThreadMessage::Failed(error));
    }

    /// Transfers the leadership, responds to pending requests, flushes the state and stops the
    /// threads.
    pub async fn stop(&self) -> Result<(), Error> {
        let _ = self.to_raft.send(RaftThreadMessage::Input(EngineInput::Stop));

        let threads = self.threads.lock().take();
        if let Some(threads) = threads {
            let joined = tokio::task::spawn_blocking(move || threads.join());
            joined.await.expect("joining threads does not panic");
        }

        match &*self.ended.borrow() {
            Some(error @ Error::Stopped(_)) => Err(error.clone()),
            _ => Ok(()),
        }
    }
}

impl Drop for NodeRuntime {
    /// Waits for the threads: if the process exited while they use RocksDB, it would be aborted.
    fn drop(&mut self) {
        self.fail(Error::NotDone(NotDone::ShuttingDown));

        // A task on the Raft thread may briefly hold the last reference, and a thread cannot join
        // itself.
        if let Some(threads) = self.threads.get_mut().take()
            && !self.peers.is_current()
        {
            threads.join();
        }
    }
}
