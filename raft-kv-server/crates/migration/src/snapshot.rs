//! Opens and verifies a snapshot of etcd, or the database in its data directory. The file is never
//! changed.

use std::convert::Infallible;
use std::fs::{self, File, TryLockError};
use std::io::BufReader;
use std::path::{Path, PathBuf};

use raft_kv::Revision;
use raft_kv::backups::{BackupError, BackupKey, Location, RestoreError};
use raft_kv::serving::migration::{RecordSource, StateRecord, backup_error};
use raft_kv_etcd_format::{EtcdReader, WalEnd, has_v2_keys, is_database, read_wal};
use raft_kv_formats::backup::FormatError;
use serde::{Deserialize, Serialize};

use crate::choose_directory::EtcdDirectory;
use crate::errors::{failed, invalid_backup};

/// A summary of the content of a snapshot in etcd's format.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize)]
#[serde(tag = "format", rename = "etcd")]
pub struct EtcdSummary {
    /// Its current revision.
    pub revision: Revision,
    /// The number of versions of keys, including old ones.
    pub versions: u64,
    /// The number of leases.
    pub leases: u64,
    /// The number of users.
    pub users: u64,
    /// The number of roles.
    pub roles: u64,
    /// Whether authentication is enabled.
    pub auth_enabled: bool,
    /// Whether it has a checksum. The database in a data directory has none.
    pub has_checksum: bool,
    /// Whether its data comes from raft-kv. Only then can it contain tasks and state.
    pub from_raft_kv: bool,
}

/// A verified file in etcd's format. etcd can't open it while this value exists.
pub struct EtcdSnapshot {
    location: Location,
    reader: EtcdReader<File>,
    summary: EtcdSummary,
}

/// Whether `path` is a file that begins like a snapshot or a database of etcd.
pub fn is_etcd_snapshot(path: &Path) -> bool {
    // A pipe can be read only once.
    path.is_file() && File::open(path).is_ok_and(is_database)
}

impl EtcdSnapshot {
    /// Reads and checks the whole file, in bounded memory. It blocks, so async code must call it
    /// with `spawn_blocking`. `key` is the one that the caller expects its backups to be made with.
    ///
    /// # Errors
    /// [`BackupError::Rejected`] if there is a key, or if etcd uses the file.
    /// [`BackupError::Damaged`] for damage.
    pub fn open(path: &Path, key: Option<&BackupKey>) -> Result<Self, BackupError> {
        let location = Location::from(path);
        let rejected = |why: &str| invalid_backup(&location, why);

        if key.is_some() {
            return Err(rejected(
                "it is a snapshot of etcd, and was not made with the key; if you trust the file, \
                 use it without a key",
            ));
        }

        let file =
            File::open(path).map_err(|error| rejected(&format!("it can't be opened: {error}")))?;
        // etcd does not run on a file system without locks, so other errors do not matter.
        if let Err(TryLockError::WouldBlock) = file.try_lock_shared() {
            return Err(rejected("etcd is using it; stop etcd first"));
        }

        let mut reader = EtcdReader::open(file).map_err(|error| backup_error(error, &location))?;
        let summary = summarize(&mut reader).map_err(|error| backup_error(error, &location))?;
        Ok(Self { location, reader, summary })
    }

    /// Returns a summary of the content.
    pub fn summary(&self) -> &EtcdSummary {
        &self.summary
    }

    /// Describes this database, whose log ends at `end`. `is_shared` means that other members have
    /// the same log.
    pub(crate) fn describe(
        &mut self,
        end: &WalEnd,
        members: Vec<String>,
        is_shared: bool,
    ) -> Result<EtcdDirectory, BackupError> {
        let failed = |error| backup_error(error, &self.location);
        let cluster = (is_shared && end.has_run).then_some(end.cluster);
        Ok(EtcdDirectory {
            members,
            cluster,
            applied: self.reader.applied_index().map_err(failed)?,
            last_write: end.last_write,
            revision: self.summary.revision,
            digest: self.reader.digest(cluster.is_none()).map_err(failed)?,
            is_restored: is_shared && !end.has_run,
            ..EtcdDirectory::default()
        })
    }

    /// Like [`open`](Self::open) without a key, but on a thread that may block.
    pub(crate) async fn open_in_background(path: &Path) -> Result<Self, BackupError> {
        let path = path.to_owned();
        let opened = tokio::task::spawn_blocking(move || Self::open(&path, None)).await;
        opened.expect("reading a snapshot does not panic")
    }
}

impl RecordSource for EtcdSnapshot {
    const STORE: &str = "etcd";

    fn revision(&self) -> Revision {
        self.summary.revision
    }

    fn is_auth_enabled(&self) -> bool {
        self.summary.auth_enabled
    }

    fn may_have_reserved_keys(&self) -> bool {
        self.summary.from_raft_kv
    }

    fn read_all(
        &mut self,
        take: impl FnMut(StateRecord) -> Result<(), RestoreError>,
    ) -> Result<(), RestoreError> {
        self.reader.read_all(take).map_err(|error| backup_error(error, &self.location))?.map(drop)
    }
}

fn summarize(reader: &mut EtcdReader<File>) -> Result<EtcdSummary, FormatError> {
    let mut counts = EtcdSummary::default();
    let Ok(revision) = reader.read_all(|record| {
        match record {
            StateRecord::Lease { .. } => counts.leases += 1,
            StateRecord::Role { .. } => counts.roles += 1,
            StateRecord::User { .. } => counts.users += 1,
            StateRecord::Put(_) => counts.versions += 1,
            StateRecord::Delete { .. } => {}
        }
        Ok::<_, Infallible>(())
    })?;
    Ok(EtcdSummary {
        revision,
        auth_enabled: reader.is_auth_enabled()?,
        has_checksum: reader.has_checksum(),
        from_raft_kv: reader.is_from_raft_kv()?,
        ..counts
    })
}

/// A member, as etcd stores it.
#[derive(Deserialize)]
pub(crate) struct EtcdMember {
    pub(crate) id: u64,
    #[serde(rename = "peerURLs")]
    urls: Vec<String>,
    /// Empty until it has started.
    #[serde(default)]
    name: String,
    /// etcd 3.5.1 to 3.5.19 leaves it set after a promotion (etcd issue 19557).
    #[serde(rename = "isLearner", default)]
    pub(crate) is_learner: bool,
}

impl EtcdMember {
    /// The `host:port` of its first peer URL.
    pub(crate) fn addr(&self) -> Option<String> {
        Some(self.urls.first()?.split_once("://")?.1.trim_end_matches('/').to_owned())
    }
}

/// Reads the members of a database whose log has this `end`. A learner that has never started has
/// neither data nor a vote, and is left out.
pub(crate) fn members_of(database: &Path, end: &WalEnd) -> Result<Vec<EtcdMember>, BackupError> {
    let location = Location::from(database);
    // The restore of etcd 3.4 writes the members only into the log.
    let records = if end.has_run {
        let file = File::open(database).map_err(failed(database, "opening it"))?;
        let records = EtcdReader::open(file).and_then(|mut reader| reader.members());
        records.map_err(|error| backup_error(error, &location))?
    } else {
        end.first_members.clone()
    };

    let members = records.iter().map(|record| serde_json::from_slice(record));
    let mut members: Vec<EtcdMember> = members.collect::<Result<_, _>>().map_err(|error| {
        invalid_backup(&location, format!("a record of a member is invalid: {error}"))
    })?;
    members.retain(|member| !member.is_learner || !member.name.is_empty());
    Ok(members)
}

/// Lists the files named `NUMBER-INDEX.EXTENSION` in a directory of etcd, oldest first, with their
/// indexes.
fn numbered_files(dir: &Path, extension: &str) -> Result<Vec<(PathBuf, u64)>, String> {
    let index_of = |path: &Path| {
        let stem = path.file_name()?.to_str()?.strip_suffix(extension)?;
        u64::from_str_radix(stem.split_once('-')?.1, 16).ok()
    };
    let unreadable = |error| format!("{} can't be listed: {error}", dir.display());

    let mut files = Vec::new();
    for entry in fs::read_dir(dir).map_err(unreadable)? {
        let path = entry.map_err(unreadable)?.path();
        files.extend(index_of(&path).map(|index| (path, index)));
    }
    files.sort();
    Ok(files)
}

/// Whether etcd may be writing to its directory.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum EtcdProcess {
    Running,
    Stopped,
}

/// Reads the write-ahead log in etcd's directory `member`. While etcd is running, the end is not
/// exact, and an incomplete record is not an error.
pub(crate) fn log_end(member: &Path, etcd: EtcdProcess) -> Result<WalEnd, String> {
    let files = numbered_files(&member.join("wal"), ".wal")?;
    let (newest, _) = files.last().ok_or("it has no files")?;

    let mut end = None;
    for (path, first_index) in &files {
        let file = File::open(path).map_err(|error| format!("{}: {error}", path.display()))?;
        let read = read_wal(BufReader::new(file), end.get_or_insert(WalEnd::before(*first_index)));
        match read {
            Ok(()) => {}
            // etcd may no longer need this file. The next file says where it begins.
            Err(_) if path != newest => end = None,
            Err(FormatError::Io(failure)) if etcd == EtcdProcess::Stopped => {
                return Err(format!("{}: {}", path.display(), failure.why));
            }
            Err(_) if etcd == EtcdProcess::Stopped => {
                return Err(format!("{} has a damaged or incomplete record", path.display()));
            }
            Err(_) => {}
        }
    }
    Ok(end.unwrap_or_default())
}

/// Returns a warning if etcd's directory `member` contains, or may contain, keys of the v2 API.
pub(crate) fn v2_warning(member: &Path, end: &WalEnd) -> Option<String> {
    let stored = numbered_files(&member.join("snap"), ".snap").ok().and_then(|mut files| {
        let Some((path, index)) = files.pop() else { return Some((false, 0)) };
        Some((has_v2_keys(fs::read(path).ok()?.into())?, index))
    });

    let finding = match stored {
        None => "may have keys of the v2 API: its last `.snap` file can't be read",
        Some((true, _)) => "has keys of the v2 API",
        Some((false, index)) if end.last_v2_write > index => "has had keys of the v2 API",
        Some(_) => return None,
    };
    Some(format!(
        "etcd {finding}. raft-kv neither converts nor serves v2 data; move its clients to the v3 \
         API"
    ))
}
