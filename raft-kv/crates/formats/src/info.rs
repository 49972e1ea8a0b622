//! What a member reports about itself and its view of the cluster.

use std::time::SystemTime;

use raft_kv_orchestration::ObjectCounts;
use raft_kv_types::time::serialize_seconds;
use raft_kv_types::{
    BackupStatus, CatchUpProblem, ClusterId, ClusterVersion, Index, MemberKind, NodeId, Revision,
    RollbackProgress, Term, TransferCounts, Usage, wire_report,
};
use serde::Serialize;

/// A member and its view of the cluster.
#[derive(Clone, PartialEq, Eq, Debug, Serialize)]
pub struct Info {
    /// The cluster.
    pub cluster: ClusterId,
    /// The responding member.
    pub member: NodeId,
    /// Its name.
    pub name: String,
    /// Its advertised address.
    pub addr: String,
    /// The current leader, if this member knows one.
    pub leader: Option<NodeId>,
    /// Its Raft term.
    pub term: Term,
    /// Whether it has no vote: it is a learner or a read replica.
    pub learner: bool,
    /// The last log entry it knows to be committed.
    pub committed: Index,
    /// The last log entry applied to its state.
    pub applied: Index,
    /// Its current revision.
    pub revision: Revision,
    /// The oldest revision that can be read, or 0 if nothing was compacted.
    pub compacted: Revision,
    /// Size of its state on disk in bytes.
    pub state_bytes: u64,
    /// Size of its Raft log on disk in bytes.
    pub log_bytes: u64,
    /// The version of `raft-kv`.
    pub version: String,
    /// SHA-256 of the active root certificate, in hexadecimal.
    pub root_digest: String,
    /// When its own certificate expires.
    #[serde(serialize_with = "serialize_seconds")]
    pub certificate_expires: SystemTime,
    /// Number of open watches.
    pub watchers: u64,
    /// Number of syncs of the Raft log since the member started.
    pub log_syncs: u64,
    /// Number of requests that were proposed since then.
    pub proposals: u64,
    /// Whether renewal of its certificate is overdue: less than a fifth of its lifetime is left.
    pub certificate_expires_soon: bool,
    /// Size of the live keys and values, and the quota.
    #[serde(flatten)]
    pub usage: Usage,
    /// Free bytes on the disk with its data directory; 0 if unknown.
    pub disk_free: u64,
    /// Members with low disk space, as this member knows them.
    pub disk_low: Vec<NodeId>,
    /// Snapshots sent, received and in progress.
    #[serde(skip)]
    pub snapshots: TransferCounts,
    /// Progress of the scrub.
    pub scrub: ScrubStatus,
    /// The first entry in its log. Members that need an older one get a snapshot.
    pub log_first: Index,
    /// The cluster's epoch: it starts at 1 and each recovery or restore increases it by one.
    pub epoch: u64,
    /// The progress of the other members if this member leads; empty otherwise.
    #[serde(skip)]
    pub followers: Vec<Follower>,
    /// Its background tasks that are failing.
    pub background_failures: Vec<BackgroundFailure>,
    /// The cluster version, which every member's build supports.
    pub cluster_version: ClusterVersion,
    /// The highest cluster version that its build supports.
    pub supported_version: ClusterVersion,
    /// Its kind; `None` for an ordinary voter.
    #[serde(skip)]
    pub kind: Option<MemberKind>,
    /// The memory that it may use, in bytes: its setting, or the default on its machine.
    pub memory: u64,
    /// The rollback that is running, if any, as far as this member has applied it.
    pub rollback: Option<RollbackProgress>,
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
    rollback,
    backups,
});

/// A background task of a member that fails again and again, or makes no progress.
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

/// What only the leader knows of the orchestrator.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct LeaderReport {
    /// The leader's name.
    pub name: String,
    /// The names of the controllers in its process.
    pub controllers: Vec<String>,
    /// What it has counted last, if anything.
    pub counts: Option<ObjectCounts>,
}
wire_report!(LeaderReport { name, controllers, counts });

/// The progress of a member, as the leader knows it.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Follower {
    /// The member.
    pub member: NodeId,
    /// Committed entries that it may not have yet.
    pub lag: u64,
    /// Whether it responded recently.
    pub active: bool,
    /// Why it will not catch up unless something changes.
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
    /// Damaged places found since the member started.
    pub problems: u64,
}
wire_report!(ScrubStatus { rounds, ended as seconds_or_zero, bytes, problems });
