//! Finds the past changes for many watchers in a single pass over the history, which reads only
//! keys. Each watcher then [reads](Matches::read) its own events, as fast as its client consumes
//! them.
//!
//! A step serves all searches that have reached its records. A search that starts later, or further
//! back, joins the other searches once it has caught up with them.

use std::collections::BTreeMap;

use bytes::Bytes;
use raft_kv_types::error::StorageFailure;
use raft_kv_types::{Revision, WatchRequest};

use super::history::{HistoryRange, Matches};
use super::watcher_index::WatcherIndex;
use crate::history::{HistoryPosition, records};
use crate::kv::versions::last_change;
use crate::read;
use crate::tables::StateView;
use crate::tables::format::ChangeRecord;

/// The position after all history.
const END: HistoryPosition = HistoryPosition::start_of(Revision::MAX);

/// The keys and events that a watcher is interested in.
#[derive(Clone, Debug)]
pub struct Query {
    /// The watcher's keys and filters, and whether it receives previous versions.
    pub request: WatchRequest,
    /// The history that the watcher is missing.
    pub wanted: HistoryRange,
    /// The search stops early after roughly this many matches. At least 1.
    pub max_matches: usize,
}

/// The searches in progress, each for an owner `T`.
#[derive(Debug)]
pub struct HistorySearch<T> {
    /// The searches by their sequence numbers.
    searches: BTreeMap<u64, Search<T>>,
    index: WatcherIndex,
    last_number: u64,
    steps: u64,
}

#[derive(Debug)]
struct Search<T> {
    owner: T,
    found: Matches,
    max_matches: usize,
    /// The remaining bytes for sole changes, which may take as much memory as the positions.
    room: usize,
    /// The search has examined everything before this position.
    next: HistoryPosition,
}

impl<T> Default for HistorySearch<T> {
    fn default() -> Self {
        Self { searches: BTreeMap::new(), index: WatcherIndex::default(), last_number: 0, steps: 0 }
    }
}

impl<T> HistorySearch<T> {
    /// Whether no search is in progress.
    pub fn is_empty(&self) -> bool {
        self.searches.is_empty()
    }

    /// Starts a search. A search for a single key that has not changed reads no history.
    pub fn add(
        &mut self,
        view: &dyn StateView,
        query: Query,
        owner: T,
    ) -> Result<(), StorageFailure> {
        let Query { request, wanted, max_matches } = query;
        let keys = &request.range;

        // A delete at the compacted revision leaves no version behind.
        let is_unchanged = keys.is_single()
            && wanted.from > read::compacted(view)?
            && last_change(view, &keys.key, wanted.from - 1, wanted.to)?.is_none();
        let next = if is_unchanged { END } else { wanted.start() };

        self.last_number += 1;
        self.index.add(keys, self.last_number);
        let found =
            Matches { request, searched: wanted, positions: Vec::new(), sole_changes: Vec::new() };
        let room = max_matches.saturating_mul(size_of::<HistoryPosition>());
        self.searches.insert(self.last_number, Search { owner, found, max_matches, room, next });
        Ok(())
    }

    /// Cancels the searches whose owners are gone.
    pub fn cancel(&mut self, is_gone: impl Fn(&T) -> bool) {
        self.remove(|search| is_gone(&search.owner));
    }

    /// Examines roughly `changes` changes, but at least one record. Returns the searches that have
    /// finished.
    pub fn step(
        &mut self,
        view: &dyn StateView,
        changes: usize,
    ) -> Result<Vec<(T, Matches)>, StorageFailure> {
        let compacted = read::compacted(view)?;
        for search in self.searches.values_mut().filter(|search| search.next.revision < compacted) {
            // The compacted history may have contained a match, so record one. The attempt to read
            // it reports the compaction.
            search.found.positions.push(std::mem::replace(&mut search.next, END));
        }

        if let Some(start) = self.next_start() {
            let end = self.scan(view, start, changes)?;
            let has_taken_part = |next: HistoryPosition| start <= next;
            for search in self.searches.values_mut().filter(|search| has_taken_part(search.next)) {
                search.next = search.next.max(end);
            }
        }

        Ok(self.remove(Search::has_ended))
    }

    /// Chooses where the next step starts. It alternates between three searches: the search that is
    /// furthest back, so that it joins the others; the oldest search, so that every search
    /// finishes; and the search that is furthest ahead, so that a short search does not wait for
    /// long searches.
    fn next_start(&mut self) -> Option<HistoryPosition> {
        self.steps += 1;
        let mut all =
            self.searches.values().filter(|search| !search.has_ended()).map(|search| search.next);
        match self.steps % 8 {
            0 => all.next(),
            4 => all.max(),
            _ => all.min(),
        }
    }

    /// Records the matches in the records from `start` on, and returns the position after the last
    /// record.
    fn scan(
        &mut self,
        view: &dyn StateView,
        start: HistoryPosition,
        changes: usize,
    ) -> Result<HistoryPosition, StorageFailure> {
        let mut work = 0;
        for record in records(view, start) {
            let record = record?;
            for (position, changes) in record.positions() {
                for change in changes {
                    work += 1;
                    self.index.holding(&change.key, |number| {
                        work += 1;
                        let search = self.searches.get_mut(&number).expect("it is in the index");
                        if (start..=position).contains(&search.next)
                            && search.found.request.matches(change.kind, &change.key)
                        {
                            search.note(position, change);
                        }
                    });
                }
            }

            if work >= changes {
                return Ok(HistoryPosition { part: record.end.part + 1, ..record.end });
            }
        }
        Ok(END)
    }

    fn remove(&mut self, ends: impl Fn(&Search<T>) -> bool) -> Vec<(T, Matches)> {
        let ended = self.searches.iter().filter(|(_, search)| ends(search));
        let numbers: Vec<u64> = ended.map(|(number, _)| *number).collect();
        let remove = |number| {
            let search = self.searches.remove(&number).expect("it was just listed");
            self.index.remove(&search.found.request.range, number);
            (search.owner, search.found)
        };
        numbers.into_iter().map(remove).collect()
    }
}

impl<T> Search<T> {
    fn has_ended(&self) -> bool {
        self.next.revision > self.found.searched.to
    }

    fn note(&mut self, position: HistoryPosition, change: &ChangeRecord) {
        let Matches { positions, sole_changes, searched, .. } = &mut self.found;
        let revision = position.revision;
        match positions.last() {
            _ if revision > searched.to => {}
            Some(last) if *last == position => {
                drop(sole_changes.pop_if(|(last, _)| *last == position))
            }
            Some(last) if last.revision < revision && positions.len() >= self.max_matches => {
                searched.to = revision - 1
            }
            _ => {
                positions.push(position);

                let bytes = size_of::<(HistoryPosition, ChangeRecord)>() + change.key.len();
                if let Some(remaining) = self.room.checked_sub(bytes) {
                    self.room = remaining;
                    // Copy the key, because a slice would keep the whole record in memory.
                    let key = Bytes::copy_from_slice(&change.key);
                    sole_changes.push((position, ChangeRecord { key, ..*change }));
                }
            }
        }
    }
}

#[cfg(test)]
mod tests;
