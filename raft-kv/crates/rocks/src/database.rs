//! Configures RocksDB and translates its errors. The order of writes is decided elsewhere.

use std::path::Path;

use raft_kv_store::tables::Table;
use raft_kv_types::error::StorageFailure;
use raft_kv_types::ext::StorageFailureExt;
use rocksdb::{
    BlockBasedIndexType, BlockBasedOptions, Cache, ChecksumType, ColumnFamily,
    ColumnFamilyDescriptor, DB, DBCompressionType, Error as RocksError, ErrorKind, LogLevel,
    Options,
};

use crate::check::is_data_file;
use crate::limits::{MAX_DATABASE_FILES, MAX_KEY_BYTES, MAX_MERGE_BYTES};

/// Options for which the `rocksdb` crate has no setter:
/// - The age, in seconds, at which a file on the last level is rewritten to drop data that only old
///   views could see.
/// - An insertion hint for the memtable. A flush writes each table's keys in order, so the search
///   for the insertion point starts at the previous record. All keys share one hint, because they
///   all have the same zero-length prefix.
/// - A fast compression level. A block stays compressed only if that saves a third of its size,
///   because every read that misses the cache must decompress it.
/// - The index counts toward the target size of a file.
const MORE_OPTIONS: &str = "bottommost_file_compaction_delay=86400;\
     memtable_insert_with_hint_prefix_extractor=rocksdb.FixedPrefix.0;\
     compression_opts={level=-1;max_compressed_bytes_per_kb=683};\
     target_file_size_is_upper_bound=true";

// Files travel between members in snapshots and backups, so their layout must not depend on the disk
// of the member that writes them.

/// The target size of a table's first level after level 0, in bytes. RocksDB merges level 0 into that
/// level at the latest when both are equally large.
pub(crate) const BASE_LEVEL_BYTES: u64 = MAX_MERGE_BYTES / 4;
/// RocksDB ends a file before it overlaps this many bytes of the next level, which limits the merges
/// below the base level.
pub(crate) const DEEP_MERGE_BYTES: u64 = MAX_MERGE_BYTES / 2;
/// The size of a full SST file, in bytes. The default quota then fits into half of the files that
/// stay open.
pub(crate) const MAX_TABLE_FILE_BYTES: u64 = 32 << 20;
/// The size of a full blob file, in bytes.
const BLOB_FILE_BYTES: u64 = 32 << 20;

/// How many files level 0 may have beyond its compaction trigger before writes are slowed down.
const SPARE_FILES: u16 = 16;
/// After this many additional files, writes stall until the compaction finishes. Before that, they
/// slow down gradually.
pub(crate) const DELAYED_FILES: u16 = 64;

/// Every flush and compaction appends to the manifest, the list of the database's files. RocksDB
/// rewrites it once it exceeds this size and mostly describes files that no longer exist. By default,
/// it would wait until the manifest has 1 GiB.
const MANIFEST_REWRITE_BYTES: usize = 1 << 20;

/// The size of the parts in which flushes and compactions write their files, in bytes.
const WRITE_PART_BYTES: u64 = 256 << 10;

/// Returns the number of files on level 0 that triggers a compaction.
fn compaction_trigger(table: Table) -> u16 {
    // Only reads of old revisions search `Past`. More files can therefore accumulate before they
    // are merged with the older files, which are then rewritten less often.
    match table {
        Table::Past => 16,
        // With scattered writes, each merge rewrites the whole next level.
        Table::Live => 8,
        _ => 4,
    }
}

/// Returns the size of the partitions of a file's index and filter. A lookup reads one partition.
/// However, a compaction holds the last key of every partition of every file on level 0 in memory,
/// and with the longest keys and small partitions, that would be nearly every key.
fn partition_bytes(table: Table) -> usize {
    match table {
        // These are mostly read in order.
        Table::Past | Table::Log | Table::Attached | Table::Changed => 8 * MAX_KEY_BYTES,
        _ => 16 * 1024,
    }
}

/// Returns the number of files on level 0 above which writes are slowed down.
pub(crate) fn first_delayed_file(table: Table) -> u16 {
    compaction_trigger(table) + SPARE_FILES
}

/// The memory and threads that the state may use.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct StateOptions {
    /// Size of the cache for uncompressed blocks in bytes, including indexes and filters.
    pub block_cache_bytes: usize,
    /// Size of the cache for large values, in bytes; 0 for none.
    pub value_cache_bytes: usize,
    /// Memory for unflushed writes, in bytes. A flush should begin when half of it is used. This
    /// also limits how much of the Raft log is replayed after a crash.
    pub write_buffer_bytes: usize,
    /// Threads for flushes and compactions.
    pub background_jobs: i32,
    /// The size of the files that a compaction writes, in bytes; at most 32 MiB are used. A
    /// compaction builds each file's index in memory, which can take several times this size if the
    /// keys are long and share a prefix.
    pub file_bytes: u64,
}

impl Default for StateOptions {
    fn default() -> Self {
        Self {
            block_cache_bytes: 64 << 20,
            value_cache_bytes: 0,
            write_buffer_bytes: 96 << 20,
            background_jobs: 2,
            file_bytes: MAX_TABLE_FILE_BYTES,
        }
    }
}

/// Whether RocksDB may start compactions as soon as a database is open.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Merges {
    Automatic,
    Suspended,
}

/// The setup that all databases of one store share. An old database and its replacement use the
/// same cache, so replacing the state does not double the memory use.
pub(crate) struct DatabaseSetup {
    pub(crate) options: StateOptions,
    pub(crate) cache: Cache,
}

impl DatabaseSetup {
    pub(crate) fn new(options: StateOptions) -> Self {
        // Unlike the LRU cache, this cache takes no lock for a lookup, and its shards are large
        // enough for any index. The 0 lets it estimate the size of its entries automatically.
        Self { options, cache: Cache::new_hyper_clock_cache(options.block_cache_bytes, 0) }
    }

    /// Creates a database in `dir`.
    pub(crate) fn create(&self, dir: &Path) -> Result<DB, StorageFailure> {
        let mut options = self.database();
        options.create_if_missing(true);
        DB::open_cf_descriptors(&options, dir, self.tables(Merges::Automatic))
            .map_err(|error| open_failed(dir, &error))
    }

    /// Opens the existing database in `dir`.
    pub(crate) fn open(&self, dir: &Path, merges: Merges) -> Result<DB, StorageFailure> {
        let mut options = self.database();
        options.create_if_missing(false);
        reject_unknown_tables(&options, dir)?;
        DB::open_cf_descriptors(&options, dir, self.tables(merges))
            .map_err(|error| open_failed(dir, &error))
    }

    /// Opens the database in `dir` read-only.
    pub(crate) fn open_to_read(&self, dir: &Path) -> Result<DB, StorageFailure> {
        let options = self.database();
        reject_unknown_tables(&options, dir)?;
        DB::open_cf_descriptors_read_only(&options, dir, self.tables(Merges::Suspended), false)
            .map_err(|error| open_failed(dir, &error))
    }

    fn database(&self) -> Options {
        let mut options = Options::default();
        // A directory from an older version lacks any tables that were added later.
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
        options.set_max_manifest_file_size(MANIFEST_REWRITE_BYTES);

        // A sync of the Raft log waits for everything that is already on its way to the disk. In the
        // strict mode, a flush or compaction therefore waits for each part before it sends the next.
        options.set_bytes_per_sync(WRITE_PART_BYTES);
        options.set_writable_file_max_buffer_size(WRITE_PART_BYTES);
        let strict_mode = "strict_bytes_per_sync=true";
        options.get_options_from_string(strict_mode).expect("RocksDB knows the option")
    }

    fn tables(&self, merges: Merges) -> impl Iterator<Item = ColumnFamilyDescriptor> {
        Table::ALL.into_iter().map(move |table| {
            let mut options = self.table(table);
            options.set_disable_auto_compactions(merges == Merges::Suspended);
            ColumnFamilyDescriptor::new(table.name(), options)
        })
    }

    fn table(&self, table: Table) -> Options {
        let mut blocks = BlockBasedOptions::default();
        blocks.set_block_cache(&self.cache);

        // Indexes and filters count toward the cache, so memory use does not grow with the number
        // of keys. None of them is pinned, because the index of long keys with a common prefix is
        // as large as the keys themselves.
        blocks.set_cache_index_and_filter_blocks(true);
        blocks.set_pin_top_level_index_and_filter(false);
        // Most entries of an index then store only their difference from the previous one.
        blocks.set_index_block_restart_interval(16);

        // Partition the index and the filter. A file with a million keys has a filter of more than
        // a megabyte, and a lookup that misses the cache would otherwise have to read all of it.
        blocks.set_index_type(BlockBasedIndexType::TwoLevelIndexSearch);
        blocks.set_partition_filters(true);
        blocks.set_metadata_block_size(partition_bytes(table));

        // In this format, checksums depend on the position of a block, and the footer has a
        // checksum too. CRC-32C can be computed incrementally for every prefix of a block, which
        // lets `check` locate damage in any byte of a file.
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
            options.set_blob_file_size(BLOB_FILE_BYTES);
            // A file moves to the next level unchanged only if both have the same compression.
            options.set_compression_type(DBCompressionType::None);
            // A value counts as garbage only once its tombstone has been compacted. Without this
            // collector, that would not happen until more values are written.
            options.add_compact_on_deletion_collector_factory(0, 0, 0.9);
        } else {
            // Only flushes are not compressed. If a merge wrote to an uncompressed level, its output
            // could be many times as large as its input.
            let mut levels = [DBCompressionType::Zstd; 7];
            levels[0] = DBCompressionType::None;
            options.set_compression_per_level(&levels);
            // Compaction of history removes long runs of keys at the start of a table. Without
            // this, every scan from the start would step over the removed keys.
            options.add_compact_on_deletion_collector_factory(4096, 2048, 0.5);
        }

        // A flush passes all writes to RocksDB at once, and RocksDB should not split them into
        // several files.
        options.set_write_buffer_size(self.options.write_buffer_bytes);
        options.set_level_compaction_dynamic_level_bytes(true);

        let limit = first_delayed_file(table) + DELAYED_FILES;
        options.set_level_zero_file_num_compaction_trigger(compaction_trigger(table).into());
        options.set_level_zero_slowdown_writes_trigger(limit.into());
        options.set_level_zero_stop_writes_trigger((limit + SPARE_FILES).into());

        options.set_max_bytes_for_level_base(BASE_LEVEL_BYTES);
        options.set_target_file_size_base(self.options.file_bytes.min(MAX_TABLE_FILE_BYTES));
        options.set_max_compaction_bytes(DEEP_MERGE_BYTES);

        if table == Table::Trust {
            // Data sealed with a retired key must disappear as soon as no reader needs it.
            return options;
        }

        // There is always an open view of the state. Without the compaction delay in these options,
        // a file on the last level would be rewritten whenever that view is released, just to save
        // a few bytes.
        options.get_options_from_string(MORE_OPTIONS).expect("RocksDB knows the option")
    }
}

/// Fails if the directory has a table that this version does not know, because it must not be
/// dropped silently.
fn reject_unknown_tables(options: &Options, dir: &Path) -> Result<(), StorageFailure> {
    let names = DB::list_cf(options, dir).map_err(|error| open_failed(dir, &error))?;
    let is_known_family =
        |name: &String| name == "default" || Table::ALL.iter().any(|table| table.name() == name);
    match names.iter().find(|name| !is_known_family(name)) {
        None => Ok(()),
        Some(name) => Err(StorageFailure::new(
            dir.display().to_string(),
            format!("it holds a table {name:?} that this version does not know"),
            "it was written by a newer version: start that version, or a later one",
        )),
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
fn open_failed(dir: &Path, error: &RocksError) -> StorageFailure {
    let text = error.to_string();
    if error.kind() == ErrorKind::IOError
        && text.contains("LOCK")
        && !text.contains("ermission denied")
    {
        return StorageFailure::new(
            dir.join("LOCK").display().to_string(),
            "the data directory is in use: another process holds this lock",
            "stop the other process, or give this one a data directory of its own",
        );
    }

    let missing_part = error.kind() == ErrorKind::IOError && text.contains("No such file");
    if missing_part {
        return StorageFailure::damaged(
            dir.display().to_string(),
            format!("a file is missing: {text}"),
        );
    }
    failed(dir, "opening", error)
}

/// Translates an error during `action`.
pub(crate) fn failed(dir: &Path, action: &str, error: &RocksError) -> StorageFailure {
    let file = dir.display().to_string();
    match error.kind() {
        ErrorKind::Corruption
        | ErrorKind::NotFound
        | ErrorKind::InvalidArgument
        | ErrorKind::NotSupported => {
            StorageFailure::damaged(file, format!("{action} failed: {error}"))
        }
        _ => {
            let text = error.to_string();
            // RocksDB reports the operating system's error only as text.
            let full = ["No space left on device", "Disk quota exceeded"]
                .iter()
                .any(|words| text.contains(words));
            let kind =
                if full { std::io::ErrorKind::StorageFull } else { std::io::ErrorKind::Other };
            StorageFailure::io(file, action, &std::io::Error::new(kind, text))
        }
    }
}
