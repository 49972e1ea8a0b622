//! The stored record of the running job, and what follows from it for other requests.

use bytes::Bytes;
use raft_kv_types::error::StorageFailure;
use raft_kv_types::ext::{SecretRollbackExt, StateClassExt};
use raft_kv_types::{
    Author, Effect, Event, EventKind, Index, JobKind, JobProgress, KeptCounts, KeyRange, LeaseId,
    Operation, PointChange, Revision, SecretRollback, StateClass, wire_enum, wire_struct,
};

use crate::command::Command;
use crate::command::proposal::Proposal;
use crate::tables::format::{load, load_meta, meta};
use crate::tables::{StateView, Table};

/// A command that is being executed in steps.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Job {
    /// The index of the entry that started the job.
    pub index: Index,
    /// The command, and the request that receives the result of the last step.
    pub proposal: Proposal,
    /// The author of the job's changes. It is resolved once, because its node may be removed while
    /// the job runs.
    pub author: Author,
    pub work: Work,
    /// The changes that have been written so far; `None` until the job has chosen its revision.
    pub staged: Option<StagedRevision>,
}
wire_struct!(Job { index, proposal, author, work, staged });

/// The kind of a job, and its progress.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Work {
    Rollback(Rollback),
    /// Deletes the keys of `target`, continuing with `next_key`.
    Delete {
        target: DeleteTarget,
        next_key: Bytes,
    },
    /// Precedes a delete that may be too large for the disks. Adds up what deleting the keys of
    /// `range` will write, continuing with `next_key`.
    MeasureDelete {
        range: KeyRange,
        next_key: Bytes,
        disk_bytes: u64,
    },
    /// Records which keys changed after the revision `at` and up to `until`, so that a rollback
    /// point can be created at `at`. Continues with the key `next_record` of [`Table::Log`].
    CreatePoint {
        at: Revision,
        until: Revision,
        next_record: Bytes,
    },
}
wire_enum!(Work {
    1 => Rollback(rollback),
    2 => Delete { target, next_key },
    3 => CreatePoint { at, until, next_record },
    4 => MeasureDelete { range, next_key, disk_bytes },
});

/// The keys that a job deletes.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum DeleteTarget {
    Range(KeyRange),
    /// The keys of a lease. The lease itself is removed in the last step.
    Lease(LeaseId),
}
wire_enum!(DeleteTarget { 1 => Range(range), 2 => Lease(id) });

/// The progress of a rollback, which makes two passes over the changed keys. The first pass plans
/// the rollback, and the second restores the keys.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Rollback {
    /// The revision to return to.
    pub target: Revision,
    pub prefix: Bytes,
    pub secrets: SecretRollback,
    /// The prefix of Kubernetes' keys; see [`relist`](crate::history::relist).
    pub kubernetes_prefix: Option<Bytes>,
    /// The highest key that the current pass has processed; empty before its first step.
    pub last_key: Bytes,
    pub plan: RollbackPlan,
    /// The number of keys that the second pass has compared.
    pub compared: u64,
    /// The keys that the second pass has left unchanged although they differ.
    pub kept: KeptCounts,
    /// The number of Kubernetes' keys that the second pass has restored.
    pub kubernetes_keys: u64,
}
wire_struct!(Rollback {
    target,
    prefix,
    secrets,
    kubernetes_prefix,
    last_key,
    plan,
    compared,
    kept,
    kubernetes_keys
});

/// The findings of a rollback's first pass.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct RollbackPlan {
    /// The number of keys to compare.
    pub keys: u64,
    /// How much these keys and their values count towards the size of steps, in bytes.
    pub bytes: u64,
    /// By how many bytes the live keys and values will grow; negative if they will shrink.
    pub growth: i64,
    /// How many bytes the rollback will write to the disk.
    pub disk_bytes: u64,
}
wire_struct!(RollbackPlan { keys, bytes, growth, disk_bytes });

impl Rollback {
    /// Whether the rollback reverts changes to `key`, provided that the key has no lease.
    pub fn covers(&self, key: &[u8]) -> bool {
        key.starts_with(&self.prefix)
            && StateClass::of_key(key, 0).effect(Operation::Rollback) == Effect::Reverted
            && !self.secrets.keeps(key)
    }
}

/// A future revision whose changes are already in the store.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct StagedRevision {
    pub summary: LargeRevision,
    /// The number of records that the revision has in [`Table::Log`].
    pub parts: u32,
    /// The amount that the changes will add to the store's usage when the revision becomes current.
    pub usage: UsageChange,
}
wire_struct!(StagedRevision { summary, parts, usage });

impl StagedRevision {
    /// Reserves a revision, which has no changes yet.
    pub fn new(revision: Revision) -> Self {
        Self { summary: LargeRevision { revision, ..LargeRevision::default() }, ..Self::default() }
    }
}

/// The difference between two values of [`LiveUsage`](crate::quota::live_usage::LiveUsage).
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct UsageChange {
    pub bytes: i64,
    pub keys: i64,
    pub history: u64,
    pub written: u64,
    pub leased: i64,
}
wire_struct!(UsageChange { bytes, keys, history, written, leased });

/// A summary of a revision that has too many events to hold in memory.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct LargeRevision {
    /// The revision.
    pub revision: Revision,
    /// The number of keys that the revision writes.
    pub puts: u64,
    /// The number of keys that the revision deletes.
    pub deletes: u64,
    /// The lowest and the highest key that the revision changes; `None` if it changes no key.
    pub bounds: Option<(Bytes, Bytes)>,
}
wire_struct!(LargeRevision { revision, puts, deletes, bounds });

impl LargeRevision {
    /// The number of events.
    pub fn events(&self) -> u64 {
        self.puts + self.deletes
    }

    /// Whether the revision may change a key in `range`.
    pub fn may_change(&self, range: &KeyRange) -> bool {
        self.bounds.as_ref().is_some_and(|(lowest, highest)| {
            range.key <= highest && range.upper().is_none_or(|upper| upper > lowest)
        })
    }

    pub(crate) fn add(&mut self, events: &[Event]) {
        let puts = events.iter().filter(|event| event.kind == EventKind::Put).count();
        self.puts += puts as u64;
        self.deletes += (events.len() - puts) as u64;

        let earlier = self.bounds.iter().flat_map(|(lowest, highest)| [lowest, highest]);
        let keys = earlier.chain(events.iter().map(|event| &event.kv.key));
        self.bounds = keys.clone().min().cloned().zip(keys.max().cloned());
    }
}

/// The status of the running job, for use outside the state machine.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct JobStatus {
    /// The index of the entry that started the job. It identifies the job.
    pub index: Index,
    /// Whether every write of a key has to wait for the job.
    pub blocks_all_writes: bool,
    /// The lease that the job is revoking, if any. It must not be renewed.
    pub ending_lease: Option<LeaseId>,
}

impl Job {
    /// Returns the running job, if there is one.
    pub fn load(view: &dyn StateView) -> Result<Option<Self>, StorageFailure> {
        load(view, Table::Meta, meta::JOB)
    }

    /// The revision that the job will create, once it has chosen one.
    pub fn revision(&self) -> Option<Revision> {
        Some(self.staged.as_ref()?.summary.revision)
    }

    /// The job's progress, if it is a rollback.
    pub fn rollback(&self) -> Option<&Rollback> {
        if let Work::Rollback(rollback) = &self.work { Some(rollback) } else { None }
    }

    /// Whether no revision is left between the `current` one and the job's own.
    pub fn blocks_all_writes(&self, current: Revision) -> bool {
        self.revision() == Some(current + 1)
    }

    /// The staged revision that has to be [hidden](super::unstaged_view) from other commands. A
    /// delete has none, because no command reads keys while it runs.
    pub fn hidden_revision(&self) -> Option<Revision> {
        self.rollback().and(self.revision())
    }

    /// The part of the quota that is reserved for the job, in bytes.
    pub fn reserved_bytes(&self) -> u64 {
        self.accepted_plan().growth.max(0).unsigned_abs()
    }

    /// The disk space that is reserved for the job, in bytes, including what it has already staged.
    pub fn reserved_disk_bytes(&self) -> u64 {
        self.accepted_plan().disk_bytes
    }

    /// The plan of a rollback that has passed its checks; empty for any other job.
    fn accepted_plan(&self) -> RollbackPlan {
        match self.rollback() {
            Some(rollback) if self.staged.is_some() => rollback.plan,
            _ => RollbackPlan::default(),
        }
    }

    /// Returns the amount that the staged changes will add to the store's usage.
    pub fn staged_usage(&self) -> UsageChange {
        self.staged.as_ref().map(|staged| staged.usage).unwrap_or_default()
    }

    /// The revisions that the job treats as rollback points, each with its prefix.
    ///
    /// A rollback pins its target, so that the point can be removed or expire in the meantime. The
    /// other pins belong to the points that the last step creates. Changes made before that step
    /// must already be recorded for those points.
    pub fn pins(&self) -> Vec<(Revision, Bytes)> {
        match &self.work {
            Work::Rollback(Rollback { target, prefix, .. }) => {
                let undo_point = self.revision().map(|revision| revision - 1);
                [*target].into_iter().chain(undo_point).map(|pin| (pin, prefix.clone())).collect()
            }
            Work::CreatePoint { at, .. } => vec![(*at, Bytes::new())],
            Work::Delete { .. } | Work::MeasureDelete { .. } => Vec::new(),
        }
    }

    /// Summarizes the job, given the `current` revision.
    pub fn status(&self, current: Revision) -> JobStatus {
        let ending_lease = match self.work {
            Work::Delete { target: DeleteTarget::Lease(id), .. } => Some(id),
            _ => None,
        };
        let blocks_all_writes = self.blocks_all_writes(current);
        JobStatus { index: self.index, blocks_all_writes, ending_lease }
    }
}

/// Returns the progress of the running job, if there is one.
pub fn running_job(view: &dyn StateView) -> Result<Option<JobProgress>, StorageFailure> {
    let Some(job) = Job::load(view)? else { return Ok(None) };

    let point = match &job.proposal.command {
        Command::Point(PointChange::Rollback { point, .. }) => point.clone(),
        Command::Point(PointChange::Create { name, .. }) => name.clone(),
        _ => String::new(),
    };
    let (kind, target) = match &job.work {
        Work::Rollback(_) => (JobKind::Rollback, point),
        Work::CreatePoint { .. } => (JobKind::CreatePoint, point),
        Work::Delete { target: DeleteTarget::Lease(id), .. } => {
            (JobKind::EndLease, format!("{id:016x}"))
        }
        Work::Delete { .. } | Work::MeasureDelete { .. } => (JobKind::Delete, String::new()),
    };

    let (done, total) = match (job.rollback(), &job.staged) {
        // Leased keys and tasks that were written after the first pass are compared as well.
        (Some(rollback), Some(_)) => {
            (rollback.compared, Some(rollback.plan.keys.max(rollback.compared)))
        }
        (None, Some(staged)) => (staged.summary.deletes, None),
        (_, None) => (0, None),
    };

    let blocks_writes = job.blocks_all_writes(load_meta(view, meta::REVISION)?);
    let author = job.author.to_string();
    Ok(Some(JobProgress { kind, target, author, done, total, blocks_writes }))
}

/// Whether a job may have staged a change to a key in `range`. The newest versions in the store are
/// then not necessarily the current ones.
pub fn has_staged_changes(view: &dyn StateView, range: &KeyRange) -> Result<bool, StorageFailure> {
    let staged = Job::load(view)?.and_then(|job| job.staged);
    Ok(staged.is_some_and(|staged| staged.summary.may_change(range)))
}
