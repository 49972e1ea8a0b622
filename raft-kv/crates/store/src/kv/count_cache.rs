//! A cache for the number of keys in a range, so that paged reads do not scan the whole range for
//! every page. A cached count is updated to another revision by the changes in between.
//!
//! For a range that is used as a queue, the cache also holds the first key, so that reads do not
//! have to skip all the tombstones before it.
//!
//! A cached count always equals the result of a scan, or is not used. [`CountCache`] is not part of
//! the replicated state, so it must not influence how an entry is applied.

use bytes::Bytes;
use raft_kv_types::error::StorageFailure;
use raft_kv_types::ext::{KeyRangeExt, RangeRequestExt};
use raft_kv_types::{EventKind, KeyCollector, KeyRange, RangeRequest, RangeResponse, Revision};

use crate::limits::MAX_CACHED_COUNTS;
use crate::tables::format::{log_key, logged_changes};
use crate::tables::{StateView, Table};

/// Maximum length of the key and end of a range whose count is cached, in bytes.
const MAX_CACHED_RANGE_BYTES: usize = 4 * 1024;
/// Maximum number of revisions, and of changes, over which a cached count is updated to another
/// revision.
const MAX_COUNT_STEPS: i64 = 4096;
/// A range with fewer keys and fewer tombstones than this is not cached, because scanning it is
/// just as fast.
const MIN_CACHED_KEYS: i64 = 64;

/// The number of keys in a range at a revision.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct CachedCount {
    /// The revision.
    pub revision: Revision,
    /// The number of keys in the range.
    pub count: i64,
    /// Set only for a queue. No key in the range comes before this key.
    pub head: Option<Bytes>,
}

/// Facts that a read has learned in addition to its response.
#[derive(Clone, Debug, Default)]
pub struct ScanNotes {
    /// The number of tombstones that the read skipped.
    pub skipped: u64,
    /// The cached count that the read used, updated to the revision of the response.
    pub updated: Option<CachedCount>,
}

/// The number of revisions for which the count of one range is cached.
const REVISIONS: usize = 4;

/// Counts from recent responses, at most [`MAX_CACHED_COUNTS`].
///
/// Half of the entries are reserved for the remainders of paged reads, so that a client that reads
/// many pages does not evict other clients' counts. In each half, the least recently used entry is
/// evicted first.
#[derive(Debug)]
pub struct CountCache {
    /// In order of use, the oldest first. Each pair of range and revision occurs at most once.
    entries: Vec<CacheEntry>,
    min_count: i64,
}

#[derive(Debug)]
struct CacheEntry {
    range: KeyRange,
    one: CachedCount,
    /// Whether this entry is the remainder of a range, cached for its next page.
    page: bool,
}

impl Default for CountCache {
    fn default() -> Self {
        Self::with_min_count(MIN_CACHED_KEYS)
    }
}

impl CountCache {
    /// Creates a cache for counts of at least `least`.
    pub fn with_min_count(least: i64) -> Self {
        Self { entries: Vec::new(), min_count: least }
    }

    /// Returns a cached count of exactly this range, at the revision closest to `revision`, or at
    /// the newest one if `revision` is 0 or less.
    pub fn lookup(&mut self, range: &KeyRange, revision: Revision) -> Option<CachedCount> {
        if range.is_single() {
            return None;
        }

        let wanted = if revision > 0 { revision } else { Revision::MAX };
        let known = self.entries.iter().enumerate().filter(|(_, known)| known.range == *range);
        let (index, _) = known.min_by_key(|(_, known)| known.one.revision.abs_diff(wanted))?;

        let entry = self.entries.remove(index);
        let found = entry.one.clone();
        self.entries.push(entry);
        Some(found)
    }

    /// Caches the number of keys in the range of a response at revision `at`, and the number of
    /// keys that are left for the next page.
    pub fn record<K: KeyCollector>(
        &mut self,
        request: &RangeRequest,
        at: Revision,
        response: &RangeResponse<K>,
        ScanNotes { skipped, updated }: ScanNotes,
    ) {
        let range = &request.range;
        if range.is_single() {
            return;
        }

        let has_head = |known: &CacheEntry| known.one.head.is_some() && known.range == *range;
        let is_queue = skipped > MIN_CACHED_KEYS as u64 || self.entries.iter().any(has_head);
        let first = if request.comes_in_order() { response.kvs.first_key() } else { None };
        // A read that only counts has no first key.
        let head = first.or(updated.as_ref().and_then(|known| known.head.as_deref()));
        let head = is_queue.then(|| Bytes::copy_from_slice(head.unwrap_or(&range.key)));

        self.remember(
            range.clone(),
            CachedCount { revision: at, count: response.count, head },
            false,
        );

        if !response.more || request.has_filters() || !request.in_key_order() {
            return;
        }
        if let Some((keys, last)) = response.kvs.last_key() {
            let count = response.count - keys as i64;
            self.remember(
                range_after(&request.range, last),
                CachedCount { revision: at, count, head: None },
                true,
            );
        }
    }

    fn remember(&mut self, range: KeyRange, one: CachedCount, page: bool) {
        let bytes = range.key.len() + range.end.len() + one.head.as_ref().map_or(0, Bytes::len);
        if (one.count < self.min_count && one.head.is_none()) || bytes > MAX_CACHED_RANGE_BYTES {
            return;
        }

        let page = page || self.entries.iter().any(|known| known.page && known.range == range);
        self.entries.retain(|known| known.range != range || known.one.revision != one.revision);
        self.forget(REVISIONS, |known| known.range == range);
        self.forget(MAX_CACHED_COUNTS / 2, |known| known.page == page);

        // Copy the range, because a key can keep the whole message that it arrived in alive.
        self.entries.push(CacheEntry { range: range.with_own_memory(), one, page });
    }

    /// Evicts the oldest entry that matches `kind`, if there are at least `most` such entries.
    fn forget(&mut self, most: usize, kind: impl Fn(&CacheEntry) -> bool) {
        if self.entries.iter().filter(|known| kind(known)).count() >= most
            && let Some(oldest) = self.entries.iter().position(kind)
        {
            self.entries.remove(oldest);
        }
    }
}

/// The part of `range` after `key`.
pub fn range_after(range: &KeyRange, key: &[u8]) -> KeyRange {
    let mut next = key.to_vec();
    next.push(0);
    KeyRange::span(next, range.end.clone())
}

/// Updates a cached count to the revision `to`, using the changes in between. Returns `None` if
/// that history is compacted, or if reading it would take longer than a scan. `current` is the
/// revision of `view`.
pub fn update_count(
    view: &dyn StateView,
    range: &KeyRange,
    known: CachedCount,
    to: Revision,
    (current, compacted): (Revision, Revision),
) -> Result<Option<CachedCount>, StorageFailure> {
    if known.revision == to {
        return Ok(Some(known));
    }

    let low = known.revision.min(to);
    let high = known.revision.max(to);
    let scan_cost = if known.head.is_some() { i64::MAX } else { known.count.max(MIN_CACHED_KEYS) };
    let mut remaining_steps = MAX_COUNT_STEPS.min(scan_cost);
    if high > current || low + 1 < compacted || high - low > remaining_steps {
        return Ok(None);
    }

    let mut added = 0;
    let mut lowest = if known.count > 0 { known.head.clone() } else { None };
    for pair in view.scan(Table::Log, &log_key(low + 1, 0), None) {
        let (key, value) = pair?;
        let logged = logged_changes(&key, value)?;
        if logged.first().is_some_and(|(revision, _)| *revision > high) {
            break;
        }

        remaining_steps -= logged.len() as i64;
        if remaining_steps < 0 {
            return Ok(None);
        }

        for (revision, change) in logged {
            if !(low + 1..=high).contains(&revision) || !range.contains(&change.key) {
                continue;
            }
            match change.kind {
                EventKind::Put if change.superseded == 0 => {
                    added += 1;
                    lowest = lowest.into_iter().chain([change.key]).min();
                }
                EventKind::Put => {}
                EventKind::Delete => added -= 1,
            }
        }
    }

    Ok(Some(if to > known.revision {
        CachedCount { revision: to, count: known.count + added, head: known.head.and(lowest) }
    } else {
        CachedCount { revision: to, count: known.count - added, head: None }
    }))
}
