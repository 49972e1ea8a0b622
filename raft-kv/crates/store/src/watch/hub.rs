//! The hub, which keeps recent events and the position of each watcher.
//!
//! The caller publishes changes with [`WatchHub::publish`], which returns the watchers that have
//! new events. Each of them is [polled](WatchHub::poll) until it is idle. If a poll requests
//! history, the caller reads it from the state machine without holding a lock and
//! [supplies](WatchHub::supply) it.
//!
//! The results of a poll or supply must be sent before the results of later calls. This also
//! applies to [progress notifications](WatchHub::progress).

use std::collections::BTreeMap;

use bytes::Bytes;
use raft_kv_types::error::Rejection;
use raft_kv_types::ext::KeyRangeExt;
use raft_kv_types::validate::range_len;
use raft_kv_types::{Event, Revision, RevisionEvents, WatchBatch, WatchRequest};

use super::history::{HistoryChunk, HistoryRange};
use super::recent_changes::{RecentChanges, change_bytes};
use super::watcher_index::{WatcherId, WatcherIndex};
use crate::job::record::LargeRevision;
use crate::{limits, mutation};

/// The options of a [`WatchHub`].
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct WatchHubOptions {
    /// The maximum size of the recent events kept in memory, in bytes.
    pub recent_bytes: usize,
}

impl Default for WatchHubOptions {
    fn default() -> Self {
        Self { recent_bytes: limits::RECENT_CHANGES_BYTES }
    }
}

/// The next step for a watcher.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum WatchPoll {
    /// There is nothing to send. [`WatchHub::publish`] or [`WatchHub::advance`] will return the
    /// watcher when there is.
    Idle,
    /// Send this, then poll again.
    Batch(WatchBatch),
    /// None of the [`limits::MAX_POLL_SCAN`] examined changes matched. Poll other watchers first,
    /// then this one again.
    Again,
    /// The events are not in memory. Read this history, or a part of it, and
    /// [supply](WatchHub::supply) it.
    Read(HistoryRange),
}

/// Distributes events to watchers.
#[derive(Debug)]
pub struct WatchHub {
    ring: RecentChanges,
    /// The oldest revision whose history can be read.
    compacted: Revision,
    watchers: BTreeMap<WatcherId, Watcher>,
    index: WatcherIndex,
    next: WatcherId,
    /// The number of watchers that receive previous versions.
    with_previous: usize,
    /// The last revision that was published without its previous versions. Watchers that need them
    /// read up to this revision from the history.
    lacks_previous: Revision,
}

#[derive(Debug)]
struct Watcher {
    request: WatchRequest,
    /// The first revision to deliver.
    start: Revision,
    /// If the start was in the future, no progress is reported before this revision exists;
    /// otherwise 0.
    no_progress_before: Revision,
    state: WatcherState,
    /// The part of the next revision to continue with; 0 for the whole revision.
    part: u32,
    /// Whether the watcher has received a part of the next revision and must be notified of its
    /// end.
    received_part: bool,
}

/// The position of a watcher.
///
/// A synced watcher has no revision of its own, so it does not fall behind because of events that
/// it does not match.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum WatcherState {
    /// The watcher has received all events up to the newest revision.
    Synced,
    /// The watcher has received all events before `next`. `reading` is set while history is being
    /// read for it.
    Unsynced { next: Revision, reading: bool },
    /// The watcher requested history that had already been compacted, which the next poll reports.
    /// This applies even if the events are still in memory, because compacted revisions are not
    /// readable anywhere.
    Compacted,
    /// The watcher has been notified that its history was compacted.
    Cancelled,
}

/// A watcher's position in its events, for [`WatchHub::rewind`].
#[derive(Clone, Copy, Debug)]
pub struct Position {
    state: WatcherState,
    part: u32,
    received_part: bool,
}

impl WatchHub {
    /// Creates a hub for a store at revision `head`.
    pub fn new(options: WatchHubOptions, head: Revision) -> Self {
        Self {
            ring: RecentChanges::new(options.recent_bytes, head),
            compacted: 0,
            watchers: BTreeMap::new(),
            index: WatcherIndex::default(),
            next: 1,
            with_previous: 0,
            lacks_previous: 0,
        }
    }

    /// The newest published revision.
    pub fn head(&self) -> Revision {
        self.ring.head()
    }

    /// Whether events should be published with the previous versions of their keys.
    pub fn wants_previous(&self) -> bool {
        self.with_previous > 0
    }

    /// The number of watchers.
    pub fn len(&self) -> usize {
        self.watchers.len()
    }

    /// Whether there are no watchers.
    pub fn is_empty(&self) -> bool {
        self.watchers.is_empty()
    }

    /// Publishes the next revisions, which must directly follow the previous ones. Returns the
    /// watchers that were idle and have events now, each once. Watchers that were already behind
    /// are not returned again.
    pub fn publish(&mut self, changes: Vec<RevisionEvents>) -> Vec<WatcherId> {
        let mut woken = Vec::new();
        for change in changes {
            for event in &change.events {
                // Only a new key, whose version is 1, has no previous version. The event of a
                // delete has version 0.
                if event.prev.is_none() && event.kv.version != 1 {
                    self.lacks_previous = change.revision;
                }
                self.index.holding(&event.kv.key, |id| {
                    let watcher = self.watchers.get_mut(&id).expect("matched watchers exist");
                    if watcher.state == WatcherState::Synced
                        && watcher.wants(change.revision, event)
                    {
                        watcher.state =
                            WatcherState::Unsynced { next: change.revision, reading: false };
                        woken.push(id);
                    }
                });
            }
            self.ring.push(change);
        }
        woken
    }

    /// Publishes a revision that is too large to be held in memory. Any revisions between it and
    /// the previous revision were skipped. Returns the watchers that were idle and must now read it
    /// from the store.
    pub fn publish_large(&mut self, large: &LargeRevision) -> Vec<WatcherId> {
        let revision = large.revision;
        assert!(revision > self.head(), "revisions are published in order and once");
        self.ring.restart(revision);

        let mut woken = Vec::new();
        for (id, watcher) in &mut self.watchers {
            let is_waiting = watcher.state == WatcherState::Synced && watcher.start <= revision;
            if is_waiting && large.may_change(&watcher.request.range) {
                watcher.state = WatcherState::Unsynced { next: revision, reading: false };
                woken.push(*id);
            }
        }
        woken
    }

    /// Advances to the revision `head` after the store installed a snapshot. The revisions in
    /// between were not published and must be read. Returns the watchers that were idle and must
    /// read now.
    pub fn advance(&mut self, head: Revision) -> Vec<WatcherId> {
        let before = self.head();
        assert!(head >= before, "the revision of a store never decreases");
        if head == before {
            return Vec::new();
        }

        self.ring.restart(head);
        let mut woken = Vec::new();
        for (id, watcher) in &mut self.watchers {
            let next = watcher.start.max(before + 1);
            if watcher.state == WatcherState::Synced && next <= head {
                watcher.state = WatcherState::Unsynced { next, reading: false };
                woken.push(*id);
            }
        }
        woken
    }

    /// Records that the history before `revision` was compacted. A watcher that needs compacted
    /// events which are not in memory is notified at its next poll.
    pub fn compacted(&mut self, revision: Revision) {
        self.compacted = self.compacted.max(revision);
    }

    /// Adds a watcher, which must then be polled. Start revision 0 means the next revision. With a
    /// start in the future, no older events are delivered.
    ///
    /// # Errors
    /// If the range is empty, a key is too long, or the start revision is negative.
    pub fn add(&mut self, mut request: WatchRequest) -> Result<WatcherId, Rejection> {
        if request.range.key.is_empty() {
            // As in etcd, an empty key means the smallest possible key.
            request.range.key = Bytes::from_static(b"\0");
        }

        Self::validate(&request)?;
        request.range = request.range.with_own_memory();

        let head = self.head();
        let start = if request.start_revision == 0 { head + 1 } else { request.start_revision };
        let watcher = Watcher {
            start,
            no_progress_before: if start > head + 1 { start } else { 0 },
            state: match start {
                start if start > head => WatcherState::Synced,
                start if start < self.compacted => WatcherState::Compacted,
                next => WatcherState::Unsynced { next, reading: false },
            },
            part: 0,
            received_part: false,
            request,
        };

        let id = self.next;
        self.next += 1;
        self.with_previous += usize::from(watcher.request.prev_kv);
        self.index.add(&watcher.request.range, id);
        self.watchers.insert(id, watcher);
        Ok(id)
    }

    fn validate(request: &WatchRequest) -> Result<(), Rejection> {
        let range = &request.range;
        range_len(range)?;
        if range.upper().is_some_and(|end| end <= range.key) {
            return Err(Rejection::EmptyRange);
        }
        if request.start_revision < 0 {
            return Err(Rejection::NegativeRevision { revision: request.start_revision });
        }
        Ok(())
    }

    /// Removes a watcher. An unknown ID is ignored.
    pub fn remove(&mut self, id: WatcherId) {
        if let Some(watcher) = self.watchers.remove(&id) {
            self.with_previous -= usize::from(watcher.request.prev_kv);
            self.index.remove(&watcher.request.range, id);
        }
    }

    /// Returns the next events of a watcher: as many complete revisions as fit into `max_bytes`,
    /// but at least one. A revision that is too large to be held in memory is returned in parts.
    /// Returns [`WatchPoll::Idle`] for a watcher that has ended or was removed.
    pub fn poll(&mut self, id: WatcherId, max_bytes: usize) -> WatchPoll {
        let Some(watcher) = self.watchers.get_mut(&id) else { return WatchPoll::Idle };
        if watcher.state == WatcherState::Compacted {
            watcher.state = WatcherState::Cancelled;
            return WatchPoll::Batch(WatchBatch::Compacted(self.compacted));
        }

        let WatcherState::Unsynced { next, .. } = watcher.state else { return WatchPoll::Idle };
        let floor =
            self.ring.floor().max(if watcher.request.prev_kv { self.lacks_previous } else { 0 });
        if next <= floor || watcher.part > 0 {
            if next < self.compacted {
                watcher.state = WatcherState::Cancelled;
                return WatchPoll::Batch(WatchBatch::Compacted(self.compacted));
            }
            watcher.state = WatcherState::Unsynced { next, reading: true };
            let part = watcher.part;
            // Read up to the head rather than the floor, because writes raise the floor in the
            // meantime.
            let to = if watcher.part > 0 { next } else { self.ring.head() };
            return WatchPoll::Read(HistoryRange { from: next, part, to });
        }

        let mut picked = Vec::new();
        let mut bytes = 0;
        watcher.state = WatcherState::Synced;
        for (looked_at, change) in self.ring.from(next).enumerate() {
            if looked_at == limits::MAX_POLL_SCAN {
                watcher.state = WatcherState::Unsynced { next: change.revision, reading: false };
                break;
            }
            let Some(change) = watcher.pick(change) else { continue };
            bytes += change_bytes(&change);
            if bytes > max_bytes && !picked.is_empty() {
                watcher.state = WatcherState::Unsynced { next: change.revision, reading: false };
                break;
            }
            picked.push(change);
        }

        match watcher.state {
            _ if !picked.is_empty() => WatchPoll::Batch(WatchBatch::Changes(picked)),
            WatcherState::Synced => WatchPoll::Idle,
            _ => WatchPoll::Again,
        }
    }

    /// Whether polling this watcher returns nothing until the hub returns it again.
    pub fn is_idle(&self, id: WatcherId) -> bool {
        self.watchers.get(&id).is_none_or(|watcher| {
            matches!(watcher.state, WatcherState::Synced | WatcherState::Cancelled)
        })
    }

    /// The position of a watcher that is behind.
    pub fn position(&self, id: WatcherId) -> Option<Position> {
        let &Watcher { state, part, received_part, .. } = self.watchers.get(&id)?;
        matches!(state, WatcherState::Unsynced { .. }).then_some(Position {
            state,
            part,
            received_part,
        })
    }

    /// Returns a watcher to an earlier position, because the events that it was given since then
    /// were not sent. It must then be polled.
    pub fn rewind(&mut self, id: WatcherId, position: Position) {
        if let Some(watcher) = self.watchers.get_mut(&id) {
            watcher.state = position.state;
            watcher.part = position.part;
            watcher.received_part = position.received_part;
        }
    }

    /// Moves a watcher that has received a [part](WatchBatch::Part) to the end of that revision. It
    /// must then be polled.
    pub fn skip_parts(&mut self, id: WatcherId) {
        if let Some(watcher) = self.watchers.get_mut(&id).filter(|watcher| watcher.part > 0)
            && let WatcherState::Unsynced { next, .. } = watcher.state
        {
            watcher.state = WatcherState::Unsynced { next: next + 1, reading: false };
            watcher.part = 0;
            watcher.received_part = false;
        }
    }

    /// Returns the events of `change` that match a watcher, regardless of its position.
    pub fn matching_events(&self, id: WatcherId, change: &RevisionEvents) -> Vec<Event> {
        let picked = self.watchers.get(&id).and_then(|watcher| watcher.pick(change));
        picked.map_or_else(Vec::new, |change| change.events)
    }

    /// Returns the request with which a watcher was created.
    pub fn request(&self, id: WatcherId) -> Option<&WatchRequest> {
        Some(&self.watchers.get(&id)?.request)
    }

    /// No progress may be reported to this watcher before this revision exists; 0 for no
    /// restriction.
    pub fn no_progress_before(&self, id: WatcherId) -> Revision {
        self.watchers.get(&id).map_or(0, |watcher| watcher.no_progress_before)
    }

    /// Supplies history that was [requested](WatchPoll::Read). Returns the events that match the
    /// watcher, if any. The watcher must be polled again in any case.
    pub fn supply(&mut self, id: WatcherId, history: &HistoryChunk) -> Option<WatchBatch> {
        let head = self.head();
        let watcher = self.watchers.get_mut(&id)?;
        let WatcherState::Unsynced { next, reading: true } = watcher.state else { return None };

        let changes = match &history.changes {
            Ok(changes) => changes,
            Err(oldest) => {
                watcher.state = WatcherState::Cancelled;
                self.compacted = self.compacted.max(*oldest);
                return Some(WatchBatch::Compacted(*oldest));
            }
        };

        let HistoryRange { part, to, .. } = history.range;
        assert!(
            changes.is_sorted_by(|a, b| a.revision < b.revision),
            "the history is in ascending order"
        );
        assert!(to <= head, "only published revisions are read");
        if to < next || part != watcher.part {
            // This result belongs to an older read.
            return None;
        }

        let skip = changes.partition_point(|change| change.revision < next);
        let wanted = changes[skip..].iter().take_while(|change| change.revision <= to);
        let mut picked: Vec<RevisionEvents> =
            wanted.filter_map(|change| watcher.pick(change)).collect();

        if let Some(rest) = history.rest {
            watcher.part = rest;
            // The read may have begun with a revision that has no events.
            watcher.state = WatcherState::Unsynced { next: to, reading: false };
            watcher.received_part |= !picked.is_empty();
            return picked.pop().map(WatchBatch::Part);
        }

        watcher.part = 0;
        watcher.state = WatcherState::Unsynced { next: to + 1, reading: false };
        if to == head {
            watcher.state = WatcherState::Synced;
        }

        let received_part = std::mem::take(&mut watcher.received_part);
        match picked.is_empty() {
            false => Some(WatchBatch::Changes(picked)),
            // The watcher must learn that the revision is complete.
            true => received_part.then_some(WatchBatch::Progress(to)),
        }
    }

    /// Returns the revision up to which this watcher has received all events, for a progress
    /// notification. It must be sent after all events returned earlier. Returns `None` if the
    /// watcher is behind, has ended, or starts in the future.
    pub fn progress(&self, id: WatcherId) -> Option<Revision> {
        let watcher = self.watchers.get(&id)?;
        let is_current = watcher.state == WatcherState::Synced;
        (is_current && self.head() >= watcher.no_progress_before).then(|| self.head())
    }
}

impl Watcher {
    fn wants(&self, revision: Revision, event: &Event) -> bool {
        revision >= self.start && self.request.matches(event.kind, &event.kv.key)
    }

    /// Returns the events of a change that match this watcher, if any.
    fn pick(&self, change: &RevisionEvents) -> Option<RevisionEvents> {
        if mutation!(DropEvent) && change.revision % 5 == 0 {
            return None;
        }
        let wanted = change.events.iter().filter(|event| self.wants(change.revision, event));
        let events: Vec<Event> = wanted
            .map(|event| Event {
                kind: event.kind,
                kv: event.kv.clone(),
                prev: if self.request.prev_kv { event.prev.clone() } else { None },
            })
            .collect();
        (!events.is_empty()).then_some(RevisionEvents { revision: change.revision, events })
    }
}

#[cfg(test)]
mod tests;
