//! The Raft step function, which takes one input and returns all of its effects.
//!
//! It maintains these invariants:
//!
//! - A vote or an acknowledgement is released only once the data that it depends on is durable.
//! - Writes are staged in order, and are numbered without gaps.
//! - Raft adopts a configuration before the entry that contains it is passed to the state machine.
//! - No entry is passed to the state machine twice.
//! - A message from a peer never causes a panic, and nothing more happens after a storage failure.
//!
//! The algorithm itself is implemented by raft-rs; the [crate's documentation](crate#sources) lists
//! the sources. raft-rs returns its work as a `Ready`, a batch of things to store, send and apply,
//! which `drain` carries out.
//!
//! A few functions modify the internal state of raft-rs. Each of them must be listed in
//! `docs/src/internals/decisions/0005-raft-rs-internals.md`.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use bytes::Bytes;
use protobuf::Message as _;
use raft::eraftpb::{Entry as RaftEntry, EntryType, Message, MessageType};
use raft::{Config, ProgressState, RawNode, ReadOnlyOption, SnapshotStatus, StateRole};
use raft_kv_types::codec::Wire;
use raft_kv_types::error::{Error, NotDone, StorageFailure};
use raft_kv_types::ext::StorageFailureExt;
use raft_kv_types::{
    CommittedEntry, CommittedPayload, ConfChange, ConfProposal, ConfState, Entry, EntryKind,
    HardState, Index, Leadership, NodeId, RaftRole, SnapshotMeta, Term,
};

use super::adapter::{
    StorageAdapter, conf_from_raft, entry_from_raft, hard_from_raft, snapshot_from_raft,
};
use super::apply_queue::ApplyQueue;
use super::election_timer::ElectionTimer;
use super::loss_detection::LossDetector;
use super::message::{is_continuous, split};
use super::send_window::SendWindow;
use super::validation::{
    LEADER_EXITED, ValidationContext, is_sound, reports_leader_exit, validate,
};
use super::{
    DurabilityProof, FollowerProgress, LogView, MessageRejection, PeerMessage, RaftInput,
    RaftOptions, RaftOutput, RaftStatus, ReadContext, RejectedConfChange, ReplicationState,
    conf_change, log_forwarding,
};
use crate::{limits, mutation};

/// Maximum size of proposed but uncommitted entries, in bytes. Beyond it, clients are asked to
/// wait.
const MAX_UNCOMMITTED_BYTES: u64 = 64 * 1024 * 1024;
/// Maximum number of linearizable reads that wait for Raft's confirmation; further ones are
/// rejected.
const MAX_PENDING_READS: usize = 4096;

/// The writes that must be on disk before a message may be sent.
#[derive(Clone, Copy)]
enum Barrier {
    /// The current term and vote.
    Vote,
    /// Everything that has been staged.
    AllWrites,
}

/// How to treat the files of entries that are dropped from the log.
#[derive(Clone, Copy, PartialEq, Eq)]
enum DroppedFiles {
    Recycle,
    Erase,
}

/// What a write to the log contains.
struct WriteContent {
    /// The write holds entries or a snapshot.
    has_entries: bool,
    /// The write holds a new term or vote.
    has_vote: bool,
}

/// A write that is not on disk yet.
struct PendingWrite {
    number: u64,
    /// The number of the last `Ready` that is on disk once this write is.
    ready: u64,
    /// The value of the tick counter when the write was staged.
    staged_at: usize,
    content: WriteContent,
    /// Messages that may be sent once the write is on disk.
    messages: Vec<(NodeId, PeerMessage)>,
}

/// The consensus state of one member.
pub struct RaftCore<L: LogView> {
    raw: RawNode<StorageAdapter<L>>,
    election_timer: ElectionTimer,
    /// The number of ticks so far.
    ticks: usize,
    /// The hard state that was last staged.
    hard: HardState,
    /// The number of the last write that was staged.
    writes: u64,
    /// The writes that are not on disk yet, the oldest first.
    outstanding: VecDeque<PendingWrite>,
    /// Reads of the current leadership that Raft has not confirmed yet.
    reads: BTreeSet<ReadContext>,
    /// The last committed entry or snapshot that was passed on to be applied.
    handed_out: Index,
    apply_queue: ApplyQueue,
    send_window: SendWindow,
    loss_detector: LossDetector,
    /// The last entry that the state machine has reported as applied.
    applied_index: Index,
    conf: ConfState,
    last_leadership: Leadership,
    /// Whether an election has been requested. It starts as soon as that is possible.
    campaign: bool,
    /// If this member has been told that the leader's process has exited: how many ticks had passed
    /// without a heartbeat at that time.
    leader_exited: Option<usize>,
    /// As leader: the commit index that the followers were last sent.
    announced_commit: Index,
    /// As leader: the commit index at each tick of the last election timeout, the oldest first.
    recent_commits: VecDeque<Index>,
    /// As leader: the number of ticks since each other member last responded.
    silent_ticks: BTreeMap<NodeId, usize>,
}

impl<L: LogView> RaftCore<L> {
    /// Creates the core from the log and the state that survived a restart.
    ///
    /// # Errors
    /// The log and the state do not match. The last applied entry must be in the log, or be its
    /// boundary. A crash during the installation of a snapshot has already been repaired when the
    /// log was opened.
    ///
    /// # Panics
    /// If the ID is 0, or if the configuration is invalid.
    pub fn new(options: RaftOptions, log: L) -> Result<Self, StorageFailure> {
        let RaftOptions { id, seed, election_ticks, applied, conf } = options;
        let election_timer = ElectionTimer::new(seed, id, election_ticks);
        assert!(id.0 != 0, "a member's ID is never 0");
        assert!(conf == ConfState::default() || is_sound(&conf), "invalid configuration: {conf:?}");
        let hard = check_start(&log, applied)?;

        let config = Config {
            id: id.0,
            election_tick: election_ticks,
            heartbeat_tick: limits::HEARTBEAT_TICKS,
            min_election_tick: election_timer.range.start,
            max_election_tick: election_timer.range.end,
            applied,
            max_size_per_msg: limits::MAX_APPEND_BYTES,
            max_inflight_msgs: limits::MAX_INFLIGHT_APPENDS,
            // A leader steps down if it cannot reach a quorum (thesis, §6.2).
            check_quorum: true,
            // A member that returns from a partition does not disrupt the leader (thesis, §9.6).
            pre_vote: true,
            read_only_option: ReadOnlyOption::Safe,
            skip_bcast_commit: false,
            batch_append: true,
            priority: 0,
            max_uncommitted_size: MAX_UNCOMMITTED_BYTES,
            max_committed_size_per_ready: limits::MAX_COMMITTED_BYTES,
        };

        let send_window = SendWindow::new(log.last_index());
        let adapter = StorageAdapter::new(log, hard, conf.clone());
        let raw = RawNode::new(&config, adapter, &log_forwarding::logger())
            .expect("settings and start were checked");

        let last_leadership =
            Leadership { term: hard.term, role: RaftRole::Follower, leader: None, ready: false };
        let mut core = Self {
            raw,
            election_timer,
            ticks: 0,
            hard,
            writes: 0,
            outstanding: VecDeque::new(),
            reads: BTreeSet::new(),
            handed_out: applied,
            apply_queue: ApplyQueue::default(),
            send_window,
            loss_detector: LossDetector::default(),
            applied_index: applied,
            conf,
            last_leadership,
            campaign: false,
            leader_exited: None,
            announced_commit: 0,
            recent_commits: VecDeque::new(),
            silent_ticks: BTreeMap::new(),
        };

        core.election_timer.update(&mut core.raw, false);
        core.last_leadership = core.leadership();
        core.check_failure()?;
        Ok(core)
    }

    /// Takes one input and returns everything that it causes.
    ///
    /// # Errors
    /// If the log can't be read. Every later call then fails too.
    pub fn step(
        &mut self,
        input: RaftInput<L::Proof>,
    ) -> Result<RaftOutput<L::Write>, StorageFailure> {
        self.check_failure()?;
        let mut out = RaftOutput::default();
        let leading_before = self.leading_term();

        let began_election = self.handle(input, &mut out)?;
        self.drain(&mut out)?;
        while self.report_applied() {
            self.drain(&mut out)?;
        }
        if self.campaign && self.try_campaign() {
            self.drain(&mut out)?;
        }

        if let Some(silence) = self.leader_exited.take_if(|_| began_election) {
            // An election that was started early does not delay the next regular one.
            self.raw.raft.election_elapsed = silence;
        }
        if self.raw.raft.leader_id != raft::INVALID_ID {
            self.leader_exited = None;
        }
        self.election_timer.update(&mut self.raw, began_election);

        if leading_before != self.leading_term() {
            self.announced_commit = 0;
            self.recent_commits.clear();
            // A new leader has just received the votes of a quorum.
            self.silent_ticks = self.conf.voters.iter().copied().map(|id| (id, 0)).collect();
            // Raft has forgotten these reads, and a late response must not confirm them.
            out.rejected_reads.extend(std::mem::take(&mut self.reads));
        }
        out.want_snapshot = self.raw.store().take_wanted();
        self.resize_windows();

        let leadership = self.leadership();
        if leadership != self.last_leadership {
            self.last_leadership = leadership;
            out.leadership = Some(leadership);
        }

        self.check_failure()?;
        Ok(out)
    }

    /// As leader: sizes each follower's window of in-flight messages according to its replication
    /// lag.
    fn resize_windows(&mut self) {
        if self.raw.raft.state == StateRole::Leader {
            for (_, progress) in self.raw.raft.mut_prs().iter_mut() {
                progress.ins.set_cap(self.send_window.messages(progress.matched));
            }
        }
    }

    /// Stops broadcasting a message for each commit. From now on, followers learn the commit index
    /// from the next append or heartbeat, or through [`RaftInput::AnnounceCommit`].
    pub fn defer_commit_messages(&mut self) {
        self.raw.skip_bcast_commit(true);
    }

    /// As leader: returns the commit index that was last sent to the followers, if it has advanced
    /// since.
    pub fn unannounced_commit(&self) -> Option<Index> {
        let raft = &self.raw.raft;
        let unannounced =
            raft.state == StateRole::Leader && raft.raft_log.committed > self.announced_commit;
        unannounced.then_some(self.announced_commit)
    }

    /// Whether a proposal cannot be committed at the moment, because this member is either a leader
    /// that does not hear from a quorum, or a follower that does not hear from its leader. Raft
    /// itself takes longer to notice this.
    pub fn is_cut_off(&self) -> bool {
        if self.raw.raft.state != StateRole::Leader {
            return self.silent_leader().is_some();
        }
        !self.conf.is_quorum(|id| id.0 == self.raw.raft.id || self.responds(id))
    }

    fn election_ticks(&self) -> usize {
        self.election_timer.range.start
    }

    /// Returns how many ticks the oldest pending write has been waiting for the disk, or 0 if there
    /// is none.
    pub fn sync_delay(&self) -> usize {
        self.outstanding.front().map_or(0, |write| self.ticks - write.staged_at)
    }

    /// As leader: whether another member has responded within half an election timeout.
    fn responds(&self, id: NodeId) -> bool {
        self.silent_ticks.get(&id).is_some_and(|silent| *silent < self.election_ticks() / 2)
    }

    /// As leader: whether the other responsive members form a quorum without this member.
    pub fn others_are_quorum(&self) -> bool {
        self.conf.is_quorum(|id| id.0 != self.raw.raft.id && self.responds(id))
    }

    /// Whether more than [`MAX_APPLY_LAG_BYTES`](limits::MAX_APPLY_LAG_BYTES) wait for the state
    /// machine.
    pub fn is_apply_queue_full(&self) -> bool {
        self.apply_queue.is_full()
    }

    /// Limits the number of committed entries that may be in the state machine's queue. If the
    /// window grows, the entries that now fit are returned for the next [`RaftInput::Applied`].
    pub fn set_apply_window(&mut self, entries: u64) {
        self.apply_queue.window = Some(entries);
    }

    /// Forgets the last [`RaftInput::SnapshotMade`]. Raft asks for a new snapshot when it needs one.
    pub fn withdraw_snapshot(&mut self) {
        self.raw.mut_store().withdraw();
    }

    /// The last entry or snapshot that the state machine may apply.
    pub fn handed_out(&self) -> Index {
        self.handed_out
    }

    /// Returns how many ticks can pass before this member has to act: a leader by sending
    /// heartbeats, and a follower by checking why none has arrived. The result is at least 1.
    pub fn quiet_ticks(&self) -> u32 {
        let raft = &self.raw.raft;
        let left = match raft.state {
            StateRole::Leader => limits::HEARTBEAT_TICKS.saturating_sub(raft.heartbeat_elapsed()),
            StateRole::Follower if raft.leader_id != raft::INVALID_ID && !self.campaign => {
                limits::LEADER_PROBE_TICKS.saturating_sub(raft.election_elapsed)
            }
            _ => 1,
        };
        left.max(1) as u32
    }

    /// The log's last index, including entries that are not on disk yet.
    pub fn last_index(&self) -> Index {
        self.raw.raft.raft_log.last_index()
    }

    /// As leader: the last entry that a member has acknowledged in this term.
    pub fn matched(&self, id: NodeId) -> Index {
        self.raw.raft.prs().get(id.0).map_or(0, |progress| progress.matched)
    }

    /// The log.
    pub fn log(&self) -> &L {
        &self.raw.store().log
    }

    /// The core's current state.
    pub fn status(&self) -> RaftStatus {
        let raft = &self.raw.raft;
        let mut progress = BTreeMap::new();
        if raft.state == StateRole::Leader {
            for (id, peer) in raft.prs().iter().filter(|(id, _)| **id != raft.id) {
                let sending = match peer.state {
                    ProgressState::Probe => ReplicationState::Probe,
                    ProgressState::Replicate => ReplicationState::Replicate,
                    ProgressState::Snapshot => ReplicationState::Snapshot,
                };
                let known = FollowerProgress {
                    matched: peer.matched,
                    recent_active: peer.recent_active,
                    sending,
                };
                progress.insert(NodeId(*id), known);
            }
        }

        let now = self.leadership();
        RaftStatus {
            id: NodeId(raft.id),
            role: now.role,
            term: now.term,
            leader: now.leader,
            commit: raft.raft_log.committed,
            earlier_commit: *self.recent_commits.front().unwrap_or(&raft.raft_log.committed),
            handed_out: self.handed_out,
            applied: raft.raft_log.applied,
            first_index: self.log().first_index(),
            last_index: raft.raft_log.last_index(),
            persisted: raft.raft_log.persisted,
            transfer_to: raft.lead_transferee.map(NodeId),
            conf: self.conf.clone(),
            progress,
        }
    }

    fn check_failure(&self) -> Result<(), StorageFailure> {
        self.raw.store().failure().map_or(Ok(()), Err)
    }

    fn leading_term(&self) -> (Term, bool) {
        (self.raw.raft.term, self.raw.raft.state == StateRole::Leader)
    }

    /// The current leadership, as in [`RaftOutput::leadership`].
    pub fn leadership(&self) -> Leadership {
        let raft = &self.raw.raft;
        let role = match raft.state {
            StateRole::Leader => RaftRole::Leader,
            StateRole::Candidate => RaftRole::Candidate,
            StateRole::PreCandidate => RaftRole::PreCandidate,
            StateRole::Follower if raft.promotable() => RaftRole::Follower,
            StateRole::Follower => RaftRole::Learner,
        };
        let leader = Some(NodeId(raft.leader_id)).filter(|id| id.0 != 0);
        let ready = raft.state == StateRole::Leader
            && raft.raft_log.term(self.handed_out).is_ok_and(|term| term == raft.term);
        Leadership { term: raft.term, role, leader, ready }
    }

    /// Passes one input to raft. Returns whether a timeout started an election.
    fn handle(
        &mut self,
        input: RaftInput<L::Proof>,
        out: &mut RaftOutput<L::Write>,
    ) -> Result<bool, StorageFailure> {
        match input {
            RaftInput::Tick => {
                let begun = self.tick();
                out.silent_leader = self.silent_leader();
                return Ok(begun);
            }
            RaftInput::Messages(messages) => self.messages(messages, out)?,
            RaftInput::Propose { entries } => self.propose(entries, out),
            RaftInput::ProposeConf { proposal } => self.propose_conf(proposal, out),
            RaftInput::Read { context } => self.read(context, out),
            RaftInput::Durable(proof) => self.durable(proof.number(), out),
            RaftInput::Applied(index) => self.applied(index, out)?,
            RaftInput::AnnounceCommit => self.announce_commit(),
            RaftInput::Transfer { to } => self.transfer(to),
            RaftInput::Campaign => self.campaign = true,
            RaftInput::Unreachable(id) => self.raw.report_unreachable(id.0),
            RaftInput::ProcessExited(id) => self.on_leader_exit(id),
            RaftInput::SnapshotSent { to, ok } => {
                let status = if ok { SnapshotStatus::Finish } else { SnapshotStatus::Failure };
                self.raw.report_snapshot(to.0, status);
            }
            RaftInput::SnapshotMade(meta) => {
                assert!(
                    meta.index <= self.handed_out,
                    "a snapshot can't contain entries that were never handed out"
                );
                self.raw.mut_store().offer(meta);
            }
            RaftInput::Truncate(meta) => self.truncate(&meta, DroppedFiles::Recycle, out),
            RaftInput::Erase(meta) => self.truncate(&meta, DroppedFiles::Erase, out),
        }
        Ok(false)
    }

    /// Records the state machine's progress, and passes on the entries that were waiting for room.
    fn applied(
        &mut self,
        index: Index,
        out: &mut RaftOutput<L::Write>,
    ) -> Result<(), StorageFailure> {
        assert!(index <= self.handed_out, "applied {index}, handed out {}", self.handed_out);
        self.applied_index = self.applied_index.max(index);

        let store = self.raw.store();
        self.apply_queue
            .applied(index, &store.log, &mut out.committed)
            .map_err(|failed| store.keep(failed))
    }

    fn announce_commit(&mut self) {
        if self.raw.raft.state == StateRole::Leader {
            self.raw.raft.bcast_append();
            self.note_commit_announced();
        }
    }

    /// Every append carries the commit index, even if it has no entries. A follower that is not
    /// sent an append now learns the index from the next one.
    fn note_commit_announced(&mut self) {
        self.announced_commit = self.raw.raft.raft_log.committed;
    }

    /// Advances the clock by one tick. Returns whether that started an election.
    fn tick(&mut self) -> bool {
        let leads = self.raw.raft.state == StateRole::Leader;
        self.ticks += 1;
        self.loss_detector.tick();
        for ticks in self.silent_ticks.values_mut() {
            *ticks += 1;
        }
        self.forget_silent_leader();
        if leads {
            self.remember_commit();
        }

        // A member with a long apply backlog would be a slow leader, so it lets the others campaign
        // first.
        let yields = self.apply_queue.is_full()
            && self.raw.raft.election_elapsed < 2 * self.election_ticks();
        if !leads && (yields || !self.may_campaign()) {
            // The election clock must still advance, or this member would keep denying votes to the
            // others.
            self.raw.raft.election_elapsed += 1;
            return false;
        }

        let acted = self.raw.tick();
        acted && !leads
    }

    fn remember_commit(&mut self) {
        self.recent_commits.push_back(self.raw.raft.raft_log.committed);
        if self.recent_commits.len() > self.election_ticks() {
            self.recent_commits.pop_front();
        }
    }

    /// A learner never campaigns, so raft-rs would let it keep its leader forever. However, a
    /// leader that has been silent for long may have been removed, so the learner forgets it. The
    /// next heartbeat names the leader again.
    fn forget_silent_leader(&mut self) {
        let raft = &mut self.raw.raft;
        let is_learner = raft.state == StateRole::Follower && !raft.promotable();
        if is_learner && raft.election_elapsed >= self.election_timer.range.end {
            raft.leader_id = raft::INVALID_ID;
        }
    }

    /// The leader, if it has missed a heartbeat.
    fn silent_leader(&self) -> Option<NodeId> {
        let raft = &self.raw.raft;
        let silent = raft.state == StateRole::Follower
            && raft.election_elapsed >= limits::LEADER_PROBE_TICKS;
        Some(NodeId(raft.leader_id)).filter(|id| silent && id.0 != 0)
    }

    /// Stops following a leader whose process has exited, and schedules an early election. The
    /// pre-vote request states this reason. Members that have also stopped hearing from the leader
    /// grant it, while members that still hear from the leader reject it. A false report therefore
    /// cannot depose a leader.
    ///
    /// This departs from Raft, in which only a timeout or a transfer starts an election. Safety
    /// does not depend on when elections start (thesis, §3.9).
    fn on_leader_exit(&mut self, id: NodeId) {
        if self.silent_leader() != Some(id) {
            return;
        }

        // The voters campaign in the order of their IDs, to avoid a split vote.
        let me = self.raw.raft.id;
        let goes_first = |other: &&NodeId| **other != id && other.0 < me;
        let earlier_candidates = self.conf.voters.iter().filter(goes_first).count();

        self.leader_exited = Some(self.raw.raft.election_elapsed);
        self.election_timer.shorten(&mut self.raw, earlier_candidates);
        self.raw.raft.leader_id = raft::INVALID_ID;
    }

    /// Whether it is safe to start an election. raft-rs panics if it campaigns while the state
    /// machine is behind the start of the log. It also panics if it wins an election before its
    /// whole log is on disk, which can happen to a single voter.
    fn may_campaign(&self) -> bool {
        !self.installing() && !self.unpersisted()
    }

    fn installing(&self) -> bool {
        self.raw.raft.raft_log.applied + 1 < self.raw.raft.raft_log.first_index()
    }

    fn unpersisted(&self) -> bool {
        let log = &self.raw.raft.raft_log;
        log.persisted != log.last_index()
            || self.outstanding.iter().any(|write| write.content.has_entries)
    }

    /// Starts the election that was requested, if that is possible now. Returns whether it did.
    fn try_campaign(&mut self) -> bool {
        let follows = self.raw.raft.state == StateRole::Follower;
        if !follows || self.raw.raft.leader_id != 0 {
            self.campaign = false;
            return false;
        }
        if !self.raw.raft.promotable() || !self.may_campaign() {
            return false;
        }

        // Raft itself declines, without an error, while membership changes wait to be applied.
        let has_campaigned =
            self.raw.campaign().is_ok() && self.raw.raft.state != StateRole::Follower;
        self.campaign = !has_campaigned;
        has_campaigned
    }

    /// Passes the valid messages of other members to Raft.
    fn messages(
        &mut self,
        messages: Vec<(NodeId, PeerMessage)>,
        out: &mut RaftOutput<L::Write>,
    ) -> Result<(), StorageFailure> {
        for (sender, PeerMessage(message)) in messages {
            if let Err(rejected) = self.validate(sender, &message) {
                tracing::debug!(%sender, %rejected, "rejected a message from a peer");
                out.invalid_messages.push((sender, rejected));
                continue;
            }

            if reports_leader_exit(&message)
                && let Some(leader) = self.silent_leader().filter(|leader| *leader != sender)
            {
                self.on_leader_exit(leader);
            }

            let kind = message.get_msg_type();
            match kind {
                MessageType::MsgHeartbeatResponse => {
                    self.silent_ticks.insert(sender, 0);
                    self.loss_detector.step_heartbeat_response(&mut self.raw, message);
                }
                MessageType::MsgAppendResponse => {
                    self.silent_ticks.insert(sender, 0);
                    LossDetector::step_append_response(&mut self.raw, message);
                }
                // Raft may still decline a message, such as a response to no request. It is simply
                // dropped.
                _ => drop(self.raw.step(message)),
            }
            // The snapshot is staged now, so that the next message finds a log that begins after
            // it.
            if kind == MessageType::MsgSnapshot {
                self.drain(out)?;
            }
        }
        Ok(())
    }

    fn validate(&self, sender: NodeId, message: &Message) -> Result<(), MessageRejection> {
        let raft = &self.raw.raft;
        let view = ValidationContext {
            id: NodeId(raft.id),
            term: raft.term,
            role: raft.state,
            leader: raft.leader_id,
            committed: raft.raft_log.committed,
            last_index: raft.raft_log.last_index(),
            is_member: &|id| raft.prs().get(id).is_some(),
            term_at: &|index| raft.raft_log.term(index).ok().filter(|term| *term != 0),
            unconfigured: self.conf.voters.is_empty(),
            unpersisted: self.unpersisted(),
            installing: self.installing(),
        };
        validate(sender, message, &view)
    }

    /// Appends entries to the leader's log: all of them, or none.
    fn propose(&mut self, entries: Vec<Bytes>, out: &mut RaftOutput<L::Write>) {
        if entries.is_empty() {
            return;
        }

        // One message for all entries, so that each follower gets them in one append.
        let to_raft = |data: &Bytes| RaftEntry { data: data.clone(), ..Default::default() };
        let mut message = Message::default();
        message.set_msg_type(MessageType::MsgPropose);
        message.set_from(self.raw.raft.id);
        message.set_entries(entries.iter().map(to_raft).collect());

        // raft-rs would forward a follower's proposal. The engine does that itself, so that it
        // learns the outcome.
        let leads = self.raw.raft.state == StateRole::Leader;
        let fits = entries.iter().all(|entry| entry.len() <= limits::MAX_ENTRY_BYTES);
        if !leads || !fits || self.raw.step(message).is_err() {
            out.rejected = entries;
        } else {
            self.note_commit_announced();
        }
    }

    fn propose_conf(&mut self, proposal: ConfProposal, out: &mut RaftOutput<L::Write>) {
        if let Err(reason) = self.try_propose_conf(&proposal) {
            out.rejected_conf_change = Some(RejectedConfChange { proposal, reason });
        }
    }

    fn try_propose_conf(&mut self, proposal: &ConfProposal) -> Result<(), Error> {
        let raft = &self.raw.raft;
        if raft.state != StateRole::Leader {
            return Err(Error::NotDone(NotDone::NotLeader));
        }
        // Members are changed one at a time, so that the old and new quorums overlap (thesis,
        // §4.1).
        if raft.has_pending_conf() {
            return Err(Error::NotDone(NotDone::ChangeInProgress));
        }
        conf_change::check(&proposal.change, &self.conf)?;

        let raw = conf_change::to_raft(&proposal.change);
        debug_assert!(raw.compute_size() < 1024);
        self.raw
            .propose_conf_change(proposal.to_bytes().to_vec(), raw)
            .map_err(|_| Error::NotDone(NotDone::Busy))
    }

    /// Confirms with a quorum that this member is still the leader, using a round of heartbeats
    /// that carry `context`. This is the read index protocol (thesis, §6.4). Unlike a leader lease
    /// (§6.4.1), it does not depend on clocks.
    fn read(&mut self, context: ReadContext, out: &mut RaftOutput<L::Write>) {
        // A new leader knows the commit index only once an entry of its own term is committed.
        let raft = &self.raw.raft;
        let knows_commit = raft.state == StateRole::Leader && raft.commit_to_current_term();
        if !knows_commit || self.reads.len() >= MAX_PENDING_READS {
            out.rejected_reads.push(context);
            return;
        }

        self.reads.insert(context);
        self.raw.read_index(context.encoded());

        // Only voters confirm a read, and there may be many more learners than voters.
        let is_heartbeat_for_learner = |message: &Message| {
            message.get_msg_type() == MessageType::MsgHeartbeat
                && self.conf.learners.contains(&NodeId(message.to))
        };
        self.raw.raft.msgs.retain(|message| !is_heartbeat_for_learner(message));
    }

    /// Transfers leadership to a member, or to the active one with the longest log (thesis, §3.10).
    fn transfer(&mut self, to: Option<NodeId>) {
        let raft = &self.raw.raft;
        if raft.state != StateRole::Leader {
            return;
        }

        let can_lead = |id: &NodeId| self.conf.voters.contains(id);
        let to = to.or_else(|| {
            let others = raft.prs().iter().filter(|(id, peer)| {
                **id != raft.id && peer.recent_active && can_lead(&NodeId(**id))
            });
            others.max_by_key(|(id, peer)| (peer.matched, **id)).map(|(id, _)| NodeId(*id))
        });
        if let Some(to) = to.filter(can_lead) {
            self.raw.transfer_leader(to.0);
        }
    }

    /// Drops the entries up to `meta`, which the flushed state already contains (thesis, §5.2).
    fn truncate(
        &mut self,
        meta: &SnapshotMeta,
        files: DroppedFiles,
        out: &mut RaftOutput<L::Write>,
    ) {
        let applied = self.raw.raft.raft_log.applied;
        let log = &mut self.raw.mut_store().log;

        // An erasure is useful even at the boundary, because earlier truncations may have left files.
        let first = log.first_index() - u64::from(files == DroppedFiles::Erase);
        if meta.index < first || meta.index > applied {
            return;
        }

        self.writes += 1;
        out.writes.push(match files {
            DroppedFiles::Erase => log.stage_erase(self.writes, meta),
            DroppedFiles::Recycle => log.stage_truncate(self.writes, meta),
        });
        self.track_write(WriteContent { has_entries: false, has_vote: false });
    }

    /// Notes that writes up to `number` are on disk, and releases the messages that waited for
    /// them.
    fn durable(&mut self, number: u64, out: &mut RaftOutput<L::Write>) {
        assert!(number <= self.writes, "write {number} was never staged");

        let mut ready = 0;
        while self.outstanding.front().is_some_and(|write| write.number <= number) {
            let write = self.outstanding.pop_front().expect("it was just looked at");
            ready = ready.max(write.ready);
            out.messages.extend(write.messages);
        }

        if ready != 0 {
            self.raw.on_persist_ready(ready);
        }
    }

    /// Tells Raft how far the state machine has applied the log. Returns whether this has advanced.
    fn report_applied(&mut self) -> bool {
        let log = &self.raw.raft.raft_log;
        // A snapshot may be installed before the log's record of it is on disk.
        let index = self.applied_index.min(log.committed).min(log.persisted);
        let is_new = index > log.applied;
        if is_new {
            self.raw.advance_apply_to(index);
        }
        is_new
    }

    /// Carries out everything that Raft has ready.
    fn drain(&mut self, out: &mut RaftOutput<L::Write>) -> Result<(), StorageFailure> {
        while self.raw.has_ready() {
            let mut ready = self.raw.ready();
            let number = ready.number();

            // A leader's messages can be sent immediately. A follower's votes and acknowledgements
            // are promises about its disk, so they have to wait for the sync.
            let mut immediate = ready.take_messages();
            let mut promises = ready.take_persisted_messages();
            // A heartbeat response promises nothing about the log, so it need not wait, and a slow
            // disk causes no election. However, a member whose disk hangs falls silent, so that the
            // leader treats it as down.
            if self.sync_delay() < self.election_ticks() {
                let is_heartbeat_response = |message: &mut Message| {
                    message.get_msg_type() == MessageType::MsgHeartbeatResponse
                };
                immediate.extend(promises.extract_if(.., is_heartbeat_response));
            }

            for state in ready.take_read_states() {
                let context = ReadContext::decoded(&state.request_ctx);
                let asked = context.filter(|context| self.reads.remove(context));
                out.reads.extend(asked.map(|context| (context, state.index)));
            }

            let entries: Vec<Entry> = ready.entries().iter().map(entry_from_raft).collect();
            let snapshot =
                (!ready.snapshot().is_empty()).then(|| snapshot_from_raft(ready.snapshot()));
            let committed = ready.take_committed_entries();
            if let Some(meta) = snapshot {
                self.stage_snapshot(meta, out);
            }
            if !entries.is_empty() || self.vote_changed() || self.activates_conf_change(&committed)
            {
                self.stage(&entries, out);
            }

            // Raft continues without waiting for the disk. `durable` later tells it that the write
            // is synced.
            self.raw.advance_append_async(ready);
            self.track_ready(number);
            self.send_after(Barrier::Vote, immediate, out);
            self.send_after(Barrier::AllWrites, promises, out);

            for raw in &committed {
                self.hand_out(&entry_from_raft(raw), out)?;
            }
            self.check_failure()?;
        }
        Ok(())
    }

    fn current_hard_state(&self) -> HardState {
        let mut hard = hard_from_raft(&self.raw.raft.hard_state());
        if mutation!(ForgetVote) {
            hard.vote = NodeId(0);
        }
        hard
    }

    /// Whether the term or the vote has changed, and must be written.
    ///
    /// A new commit index alone can wait for the next write, because the leader soon repeats it
    /// after a crash. The exception is a commit index that [activates a membership
    /// change](Self::activates_conf_change). If it were lost together with the leader's disk, the
    /// remaining members would not know that they form a quorum.
    fn vote_changed(&self) -> bool {
        let now = self.current_hard_state();
        (now.term, now.vote) != (self.hard.term, self.hard.vote)
    }

    /// Whether these entries activate a membership change that the log does not record as committed
    /// yet.
    fn activates_conf_change(&self, committed: &[RaftEntry]) -> bool {
        let change = |entry: &RaftEntry| entry.get_entry_type() != EntryType::EntryNormal;
        committed.iter().any(change) && self.current_hard_state() != self.hard
    }

    fn stage_snapshot(&mut self, meta: SnapshotMeta, out: &mut RaftOutput<L::Write>) {
        let hard = self.current_hard_state();
        let has_vote = self.vote_changed();
        self.hard = hard;
        self.writes += 1;
        let number = self.writes;
        out.writes.push(self.raw.mut_store().log.stage_snapshot(number, hard, &meta));
        self.track_write(WriteContent { has_entries: true, has_vote });

        self.handed_out = meta.index;
        self.apply_queue.skip_held();
        self.conf = meta.conf.clone();
        // A newer snapshot replaces one that the caller has not begun to install.
        out.committed.retain(|entry| entry.index > meta.index);
        out.install = Some(meta);
    }

    /// Hands entries to the log, together with the term, the vote and the commit index if they have
    /// changed.
    fn stage(&mut self, entries: &[Entry], out: &mut RaftOutput<L::Write>) {
        let hard = self.current_hard_state();
        let has_vote = self.vote_changed();
        let changed_hard = (hard != self.hard).then_some(hard);
        self.hard = hard;
        self.writes += 1;
        let number = self.writes;
        out.writes.push(self.raw.mut_store().log.stage(number, changed_hard, entries));
        self.track_write(WriteContent { has_entries: !entries.is_empty(), has_vote });
        self.send_window.appended(entries);
    }

    fn track_write(&mut self, content: WriteContent) {
        let number = self.writes;
        self.outstanding.push_back(PendingWrite {
            number,
            ready: 0,
            staged_at: self.ticks,
            content,
            messages: Vec::new(),
        });
    }

    /// Notes that the `Ready` with this number is durable as soon as the last staged write is.
    fn track_ready(&mut self, ready: u64) {
        match self.outstanding.back_mut() {
            Some(write) => write.ready = ready,
            None => self.raw.on_persist_ready(ready),
        }
    }

    /// Sends `messages`, or holds them back until the writes that `barrier` names are on disk.
    ///
    /// A leader may send entries before they are on its own disk (thesis, §10.2.1), but not before
    /// its term is. Otherwise, it could lead the same term again after a crash, with different
    /// entries.
    fn send_after(
        &mut self,
        barrier: Barrier,
        messages: Vec<Message>,
        out: &mut RaftOutput<L::Write>,
    ) {
        if messages.is_empty() {
            return;
        }

        let leader_exited = self.leader_exited.is_some();
        let with_reason = move |mut message: Message| {
            if leader_exited && message.get_msg_type() == MessageType::MsgRequestPreVote {
                message.set_context(LEADER_EXITED.into());
            }
            message
        };
        let messages = messages
            .into_iter()
            .filter(is_continuous)
            .flat_map(split)
            .map(with_reason)
            .map(|message| (NodeId(message.get_to()), PeerMessage(message)));

        let awaited_write = match barrier {
            Barrier::AllWrites => self.outstanding.back_mut(),
            Barrier::Vote => self.outstanding.iter_mut().rev().find(|write| write.content.has_vote),
        };
        match awaited_write {
            Some(write) if !mutation!(SendBeforeDurable) => write.messages.extend(messages),
            _ => out.messages.extend(messages),
        }
    }

    /// Passes a committed entry on to be applied.
    fn hand_out(
        &mut self,
        entry: &Entry,
        out: &mut RaftOutput<L::Write>,
    ) -> Result<(), StorageFailure> {
        assert_eq!(entry.index, self.handed_out + 1, "committed entries come without gaps");
        let payload = match entry.kind {
            EntryKind::Normal => CommittedPayload::Proposals(entry.data.clone()),
            EntryKind::Config => {
                let ConfProposal { change, request } =
                    conf_change::from_entry(entry).map_err(|error| {
                        let why = format!("entry {}: {error}", entry.index);
                        self.raw.store().keep(StorageFailure::damaged("raft log", why))
                    })?;
                self.apply_change(&change);
                CommittedPayload::Config { change, request, after: self.conf.clone() }
            }
        };

        self.handed_out = entry.index;
        self.raw.mut_store().note_committed(entry);
        self.apply_queue.push(
            CommittedEntry { index: entry.index, term: entry.term, payload },
            &mut out.committed,
        );
        Ok(())
    }

    /// Activates a committed membership change. An invalid change has no effect. Every member
    /// reaches the same result, because all have the same configuration at this entry.
    ///
    /// In the thesis (§4.1), a change takes effect when it is appended. Like etcd, raft-rs waits
    /// until it is committed. This is safe because a leader accepts no change while an earlier one
    /// is unapplied, and because no member campaigns before it has applied every committed change.
    fn apply_change(&mut self, change: &ConfChange) {
        assert!(
            !self.conf.voters.is_empty(),
            "a member without a configuration accepts no entries"
        );
        match self.raw.apply_conf_change(&conf_change::to_raft(change)) {
            Ok(raw) => self.conf = conf_from_raft(&raw),
            Err(error) => {
                tracing::error!(?change, %error, "a committed membership change had no effect")
            }
        }

        // A leader that has removed itself must step down. raft-rs would keep leading, and panic at
        // the next commit.
        if !self.raw.raft.promotable() && self.raw.raft.state != StateRole::Follower {
            let term = self.raw.raft.term;
            self.raw.raft.become_follower(term, raft::INVALID_ID);
        }
    }
}

/// Returns the hard state to start from, if log and state match.
fn check_start<L: LogView>(log: &L, applied: Index) -> Result<HardState, StorageFailure> {
    let (mut hard, boundary) = log.start();
    let last = log.last_index();
    let damaged = |why: String| Err(StorageFailure::damaged("raft log", why));
    if applied < boundary.index {
        return damaged(format!(
            "the state ends with entry {applied}, but the log starts after entry {}",
            boundary.index
        ));
    }
    if applied > last || hard.commit > last {
        let known_commit = applied.max(hard.commit);
        return damaged(format!(
            "it ends with entry {last}, but entry {known_commit} was committed"
        ));
    }

    // The commit index on disk may lag behind, and a crash can leave the stored term below the last
    // entry's term.
    hard.commit = hard.commit.max(applied).max(boundary.index);
    let last_term = log.term(last)?.unwrap_or(0);
    if hard.term < last_term {
        hard.term = last_term;
        hard.vote = NodeId(0);
    }
    Ok(hard)
}
