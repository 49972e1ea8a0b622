//! [`StateMachine`]: applies committed entries to the store, in batches.

use std::sync::Arc;

use bytes::Bytes;
use raft_kv_types::codec::Wire;
use raft_kv_types::crash::Point;
use raft_kv_types::error::StorageFailure;
use raft_kv_types::time::{to_seconds, to_seconds_or_max};
use raft_kv_types::{
    ClusterId, ClusterVersion, CommittedEntry, ConfState, Index, NodeId, Revision, SnapshotMeta, Term,
    TrustState, Usage, crash,
};

use crate::apply::apply_batch::{AppliedState, ApplyBatch};
use crate::apply::{MultiBatchEntry, apply_alone, apply_entry};
use crate::history::compact;
use crate::history::compact::CompactionProgress;
use crate::limits::{APPLY_BATCH_RECORDS, DEFAULT_QUOTA_BYTES, ROLLBACK_STEP_KEYS, VALUE_READ_BYTES};
use crate::members::cluster_version;
use crate::quota::live_usage::LiveUsage;
use crate::store::format::{member_key, meta};
use crate::{ApplyOutput, Genesis, StateBatch, StateStore, StateView, Table, Tenants, read, trust};

/// The state machine on top of its store.
///
/// Invariant: `state` equals the records in the store's `Meta` table, and both change in the same
/// batch.
#[derive(Debug)]
pub struct StateMachine<S: StateStore> {
    pub(crate) store: S,
    pub(crate) state: AppliedState,
    pub(crate) cluster: ClusterId,
    /// The number of keys that one step of a rollback processes.
    step_keys: usize,
    /// The member and the run whose requests get the results of their ranges.
    clients: Option<(NodeId, u64)>,
    /// Whether there may be old versions to remove. If not, [`collect`](Self::collect) does not
    /// search for them.
    garbage: bool,
}

impl<S: StateStore> StateMachine<S> {
    /// Writes the initial state of a new cluster to an empty store and flushes it. Index 1 of term
    /// 1 is applied, the first member is the only voter, and the revision is 1.
    ///
    /// # Panics
    /// If the store is not empty, or if `genesis` has no cluster ID or member ID.
    pub fn create(store: &S, genesis: &Genesis) -> Result<(), StorageFailure> {
        assert!(genesis.cluster.0 != 0 && genesis.member.id.0 != 0, "a cluster and its member have IDs");
        let held = store.view(|view| view.get(Table::Meta, meta::LEVEL))?;
        assert!(held.is_none(), "a new cluster starts on an empty store");
        let conf = ConfState { voters: vec![genesis.member.id], ..ConfState::default() };
        let applied = SnapshotMeta { index: 1, term: 1, conf };
        let roots = vec![genesis.authority.clone()];
        let trusted = TrustState { trust_revision: 1, roots, ..TrustState::default() };
        let node = &genesis.node;
        let meta = |key: &'static [u8], value: Bytes| (Table::Meta, Bytes::from_static(key), Some(value));
        let mut writes = vec![
            meta(meta::LEVEL, cluster_version::supported().to_bytes()),
            meta(meta::APPLIED, applied.to_bytes()),
            meta(meta::REVISION, 1i64.to_bytes()),
            meta(meta::COMPACTED, compact::NEVER.to_bytes()),
            meta(meta::COLLECTED, CompactionProgress::default().to_bytes()),
            meta(meta::CLUSTER, genesis.cluster.to_bytes()),
            meta(meta::USED, LiveUsage::default().to_bytes()),
            meta(meta::QUOTA, Some(DEFAULT_QUOTA_BYTES).to_bytes()),
            (Table::Members, member_key(genesis.member.id), Some(genesis.member.to_bytes())),
            (Table::Trust, trust::trusted_key(), Some(trusted.to_bytes())),
            (Table::Trust, trust::node_key(node.id), Some(node.to_bytes())),
            (Table::Trust, trust::ends_key(to_seconds_or_max(node.expires), node.id), Some(().to_bytes())),
            (Table::Trust, Bytes::from_static(trust::EXPIRY_TIME), Some(to_seconds(node.issued).to_bytes())),
        ];
        for (id, token) in &genesis.tokens {
            writes.push((Table::Trust, trust::token_key(id), Some(token.to_bytes())));
        }
        if genesis.voters > 1 {
            writes.push(meta(meta::FORMING, genesis.voters.to_bytes()));
        }
        store.write(StateBatch { writes })?;
        store.flush()
    }

    /// Opens the state machine on an existing store. Returns `None` if the store is empty, and an
    /// error if this build does not support the cluster version of the store.
    pub fn open(store: S) -> Result<Option<Self>, StorageFailure> {
        let held = store.view(|view| -> Result<_, StorageFailure> {
            if !read::holds_supported_state(view)? {
                return Ok(None);
            }
            Ok(Some((AppliedState::load(view)?, read::cluster(view)?)))
        })?;
        Ok(held.map(|(state, cluster)| Self {
            store,
            state,
            cluster,
            step_keys: ROLLBACK_STEP_KEYS,
            clients: None,
            garbage: true,
        }))
    }

    /// Sets the number of keys that one step of a rollback processes. All members of a cluster must
    /// use the same number.
    #[must_use]
    pub fn with_steps(mut self, keys: usize) -> Self {
        self.step_keys = keys;
        self
    }

    /// Sets the run of this member whose clients wait for responses. The ranges in a transaction
    /// are read only for their requests. By default there are none, for example while a log is
    /// replayed.
    #[must_use]
    pub fn with_clients(mut self, member: NodeId, boot: u64) -> Self {
        self.clients = Some((member, boot));
        self
    }

    /// The store, for reading.
    pub fn store(&self) -> &S {
        &self.store
    }

    /// The last applied entry and the membership at that entry.
    pub fn applied(&self) -> SnapshotMeta {
        self.state.applied.clone()
    }

    /// The current revision.
    pub fn revision(&self) -> Revision {
        self.state.revision
    }

    /// The oldest readable revision, or -1 before the first compaction.
    pub fn compacted(&self) -> Revision {
        self.state.compacted
    }

    /// The size of the live keys, and the quota.
    pub fn usage(&self) -> Usage {
        self.state.used.usage(self.state.quota)
    }

    /// The tenants with their limits.
    pub fn tenants(&self) -> &Arc<Tenants> {
        &self.state.tenants
    }

    /// The cluster version.
    pub fn cluster_version(&self) -> ClusterVersion {
        self.state.cluster_version
    }

    /// The cluster's ID.
    pub fn cluster(&self) -> ClusterId {
        self.cluster
    }

    /// Applies entries in order and writes the results to the store.
    ///
    /// Most entries share one batch, which also records the applied index. An entry whose command
    /// [must be applied alone](Command::must_apply_alone) has its own batches, and only the last
    /// one records the index. After a crash in between, applying the same entry again continues
    /// where it stopped. Nothing may be published before this function returns.
    ///
    /// # Panics
    /// If the entries do not directly follow the applied index, or if one does not contain valid
    /// proposals. Both indicate a bug.
    pub fn apply(&mut self, entries: Vec<CommittedEntry>) -> Result<ApplyOutput, StorageFailure> {
        let mut work = self.begin(entries);
        while self.advance(&mut work)? {}
        Ok(work.done)
    }

    /// Prepares to [`apply`](Self::apply) entries step by step. Nothing is written before the first
    /// call of [`advance`](Self::advance).
    pub fn begin(&self, entries: Vec<CommittedEntry>) -> ApplyProgress {
        ApplyProgress { rest: entries.into_iter(), alone: None, done: ApplyOutput::default() }
    }

    /// Writes the next batch. Returns whether there are more. Until the last batch is written,
    /// nothing else may be applied or collected, and the state must not be replaced.
    pub fn advance(&mut self, work: &mut ApplyProgress) -> Result<bool, StorageFailure> {
        let Some(alone) = work.alone.take() else {
            let (drafted, alone) = self.store.view(|view| self.draft(view, &mut work.rest))?;
            if drafted.state.applied.index != self.state.applied.index {
                self.write_batch(drafted, &mut work.done)?;
            }
            if alone.is_some() {
                raft_kv_types::crash_point!(RollbackBegins);
            }
            work.alone = alone;
            return Ok(work.alone.is_some() || work.rest.len() > 0);
        };
        match self.store.view(|view| self.step(view, &alone))? {
            EntryStep::More(batch) => {
                raft_kv_types::crash_point!(RollbackStepDrafted);
                self.store.write(batch)?;
                raft_kv_types::crash_point!(RollbackStepWritten);
                if crash::is_due(Point::RollbackStepFlushed) {
                    self.store.flush()?;
                }
                raft_kv_types::crash_point!(RollbackStepFlushed);
                work.alone = Some(alone);
            }
            EntryStep::Last(drafted) => {
                raft_kv_types::crash_point!(RollbackLastDrafted);
                self.write_batch(*drafted, &mut work.done)?;
                // Old versions were not collected in the meantime.
                self.garbage = true;
                raft_kv_types::crash_point!(RollbackDone);
            }
        }
        Ok(true)
    }

    /// Writes a batch and adds its results to `all`.
    pub(crate) fn write_batch(
        &mut self,
        drafted: PreparedBatch,
        all: &mut ApplyOutput,
    ) -> Result<(), StorageFailure> {
        let PreparedBatch { batch, state, revoked, done } = drafted;
        self.store.write(batch)?;
        if revoked && !crate::mutation!(SkipRevocationFlush) {
            // After a restart, a member decides by its stored state which nodes to accept until it
            // has replayed the log. It must not accept a node that it had already rejected before a
            // crash.
            self.store.flush()?;
        }
        let made = done.changes.len() + done.large.len();
        all.raised |= state.revision != self.state.revision + made as Revision;
        all.large.extend(done.large);
        all.outcomes.extend(done.outcomes);
        all.changes.extend(done.changes);
        all.members_changed |= done.members_changed;
        all.leases.extend(done.leases);
        all.auth_changed = done.auth_changed.or(all.auth_changed);
        all.trust_changed |= done.trust_changed;
        all.alarms_changed |= done.alarms_changed;
        all.runs_changed |= done.runs_changed;
        all.forget_log |= done.forget_log;
        let points_changed = !Arc::ptr_eq(&state.pins, &self.state.pins) && !crate::mutation!(KeepGarbage);
        self.garbage |= state.compacted != self.state.compacted || points_changed;
        self.state = state;
        Ok(())
    }

    /// Removes up to [`limits::COMPACT_STEP_KEYS`](crate::limits::COMPACT_STEP_KEYS) versions that
    /// are no longer readable. Returns whether there are more. Readable data does not change.
    pub fn collect(&mut self) -> Result<bool, StorageFailure> {
        if !self.garbage {
            return Ok(false);
        }
        match self.store.view(|view| compact::step(view, self.state.compacted))? {
            Some((batch, more)) => self.store.write(batch).map(|()| more),
            None => {
                self.garbage = false;
                Ok(false)
            }
        }
    }

    pub(crate) fn new_draft<'a>(&self, view: &'a dyn StateView) -> ApplyBatch<'a> {
        let mut draft = ApplyBatch::new(view, &self.state);
        draft.step_keys = self.step_keys;
        draft.clients = self.clients;
        draft
    }

    /// Applies entries to a new draft, up to the first one that needs its own batches, or until the
    /// draft is large.
    pub(crate) fn draft(
        &self,
        view: &dyn StateView,
        entries: &mut dyn Iterator<Item = CommittedEntry>,
    ) -> Result<(PreparedBatch, Option<MultiBatchEntry>), StorageFailure> {
        let mut draft = self.new_draft(view);
        let mut alone = None;
        let (mut index, mut term) = (self.state.applied.index, self.state.applied.term);
        for entry in entries {
            assert_eq!(entry.index, index + 1, "entries directly follow the applied index");
            assert!(entry.term >= term, "terms never decrease along the log");
            let place = (entry.index, entry.term);
            alone = apply_entry(&mut draft, entry)?;
            if alone.is_some() {
                break;
            }
            draft.write_log();
            (index, term) = place;
            // A long value counts like several records.
            if draft.overlay.len() + draft.value_bytes / VALUE_READ_BYTES >= APPLY_BATCH_RECORDS {
                break;
            }
        }
        Ok((PreparedBatch::of(draft, index, term), alone))
    }

    /// Executes the next step of an entry that needs its own batches.
    fn step(&self, view: &dyn StateView, alone: &MultiBatchEntry) -> Result<EntryStep, StorageFailure> {
        let mut draft = self.new_draft(view);
        Ok(match apply_alone(&mut draft, alone)? {
            None => EntryStep::More(draft.into_writes()),
            Some(outcome) => {
                draft.output.outcomes.push(outcome);
                EntryStep::Last(Box::new(PreparedBatch::of(draft, alone.index, alone.term)))
            }
        })
    }
}

/// Entries that are being applied batch by batch.
#[derive(Debug)]
pub struct ApplyProgress {
    rest: std::vec::IntoIter<CommittedEntry>,
    alone: Option<MultiBatchEntry>,
    done: ApplyOutput,
}

impl ApplyProgress {
    /// The results of the entries written so far.
    pub fn done(&self) -> &ApplyOutput {
        &self.done
    }

    /// Takes the results of the entries written so far, so that they need not stay in memory.
    /// Returns `None` while an entry is partially applied.
    pub fn take_done(&mut self) -> Option<ApplyOutput> {
        self.alone.is_none().then(|| std::mem::take(&mut self.done))
    }

    /// The results of all entries that were not taken before, after [`StateMachine::advance`] has
    /// returned `false`.
    pub fn into_done(self) -> ApplyOutput {
        debug_assert!(self.alone.is_none() && self.rest.len() == 0, "some entries have not been written yet");
        self.done
    }
}

/// The result of one step of such an entry.
enum EntryStep {
    More(StateBatch),
    Last(Box<PreparedBatch>),
}

/// A batch that ends after a complete entry, and the state after it.
pub(crate) struct PreparedBatch {
    pub(crate) batch: StateBatch,
    pub(crate) state: AppliedState,
    revoked: bool,
    done: ApplyOutput,
}

impl PreparedBatch {
    pub(crate) fn of(mut draft: ApplyBatch, index: Index, term: Term) -> Self {
        draft.write_log();
        let applied = SnapshotMeta { index, term, conf: std::mem::take(&mut draft.conf) };
        draft.overlay.put(Table::Meta, meta::APPLIED, &applied);
        draft.overlay.put(Table::Meta, meta::REVISION, &draft.revision);
        draft.overlay.put(Table::Meta, meta::USED, &draft.used);
        if draft.output.forget_log {
            draft.overlay.put(Table::Meta, meta::ERASE_TO, &index);
        }
        let state = AppliedState {
            applied,
            revision: draft.revision,
            compacted: draft.compacted,
            pins: draft.pins.clone(),
            used: draft.used,
            quota: draft.quota,
            tenants: draft.tenants.clone(),
            cluster_version: draft.cluster_version,
        };
        Self {
            state,
            revoked: draft.revoked,
            done: std::mem::take(&mut draft.output),
            batch: draft.into_writes(),
        }
    }
}
