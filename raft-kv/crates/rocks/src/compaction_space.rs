//! Estimates the disk space that RocksDB's next compaction needs.
//!
//! A compaction deletes its input files only after it has written all of its output. Most compactions
//! merge one file with a few others, but the merge of level 0 rewrites the whole *base level*, which
//! is the first level after level 0 that is in use. RocksDB gives that merge priority over draining
//! the base level. Under sustained writes, the base level therefore grows to several times its target
//! size. The space that the next merge needs grows with it.

use raft_kv_store::tables::Table;
use raft_kv_types::error::StorageFailure;
use rocksdb::properties;

use crate::database::{failed, family};
use crate::state::StateDb;

/// The disk space that the next compaction of a table may need.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct CompactionSpace {
    /// The bytes that the compaction may write before it deletes its input files.
    pub bytes: u64,
    /// The part of `bytes` by which the base level exceeds its target size. It falls to zero once
    /// RocksDB has caught up with the writes.
    pub backlog: u64,
}

impl CompactionSpace {
    /// `levels` are the sizes of the table's levels, and `target` is the intended size of the level
    /// with the index `base_level`. All sizes are in bytes.
    fn estimate(levels: &[u64], base_level: usize, target: u64) -> Self {
        let size_of = |level: usize| levels.get(level).copied().unwrap_or(0);
        let backlog = size_of(base_level).saturating_sub(target);

        // Even if the base level is empty, compactions of the deeper levels need space.
        let below_level_zero: u64 = levels.iter().skip(1).sum();
        Self { bytes: size_of(0) + target.min(below_level_zero) + backlog, backlog }
    }
}

impl StateDb {
    /// Estimates the space for the next compaction of each table. The result is indexed by [`Table`].
    ///
    /// # Errors
    /// Fails if RocksDB cannot report the sizes of its levels.
    pub fn compaction_space(&self) -> Result<[CompactionSpace; Table::ALL.len()], StorageFailure> {
        let database = self.shared.database();
        let db = database.db();
        let measuring_failed = |error| failed(&database.dir, "measuring", &error);

        let mut estimates = [CompactionSpace::default(); Table::ALL.len()];
        for table in Table::ALL {
            // A list of the files would be more precise, but it copies two keys for each file.
            let stats = db.property_value_cf(family(db, table), properties::LEVELSTATS);
            let levels = level_bytes(&stats.map_err(measuring_failed)?.unwrap_or_default());

            let base_level = db.property_int_value_cf(family(db, table), properties::BASE_LEVEL);
            let base_level = base_level.map_err(measuring_failed)?.unwrap_or(1) as usize;

            let target = self.shared.setup.options.base_level_bytes(table);
            estimates[table as usize] = CompactionSpace::estimate(&levels, base_level, target);
        }
        Ok(estimates)
    }
}

/// Parses the size of each level from the property `rocksdb.levelstats`. After a header, each line has
/// a level, its number of files, and its size in MiB (see RocksDB's function HandleLevelStats).
fn level_bytes(stats: &str) -> Vec<u64> {
    let sizes = stats.lines().filter_map(|line| line.split_whitespace().nth(2)?.parse().ok());
    sizes.map(|mebibytes: u64| mebibytes << 20).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_base_level_above_its_target_counts_in_full() {
        let estimate = |levels: [u64; 7], base_level| {
            let space = CompactionSpace::estimate(&levels, base_level, 4);
            (space.bytes, space.backlog)
        };
        assert_eq!(estimate([2, 0, 0, 0, 0, 0, 1], 6), (3, 0));
        assert_eq!(estimate([2, 0, 0, 0, 0, 20, 200], 4), (6, 0));
        // These sizes, in MB, were seen on a member that was removing its history.
        assert_eq!(estimate([15, 0, 0, 0, 21, 24, 43], 4), (36, 17));
    }
}
