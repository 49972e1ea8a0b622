//! The state as of one batch: the content of RocksDB, plus newer writes in memory. A view keeps its
//! version no matter how much is written or flushed afterwards.
//!
//! A write changes only the memory, and a flush passes everything to RocksDB at once. As a result,
//! a key that was written many times reaches the disk only once, and RocksDB receives its keys in
//! ascending order.
//!
//! The writes to [`Table::Past`], which applying a put never reads, are kept in
//! [sorted runs](crate::sorted_runs). Every other table has a copy-on-write tree.

use std::sync::Arc;

use bytes::Bytes;
use itertools::{Either, EitherOrBoth, Itertools};
use raft_kv_store::CowMap;
use raft_kv_store::tables::{StateBatch, Table};

use crate::database::StateOptions;
use crate::shared_snapshot::SharedSnapshot;
use crate::sorted_runs::{Record, Run, SortedRuns};
use crate::value_cache::ValueCache;

/// The memory that a record counts with besides its key and value, in bytes. In a tree, it needs two
/// references, their shared counter, its part of a node, and the overhead of two allocations. A
/// record in a sorted run needs less, but counting it in full limits the number of runs.
const RECORD_OVERHEAD: usize = 144;

fn record_bytes(key_len: usize, value: Option<&Bytes>) -> usize {
    key_len + value.map_or(0, Bytes::len) + RECORD_OVERHEAD
}

/// A batch whose records have been copied for the write buffer. The original records may be slices
/// of a log entry, and even the smallest slice would keep the whole entry in memory.
pub(crate) struct CopiedBatch {
    /// The writes to all tables except [`Table::Past`], each in its own allocation.
    pub(crate) records: StateBatch,
    past: Option<Run>,
    /// The memory that `past` counts with, in bytes.
    past_bytes: usize,
}

impl CopiedBatch {
    pub(crate) fn new(mut batch: StateBatch) -> Self {
        let past = batch.writes.extract_if(.., |(table, ..)| *table == Table::Past);
        let past: Vec<_> = past.map(|(_, key, value)| (key, value)).collect();
        let past_bytes =
            past.iter().map(|(key, value)| record_bytes(key.len(), value.as_ref())).sum();

        for (_, key, value) in &mut batch.writes {
            let mut record = Bytes::from([&key[..], value.as_deref().unwrap_or_default()].concat());
            let copy = record.split_off(key.len());
            *key = record;
            *value = value.is_some().then_some(copy);
        }

        let past = (!past.is_empty()).then(|| Run::pack(past));
        Self { records: batch, past, past_bytes }
    }
}

/// Written records in memory. The value is `None` if the key was removed.
#[derive(Clone, Default)]
pub(crate) struct RecentWrites {
    /// A tree for each table. The tree for [`Table::Past`] stays empty.
    trees: [CowMap<Option<Bytes>>; Table::ALL.len()],
    past: SortedRuns,
    /// The memory that the records need, in bytes.
    pub(crate) bytes: usize,
}

impl RecentWrites {
    /// Returns the newest write of `key`.
    fn get(&self, table: Table, key: &[u8]) -> Option<Option<Bytes>> {
        match table {
            // A slice would keep the values of a whole batch in memory.
            Table::Past => self.past.get(key).map(|value| value.map(Bytes::copy_from_slice)),
            _ => self.trees[table as usize].get(key).cloned(),
        }
    }

    /// Returns the newest write of each key with `from <= key` and, if given, `key < to`, in
    /// ascending order.
    pub(crate) fn range<'a>(
        &'a self,
        table: Table,
        from: &[u8],
        to: Option<&[u8]>,
    ) -> impl Iterator<Item = Record<'a>> + use<'a> {
        if table == Table::Past {
            return Either::Left(self.past.range(from, to));
        }
        let records = self.trees[table as usize].range(from, to);
        Either::Right(records.map(|(key, value)| (&key[..], value.as_deref())))
    }
}

/// The state after a batch.
#[derive(Clone)]
pub(crate) struct StateVersion {
    /// The part of the state that is stored in RocksDB.
    pub(crate) stored: Arc<SharedSnapshot>,
    /// The cache of large values, which all versions of a database share.
    pub(crate) values: Arc<ValueCache>,
    /// Writes that RocksDB is receiving.
    flushing: Option<Arc<RecentWrites>>,
    /// The writes to [`Table::Live`] from the last flush. They are kept because a lookup is cheaper
    /// here than in RocksDB, and most keys that are written now were also written recently.
    flushed: Arc<CowMap<Option<Bytes>>>,
    /// All later writes.
    recent: RecentWrites,
}

impl StateVersion {
    /// The content of a database, without newer writes.
    pub(crate) fn new(stored: SharedSnapshot, options: &StateOptions) -> Self {
        Self {
            stored: Arc::new(stored),
            values: Arc::new(ValueCache::new(options.value_cache_bytes)),
            flushing: None,
            flushed: Arc::default(),
            recent: RecentWrites::default(),
        }
    }

    /// Returns the bytes of buffered writes that are not yet being flushed.
    pub(crate) fn unflushed_bytes(&self) -> usize {
        self.recent.bytes
    }

    /// Applies a batch.
    pub(crate) fn write(&mut self, batch: CopiedBatch) {
        let recent = &mut self.recent;
        if let Some(run) = batch.past {
            recent.past.push(run);
            recent.bytes += batch.past_bytes;
        }

        for (table, key, value) in batch.records.writes {
            let key_len = key.len();
            recent.bytes += record_bytes(key_len, value.as_ref());
            if let Some(before) = recent.trees[table as usize].insert(key, value) {
                recent.bytes -= record_bytes(key_len, before.as_ref());
            }
        }
    }

    /// The sorted runs that are not yet being flushed.
    pub(crate) fn runs(&mut self) -> &mut SortedRuns {
        &mut self.recent.past
    }

    /// Returns the writes that RocksDB does not have yet, or `None` if there are none. They stay
    /// visible until [`end_flush`](Self::end_flush).
    pub(crate) fn begin_flush(&mut self) -> Option<Arc<RecentWrites>> {
        if self.recent.bytes > 0 {
            self.flushing = Some(Arc::new(std::mem::take(&mut self.recent)));
        }
        self.flushing.clone()
    }

    /// Completes a flush. `stored` is a snapshot that includes the flushed writes.
    pub(crate) fn end_flush(&mut self, stored: SharedSnapshot) {
        self.stored = Arc::new(stored);
        if let Some(writes) = self.flushing.take() {
            self.flushed = Arc::new(writes.trees[Table::Live as usize].clone());
        }
    }

    /// Returns the newest write of `key`, if it is in memory.
    pub(crate) fn written(&self, table: Table, key: &[u8]) -> Option<Option<Bytes>> {
        let layers = [Some(&self.recent), self.flushing.as_deref()];
        let written = layers.into_iter().flatten().find_map(|writes| writes.get(table, key));
        written.or_else(|| if table == Table::Live { self.flushed.get(key).cloned() } else { None })
    }

    /// The newest write of each key in this range that RocksDB does not have, in ascending order.
    pub(crate) fn written_in<'a>(
        &'a self,
        table: Table,
        from: &[u8],
        to: Option<&[u8]>,
    ) -> impl Iterator<Item = Record<'a>> + use<'a> {
        let newer = self.recent.range(table, from, to);
        let Some(flushing) = &self.flushing else { return Either::Left(newer) };

        let older = flushing.range(table, from, to);
        let both = older.merge_join_by(newer, |(old_key, _), (new_key, _)| old_key.cmp(new_key));
        Either::Right(both.map(EitherOrBoth::into_right))
    }
}
