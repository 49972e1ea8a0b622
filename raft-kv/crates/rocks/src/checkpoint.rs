//! Complete copies of the state, made with hard links. Raft sends such a copy to a member that has
//! fallen behind, where it replaces the state.
//!
//! At every moment, even after a crash, the data directory contains either the complete old state
//! or the complete new state.

use std::cell::Cell;
use std::fs;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use raft_kv_store::tables::StateView;
use raft_kv_types::error::StorageFailure;

use crate::database::{DatabaseSetup, Merges, StateOptions, failed};
use crate::generations::{
    Database, generation_dir, generations, install, io_failed, make_private_dir, sync, sync_tree,
};
use crate::shared_snapshot::SharedSnapshot;
use crate::state::{StateDb, StateDbView};
use crate::state_version::StateVersion;

impl StateDb {
    /// Writes a copy of the state to `dir` as a flat directory of files. `dir` must not exist
    /// yet, and must be on the same file system as the data directory.
    ///
    /// The copy contains everything that was written before the call. Its files never change, and
    /// they survive a crash. It costs one flush, and one hard link per file.
    pub fn checkpoint(&self, dir: &Path) -> Result<(), StorageFailure> {
        let database = self.shared.flush()?;
        let created = rocksdb::checkpoint::Checkpoint::new(database.db())
            .and_then(|checkpoint| checkpoint.create_checkpoint(dir));
        created.map_err(|error| failed(dir, "creating a checkpoint", &error))?;

        self.shared.checkpoints.lock().push(dir.to_owned());
        make_private_dir(dir)?;
        sync_tree(dir)?;
        dir.parent().map_or(Ok(()), sync)
    }

    /// Whether a checkpoint of this store still exists. Its hard links keep the files on the disk,
    /// so rewriting them would take space instead of freeing it.
    pub fn has_checkpoint(&self) -> bool {
        let mut checkpoints = self.shared.checkpoints.lock();
        checkpoints.retain(|dir| dir.exists());
        !checkpoints.is_empty()
    }

    /// Writes a copy of the state into the new directory `dir`, on the same file system, so that
    /// [`open`](Self::open) can open it. It costs the same as [`checkpoint`](Self::checkpoint).
    pub fn copy_to(&self, dir: &Path) -> Result<(), StorageFailure> {
        make_private_dir(dir)?;
        self.checkpoint(&generation_dir(dir, 1))?;
        dir.parent().map_or(Ok(()), sync)
    }

    /// Replaces the state with the checkpoint in the directory `with`, and removes that directory.
    /// The checkpoint must be complete and on the same file system as the data directory. Open
    /// views continue on the old state, whose files are removed when the last view ends.
    ///
    /// # Errors
    /// If `with` cannot be opened, the state is unchanged and this store remains usable.
    pub fn replace(&self, with: &Path) -> Result<(), StorageFailure> {
        let shared = &self.shared;
        let _flushing = shared.flushing.lock();
        let old = shared.database();
        shared.check(&old)?;

        // Open the copy before installing it, because a damaged copy must not replace a good state.
        drop(shared.setup.open(with, Merges::Suspended)?);
        make_private_dir(with)?;

        let generation = old.generation + 1;
        // If a step fails from here on, either of the two states may be found at the next start, so
        // the store must be marked as failed.
        let installed = install(with, &shared.dir, generation)
            .and_then(|db_dir| Database::open(&shared.setup, db_dir, generation));
        let new = installed.map_err(|failure| shared.fail(failure))?;

        let new = StateVersion::new(SharedSnapshot::new(Arc::new(new)), &shared.setup.options);
        *shared.current.lock() = Arc::new(new);
        old.replaced.store(true, Ordering::Release);
        Ok(())
    }
}

/// Runs `read` on the checkpoint in `db_dir` without changing it, to inspect it before it is
/// installed.
pub fn inspect_checkpoint<R>(
    dir: &Path,
    read: impl FnOnce(&dyn StateView) -> R,
) -> Result<R, StorageFailure> {
    fs::metadata(dir).map_err(|error| io_failed(dir, "opening", &error))?;
    let options = StateOptions { block_cache_bytes: 8 << 20, ..StateOptions::default() };
    let db = DatabaseSetup::new(options).open_to_read(dir)?;
    let report = |error| failed(dir, "reading", &error);
    let snapshot = db.snapshot();

    Ok(read(&StateDbView {
        db: &db,
        snapshot: &snapshot,
        version: None,
        skipped: Cell::new(0),
        report: &report,
        broken: None,
        is_too_long: None,
    }))
}

/// Runs `read` on the state in `dir`, which no process has open, without changing it. Returns
/// `None` if there is no state.
pub fn inspect<R>(
    dir: &Path,
    read: impl FnOnce(&dyn StateView) -> R,
) -> Result<Option<R>, StorageFailure> {
    if !dir.exists() {
        return Ok(None);
    }
    let newest = generations(dir)?.pop();
    newest.map(|newest| inspect_checkpoint(&generation_dir(dir, newest), read)).transpose()
}

#[cfg(test)]
mod tests;
