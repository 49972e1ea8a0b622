//! The Raft loop. It drains its inbox, calls the engine, and carries out the engine's output.
//! Frames are sent first, so that the network and the disk work in parallel.

use std::collections::HashMap;
use std::path::PathBuf;
use std::pin::pin;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant, SystemTime};

use raft_kv_consensus::files::DirFiles;
use raft_kv_consensus::log::{Durable, LogWrite, RaftLog};
use raft_kv_consensus::raft::PeerMessage;
use raft_kv_engine::apply::ApplyWork;
use raft_kv_engine::engine::{Engine, EngineInput, EngineOutput};
use raft_kv_engine::request::{LocalRequest, NodeRequest, NodeResponse, Ticket};
use raft_kv_engine::wire::PeerFrame;
use raft_kv_types::error::{Error, NotDone, StorageFailure, Unknown};
use raft_kv_types::{Index, Leadership, Member, NodeId, RaftRole, StaleDirectory};
use tokio::sync::mpsc::UnboundedReceiver;
use tokio::sync::watch;
use tokio::time::{Instant as TimerInstant, sleep_until};

use super::apply_thread::ApplyQueue;
use super::client_probe::ClientProbe;
use super::durations::{CommitTimer, EventCounts, StageDurations};
use super::flusher::Flusher;
use super::log_thread::LogQueue;
use super::shared::{ApplyThreadMessage, RaftThreadMessage, stopped};
use super::snapshots::{CheckpointStore, IncomingSnapshot};
use super::stages::TracedRequests;
use super::waiting_reads::Answer;
use crate::internal_limits;

/// The maximum number of inputs for one call of the engine.
const MAX_INPUTS: usize = 4096;
/// The maximum number of missed ticks that are delivered after a pause. A process that was
/// suspended must not start an election before it has handled the frames that arrived in the
/// meantime.
const MAX_TICKS: u32 = 2;

/// The Raft thread's interface to the network. Its methods are called from that thread, and must
/// not block.
pub trait PeerTransport: Send + Sync + 'static {
    /// Sends frames. If a frame cannot be queued, it is dropped, and its recipient is reported as
    /// unreachable.
    fn send(&self, frames: Vec<(NodeId, PeerFrame)>);
    /// Sends the checkpoint in `dir` with Raft's message. Calls
    /// [`NodeRuntime::snapshot_sent`](super::NodeRuntime::snapshot_sent) afterwards.
    fn send_snapshot(&self, to: NodeId, message: PeerMessage, dir: PathBuf);
    /// The log now begins after `index`, so older snapshots are no longer worth sending.
    fn log_truncated(&self, index: Index);
    /// Checks whether the process of a silent member has exited, and calls
    /// [`NodeRuntime::process_exited`](super::NodeRuntime::process_exited) if so.
    fn check_process(&self, id: NodeId);
    /// The members changed.
    fn members(&self, members: &[Member]);
}

/// The callers that are waiting for the response to a request.
pub(super) enum Callers {
    One(Answer),
    /// Linearizable reads that share one request, and the time at which it was made.
    Reads(Vec<Answer>, Instant),
}

impl Callers {
    fn send(self, result: Result<NodeResponse, Error>) {
        match self {
            Self::One(caller) => caller.send(result),
            Self::Reads(callers, _) => {
                callers.into_iter().for_each(|caller| caller.send(result.clone()))
            }
        }
    }
}

pub(super) struct RaftThread {
    pub(super) engine: Engine<RaftLog<DirFiles>>,
    pub(super) clock: Instant,
    /// The timeout of the reads that share a request.
    pub(super) read_timeout: Duration,
    pub(super) inbox: UnboundedReceiver<RaftThreadMessage>,
    pub(super) inbox_bytes: Arc<AtomicUsize>,
    pub(super) log: LogQueue,
    pub(super) apply: ApplyQueue,
    pub(super) flusher: Flusher,
    pub(super) transport: Arc<dyn PeerTransport>,
    pub(super) checkpoints: CheckpointStore,
    pub(super) incoming: Arc<IncomingSnapshot>,
    pub(super) leadership: watch::Sender<Leadership>,
    pub(super) ended: watch::Sender<Option<Error>>,
    pub(super) stale: Arc<OnceLock<StaleDirectory>>,
    pub(super) has_found_damage: Arc<AtomicBool>,
    pub(super) callers: HashMap<Ticket, Callers>,
    pub(super) traced: TracedRequests,
    pub(super) next_ticket: Ticket,
    pub(super) durations: StageDurations,
    pub(super) counts: Arc<EventCounts>,
    pub(super) commit_timer: CommitTimer,
    /// When to call the engine again, even without input.
    pub(super) wake: Option<Instant>,
    pub(super) client_probe: ClientProbe,
}

impl RaftThread {
    pub(super) async fn run(mut self) {
        let mut next_tick = Instant::now() + internal_limits::TICK;
        let mut timer = pin!(sleep_until(TimerInstant::from_std(next_tick)));
        let mut arrived = Vec::new();

        loop {
            let delayed_ticks = self.engine.ticks_together() - 1;
            let last_tick = next_tick + internal_limits::TICK * delayed_ticks;
            let until =
                TimerInstant::from_std(self.wake.map_or(last_tick, |wake| last_tick.min(wake)));
            if timer.deadline() != until {
                timer.as_mut().reset(until);
            }

            tokio::select! {
                biased;
                count = self.inbox.recv_many(&mut arrived, MAX_INPUTS) => if count == 0 { return },
                () = &mut timer => {}
            }

            let now = Instant::now();
            let mut inputs = Vec::with_capacity(arrived.len() + 1);
            // The order of the inputs matters. Ticks that an idle engine has postponed were due
            // before any message arrived, so they come first. The messages come before all later
            // ticks, so that a queued heartbeat from the leader prevents an election timeout.
            add_ticks(&mut inputs, &mut next_tick, now, delayed_ticks);
            if let Err(error) = self.sort(std::mem::take(&mut arrived), now, &mut inputs) {
                return self.end(error).await;
            }
            match self.client_probe.check(now) {
                Ok(hang) => inputs.extend(hang.map(EngineInput::ClientThreadsHang)),
                Err(error) => return self.end(error).await,
            }
            add_ticks(&mut inputs, &mut next_tick, now, MAX_TICKS);

            // If this thread is still behind, drop the remaining ticks.
            if now >= next_tick {
                next_tick = now + internal_limits::TICK;
                let leads = self.leadership.borrow().ready;
                self.counts.late_heartbeats.fetch_add(leads.into(), Ordering::Relaxed);
            }

            if let Err(error) = self.handle(inputs).await {
                return self.end(error).await;
            }
        }
    }

    /// Passes inputs to the engine, and then writes the log and applies entries on this thread if
    /// that is faster than waking the other threads. Returns an error if the loop must exit.
    async fn handle(&mut self, mut inputs: Vec<EngineInput<Durable>>) -> Result<(), Error> {
        loop {
            let (writes, sends) = self.step(inputs)?;
            if sends && (!writes.is_empty() || self.apply.has_direct()) {
                // Yield so that the frames are sent first, because their connections run as tasks
                // on this thread.
                tokio::task::yield_now().await;
            }

            let written = if writes.is_empty() { Ok(None) } else { self.log.write(writes) };
            match written.map_err(|failed| self.storage_failed(&failed))? {
                Some(proof) => inputs = vec![EngineInput::Durable(proof)],
                None => return self.apply.apply().map_err(|failed| self.storage_failed(&failed)),
            }
        }
    }

    /// Calls the engine and carries out its output. Returns the log writes that this thread should
    /// perform itself, and whether any frames were queued for sending.
    fn step(&mut self, inputs: Vec<EngineInput<Durable>>) -> Result<(Vec<LogWrite>, bool), Error> {
        let has_received_snapshot = inputs.iter().any(has_snapshot);
        let now = Instant::now();
        self.engine.set_wall_clock(SystemTime::now());
        let effects = self
            .engine
            .process(now - self.clock, inputs)
            .map_err(|failed| self.storage_failed(&failed))?;

        self.measure_commits(&effects, now);
        self.wake = effects.wake.map(|wake| self.clock + wake);
        self.traced.observe(&self.engine, &effects);
        if has_received_snapshot {
            let is_installed =
                effects.apply.iter().any(|work| matches!(work, ApplyWork::Install(_)));
            self.incoming.settle(is_installed);
        }

        if let Some(stale) = effects.stale_directory {
            // A member with outdated data must not send anything that the engine has just produced.
            self.stale.get_or_init(|| stale);
            return Err(Error::Stopped(stale.to_string().into()));
        }
        self.carry_out(effects)
    }

    /// Converts messages into inputs for the engine. All frames are combined into one input, and
    /// all requests into another.
    fn sort(
        &mut self,
        arrived: Vec<RaftThreadMessage>,
        now: Instant,
        inputs: &mut Vec<EngineInput<Durable>>,
    ) -> Result<(), Error> {
        let mut frames = Vec::new();
        let mut requests = Vec::new();
        let mut bytes = 0;

        for item in arrived {
            match item {
                RaftThreadMessage::Frame(from, frame, size) => {
                    bytes += size;
                    frames.push((from, frame));
                }
                RaftThreadMessage::Request {
                    request,
                    arrived,
                    timeout,
                    answer: reply_to,
                    traced,
                } => {
                    self.durations.queue.record(now.saturating_duration_since(arrived));
                    let ticket = self.ticket(Callers::One(reply_to));
                    if let Some(traced) = traced {
                        self.traced.insert(ticket, traced);
                    }
                    requests.push(LocalRequest {
                        ticket,
                        deadline: arrived.saturating_duration_since(self.clock) + timeout,
                        request,
                    });
                }
                RaftThreadMessage::Reads(reads) => {
                    let reads = reads.take();
                    for (arrived, _) in &reads {
                        self.durations.queue.record(now.saturating_duration_since(*arrived));
                    }
                    let callers = reads.into_iter().map(|(_, response)| response).collect();
                    let deadline = now - self.clock + self.read_timeout;
                    let ticket = self.ticket(Callers::Reads(callers, now));
                    requests.push(LocalRequest { ticket, deadline, request: NodeRequest::Barrier });
                }
                RaftThreadMessage::Input(input) => {
                    if matches!(input, EngineInput::SnapshotSent { .. }) {
                        self.checkpoints.release();
                    }
                    inputs.push(input);
                }
                // The client may be gone.
                RaftThreadMessage::RaftStatus(response) => {
                    drop(response.send((self.engine.status(), self.engine.proposal_counts())))
                }
                RaftThreadMessage::CatchUpProblems(response) => {
                    drop(response.send(self.engine.catch_up_problems()))
                }
                RaftThreadMessage::BlockedRuntimes(response) => {
                    drop(response.send(self.engine.blocked_runtimes(now - self.clock)))
                }
                RaftThreadMessage::DiskOutlook(response) => {
                    let _ = response.send(self.engine.disk_outlook());
                }
                RaftThreadMessage::LeasesByExpiry(response) => {
                    drop(response.send(self.engine.leases_by_expiry()))
                }
                RaftThreadMessage::Failed(error) => return Err(error),
                RaftThreadMessage::StorageFailed(failed) => {
                    return Err(self.storage_failed(&failed));
                }
            }
        }

        self.inbox_bytes.fetch_sub(bytes, Ordering::Relaxed);
        if !frames.is_empty() {
            inputs.push(EngineInput::Frames(frames));
        }
        if !requests.is_empty() {
            inputs.push(EngineInput::Requests(requests));
        }
        Ok(())
    }

    /// Records whether the failure was caused by damaged data, and returns the error with which the
    /// loop exits.
    fn storage_failed(&self, failed: &StorageFailure) -> Error {
        self.has_found_damage.store(failed.is_damage, Ordering::Release);
        stopped(failed)
    }

    fn ticket(&mut self, callers: Callers) -> Ticket {
        let ticket = self.next_ticket;
        self.next_ticket += 1;
        self.callers.insert(ticket, callers);
        ticket
    }

    /// Records the commit latency of the entries that this step has committed.
    fn measure_commits(&mut self, effects: &EngineOutput<LogWrite>, now: Instant) {
        self.commit_timer.appended(self.engine.last_index(), self.engine.leads(), now);
        for work in &effects.apply {
            if let ApplyWork::Entries(entries) = work
                && let Some(last) = entries.last()
            {
                self.commit_timer.committed(last.index, now, &self.durations.commit);
            }
        }
    }

    /// Whether this thread may block on the disk. A leader with followers must not, because that
    /// would delay its heartbeats.
    fn may_wait(&self) -> bool {
        !self.engine.leads() || self.engine.members().len() == 1
    }

    /// Carries out the engine's output. See [`step`](Self::step) for the result.
    fn carry_out(
        &mut self,
        effects: EngineOutput<LogWrite>,
    ) -> Result<(Vec<LogWrite>, bool), Error> {
        // The network.
        if let Some(members) = &effects.members {
            self.transport.members(members);
        }
        let sends = !effects.frames.is_empty();
        if sends {
            self.transport.send(effects.frames);
        }
        if let Some(id) = effects.silent_leader {
            self.transport.check_process(id);
        }

        // The log and the state machine, which work while the frames travel.
        let mut writes = effects.writes;
        let is_direct = self.may_wait() && !effects.stopped && self.log.is_quick(&writes);
        if !writes.is_empty() && !is_direct {
            self.log.send(std::mem::take(&mut writes));
        }
        for work in effects.apply {
            self.apply.push(work, self.engine.last_applied().index);
        }

        // The clients.
        for (ticket, result) in effects.answers {
            if let Some(callers) = self.callers.remove(&ticket) {
                if let Callers::Reads(_, taken) = callers {
                    self.durations.read_index.record(taken.elapsed());
                    self.counts.failed_reads.fetch_add(result.is_err().into(), Ordering::Relaxed);
                }
                callers.send(result);
            }
        }
        if let Some(leadership) = effects.leadership {
            self.leadership.send_replace(leadership);
        }

        // Flushes and snapshots. An unused checkpoint is discarded first, because a new checkpoint
        // may end at the same entry.
        if let Some(index) = effects.unused_checkpoint {
            self.checkpoints.forget_before(index + 1);
        }
        if effects.make_checkpoint {
            self.flusher.checkpoint(self.checkpoints.clone());
        }
        if effects.rewrite {
            self.incoming.forget_broken();
            self.flusher.rewrite(self.engine.last_applied().clone());
        } else if effects.flush {
            self.flusher.flush(self.engine.last_applied().clone());
        }
        for (to, message) in effects.snapshots {
            let index = message.snapshot_meta().map_or(0, |meta| meta.index);
            let dir = self.checkpoints.take(index);
            self.transport.send_snapshot(to, message, dir);
        }
        if let Some(index) = effects.truncated_to {
            self.checkpoints.forget_before(index);
            self.transport.log_truncated(index);
        }

        if effects.stopped {
            Err(Error::NotDone(NotDone::ShuttingDown))
        } else {
            Ok((writes, sends))
        }
    }

    /// Publishes why the loop is exiting, and fails all pending requests.
    async fn end(&mut self, error: Error) {
        let clean = matches!(error, Error::NotDone(NotDone::ShuttingDown));
        if !clean {
            tracing::error!(%error, "the node has stopped");
        }

        // A manager must not go on believing that it leads.
        self.leadership.send_if_modified(|last| {
            let was_leader = last.role == RaftRole::Leader;
            if was_leader {
                *last =
                    Leadership { role: RaftRole::Follower, leader: None, ready: false, ..*last };
            }
            was_leader
        });

        self.ended.send_replace(Some(error));
        for (_, callers) in self.callers.drain() {
            // These requests may already have been executed, or may still be.
            callers.send(Err(Error::Unknown(Unknown::ShuttingDown)));
        }
        if clean {
            self.apply.send(ApplyThreadMessage::FlushAndEnd);
        }

        // If the channel were simply dropped, a message that is being sent at this moment could
        // remain in it, and its caller would wait forever.
        self.inbox.close();
        while self.inbox.recv().await.is_some() {}
    }
}

/// Adds up to `limit` of the ticks that are due at `now`.
fn add_ticks(inputs: &mut Vec<EngineInput<Durable>>, next: &mut Instant, now: Instant, limit: u32) {
    for _ in 0..limit {
        if now >= *next {
            inputs.push(EngineInput::Tick);
            *next += internal_limits::TICK;
        }
    }
}

/// Whether the input holds a received snapshot.
fn has_snapshot(input: &EngineInput<Durable>) -> bool {
    let is_snapshot =
        |frame: &PeerFrame| matches!(frame, PeerFrame::Raft(message) if message.is_snapshot());
    matches!(input, EngineInput::Frames(frames) if frames.iter().any(|(_, frame)| is_snapshot(frame)))
}
