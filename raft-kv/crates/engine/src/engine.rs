//! The decision logic of one member, which connects clients, peers, the log and the state machine.
//!
//! The code is pure: inputs and the time are arguments, and effects are return values.
//! [`Engine::process`] calls the stages in the order of the data flow. It maintains these
//! invariants:
//!
//! - A request is never answered before its entry has been applied.
//! - A read is never served without a confirmed index.
//! - A lease expiry that a deposed leader has proposed has no effect.

use std::collections::{BTreeMap, VecDeque};
use std::time::{Duration, SystemTime};

use raft_kv_consensus::raft::{LogView, PeerMessage, RaftCore, RaftInput, RaftOptions, RaftStatus};
use raft_kv_store::Proposal;
use raft_kv_store::read::StrandedMembers;
use raft_kv_types::error::{Error, StorageFailure};
use raft_kv_types::time::to_millis;
use raft_kv_types::{
    CatchUpProblem, Incarnation, Index, Leadership, LeaseId, Member, MemberKinds, NodeId, Revision,
    SnapshotMeta, StaleDirectory,
};

use crate::apply::{ApplyReport, ApplyWork};
use crate::catch_up::CatchUpTracker;
use crate::cluster_version::SupportedVersions;
use crate::disk::own_disk::OwnDisk;
use crate::disk::reports::DiskReports;
use crate::disk::{DiskMeasurement, DiskSpace};
use crate::flow_control::FlowControl;
use crate::flush_schedule::{FlushSchedule, LogRetention};
use crate::forward_retry::ForwardRetry;
use crate::health::{Health, HealthMeter};
use crate::job_pacer::JobPacer;
use crate::lease_calls::LeaseCalls;
use crate::lease_clock::LeaseClock;
use crate::lease_handover::LeaseHandover;
use crate::leases::LeaseTimers;
use crate::outgoing_snapshots::OutgoingSnapshots;
use crate::pending_requests::{PendingRequests, ProposalCounts};
use crate::reads::{IndexWaiter, ReadIndexQueue};
use crate::request::{LocalRequest, NodeResponse, Ticket};
use crate::responders::Responders;
use crate::stale_directory_check::StaleDirectoryCheck;
use crate::wire::PeerFrame;

/// An event that an engine handles.
#[derive(Debug)]
pub enum EngineInput<P> {
    /// [`TICK`](crate::limits::TICK) has passed.
    Tick,
    /// Frames from verified members. A Raft snapshot message arrives here only after all of its
    /// files are on this member's disk.
    Frames(Vec<(NodeId, PeerFrame)>),
    /// Requests from clients of this member.
    Requests(Vec<LocalRequest>),
    /// A log write is on disk.
    Durable(P),
    /// The apply stage has finished a piece of work. The report is boxed to keep the other inputs
    /// small.
    Applied(Box<ApplyReport>),
    /// The apply stage has completed a step of removing old versions, which has no report.
    ApplyStep,
    /// The connection to a member broke, or its send queue overflowed.
    Unreachable(NodeId),
    /// The process of a member has exited: the response to [`EngineOutput::silent_leader`].
    ProcessExited(NodeId),
    /// A checkpoint is ready to be sent to members that are too far behind.
    CheckpointMade(SnapshotMeta),
    /// A member has received another part of a snapshot.
    SnapshotProgress {
        /// The receiver.
        to: NodeId,
        /// The last entry in the snapshot.
        index: Index,
    },
    /// A member has refused a snapshot for lack of disk space. [`SnapshotSent`](Self::SnapshotSent)
    /// follows.
    SnapshotDoesNotFit {
        /// The receiver.
        to: NodeId,
        /// The free space that the snapshot needs, in bytes.
        needed: u64,
        /// The receiver's free space, in bytes.
        free: u64,
    },
    /// The transfer of a snapshot ended.
    SnapshotSent {
        /// The receiver.
        to: NodeId,
        /// Whether the receiver has the whole snapshot.
        ok: bool,
    },
    /// Everything applied up to here survives a crash without the log.
    Flushed(SnapshotMeta),
    /// This member's disk was measured; `None` if that has failed. This must be repeated regularly,
    /// because each measurement allows only a limited amount of writes.
    DiskMeasured(Option<DiskMeasurement>),
    /// This member has checked its disk for a snapshot that the leader has offered.
    SnapshotOffered {
        /// Whether the disk has room for the snapshot. Otherwise, the member has refused it.
        fits: bool,
    },
    /// Whether the threads that serve this member's clients are stuck. They are assumed to be
    /// working until this input says otherwise.
    ClientThreadsHang(bool),
    /// The process is shutting down.
    Stop,
}

/// The effects of one call to [`Engine::process`]. The caller sends the frames first, and then
/// passes the writes to the log.
#[derive(Debug)]
pub struct EngineOutput<W> {
    /// Frames to send to members.
    pub frames: Vec<(NodeId, PeerFrame)>,
    /// Snapshots to send from the newest checkpoint: the receiver and the Raft message.
    pub snapshots: Vec<(NodeId, PeerMessage)>,
    /// Writes for the log, in order.
    pub writes: Vec<W>,
    /// Work for the apply stage, in order.
    pub apply: Vec<ApplyWork>,
    /// Responses to local requests.
    pub answers: Vec<(Ticket, Result<NodeResponse, Error>)>,
    /// Whether to make a checkpoint of the state.
    pub make_checkpoint: bool,
    /// The checkpoint that ends at this entry is no longer in use, and must be removed.
    pub unused_checkpoint: Option<Index>,
    /// Whether to flush the state.
    pub flush: bool,
    /// Whether that flush also erases data sealed with a retired data key from the state's files.
    pub rewrite: bool,
    /// The log was truncated up to this index, which makes older checkpoints useless.
    pub truncated_to: Option<Index>,
    /// Set when the role, the term or the leader changed.
    pub leadership: Option<Leadership>,
    /// The leader has missed heartbeats: check whether its process still runs.
    pub silent_leader: Option<NodeId>,
    /// Set when the members changed.
    pub members: Option<Vec<Member>>,
    /// Set if this member's data directory is an old copy. The member must then stop, without
    /// voting or acknowledging anything.
    pub stale_directory: Option<StaleDirectory>,
    /// When to call [`Engine::process`] again, even without input.
    pub wake: Option<Duration>,
    /// Whether the shutdown is complete, so that the process may exit.
    pub stopped: bool,
}

impl<W> Default for EngineOutput<W> {
    fn default() -> Self {
        Self {
            frames: Vec::new(),
            snapshots: Vec::new(),
            writes: Vec::new(),
            apply: Vec::new(),
            answers: Vec::new(),
            make_checkpoint: false,
            unused_checkpoint: None,
            flush: false,
            rewrite: false,
            truncated_to: None,
            leadership: None,
            silent_leader: None,
            members: None,
            stale_directory: None,
            wake: None,
            stopped: false,
        }
    }
}

/// The identity of an engine, and its settings for elections.
#[derive(Clone, Debug)]
pub struct EngineIdentity {
    /// The member's ID.
    pub me: NodeId,
    /// Unique to this incarnation of the process.
    pub boot: u64,
    /// The log's number for this incarnation. 0 if the log does not count incarnations; the check
    /// for a stale directory is then skipped.
    pub incarnation: u64,
    /// The seed for election timeouts and lease IDs.
    pub seed: u64,
    /// The time without a leader before an election; at least
    /// [`ELECTION_TIMEOUT`](crate::limits::ELECTION_TIMEOUT).
    pub election_timeout: Duration,
}

/// The commits that the leader has not announced to its followers yet.
#[derive(Debug, Default)]
pub(crate) struct CommitAnnouncer {
    /// The newest entry that holds a request forwarded by another member.
    pub(crate) forwarded: Index,
    /// The latest time to announce the commit index.
    pub(crate) deadline: Option<Duration>,
}

/// A client's request to transfer the leadership, which is pending until another member leads.
#[derive(Debug)]
pub(crate) struct PendingTransfer {
    pub(crate) ticket: Ticket,
    pub(crate) deadline: Duration,
    pub(crate) to: Option<NodeId>,
}

/// The decision logic of one member; see the module documentation.
pub struct Engine<L: LogView> {
    pub(crate) core: RaftCore<L>,
    pub(crate) me: NodeId,
    pub(crate) boot: u64,
    pub(crate) election_timeout: Duration,
    pub(crate) leadership: Leadership,
    /// The requests of local clients that wait for their result.
    pub(crate) pending: PendingRequests,
    /// Requests forwarded by other members, to be proposed.
    pub(crate) forwarded: VecDeque<Proposal>,
    pub(crate) reads: ReadIndexQueue,
    /// Pending reads and lease requests, with their deadlines.
    pub(crate) pending_reads: BTreeMap<Ticket, Duration>,
    /// Lease renewals that wait until a pending expiry is applied.
    pub(crate) deferred_renewals: Vec<IndexWaiter>,
    pub(crate) lease_calls: LeaseCalls,
    pub(crate) transfers: Vec<PendingTransfer>,
    pub(crate) leases: LeaseTimers,
    pub(crate) max_leases: usize,
    /// Whether a new, restored or converted cluster is still waiting for its other members.
    pub(crate) is_forming: bool,
    pub(crate) lease_clock: LeaseClock,
    pub(crate) lease_handover: LeaseHandover,
    pub(crate) members: Vec<Member>,
    pub(crate) kinds: MemberKinds,
    pub(crate) stranded: StrandedMembers,
    /// The last entry that the state machine has reported as applied.
    pub(crate) applied: SnapshotMeta,
    pub(crate) revision: Revision,
    /// The log writes that are held back for each snapshot that is not installed yet, oldest first:
    /// the snapshot's own write and all later writes. The log must not drop entries before the
    /// state that covers them is in place.
    pub(crate) held_writes: VecDeque<Vec<L::Write>>,
    pub(crate) flushes: FlushSchedule,
    /// Entries up to here may hold data sealed with a retired key. They are kept only for followers
    /// that respond.
    pub(crate) erase_to: Index,
    pub(crate) responders: Responders,
    pub(crate) health: HealthMeter,
    /// As leader: the last report of each member, with its time.
    pub(crate) health_reports: BTreeMap<NodeId, (Duration, Health)>,
    pub(crate) flow_control: FlowControl,
    pub(crate) job: JobPacer,
    pub(crate) disk: OwnDisk,
    pub(crate) disk_reports: DiskReports,
    /// If this member had no room for the last snapshot: the last entry that it had applied then.
    pub(crate) snapshot_refused_at: Option<Index>,
    pub(crate) snapshots: OutgoingSnapshots,
    pub(crate) catch_up: CatchUpTracker,
    /// When the shutdown began.
    pub(crate) stopping: Option<Duration>,
    pub(crate) internal_seq: u64,
    pub(crate) directory_check: StaleDirectoryCheck,
    pub(crate) supported_versions: SupportedVersions,
    pub(crate) forward_retry: ForwardRetry,
    pub(crate) commit_announcer: CommitAnnouncer,
    /// See [`set_wall_clock`](Self::set_wall_clock).
    pub(crate) wall_clock: i64,
}

impl<L: LogView> Engine<L> {
    /// Creates an engine from the log and from the report on the stored state.
    pub fn new(
        identity: &EngineIdentity,
        log: L,
        start: ApplyReport,
    ) -> Result<Self, StorageFailure> {
        let options = RaftOptions {
            id: identity.me,
            seed: identity.seed,
            election_ticks: identity.election_timeout.div_duration_f64(crate::limits::TICK).round()
                as usize,
            applied: start.applied.index,
            conf: start.applied.conf.clone(),
        };

        let incarnation = Incarnation { number: identity.incarnation, boot: identity.boot };
        let mut directory_check =
            StaleDirectoryCheck::new(identity.me, incarnation, &start.applied.conf);
        let mut core = RaftCore::new(options, log)?;
        core.defer_commit_messages();
        let status = core.status();

        directory_check
            .begin(start.incarnations.unwrap_or_default(), (status.term, status.last_index));

        let mut leases = LeaseTimers::default();
        leases.reset(
            start.all_leases.as_deref().unwrap_or_default(),
            start.applied.index,
            Duration::ZERO,
        );

        Ok(Self {
            leadership: core.leadership(),
            core,
            me: identity.me,
            boot: identity.boot,
            election_timeout: identity.election_timeout,
            pending: PendingRequests::new(identity.me, identity.boot),
            forwarded: VecDeque::new(),
            reads: ReadIndexQueue::new(identity.me, identity.boot),
            pending_reads: BTreeMap::new(),
            deferred_renewals: Vec::new(),
            lease_calls: LeaseCalls::default(),
            transfers: Vec::new(),
            leases,
            max_leases: crate::limits::MAX_LEASES,
            is_forming: start.is_forming,
            lease_clock: LeaseClock::default(),
            lease_handover: LeaseHandover::default(),
            members: start.members.unwrap_or_default(),
            kinds: start.kinds,
            stranded: start.stranded.unwrap_or_default(),
            erase_to: start.erase_to,
            applied: start.applied,
            revision: start.revision,
            held_writes: VecDeque::new(),
            flushes: FlushSchedule::default(),
            responders: Responders::default(),
            health: HealthMeter::default(),
            health_reports: BTreeMap::new(),
            flow_control: FlowControl::default(),
            job: JobPacer::new(start.job),
            disk: OwnDisk::new(start.disk_usage),
            snapshot_refused_at: None,
            disk_reports: DiskReports::new(start.low_disks.unwrap_or_default(), start.disk_share),
            snapshots: OutgoingSnapshots::default(),
            catch_up: CatchUpTracker::default(),
            stopping: None,
            internal_seq: 0,
            directory_check,
            supported_versions: SupportedVersions::new(start.cluster_version),
            forward_retry: ForwardRetry::default(),
            commit_announcer: CommitAnnouncer::default(),
            wall_clock: 0,
        })
    }

    /// Lowers the number of leases beyond which this member grants no more to its clients.
    #[must_use]
    pub fn with_max_leases(mut self, max_leases: usize) -> Self {
        self.max_leases = max_leases;
        self
    }

    /// Replaces the rules for flushing the state and keeping the log.
    #[must_use]
    pub fn with_log_retention(mut self, log_retention: LogRetention) -> Self {
        self.flushes.retention = log_retention;
        self
    }

    /// Sets the timestamp for the next entries that this member proposes as the leader. It is only
    /// used to date revisions; none of Raft's decisions depend on it.
    pub fn set_wall_clock(&mut self, now: SystemTime) {
        self.wall_clock = to_millis(now);
    }

    /// Role, term and leader, as last reported.
    pub fn leadership(&self) -> &Leadership {
        &self.leadership
    }

    /// The last entry that the state machine has reported as applied.
    pub fn last_applied(&self) -> &SnapshotMeta {
        &self.applied
    }

    /// The requests of local clients that wait for their result.
    pub fn pending_requests(&self) -> &PendingRequests {
        &self.pending
    }

    /// The status of the Raft core.
    pub fn status(&self) -> RaftStatus {
        self.core.status()
    }

    /// The members that will not catch up unless something changes; empty if this member does not
    /// lead.
    pub fn catch_up_problems(&self) -> BTreeMap<NodeId, CatchUpProblem> {
        self.catch_up.problems()
    }

    /// The last entry in the log.
    pub fn last_index(&self) -> Index {
        self.core.last_index()
    }

    /// The number of ticks that may be handled together when the last of them is due, because
    /// nothing depends on the time until then. It is at least 1.
    pub fn ticks_together(&self) -> u32 {
        let is_idle = self.pending.is_empty()
            && self.pending_reads.is_empty()
            && self.reads.is_empty()
            && self.transfers.is_empty()
            && self.stopping.is_none()
            && !self.flushes.is_requested()
            && !self.directory_check.is_passive();
        if is_idle { self.core.quiet_ticks() } else { 1 }
    }

    /// Statistics on this member's proposals.
    pub fn proposal_counts(&self) -> ProposalCounts {
        self.pending.counts()
    }

    /// The leases in the order in which they expire; empty if this member does not lead.
    pub fn leases_by_expiry(&self) -> Vec<LeaseId> {
        self.leases.by_expiry()
    }

    /// The members, as last applied.
    pub fn members(&self) -> &[Member] {
        &self.members
    }

    /// The log, for tests.
    pub fn log(&self) -> &L {
        self.core.log()
    }

    /// Whether this member is the leader.
    pub fn leads(&self) -> bool {
        self.leadership.leader == Some(self.me)
    }

    /// Handles all inputs and calls the stages in the order of the data flow.
    pub fn process(
        &mut self,
        now: Duration,
        inputs: Vec<EngineInput<L::Proof>>,
    ) -> Result<EngineOutput<L::Write>, StorageFailure> {
        let mut out = EngineOutput::default();
        self.advance_lease_clock(now);

        for input in inputs {
            self.handle_input(now, input, &mut out)?;
        }

        self.adopt_lease_times();
        self.propose(now, &mut out)?;
        self.announce_commit(now, &mut out)?;
        self.confirm_closes(&mut out);
        self.confirm_reads(now, &mut out)?;
        self.serve_reads(&mut out);
        self.check_stop(now, &mut out);

        Ok(out)
    }

    /// Whether this member leads, and has applied all entries of earlier leaders.
    pub(crate) fn has_applied_own_term(&self) -> bool {
        self.leads() && self.applied.term == self.leadership.term
    }

    /// Lets time pass for the leases, but only while clients are able to renew them.
    fn advance_lease_clock(&mut self, now: Duration) {
        // Renewals do not wait for entries, but some clients renew only after a write.
        let pause = self.lease_clock.apply_pause(now, self.applied.index, self.core.last_index());
        let pause = pause.max(self.job.write_pause(now).unwrap_or_default());
        let is_stalled = pause.max(self.health.client_delay(now)) > self.election_timeout / 2;

        // A restored cluster has a leader long before it accepts its first client.
        let serves_clients =
            self.has_applied_own_term() && !self.core.is_cut_off() && !self.is_forming;
        self.lease_clock.advance(now, serves_clients && !is_stalled);
    }

    fn handle_input(
        &mut self,
        now: Duration,
        input: EngineInput<L::Proof>,
        out: &mut EngineOutput<L::Write>,
    ) -> Result<(), StorageFailure> {
        match input {
            EngineInput::Tick => self.tick(now, out),
            EngineInput::Frames(frames) => self.handle_frames(now, frames, out),
            EngineInput::Requests(requests) => {
                for request in requests {
                    self.admit_request(now, request, out);
                }
                Ok(())
            }
            EngineInput::Durable(proof) => self.step(now, RaftInput::Durable(proof), out),
            EngineInput::Applied(report) => self.applied(now, *report, out),
            EngineInput::ApplyStep => {
                self.health.stepped_at = now;
                Ok(())
            }
            EngineInput::Unreachable(id) => self.step(now, RaftInput::Unreachable(id), out),
            EngineInput::ProcessExited(id) => self.step(now, RaftInput::ProcessExited(id), out),
            EngineInput::CheckpointMade(meta) => {
                self.snapshots.checkpoint_made(now, meta.index);
                self.step(now, RaftInput::SnapshotMade(meta), out)
            }
            EngineInput::SnapshotProgress { to, index } => {
                self.catch_up.snapshot_progressed(now, to, index);
                Ok(())
            }
            EngineInput::SnapshotDoesNotFit { to, needed, free } => {
                self.snapshots.refused(to);
                self.catch_up.snapshot_does_not_fit(to, needed, free);
                Ok(())
            }
            EngineInput::SnapshotSent { to, ok } => {
                self.snapshots.end_transfer(now, to, ok);
                if !ok && self.disk.space < DiskSpace::Ample {
                    self.snapshots.pause_if_obsolete(now, self.core.log().first_index());
                }

                // Raft learns of a success when the receiver responds, or when it is probed.
                if ok { Ok(()) } else { self.step(now, RaftInput::SnapshotSent { to, ok }, out) }
            }
            EngineInput::Flushed(meta) => self.flushed(now, &meta, out),
            EngineInput::DiskMeasured(measurement) => self.disk_measured(now, measurement, out),
            EngineInput::SnapshotOffered { fits } => {
                self.snapshot_refused_at = (!fits).then_some(self.applied.index);
                Ok(())
            }
            EngineInput::ClientThreadsHang(hang) => {
                self.health.set_clients_hang(now, hang);
                Ok(())
            }
            EngineInput::Stop => self.stop(now, out),
        }
    }
}
