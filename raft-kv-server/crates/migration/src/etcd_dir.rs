//! The steps by which a conversion takes over etcd's data directory. etcd's files are kept, and
//! are never modified.
//!
//! The new member is first built in a staging directory. Renaming `member/` to `member.etcd/` is
//! the commit point of the conversion. Before this rename, etcd can still start and accept writes,
//! so an interrupted conversion discards the staged member and starts over. After the rename, the
//! staged member is installed, and an interrupted conversion resumes. A member that will join the
//! converted cluster stages nothing.

use std::fs::{self, File};
use std::path::{Path, PathBuf};

use raft_kv::backups::RestoreError;
use raft_kv::config::holds_member;
use raft_kv::repair::StorageFailure;
use raft_kv::serving::migration::{
    ETCD_DIR, KEPT_ETCD_DIR, MEMBERS_FILE, Staging, StagingPurpose, name_in_the_way,
    write_etcd_guard_file,
};
use raft_kv::serving::write_private;

use crate::errors::{failed, unusable};

/// The path of etcd's database within its subdirectory.
pub(crate) const DATABASE: &str = "snap/db";

/// Returns whether `data_dir` contains the data of etcd, or an unfinished conversion of that data.
pub fn holds_etcd(data_dir: &Path) -> bool {
    let has = |name: &str| data_dir.join(name).is_dir();
    has(ETCD_DIR) || (has(KEPT_ETCD_DIR) && !holds_member(data_dir))
}

/// Returns the member addresses that an unfinished conversion recorded, or `None` if there are
/// fewer than two. They override the configured list, which may be stale because etcd reads it only
/// at its first start.
///
/// # Errors
/// Fails if the file that lists them cannot be read.
pub fn converted_member_addresses(data_dir: &Path) -> Result<Option<Vec<String>>, StorageFailure> {
    let file = data_dir.join(MEMBERS_FILE);
    if !file.exists() {
        return Ok(None);
    }

    let members = Vec::from_iter(
        fs::read_to_string(&file).map_err(failed(&file, "reading it"))?.lines().map(String::from),
    );
    Ok((members.len() > 1).then_some(members))
}

/// A locked data directory, which neither etcd nor another conversion can use.
pub(crate) struct EtcdDataDir {
    path: PathBuf,
    directory: File,
    /// Holds a shared lock on etcd's database, which keeps etcd from starting.
    _database: File,
}

impl EtcdDataDir {
    pub(crate) fn lock(path: &Path) -> Result<Self, RestoreError> {
        let rejected = |why: &str| Err(unusable(path, why));
        let directory = File::open(path).map_err(failed(path, "opening it"))?;
        if directory.try_lock().is_err() {
            return rejected("it can't be locked; stop the other process that converts it");
        }

        let is_committed = !path.join(ETCD_DIR).is_dir();
        if !is_committed && (holds_member(path) || path.join(KEPT_ETCD_DIR).exists()) {
            return rejected(&format!(
                "it contains the data of etcd in `{ETCD_DIR}` as well as raft-kv's data, and \
                 either may be newer. To keep raft-kv's data, move `{ETCD_DIR}` away. To convert \
                 etcd's data, move everything else away"
            ));
        }

        let database =
            path.join(if is_committed { KEPT_ETCD_DIR } else { ETCD_DIR }).join(DATABASE);
        let database = match File::open(&database) {
            Ok(file) if file.try_lock_shared().is_ok() => file,
            Ok(_) => return rejected("etcd is using it; stop etcd with SIGTERM first"),
            Err(error) => {
                return rejected(&format!("{} can't be opened: {error}", database.display()));
            }
        };

        if !is_committed && let Some(outdated) = Staging::find(path, StagingPurpose::Convert) {
            outdated.discard()?;
        }
        Ok(Self { path: path.into(), directory, _database: database })
    }

    pub(crate) fn is_committed(&self) -> bool {
        !self.path.join(ETCD_DIR).is_dir()
    }

    /// Returns the current location of etcd's data.
    pub(crate) fn etcd_data_path(&self) -> PathBuf {
        self.path.join(if self.is_committed() { KEPT_ETCD_DIR } else { ETCD_DIR })
    }

    /// Creates the staging directory. Fails if the new member's files would overwrite other data.
    pub(crate) fn begin_staging(&self) -> Result<Staging, RestoreError> {
        if let Some(name) = name_in_the_way(&self.path) {
            let why = format!(
                "the data of etcd can't be converted, because `{name}` is in the way; move it away"
            );
            return Err(unusable(&self.path, why));
        }
        Ok(Staging::begin(&self.path, StagingPurpose::Convert)?)
    }

    fn staged_member(&self) -> Option<Staging> {
        Staging::find(&self.path, StagingPurpose::Convert)
    }

    /// Commits the conversion: moves etcd's data aside, and moves the new member into place if one
    /// was built.
    pub(crate) fn commit(&self, members: &[String]) -> Result<(), RestoreError> {
        write_private(&self.path.join(MEMBERS_FILE), members.join("\n").as_bytes())?;
        self.complete()
    }

    /// Performs the remaining steps of [`commit`](Self::commit). It is idempotent.
    pub(crate) fn complete(&self) -> Result<(), RestoreError> {
        let sync = || self.directory.sync_all().map_err(failed(&self.path, "syncing it"));
        let (original, kept) = (self.etcd_data_path(), self.path.join(KEPT_ETCD_DIR));

        sync()?;
        // When a conversion is resumed, both paths are equal and the rename does nothing.
        fs::rename(&original, &kept)
            .map_err(failed(&original, &format!("renaming it to {}", kept.display())))?;
        write_etcd_guard_file(&self.path)?;
        sync()?;

        if let Some(staging) = self.staged_member() {
            staging.install()?;
        }
        tracing::info!("the data of etcd is kept in {}", kept.display());
        Ok(())
    }
}

impl Drop for EtcdDataDir {
    fn drop(&mut self) {
        if !self.is_committed()
            && let Some(staging) = self.staged_member()
        {
            // An error can be ignored, because the next attempt removes the directory too.
            let _ = staging.discard();
        }
    }
}
