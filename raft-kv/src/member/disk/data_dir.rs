//! The data directory of a member: its files, and the lock that keeps other processes out.

use std::fs::{self, File, TryLockError};
use std::os::unix::fs::{DirBuilderExt, OpenOptionsExt, PermissionsExt};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use raft_kv_consensus::files::FolderFiles;
use raft_kv_consensus::log::{LogIdentity, RaftLog};
use raft_kv_formats::node_config::{NODE_FILE, NodeConfig, format, parse};
use raft_kv_pki::{Credentials, write_private};
use raft_kv_types::error::StorageFailure;
use raft_kv_types::{HardState, NodeId, SnapshotMeta};

use super::files::{failed, make_folder, unless_missing};
use super::keyring_file::KEYRING_FILE;
use super::keystore::Keystore;
use super::local_socket::MONITORING_SOCKET;
use super::metadata_copies;
use super::metadata_copies::COPIES_FILE;
use crate::error::StartError;
use crate::member::config::{Tuning, log_options};
use crate::runtime::AUDITED_FILE;

/// Exists while a restore is incomplete.
pub(crate) const RESTORING_FILE: &str = "restoring";
/// Exists while a new member is incomplete. Empty as long as the member has written nothing else.
const CREATING_FILE: &str = "creating";
/// The content of [`CREATING_FILE`] once the member has begun to write other files.
const HAS_DATA: &[u8] = b"the files of a new member, which is incomplete\n";
/// etcd needs a directory with this name. Without a file in its place, etcd would start here and
/// serve an empty store.
pub(crate) const ETCD_GUARD_FILE: &str = "member";
pub(crate) const ETCD_GUARD: &[u8] =
    b"This directory belongs to raft-kv. This file keeps etcd from starting on it.\n";
/// The folder of etcd after its conversion.
pub(crate) const KEPT_ETCD_FOLDER: &str = "member.etcd";
/// The socket on which a locked member waits for its key.
pub(crate) const UNLOCK_SOCKET: &str = "unlock";
/// Locked by the running process.
pub(crate) const LOCK_FILE: &str = "lock";
/// Tells the next start about damage that was found while the member ran.
pub(crate) const DAMAGE_FILE: &str = "damage";
/// The folder for files that a repair has replaced.
pub(crate) const DAMAGED_FOLDER: &str = "damaged";
/// The folder with the content of a new epoch, once the recovery was decided.
pub(crate) const RECOVERED_FOLDER: &str = "recovered";
/// Exists until the first member has run for a minute at a time, or is no longer alone.
pub(crate) const FIRST_MINUTE_FILE: &str = "first-minute";
/// Says why that member has stopped: another cluster expects it.
pub(crate) const SECOND_CLUSTER_FILE: &str = "second-cluster";
/// The addresses of all members of a converted etcd, one in each line. It exists until the member
/// has started with them.
pub(crate) const MEMBERS_FILE: &str = "etcd-members";
/// The recovery's report. It exists until everything was moved.
pub(crate) const RECOVERY_REPORT: &str = "report";
/// The files that a member writes, in the order in which they are removed. The files that identify
/// the member come first, and the copy of the file `node` precedes the original, which it would
/// otherwise restore.
const MEMBER_FILES: [&str; 14] = [
    COPIES_FILE,
    NODE_FILE,
    KEYRING_FILE,
    DAMAGE_FILE,
    AUDITED_FILE,
    "log",
    "state",
    "state.old",
    "recovering",
    RECOVERED_FOLDER,
    "checkpoints",
    "incoming",
    "copies",
    "cert",
];

/// The other files that a member keeps in its directory, at least temporarily.
const OTHER_FILES: [&str; 11] = [
    LOCK_FILE,
    CREATING_FILE,
    RESTORING_FILE,
    ETCD_GUARD_FILE,
    DAMAGED_FOLDER,
    FIRST_MINUTE_FILE,
    SECOND_CLUSTER_FILE,
    MEMBERS_FILE,
    KEPT_ETCD_FOLDER,
    MONITORING_SOCKET,
    UNLOCK_SOCKET,
];

/// Whether a recovery in `dir` was decided but not completed. Nothing else may use the directory
/// then.
pub(crate) fn is_unfinished(dir: &Path) -> bool {
    dir.join(RECOVERED_FOLDER).join(RECOVERY_REPORT).exists()
}

/// Whether a data directory holds a member. [`Node::open`](crate::Node::open) starts it. Otherwise,
/// [`Node::start`](crate::Node::start) creates one.
///
/// Also returns `true` for the rest of an interrupted restore or recovery, which has to be
/// completed first; `Node::open` returns an error that says how.
pub fn holds_member(data_dir: &Path) -> bool {
    DataDir::holds_member(data_dir)
        || is_unfinished(data_dir)
        || data_dir.join(RESTORING_FILE).exists()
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

fn lock(file: &File) -> Result<(), String> {
    for _ in 0..LOCK_TRIES {
        match file.try_lock() {
            Ok(()) => return Ok(()),
            Err(TryLockError::WouldBlock) => std::thread::sleep(LOCK_PAUSE),
            Err(TryLockError::Error(error)) => return Err(format!("it can't be locked: {error}")),
        }
    }
    Err("another process uses it; stop that process, or choose another directory".into())
}

impl DataDir {
    /// Locks the directory. Creates it if `make` is set.
    pub(crate) fn open(path: &Path, make: bool) -> Result<Self, StartError> {
        if is_unfinished(path) {
            return Err(StartError::data_dir(path, interrupted_recovery(path)));
        }
        Self::open_unchecked(path, make)
    }

    /// Locks the directory of a stopped member, even if a recovery was interrupted there.
    pub(crate) fn open_for_recovery(path: &Path) -> Result<Self, StartError> {
        Self::open_unchecked(path, false)
    }

    fn open_unchecked(path: &Path, make: bool) -> Result<Self, StartError> {
        let dir_error = |why: String| StartError::data_dir(path, why);
        let has_member = Self::holds_member(path) || is_unfinished(path);

        if make {
            let made = fs::DirBuilder::new().recursive(true).mode(0o700).create(path);
            made.map_err(|error| {
                dir_error(format!(
                    "it can't be created: {error}; choose a directory that this user can write to"
                ))
            })?;
        } else if !has_member && fs::metadata(path).is_ok_and(|meta| meta.is_dir()) {
            // Report an unreadable directory as such, not as an empty one.
            fs::read_dir(path).map_err(|error| {
                dir_error(format!("it can't be read: {error}; {PERMISSION_ADVICE}"))
            })?;
            if path.join(RESTORING_FILE).exists() {
                return Err(dir_error(
                    "a restore into it was interrupted; run `raft-kv backup restore` again".into(),
                ));
            }
            return Err(dir_error("it holds no member; create one with `raft-kv start`".into()));
        } else if !path.exists() {
            return Err(dir_error(
                "it does not exist; create a member with `raft-kv start`".into(),
            ));
        }

        let file = File::options()
            .create(true)
            .truncate(false)
            .write(true)
            .mode(0o600)
            .open(path.join(LOCK_FILE));
        let file = file.map_err(|error| {
            dir_error(format!("its lock can't be opened: {error}; {PERMISSION_ADVICE}"))
        })?;
        lock(&file).map_err(dir_error)?;
        Ok(Self { path: path.to_path_buf(), lock: Some(Arc::new(file)) })
    }

    /// Opens a directory for inspection. Nothing is created. No member can start there while this
    /// value exists.
    pub(crate) fn inspect(path: &Path) -> Result<Self, StartError> {
        let dir_error = |why: String| StartError::data_dir(path, why);
        fs::read_dir(path).map_err(|error| {
            dir_error(format!("it can't be read: {error}; {PERMISSION_ADVICE}"))
        })?;
        let parts = [NODE_FILE, COPIES_FILE, KEYRING_FILE, "log", "state"];
        if !parts.iter().any(|name| path.join(name).exists()) {
            return Err(dir_error("it holds no member".into()));
        }

        // If the lock file does not exist, no member runs there.
        let file = File::open(path.join(LOCK_FILE)).ok();
        file.as_ref().map_or(Ok(()), lock).map_err(dir_error)?;
        Ok(Self { path: path.to_path_buf(), lock: file.map(Arc::new) })
    }

    /// Whether `path` holds a member.
    pub(crate) fn holds_member(path: &Path) -> bool {
        let copied = || {
            metadata_copies::read(path)
                .is_some_and(|copies| copies.iter().any(|(name, _)| name == NODE_FILE))
        };
        path.join(NODE_FILE).exists() || copied()
    }

    /// The path of a file or folder in the directory.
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

    fn wrong(&self, why: impl Into<String>) -> StartError {
        StartError::data_dir(&self.path, why)
    }

    /// Rejects a directory that holds a member, or contains other files with the names that a
    /// member uses. Removes what an interrupted start has left behind, and nothing else.
    pub(crate) fn ensure_vacant(&self) -> Result<(), StartError> {
        if Self::holds_member(&self.path) {
            metadata_copies::restore_damaged(&self.path);
            let node = self.read_config()?;
            let why = format!(
                "it holds member {} ({}) of cluster {}; start that member with `raft-kv start`, or \
                 choose an empty directory",
                node.node, node.name, node.cluster
            );
            return Err(self.wrong(why));
        }

        let mark = fs::read(self.join(CREATING_FILE)).unwrap_or_default();
        if mark == HAS_DATA || self.join(RESTORING_FILE).exists() {
            self.clear()?;
        } else if !mark.is_empty() {
            return Err(self.wrong(format!(
                "it contains a file `{CREATING_FILE}`; choose an empty directory"
            )));
        }

        if let Some(name) = name_in_the_way(&self.path) {
            return Err(self.wrong(format!(
                "it contains `{name}`, but its files `node` and `spare` are missing or damaged; if \
                 it held a member, restore one of them from a copy; otherwise, choose an empty \
                 directory"
            )));
        }
        if self.join(ETCD_GUARD_FILE).is_dir() {
            return Err(self.wrong(format!(
                "it contains the data of etcd in `{ETCD_GUARD_FILE}`; convert it with `raft-kv \
                 etcd`, or choose an empty directory"
            )));
        }

        self.make_private()?;
        Ok(write_private(&self.join(CREATING_FILE), b"")?)
    }

    /// Must be called before the first file of a new member is written. If its start is
    /// interrupted, the next one removes the files.
    pub(crate) fn begin_data(&self) -> Result<(), StartError> {
        Ok(write_private(&self.join(CREATING_FILE), HAS_DATA)?)
    }

    /// Removes other users' permissions from the directory itself, if only this member uses it. A
    /// volume often belongs to root, and other users may need the directory for its other files.
    /// The member's own files are private in any case.
    fn make_private(&self) -> Result<(), StartError> {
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
            "other users have access to the data directory, though not to this member's files; {why}"
        );
        Ok(())
    }

    /// Rejects a member whose files have permissions for users other than their owner.
    pub(crate) fn check_modes(&self) -> Result<(), StartError> {
        match self.open_to_others()?.first() {
            Some((path, mode)) => Err(self.too_open(path, *mode)),
            None => Ok(()),
        }
    }

    /// Removes other users' permissions, which Kubernetes adds each time it mounts a volume with
    /// `fsGroup`. Rejects the directory if this user may not change the mode of a member's file.
    pub(crate) fn repair_modes(&self) -> Result<(), StartError> {
        let open = self.open_to_others()?;
        for (path, mode) in &open {
            let private = fs::Permissions::from_mode(mode & !0o077);
            match fs::set_permissions(path, private) {
                // etcd may have run as another user.
                Err(error) if name_of(path) == KEPT_ETCD_FOLDER => tracing::warn!(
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

    /// The member's files and folders with permissions for other users, and their modes. Files
    /// written by RocksDB are not among them, because they are in folders with mode 0700.
    fn open_to_others(&self) -> Result<Vec<(PathBuf, u32)>, StartError> {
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

    fn entries(&self, folder: &Path) -> Result<Vec<PathBuf>, StartError> {
        let listed = fs::read_dir(folder)
            .and_then(|entries| entries.map(|entry| Ok(entry?.path())).collect());
        listed.map_err(|error| {
            self.wrong(format!("{} can't be read: {error}; {PERMISSION_ADVICE}", folder.display()))
        })
    }

    fn too_open(&self, path: &Path, mode: u32) -> StartError {
        let (what, wanted) = if path.is_dir() { ("folder", "700") } else { ("file", "600") };
        self.wrong(format!(
            "other users can read the {what} {0} (mode {1:04o}); run: chmod {wanted} {0}",
            path.display(),
            mode & 0o777
        ))
    }

    /// Removes the member. If this is interrupted, the remaining files are not mistaken for a
    /// member.
    pub(crate) fn clear(&self) -> Result<(), StartError> {
        MEMBER_FILES.iter().try_for_each(|name| self.remove(name))?;
        self.remove_marks()
    }

    /// Removes what a restore has written before it failed with `error`, and returns the error to
    /// report. After a failure of the disk the mark stays, as after a crash: a member that is started
    /// next must not create an empty cluster.
    pub(crate) fn abandon_restore(&self, mut error: StartError) -> StartError {
        let removed = match &mut error {
            // A failure of the backup's files has its own advice.
            StartError::Storage(failure)
                if !failure.is_damage && Path::new(&failure.file).starts_with(&self.path) =>
            {
                failure.next = "check the disk and its free space, then run this again".into();
                MEMBER_FILES.iter().try_for_each(|name| self.remove(name))
            }
            _ => self.clear(),
        };
        removed.err().unwrap_or(error)
    }

    /// Marks a new member or a restore as completed.
    fn remove_marks(&self) -> Result<(), StartError> {
        [CREATING_FILE, RESTORING_FILE].iter().try_for_each(|name| self.remove(name))
    }

    /// Removes a file or folder, if it exists.
    fn remove(&self, name: &str) -> Result<(), StartError> {
        let path = self.join(name);
        let removed = if path.is_dir() { fs::remove_dir_all(path) } else { fs::remove_file(path) };
        unless_missing(removed).map_err(|error| {
            self.wrong(format!("`{name}` can't be removed: {error}; {PERMISSION_ADVICE}"))
        })
    }

    /// Reads the file `node`.
    pub(crate) fn read_config(&self) -> Result<NodeConfig, StartError> {
        let text = fs::read_to_string(self.join(NODE_FILE)).map_err(|error| {
            self.wrong(format!("its file `node` can't be read: {error}; {PERMISSION_ADVICE}"))
        })?;
        parse(&text).map_err(|why| self.wrong(why))
    }

    /// Writes the file `node`, the last step of creating a member.
    pub(crate) fn write_config(&self, node: &NodeConfig) -> Result<(), StartError> {
        write_config_in(&self.path, node)?;
        if !self.join(ETCD_GUARD_FILE).exists() {
            write_private(&self.join(ETCD_GUARD_FILE), ETCD_GUARD)?;
        }
        self.remove_marks()
    }
}

/// Returns an entry of `dir` that a new member would mistake for its own.
pub(crate) fn name_in_the_way(dir: &Path) -> Option<&'static str> {
    MEMBER_FILES.into_iter().chain([DAMAGED_FOLDER]).find(|name| dir.join(name).exists())
}

fn name_of(path: &Path) -> String {
    path.file_name().unwrap_or_default().to_string_lossy().into_owned()
}

/// Whether an entry of a data directory is one that a member writes.
fn is_own(entry: &Path) -> bool {
    let name = name_of(entry);
    MEMBER_FILES.contains(&name.as_str()) || OTHER_FILES.contains(&name.as_str())
}

/// Writes the file `node` in `dir`, and its copy.
pub(crate) fn write_config_in(dir: &Path, node: &NodeConfig) -> Result<(), StorageFailure> {
    write_private(&dir.join(NODE_FILE), format(node).as_bytes())?;
    metadata_copies::refresh(dir)
}

fn interrupted_recovery(dir: &Path) -> String {
    let dir = dir.display();
    format!("a recovery was interrupted; complete it with `raft-kv recover --data-dir {dir} --yes`")
}

const PERMISSION_ADVICE: &str = "check its owner and mode, or run as its owner";

/// Reads the file `node` without locking the data directory.
pub(crate) fn read_config_from(dir: &Path) -> Result<NodeConfig, String> {
    if is_unfinished(dir) {
        return Err(interrupted_recovery(dir));
    }
    let text = fs::read_to_string(dir.join(NODE_FILE));
    parse(&text.map_err(|error| {
        match error.kind() {
        std::io::ErrorKind::NotFound if dir.join(CREATING_FILE).exists() => {
            "its member has no data yet: it waits for other members, or was interrupted; see its \
             log for details"
                .to_owned()
        }
        std::io::ErrorKind::NotFound => "it holds no member".to_owned(),
        _ => format!("its file `node` can't be read: {error}; {PERMISSION_ADVICE}"),
    }
    })?)
}

/// The files of the Raft log in `dir`.
pub(crate) fn log_files(dir: &Path) -> Result<FolderFiles, StorageFailure> {
    let path = dir.join("log");
    FolderFiles::open(&path).map_err(failed(&path, "opening the folder"))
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

/// Writes a new member's certificate.
pub(crate) fn save_credentials(
    dir: &DataDir,
    keystore: &Keystore,
    credentials: &Credentials,
) -> Result<(), StartError> {
    make_folder(&dir.join("cert"))?;
    Ok(keystore.save(credentials)?)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn files_of_others_are_never_removed() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("d");
        fs::create_dir(&path).unwrap();
        let set_mode = |mode| fs::set_permissions(&path, fs::Permissions::from_mode(mode)).unwrap();
        let mode = || fs::metadata(&path).unwrap().permissions().mode() & 0o777;
        let reject = |part: &str| {
            let why = DataDir::open(&path, true).unwrap().ensure_vacant().unwrap_err().to_string();
            assert!(why.contains(part), "{why}");
        };
        set_mode(0o755);
        for name in MEMBER_FILES.into_iter().chain([DAMAGED_FOLDER]) {
            // A directory with `node` holds a member, even if the file is damaged.
            if name != NODE_FILE {
                fs::create_dir(path.join(name)).unwrap();
                reject(&format!(
                    "it contains `{name}`, but its files `node` and `spare` are missing"
                ));
                fs::remove_dir(path.join(name)).unwrap();
            }
        }
        fs::write(path.join(CREATING_FILE), "notes").unwrap();
        reject("it contains a file `creating`");
        fs::remove_file(path.join(CREATING_FILE)).unwrap();
        fs::create_dir(path.join(ETCD_GUARD_FILE)).unwrap();
        reject("it contains the data of etcd");
        fs::remove_dir(path.join(ETCD_GUARD_FILE)).unwrap();

        fs::write(path.join("notes"), "").unwrap();
        fs::set_permissions(path.join("notes"), fs::Permissions::from_mode(0o644)).unwrap();
        let dir = DataDir::open(&path, true).unwrap();
        dir.ensure_vacant().unwrap();
        dir.repair_modes().unwrap();
        let notes = fs::metadata(path.join("notes")).unwrap().permissions().mode() & 0o777;
        assert_eq!((mode(), notes), (0o755, 0o644), "other users may need them");
        drop(dir);

        fs::remove_file(path.join("notes")).unwrap();
        set_mode(0o755);
        DataDir::open(&path, true).unwrap().ensure_vacant().unwrap();
        assert_eq!(mode(), 0o700);
    }

    #[test]
    fn an_interrupted_start_does_not_prevent_the_next_one() {
        let folder = tempfile::tempdir().unwrap();
        let dir = DataDir::open(&folder.path().join("d"), true).unwrap();
        dir.ensure_vacant().unwrap();
        let why = read_config_from(dir.path()).unwrap_err();
        assert!(why.contains("waits for other members"), "{why}");
        // The member has written nothing yet, so this is not its file.
        fs::create_dir(dir.join("cert")).unwrap();
        dir.ensure_vacant().unwrap_err();
        fs::remove_dir(dir.join("cert")).unwrap();
        dir.ensure_vacant().unwrap();
        dir.begin_data().unwrap();
        fs::create_dir(dir.join("cert")).unwrap();
        dir.ensure_vacant().unwrap();
        assert!(!dir.join("cert").exists());
    }
}
