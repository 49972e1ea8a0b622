//! The data directory of a member: its files, and the lock that keeps other processes out.

use std::fs::{self, File, TryLockError};
use std::io;
use std::os::unix::fs::{DirBuilderExt, OpenOptionsExt, PermissionsExt};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use raft_kv_consensus::files::DirFiles;
use raft_kv_consensus::log::{LogIdentity, RaftLog};
use raft_kv_formats::node_config::{NODE_FILE, NodeConfig, format, parse};
use raft_kv_pki::{Credentials, write_private};
use raft_kv_types::SealingKeys;
use raft_kv_types::advice::Advice;
use raft_kv_types::error::StorageFailure;
use raft_kv_types::{HardState, NodeId, SnapshotMeta};
use rustix::io::Errno;

use super::etcd_guard::{ETCD_DIR, KEPT_ETCD_DIR, MEMBERS_FILE, write_etcd_guard_file};
use super::files::{failed, make_dir, unless_missing};
use super::keyring_file::KEYRING_FILE;
use super::keystore::Keystore;
use super::local_socket::MONITORING_SOCKET;
use super::metadata_copies;
use super::metadata_copies::COPIES_FILE;
use super::staging::{
    COMMITTED_DIR, Staging, StagingPurpose, current_path, finish_installation, is_installing,
    is_staging_dir,
};
use crate::error::DataDirError;
use crate::member::config::{Tuning, log_options};
use crate::threads::AUDITED_FILE;

/// The socket on which a locked member waits for its key.
pub(crate) const UNLOCK_SOCKET: &str = "unlock";
/// Locked by the running process.
pub(crate) const LOCK_FILE: &str = "lock";
/// A second name for [`LOCK_FILE`], which exists briefly to test that hard links work.
const LINK_TEST_FILE: &str = "lock.link";
/// Tells the next start about damage that was found while the member ran.
pub(crate) const DAMAGE_FILE: &str = "damage";
/// The directory for files that a repair has replaced.
pub(crate) const DAMAGED_DIR: &str = "damaged";
/// Exists until the first member has run for a minute at a time, or is no longer alone.
pub(crate) const FIRST_MINUTE_FILE: &str = "first-minute";
/// Says why that member has stopped: another cluster expects it.
pub(crate) const SECOND_CLUSTER_FILE: &str = "second-cluster";
/// The files that a member writes, in the order in which they are removed. The files that identify
/// the member come first, and the copy of the file `node` precedes the original, which it would
/// otherwise restore.
const MEMBER_FILES: [&str; 12] = [
    COPIES_FILE,
    NODE_FILE,
    KEYRING_FILE,
    DAMAGE_FILE,
    AUDITED_FILE,
    "log",
    "state",
    "state.old",
    "checkpoints",
    "incoming",
    "copies",
    "cert",
];

/// The other files that a member keeps in its directory, at least temporarily.
const OTHER_FILES: [&str; 10] = [
    LOCK_FILE,
    LINK_TEST_FILE,
    ETCD_DIR,
    DAMAGED_DIR,
    FIRST_MINUTE_FILE,
    SECOND_CLUSTER_FILE,
    MEMBERS_FILE,
    KEPT_ETCD_DIR,
    MONITORING_SOCKET,
    UNLOCK_SOCKET,
];

/// Returns whether `data_dir` contains a member. If it does, [`Node::start`](crate::Node::start)
/// reopens that member. Otherwise, it creates a new member.
///
/// This function also returns `true` after an interrupted restore. Starting a member then fails
/// with [`DataDirError::InterruptedRestore`], instead of bootstrapping an empty cluster.
pub fn holds_member(data_dir: impl AsRef<Path>) -> bool {
    let data_dir = data_dir.as_ref();
    DataDir::holds_member(data_dir) || Staging::find(data_dir, StagingPurpose::Restore).is_some()
}

/// A data directory that no other process uses.
#[derive(Debug)]
pub(crate) struct DataDir {
    path: PathBuf,
    /// Everything that has a file in the directory open also holds this lock. RocksDB renames the
    /// log file of an open database before it checks whether the database is in use. `None` if the
    /// directory was opened only for inspection and no member ever ran there.
    lock: Option<Arc<File>>,
}

/// The number of attempts to lock a directory, and the pause between them. Retries are needed
/// because a child that the previous process has just forked also holds the lock until it executes
/// its own program.
const LOCK_TRIES: usize = 25;
const LOCK_PAUSE: Duration = Duration::from_millis(10);

fn lock(dir: &Path, file: &File) -> Result<(), DataDirError> {
    for _ in 0..LOCK_TRIES {
        match file.try_lock() {
            Ok(()) => return Ok(()),
            Err(TryLockError::WouldBlock) => std::thread::sleep(LOCK_PAUSE),
            Err(TryLockError::Error(error)) => {
                let advice = "use a file system that supports locks";
                return Err(DataDirError::inaccessible(dir, "it can't be locked", advice)(error));
            }
        }
    }
    Err(DataDirError::InUse { dir: dir.into() })
}

impl DataDir {
    /// Locks the directory of an existing member.
    pub(crate) fn open(path: &Path) -> Result<Self, DataDirError> {
        if Self::holds_member(path) {
            return Self::open_existing(path);
        }

        let no_member = |why: String| Err(DataDirError::no_member(path, why));
        if !path.exists() {
            return no_member(format!("it does not exist; create a member with {}", Advice::Start));
        }

        // Report an unreadable directory as such, not as an empty one.
        fs::read_dir(path).map_err(denied(path, "it can't be read"))?;
        if Staging::find(path, StagingPurpose::Restore).is_some() {
            return Err(DataDirError::InterruptedRestore { dir: path.into() });
        }
        no_member(format!("it holds no member; create one with {}", Advice::Start))
    }

    /// Creates the directory for a new member if necessary, and locks it. Fails if the directory
    /// contains a member, or other files with the names that a member uses.
    pub(crate) fn open_vacant(path: &Path) -> Result<Self, DataDirError> {
        let advice = "choose a directory that this user can write to";
        let created = fs::DirBuilder::new().recursive(true).mode(0o700).create(path);
        created.map_err(DataDirError::inaccessible(path, "it can't be created", advice))?;

        let dir = Self::open_existing(path)?;
        dir.ensure_vacant()?;
        dir.make_private()?;
        Ok(dir)
    }

    /// Locks the directory, and completes an installation that was interrupted.
    fn open_existing(path: &Path) -> Result<Self, DataDirError> {
        let file = File::options()
            .create(true)
            .truncate(false)
            .write(true)
            .mode(0o600)
            .open(path.join(LOCK_FILE))
            .map_err(denied(path, "its lock can't be opened"))?;
        lock(path, &file)?;
        check_hard_links(path)?;

        finish_installation(path)?;
        Ok(Self { path: path.to_path_buf(), lock: Some(Arc::new(file)) })
    }

    /// Opens a directory for inspection, without changing anything. No member can start there while
    /// this value exists.
    pub(crate) fn inspect(path: &Path) -> Result<Self, DataDirError> {
        fs::read_dir(path).map_err(denied(path, "it can't be read"))?;
        let parts = [NODE_FILE, COPIES_FILE, KEYRING_FILE, "log", "state", COMMITTED_DIR];
        if !parts.iter().any(|name| path.join(name).exists()) {
            return Err(DataDirError::no_member(path, "it holds no member"));
        }

        // If the lock file does not exist, no member runs there.
        let file = File::open(path.join(LOCK_FILE)).ok();
        if let Some(file) = &file {
            lock(path, file)?;
        }
        Ok(Self { path: path.to_path_buf(), lock: file.map(Arc::new) })
    }

    /// Whether `path` holds a member.
    pub(crate) fn holds_member(path: &Path) -> bool {
        let copied = || {
            metadata_copies::read(path)
                .is_some_and(|copies| copies.iter().any(|(name, _)| name == NODE_FILE))
        };
        path.join(NODE_FILE).exists() || is_installing(path) || copied()
    }

    /// The path of a file or directory in the directory.
    pub(crate) fn join(&self, name: &str) -> PathBuf {
        self.path.join(name)
    }

    /// The lock, for users of the directory that may outlive this value.
    pub(crate) fn lock(&self) -> Arc<File> {
        self.lock.clone().expect("a directory in use is locked")
    }

    pub(crate) fn path(&self) -> &Path {
        &self.path
    }

    fn ensure_vacant(&self) -> Result<(), DataDirError> {
        let occupied = |why: String| Err(DataDirError::occupied(&self.path, why));

        if Self::holds_member(&self.path) {
            metadata_copies::restore_damaged(&self.path);
            let NodeConfig { node, name, cluster, .. } = self.read_config()?;
            return occupied(format!(
                "it holds member {node} ({name}) of cluster {cluster}; start that member with {}, \
                 or choose an empty directory",
                Advice::Start
            ));
        }

        if let Some(name) = name_in_the_way(&self.path) {
            return occupied(format!(
                "it contains `{name}`, but its files `node` and `spare` are missing or damaged; if \
                 it held a member, restore one of them from a copy; otherwise, choose an empty \
                 directory"
            ));
        }

        if self.join(ETCD_DIR).is_dir() {
            return occupied(format!(
                "it contains the data of etcd in `{ETCD_DIR}`; convert it with `raft-kv etcd`, or \
                 choose an empty directory"
            ));
        }
        Ok(())
    }

    /// Removes other users' permissions from the directory itself, if only this member uses it. A
    /// volume often belongs to root, and other users may need the directory for its other files.
    /// The member's own files are private in any case.
    fn make_private(&self) -> Result<(), DataDirError> {
        let mode = fs::metadata(&self.path).map_err(failed(&self.path, "reading its mode"))?;
        let mode = mode.permissions().mode();
        if mode & 0o077 == 0 {
            return Ok(());
        }

        let is_of_volume = |name: &str| name.starts_with('.') || name == "lost+found";
        let is_foreign = |path: &PathBuf| !is_own(path) && !is_of_volume(&name_of(path));
        let why = match self.entries(&self.path)?.into_iter().find(is_foreign) {
            Some(path) => format!("it also contains {}", path.display()),
            None => match fs::set_permissions(&self.path, fs::Permissions::from_mode(0o700)) {
                Ok(()) => return Ok(()),
                Err(error) => format!("its mode can't be changed: {error}"),
            },
        };
        tracing::warn!(
            path = self.path.display().to_string(),
            mode = format!("{:04o}", mode & 0o7777),
            "other users have access to the data directory, though not to this member's files; \
             {why}"
        );
        Ok(())
    }

    /// Rejects a member whose files have permissions for users other than their owner.
    pub(crate) fn check_modes(&self) -> Result<(), DataDirError> {
        match self.open_to_others()?.first() {
            Some((path, mode)) => Err(self.too_open(path, *mode)),
            None => Ok(()),
        }
    }

    /// Removes other users' permissions, which Kubernetes adds each time it mounts a volume with
    /// `fsGroup`. Rejects the directory if this user may not change the mode of a member's file.
    pub(crate) fn repair_modes(&self) -> Result<(), DataDirError> {
        let open = self.open_to_others()?;
        for (path, mode) in &open {
            let private = fs::Permissions::from_mode(mode & !0o077);
            match fs::set_permissions(path, private) {
                // etcd may have run as another user.
                Err(error) if name_of(path) == KEPT_ETCD_DIR => tracing::warn!(
                    %error,
                    "other users can read the old data of etcd in {}",
                    path.display()
                ),
                changed => changed.map_err(|_| self.too_open(path, *mode))?,
            }
        }

        if let Some((path, _)) = open.first() {
            tracing::warn!(
                path = path.display().to_string(),
                files = open.len(),
                "other users had access to this member's files; removed their permissions"
            );
        }

        self.make_private()
    }

    /// The member's files and directories with permissions for other users, and their modes. Files
    /// written by RocksDB are not among them, because they are in directories with mode 0700.
    fn open_to_others(&self) -> Result<Vec<(PathBuf, u32)>, DataDirError> {
        let mut paths = Vec::new();
        for entry in self.entries(&self.path)?.into_iter().filter(|entry| is_own(entry)) {
            if ["cert", "log"].iter().any(|name| entry == self.join(name)) && entry.is_dir() {
                paths.extend(self.entries(&entry)?);
            }
            paths.push(entry);
        }

        // A dangling link exposes nothing. The code that needs the file reports it as missing.
        let mode = |path: PathBuf| Some((fs::metadata(&path).ok()?.permissions().mode(), path));
        let modes = paths.into_iter().filter_map(mode);
        Ok(modes.filter(|(mode, _)| mode & 0o077 != 0).map(|(mode, path)| (path, mode)).collect())
    }

    fn entries(&self, dir: &Path) -> Result<Vec<PathBuf>, DataDirError> {
        let listed =
            fs::read_dir(dir).and_then(|entries| entries.map(|entry| Ok(entry?.path())).collect());
        listed.map_err(denied(&self.path, &format!("{} can't be read", dir.display())))
    }

    fn too_open(&self, path: &Path, mode: u32) -> DataDirError {
        let (what, wanted) = if path.is_dir() { ("directory", "700") } else { ("file", "600") };
        DataDirError::unusable(
            &self.path,
            format!(
                "other users can read the {what} {0} (mode {1:04o}); run: chmod {wanted} {0}",
                path.display(),
                mode & 0o777
            ),
        )
    }

    /// Removes the member. If this is interrupted, the remaining files are not mistaken for a
    /// member.
    pub(crate) fn clear(&self) -> Result<(), DataDirError> {
        MEMBER_FILES.iter().try_for_each(|name| self.remove(name))
    }

    /// Removes a file or subdirectory, if it exists.
    fn remove(&self, name: &str) -> Result<(), DataDirError> {
        let path = self.join(name);
        let removed = if path.is_dir() { fs::remove_dir_all(path) } else { fs::remove_file(path) };
        unless_missing(removed).map_err(denied(&self.path, &format!("`{name}` can't be removed")))
    }

    /// Reads the `node` file.
    pub(crate) fn read_config(&self) -> Result<NodeConfig, DataDirError> {
        let text = fs::read_to_string(self.join(NODE_FILE))
            .map_err(denied(&self.path, UNREADABLE_NODE_FILE))?;
        parse(&text).map_err(|why| DataDirError::unusable(&self.path, why))
    }

    /// Replaces the `node` file.
    pub(crate) fn write_config(&self, node: &NodeConfig) -> Result<(), StorageFailure> {
        write_config_in(&self.path, node)?;
        write_etcd_guard_file(&self.path)
    }
}

/// Returns an entry of `dir` that a new member would mistake for its own.
pub fn name_in_the_way(dir: &Path) -> Option<&'static str> {
    MEMBER_FILES.into_iter().chain([DAMAGED_DIR]).find(|name| dir.join(name).exists())
}

/// Rejects a file system without hard links. Snapshots and backups consist of links to the state's
/// files, so a member would otherwise run until it needs its first one.
fn check_hard_links(dir: &Path) -> Result<(), DataDirError> {
    let link = dir.join(LINK_TEST_FILE);
    let _ = fs::remove_file(&link);
    let linked = fs::hard_link(dir.join(LOCK_FILE), &link);
    let _ = fs::remove_file(&link);

    // Other errors, such as a full disk, say nothing about the kind of file system.
    let is_unsupported = |error: &io::Error| {
        matches!(Errno::from_io_error(error), Some(Errno::PERM | Errno::OPNOTSUPP | Errno::NOSYS))
    };
    match linked {
        Err(error) if is_unsupported(&error) => {
            let advice = "use a file system that supports them, such as ext4 or XFS";
            Err(DataDirError::inaccessible(dir, "hard links can't be created there", advice)(error))
        }
        _ => Ok(()),
    }
}

fn name_of(path: &Path) -> String {
    path.file_name().unwrap_or_default().to_string_lossy().into_owned()
}

/// Whether an entry of a data directory is one that a member writes.
fn is_own(entry: &Path) -> bool {
    let name = name_of(entry);
    let name = name.as_str();
    MEMBER_FILES.contains(&name) || OTHER_FILES.contains(&name) || is_staging_dir(name)
}

/// Writes the file `node` in `dir`, and its copy.
pub(crate) fn write_config_in(dir: &Path, node: &NodeConfig) -> Result<(), StorageFailure> {
    write_private(&dir.join(NODE_FILE), format(node).as_bytes())?;
    metadata_copies::refresh(dir)
}

/// Returns a function that wraps an I/O error whose likely cause is a lack of permissions.
fn denied(dir: &Path, what: &str) -> impl FnOnce(io::Error) -> DataDirError {
    DataDirError::inaccessible(dir, what, "check its owner and mode, or run as its owner")
}

const UNREADABLE_NODE_FILE: &str = "its file `node` can't be read";

/// Reads the `node` file without locking the data directory.
pub(crate) fn read_config_from(dir: &Path) -> Result<NodeConfig, DataDirError> {
    let text = fs::read_to_string(current_path(dir, NODE_FILE)).map_err(|error| {
        if error.kind() != io::ErrorKind::NotFound {
            return denied(dir, UNREADABLE_NODE_FILE)(error);
        }

        let why = match Staging::find(dir, StagingPurpose::Create) {
            Some(_) => {
                "its member has no data yet: it waits for other members, or was interrupted; see \
                 its log for details"
            }
            None => "it holds no member",
        };
        DataDirError::no_member(dir, why)
    })?;
    parse(&text).map_err(|why| DataDirError::unusable(dir, why))
}

/// The files of the Raft log in `dir`.
pub(crate) fn log_files(dir: &Path) -> Result<DirFiles, StorageFailure> {
    let path = dir.join("log");
    DirFiles::open(&path).map_err(failed(&path, "opening the directory"))
}

/// Creates an empty Raft log in `dir`, for a state that has applied everything up to `applied`.
pub(crate) fn create_log(
    dir: &Path,
    tuning: &Tuning,
    identity: LogIdentity,
    applied: SnapshotMeta,
) -> Result<(), StorageFailure> {
    let hard = HardState { term: applied.term, vote: NodeId(0), commit: applied.index };
    RaftLog::create(log_files(dir)?, log_options(tuning), identity, applied, hard).map(drop)
}

/// Writes all of a new member's files except its state. Its log begins after the entry `applied`.
/// Returns the member's keystore, which can be used once the member has been installed.
pub(crate) fn stage_member(
    staging: &Staging,
    tuning: &Tuning,
    node: &NodeConfig,
    keys: SealingKeys,
    credentials: &Credentials,
    applied: SnapshotMeta,
) -> Result<Keystore, DataDirError> {
    let dir = staging.path();
    create_log(dir, tuning, LogIdentity { cluster: node.cluster, node: node.node }, applied)?;

    let keystore = Keystore::create(dir, keys, &credentials.key)?;
    make_dir(&dir.join("cert"))?;
    keystore.save(credentials)?;

    write_config_in(dir, node)?;
    Ok(keystore.moved_to(staging.data_dir()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn files_of_others_are_never_removed() {
        let temp_dir = tempfile::tempdir().unwrap();
        let path = temp_dir.path().join("d");
        fs::create_dir(&path).unwrap();
        let set_mode = |mode| fs::set_permissions(&path, fs::Permissions::from_mode(mode)).unwrap();
        let mode = || fs::metadata(&path).unwrap().permissions().mode() & 0o777;
        let reject = |part: &str| {
            let why = DataDir::open_vacant(&path).unwrap_err().to_string();
            assert!(why.contains(part), "{why}");
        };
        set_mode(0o755);
        for name in MEMBER_FILES.into_iter().chain([DAMAGED_DIR]) {
            // A directory with `node` holds a member, even if the file is damaged.
            if name != NODE_FILE {
                fs::create_dir(path.join(name)).unwrap();
                reject(&format!(
                    "it contains `{name}`, but its files `node` and `spare` are missing"
                ));
                fs::remove_dir(path.join(name)).unwrap();
            }
        }
        fs::create_dir(path.join(ETCD_DIR)).unwrap();
        reject("it contains the data of etcd");
        fs::remove_dir(path.join(ETCD_DIR)).unwrap();

        fs::write(path.join("notes"), "").unwrap();
        fs::set_permissions(path.join("notes"), fs::Permissions::from_mode(0o644)).unwrap();
        let dir = DataDir::open_vacant(&path).unwrap();
        dir.repair_modes().unwrap();
        let notes = fs::metadata(path.join("notes")).unwrap().permissions().mode() & 0o777;
        assert_eq!(mode(), 0o755, "other users may need them");
        assert_eq!(notes, 0o644, "other users may need them");
        drop(dir);

        fs::remove_file(path.join("notes")).unwrap();
        set_mode(0o755);
        DataDir::open_vacant(&path).unwrap();
        assert_eq!(mode(), 0o700);
    }

    #[test]
    fn a_member_that_waits_for_its_cluster_is_reported_as_such() {
        let dir = tempfile::tempdir().unwrap();
        Staging::begin(dir.path(), StagingPurpose::Create).unwrap();

        let why = read_config_from(dir.path()).unwrap_err().to_string();
        assert!(why.contains("waits for other members"), "{why}");
    }
}
