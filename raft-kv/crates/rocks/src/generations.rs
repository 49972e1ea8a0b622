//! The state's directories, called generations, and the database that is open in one of them.

use std::os::unix::fs::{DirBuilderExt, PermissionsExt};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::{fs, io};

use raft_kv_store::tables::Table;
use raft_kv_types::error::StorageFailure;
use raft_kv_types::ext::StorageFailureExt;
use rocksdb::DB;

use crate::database::{DatabaseSetup, Merges};
use crate::limits::MAX_MERGE_BYTES;

/// One open generation. It is closed when its last user drops it. If another generation has
/// replaced it, its directory is removed too.
pub(crate) struct Database {
    /// This is an `Option` so that `drop` can close the database before removing its directory.
    db: Option<DB>,
    pub(crate) dir: PathBuf,
    pub(crate) generation: u64,
    pub(crate) replaced: AtomicBool,
    /// For each table, whether RocksDB has been told not to start merges.
    pub(crate) suspended_merges: [AtomicBool; Table::ALL.len()],
}

impl Database {
    /// Opens the existing database in `dir`.
    pub(crate) fn open(
        setup: &DatabaseSetup,
        dir: PathBuf,
        generation: u64,
    ) -> Result<Self, StorageFailure> {
        // RocksDB starts merges as soon as it is open. If they filled the disk, the member would
        // stop again at every start.
        let little_free = free_bytes(&dir).filter(|free| *free < 2 * MAX_MERGE_BYTES);
        let merges = if little_free.is_some() { Merges::Suspended } else { Merges::Automatic };

        let database = Self {
            db: Some(setup.open(&dir, merges)?),
            dir,
            generation,
            replaced: AtomicBool::new(false),
            suspended_merges: Table::ALL.map(|_| AtomicBool::new(merges == Merges::Suspended)),
        };
        if let Some(free) = little_free {
            database.limit_merges(free)?;
        }
        Ok(database)
    }

    pub(crate) fn db(&self) -> &DB {
        self.db.as_ref().expect("it is open until it is dropped")
    }
}

impl Drop for Database {
    fn drop(&mut self) {
        self.db = None;
        if self.replaced.load(Ordering::Acquire) {
            // If this fails, the next start removes what is left.
            let _ = fs::remove_dir_all(&self.dir);
        }
    }
}

/// The free space on the disk that holds `dir`, in bytes, unless it cannot be measured.
pub(crate) fn free_bytes(dir: &Path) -> Option<u64> {
    let stats = rustix::fs::statvfs(dir).ok()?;
    Some(stats.f_bavail.saturating_mul(stats.f_frsize))
}

pub(crate) fn generation_dir(dir: &Path, generation: u64) -> PathBuf {
    dir.join(format!("db-{generation:08}"))
}

/// The complete generations in `dir`, in ascending order.
pub(crate) fn generations(dir: &Path) -> Result<Vec<u64>, StorageFailure> {
    let failed = |error: io::Error| io_failed(dir, "listing", &error);
    let mut generations = Vec::new();
    for entry in fs::read_dir(dir).map_err(failed)? {
        let name = entry.map_err(failed)?.file_name();
        let number = name.to_str().and_then(|name| name.strip_prefix("db-"));
        generations.extend(number.and_then(|number| number.parse::<u64>().ok()));
    }
    generations.sort_unstable();
    Ok(generations)
}

/// Renames the complete database directory `from` to `generation`. This single atomic step decides
/// which state the next start finds.
pub(crate) fn install(from: &Path, dir: &Path, generation: u64) -> Result<PathBuf, StorageFailure> {
    sync_tree(from)?;
    let db_dir = generation_dir(dir, generation);
    fs::rename(from, &db_dir)
        .map_err(|error| io_failed(from, "moving into the data directory", &error))?;
    sync(dir)?;
    Ok(db_dir)
}

/// Syncs the files in `db_dir` and the directory itself, so that their names and contents survive a
/// crash.
pub(crate) fn sync_tree(dir: &Path) -> Result<(), StorageFailure> {
    let failed = |error: io::Error| io_failed(dir, "listing", &error);
    for entry in fs::read_dir(dir).map_err(failed)? {
        sync(&entry.map_err(failed)?.path())?;
    }
    sync(dir)
}

/// Syncs one file or directory.
pub(crate) fn sync(path: &Path) -> Result<(), StorageFailure> {
    let synced = fs::File::open(path).and_then(|file| file.sync_all());
    synced.map_err(|error| io_failed(path, "syncing", &error))
}

/// Creates `dir` and its parents, accessible only to the owner.
pub(crate) fn make_private_dir(dir: &Path) -> Result<(), StorageFailure> {
    let created = fs::DirBuilder::new().recursive(true).mode(0o700).create(dir);
    let closed = created.and_then(|()| fs::set_permissions(dir, fs::Permissions::from_mode(0o700)));
    closed.map_err(|error| io_failed(dir, "creating the directory", &error))
}

pub(crate) fn io_failed(path: &Path, action: &str, error: &io::Error) -> StorageFailure {
    StorageFailure::io(path.display().to_string(), action, error)
}
