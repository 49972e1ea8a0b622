//! RocksDB's blob files, which hold the large values. [`Table::Values`] itself contains only their
//! keys, so compacting it does not rewrite any value.
//!
//! A removed value stays in its file as garbage. RocksDB's own garbage collection would move the
//! oldest values during every compaction, whether or not that frees anything, so it is enabled only
//! for a pass that is worthwhile.

use raft_kv_store::tables::Table;
use raft_kv_types::error::StorageFailure;
use rocksdb::{BottommostLevelCompaction, CompactOptions, properties};

use crate::data_files::{ValueFile, value_files};
use crate::database::{DEEP_MERGE_BYTES, failed, family};
use crate::state::StateDb;

/// Less garbage than this is not worth a pass, in bytes.
const MIN_GARBAGE: u64 = 4 << 20;
/// Each flush creates a file. Once there are more files than this, they are merged if they are
/// small on average.
const MAX_SMALL_FILES: usize = 256;
const SMALL_FILE_BYTES: u64 = 4 << 20;
/// RocksDB keeps a readahead buffer for each file until the pass ends. A pass over more files than
/// this therefore reads without readahead.
const MAX_READAHEAD_FILES: usize = 8;
const READAHEAD_BYTES: usize = 1 << 20;

/// Returns how many of the oldest `files` a pass should empty, if it may write `room` bytes.
/// RocksDB cannot skip an older file.
fn files_to_empty(files: &[ValueFile], garbage_percent: u64, room: u64) -> usize {
    let total: u64 = files.iter().map(|file| file.bytes).sum();
    let garbage: u64 = files.iter().map(|file| file.garbage).sum();

    let are_small = files.len() > MAX_SMALL_FILES && total < files.len() as u64 * SMALL_FILE_BYTES;
    let has_garbage = garbage >= MIN_GARBAGE && garbage * 100 > total * garbage_percent;
    if !are_small && !has_garbage {
        return 0;
    }

    // Stop at half of the garbage, because the newer files contain the least garbage and will
    // accumulate more.
    let (mut moved, mut freed) = (0, 0);
    let is_included = |file: &&ValueFile| {
        let is_enough = !are_small && freed >= garbage / 2;
        moved += file.bytes - file.garbage;
        freed += file.garbage;
        !is_enough && moved <= room
    };
    files.iter().take_while(is_included).count()
}

impl StateDb {
    /// Moves the live values of the oldest blob files into new files, if more than
    /// `garbage_percent` of all values are garbage or if there are many small files. Writes at most
    /// `room` bytes. Returns whether a pass ran, in which case another pass may be worthwhile too.
    pub fn collect_values(&self, garbage_percent: u64, room: u64) -> Result<bool, StorageFailure> {
        let database = self.shared.database();
        let (db, dir) = (database.db(), &database.dir);
        let table = family(db, Table::Values);

        let keys = db.property_int_value_cf(table, properties::TOTAL_SST_FILES_SIZE);
        let keys = keys.map_err(|error| failed(dir, "measuring", &error))?.unwrap_or(0);
        // A pass also rewrites all keys.
        let room = room.saturating_sub(keys).min(DEEP_MERGE_BYTES);
        if files_to_empty(&value_files(db, dir)?, garbage_percent, room) == 0 {
            return Ok(false);
        }

        // Compact the keys into one level first. Otherwise the pass would move some values once per
        // level.
        let all = None::<&[u8]>;
        db.compact_range_cf(table, all, all);
        let files = value_files(db, dir)?;
        let count = files_to_empty(&files, garbage_percent, room);

        if count > 0 {
            // Add a half, because RocksDB rounds the number of files down.
            let share = ((count as f64 + 0.5) / files.len() as f64).min(1.0).to_string();
            let readahead = if count <= MAX_READAHEAD_FILES { READAHEAD_BYTES } else { 0 };
            let readahead = readahead.to_string();
            let set_collection = |is_on: &str| {
                let options = [
                    ("enable_blob_garbage_collection", is_on),
                    ("blob_garbage_collection_age_cutoff", &share),
                    ("blob_compaction_readahead_size", &readahead),
                ];
                db.set_options_cf(table, &options)
            };

            let mut options = CompactOptions::default();
            options.set_bottommost_level_compaction(BottommostLevelCompaction::ForceOptimized);
            let collected =
                set_collection("true").map(|()| db.compact_range_cf_opt(table, all, all, &options));
            let ended = set_collection("false");
            collected.and(ended).map_err(|error| failed(dir, "collecting values", &error))?;
        }
        self.shared.check(&database).map(|()| true)
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use raft_kv_store::tables::{StateBatch, StateStore, value_key};

    use super::*;
    use crate::state::tests::new_state;

    const MIB: u64 = 1 << 20;

    #[test]
    fn a_pass_empties_the_oldest_files_while_that_pays() {
        let check = |files: &[(u64, u64)], room: u64, expected: usize| {
            let file = |(bytes, garbage): &(u64, u64)| ValueFile {
                name: String::new(),
                bytes: bytes * MIB,
                garbage: garbage * MIB,
            };
            let files = Vec::from_iter(files.iter().map(file));
            assert_eq!(files_to_empty(&files, 40, room * MIB), expected, "{files:?}");
        };
        check(&[(10, 7), (10, 0)], 100, 0);
        check(&[(10, 9), (10, 5), (10, 0)], 100, 1);
        check(&[(10, 0), (10, 9), (10, 9)], 100, 2);
        check(&[(10, 0), (10, 9), (10, 9)], 10, 1);
        check(&[(10, 0), (10, 9), (10, 9)], 9, 0);
        check(&[(1, 0); 300], 100, 100);
        check(&[(5, 0); 300], 100, 0);
    }

    #[test]
    fn values_are_rewritten_only_when_most_are_removed() {
        let (_dir, state) = new_state();
        let value = Bytes::from(vec![7; 100_000]);
        let write = |revisions: &mut dyn Iterator<Item = i64>, value: Option<&Bytes>| {
            let write = |revision| (Table::Values, value_key(b"key", revision), value.cloned());
            state.write(StateBatch { writes: revisions.map(write).collect() }).unwrap();
            state.rewrite(Table::Values).unwrap();

            let database = state.shared.database();
            value_files(database.db(), &database.dir).unwrap()
        };

        let written = write(&mut (0..100), Some(&value));
        let after_two = write(&mut [0, 99].into_iter(), None);
        assert_eq!(after_two[0].name, written[0].name);
        assert_eq!(after_two.len(), 1);
        assert!(!state.collect_values(40, u64::MAX).unwrap());

        write(&mut (1..90), None);
        assert!(!state.collect_values(40, 100_000).unwrap(), "there is no room");
        assert!(state.collect_values(40, u64::MAX).unwrap());
        assert!((900_000..1_000_000).contains(&state.disk_bytes()), "{}", state.disk_bytes());

        let left =
            state.view(|view| Result::<Vec<_>, _>::from_iter(view.scan(Table::Values, b"", None)));
        assert!(left.unwrap().into_iter().map(|(_, found)| found).eq(vec![value; 9]));
    }
}
