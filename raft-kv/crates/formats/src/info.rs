//! What a member reports about itself and its view of the cluster.

use std::time::SystemTime;

use raft_kv_orchestration::ObjectCounts;
use raft_kv_types::time::serialize_seconds;
use raft_kv_types::{
    BackupStatus, CatchUpProblem, ClusterId, ClusterVersion, Index, JobProgress, MemberKind,
    NodeId, Revision, Term, TransferCounts, Usage, wire_report,
};
use serde::Serialize;

/// A member and its view of the cluster.
#[derive(Clone, PartialEq, Eq, Debug, Serialize)]
pub struct Info {
    /// The cluster.
    pub cluster: ClusterId,
    /// The responding member.
    pub member: NodeId,
    /// The member's name.
    pub name: String,
    /// The member's advertised address.
    pub addr: String,
    /// The current leader, if this member knows one.
    pub leader: Option<NodeId>,
    /// The member's Raft term.
    pub term: Term,
    /// Whether the member is a non-voter: a learner or a read replica.
    pub learner: bool,
    /// The last log entry that the member knows to be committed.
    pub committed: Index,
    /// The last log entry that the member has applied.
    pub applied: Index,
    /// The member's current revision.
    pub revision: Revision,
    /// The oldest revision that can be read, or 0 if nothing was compacted.
    pub compacted: Revision,
    /// The size of the member's state on disk, in bytes.
    pub state_bytes: u64,
    /// The size of the member's Raft log on disk, in bytes.
    pub log_bytes: u64,
    /// The version of `raft-kv`.
    pub version: String,
    /// SHA-256 of the active root certificate, in hexadecimal.
    pub root_digest: String,
    /// When the member's own certificate expires.
    #[serde(serialize_with = "serialize_seconds")]
    pub certificate_expires: SystemTime,
    /// Number of open watches.
    pub watchers: u64,
    /// Number of syncs of the Raft log since the member started.
    pub log_syncs: u64,
    /// Number of requests proposed since the member started.
    pub proposals: u64,
    /// Whether renewal of the member's certificate is overdue, which means that less than a fifth
    /// of its lifetime is left.
    pub certificate_expires_soon: bool,
    /// Size of the live keys and values, and the quota.
    #[serde(flatten)]
    pub usage: Usage,
    /// Free bytes on the disk that holds the data directory; 0 if unknown.
    pub disk_free: u64,
    /// The members that do not have their disk reserve free. A voter knows the disks of all voters,
    /// the leader also knows the learners' disks, and a learner knows only its own disk.
    pub disk_low: Vec<NodeId>,
    /// Whether the cluster rejects new data, because too few voters have their reserve free.
    pub disk_full: bool,
    /// Why the cluster rejects new data, if it does according to this member's state.
    pub write_refusal: Option<String>,
    /// Snapshots sent, received and in progress.
    #[serde(skip)]
    pub snapshots: TransferCounts,
    /// Progress of the scrub.
    pub scrub: ScrubStatus,
    /// The first entry in the member's log. A follower that needs an older entry receives a
    /// snapshot instead.
    pub log_first: Index,
    /// The cluster's epoch: it starts at 1 and each recovery or restore increases it by one.
    pub epoch: u64,
    /// The progress of the other members if this member leads; empty otherwise.
    #[serde(skip)]
    pub followers: Vec<Follower>,
    /// The member's failing background tasks.
    pub background_failures: Vec<BackgroundFailure>,
    /// The cluster version, which every member's build supports.
    pub cluster_version: ClusterVersion,
    /// The highest cluster version that this member's build supports.
    pub supported_version: ClusterVersion,
    /// The member's kind; `None` for an ordinary voter.
    #[serde(skip)]
    pub kind: Option<MemberKind>,
    /// The memory that the member may use, in bytes: either its setting or the default for its
    /// machine.
    pub memory: u64,
    /// The job that is running, such as a large rollback, as far as this member has applied it.
    pub job: Option<JobProgress>,
    /// The cluster's backups, as far as this member has applied their reports.
    pub backups: BackupStatus,
}
wire_report!(Info + Default {
    cluster,
    member,
    name,
    addr,
    leader,
    term,
    learner,
    committed,
    applied,
    revision,
    compacted,
    state_bytes,
    log_bytes,
    version,
    root_digest,
    certificate_expires as seconds,
    watchers,
    log_syncs,
    proposals,
    certificate_expires_soon,
    usage,
    disk_free,
    disk_low,
    disk_full,
    write_refusal,
    snapshots,
    scrub,
    log_first,
    epoch,
    followers,
    background_failures,
    cluster_version,
    supported_version,
    kind,
    memory,
    job,
    backups,
});

/// A background task that keeps failing or makes no progress.
#[derive(Clone, PartialEq, Eq, Debug, Serialize)]
pub struct BackgroundFailure {
    /// The name of the task.
    pub task: String,
    /// Its latest error.
    pub why: String,
    /// When the problem began.
    #[serde(serialize_with = "serialize_seconds")]
    pub since: SystemTime,
}
wire_report!(BackgroundFailure + Default { task, why, since as seconds });

/// Information about the orchestrator that only the leader has.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct LeaderReport {
    /// The leader's name.
    pub name: String,
    /// The names of the controllers that run in the leader's process.
    pub controllers: Vec<String>,
    /// The most recent object counts, if there are any yet.
    pub counts: Option<ObjectCounts>,
}
wire_report!(LeaderReport { name, controllers, counts });

/// The progress of a member, as the leader knows it.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Follower {
    /// The member.
    pub member: NodeId,
    /// The number of committed entries that the member may not have yet.
    pub lag: u64,
    /// Whether the member has responded recently.
    pub active: bool,
    /// Why the member cannot catch up without intervention.
    pub problem: Option<CatchUpProblem>,
}
wire_report!(Follower { member, lag, active, problem });

/// The progress of a member's scrub, which reads the disk again to detect corruption.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize)]
pub struct ScrubStatus {
    /// Completed rounds since the member started.
    pub rounds: u64,
    /// When the last round was completed; `None` before the first.
    #[serde(serialize_with = "serialize_seconds")]
    pub ended: Option<SystemTime>,
    /// Bytes read in the last round.
    pub bytes: u64,
    /// The number of damaged locations found since the member started.
    pub problems: u64,
}
wire_report!(ScrubStatus { rounds, ended as seconds_or_zero, bytes, problems });
