//! The events of past revisions, for watchers that are catching up.
//!
//! Events are ordered, and are complete from the compacted revision on. Each revision is returned
//! as a whole, except that a very large rollback or delete can be read in parts.

use bytes::Bytes;
use raft_kv_types::error::{Rejection, StorageFailure};
use raft_kv_types::{Event, EventKind, KeyValue, Revision, RevisionEvents};

use crate::apply::error::ApplyError;
use crate::kv::versions::version_made;
use crate::tables::format::{
    ChangeRecord, SupersededVersion, VersionRecord, damaged, load, log_key, logged_changes,
    past_key, split_log,
};
use crate::tables::{StateView, Table};

/// Returns the changes of the existing revisions in `from..=to`, up to `max_bytes` of keys and
/// values but at least one revision. Events at the compacted revision have no `prev`, because it
/// was removed.
///
/// `part` is the part of the first revision at which to start. If that revision is larger than
/// `max_bytes`, only some of its events are returned, together with the part to continue with.
pub fn history(
    view: &dyn StateView,
    compacted: Revision,
    (from, part): (Revision, u32),
    to: Revision,
    max_bytes: usize,
) -> Result<(Vec<RevisionEvents>, Option<u32>), ApplyError> {
    if from < compacted {
        return Err(Rejection::Compacted { requested: from, compacted }.into());
    }

    let mut batch = EventBatch::new(view, compacted, true, max_bytes);
    if to < from || to <= 0 {
        return Ok((batch.changes, None));
    }

    'records: for record in records(view, (from, part)) {
        for (position, changes) in
            record?.positions().filter(|((revision, _), _)| *revision >= from)
        {
            if position.0 > to || !batch.add(position, changes)? {
                break 'records;
            }
        }
    }
    Ok((batch.changes, batch.rest))
}

/// A revision and a part number. Only a very large revision has parts other than 0.
pub type HistoryPosition = (Revision, u32);

/// A record of the history: the changed keys of some revisions, without values.
pub struct KeyRecord {
    /// The last position in the record.
    pub end: HistoryPosition,
    changes: Vec<(Revision, ChangeRecord)>,
}

impl KeyRecord {
    /// Returns the record's positions in order, each with its changes.
    pub fn positions(
        &self,
    ) -> impl Iterator<Item = (HistoryPosition, impl Iterator<Item = &ChangeRecord>)> {
        let revisions = self.changes.chunk_by(|(one, _), (next, _)| one == next);
        revisions.map(|all| ((all[0].0, self.end.1), all.iter().map(|(_, change)| change)))
    }

    /// Returns the record's changes for one revision.
    pub fn changes_of(&self, revision: Revision) -> impl Iterator<Item = &ChangeRecord> {
        let first = self.changes.partition_point(|(other, _)| *other < revision);
        self.changes[first..]
            .iter()
            .map_while(move |(other, change)| (*other == revision).then_some(change))
    }
}

/// Returns the records, starting with the record that contains this position.
pub fn records(
    view: &dyn StateView,
    (revision, part): HistoryPosition,
) -> impl Iterator<Item = Result<KeyRecord, StorageFailure>> {
    view.scan(Table::Log, &log_key(revision.max(0), part), None).map(|pair| {
        let (key, value) = pair?;
        Ok(KeyRecord { end: split_log(&key)?, changes: logged_changes(&key, value)? })
    })
}

/// Turns changes into events by loading their values, up to a size limit.
pub struct EventBatch<'a> {
    view: &'a dyn StateView,
    compacted: Revision,
    with_previous: bool,
    bytes: usize,
    max_bytes: usize,
    /// Either complete revisions, or the beginning of a single revision.
    pub changes: Vec<RevisionEvents>,
    /// In the second case, the part to continue with.
    pub rest: Option<u32>,
}

impl<'a> EventBatch<'a> {
    /// Creates an empty batch. Events receive their `prev` only if `with_previous` is set and their
    /// revision is after `compacted`.
    pub fn new(
        view: &'a dyn StateView,
        compacted: Revision,
        with_previous: bool,
        max_bytes: usize,
    ) -> Self {
        let changes = Vec::new();
        Self { view, compacted, with_previous, bytes: 0, max_bytes, changes, rest: None }
    }

    /// Adds the changes of the next position. Returns false if the batch is complete without them.
    pub fn add<'c>(
        &mut self,
        (revision, part): HistoryPosition,
        changes: impl Iterator<Item = &'c ChangeRecord>,
    ) -> Result<bool, StorageFailure> {
        let continues = self.changes.last().is_some_and(|change| change.revision == revision);
        if continues && self.bytes >= self.max_bytes && self.changes.len() == 1 {
            self.rest = Some(part);
            return Ok(false);
        }

        let with_previous = self.with_previous && revision > self.compacted;
        let mut events = Vec::new();
        for change in changes {
            let event = event(self.view, revision, change, with_previous)?;
            // Count the event itself too: it is larger than a short key, and a delete has no value.
            self.bytes += size_of::<Event>() + event.kv.key.len() + event.kv.value.len();
            self.bytes += event.prev.as_ref().map_or(0, |prev| prev.key.len() + prev.value.len());
            events.push(event);
        }

        if self.bytes > self.max_bytes
            && self.changes.first().is_some_and(|first| first.revision != revision)
        {
            // Include a revision completely or not at all.
            self.changes.retain(|change| change.revision != revision);
            return Ok(false);
        }

        match self.changes.last_mut() {
            Some(change) if continues => change.events.extend(events),
            _ => self.changes.push(RevisionEvents { revision, events }),
        }
        Ok(true)
    }
}

fn event(
    view: &dyn StateView,
    revision: Revision,
    logged: &ChangeRecord,
    with_previous: bool,
) -> Result<Event, StorageFailure> {
    let ChangeRecord { kind, superseded, .. } = *logged;

    // Copy the key, because a slice would keep the whole record in memory.
    let key = Bytes::copy_from_slice(&logged.key);
    let prev = if superseded == 0 || !with_previous {
        None
    } else {
        let past: Option<SupersededVersion> = load(view, Table::Past, &past_key(&key, superseded))?;
        Some(known(past.map(|past| past.stored))?.load(view, key.clone())?)
    };

    let kv = match kind {
        EventKind::Put => known(version_made(view, &key, revision)?)?.load(view, key)?,
        EventKind::Delete => {
            KeyValue { key, mod_revision: revision, value: Bytes::new(), ..KeyValue::default() }
        }
    };
    Ok(Event { kind, kv, prev })
}

fn known(version: Option<VersionRecord>) -> Result<VersionRecord, StorageFailure> {
    version.ok_or_else(|| damaged(Table::Past, "a readable version is missing"))
}
