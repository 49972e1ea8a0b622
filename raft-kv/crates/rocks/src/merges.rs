//! Keeps RocksDB's compactions from filling the disk. They are called *merges* here, to distinguish
//! them from the compaction of the history.
//!
//! A merge deletes its input files only after it has written all of its output. The output is not
//! larger than the input, because every level that a merge writes to is compressed. Two controls
//! make sure that it fits:
//!
//! - **No merge is larger than [`MAX_MERGE_BYTES`].** RocksDB limits most merges itself. The
//!   exception is the merge of level 0, which rewrites the whole *base level*, the first level after
//!   level 0 that is in use. Writes therefore slow down as these two levels approach the limit.
//! - **A merge does not start unless it has room.** This matters if the cluster keeps growing
//!   although this member is low on space, or if another program has filled the disk.

use std::sync::atomic::Ordering;
use std::time::Duration;

use raft_kv_store::tables::Table;
use raft_kv_types::error::StorageFailure;
use rocksdb::properties;

use crate::database::{
    BASE_LEVEL_BYTES, DEEP_MERGE_BYTES, DELAYED_FILES, MAX_TABLE_FILE_BYTES, failed, family,
    first_delayed_file,
};
use crate::generations::Database;
use crate::limits::MAX_MERGE_BYTES;
use crate::state::StateDb;
use crate::write_delay::{linear_delay, quadratic_delay};

/// Writes begin to slow down when level 0 and the base level together have this size. Each of them
/// can stay just below [`BASE_LEVEL_BYTES`] without causing a merge, so this must be more than twice
/// that size.
const SLOWDOWN_BYTES: u64 = BASE_LEVEL_BYTES * 5 / 2;
/// The size at which writes are slowest. The rest of [`MAX_MERGE_BYTES`] is for one more flush.
const SLOWEST_BYTES: u64 = MAX_MERGE_BYTES / 8 * 7;

/// The sizes of a table's levels.
#[derive(Clone, Copy, Debug, Default)]
struct Levels {
    /// The number of files on level 0.
    new_files: u64,
    /// The size of level 0 and the base level, in bytes.
    top_bytes: u64,
    /// The size of all levels, in bytes.
    total_bytes: u64,
}

impl Levels {
    fn read(database: &Database, table: Table) -> Result<Self, StorageFailure> {
        let (db, measuring_failed) =
            (database.db(), |error| failed(&database.dir, "measuring", &error));

        // A list of the files would be more precise, but it copies two keys for each file.
        let stats = db.property_value_cf(family(db, table), properties::LEVELSTATS);
        let stats = stats.map_err(measuring_failed)?.unwrap_or_default();
        let base_level = db.property_int_value_cf(family(db, table), properties::BASE_LEVEL);
        let base_level = base_level.map_err(measuring_failed)?.unwrap_or(1);

        let mut levels = Self::default();
        for [level, files, mebibytes] in stats.lines().filter_map(parse_level) {
            if level == 0 {
                levels.new_files = files;
            }
            if level <= base_level {
                levels.top_bytes += mebibytes << 20;
            }
            levels.total_bytes += mebibytes << 20;
        }
        Ok(levels)
    }

    /// The most bytes that the next merge can write.
    fn merge_bytes(self) -> u64 {
        self.top_bytes.max(DEEP_MERGE_BYTES + MAX_TABLE_FILE_BYTES).min(self.total_bytes)
    }

    /// How long writes are delayed for each MiB.
    ///
    /// RocksDB cannot slow our writes down gradually, because it only receives whole flushes. Once
    /// its own limit is reached, writes stall until a merge finishes.
    fn write_delay(self, table: Table) -> Duration {
        let first_file = u64::from(first_delayed_file(table));
        let slowest_file = first_file + u64::from(DELAYED_FILES);

        let by_files = linear_delay(self.new_files, first_file..slowest_file);
        let by_size = quadratic_delay(self.top_bytes, SLOWDOWN_BYTES..SLOWEST_BYTES);
        by_files.max(by_size)
    }
}

/// Parses a line of the property `rocksdb.levelstats`. After a header, each line has a level, its
/// number of files, and its size in MiB (see RocksDB's function HandleLevelStats).
fn parse_level(line: &str) -> Option<[u64; 3]> {
    let mut numbers = line.split_whitespace().map(|word| word.parse().ok());
    Some([numbers.next()??, numbers.next()??, numbers.next()??])
}

/// The free space that a merge of this many `bytes` needs. The extra quarter is for the writes that
/// arrive while it runs.
fn space_for_merge(bytes: u64) -> u64 {
    bytes + bytes / 4
}

impl Database {
    /// How long writes are delayed for each MiB, because merges have fallen behind.
    pub(crate) fn write_delay(&self) -> Result<Duration, StorageFailure> {
        Table::ALL.into_iter().try_fold(Duration::ZERO, |longest, table| {
            Ok(longest.max(Levels::read(self, table)?.write_delay(table)))
        })
    }

    /// See [`StateDb::limit_merges`].
    pub(crate) fn limit_merges(&self, free: u64) -> Result<(), StorageFailure> {
        for table in Table::ALL {
            let is_suspended = &self.suspended_merges[table as usize];
            let must_suspend = space_for_merge(Levels::read(self, table)?.merge_bytes()) > free;
            if is_suspended.swap(must_suspend, Ordering::Relaxed) == must_suspend {
                continue;
            }

            // The option takes effect even if RocksDB then fails to store it on a full disk.
            let option =
                [("disable_auto_compactions", if must_suspend { "true" } else { "false" })];
            let changed = self.db().set_options_cf(family(self.db(), table), &option);
            changed.map_err(|error| failed(&self.dir, "limiting compactions", &error))?;
        }
        Ok(())
    }
}

impl StateDb {
    /// Suspends the automatic merges of each table whose next merge might not fit into `free` bytes,
    /// and resumes the merges of the other tables. Call this whenever the disk has been measured.
    ///
    /// # Errors
    /// Fails if RocksDB cannot report the sizes of its levels, or cannot store its options.
    pub fn limit_merges(&self, free: u64) -> Result<(), StorageFailure> {
        self.shared.database().limit_merges(free)
    }

    /// The most bytes that the next merge of `table` can write before it deletes its input files.
    ///
    /// # Errors
    /// Fails if RocksDB cannot report the sizes of its levels.
    pub fn merge_bytes(&self, table: Table) -> Result<u64, StorageFailure> {
        Ok(Levels::read(&self.shared.database(), table)?.merge_bytes())
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use raft_kv_store::tables::StateStore;

    use super::*;
    use crate::state::tests::{new_state, put, write};

    const MIB: u64 = 1 << 20;

    #[test]
    fn writes_slow_down_before_a_merge_becomes_too_large() {
        let delay = |new_files, mebibytes| {
            let levels = Levels { new_files, top_bytes: mebibytes * MIB, total_bytes: u64::MAX };
            levels.write_delay(Table::Live).as_millis()
        };
        assert_eq!(delay(8, 256), 0);
        assert_eq!(delay(8, 384), 128);
        assert_eq!(delay(8, 448), 512);
        assert_eq!(delay(25, 10), 8);
    }

    #[test]
    fn a_merge_does_not_expand_compressed_data() {
        let (_dir, state) = new_state();
        let value = "0".repeat(500);
        let puts = (0..10_000).map(|number| put(Table::Live, &format!("{number:05}"), &value));
        write(&state, puts.collect());

        state.rewrite(Table::Live).unwrap();
        assert!(state.disk_bytes() < MIB, "{}", state.disk_bytes());
    }

    #[test]
    fn a_merge_waits_until_it_has_room() {
        let (_dir, state) = new_state();
        let noise = (0..MIB / 8).flat_map(|at| (2 * at + 1).wrapping_pow(15).to_le_bytes());
        let noise = Bytes::from_iter(noise);
        let add_file = || {
            write(&state, vec![(Table::Lease, Bytes::from("key"), Some(noise.clone()))]);
            state.flush().unwrap();
        };
        let size_after_merges = || {
            let database = state.shared.database();
            database.db().wait_for_compact(&Default::default()).unwrap();
            Levels::read(&database, Table::Lease).unwrap().total_bytes
        };

        add_file();
        state.limit_merges(MIB).unwrap();
        (0..5).for_each(|_| add_file());
        assert_eq!(size_after_merges(), 6 * MIB);

        state.limit_merges(8 * MIB).unwrap();
        assert_eq!(size_after_merges(), MIB);
    }
}
