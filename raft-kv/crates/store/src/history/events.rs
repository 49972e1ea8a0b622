//! The events of past revisions, for watchers that are catching up.
//!
//! Events are ordered and complete from the compacted revision on. Revisions are complete, except
//! that a very large rollback can be read in parts.

use bytes::Bytes;
use raft_kv_types::error::{Rejection, StorageFailure};
use raft_kv_types::{Event, EventKind, KeyValue, Revision, RevisionEvents};

use crate::apply::error::ApplyError;
use crate::kv::versions::version_made;
use crate::tables::format::{
    ChangeRecord, SupersededVersion, VersionRecord, damaged, load, log_key, logged_changes, past_key,
    split_log,
};
use crate::tables::{StateView, Table};

/// Returns the keys and kinds of change in one part of a revision that a large rollback made, or
/// `None` after the last part.
pub fn keys_changed(
    view: &dyn StateView,
    revision: Revision,
    part: u32,
) -> Result<Option<Vec<(EventKind, Bytes)>>, StorageFailure> {
    let key = log_key(revision, part);
    let logged = view.get(Table::Log, &key)?.map(|value| logged_changes(&key, value)).transpose()?;
    Ok(logged.map(|logged| logged.into_iter().map(|(_, one)| (one.kind, one.key)).collect()))
}

/// Returns the changes of the existing revisions in `from..=to`, up to `max_bytes` of keys and
/// values but at least one revision. Events at the compacted revision have no `prev`, because it
/// was removed.
///
/// `part` is the part of the first revision's record to start with. If that revision has more than
/// `max_bytes`, only some of its events are returned, and the part to continue with.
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
    let mut changes: Vec<RevisionEvents> = Vec::new();
    let mut bytes = 0;
    if to < from || to <= 0 {
        return Ok((changes, None));
    }
    for pair in view.scan(Table::Log, &log_key(from.max(0), part), None) {
        let (key, value) = pair?;
        let (_, part) = split_log(&key)?;
        let logged = logged_changes(&key, value)?;
        for of_revision in logged.chunk_by(|(one, _), (next, _)| one == next) {
            let revision = of_revision[0].0;
            if revision < from {
                continue;
            }
            if revision > to {
                return Ok((changes, None));
            }
            let partial_entry = changes.last().is_some_and(|change| change.revision == revision);
            if partial_entry && bytes >= max_bytes && changes.len() == 1 {
                return Ok((changes, Some(part)));
            }
            let mut events = Vec::with_capacity(of_revision.len());
            for (_, one) in of_revision {
                let event = event(view, compacted, revision, one.clone())?;
                bytes += event.kv.key.len() + event.kv.value.len();
                bytes += event.prev.as_ref().map_or(0, |prev| prev.key.len() + prev.value.len());
                events.push(event);
            }
            if bytes > max_bytes && changes.first().is_some_and(|first| first.revision != revision) {
                // Include a revision completely or not at all.
                changes.retain(|change| change.revision != revision);
                return Ok((changes, None));
            }
            match changes.last_mut() {
                Some(change) if partial_entry => change.events.extend(events),
                _ => changes.push(RevisionEvents { revision, events }),
            }
        }
    }
    Ok((changes, None))
}

fn event(
    view: &dyn StateView,
    compacted: Revision,
    revision: Revision,
    logged: ChangeRecord,
) -> Result<Event, StorageFailure> {
    let ChangeRecord { kind, key, superseded, .. } = logged;
    let prev = if superseded == 0 || revision <= compacted {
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
