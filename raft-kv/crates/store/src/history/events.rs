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

/// Returns the changes from the position `from` up to and including the revision `to`. The page has
/// at most `max_bytes` of keys and values, but at least one revision or one part of a revision.
/// Events at the compacted revision have no `prev`, because it was removed.
pub fn history(
    view: &dyn StateView,
    compacted: Revision,
    from: HistoryPosition,
    to: Revision,
    max_bytes: usize,
) -> Result<EventPage, ApplyError> {
    if from.revision < compacted {
        return Err(Rejection::Compacted { requested: from.revision, compacted }.into());
    }
    if to < from.revision || to <= 0 {
        return Ok(EventPage::default());
    }

    let mut batch = EventBatch::new(view, compacted, true, max_bytes);
    for record in records(view, from) {
        let record = record?;
        let wanted = record.positions().filter(|(position, _)| position.revision >= from.revision);
        for (position, changes) in wanted {
            if position.revision > to || !batch.add(position, changes)? {
                return Ok(batch.page);
            }
        }
    }
    Ok(batch.page)
}

/// A position in the history. Positions are ordered by revision, and then by part.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct HistoryPosition {
    /// The revision.
    pub revision: Revision,
    /// The part of the revision. Only a very large revision has parts other than 0.
    pub part: u32,
}

impl HistoryPosition {
    /// Returns the position at which `revision` begins.
    pub const fn start_of(revision: Revision) -> Self {
        Self { revision, part: 0 }
    }
}

/// The events that one read of the history returns.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct EventPage {
    /// Either complete revisions, or the beginning of a single revision.
    pub changes: Vec<RevisionEvents>,
    /// In the second case, the part to continue with.
    pub next_part: Option<u32>,
}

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
        revisions.map(|changes| {
            let (revision, _) = changes[0];
            let position = HistoryPosition { revision, part: self.end.part };
            (position, changes.iter().map(|(_, change)| change))
        })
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
    HistoryPosition { revision, part }: HistoryPosition,
) -> impl Iterator<Item = Result<KeyRecord, StorageFailure>> {
    view.scan(Table::Log, &log_key(revision.max(0), part), None).map(|pair| {
        let (key, value) = pair?;
        let (revision, part) = split_log(&key)?;
        Ok(KeyRecord {
            end: HistoryPosition { revision, part },
            changes: logged_changes(&key, value)?,
        })
    })
}

/// Turns changes into events by loading their values, up to a size limit.
pub struct EventBatch<'a> {
    view: &'a dyn StateView,
    compacted: Revision,
    with_previous: bool,
    bytes: usize,
    max_bytes: usize,
    /// The events so far.
    pub page: EventPage,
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
        Self { view, compacted, with_previous, bytes: 0, max_bytes, page: EventPage::default() }
    }

    /// Adds the changes of the next position. Returns false if the batch is complete without them.
    pub fn add<'c>(
        &mut self,
        HistoryPosition { revision, part }: HistoryPosition,
        changes: impl Iterator<Item = &'c ChangeRecord>,
    ) -> Result<bool, StorageFailure> {
        let continues = self.page.changes.last().is_some_and(|change| change.revision == revision);
        if continues && self.bytes >= self.max_bytes && self.page.changes.len() == 1 {
            self.page.next_part = Some(part);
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
            && self.page.changes.first().is_some_and(|first| first.revision != revision)
        {
            // Include a revision completely or not at all.
            self.page.changes.retain(|change| change.revision != revision);
            return Ok(false);
        }

        match self.page.changes.last_mut() {
            Some(change) if continues => change.events.extend(events),
            _ => self.page.changes.push(RevisionEvents { revision, events }),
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
