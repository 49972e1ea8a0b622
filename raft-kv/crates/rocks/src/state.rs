//! The state machine's tables. New writes stay in memory until a flush passes them to RocksDB.
//! There is no write-ahead log, because the Raft log has this role.
//!
//! Writes survive a crash only once they have been flushed. After a crash, all tables revert to the
//! same earlier flush. The first failure is final: every later read, write and flush returns it,
//! and nothing is retried.
//!
//! The data directory contains one subdirectory, `db-<generation>`, and
//! [`checkpoint`](crate::checkpoint) installs a new generation with a single rename. A directory
//! without a generation is treated as a new, empty store; only the Raft log can tell whether a
//! generation should have existed.

use std::cell::Cell;
use std::ffi::CStr;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};
use std::{fs, io, thread};

use bytes::Bytes;
use parking_lot::{Mutex, MutexGuard};
use raft_kv_store::tables::{
    Pairs, StateBatch, StateStore, StateView, Table, Visitor, with_changes,
};
use raft_kv_types::error::StorageFailure;
use raft_kv_types::ext::StorageFailureExt;
use raft_kv_types::histogram::Histogram;
use rocksdb::{
    BottommostLevelCompaction, ColumnFamily, CompactOptions, DB, Direction, ErrorKind,
    FlushOptions, IteratorMode, PerfContext, PerfMetric, ReadOptions, ReadTier, Snapshot,
    WriteBatch, WriteOptions, properties,
};
use tokio::sync::Notify;

use crate::check::{check_ends, missing};
use crate::data_files::data_files_of;
pub use crate::database::StateOptions;
use crate::database::{DatabaseSetup, failed, family};
use crate::generations::{
    Database, free_bytes, generation_dir, generations, install, io_failed, make_private_dir,
};
use crate::shared_snapshot::SharedSnapshot;
use crate::sorted_runs::{Record, Run};
use crate::state_version::{CopiedBatch, RecentWrites, StateVersion};
use crate::write_delay::quadratic_delay;

/// The maximum number of tombstones that a brief read skips at once.
const MAX_BRIEFLY_SKIPPED: u64 = 1000;

/// RocksDB's property for the sequence number of the oldest snapshot that a reader holds.
const OLDEST_SNAPSHOT: &CStr = c"rocksdb.oldest-snapshot-sequence";
/// RocksDB's property for the total size of a table's blob files.
const TOTAL_BLOB_FILE_SIZE: &CStr = c"rocksdb.total-blob-file-size";

/// The store of one member. Clones refer to the same store; only one of them writes.
#[derive(Clone)]
pub struct StateDb {
    pub(crate) shared: Arc<StateShared>,
}

pub(crate) struct StateShared {
    /// The data directory.
    pub(crate) dir: PathBuf,
    pub(crate) setup: DatabaseSetup,
    /// The state after the last batch, which is modified in place if no reader is using it. The
    /// lock is held only to modify it or to clone the reference.
    pub(crate) current: Mutex<Arc<StateVersion>>,
    /// Held during a flush, and while the database is replaced.
    pub(crate) flushing: Mutex<()>,
    /// The directories of the checkpoints that this process has made, and that may still exist.
    pub(crate) checkpoints: Mutex<Vec<PathBuf>>,
    /// Whether compactions were behind when this was last checked.
    is_behind: AtomicBool,
    /// The first failure.
    failure: OnceLock<StorageFailure>,
    /// Notified when the first failure occurs.
    failed: Notify,
    /// The data directory's lock. It is released only after the database is closed, because fields
    /// are dropped in declaration order.
    lock: OnceLock<Arc<fs::File>>,
    durations: StateDurations,
}

/// The latencies of the store's write operations.
#[derive(Clone, Debug, Default)]
pub struct StateDurations {
    /// The time to write a batch to memory. This becomes long if the disk cannot keep up.
    pub write: Histogram,
    /// The time to flush the buffered writes to disk in the background.
    pub flush: Histogram,
}

impl StateDb {
    /// Opens the store in `dir`. Creates the directory (mode 0700) and an empty store if there is
    /// none. Removes what an interrupted replacement has left.
    ///
    /// # Errors
    /// Fails if the directory is in use by another process, unreadable, damaged, or from a newer
    /// version.
    pub fn open(dir: &Path, options: StateOptions) -> Result<Self, StorageFailure> {
        make_private_dir(dir)?;

        let setup = DatabaseSetup::new(options);
        let generations = generations(dir)?;
        let generation = match generations.last() {
            Some(newest) => *newest,
            None => create_first(dir, &setup)?,
        };
        let database = Database::open(&setup, generation_dir(dir, generation), generation)?;
        reject_incomplete_files(database.db(), &database.dir)?;

        // Only now that RocksDB holds its lock is it certain that no other process is using the
        // directory.
        for older in generations.into_iter().filter(|other| *other != generation) {
            let db_dir = generation_dir(dir, older);
            fs::remove_dir_all(&db_dir).map_err(|error| io_failed(&db_dir, "removing", &error))?;
        }

        let stored = SharedSnapshot::new(Arc::new(database));
        let shared = StateShared {
            dir: dir.into(),
            setup,
            current: Mutex::new(Arc::new(StateVersion::new(stored, &options))),
            flushing: Mutex::new(()),
            checkpoints: Mutex::default(),
            is_behind: AtomicBool::new(false),
            failure: OnceLock::new(),
            failed: Notify::new(),
            lock: OnceLock::new(),
            durations: StateDurations::default(),
        };
        Ok(Self { shared: Arc::new(shared) })
    }

    /// Keeps the file `lock` open until the last clone is dropped and the store is closed.
    pub fn with_lock(self, lock: Arc<fs::File>) -> Self {
        let _first = self.shared.lock.set(lock);
        self
    }

    /// The first failure, which every later call returns.
    pub fn failure(&self) -> Option<StorageFailure> {
        self.shared.failure.get().cloned()
    }

    /// Completes after the first failure.
    pub async fn wait_for_failure(&self) {
        // Subscribe before checking, so that no failure is missed.
        let failed = self.shared.failed.notified();
        if self.shared.failure.get().is_none() {
            failed.await;
        }
    }

    /// Marks the store as failed: every later read and write returns `failure`.
    pub fn mark_failed(&self, failure: StorageFailure) {
        self.shared.fail(failure);
    }

    /// The directory of the current database, and its SST files and blob files.
    pub fn data_files(&self) -> Result<(PathBuf, Vec<PathBuf>), StorageFailure> {
        let database = self.shared.database();
        let files = data_files_of(database.db(), &database.dir)?;
        let files = files.keys().map(|name| database.dir.join(name)).collect();
        Ok((database.dir.clone(), files))
    }

    /// Creates the directory of the first generation in `dir`, which has no store yet, for files
    /// from another source. Once the files are there, [`open`](Self::open) finds the store.
    pub fn empty_generation(dir: &Path) -> Result<PathBuf, StorageFailure> {
        let db_dir = generation_dir(dir, 1);
        make_private_dir(dir)?;
        make_private_dir(&db_dir)?;
        Ok(db_dir)
    }

    /// How long changes have taken.
    pub fn durations(&self) -> &StateDurations {
        &self.shared.durations
    }

    /// Returns whether enough is buffered that a flush should begin soon. At twice this amount,
    /// writes wait for a flush.
    pub fn is_flush_due(&self) -> bool {
        self.shared.current.lock().unflushed_bytes()
            >= self.shared.setup.options.write_buffer_bytes / 2
    }

    /// Whether so much is in memory that writes slow down while a flush is running.
    pub fn is_flush_overdue(&self) -> bool {
        self.shared.current.lock().unflushed_bytes() >= self.shared.overdue_bytes()
    }

    /// The size of the files on disk, in bytes.
    pub fn disk_bytes(&self) -> u64 {
        let database = self.shared.database();
        let db = database.db();
        let size = |table, property: &CStr| {
            db.property_int_value_cf(family(db, table), property).ok().flatten().unwrap_or(0)
        };
        let tables =
            Table::ALL.map(|table| size(table, properties::TOTAL_SST_FILES_SIZE.as_c_str()));
        tables.iter().sum::<u64>() + size(Table::Values, TOTAL_BLOB_FILE_SIZE)
    }
}

impl StateDb {
    /// Rewrites all of `table`, so that no file still contains data that was overwritten or removed
    /// before this call. It first waits for the readers that may still need that data.
    ///
    /// Use this only for small tables, because the duration depends on the table's size. It does
    /// not touch the [blob files](Self::collect_values).
    pub fn rewrite(&self, table: Table) -> Result<(), StorageFailure> {
        let database = self.shared.flush()?;

        let newest = database.db().latest_sequence_number();
        let oldest = || database.db().property_int_value(OLDEST_SNAPSHOT).ok().flatten();
        // The property is 0 if there is no snapshot, which happens if this database has been
        // replaced in the meantime.
        while oldest().is_some_and(|oldest| (1..newest).contains(&oldest)) {
            thread::sleep(Duration::from_millis(10));
        }

        let mut options = CompactOptions::default();
        options.set_bottommost_level_compaction(BottommostLevelCompaction::Force);
        let all = None::<&[u8]>;
        database.db().compact_range_cf_opt(family(database.db(), table), all, all, &options);
        self.shared.check(&database)
    }

    /// Flushes, and returns the steps that release the space of all removed records. RocksDB does
    /// this automatically only while more data is being written. Large values must still be
    /// [collected](Self::collect_values) afterwards.
    pub fn reclaim_steps(&self) -> Result<Vec<ReclaimStep>, StorageFailure> {
        let database = self.shared.flush()?;
        let files = database.db().live_files();
        let mut files =
            files.map_err(|error| failed(&database.dir, "listing its files", &error))?;
        files.sort_by_key(|file| file.level);

        let step = |file: rocksdb::LiveFile| {
            let table =
                Table::ALL.into_iter().find(|table| table.name() == file.column_family_name)?;
            let first = file.start_key?;
            // A file on level 0 may span the whole table, but moves as a whole.
            let last = if file.level == 0 { first.clone() } else { file.end_key? };
            Some(ReclaimStep { table, first, last })
        };
        Ok(files.into_iter().filter_map(step).collect())
    }

    /// Executes one of these steps. It needs no more space than an automatic compaction.
    pub fn reclaim(&self, step: &ReclaimStep) -> Result<(), StorageFailure> {
        let database = self.shared.database();
        let db = database.db();
        let mut options = CompactOptions::default();
        options.set_bottommost_level_compaction(BottommostLevelCompaction::ForceOptimized);
        db.compact_range_cf_opt(
            family(db, step.table),
            Some(&step.first),
            Some(&step.last),
            &options,
        );
        self.shared.check(&database)
    }

    /// The size of the writes that are not flushed yet, in bytes.
    pub fn unflushed_bytes(&self) -> u64 {
        self.shared.current.lock().unflushed_bytes() as u64
    }

    /// The memory that RocksDB's block cache is using, in bytes.
    pub fn block_cache_bytes(&self) -> usize {
        self.shared.setup.cache.get_usage()
    }

    /// The memory that the cache of large values is using, in bytes.
    pub fn value_cache_bytes(&self) -> usize {
        let cache = self.shared.current.lock().values.clone();
        cache.bytes()
    }
}

/// The keys of one file, which [`StateDb::reclaim`] compacts.
#[derive(Debug)]
pub struct ReclaimStep {
    /// The table that the file belongs to.
    pub table: Table,
    first: Vec<u8>,
    last: Vec<u8>,
}

impl StateDb {
    /// Like [`view`](StateStore::view), but returns `None` if `read` would have to wait for the
    /// disk or skip many tombstones at once. This makes it safe to call from async code.
    pub fn view_briefly<R>(&self, read: impl FnOnce(&dyn StateView) -> R) -> Option<R> {
        let is_too_long = Cell::new(false);
        let result = self.view_with(Some(&is_too_long), read);
        (!is_too_long.get()).then_some(result)
    }

    fn view_with<R>(
        &self,
        is_too_long: Option<&Cell<bool>>,
        read: impl FnOnce(&dyn StateView) -> R,
    ) -> R {
        let version = self.shared.current.lock().clone();
        let stored = &version.stored;
        let database = stored.database();
        let health = if stored.checks_background() {
            self.shared.check(database)
        } else {
            self.shared.check_known()
        };
        let broken = health.err();

        let view = StateDbView {
            db: database.db(),
            snapshot: stored.snapshot(),
            version: Some(&version),
            skipped: Cell::new(0),
            report: &|error| self.shared.fail(failed(&database.dir, "reading", &error)),
            broken,
            is_too_long,
        };
        let result = read(&view);

        if let Some(is_too_long) = is_too_long
            && view.skipped.get() > MAX_BRIEFLY_SKIPPED
        {
            is_too_long.set(true);
        }
        result
    }
}

impl StateStore for StateDb {
    fn view<R>(&self, read: impl FnOnce(&dyn StateView) -> R) -> R {
        self.view_with(None, read)
    }

    fn write(&self, batch: StateBatch) -> Result<(), StorageFailure> {
        let begun = Instant::now();
        self.shared.check_known()?;

        let batch = CopiedBatch::new(batch);
        let values = self.shared.current.lock().values.clone();
        values.write(&batch.records);
        let (before, unflushed, mut due_for_merge) = self.shared.change(|version| {
            let before = version.unflushed_bytes();
            version.write(batch);
            (before, version.unflushed_bytes(), version.runs().due_for_merge())
        });

        // A merge can take milliseconds, so it happens outside the lock that readers need.
        while let Some(inputs) = due_for_merge {
            let merged = Run::merge(&inputs);
            due_for_merge = self.shared.change(|version| {
                version.runs().replace(&inputs, merged);
                version.runs().due_for_merge()
            });
        }

        self.shared.hold_back(unflushed.saturating_sub(before), unflushed)?;
        self.shared.durations.write.record(begun.elapsed());
        Ok(())
    }

    /// Blocks until the data is on disk, while other threads continue to read and write. The node
    /// first reads the applied index and then calls this from a blocking thread, after which that
    /// index is durable.
    fn flush(&self) -> Result<(), StorageFailure> {
        self.shared.flush().map(drop)
    }
}

/// A flush whose writes have not been passed to RocksDB yet.
struct RunningFlush<'a> {
    exclusive: MutexGuard<'a, ()>,
    /// The content of RocksDB before this flush.
    before: Arc<SharedSnapshot>,
    /// `None` if there is nothing to flush.
    writes: Option<Arc<RecentWrites>>,
}

impl StateShared {
    /// The current database.
    pub(crate) fn database(&self) -> Arc<Database> {
        self.current.lock().stored.database().clone()
    }

    /// Modifies the current version. Readers keep the version that they already have.
    fn change<R>(&self, change: impl FnOnce(&mut StateVersion) -> R) -> R {
        change(Arc::make_mut(&mut self.current.lock()))
    }

    /// Passes the buffered writes to RocksDB and flushes all tables atomically. Returns the
    /// database.
    pub(crate) fn flush(&self) -> Result<Arc<Database>, StorageFailure> {
        self.finish_flush(self.begin_flush()?)
    }

    /// Sets the buffered writes aside for a flush. Later writes go into a new buffer.
    fn begin_flush(&self) -> Result<RunningFlush<'_>, StorageFailure> {
        let exclusive = self.flushing.lock();
        let before = self.current.lock().stored.clone();
        self.check(before.database())?;

        let writes = self.change(StateVersion::begin_flush);
        Ok(RunningFlush { exclusive, before, writes })
    }

    fn finish_flush(&self, flush: RunningFlush<'_>) -> Result<Arc<Database>, StorageFailure> {
        let RunningFlush { exclusive: _exclusive, before, writes } = flush;
        let database = before.database().clone();
        let Some(writes) = writes else { return Ok(database) };
        let begun = Instant::now();

        // Use a single batch, because RocksDB may flush at any time and must then have either all
        // of the writes or none.
        let batch = write_batch(database.db(), &writes);
        let mut options = WriteOptions::default();
        // The Raft log contains everything that a crash can lose.
        options.disable_wal(true);
        let written = database.db().write_opt(batch, &options);
        written.map_err(|error| self.fail(failed(&database.dir, "writing", &error)))?;

        let stored = before.renewed();
        self.change(|version| version.end_flush(stored));
        // Free the buffered writes now, because RocksDB has its own copy.
        drop((before, writes));

        let families: Vec<&ColumnFamily> =
            Table::ALL.into_iter().map(|table| family(database.db(), table)).collect();
        let families: Vec<&&ColumnFamily> = families.iter().collect();
        let mut options = FlushOptions::default();
        options.set_wait(true);
        let flushed = database.db().flush_cfs_opt(&families, &options);
        flushed.map_err(|error| self.fail(failed(&database.dir, "flushing", &error)))?;

        self.durations.flush.record(begun.elapsed());
        self.update_delay()?;
        Ok(database)
    }

    /// Applies back-pressure to a write that has added `added` bytes to the buffer, which now holds
    /// `unflushed` bytes.
    fn hold_back(&self, added: usize, unflushed: usize) -> Result<(), StorageFailure> {
        let mebibytes = added as f64 / f64::from(1 << 20);
        if self.is_behind.load(Ordering::Relaxed) {
            thread::sleep(self.update_delay()?.mul_f64(mebibytes));
        }

        let (overdue, full) = (self.overdue_bytes(), self.setup.options.write_buffer_bytes);
        if unflushed >= full {
            self.flush()?;
        } else if unflushed > overdue {
            // The rest of the buffer has to last until the running flush ends, and so the delay ends
            // with that flush at the latest.
            let delay = quadratic_delay(unflushed as u64, overdue as u64..full as u64);
            drop(self.flushing.try_lock_for(delay.mul_f64(mebibytes)));
        }
        Ok(())
    }

    /// The size of the buffered writes at which a flush is overdue, in bytes.
    fn overdue_bytes(&self) -> usize {
        self.setup.options.write_buffer_bytes / 4 * 3
    }

    /// Records whether compactions are behind, and returns the resulting write delay per MiB.
    fn update_delay(&self) -> Result<Duration, StorageFailure> {
        let delay = self.database().write_delay().map_err(|failure| self.fail(failure))?;
        self.is_behind.store(!delay.is_zero(), Ordering::Relaxed);
        Ok(delay)
    }

    /// Fails if a failure is known.
    fn check_known(&self) -> Result<(), StorageFailure> {
        self.failure.get().cloned().map_or(Ok(()), Err)
    }

    /// Fails if there was a failure, including one in the background.
    pub(crate) fn check(&self, database: &Database) -> Result<(), StorageFailure> {
        self.check_known()?;
        match database.db().property_int_value(properties::BACKGROUND_ERRORS) {
            Ok(Some(0)) => Ok(()),
            Ok(_) => {
                let why = background_failed(&database.dir);
                Err(self.fail(io_failed(&database.dir, "flushing or compacting", &why)))
            }
            Err(error) => {
                Err(self.fail(failed(&database.dir, "checking for background errors", &error)))
            }
        }
    }

    /// Keeps the first failure and returns it.
    pub(crate) fn fail(&self, failure: StorageFailure) -> StorageFailure {
        let first = self.failure.get_or_init(|| failure).clone();
        self.failed.notify_waiters();
        first
    }
}

/// Converts the buffered writes into a RocksDB batch.
fn write_batch(db: &DB, writes: &RecentWrites) -> WriteBatch {
    let mut batch = WriteBatch::with_capacity_bytes(writes.bytes);
    for table in Table::ALL {
        let family = family(db, table);
        // A file that contains only tombstones for unknown keys would reach the last level
        // unchanged and stay there, and every search for the head of a queue would have to skip it.
        // Such tombstones are therefore omitted, up to the first tombstone that is really needed.
        let mut removes_nothing = table == Table::Live;
        let is_unknown = |key: &[u8]| matches!(db.get_pinned_cf(family, key), Ok(None));

        for (key, value) in writes.range(table, b"", None) {
            match value {
                Some(value) => batch.put_cf(family, key, value),
                None if removes_nothing && is_unknown(key) => {}
                None => {
                    removes_nothing = false;
                    batch.delete_cf(family, key);
                }
            }
        }
    }
    batch
}

impl Drop for StateShared {
    fn drop(&mut self) {
        // If this fails, the next start applies the entries of the Raft log again.
        let _ = self.flush();
    }
}

/// A consistent view of one database.
pub(crate) struct StateDbView<'a> {
    pub(crate) db: &'a DB,
    pub(crate) snapshot: &'a Snapshot<'a>,
    /// Newer writes, and a cache for records of the database; `None` if there are neither.
    pub(crate) version: Option<&'a StateVersion>,
    /// The number of removed keys in memory that scans have stepped over.
    pub(crate) skipped: Cell<u64>,
    /// Converts an error of RocksDB.
    pub(crate) report: &'a dyn Fn(rocksdb::Error) -> StorageFailure,
    /// An earlier failure.
    pub(crate) broken: Option<StorageFailure>,
    /// Set for a read that must be brief. The cell records whether the read had to be abandoned;
    /// see [`StateDb::view_briefly`].
    pub(crate) is_too_long: Option<&'a Cell<bool>>,
}

impl<'v> StateDbView<'v> {
    fn read(&self, table: Table, key: &[u8]) -> Result<Option<Bytes>, StorageFailure> {
        let found = self.snapshot.get_pinned_cf_opt(family(self.db, table), key, self.options());
        let pinned = found.map_err(|error| self.failed(error))?;
        Ok(pinned.map(|value| Bytes::copy_from_slice(&value)))
    }

    /// Returns the buffered writes in this range that RocksDB does not have yet, and counts the
    /// tombstones among them. If a brief read has skipped too many tombstones, the result is
    /// incomplete and the read is abandoned.
    fn written_in<'a>(
        &'a self,
        table: Table,
        from: &[u8],
        to: Option<&[u8]>,
    ) -> impl Iterator<Item = Record<'a>> + use<'a, 'v> {
        let written = self.version.map(|version| version.written_in(table, from, to));
        written.into_iter().flatten().take_while(|(_, value)| {
            self.skipped.set(self.skipped.get() + u64::from(value.is_none()));
            self.is_too_long.is_none() || self.skipped.get() <= MAX_BRIEFLY_SKIPPED
        })
    }

    fn options(&self) -> ReadOptions {
        let mut options = ReadOptions::default();
        if self.is_too_long.is_some() {
            options.set_read_tier(ReadTier::BlockCache);
            options.set_max_skippable_internal_keys(MAX_BRIEFLY_SKIPPED);
        }
        options
    }

    /// The options for a scan from `from` to `to`; `None` if that range is empty.
    fn scan_options(&self, from: &[u8], to: Option<&[u8]>) -> Option<ReadOptions> {
        let mut options = self.options();
        options.set_total_order_seek(true);
        if let Some(to) = to {
            if to <= from {
                return None;
            }
            options.set_iterate_upper_bound(to);
        }
        Some(options)
    }

    fn failed(&self, error: rocksdb::Error) -> StorageFailure {
        match self.is_too_long {
            Some(is_too_long) if error.kind() == ErrorKind::Incomplete => {
                is_too_long.set(true);
                StorageFailure::read_abandoned()
            }
            _ => (self.report)(error),
        }
    }
}

impl StateView for StateDbView<'_> {
    fn get(&self, table: Table, key: &[u8]) -> Result<Option<Bytes>, StorageFailure> {
        if let Some(failure) = &self.broken {
            return Err(failure.clone());
        }

        let Some(version) = self.version else { return self.read(table, key) };
        let read = || self.read(table, key);
        match version.written(table, key) {
            Some(value) => Ok(value),
            None if table == Table::Values => version.values.get(key, read),
            None => version.stored.get(table, key, read),
        }
    }

    fn scan<'a>(&'a self, table: Table, from: &[u8], to: Option<&[u8]>) -> Pairs<'a> {
        if let Some(failure) = &self.broken {
            return Box::new(std::iter::once(Err(failure.clone())));
        }
        let Some(options) = self.scan_options(from, to) else {
            return Box::new(std::iter::empty());
        };

        let mode = IteratorMode::From(from, Direction::Forward);
        let pairs = self.snapshot.iterator_cf_opt(family(self.db, table), options, mode);
        let stored: Pairs = Box::new(pairs.map(move |pair| match pair {
            Ok((key, value)) => Ok((Bytes::from(key), Bytes::from(value))),
            Err(error) => Err(self.failed(error)),
        }));
        let copy =
            |(key, value): Record| (Bytes::copy_from_slice(key), value.map(Bytes::copy_from_slice));
        with_changes(stored, self.written_in(table, from, to).map(copy))
    }

    fn visit(
        &self,
        table: Table,
        from: &[u8],
        to: Option<&[u8]>,
        visit: Visitor<'_>,
    ) -> Result<(), StorageFailure> {
        if let Some(failure) = &self.broken {
            return Err(failure.clone());
        }
        let Some(options) = self.scan_options(from, to) else { return Ok(()) };

        // Merges the writes in memory with RocksDB's keys. For the same key, memory is newer.
        let mut written = self.written_in(table, from, to).peekable();
        let mut pairs = self.snapshot.raw_iterator_cf_opt(family(self.db, table), options);
        pairs.seek(from);
        loop {
            let stored = pairs.item();
            if stored.is_none() {
                // A failure may hide a key that comes before the next one in memory.
                pairs.status().map_err(|error| self.failed(error))?;
            }

            let is_next = |(key, _): &Record| stored.is_none_or(|(stored, _)| *key <= stored);
            let (key, value) = match (written.next_if(is_next), stored) {
                (Some(record), _) => record,
                (None, Some((key, value))) => (key, Some(value)),
                (None, None) => return Ok(()),
            };

            if value.is_some_and(|value| visit(key, value).is_break()) {
                return Ok(());
            }
            if stored.is_some_and(|(stored, _)| stored == key) {
                pairs.next();
            }
        }
    }

    fn skipped(&self) -> u64 {
        // RocksDB counts on each thread, by default.
        PerfContext::default().metric(PerfMetric::InternalDeleteSkippedCount) + self.skipped.get()
    }
}

/// Checks that all data files exist and have intact footers. RocksDB itself checks a file only when
/// it first reads it.
fn reject_incomplete_files(db: &DB, dir: &Path) -> Result<(), StorageFailure> {
    let needed = || -> Result<Vec<PathBuf>, StorageFailure> {
        Ok(data_files_of(db, dir)?.keys().map(|name| dir.join(name)).collect())
    };
    let files = needed()?;

    for absent in files.iter().filter(|file| !file.exists()) {
        // A compaction may have removed it since.
        if needed()?.contains(absent) {
            return Err(missing(absent).into());
        }
    }
    check_ends(&files).into_iter().next().map_or(Ok(()), |problem| Err(problem.into()))
}

/// Creates the first, empty generation. It is renamed to its final name only once it is complete,
/// so a generation with missing files is always damaged and never just half-created.
fn create_first(dir: &Path, setup: &DatabaseSetup) -> Result<u64, StorageFailure> {
    let unfinished = dir.join("unfinished");
    if unfinished.exists() {
        // Left by a first start that was interrupted. It never held data.
        fs::remove_dir_all(&unfinished)
            .map_err(|error| io_failed(&unfinished, "removing", &error))?;
    }
    make_private_dir(&unfinished)?;
    drop(setup.create(&unfinished)?);
    install(&unfinished, dir, 1)?;
    Ok(1)
}

/// If less than this many bytes are free, a background write has most likely failed for lack of
/// space. By the time this is checked, RocksDB has removed the partial output, which can be as large
/// as a whole merge.
const LOW_SPACE_BYTES: u64 = crate::limits::MAX_MERGE_BYTES;

/// Guesses the cause of a background failure from the free disk space, because RocksDB does not
/// report it.
fn background_failed(dir: &Path) -> io::Error {
    let why = "RocksDB reports that a background write failed";
    match free_bytes(dir) {
        Some(free) if free < LOW_SPACE_BYTES => {
            io::Error::new(io::ErrorKind::StorageFull, format!("{why}; {free} bytes are free"))
        }
        _ => io::Error::other(why),
    }
}

#[cfg(test)]
mod model_test;
#[cfg(test)]
pub(crate) mod tests;
