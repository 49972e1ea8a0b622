//! A batch of entries that is being applied: its pending writes, its revision, and the results to
//! publish once the batch has been stored.
//!
//! Only this module creates revisions. [`ApplyBatch::finish_revision`] combines all changes since
//! the last call into exactly one new revision, or none if nothing changed. A [job](crate::job)
//! instead [stages](ApplyBatch::stage) its revision in parts.

use std::collections::BTreeMap;
use std::rc::Rc;
use std::sync::Arc;

use bytes::Bytes;
use raft_kv_types::error::{Rejection, StorageFailure};
use raft_kv_types::footprint::Footprint;
use raft_kv_types::time::to_millis;
use raft_kv_types::{
    ClusterVersion, Event, EventKind, KeyValue, LeaseId, NodeId, Retention, Revision,
    RevisionEvents, SnapshotMeta, Term,
};

use super::error::ApplyError;
use super::overlay::Overlay;
use crate::auth::Authorizer;
use crate::command::CommandResponse;
use crate::command::proposal::ProposalResult;
use crate::history::authors::{AuthorReader, EntryAuthors};
use crate::history::gaps::{Gap, Gaps};
use crate::history::points;
use crate::history::retention_record::{DiskShare, RetentionRecord};
use crate::job::record::{Job, LargeRevision, StagedRevision, Work};
use crate::job::unstaged_view::is_staged;
use crate::kv::versions::version_at;
use crate::lease;
use crate::lease::LeaseChange;
use crate::limits::RECENT_CHANGES_BYTES;
use crate::mutation;
use crate::quota::active_alarms::ActiveAlarms;
use crate::quota::disk_limit::DiskLimit;
use crate::quota::live_usage::LiveUsage;
use crate::tables::format::{
    ChangeRecord, LogRecord, StoredValue, SupersededVersion, VersionRecord, attached_key,
    changed_key, damaged, load, load_meta, log_key, logged_changes, meta, past_key, value_key,
};
use crate::tables::{StateBatch, StateView, Table};

/// Once a history record contains this many changes, the entry's later revisions go into a new
/// record. This bounds the cost of reading one revision, which decodes all changes in its record.
const CHANGES_PER_RECORD: usize = 64;

/// The purpose for which the results of a transaction's ranges are needed. They never affect the
/// state.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub enum ReadResults {
    /// This member does not need them, so the ranges are not read.
    #[default]
    Ignored,
    /// They are returned to a client of this member.
    Returned,
    /// They are part of the response that every member stores for retries.
    Stored,
}

/// The results of applying a batch of entries. The batch has been written, so they are safe to
/// publish.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct ApplyOutput {
    /// One result for each proposal, in order, including membership changes that a request waits
    /// for. A proposal that starts a job has a second result when the job ends.
    pub outcomes: Vec<ProposalResult>,
    /// The new revisions, in ascending order. Every event contains the previous version of its key,
    /// unless nobody [wants it](crate::StateMachine::want_previous) or the batch has already read
    /// too many previous values.
    pub changes: Vec<RevisionEvents>,
    /// Whether the members or their records changed.
    pub members_changed: bool,
    /// The leases that were granted, revoked or expired, in order.
    pub leases: Vec<LeaseChange>,
    /// The revisions of large rollbacks and deletes, whose events are not held in memory. They are
    /// missing from `changes` and must be read from the store.
    pub large: Vec<LargeRevision>,
    /// The revision of users and roles, if it changed.
    pub auth_changed: Option<u64>,
    /// Whether the trusted roots, the nodes or the join tokens changed.
    pub trust_changed: bool,
    /// Whether a node was removed or excluded.
    pub revoked: bool,
    /// Whether alarms were activated or deactivated.
    pub alarms_changed: bool,
    /// Whether the recorded incarnation of a member changed or was removed.
    pub incarnations_changed: bool,
    /// Whether the log up to this point must be erased, because it contains secrets that are sealed
    /// with a retired key.
    pub forget_log: bool,
    /// The changes for the audit log.
    pub audit: Vec<AuditEvent>,
}

impl ApplyOutput {
    /// Adds the results of later entries.
    pub fn append(&mut self, later: Self) {
        self.large.extend(later.large);
        append_or_take(&mut self.outcomes, later.outcomes);
        append_or_take(&mut self.changes, later.changes);
        self.members_changed |= later.members_changed;
        self.leases.extend(later.leases);
        self.auth_changed = later.auth_changed.or(self.auth_changed);
        self.trust_changed |= later.trust_changed;
        self.revoked |= later.revoked;
        self.alarms_changed |= later.alarms_changed;
        self.incarnations_changed |= later.incarnations_changed;
        self.audit.extend(later.audit);
        self.forget_log |= later.forget_log;
    }
}

/// Appends `later` to `list`, without copying the items in the usual case that `list` is empty.
fn append_or_take<T>(list: &mut Vec<T>, later: Vec<T>) {
    if list.is_empty() { *list = later } else { list.extend(later) }
}

/// An applied change, for the audit log.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct AuditEvent {
    /// The log entry that made the change. After a restart, a member may apply an entry, and log
    /// it, again.
    pub index: raft_kv_types::Index,
    /// The name of the action, which matches the corresponding CLI command if there is one.
    pub action: &'static str,
    /// Who requested the change.
    pub caller: String,
    /// The member that received the request.
    pub through: String,
    /// The object that the change applies to; empty for the cluster as a whole.
    pub object: String,
}

/// The part of the state that the state machine keeps in memory. It always matches the records in
/// the `Meta` table.
#[derive(Clone, Debug)]
pub struct AppliedState {
    /// The last applied entry and the membership at that entry.
    pub applied: SnapshotMeta,
    /// The current revision.
    pub revision: Revision,
    /// The oldest readable revision.
    pub compacted: Revision,
    /// The revisions of all rollback points, in ascending order.
    pub pins: Arc<points::Pins>,
    /// The size of the live keys.
    pub used: LiveUsage,
    /// The quota for live keys and values, in bytes.
    pub quota: Option<u64>,
    /// The limits on the history.
    pub retention: Retention,
    /// See [`RetentionRecord::disk_share`].
    pub disk_share: DiskShare,
    /// The cluster version.
    pub cluster_version: ClusterVersion,
    /// The running job, if any.
    pub job: Option<Arc<Job>>,
}

impl AppliedState {
    /// Reads this part of the state from the store.
    pub fn load(view: &dyn StateView) -> Result<Self, StorageFailure> {
        let RetentionRecord { retention, disk_share, .. } = RetentionRecord::load(view)?;
        Ok(Self {
            applied: load_meta(view, meta::APPLIED)?,
            revision: load_meta(view, meta::REVISION)?,
            compacted: load_meta(view, meta::COMPACTED)?,
            pins: Arc::new(points::pins(view)?),
            used: load_meta(view, meta::USED)?,
            quota: load_meta(view, meta::QUOTA)?,
            retention,
            disk_share,
            cluster_version: load_meta(view, meta::CLUSTER_VERSION)?,
            job: Job::load(view)?.map(Arc::new),
        })
    }

    /// Whether the running job leaves no revision for other writes.
    pub fn is_out_of_revisions(&self) -> bool {
        self.job.as_ref().is_some_and(|job| job.blocks_all_writes(self.revision))
    }
}

/// The settings of a state machine.
#[derive(Clone, Copy, Debug)]
pub struct ApplyOptions {
    /// The number of keys that one step of a rollback or a large delete processes.
    pub step_keys: usize,
    /// The member and incarnation whose requests need the results of their ranges.
    pub clients: Option<(NodeId, u64)>,
    /// Whether the event of a put includes the previous version even if its value must be read from
    /// disk.
    pub wants_previous: bool,
}

impl Default for ApplyOptions {
    fn default() -> Self {
        Self { step_keys: crate::limits::APPLY_STEP_KEYS, clients: None, wants_previous: true }
    }
}

/// The entry that is being applied.
#[derive(Default)]
pub struct CurrentEntry {
    pub index: raft_kv_types::Index,
    pub term: Term,
    pub authors: EntryAuthors,
    pub disk_limit: DiskLimit,
}

/// The command that is being executed. This is reset after each command.
#[derive(Default)]
pub struct CurrentCommand {
    /// The node that sent the command over the network, if any.
    pub sender: Option<NodeId>,
    /// The member that proposed the command, as verified by the leader.
    pub proposer: NodeId,
    /// Whether the caller [is limited](Authorizer::is_limited).
    pub is_limited: bool,
    pub may_change_points: bool,
    pub read_results: ReadResults,
    /// Whether the command has changed a key that must wait for the running rollback.
    pub conflicts_with_job: bool,
    /// The job that the command [starts](ApplyBatch::start_job).
    pub new_job: Option<Work>,
}

/// Data that most commands need from the store, cached so that a batch reads it only once.
#[derive(Default)]
pub struct BatchCache {
    /// The permissions of callers by their names. Cleared whenever users or roles change.
    pub authorizers: BTreeMap<Option<String>, Rc<Authorizer>>,
    /// Whether nodes may send commands. Cleared whenever roots, nodes or members may have changed.
    pub node_checks: BTreeMap<NodeId, Result<(), Rejection>>,
    pub alarms: Option<ActiveAlarms>,
}

/// The revision in progress. Empty between commands.
#[derive(Default)]
struct OpenRevision {
    /// The revision's number while a job is staging it. Otherwise, it directly follows the current
    /// revision.
    staged_as: Option<Revision>,
    events: Vec<Event>,
    /// The same changes as they will be logged.
    changes: Vec<ChangeRecord>,
}

impl OpenRevision {
    fn add_event(&mut self, event: Event) {
        // Most revisions have a single event. A vector would allocate room for four, which the watch
        // hub would then have to give back.
        if self.events.is_empty() {
            self.events.reserve_exact(1);
        }
        self.events.push(event);
    }
}

/// Completed revisions whose record in [`Table::Log`] is not written yet.
#[derive(Default)]
struct UnloggedRevisions {
    changes: Vec<ChangeRecord>,
    last: Revision,
    /// The value of [`LiveUsage::history`] before the first of these revisions.
    history_before: u64,
}

/// The state while a batch of entries is applied.
pub struct ApplyBatch<'a> {
    /// Pending writes on top of the store.
    pub overlay: Overlay<'a>,
    /// The state including these writes. Its index and term are set at the end of the batch.
    pub state: AppliedState,
    /// The size of the live keys before the current command.
    pub used_before: LiveUsage,
    pub options: ApplyOptions,
    pub entry: CurrentEntry,
    pub command: CurrentCommand,
    pub cache: BatchCache,
    open: OpenRevision,
    unlogged: UnloggedRevisions,
    /// The size of the keys and values that this batch has written or replaced, all of which stay
    /// in memory until it is stored.
    pub bytes: usize,
    /// The size of the previous values that were read for events.
    previous_bytes: usize,
    pub output: ApplyOutput,
    /// Whether a node was removed in this batch. The batch must then be flushed, so that a crash
    /// cannot undo the removal.
    pub revoked: bool,
}

impl<'a> ApplyBatch<'a> {
    /// Creates a batch without pending changes on top of `view`.
    pub fn new(view: &'a dyn StateView, state: &AppliedState) -> Self {
        Self {
            overlay: Overlay::new(view, state.job.as_deref().and_then(Job::hidden_revision)),
            state: state.clone(),
            used_before: state.used,
            options: ApplyOptions::default(),
            entry: CurrentEntry { term: state.applied.term, ..CurrentEntry::default() },
            command: CurrentCommand::default(),
            cache: BatchCache::default(),
            open: OpenRevision::default(),
            unlogged: UnloggedRevisions::default(),
            bytes: 0,
            previous_bytes: 0,
            output: ApplyOutput::default(),
            revoked: false,
        }
    }

    /// The revision in progress.
    pub fn next(&self) -> Revision {
        self.open.staged_as.unwrap_or(self.state.revision + 1)
    }

    /// Turns the current command into a job, and returns its preliminary response. The command has
    /// to wait if another job is running.
    pub fn start_job(&mut self, work: Work) -> Result<CommandResponse, ApplyError> {
        if self.state.job.is_some() {
            return Err(Rejection::BlockedByJob.into());
        }
        self.command.new_job = Some(work);
        Ok(CommandResponse::JobStarted)
    }

    /// Sets the job that the following reads and writes have to respect. There is none while the
    /// job's own step is executed.
    pub fn set_job(&mut self, job: Option<Job>) {
        self.overlay.hidden_revision = job.as_ref().and_then(Job::hidden_revision);
        self.state.job = job.map(Arc::new);
    }

    /// Reconciles a change of `key` with the running rollback, if there is one. `lease` is the lease
    /// of the version that is written or deleted.
    ///
    /// The result must be the same as if the whole rollback happened after the change. A rollback
    /// leaves leased keys alone, so changes to them can go ahead. Any other change to a key that it
    /// covers would be reverted right away, and has to wait instead.
    fn reconcile_with_rollback(
        &mut self,
        kind: EventKind,
        key: &Bytes,
        lease: LeaseId,
    ) -> Result<(), StorageFailure> {
        let Some(job) = &self.state.job else { return Ok(()) };
        let Some(rollback) = job.rollback().filter(|rollback| rollback.covers(key)) else {
            return Ok(());
        };
        self.command.conflicts_with_job |= lease == 0 && !mutation!(WriteDuringRollback);

        let has_passed_key = *key <= rollback.last_key;
        if !has_passed_key {
            return Ok(());
        }

        let Some(staged) = job.revision() else { return Ok(()) };
        self.command.conflicts_with_job |= is_staged(self.view(), staged, key)?;

        // The rollback skipped this key, but without its lease the key has to be restored after all.
        if kind == EventKind::Delete {
            let wanted = version_at(self.view(), key, Some(rollback.target))?;
            if wanted.is_some_and(|version| version.lease == 0) {
                points::add_revisit(&mut self.overlay, key);
            }
        }
        Ok(())
    }

    /// Returns the current version of `key`, without reading its value.
    pub fn live(&self, key: &[u8]) -> Result<Option<VersionRecord>, StorageFailure> {
        load(&self.overlay, Table::Live, key)
    }

    /// Writes `key` in the revision in progress. `before` is the current version.
    pub fn put(
        &mut self,
        key: Bytes,
        value: Bytes,
        lease: LeaseId,
        before: Option<VersionRecord>,
    ) -> Result<(), StorageFailure> {
        self.reconcile_with_rollback(EventKind::Put, &key, lease)?;

        let next = self.next();
        let stored = VersionRecord {
            create_revision: before.as_ref().map_or(next, |before| before.create_revision),
            mod_revision: next,
            version: before.as_ref().map_or(1, |before| before.version + 1),
            lease,
            value: StoredValue::place(&value),
        };

        self.note_changed(EventKind::Put, &key, before.as_ref());
        self.bytes += Footprint::Change.of(key.len(), value.len());

        let lease_before = before.as_ref().map_or(0, |before| before.lease);
        let len_before = before.as_ref().map_or(0, VersionRecord::value_len);
        self.state.used.change(&key, before.as_ref(), Some(&stored))?;

        // Keep the lease's size and its index of attached keys up to date.
        if (lease_before, len_before) != (lease, value.len()) {
            if lease_before != 0 {
                lease::release(&mut self.overlay, lease_before, &key, len_before)?;
            }
            if lease != 0 {
                lease::hold(&mut self.overlay, lease, &key, value.len())?;
            }
        }

        if lease_before != 0 && lease_before != lease {
            self.overlay.remove(Table::Attached, attached_key(lease_before, &key));
        }
        if lease != 0 && lease_before != lease {
            self.overlay.write(Table::Attached, attached_key(lease, &key), Some(Bytes::new()));
        }

        let prev = before.map(|before| self.supersede(&key, before)).transpose()?.flatten();
        self.overlay.put(Table::Live, key.clone(), &stored);
        if matches!(stored.value, StoredValue::Separate(_)) {
            self.overlay.write(Table::Values, value_key(&key, next), Some(value.clone()));
        }

        let kv = KeyValue { value, ..stored.without_value(key) };
        self.open.add_event(Event { kind: EventKind::Put, kv, prev });
        Ok(())
    }

    /// Deletes `key` in the revision in progress. `before` is the current version.
    pub fn delete(&mut self, key: Bytes, before: VersionRecord) -> Result<(), StorageFailure> {
        self.reconcile_with_rollback(EventKind::Delete, &key, before.lease)?;

        self.note_changed(EventKind::Delete, &key, Some(&before));
        if let Some(pin) = self.state.pins.newest_before(&key, self.next()) {
            let deleted = self.next();
            points::note_delete(&mut self.overlay, pin, &key, &before, deleted)?;
        }

        self.state.used.change(&key, Some(&before), None)?;
        if before.lease != 0 {
            self.overlay.remove(Table::Attached, attached_key(before.lease, &key));
            lease::release(&mut self.overlay, before.lease, &key, before.value_len())?;
        }

        let prev = self.supersede(&key, before)?;
        self.overlay.remove(Table::Live, key.clone());
        let kv = KeyValue { key, mod_revision: self.next(), ..KeyValue::default() };
        self.open.add_event(Event { kind: EventKind::Delete, kv, prev });
        Ok(())
    }

    /// Moves the record of a version to the `Past` table; a separately stored value stays where it
    /// is. Returns the version for the event, unless that would require a read that nobody wants.
    fn supersede(
        &mut self,
        key: &Bytes,
        before: VersionRecord,
    ) -> Result<Option<KeyValue>, StorageFailure> {
        let end = self.next();
        assert!(before.mod_revision < end, "a key changes at most once in a revision");

        let past = SupersededVersion { end, stored: before };
        self.overlay.put(Table::Past, past_key(key, past.stored.mod_revision), &past);
        self.bytes += Footprint::Change.of(key.len(), past.stored.value_len());

        if let StoredValue::Separate(_) = past.stored.value {
            // The watch hub would only drop anything beyond this amount. Watchers then read it from
            // the history.
            if !self.options.wants_previous || self.previous_bytes >= RECENT_CHANGES_BYTES {
                return Ok(None);
            }
            self.previous_bytes += past.stored.value_len();
        }
        past.stored.load(&self.overlay, key.clone()).map(Some)
    }

    /// Combines the changes since the last call into one revision, if there are any.
    pub fn finish_revision(&mut self) {
        let history_before = self.used_before.history;
        self.state.used.settle();
        self.used_before = self.state.used;

        let events = std::mem::take(&mut self.open.events);
        if events.is_empty() {
            return;
        }

        if self.unlogged.last != self.state.revision {
            // The revision was raised in between, and a record must cover consecutive revisions.
            self.write_history();
        }

        match self.unlogged.changes.last_mut() {
            Some(last) => last.ends_revision = true,
            None => self.unlogged.history_before = history_before,
        }
        self.unlogged.changes.append(&mut self.open.changes);

        self.entry.authors.note_revision();
        self.state.revision += 1;
        self.unlogged.last = self.state.revision;
        self.output.changes.push(RevisionEvents { revision: self.state.revision, events });

        if self.unlogged.changes.len() >= CHANGES_PER_RECORD {
            self.write_history();
        }
    }

    /// Writes the history record for the revisions that were completed since the previous record.
    /// This must be called after each entry, because members batch entries differently but must all
    /// write the same records.
    pub fn write_history(&mut self) {
        if !self.unlogged.changes.is_empty() {
            let record = LogRecord::encode(
                self.unlogged.history_before,
                &self.unlogged.changes,
                &self.entry.authors.take(),
            );
            self.overlay.write(Table::Log, log_key(self.unlogged.last, 0), Some(record));
            self.unlogged.changes.clear();
        }
    }

    /// Calls `write`, and stages its changes as the next part of a job's revision. If this is the
    /// last part and any key has changed, that revision becomes the current one.
    pub fn stage(
        &mut self,
        staged: &mut StagedRevision,
        is_last: bool,
        write: impl FnOnce(&mut Self) -> Result<(), StorageFailure>,
    ) -> Result<(), StorageFailure> {
        let revision = staged.summary.revision;
        if is_last && staged.parts == 0 && revision == self.next() {
            // Everything fits into one step, so this is an ordinary revision.
            write(self)?;
            staged.summary.add(&self.open.events);
            self.finish_revision();
            return Ok(());
        }

        // Watchers will read these events from the store, and load only the values that they want.
        let wants_previous = std::mem::replace(&mut self.options.wants_previous, false);
        let visible_usage = self.state.used;
        self.state.used = visible_usage.plus(staged.usage);
        self.open.staged_as = Some(revision);
        write(self)?;
        staged.usage = self.state.used.since(visible_usage);
        self.state.used = visible_usage;
        self.options.wants_previous = wants_previous;

        let OpenRevision { events, changes, .. } = std::mem::take(&mut self.open);
        if !events.is_empty() {
            self.write_part(log_key(revision, staged.parts), &changes);
            staged.summary.add(&events);
            staged.parts += 1;
        }
        if is_last && staged.parts > 0 { self.commit(staged) } else { Ok(()) }
    }

    fn write_part(&mut self, key: Bytes, changes: &Vec<ChangeRecord>) {
        self.entry.authors.note_revision();
        let authors = self.entry.authors.take();
        let record = LogRecord::encode(self.state.used.history, changes, &authors);
        self.overlay.write(Table::Log, key, Some(record));
    }

    /// Returns the changes in one part of a staged revision.
    pub fn read_part(&self, key: &Bytes) -> Result<Vec<ChangeRecord>, StorageFailure> {
        let record = self.view().get(Table::Log, key)?;
        let record = record.ok_or_else(|| damaged(Table::Log, "a staged record is missing"))?;
        Ok(logged_changes(key, record)?.into_iter().map(|(_, change)| change).collect())
    }

    /// Makes a staged revision the current one.
    fn commit(&mut self, staged: &StagedRevision) -> Result<(), StorageFailure> {
        let revision = staged.summary.revision;

        // The first part holds the time of the revision and the size of the history before it. Both
        // are out of date by now, and searches rely on them to ascend with the revisions.
        let key = log_key(revision, 0);
        let changes = self.read_part(&key)?;
        self.write_part(key, &changes);

        self.skip_to(revision)?;
        self.state.revision = revision;
        self.state.used = self.state.used.plus(staged.usage);
        self.output.large.push(staged.summary.clone());
        Ok(())
    }

    /// Makes `next` the next revision, and records the [gap](crate::history::gaps) before it.
    pub fn skip_to(&mut self, next: Revision) -> Result<(), StorageFailure> {
        let previous = self.state.revision;
        if next == previous + 1 {
            return Ok(());
        }

        let previous_time =
            AuthorReader::new(self.view()).of(previous)?.map(|by| to_millis(by.time));
        let Gaps(mut gaps) = Gaps::load(self.view())?;
        gaps.retain(|gap| gap.next > self.state.compacted);
        gaps.push(Gap { previous, next, previous_time });
        self.overlay.put(Table::Meta, meta::GAPS, &gaps);
        self.state.revision = next - 1;
        Ok(())
    }

    /// Records that a rollback point keeps a prefix at this revision.
    pub fn pin(&mut self, revision: Revision, prefix: Bytes) {
        Arc::make_mut(&mut self.state.pins).insert(revision, prefix);
    }

    /// Reloads the revisions of all rollback points.
    pub fn repin(&mut self) -> Result<(), StorageFailure> {
        self.state.pins = Arc::new(points::pins(self.view())?);
        Ok(())
    }

    /// Adds a change to the revision's history record. It also notes that the key has changed since
    /// the newest rollback point, unless that has been noted already.
    fn note_changed(&mut self, kind: EventKind, key: &Bytes, before: Option<&VersionRecord>) {
        self.state.used.add_history(key, before.map_or(0, VersionRecord::value_len));
        self.open.changes.push(ChangeRecord {
            kind,
            key: key.clone(),
            superseded: before.map_or(0, |before| before.mod_revision),
            inline: before.is_some_and(|before| matches!(before.value, StoredValue::Inline(_))),
            ends_revision: false,
        });

        let Some(pin) = self.state.pins.newest_before(key, self.next()) else { return };
        if before.is_none_or(|before| before.mod_revision <= pin) {
            self.overlay.put(Table::Changed, changed_key(pin, key), &());
        }
    }

    /// Reverts the current command, which must not have completed a revision.
    pub fn revert(&mut self) -> Result<(), StorageFailure> {
        self.overlay.undo();
        self.open.events.clear();
        self.open.changes.clear();
        self.cache.alarms = None;
        self.state.used = self.used_before;
        if self.command.may_change_points {
            self.command.may_change_points = false;
            self.repin()?;
        }
        Ok(())
    }

    /// Consumes the batch and returns all of its writes.
    pub fn into_writes(self) -> StateBatch {
        self.overlay.into_batch()
    }

    /// The current state, including pending writes.
    pub fn view(&self) -> &dyn StateView {
        &self.overlay
    }
}
