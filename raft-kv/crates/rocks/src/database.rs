//! The configuration of RocksDB, and the translation of its errors. It does not decide about the
//! order of writes.

use std::path::Path;
use std::time::Duration;

use raft_kv_store::tables::Table;
use raft_kv_types::error::StorageFailure;
use rocksdb::{
    BlockBasedIndexType, BlockBasedOptions, Cache, ChecksumType, ColumnFamily,
    ColumnFamilyDescriptor, DB, DBCompressionType, Error as RocksError, ErrorKind, LogLevel,
    Options,
};

use crate::check::is_data_file;
use crate::limits::{MAX_DATABASE_FILES, MAX_KEY_BYTES};

/// Options that have no function in the crate:
/// - The age, in seconds, at which a file on the last level is rewritten without data that only old
///   views could see.
/// - Where a record is inserted in memory: the search begins at the previous one, because a flush
///   writes the keys of a table in order. All keys share this position, because all have the same
///   prefix of no bytes.
/// - A fast compression, which a block keeps only if it saves a third. Each read that misses the
///   cache pays for it.
/// - The index counts toward the size of a file.
const MORE_OPTIONS: &str = "bottommost_file_compaction_delay=86400;\
     memtable_insert_with_hint_prefix_extractor=rocksdb.FixedPrefix.0;\
     compression_opts={level=-1;max_compressed_bytes_per_kb=683};\
     target_file_size_is_upper_bound=true";

/// A table may have this many more files on level 0 than begin a compaction, before writes slow
/// down.
const SPARE_FILES: i32 = 16;
/// Each further file delays the writes by this time for each MiB.
const DELAY_PER_FILE: Duration = Duration::from_millis(8);
/// After this many further files, writes wait for the compaction. Until then they slow down to
/// 2 MiB per second, and that takes more than five minutes.
const DELAYED_FILES: i32 = 64;

/// RocksDB's default limit on a compaction, as a multiple of the size of a file.
const FILES_PER_COMPACTION: u64 = 25;

/// The number of files on level 0 that begins a compaction.
fn compaction_trigger(table: Table) -> i32 {
    // Only reads of old revisions search `Past`. So more files can wait until they are merged with
    // the older ones, and these are rewritten less often.
    match table {
        Table::Past => 16,
        // With scattered writes, each merge rewrites the whole next level.
        Table::Live => 8,
        _ => 4,
    }
}

/// The size of the parts of a file's index and filter. A lookup reads one of them. A compaction
/// holds the last key of each, for all files on level 0: with the longest keys and small parts, that
/// is nearly every key.
fn partition_bytes(table: Table) -> usize {
    match table {
        // These are mostly read in order.
        Table::Past | Table::Log | Table::Attached | Table::Changed => 8 * MAX_KEY_BYTES,
        _ => 16 * 1024,
    }
}

/// How long writes wait for each MiB if a table has this many files on level 0.
///
/// RocksDB can't slow down our writes gradually, because it only gets whole flushes. From its limit
/// on, they wait until a compaction has ended. With gigabytes to merge, that takes longer than any
/// client waits.
pub(crate) fn write_delay(table: Table, files: u64) -> Duration {
    let excess = i32::try_from(files).unwrap_or(i32::MAX) - compaction_trigger(table) - SPARE_FILES;
    DELAY_PER_FILE * excess.clamp(0, DELAYED_FILES).unsigned_abs()
}

/// The memory and threads that the state may use.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct StateOptions {
    /// Size of the cache for uncompressed blocks in bytes, including indexes and filters.
    pub block_cache_bytes: usize,
    /// Size of the cache for large values, in bytes; 0 for none.
    pub value_cache_bytes: usize,
    /// Memory for writes that are not flushed yet, in bytes. A flush should begin at half of it.
    /// This also limits how much of the Raft log is replayed after a crash.
    pub write_buffer_bytes: usize,
    /// Threads for flushes and compactions.
    pub background_jobs: i32,
    /// The size of a table's first level after level 0, in bytes.
    pub level_bytes: u64,
    /// About the most that one compaction may write before it deletes its old files, in bytes.
    pub compaction_bytes: u64,
    /// The size of the files that a compaction writes, in bytes. It builds the index of each in
    /// memory. With long keys that begin alike, that takes several times this size.
    pub file_bytes: u64,
}

impl StateOptions {
    /// Adapts the options to a small disk, on which a compaction may write only about `bytes`.
    #[must_use]
    pub fn with_compaction_bytes(self, bytes: u64) -> Self {
        let compaction_bytes = self.compaction_bytes.min(bytes);
        let level_bytes = self.level_bytes.min(compaction_bytes / 2);
        let write_buffer_bytes = self.write_buffer_bytes.min(level_bytes as usize);
        let file_bytes = self.file_bytes.min(level_bytes / 4);
        Self { compaction_bytes, level_bytes, write_buffer_bytes, file_bytes, ..self }
    }

    /// The size of a full blob file, in bytes.
    pub(crate) fn blob_file_bytes(&self) -> u64 {
        self.level_bytes / 4
    }

    /// The size of this table's first level after level 0, in bytes. RocksDB merges the two levels
    /// at the latest when level 0 is just as large.
    pub(crate) fn base_level_bytes(&self, table: Table) -> u64 {
        match table {
            Table::Past => (4 * self.level_bytes).min(self.compaction_bytes / 2),
            _ => self.level_bytes,
        }
    }
}

impl Default for StateOptions {
    fn default() -> Self {
        Self {
            block_cache_bytes: 64 << 20,
            value_cache_bytes: 0,
            write_buffer_bytes: 96 << 20,
            background_jobs: 2,
            level_bytes: 256 << 20,
            compaction_bytes: 2 << 30,
            file_bytes: 64 << 20,
        }
    }
}

/// What all databases of one store share, including an old one and its replacement. So a
/// replacement does not double the cache.
pub(crate) struct DatabaseSetup {
    pub(crate) options: StateOptions,
    pub(crate) cache: Cache,
}

impl DatabaseSetup {
    pub(crate) fn new(options: StateOptions) -> Self {
        // Unlike the LRU cache, it takes no lock for a lookup, and its shards are large enough for
        // any index. The 0 lets it find the size of its entries.
        Self { options, cache: Cache::new_hyper_clock_cache(options.block_cache_bytes, 0) }
    }

    /// Opens the database in `folder`. Creates one only if `create` is set.
    pub(crate) fn open(&self, folder: &Path, create: bool) -> Result<DB, StorageFailure> {
        let mut options = self.database();
        options.create_if_missing(create);
        if !create {
            reject_unknown_tables(&options, folder)?;
        }
        DB::open_cf_descriptors(&options, folder, self.tables())
            .map_err(|error| open_failed(folder, &error))
    }

    /// Opens the database in `folder` read-only.
    pub(crate) fn open_to_read(&self, folder: &Path) -> Result<DB, StorageFailure> {
        let options = self.database();
        reject_unknown_tables(&options, folder)?;
        DB::open_cf_descriptors_read_only(&options, folder, self.tables(), false)
            .map_err(|error| open_failed(folder, &error))
    }

    fn database(&self) -> Options {
        let mut options = Options::default();
        // A table that was added by a newer version is missing in the directory of an older one.
        options.create_missing_column_families(true);
        // All tables are flushed together, so a crash leaves them at the same batch.
        options.set_atomic_flush(true);
        // `StateDb` writes one batch at a time.
        options.set_allow_concurrent_memtable_write(false);
        options.set_max_background_jobs(self.options.background_jobs);
        options.set_paranoid_checks(true);
        // Each open file costs memory outside of the cache.
        options.set_max_open_files(MAX_DATABASE_FILES);
        options.set_keep_log_file_num(2);
        options.set_max_log_file_size(1 << 20);
        options.set_log_level(LogLevel::Warn);
        // Preallocated space would count against a small disk long before it holds any data.
        options.set_manifest_preallocation_size(64 << 10);
        options.set_bytes_per_sync(1 << 20);
        options
    }

    fn tables(&self) -> impl Iterator<Item = ColumnFamilyDescriptor> {
        Table::ALL
            .into_iter()
            .map(|table| ColumnFamilyDescriptor::new(table.name(), self.table(table)))
    }

    fn table(&self, table: Table) -> Options {
        let mut blocks = BlockBasedOptions::default();
        blocks.set_block_cache(&self.cache);
        // Indexes and filters count toward the cache, so memory does not grow with the number of
        // keys. None is pinned there: the index of long keys that begin alike is as large as
        // they are.
        blocks.set_cache_index_and_filter_blocks(true);
        blocks.set_pin_top_level_index_and_filter(false);
        // Most entries of an index then store only their difference from the previous one.
        blocks.set_index_block_restart_interval(16);
        // Partitioned, because a file with a million keys has a filter of more than a megabyte.
        // A lookup that misses the cache would have to read all of it.
        blocks.set_index_type(BlockBasedIndexType::TwoLevelIndexSearch);
        blocks.set_partition_filters(true);
        blocks.set_metadata_block_size(partition_bytes(table));
        // This format has checksums that depend on the position of a block, and one for the footer.
        // With CRC-32C the checksum of every prefix of a block can be computed, so `check` can
        // locate damage in every byte of a file.
        blocks.set_format_version(crate::check::TABLE_FORMAT);
        blocks.set_checksum_type(ChecksumType::CRC32c);
        if matches!(
            table,
            Table::Live | Table::Past | Table::Retries | Table::Lease | Table::Values
        ) {
            blocks.set_bloom_filter(10.0, false);
            blocks.set_whole_key_filtering(true);
            blocks.set_optimize_filters_for_memory(true);
        }
        let mut options = Options::default();
        options.set_block_based_table_factory(&blocks);
        if table == Table::Values {
            options.set_enable_blob_files(true);
            options.set_blob_file_size(self.options.blob_file_bytes());
            // A file moves to the next level unchanged only if both have the same compression.
            options.set_compression_type(DBCompressionType::None);
            // A value counts as garbage only once its removal is compacted. Without this, that
            // would wait until more are written.
            options.add_compact_on_deletion_collector_factory(0, 0, 0.9);
        } else {
            // Level 0 and the level after it are rewritten soon, so speed matters there.
            let mut levels = [DBCompressionType::Zstd; 7];
            levels[..2].fill(DBCompressionType::None);
            options.set_compression_per_level(&levels);
            // Compaction of history removes long runs of keys at the start of a table. Without
            // this, every scan from the start would step over the removed keys.
            options.add_compact_on_deletion_collector_factory(4096, 2048, 0.5);
        }
        // A flush passes all writes to RocksDB at once. It should not divide them among files.
        options.set_write_buffer_size(self.options.write_buffer_bytes);
        options.set_level_compaction_dynamic_level_bytes(true);
        let limit = compaction_trigger(table) + SPARE_FILES + DELAYED_FILES;
        options.set_level_zero_file_num_compaction_trigger(compaction_trigger(table));
        options.set_level_zero_slowdown_writes_trigger(limit);
        options.set_level_zero_stop_writes_trigger(limit + SPARE_FILES);
        let StateOptions { level_bytes, file_bytes, compaction_bytes, .. } = self.options;
        options.set_max_bytes_for_level_base(self.options.base_level_bytes(table));
        options.set_target_file_size_base(file_bytes);
        options.set_max_compaction_bytes(match table {
            // A small file of removals can overlap the whole table.
            Table::Values => 2 * level_bytes,
            _ => compaction_bytes.min(FILES_PER_COMPACTION * file_bytes),
        });
        if table == Table::Trust {
            // Data sealed with a retired key must disappear as soon as no reader needs it.
            return options;
        }
        // There is always a view of the state. Without the delay, a file on the last level would be
        // rewritten as soon as that view is released, to save a few bytes.
        options.get_options_from_string(MORE_OPTIONS).expect("RocksDB knows the option")
    }
}

/// Fails if the directory has a table that this version does not know, because it must not be
/// dropped silently.
fn reject_unknown_tables(options: &Options, folder: &Path) -> Result<(), StorageFailure> {
    let names = DB::list_cf(options, folder).map_err(|error| open_failed(folder, &error))?;
    let known =
        |name: &String| name == "default" || Table::ALL.iter().any(|table| table.name() == name);
    match names.iter().find(|name| !known(name)) {
        None => Ok(()),
        Some(name) => Err(StorageFailure {
            file: folder.display().to_string(),
            why: format!("it holds a table {name:?} that this version does not know"),
            next: "it was written by a newer version: start that version, or a later one".into(),
            is_damage: false,
        }),
    }
}

pub(crate) fn family(db: &DB, table: Table) -> &ColumnFamily {
    db.cf_handle(table.name()).expect("every table is opened with the database")
}

/// The file and the offset named in an error message of RocksDB.
pub(crate) fn location_in(why: &str) -> Option<(String, Option<u64>)> {
    let mut words = why.split_whitespace().map(|word| word.trim_end_matches([',', ';', ':']));
    let path = words.find(|word| word.starts_with('/') && is_data_file(word.as_ref()))?;
    let offset = why.split_once(" offset ").and_then(|(_, rest)| rest.split_whitespace().next());
    Some((path.to_owned(), offset.and_then(|offset| offset.parse().ok())))
}

/// Translates an error from opening a database.
fn open_failed(folder: &Path, error: &RocksError) -> StorageFailure {
    let text = error.to_string();
    if error.kind() == ErrorKind::IOError
        && text.contains("LOCK")
        && !text.contains("ermission denied")
    {
        return StorageFailure {
            file: folder.join("LOCK").display().to_string(),
            why: "the data directory is in use: another process holds this lock".into(),
            next: "stop the other process, or give this one a data directory of its own".into(),
            is_damage: false,
        };
    }
    let missing_part = error.kind() == ErrorKind::IOError && text.contains("No such file");
    if missing_part {
        return StorageFailure::damaged(
            folder.display().to_string(),
            format!("a file is missing: {text}"),
        );
    }
    failed(folder, "opening", error)
}

/// Translates an error during `action`.
pub(crate) fn failed(folder: &Path, action: &str, error: &RocksError) -> StorageFailure {
    let file = folder.display().to_string();
    match error.kind() {
        ErrorKind::Corruption
        | ErrorKind::NotFound
        | ErrorKind::InvalidArgument
        | ErrorKind::NotSupported => {
            StorageFailure::damaged(file, format!("{action} failed: {error}"))
        }
        _ => {
            let text = error.to_string();
            let full = text.contains("No space left on device");
            let kind =
                if full { std::io::ErrorKind::StorageFull } else { std::io::ErrorKind::Other };
            StorageFailure::io(file, action, &std::io::Error::new(kind, text))
        }
    }
}
