//! Finds the past changes of many watchers in one pass over the history. The pass reads only keys.
//! Each watcher then [reads](Matches::read) its own events, as fast as its client takes them.
//!
//! A step serves all searches that have come to its records. Searches that begin later or further
//! back join the others when they have caught up.

use std::collections::BTreeMap;

use bytes::Bytes;
use raft_kv_types::WatchRequest;
use raft_kv_types::error::StorageFailure;

use super::history::{HistoryRange, Matches};
use super::watcher_index::WatcherIndex;
use crate::history::{Place, records};
use crate::kv::versions::last_change;
use crate::read;
use crate::tables::StateView;
use crate::tables::format::ChangeRecord;

/// The place after all history.
const END: Place = (i64::MAX, 0);

/// What a watcher looks for.
#[derive(Clone, Debug)]
pub struct Query {
    /// Its keys and filters, and whether it gets previous versions.
    pub request: WatchRequest,
    /// The history that it lacks.
    pub wanted: HistoryRange,
    /// The search ends early with about this many matches. At least 1.
    pub max_matches: usize,
}

/// The searches in progress, each for an owner `T`.
#[derive(Debug)]
pub struct HistorySearch<T> {
    /// By their numbers, which rise.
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
    /// The bytes that are left for sole changes. They may take as much memory as the places.
    room: usize,
    /// It has seen all before this place.
    next: Place,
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

    /// Begins a search. One for a single key that has not changed reads no history.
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
        let next = if is_unchanged { END } else { (wanted.from, wanted.part) };

        self.last_number += 1;
        self.index.add(keys, self.last_number);
        let found =
            Matches { request, searched: wanted, places: Vec::new(), sole_changes: Vec::new() };
        let room = max_matches.saturating_mul(size_of::<Place>());
        self.searches.insert(self.last_number, Search { owner, found, max_matches, room, next });
        Ok(())
    }

    /// Ends the searches of owners that are gone.
    pub fn cancel(&mut self, is_gone: impl Fn(&T) -> bool) {
        self.remove(|search| is_gone(&search.owner));
    }

    /// Looks at about `changes` changes, and at least at one record. Returns the searches that have
    /// ended.
    pub fn step(
        &mut self,
        view: &dyn StateView,
        changes: usize,
    ) -> Result<Vec<(T, Matches)>, StorageFailure> {
        let compacted = read::compacted(view)?;
        for search in self.searches.values_mut().filter(|search| search.next.0 < compacted) {
            // Anything may have been there. The attempt to read it reports the compaction.
            search.found.places.push(std::mem::replace(&mut search.next, END));
        }
        if let Some(start) = self.next_start() {
            let end = self.scan(view, start, changes)?;
            let has_taken_part = |next: Place| start <= next;
            for search in self.searches.values_mut().filter(|search| has_taken_part(search.next)) {
                search.next = search.next.max(end);
            }
        }
        Ok(self.remove(Search::has_ended))
    }

    /// In turn: the search that is furthest back, so that it joins the others; the oldest, so that
    /// each one ends; and the one that is furthest ahead, so that a short one does not wait for
    /// long ones.
    fn next_start(&mut self) -> Option<Place> {
        self.steps += 1;
        let mut all =
            self.searches.values().filter(|search| !search.has_ended()).map(|search| search.next);
        match self.steps % 8 {
            0 => all.next(),
            4 => all.max(),
            _ => all.min(),
        }
    }

    /// Notes the matches in the records from `start`. Returns the place after them.
    fn scan(
        &mut self,
        view: &dyn StateView,
        start: Place,
        changes: usize,
    ) -> Result<Place, StorageFailure> {
        let mut work = 0;
        for record in records(view, start) {
            let record = record?;
            for (place, changes) in record.places() {
                for change in changes {
                    work += 1;
                    self.index.holding(&change.key, |number| {
                        work += 1;
                        let search = self.searches.get_mut(&number).expect("it is in the index");
                        if (start..=place).contains(&search.next)
                            && search.found.request.matches(change.kind, &change.key)
                        {
                            search.note(place, change);
                        }
                    });
                }
            }
            if work >= changes {
                let (revision, part) = record.end;
                return Ok((revision, part + 1));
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
        self.next.0 > self.found.searched.to
    }

    fn note(&mut self, place: Place, change: &ChangeRecord) {
        let Matches { places, sole_changes, searched, .. } = &mut self.found;
        let (revision, _) = place;
        match places.last() {
            _ if revision > searched.to => {}
            Some(last) if *last == place => drop(sole_changes.pop_if(|(last, _)| *last == place)),
            Some((last, _)) if *last < revision && places.len() >= self.max_matches => {
                searched.to = revision - 1
            }
            _ => {
                places.push(place);

                let bytes = size_of::<(Place, ChangeRecord)>() + change.key.len();
                if let Some(left) = self.room.checked_sub(bytes) {
                    self.room = left;
                    // Otherwise it would keep its whole record in memory.
                    let key = Bytes::copy_from_slice(&change.key);
                    sole_changes.push((place, ChangeRecord { key, ..*change }));
                }
            }
        }
    }
}

#[cfg(test)]
mod tests;
