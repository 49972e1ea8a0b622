//! A RocksDB snapshot that is taken after each flush and shared by all reads until the next flush,
//! because creating a snapshot for each read would cost more than most reads. Records that nearly
//! every request needs are cached alongside the snapshot, and always match it.

use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};

use bytes::Bytes;
use parking_lot::RwLock;
use raft_kv_store::tables::Table;
use raft_kv_types::error::StorageFailure;
use rocksdb::Snapshot;
use self_cell::self_cell;

use crate::generations::Database;

/// Tables with few records that many requests need: applied index, alarms, permissions.
const CACHED_TABLES: [Table; 3] = [Table::Meta, Table::Members, Table::Trust];
/// The maximum number of cached records. When the cache is full, it is cleared.
const MAX_RECORDS: usize = 32;
/// The number of reads between two checks for background errors in RocksDB. A check costs about a
/// third as much as a read.
const READS_BETWEEN_CHECKS: u32 = 16;
/// The largest record that is cached, in bytes.
const MAX_RECORD_BYTES: usize = 4096;

self_cell!(
    struct OwnedSnapshot {
        owner: Arc<Database>,
        #[covariant]
        dependent: Snapshot,
    }
);

#[derive(Clone)]
struct CachedRecord {
    table: Table,
    key: Bytes,
    value: Option<Bytes>,
}

/// A database, and a view of it.
pub(crate) struct SharedSnapshot {
    viewed: OwnedSnapshot,
    /// The number of reads.
    reads: AtomicU32,
    records: RwLock<Vec<CachedRecord>>,
}

impl SharedSnapshot {
    /// A view of the current content of `database`.
    pub(crate) fn new(database: Arc<Database>) -> Self {
        let viewed = OwnedSnapshot::new(database, |database| database.db().snapshot());
        Self { viewed, reads: AtomicU32::new(0), records: RwLock::new(Vec::new()) }
    }

    /// A view of the same database as it is now.
    pub(crate) fn renewed(&self) -> Self {
        Self::new(self.database().clone())
    }

    /// Counts a read. Returns whether this read must also check RocksDB for background errors.
    pub(crate) fn checks_background(&self) -> bool {
        self.reads.fetch_add(1, Ordering::Relaxed).is_multiple_of(READS_BETWEEN_CHECKS)
    }

    pub(crate) fn database(&self) -> &Arc<Database> {
        self.viewed.borrow_owner()
    }

    pub(crate) fn snapshot(&self) -> &Snapshot<'_> {
        self.viewed.borrow_dependent()
    }

    /// Returns the value of `key` from the cache if possible, and otherwise by calling `read`.
    pub(crate) fn get(
        &self,
        table: Table,
        key: &[u8],
        read: impl FnOnce() -> Result<Option<Bytes>, StorageFailure>,
    ) -> Result<Option<Bytes>, StorageFailure> {
        if !CACHED_TABLES.contains(&table) {
            return read();
        }

        let known = |record: &&CachedRecord| record.table == table && record.key == key;
        if let Some(known) = self.records.read().iter().find(known) {
            return Ok(known.value.clone());
        }

        let value = read()?;
        if value.as_ref().is_none_or(|value| value.len() <= MAX_RECORD_BYTES) {
            let mut records = self.records.write();
            if records.len() >= MAX_RECORDS {
                records.clear();
            }
            records.push(CachedRecord {
                table,
                key: Bytes::copy_from_slice(key),
                value: value.clone(),
            });
        }
        Ok(value)
    }
}
