//! The one way in which a member's files get into its data directory. Creating a cluster, joining
//! one, restoring, converting and recovering all take the same three steps:
//!
//! 1. The files are written to a staging directory, such as `staging.restore/`. After a crash, the
//!    data directory's other contents are unchanged, and the next attempt starts over.
//! 2. The staging directory is renamed to `staging.complete/`. This rename is the commit point.
//! 3. The files are moved into place one at a time. If this is interrupted, the next process that
//!    locks the data directory moves the rest before it reads anything.
//!
//! The data directory cannot be replaced by a single rename, because it is often a mount point. A
//! member must never start from a mixture of old and new files, and an installation must never
//! delete old files.

use std::fs;
use std::path::{Path, PathBuf};

use raft_kv_formats::node_config::NODE_FILE;
use raft_kv_pki::write_private;
use raft_kv_types::error::StorageFailure;
use raft_kv_types::ext::StorageFailureExt;

use super::etcd_guard::write_etcd_guard_file;
use super::files::{failed, make_dir, remove_dir, sync_dir};
use super::keyring_file::KEYRING_FILE;
use super::metadata_copies::COPIES_FILE;

/// The name of a staging directory after the commit point.
pub(crate) const COMMITTED_DIR: &str = "staging.complete";
/// A file in the staging directory that names the subdirectory to which the old member is moved. It
/// exists only if the new member replaces an old member.
const SET_ASIDE_FILE: &str = "set-aside";
/// The files and directories that make up a member.
const PARTS: [&str; 6] = [COPIES_FILE, "log", "state", "cert", KEYRING_FILE, NODE_FILE];

/// The operation that fills a staging directory.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum StagingPurpose {
    /// A new member bootstraps or joins a cluster.
    Create,
    /// A backup is restored.
    Restore,
    /// The data directory of another store is converted in place.
    Convert,
    /// A member becomes the only member of a new epoch, after the loss of its quorum.
    Recover,
}

impl StagingPurpose {
    pub(crate) const ALL: [Self; 4] = [Self::Create, Self::Restore, Self::Convert, Self::Recover];

    /// The name of the staging directory. It shows which operation was interrupted.
    pub(crate) fn dir_name(self) -> &'static str {
        match self {
            Self::Create => "staging.create",
            Self::Restore => "staging.restore",
            Self::Convert => "staging.convert",
            Self::Recover => "staging.recover",
        }
    }
}

/// A directory in which a member is assembled. The caller must keep other processes out of the data
/// directory while this value exists. Dropping it has the same effect as a crash.
#[derive(Debug)]
pub struct Staging {
    data_dir: PathBuf,
    path: PathBuf,
}

impl Staging {
    /// Creates an empty staging directory in `data_dir`, and removes the leftovers of earlier
    /// attempts.
    ///
    /// # Errors
    /// Fails if a directory cannot be created or removed.
    pub fn begin(data_dir: &Path, purpose: StagingPurpose) -> Result<Self, StorageFailure> {
        // An existing directory is emptied rather than recreated, so that there is no moment at
        // which an interrupted restore goes unnoticed.
        let staging = Self { data_dir: data_dir.into(), path: data_dir.join(purpose.dir_name()) };
        make_dir(&staging.path)?;
        staging.empty()?;

        for other in StagingPurpose::ALL.into_iter().filter(|other| *other != purpose) {
            remove_dir(&data_dir.join(other.dir_name()))?;
        }
        sync_dir(data_dir)?;
        Ok(staging)
    }

    /// Returns the staging directory that an earlier attempt has left in `data_dir`, if any. Only
    /// the caller can know whether its contents are complete.
    pub fn find(data_dir: &Path, purpose: StagingPurpose) -> Option<Self> {
        let path = data_dir.join(purpose.dir_name());
        path.is_dir().then(|| Self { data_dir: data_dir.into(), path })
    }

    /// The directory to which the member's files are written.
    pub(crate) fn path(&self) -> &Path {
        &self.path
    }

    /// The directory in which the member will be installed.
    pub(crate) fn data_dir(&self) -> &Path {
        &self.data_dir
    }

    /// Makes the installation move the existing member to the subdirectory `name`.
    pub(crate) fn set_old_member_aside(&self, name: &str) -> Result<(), StorageFailure> {
        write_private(&self.path.join(SET_ASIDE_FILE), name.as_bytes())
    }

    /// Makes the staged files the data directory's member. They must have been synced and closed.
    ///
    /// # Errors
    /// Fails if the disk fails. Either nothing has been changed, or the installation is completed
    /// when the directory is next opened.
    pub fn install(&self) -> Result<(), StorageFailure> {
        self.commit()?;
        finish_installation(&self.data_dir)
    }

    fn commit(&self) -> Result<(), StorageFailure> {
        sync_dir(&self.path)?;
        move_durably(&self.path, &self.data_dir.join(COMMITTED_DIR))
    }

    /// Removes the staging directory.
    ///
    /// # Errors
    /// Fails if a file cannot be removed.
    pub fn discard(&self) -> Result<(), StorageFailure> {
        remove_dir(&self.path)
    }

    /// Removes the staged files, but keeps the directory as evidence of the attempt.
    pub(crate) fn empty(&self) -> Result<(), StorageFailure> {
        let remove_entries = || {
            for entry in fs::read_dir(&self.path)? {
                let entry = entry?;
                if entry.file_type()?.is_dir() {
                    fs::remove_dir_all(entry.path())?;
                } else {
                    fs::remove_file(entry.path())?;
                }
            }
            Ok(())
        };
        remove_entries().map_err(failed(&self.path, "emptying it"))
    }
}

/// Whether a new member has been committed, but some of its files may not be in place yet.
pub(crate) fn is_installing(data_dir: &Path) -> bool {
    data_dir.join(COMMITTED_DIR).is_dir()
}

/// Whether `name` is the name of a staging directory.
pub(crate) fn is_staging_dir(name: &str) -> bool {
    name == COMMITTED_DIR || StagingPurpose::ALL.iter().any(|purpose| purpose.dir_name() == name)
}

/// Returns where a part of the member is at the moment. This is for readers that do not lock the
/// data directory, and therefore cannot finish an interrupted installation.
pub(crate) fn current_path(data_dir: &Path, part: &str) -> PathBuf {
    let committed = data_dir.join(COMMITTED_DIR).join(part);
    if committed.exists() { committed } else { data_dir.join(part) }
}

/// Moves the remaining files of a committed member into place. Does nothing if there are none.
pub(crate) fn finish_installation(data_dir: &Path) -> Result<(), StorageFailure> {
    if !is_installing(data_dir) {
        return Ok(());
    }

    while move_next_part(data_dir)? {}

    write_etcd_guard_file(data_dir)?;
    remove_dir(&data_dir.join(COMMITTED_DIR))?;
    sync_dir(data_dir)
}

/// Performs the next rename of an installation. Returns `false` if all parts are already in place.
fn move_next_part(data_dir: &Path) -> Result<bool, StorageFailure> {
    let committed = data_dir.join(COMMITTED_DIR);
    let Some(part) = PARTS.into_iter().find(|part| committed.join(part).exists()) else {
        return Ok(false);
    };

    let target = data_dir.join(part);
    if target.exists() {
        // `SET_ASIDE_FILE` exists only if an old member is being replaced. Without it, `target`
        // does not belong to a member, and must not be moved or overwritten.
        let name_file = committed.join(SET_ASIDE_FILE);
        let name = fs::read_to_string(&name_file).map_err(|error| {
            failed(&target, "making room for the new member")(error)
                .with_advice("move it out of the data directory, then start the member again")
        })?;

        let aside = data_dir.join(name);
        make_dir(&aside)?;
        move_durably(&target, &aside.join(part))?;
    } else {
        move_durably(&committed.join(part), &target)?;
    }
    Ok(true)
}

/// Renames a file or directory, and syncs the directories that contain its old and new names.
fn move_durably(from: &Path, to: &Path) -> Result<(), StorageFailure> {
    fs::rename(from, to).map_err(failed(from, "moving it"))?;
    [to, from].into_iter().filter_map(Path::parent).try_for_each(sync_dir)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::error::DataDirError;
    use crate::member::disk::data_dir::{DataDir, holds_member};

    const OLD_MEMBER: &str = "epoch-1";

    fn write_member(dir: &Path, content: &str) {
        for part in PARTS.iter() {
            fs::write(dir.join(part), content).unwrap();
        }
    }

    /// Returns the common content of all parts, or `None` if there are no parts.
    #[track_caller]
    fn member_in(dir: &Path) -> Option<String> {
        let [first, others @ ..] = PARTS.map(|part| fs::read_to_string(dir.join(part)).ok());
        assert!(others.iter().all(|other| *other == first), "a mixture: {first:?}, {others:?}");
        first
    }

    /// Stages a new member, and performs only the first `renames` renames of its installation.
    /// Returns whether that was all of them.
    fn crash_after(data_dir: &Path, purpose: StagingPurpose, renames: usize) -> bool {
        let staging = Staging::begin(data_dir, purpose).unwrap();
        write_member(staging.path(), "new");
        if purpose == StagingPurpose::Recover {
            write_member(data_dir, "old");
            staging.set_old_member_aside(OLD_MEMBER).unwrap();
        }

        if renames > 0 {
            staging.commit().unwrap();
        }
        !(1..renames).all(|_| move_next_part(data_dir).unwrap())
    }

    #[test]
    fn a_crash_after_the_commit_point_leaves_the_whole_new_member() {
        for purpose in StagingPurpose::ALL {
            for renames in 1.. {
                let temporary = tempfile::tempdir().unwrap();
                let data_dir = temporary.path();
                let is_complete = crash_after(data_dir, purpose, renames);

                assert!(holds_member(data_dir));
                assert_eq!(fs::read(current_path(data_dir, NODE_FILE)).unwrap(), b"new");
                DataDir::open(data_dir).unwrap();

                assert_eq!(member_in(data_dir).unwrap(), "new");
                let kept = member_in(&data_dir.join(OLD_MEMBER));
                assert_eq!(kept.as_deref(), (purpose == StagingPurpose::Recover).then_some("old"));
                assert!(!is_installing(data_dir));
                if is_complete {
                    break;
                }
            }
        }
    }

    #[test]
    fn a_crash_before_the_commit_point_changes_nothing() {
        for purpose in StagingPurpose::ALL {
            let temporary = tempfile::tempdir().unwrap();
            let data_dir = temporary.path();
            crash_after(data_dir, purpose, 0);

            match (purpose, DataDir::open(data_dir)) {
                (StagingPurpose::Recover, Ok(_)) => assert_eq!(member_in(data_dir).unwrap(), "old"),
                // Otherwise, the next start would bootstrap an empty cluster.
                (StagingPurpose::Restore, Err(DataDirError::InterruptedRestore { .. })) => {
                    assert!(holds_member(data_dir));
                }
                (
                    StagingPurpose::Create | StagingPurpose::Convert,
                    Err(DataDirError::NoMember { .. }),
                ) => assert!(!holds_member(data_dir)),
                unexpected => panic!("{unexpected:?}"),
            }

            let repeated = Staging::begin(data_dir, purpose).unwrap();
            assert_eq!(member_in(repeated.path()), None);
        }
    }

    #[test]
    fn an_installation_does_not_overwrite_foreign_files() {
        let temporary = tempfile::tempdir().unwrap();
        let staging = Staging::begin(temporary.path(), StagingPurpose::Create).unwrap();
        write_member(staging.path(), "new");
        fs::write(temporary.path().join("log"), "notes").unwrap();

        staging.install().unwrap_err();
        assert_eq!(fs::read(temporary.path().join("log")).unwrap(), b"notes");
    }
}
