//! The state as of one batch: the content of RocksDB, plus newer writes in memory. A view keeps its
//! version no matter how much is written or flushed afterwards.
//!
//! A write changes only the memory, and a flush passes everything to RocksDB at once. As a result,
//! a key that was written many times reaches the disk only once, and RocksDB receives its keys in
//! ascending order.

use std::cmp::Ordering;
use std::sync::Arc;

use bytes::Bytes;
use raft_kv_store::CowMap;
use raft_kv_store::tables::{StateBatch, Table};

use crate::database::StateOptions;
use crate::shared_snapshot::SharedSnapshot;
use crate::value_cache::ValueCache;

/// The memory that a record needs besides its key and value, in bytes: two references, their shared
/// counter, its part of a node of the map, and the overhead of two allocations.
const RECORD_OVERHEAD: usize = 144;

/// Written records in memory. The value is `None` if the key was removed.
#[derive(Clone, Default)]
pub(crate) struct RecentWrites {
    tables: [CowMap<Option<Bytes>>; Table::ALL.len()],
    /// The memory that they need, in bytes.
    pub(crate) bytes: usize,
}

impl RecentWrites {
    /// All records of `table`, in ascending order.
    pub(crate) fn table(&self, table: Table) -> impl Iterator<Item = (&Bytes, &Option<Bytes>)> {
        self.tables[table as usize].range(b"", None)
    }
}

/// The state after a batch.
#[derive(Clone)]
pub(crate) struct StateVersion {
    /// What RocksDB has.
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

    /// Applies a batch whose records [have their own memory](with_own_memory).
    pub(crate) fn write(&mut self, batch: StateBatch) {
        let size =
            |key: usize, value: Option<&Bytes>| key + value.map_or(0, Bytes::len) + RECORD_OVERHEAD;

        let recent = &mut self.recent;
        for (table, key, value) in batch.writes {
            let len = key.len();
            recent.bytes += size(len, value.as_ref());
            if let Some(before) = recent.tables[table as usize].insert(key, value) {
                recent.bytes -= size(len, before.as_ref());
            }
        }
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
            self.flushed = Arc::new(writes.tables[Table::Live as usize].clone());
        }
    }

    /// Returns the newest write of `key`, if it is in memory.
    pub(crate) fn written(&self, table: Table, key: &[u8]) -> Option<&Option<Bytes>> {
        let layers = [Some(&self.recent), self.flushing.as_deref()];
        let written =
            layers.into_iter().flatten().find_map(|writes| writes.tables[table as usize].get(key));
        written.or_else(|| if table == Table::Live { self.flushed.get(key) } else { None })
    }

    /// The newest write of each key in this range that RocksDB does not have, in ascending order.
    pub(crate) fn written_in<'a>(
        &'a self,
        table: Table,
        from: &[u8],
        to: Option<&[u8]>,
    ) -> impl Iterator<Item = (&'a Bytes, &'a Option<Bytes>)> + use<'a> {
        let range = |writes: &'a RecentWrites| writes.tables[table as usize].range(from, to);
        let mut older = self.flushing.as_deref().map(range).into_iter().flatten().peekable();
        let mut newer = range(&self.recent).peekable();

        std::iter::from_fn(move || {
            let (Some((old, _)), Some((new, _))) = (older.peek(), newer.peek()) else {
                return newer.next().or_else(|| older.next());
            };
            match old.cmp(new) {
                Ordering::Less => older.next(),
                Ordering::Equal => older.next().and(newer.next()),
                Ordering::Greater => newer.next(),
            }
        })
    }
}

/// Copies each record of a batch into its own allocation. Its bytes may be slices of a log entry,
/// and even the smallest slice would otherwise keep the whole entry in memory.
pub(crate) fn with_own_memory(mut batch: StateBatch) -> StateBatch {
    for (_, key, value) in &mut batch.writes {
        let mut record = Vec::with_capacity(key.len() + value.as_ref().map_or(0, Bytes::len));
        record.extend_from_slice(key);
        record.extend_from_slice(value.as_deref().unwrap_or_default());

        let mut record = Bytes::from(record);
        let copy = record.split_off(key.len());
        *key = record;
        *value = value.is_some().then_some(copy);
    }
    batch
}
