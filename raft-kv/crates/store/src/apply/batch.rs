//! A batch of entries while it is applied: pending writes, the revision, and the results to publish
//! once the batch is stored.
//!
//! Only this module creates revisions. [`ApplyBatch::seal`] combines all changes since the last
//! call into exactly one new revision, or none if nothing changed.

use std::collections::BTreeMap;
use std::rc::Rc;
use std::sync::Arc;

use bytes::Bytes;
use raft_kv_types::error::{Rejection, StorageFailure};
use raft_kv_types::{
    ClusterVersion, Event, EventKind, KeyValue, LeaseId, NodeId, Retention, Revision,
    RevisionEvents, SnapshotMeta, Term,
};

use super::overlay::Overlay;
use crate::auth::Authorizer;
use crate::command::proposal::ProposalResult;
use crate::history::authors::EntryAuthors;
use crate::history::points;
use crate::history::retention_record::RetentionRecord;
use crate::lease;
use crate::lease::LeaseChange;
use crate::limits::RECENT_CHANGES_BYTES;
use crate::quota::active_alarms::ActiveAlarms;
use crate::quota::live_usage::LiveUsage;
use crate::sizes::change_size;
use crate::tables::format::{
    ChangeRecord, LogRecord, StoredValue, SupersededVersion, VersionRecord, attached_key, load,
    load_meta, log_key, meta, past_key, value_key,
};
use crate::tables::{StateBatch, StateView, Table};

/// The number of changes after which the revisions of one log entry continue in another record. A
/// read of one revision decodes all changes of its record.
const CHANGES_PER_RECORD: usize = 64;

/// What the results of the ranges in a transaction are needed for. They never change the state.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub enum ReadResults {
    /// Nothing at this member, so the ranges are not read.
    #[default]
    Ignored,
    /// The response to a client of this member.
    Returned,
    /// The response that every member stores for a retry.
    Stored,
}

/// The results of applying a batch of entries. They can be published, because the batch has been
/// written.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct ApplyOutput {
    /// One result for each proposal, in order, including membership changes that a request waits
    /// for.
    pub outcomes: Vec<ProposalResult>,
    /// The new revisions in ascending order. Every event contains the previous version of its key,
    /// unless nobody [wants it](crate::StateMachine::want_previous), or the batch has too many.
    pub changes: Vec<RevisionEvents>,
    /// Whether the members or their records changed.
    pub members_changed: bool,
    /// Leases that were granted or ended, in order.
    pub leases: Vec<LeaseChange>,
    /// Revisions of large rollbacks and deletes whose events are not held in memory. They are
    /// missing in `changes` and must be read from the store.
    pub large: Vec<Revision>,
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

/// An applied change, for the audit log.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct AuditEvent {
    /// Its log entry. After a restart, a member may apply an entry again.
    pub index: raft_kv_types::Index,
    /// Its name, which is that of a command if there is one.
    pub action: &'static str,
    /// Its author.
    pub caller: String,
    /// The member that has received the request.
    pub through: String,
    /// What it is about; empty if that is the cluster.
    pub object: String,
}

/// What the state machine keeps in memory of its store. It equals the records in the `Meta` table.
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
    pub disk_share: Option<u64>,
    /// The cluster version.
    pub cluster_version: ClusterVersion,
}

impl AppliedState {
    /// Reads it from the store.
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
        })
    }
}

/// The settings of a state machine.
#[derive(Clone, Copy, Debug)]
pub struct ApplyOptions {
    /// The number of keys that one step of a rollback or a large delete processes.
    pub step_keys: usize,
    /// The member and the incarnation whose requests get the results of their ranges.
    pub clients: Option<(NodeId, u64)>,
    /// Whether the event of a put has the previous version even if its value must be read.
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
}

/// The command that is being executed. It is reset after each one.
#[derive(Default)]
pub struct CurrentCommand {
    /// The node that sent it over the network, if any.
    pub sender: Option<NodeId>,
    /// The member that has proposed it. The leader has verified that.
    pub proposer: NodeId,
    /// Whether its caller [is limited](Authorizer::is_limited).
    pub is_limited: bool,
    pub may_change_points: bool,
    pub read_results: ReadResults,
}

/// What most commands need from the store, so that a batch reads it only once.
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
    events: Vec<Event>,
    /// The same changes as they will be logged.
    changes: Vec<ChangeRecord>,
}

/// Completed revisions whose record in [`Table::Log`] is not written yet.
#[derive(Default)]
struct UnloggedRevisions {
    changes: Vec<ChangeRecord>,
    last: Revision,
    /// [`LiveUsage::history`] before the first of them.
    history_before: u64,
}

/// The state while a batch of entries is applied.
pub struct ApplyBatch<'a> {
    /// Pending writes on top of the store.
    pub overlay: Overlay<'a>,
    /// The state with these writes. Its index and term are set at the end of the batch.
    pub state: AppliedState,
    /// The size of the live keys before the current command.
    pub used_before: LiveUsage,
    pub options: ApplyOptions,
    pub entry: CurrentEntry,
    pub command: CurrentCommand,
    pub cache: BatchCache,
    open: OpenRevision,
    unlogged: UnloggedRevisions,
    /// The size of the keys and values that this batch has written and replaced. They stay in memory.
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
            overlay: Overlay::new(view),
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
        self.state.revision + 1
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
        let next = self.next();
        let stored = VersionRecord {
            create_revision: before.as_ref().map_or(next, |before| before.create_revision),
            mod_revision: next,
            version: before.as_ref().map_or(1, |before| before.version + 1),
            lease,
            value: StoredValue::place(&value),
        };
        self.note_changed(EventKind::Put, &key, before.as_ref());
        self.bytes += change_size(key.len(), value.len());
        let lease_before = before.as_ref().map_or(0, |before| before.lease);
        let replaced = before.as_ref().map(VersionRecord::value_len);
        let len_before = replaced.unwrap_or(0);
        self.state.used.put(&key, replaced, value.len())?;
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
        self.open.events.push(Event { kind: EventKind::Put, kv, prev });
        Ok(())
    }

    /// Deletes `key` in the revision in progress. `before` is the current version.
    pub fn delete(&mut self, key: Bytes, before: VersionRecord) -> Result<(), StorageFailure> {
        self.note_changed(EventKind::Delete, &key, Some(&before));
        if let Some(pin) = self.state.pins.newest_of(&key) {
            let deleted = self.next();
            points::note_delete(&mut self.overlay, pin, &key, &before, deleted)?;
        }
        self.state.used.delete(&key, before.value_len())?;
        if before.lease != 0 {
            self.overlay.remove(Table::Attached, attached_key(before.lease, &key));
            lease::release(&mut self.overlay, before.lease, &key, before.value_len())?;
        }
        let prev = self.supersede(&key, before)?;
        self.overlay.remove(Table::Live, key.clone());
        let kv = KeyValue { key, mod_revision: self.next(), ..KeyValue::default() };
        self.open.events.push(Event { kind: EventKind::Delete, kv, prev });
        Ok(())
    }

    /// Moves the record of a version to the `Past` table. A separately stored value stays where it
    /// is. Returns the version for its event, unless that needs a read which nobody wants.
    fn supersede(
        &mut self,
        key: &Bytes,
        before: VersionRecord,
    ) -> Result<Option<KeyValue>, StorageFailure> {
        let end = self.next();
        assert!(before.mod_revision < end, "a key changes at most once in a revision");
        let past = SupersededVersion { end, stored: before };
        self.overlay.put(Table::Past, past_key(key, past.stored.mod_revision), &past);
        self.bytes += change_size(key.len(), past.stored.value_len());

        if let StoredValue::Separate(_) = past.stored.value {
            // More than the hub keeps would only be dropped. Watchers then read from the history.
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
            // The revision was raised since then.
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

    /// Writes the record of the revisions that were completed since the last one. Must be called
    /// after each entry, because all members must write the same records.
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

    /// Writes the record of the changes since the last call, as one part of the revision that a
    /// rollback or a large delete makes. Returns the number of events; if there are none, no record
    /// is written. With `of_many`, the events are not kept in memory, and watchers read them from
    /// the store.
    pub fn finish_part(&mut self, part: u32, of_many: bool) -> u64 {
        let events = std::mem::take(&mut self.open.events);
        if events.is_empty() {
            return 0;
        }
        let revision = self.next();
        self.entry.authors.note_revision();
        let changes = std::mem::take(&mut self.open.changes);
        let record =
            LogRecord::encode(self.used_before.history, &changes, &self.entry.authors.take());
        self.overlay.write(Table::Log, log_key(revision, part), Some(record));
        let many = events.len() as u64;
        if !of_many {
            self.output.changes.push(RevisionEvents { revision, events });
        }
        many
    }

    /// Completes the revision whose parts were written.
    pub fn finish_parts(&mut self) {
        self.state.revision += 1;
    }

    /// Records that a rollback point keeps a prefix at this revision.
    pub fn pin(&mut self, revision: Revision, prefix: Bytes) {
        Arc::make_mut(&mut self.state.pins).insert(revision, prefix);
    }

    /// Reads the revisions of all rollback points again.
    pub fn repin(&mut self) -> Result<(), StorageFailure> {
        self.state.pins = Arc::new(points::pins(self.view())?);
        Ok(())
    }

    /// Adds a change to the record of the revision. Also records that the key changed after the
    /// newest rollback point, unless that is recorded already.
    fn note_changed(&mut self, kind: EventKind, key: &Bytes, before: Option<&VersionRecord>) {
        self.state.used.add_history(key, before.map_or(0, VersionRecord::value_len));
        self.open.changes.push(ChangeRecord {
            kind,
            key: key.clone(),
            superseded: before.map_or(0, |before| before.mod_revision),
            inline: before.is_some_and(|before| matches!(before.value, StoredValue::Inline(_))),
            ends_revision: false,
        });
        let Some(pin) = self.state.pins.newest_of(key) else { return };
        if before.is_none_or(|before| before.mod_revision <= pin) {
            self.overlay.put(Table::Changed, points::changed_key(pin, key), &());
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

    /// Ends the batch, and returns all its writes.
    pub fn into_writes(self) -> StateBatch {
        self.overlay.into_batch()
    }

    /// The current state, including pending writes.
    pub fn view(&self) -> &dyn StateView {
        &self.overlay
    }
}
