//! The subdirectories of a data directory during a conversion. etcd's files are kept and never
//! modified.
//!
//! The new member is built in `converting/`. Renaming `member/` to `member.etcd/` is the commit
//! point. Before it, etcd can still start, and an interrupted conversion starts over. After it, the
//! new files are moved into place, and an interrupted conversion resumes. A member that will join
//! the converted cluster builds nothing.

use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};

use raft_kv_pki::write_private;

use crate::error::StartError;
use crate::member::disk::data_dir::{
    ETCD_GUARD, ETCD_GUARD_FILE, KEPT_ETCD_FOLDER, MEMBERS_FILE, holds_member,
};
use crate::member::disk::files::{failed, remove_folder};

/// The subdirectory that contains all of etcd's data.
pub(crate) const ETCD: &str = "member";
/// The name of that subdirectory after the commit point.
pub(crate) const KEPT: &str = KEPT_ETCD_FOLDER;
/// The path of etcd's database within that subdirectory.
pub(crate) const DATABASE: &str = "snap/db";
const BUILDING: &str = "converting";

/// Whether the directory contains the data of etcd, or an interrupted conversion of it.
pub fn holds_etcd(data_dir: &Path) -> bool {
    let has = |folder: &str| data_dir.join(folder).is_dir();
    has(ETCD) || (has(KEPT) && (has(BUILDING) || !holds_member(data_dir)))
}

/// Returns the addresses of etcd's members, if the cluster had several members and their conversion
/// is not complete. These addresses replace the list in the member's settings, which may be
/// outdated because etcd reads it only at its first start.
///
/// # Errors
/// [`StartError::Storage`] if they can't be read.
pub fn members_of_converted(data_dir: &Path) -> Result<Option<Vec<String>>, StartError> {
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
pub(crate) struct EtcdFolders {
    path: PathBuf,
    directory: File,
    _database: File,
}

impl EtcdFolders {
    pub(crate) fn lock(path: &Path) -> Result<Self, StartError> {
        let rejected = |why: &str| Err(StartError::data_dir(path, why));
        let directory = File::open(path).map_err(failed(path, "opening it"))?;
        if directory.try_lock().is_err() {
            return rejected("it can't be locked; stop the other process that converts it");
        }

        let is_decided = !path.join(ETCD).is_dir();
        if !is_decided && (holds_member(path) || path.join(KEPT).exists()) {
            return rejected(&format!(
                "it contains the data of etcd in `{ETCD}` as well as raft-kv's data, and either \
                 may be newer. To keep raft-kv's data, move `{ETCD}` away. To convert etcd's \
                 data, move everything else away"
            ));
        }

        let database = path.join(if is_decided { KEPT } else { ETCD }).join(DATABASE);
        let database = match File::open(&database) {
            Ok(file) if file.try_lock_shared().is_ok() => file,
            Ok(_) => return rejected("etcd is using it; stop etcd with SIGTERM first"),
            Err(error) => {
                return rejected(&format!("{} can't be opened: {error}", database.display()));
            }
        };

        if !is_decided {
            remove_folder(&path.join(BUILDING))?;
        }
        Ok(Self { path: path.into(), directory, _database: database })
    }

    pub(crate) fn is_decided(&self) -> bool {
        !self.path.join(ETCD).is_dir()
    }

    /// Where the data of etcd is now.
    pub(crate) fn original(&self) -> PathBuf {
        self.path.join(if self.is_decided() { KEPT } else { ETCD })
    }

    pub(crate) fn building(&self) -> PathBuf {
        self.path.join(BUILDING)
    }

    /// Returns the new member's files that have not been moved into place yet. Fails if one of them
    /// would overwrite other data.
    pub(crate) fn new_files(&self) -> Result<Vec<fs::DirEntry>, StartError> {
        let files = fs::read_dir(self.building()).and_then(Iterator::collect::<io::Result<Vec<_>>>);
        let files = files.map_err(failed(&self.building(), "listing it"))?;

        for name in files.iter().map(fs::DirEntry::file_name).filter(|name| name != ETCD_GUARD_FILE)
        {
            if fs::metadata(self.path.join(&name))
                .is_ok_and(|other| other.is_dir() || other.len() > 0)
            {
                let why = format!(
                    "the data of etcd can't be converted, because `{}` is in the way; move it away",
                    name.display()
                );
                return Err(StartError::data_dir(&self.path, why));
            }
        }
        Ok(files)
    }

    /// Commits the conversion: moves etcd's data aside, and moves the new member into place if one
    /// was built.
    pub(crate) fn decide(&self, members: &[String]) -> Result<(), StartError> {
        write_private(&self.path.join(MEMBERS_FILE), members.join("\n").as_bytes())?;
        self.complete()
    }

    /// Performs the remaining steps of [`decide`](Self::decide). It is idempotent.
    pub(crate) fn complete(&self) -> Result<(), StartError> {
        let sync = || self.directory.sync_all().map_err(failed(&self.path, "syncing it"));
        let rename = |from: &Path, to: &Path| {
            fs::rename(from, to).map_err(failed(from, &format!("renaming it to {}", to.display())))
        };

        sync()?;
        rename(&self.original(), &self.path.join(KEPT))?;
        write_private(&self.path.join(ETCD_GUARD_FILE), ETCD_GUARD)?;

        let building = self.building();
        if building.exists() {
            for file in self.new_files()? {
                rename(&file.path(), &self.path.join(file.file_name()))?;
            }
            sync()?;
            fs::remove_dir(&building).map_err(failed(&building, "removing it"))?;
        }

        tracing::info!("the data of etcd is kept in {}", self.original().display());
        Ok(sync()?)
    }
}

impl Drop for EtcdFolders {
    fn drop(&mut self) {
        if !self.is_decided() {
            // An error can be ignored, because the next attempt removes the directory too.
            let _ = remove_folder(&self.building());
        }
    }
}
