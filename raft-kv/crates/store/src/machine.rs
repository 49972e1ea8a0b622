//! [`StateMachine`]: applies committed entries to the store, in batches.
//!
//! This is Raft's replicated state machine (paper, §2): the same entries must produce the same
//! state and the same results on every member. For this reason, nothing here reads a clock or a
//! random number.

use std::sync::Arc;

use bytes::Bytes;
use raft_kv_types::codec::Wire;
use raft_kv_types::error::StorageFailure;
use raft_kv_types::time::{to_seconds, to_seconds_or_max};
use raft_kv_types::{
    ClusterId, ClusterVersion, CommittedEntry, ConfState, Index, NodeId, Revision, SnapshotMeta,
    Term, TrustState, Usage,
};

use crate::apply::apply_entry;
use crate::apply::batch::{AppliedState, ApplyBatch, ApplyOptions};
use crate::archive::journal::Journal;
use crate::archive::records::{Position, RecordChanges};
use crate::history::compact::CompactionProgress;
use crate::history::{compact, retention};
use crate::job::record::{JobStatus, Work};
use crate::lease::LeaseChange;
use crate::limits::DEFAULT_QUOTA_BYTES;
use crate::members::cluster_version;
use crate::quota::live_usage::LiveUsage;
use crate::tables::format::{lease_key, member_key, meta};
use crate::{
    ApplyOutput, DiskShare, DiskUsage, Genesis, StateBatch, StateStore, StateView, Table, read,
    trust,
};

/// Number of applied records after which a member writes its batch to the store, even if more
/// entries are waiting. Consecutive large deletes are therefore not held in memory together.
const APPLY_BATCH_RECORDS: usize = 20_000;
/// Size of the written or replaced keys and values after which a member writes its batch to the
/// store, in bytes.
const APPLY_BATCH_BYTES: usize = 8 * 1024 * 1024;

/// The state machine on top of its store.
///
/// Invariant: `state` equals the records in the store's `Meta` table, and both change in the same
/// batch.
#[derive(Debug)]
pub struct StateMachine<S: StateStore> {
    pub(crate) store: S,
    pub(crate) state: AppliedState,
    pub(crate) cluster: ClusterId,
    options: ApplyOptions,
    /// Whether there may be old versions to remove. If not, [`collect`](Self::collect) does not
    /// search for them.
    garbage: bool,
    journal: Option<Journal>,
}

impl<S: StateStore> StateMachine<S> {
    /// Writes the initial state of a new cluster to an empty store and flushes it. Index 1 of term
    /// 1 is applied, the first member is the only voter, and the revision is 1.
    ///
    /// # Panics
    /// If the store is not empty, or if `genesis` has no cluster ID or member ID.
    pub fn create(store: &S, genesis: &Genesis) -> Result<(), StorageFailure> {
        assert!(
            genesis.cluster.0 != 0 && genesis.member.id.0 != 0,
            "a cluster and its member have IDs"
        );
        let stored_version = store.view(|view| view.get(Table::Meta, meta::CLUSTER_VERSION))?;
        assert!(stored_version.is_none(), "a new cluster starts on an empty store");

        store.write(initial_records(genesis))?;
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
            options: ApplyOptions::default(),
            garbage: true,
            journal: None,
        }))
    }

    /// Sets the number of keys that one step of a rollback or a large delete processes. All members
    /// of a cluster must use the same number.
    #[must_use]
    pub fn with_steps(mut self, keys: usize) -> Self {
        self.options.step_keys = keys;
        self
    }

    /// Sets whether events include the previous version even if that requires an additional read.
    /// By default, they do.
    pub fn want_previous(&mut self, is_wanted: bool) {
        self.options.wants_previous = is_wanted;
    }

    /// Sets the member and incarnation whose clients are waiting for responses. A transaction's
    /// ranges are read only for their requests. By default there are no such clients, as when a log
    /// is being replayed.
    #[must_use]
    pub fn with_clients(mut self, member: NodeId, boot: u64) -> Self {
        self.options.clients = Some((member, boot));
        self
    }

    /// Clears `journal`, and records all further changes to archived records in it.
    #[must_use]
    pub fn with_journal(mut self, journal: Journal) -> Self {
        journal.reset(self.state.applied.index);
        self.journal = Some(journal);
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

    /// Returns how much the state has written to disk, and how much it will have to write when its
    /// leases expire.
    pub fn disk_usage(&self) -> DiskUsage {
        let staged = self.state.job.as_ref().map(|job| job.staged_usage()).unwrap_or_default();
        let LiveUsage { written, leased, .. } = self.state.used.plus(staged);
        DiskUsage { written, leased }
    }

    /// Returns the leader's latest report on the disk space that is available for the history.
    pub fn disk_share(&self) -> DiskShare {
        self.state.disk_share
    }

    /// The cluster version.
    pub fn cluster_version(&self) -> ClusterVersion {
        self.state.cluster_version
    }

    /// The running job, if there is one. The leader must propose its steps.
    pub fn job(&self) -> Option<JobStatus> {
        self.state.job.as_ref().map(|job| job.status(self.state.revision))
    }

    /// The cluster's ID.
    pub fn cluster(&self) -> ClusterId {
        self.cluster
    }

    /// Applies entries in order and writes the results to the store.
    ///
    /// Many entries share one batch, which also records the applied index. Nothing may be published
    /// before this function returns.
    ///
    /// # Panics
    /// If the entries do not directly follow the applied index, or if one does not contain valid
    /// proposals. Both indicate a bug.
    pub fn apply(&mut self, entries: Vec<CommittedEntry>) -> Result<ApplyOutput, StorageFailure> {
        let mut work = self.begin(entries);
        while self.advance(&mut work)? {}
        Ok(work.output)
    }

    /// Prepares to [`apply`](Self::apply) entries batch by batch. Nothing is written before the first
    /// call of [`advance`](Self::advance).
    pub fn begin(&self, entries: Vec<CommittedEntry>) -> ApplyProgress {
        ApplyProgress { rest: entries.into_iter(), output: ApplyOutput::default() }
    }

    /// Writes the next batch. Returns whether there are more. Until the last batch is written,
    /// nothing else may be applied or collected, and the state must not be replaced.
    pub fn advance(&mut self, work: &mut ApplyProgress) -> Result<bool, StorageFailure> {
        self.advance_while(work, || true)
    }

    /// Like [`advance`](Self::advance), but after its first entry, the batch takes further entries
    /// only while `has_time` returns true.
    pub fn advance_while(
        &mut self,
        work: &mut ApplyProgress,
        has_time: impl Fn() -> bool,
    ) -> Result<bool, StorageFailure> {
        let first = work.rest.next();
        let more = std::iter::from_fn(|| if has_time() { work.rest.next() } else { None });
        let mut entries = first.into_iter().chain(more);
        let prepared = self.store.view(|view| self.prepare(view, &mut entries))?;

        if prepared.state.applied.index != self.state.applied.index {
            self.write_batch(prepared, &mut work.output)?;
        }
        Ok(work.rest.len() > 0)
    }

    /// Changes the state without a log entry. No member may be running on this state.
    pub(crate) fn write_directly<T>(
        &mut self,
        change: impl FnOnce(&mut ApplyBatch) -> Result<T, StorageFailure>,
    ) -> Result<T, StorageFailure> {
        let SnapshotMeta { index, term, .. } = self.state.applied;
        let (prepared, result) = self.store.view(|view| {
            let mut batch = self.new_batch(view);
            let result = change(&mut batch)?;
            // Without a running member, a revocation needs no flush.
            batch.revoked = false;
            Ok::<_, StorageFailure>((PreparedBatch::of(batch, index, term), result))
        })?;

        self.write_batch(prepared, &mut ApplyOutput::default())?;
        Ok(result)
    }

    /// Writes a batch and adds its results to `all`.
    pub(crate) fn write_batch(
        &mut self,
        prepared: PreparedBatch,
        all: &mut ApplyOutput,
    ) -> Result<(), StorageFailure> {
        let PreparedBatch { writes, state, revoked, output, records } = prepared;
        if let Some(journal) = &self.journal {
            journal.extend(records, state.applied.index);
        }
        self.store.write(writes)?;
        if revoked {
            // After a restart, and until it has replayed the log, a member decides which nodes to
            // accept by its stored state. It must not accept a node that it had already rejected
            // before a crash.
            self.store.flush()?;
        }

        all.append(ApplyOutput { revoked, ..output });

        // A compaction, or the removal of a rollback point, leaves versions that nobody can read.
        let points_changed = !Arc::ptr_eq(&state.pins, &self.state.pins);
        self.garbage |= state.compacted != self.state.compacted || points_changed;
        self.state = state;
        Ok(())
    }

    /// Removes up to [`limits::COMPACT_STEP_KEYS`](crate::limits::COMPACT_STEP_KEYS) versions that
    /// are no longer readable. Returns whether there are more. Readable data does not change.
    pub fn collect(&mut self) -> Result<bool, StorageFailure> {
        if !self.garbage || self.is_collection_paused() {
            return Ok(false);
        }

        self.garbage = match self.store.view(|view| compact::step(view, self.state.compacted))? {
            Some((batch, has_more)) => self.store.write(batch).map(|()| has_more)?,
            None => false,
        };
        Ok(self.garbage)
    }

    /// Whether there may be versions that [`collect`](Self::collect) has yet to remove.
    pub fn has_garbage(&self) -> bool {
        self.garbage
    }

    /// Returns whether old versions must be kept for now. A job that creates a point at an older
    /// revision reads the history since that revision, even if it is compacted in the meantime.
    fn is_collection_paused(&self) -> bool {
        self.state.job.as_ref().is_some_and(|job| matches!(job.work, Work::CreatePoint { .. }))
    }

    pub(crate) fn new_batch<'a>(&self, view: &'a dyn StateView) -> ApplyBatch<'a> {
        let mut batch = ApplyBatch::new(view, &self.state);
        batch.options = self.options;
        batch
    }

    /// Applies entries to a new batch, until the batch is full or no entries are left.
    pub(crate) fn prepare(
        &self,
        view: &dyn StateView,
        entries: &mut dyn Iterator<Item = CommittedEntry>,
    ) -> Result<PreparedBatch, StorageFailure> {
        let mut batch = self.new_batch(view);
        let mut records = Vec::new();
        let mut index = self.state.applied.index;
        let mut term = self.state.applied.term;

        for entry in entries {
            assert_eq!(entry.index, index + 1, "entries directly follow the applied index");
            assert!(entry.term >= term, "terms never decrease along the log");

            let position = (entry.index, entry.term);
            let earlier_leases = batch.output.leases.len();
            let history_before = batch.state.used.history;
            apply_entry(&mut batch, entry)?;

            batch.write_history();
            retention::limit_size(&mut batch, history_before)?;
            (index, term) = position;
            records.extend(record_changes(&mut batch, index, earlier_leases)?);

            if batch.overlay.len() >= APPLY_BATCH_RECORDS || batch.bytes >= APPLY_BATCH_BYTES {
                break;
            }
        }

        Ok(PreparedBatch { records, ..PreparedBatch::of(batch, index, term) })
    }
}

/// The state of a new cluster.
fn initial_records(genesis: &Genesis) -> StateBatch {
    let Genesis { member, node, .. } = genesis;
    let conf = ConfState { voters: vec![member.id], ..ConfState::default() };
    let applied = SnapshotMeta { index: 1, term: 1, conf };
    let roots = vec![genesis.authority.clone()];
    let trusted = TrustState { trust_revision: 1, roots, ..TrustState::default() };

    let in_meta = |key: &'static [u8], value| (Table::Meta, Bytes::from_static(key), Some(value));
    let in_trust = |key, value| (Table::Trust, key, Some(value));
    let mut writes = vec![
        in_meta(meta::CLUSTER_VERSION, cluster_version::supported().to_bytes()),
        in_meta(meta::APPLIED, applied.to_bytes()),
        in_meta(meta::REVISION, 1i64.to_bytes()),
        in_meta(meta::COMPACTED, compact::NEVER.to_bytes()),
        in_meta(meta::COLLECTED, CompactionProgress::default().to_bytes()),
        in_meta(meta::CLUSTER, genesis.cluster.to_bytes()),
        in_meta(meta::USED, LiveUsage::default().to_bytes()),
        in_meta(meta::QUOTA, Some(DEFAULT_QUOTA_BYTES).to_bytes()),
        (Table::Members, member_key(member.id), Some(member.to_bytes())),
        in_trust(trust::trusted_key(), trusted.to_bytes()),
        in_trust(trust::node_key(node.id), node.to_bytes()),
        in_trust(trust::ends_key(to_seconds_or_max(node.expires), node.id), ().to_bytes()),
        in_trust(Bytes::from_static(trust::EXPIRY_TIME), to_seconds(node.issued).to_bytes()),
    ];

    for (id, token) in &genesis.tokens {
        writes.push(in_trust(trust::token_key(id), token.to_bytes()));
    }
    if genesis.voters > 1 {
        writes.push(in_meta(meta::FORMING, genesis.voters.to_bytes()));
    }
    StateBatch { writes }
}

/// Returns the archived records that the entry `index` has changed, if any. The first `leases`
/// lease changes in the batch belong to earlier entries.
fn record_changes(
    batch: &mut ApplyBatch,
    index: Index,
    leases: usize,
) -> Result<Option<RecordChanges>, StorageFailure> {
    let mut record_keys = batch.overlay.take_archived();
    for LeaseChange::Granted { id, .. } | LeaseChange::Ended { id } in
        &batch.output.leases[leases..]
    {
        record_keys.push((Table::Lease, lease_key(*id)));
    }
    if record_keys.is_empty() {
        return Ok(None);
    }

    let with_value = |(table, key): (Table, Bytes)| {
        batch.view().get(table, &key).map(|value| ((table, key), value))
    };
    Ok(Some(RecordChanges {
        position: Position { revision: batch.state.revision, index },
        time: batch.entry.authors.time().unwrap_or_default(),
        is_complete: false,
        writes: record_keys.into_iter().map(with_value).collect::<Result<_, _>>()?,
    }))
}

/// Entries that are being applied batch by batch.
#[derive(Debug)]
pub struct ApplyProgress {
    rest: std::vec::IntoIter<CommittedEntry>,
    output: ApplyOutput,
}

impl ApplyProgress {
    /// The results of the entries written so far.
    pub fn output(&self) -> &ApplyOutput {
        &self.output
    }

    /// Takes the results of the entries written so far, so that they need not stay in memory.
    pub fn take_output(&mut self) -> ApplyOutput {
        std::mem::take(&mut self.output)
    }
}

/// A batch that ends after a complete entry, and the state after it.
pub(crate) struct PreparedBatch {
    pub(crate) writes: StateBatch,
    pub(crate) state: AppliedState,
    revoked: bool,
    /// The changes to archived records, for the journal.
    records: Vec<RecordChanges>,
    output: ApplyOutput,
}

impl PreparedBatch {
    pub(crate) fn of(mut batch: ApplyBatch, index: Index, term: Term) -> Self {
        batch.write_history();

        // The index is in the same batch as the changes, so that no entry is applied twice (thesis,
        // §3.8).
        batch.state.applied.index = index;
        batch.state.applied.term = term;
        batch.overlay.put(Table::Meta, meta::APPLIED, &batch.state.applied);
        batch.overlay.put(Table::Meta, meta::REVISION, &batch.state.revision);
        batch.overlay.put(Table::Meta, meta::USED, &batch.state.used);
        if batch.output.forget_log {
            batch.overlay.put(Table::Meta, meta::ERASE_TO, &index);
        }

        Self {
            state: batch.state.clone(),
            revoked: batch.revoked,
            records: Vec::new(),
            output: std::mem::take(&mut batch.output),
            writes: batch.into_writes(),
        }
    }
}
