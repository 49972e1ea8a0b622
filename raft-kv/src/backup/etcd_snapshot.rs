//! Opens and verifies a snapshot of etcd, or the database in its data directory. The file is never changed.

use std::convert::Infallible;
use std::fs::{self, File, TryLockError};
use std::io::BufReader;
use std::path::Path;

use raft_kv_formats::backup::BackupError;
use raft_kv_formats::etcd::{EtcdReader, EtcdRecord, is_database, read_wal};
use raft_kv_net::pki::BackupKey;
use raft_kv_types::Revision;
use serde::Serialize;

use super::location::{Location, invalid_backup};
use super::summary::backup_error;
use crate::member::start_error::StartError;

/// What a snapshot in etcd's format contains.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize)]
#[serde(tag = "format", rename = "etcd")]
#[non_exhaustive]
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
    /// Whether its data comes from raft-kv. Only then it can have tasks and state.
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
    /// Reads and checks the whole file, in bounded memory. It blocks, so async code must call it with
    /// `spawn_blocking`. `key` is the one that the caller expects its backups to be made with.
    ///
    /// # Errors
    /// [`StartError::Rejected`] if there is a key, or if etcd uses the file. [`StartError::Storage`] for damage.
    pub fn open(path: &Path, key: Option<&BackupKey>) -> Result<Self, StartError> {
        let location = Location::from(path);
        let rejected = |why: &str| invalid_backup(&location, why);
        if key.is_some() {
            return Err(rejected(
                "it is a snapshot of etcd, and was not made with the key; if you trust the file, use it without a key",
            ));
        }
        let file = File::open(path).map_err(|error| rejected(&format!("it can't be opened: {error}")))?;
        // etcd does not run on a file system without locks, so other errors do not matter.
        if let Err(TryLockError::WouldBlock) = file.try_lock_shared() {
            return Err(rejected("etcd is using it; stop etcd first"));
        }
        let mut reader = EtcdReader::open(file).map_err(|error| backup_error(error, &location))?;
        let summary = summarize(&mut reader).map_err(|error| backup_error(error, &location))?;
        Ok(Self { location, reader, summary })
    }

    /// What it contains.
    pub fn summary(&self) -> &EtcdSummary {
        &self.summary
    }

    /// Says why this database may lack writes of its cluster, now or later. Returns `None` if it belongs to the
    /// only member, and contains all of that member's write-ahead log in the folder `wal`. It blocks.
    ///
    /// # Errors
    /// [`StartError::Storage`] if the database is damaged.
    pub fn why_incomplete(&mut self, wal: &Path) -> Result<Option<String>, StartError> {
        const RESTART: &str = "start etcd once, and stop it with SIGTERM while no client writes";
        let members = self.reader.members().map_err(|error| backup_error(error, &self.location))?;
        let applied = self.reader.applied_index().map_err(|error| backup_error(error, &self.location))?;
        if members.len() > 1 {
            return Ok(Some(format!("its cluster has {} members", members.len())));
        }
        Ok(match log_end(wal) {
            Err(why) => {
                Some(format!("its log {} can't be read: {why}; after a crash, {RESTART}", wal.display()))
            }
            Ok(end) if end.index > applied => Some(format!(
                "etcd was not stopped cleanly, so its database has only {applied} of the {} entries of its log; \
                 {RESTART}. With etcd 3.4, put any key just before you stop it",
                end.index
            )),
            Ok(end) if members != [end.member] => Some("its member is not part of the cluster".into()),
            Ok(_) => None,
        })
    }

    /// See [`EtcdReader::read_all`].
    pub(crate) fn read_all(
        &mut self,
        take: impl FnMut(EtcdRecord) -> Result<(), StartError>,
    ) -> Result<(), StartError> {
        self.reader.read_all(take).map_err(|error| backup_error(error, &self.location))?.map(drop)
    }
}

fn summarize(reader: &mut EtcdReader<File>) -> Result<EtcdSummary, BackupError> {
    let mut counts = EtcdSummary::default();
    let Ok(revision) = reader.read_all(|record| {
        match record {
            EtcdRecord::Lease { .. } => counts.leases += 1,
            EtcdRecord::Role { .. } => counts.roles += 1,
            EtcdRecord::User { .. } => counts.users += 1,
            EtcdRecord::Put(_) => counts.versions += 1,
            EtcdRecord::Delete { .. } => {}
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

struct LogEnd {
    member: u64,
    index: u64,
}

/// Reads the newest file of a write-ahead log. Its name is `SEQUENCE-FIRST_INDEX.wal`.
fn log_end(wal: &Path) -> Result<LogEnd, String> {
    let first_index =
        |name: &str| u64::from_str_radix(name.strip_suffix(".wal")?.split_once('-')?.1, 16).ok();
    let mut newest = None;
    for entry in fs::read_dir(wal).map_err(|error| error.to_string())? {
        let name = entry.map_err(|error| error.to_string())?.file_name().to_string_lossy().into_owned();
        newest = newest.max(first_index(&name).map(|first| (name, first)));
    }
    let (name, first) = newest.ok_or("it has no files")?;
    let file = File::open(wal.join(&name)).map_err(|error| format!("{name}: {error}"))?;
    let end = read_wal(BufReader::new(file)).map_err(|error| match error {
        BackupError::Io(why) => format!("{name}: {why}"),
        _ => format!("{name} has a damaged or incomplete record"),
    })?;
    Ok(LogEnd { member: end.member, index: end.last_index.unwrap_or(first.saturating_sub(1)) })
}
