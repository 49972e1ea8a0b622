//! The folders of a data directory while it is converted. etcd's files are kept, and never changed.
//!
//! The new member is built in `converting/`. Renaming `member/` to `member.etcd/` makes the
//! decision. Before it, etcd can still start, and an interrupted conversion begins again. After it,
//! the new files are moved to their places, and an interrupted conversion continues. A member that
//! joins another one builds nothing.

use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};

use raft_kv_pki::write_private;

use crate::member::disk::data_dir::{
    ETCD_GUARD, ETCD_GUARD_FILE, KEPT_ETCD_FOLDER, MEMBERS_FILE, holds_member,
};
use crate::member::disk::files::{failed, remove_folder};
use crate::member::start_error::StartError;

/// The folder with all data of etcd.
pub(crate) const ETCD: &str = "member";
/// Its name after the decision.
pub(crate) const KEPT: &str = KEPT_ETCD_FOLDER;
/// The database in it.
pub(crate) const DATABASE: &str = "snap/db";
const BUILDING: &str = "converting";

/// Whether the directory contains the data of etcd, or an interrupted conversion of it.
pub fn holds_etcd(data_dir: &Path) -> bool {
    let has = |folder: &str| data_dir.join(folder).is_dir();
    has(ETCD) || (has(KEPT) && (has(BUILDING) || !holds_member(data_dir)))
}

/// The addresses of etcd's members, if it had several and their conversion is not complete. They
/// replace the list in the member's settings, which etcd needs only at its first start.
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

/// A data directory that neither etcd nor another conversion can use.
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

    /// The files of the new member that are not in their places yet. Fails if one would replace
    /// other data.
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

    /// Puts the data of etcd aside, and the new member in its place if there is one.
    pub(crate) fn decide(&self, members: &[String]) -> Result<(), StartError> {
        write_private(&self.path.join(MEMBERS_FILE), members.join("\n").as_bytes())?;
        self.complete()
    }

    /// Does what is left of that. It can be repeated.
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
            // The next attempt removes it, too.
            let _ = remove_folder(&self.building());
        }
    }
}
