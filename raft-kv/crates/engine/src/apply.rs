//! The apply stage, which runs committed entries through the state machine in order and in batches.
//! The results go to the engine's loop and to watchers.
//!
//! No request is answered and no watcher is notified before the batch is in the store.

use raft_kv_store::archive::Journal;
use raft_kv_store::{
    ApplyProgress, AuditEvent, DiskShare, DiskUsage, JobStatus, LargeRevision, LeaseChange,
    ProposalResult, StateMachine, StateStore,
};
use raft_kv_types::error::StorageFailure;
use raft_kv_types::ext::StorageFailureExt;
use raft_kv_types::{
    ClusterVersion, CommittedEntry, Incarnation, Index, Member, MemberKinds, NodeId, Revision,
    RevisionEvents, SnapshotMeta, SpaceStatus,
};

use crate::limits::APPLY_STEP_KEYS;

/// Work for the apply stage, in order.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum ApplyWork {
    /// Apply committed entries.
    Entries(Vec<CommittedEntry>),
    /// Replace the whole state with a received snapshot.
    Install(SnapshotMeta),
}

/// The authentication settings that a member must know without reading its state.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct AuthSummary {
    /// The revision of users and roles.
    pub revision: u64,
    /// Whether authentication is enabled.
    pub enabled: bool,
}

/// A report from the apply stage to the loop.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct ApplyReport {
    /// The last entry in the state, with the configuration.
    pub applied: SnapshotMeta,
    /// The store's current revision.
    pub revision: Revision,
    /// The current cluster version; 0 if there is no state yet.
    pub cluster_version: ClusterVersion,
    /// Whether this work installed a snapshot.
    pub installed: bool,
    /// Revisions whose events have to be read from the store: see
    /// [`raft_kv_store::ApplyOutput::large`].
    pub large: Vec<LargeRevision>,
    /// The job that is running after this work, if any.
    pub job: Option<JobStatus>,
    /// The outcomes of requests from this member's clients.
    pub outcomes: Vec<ProposalResult>,
    /// Leases that were granted or have ended.
    pub leases: Vec<LeaseChange>,
    /// The grants of all leases, if the whole state is new.
    pub all_leases: Option<Vec<LeaseChange>>,
    /// All members, if they changed.
    pub members: Option<Vec<Member>>,
    /// The kinds of the members, if `members` is set.
    pub kinds: MemberKinds,
    /// Whether the cluster is still waiting for members before it serves clients, if `members` is
    /// set.
    pub is_forming: bool,
    /// Members that no other member will accept soon, if the members or the trusted certificates
    /// changed: see [`raft_kv_store::read::stranded`].
    pub stranded: Option<raft_kv_store::read::StrandedMembers>,
    /// The newest incarnation seen of each member, if it changed or the whole state is new.
    pub incarnations: Option<Vec<(NodeId, Incarnation)>>,
    /// Set if users, roles or authentication changed, or the whole state is new.
    pub auth: Option<AuthSummary>,
    /// Whether trust data (roots, nodes, tokens) changed, or the whole state is new.
    pub trust: bool,
    /// Whether a node may have been removed or excluded.
    pub revoked: bool,
    /// The log must be erased up to this entry: see [`raft_kv_store::read::erase_to`]. 0 if this
    /// work did not change it.
    pub erase_to: Index,
    /// The space in use, and whether requests that need space are rejected.
    pub space: SpaceStatus,
    /// The bytes that the state has written to disk, and the bytes that it still has to write.
    pub disk_usage: DiskUsage,
    /// The disk space for the history.
    pub disk_share: DiskShare,
    /// The members with an alarm for low disk space, if the alarms changed or the whole state is new.
    pub low_disks: Option<Vec<NodeId>>,
    /// The lines for the audit log.
    pub audit: Vec<AuditEvent>,
    /// Bytes of entries applied.
    pub bytes: usize,
    /// Whether the store has so many writes in memory that it should be flushed soon.
    pub flush_due: bool,
    /// Whether it has so many that writes will soon have to wait for a flush. Implies `flush_due`.
    pub flush_overdue: bool,
}

/// The state machine and its store. Reports the outcomes of this member's requests only.
#[derive(Debug)]
pub struct Applier<S: StateStore> {
    store: S,
    machine: Option<StateMachine<S>>,
    /// Whether an alarm forbids requests that need space.
    space_low: bool,
    me: NodeId,
    boot: u64,
    step_keys: usize,
    journal: Journal,
}

/// Committed entries that are being applied.
#[derive(Debug)]
pub struct ApplyInProgress {
    work: ApplyProgress,
    bytes: usize,
}

impl ApplyInProgress {
    /// The results of the entries that are in the store so far.
    pub fn done(&self) -> &raft_kv_store::ApplyOutput {
        self.work.output()
    }
}

impl<S: StateStore> Applier<S> {
    /// Opens the state in `store`, which may be empty if the member has just joined.
    pub fn open(store: S, me: NodeId, boot: u64) -> Result<Self, StorageFailure> {
        let journal = Journal::default();
        let machine = StateMachine::open(store.clone())?
            .map(|machine| machine.with_clients(me, boot).with_journal(journal.clone()));
        let space_low = machine.is_some() && store.view(raft_kv_store::read::is_space_low)?;
        Ok(Self { store, machine, space_low, me, boot, step_keys: APPLY_STEP_KEYS, journal })
    }

    /// See [`StateMachine::want_previous`].
    pub fn want_previous(&mut self, is_wanted: bool) {
        if let Some(machine) = &mut self.machine {
            machine.want_previous(is_wanted);
        }
    }

    /// The recent changes that archivers need besides those of keys.
    pub fn journal(&self) -> &Journal {
        &self.journal
    }

    /// Sets how many keys one step of a rollback examines. The number must be the same on all
    /// members of a cluster.
    #[must_use]
    pub fn with_steps(mut self, keys: usize) -> Self {
        self.step_keys = keys;
        self.machine = self.machine.map(|machine| machine.with_steps(keys));
        self
    }

    /// Returns the report that the loop needs at startup.
    pub fn start(&self) -> Result<ApplyReport, StorageFailure> {
        self.whole_state()
    }

    /// The store, for reading.
    pub fn store(&self) -> &S {
        &self.store
    }

    /// The last entry in the state, with the configuration; index 0 if the member has just joined.
    pub fn applied(&self) -> SnapshotMeta {
        self.machine.as_ref().map(StateMachine::applied).unwrap_or_default()
    }

    /// Returns a report that describes the whole state, rather than what has changed in it.
    fn whole_state(&self) -> Result<ApplyReport, StorageFailure> {
        let Some(machine) = &self.machine else {
            return Ok(ApplyReport::default());
        };

        let (leases, members) = self.store.view(|view| {
            (raft_kv_store::read::lease_grants(view), raft_kv_store::read::members(view))
        });

        Ok(ApplyReport {
            applied: machine.applied(),
            revision: machine.revision(),
            cluster_version: machine.cluster_version(),
            job: machine.job(),
            all_leases: Some(leases?),
            members: Some(members?),
            kinds: self.store.view(raft_kv_store::read::kinds)?,
            is_forming: self.store.view(raft_kv_store::read::forming)?.is_some(),
            stranded: Some(self.store.view(raft_kv_store::read::stranded)?),
            incarnations: Some(self.store.view(raft_kv_store::read::incarnations)?),
            auth: Some(self.auth()?),
            space: self.space(machine),
            disk_usage: machine.disk_usage(),
            disk_share: machine.disk_share(),
            low_disks: Some(self.store.view(raft_kv_store::read::low_disks)?),
            trust: true,
            revoked: true,
            erase_to: self.store.view(raft_kv_store::read::erase_to)?,
            ..ApplyReport::default()
        })
    }

    fn space(&self, machine: &StateMachine<S>) -> SpaceStatus {
        SpaceStatus { usage: machine.usage(), space_low: self.space_low }
    }

    fn auth(&self) -> Result<AuthSummary, StorageFailure> {
        let status = self.store.view(raft_kv_store::auth::status)?;
        Ok(AuthSummary { revision: status.revision, enabled: status.enabled })
    }

    /// Applies committed entries. Returns the report and the changes for watchers.
    #[cfg(test)]
    pub fn entries(
        &mut self,
        entries: Vec<CommittedEntry>,
    ) -> Result<(ApplyReport, Vec<RevisionEvents>), StorageFailure> {
        let mut in_progress = self.begin(entries);
        while self.advance(&mut in_progress, || true)? {}
        self.finish(in_progress)
    }

    /// Begins to apply committed entries. Nothing is written before [`advance`](Self::advance).
    pub fn begin(&self, entries: Vec<CommittedEntry>) -> ApplyInProgress {
        let machine = self.machine.as_ref().expect("entries come after a state");
        ApplyInProgress {
            bytes: entries.iter().map(CommittedEntry::size).sum(),
            work: machine.begin(entries),
        }
    }

    /// Writes the next batch, and returns whether there are more. No other method may be called
    /// until the last batch has been written. A batch is extended beyond its first entry only while
    /// `has_time` returns true.
    pub fn advance(
        &mut self,
        in_progress: &mut ApplyInProgress,
        has_time: impl Fn() -> bool,
    ) -> Result<bool, StorageFailure> {
        self.machine
            .as_mut()
            .expect("entries are only applied to a state")
            .advance_while(&mut in_progress.work, has_time)
    }

    /// Returns the report and the changes of the batches written so far, so that they need not stay
    /// in memory.
    pub fn report_written(
        &mut self,
        in_progress: &mut ApplyInProgress,
    ) -> Result<(ApplyReport, Vec<RevisionEvents>), StorageFailure> {
        self.report(in_progress.work.take_output(), 0)
    }

    /// Ends the work after the last batch. Returns the remaining report and changes for watchers.
    pub fn finish(
        &mut self,
        mut in_progress: ApplyInProgress,
    ) -> Result<(ApplyReport, Vec<RevisionEvents>), StorageFailure> {
        self.report(in_progress.work.take_output(), in_progress.bytes)
    }

    fn report(
        &mut self,
        applied: raft_kv_store::ApplyOutput,
        bytes: usize,
    ) -> Result<(ApplyReport, Vec<RevisionEvents>), StorageFailure> {
        let changed = self.read_changed_records(&applied)?;

        let machine = self.machine.as_ref().expect("it has just applied");
        // Clients from before a restart are no longer waiting.
        let is_awaited = |outcome: &ProposalResult| {
            outcome.request.member == self.me && outcome.request.boot == self.boot
        };
        let report = ApplyReport {
            applied: machine.applied(),
            revision: machine.revision(),
            cluster_version: machine.cluster_version(),
            job: machine.job(),
            outcomes: applied.outcomes.into_iter().filter(is_awaited).collect(),
            leases: applied.leases,
            large: applied.large,
            trust: applied.trust_changed,
            revoked: applied.revoked,
            space: self.space(machine),
            disk_usage: machine.disk_usage(),
            disk_share: machine.disk_share(),
            audit: applied.audit,
            bytes,
            ..changed
        };
        Ok((report, applied.changes))
    }

    /// Returns a report with only the records that the entries have changed, and updates
    /// `space_low`. Most entries change only keys, and nothing is read for them.
    fn read_changed_records(
        &mut self,
        applied: &raft_kv_store::ApplyOutput,
    ) -> Result<ApplyReport, StorageFailure> {
        let mut report = ApplyReport::default();

        if applied.members_changed {
            report.members = Some(self.store.view(raft_kv_store::read::members)?);
            report.kinds = self.store.view(raft_kv_store::read::kinds)?;
            report.is_forming = self.store.view(raft_kv_store::read::forming)?.is_some();
        }
        if applied.members_changed || applied.trust_changed {
            report.stranded = Some(self.store.view(raft_kv_store::read::stranded)?);
        }
        if applied.auth_changed.is_some() {
            report.auth = Some(self.auth()?);
        }
        if applied.incarnations_changed {
            report.incarnations = Some(self.store.view(raft_kv_store::read::incarnations)?);
        }
        if applied.alarms_changed {
            report.low_disks = Some(self.store.view(raft_kv_store::read::low_disks)?);
            self.space_low = self.store.view(raft_kv_store::read::is_space_low)?;
        }
        if applied.forget_log {
            report.erase_to = self.store.view(raft_kv_store::read::erase_to)?;
        }
        Ok(report)
    }

    /// Opens the state again after a received snapshot that ends at `meta` has replaced it.
    pub fn installed(&mut self, meta: &SnapshotMeta) -> Result<ApplyReport, StorageFailure> {
        let machine = StateMachine::open(self.store.clone())?;
        self.machine = machine.map(|machine| {
            machine
                .with_steps(self.step_keys)
                .with_clients(self.me, self.boot)
                .with_journal(self.journal.clone())
        });

        self.space_low = self.store.view(raft_kv_store::read::is_space_low)?;
        let applied = self.applied();
        if applied.index != meta.index || applied.term != meta.term {
            return Err(StorageFailure::damaged(
                "received snapshot",
                format!(
                    "it ends at entry {} of term {}, but the leader announced entry {} of term {}",
                    applied.index, applied.term, meta.index, meta.term
                ),
            ));
        }

        Ok(ApplyReport { installed: true, ..self.whole_state()? })
    }

    /// The oldest readable revision; `None` if there is no state yet.
    pub fn compacted(&self) -> Option<Revision> {
        self.machine.as_ref().map(StateMachine::compacted)
    }

    /// See [`StateMachine::has_garbage`].
    pub fn has_garbage(&self) -> bool {
        self.machine.as_ref().is_some_and(StateMachine::has_garbage)
    }

    /// Removes a bounded number of versions that compaction made obsolete. Returns whether there
    /// are more.
    pub fn collect(&mut self) -> Result<bool, StorageFailure> {
        self.machine.as_mut().map_or(Ok(false), StateMachine::collect)
    }
}
