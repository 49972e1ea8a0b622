//! Opens and verifies a snapshot of etcd, or the database in its data directory. The file is never
//! changed.

use std::convert::Infallible;
use std::fs::{self, File, TryLockError};
use std::io::BufReader;
use std::path::Path;

use raft_kv_formats::backup::BackupError;
use raft_kv_formats::etcd::{EtcdReader, EtcdRecord, WalEnd, is_database, read_wal};
use raft_kv_formats::etcd_directory::EtcdDirectory;
use raft_kv_net::pki::BackupKey;
use raft_kv_types::Revision;
use serde::{Deserialize, Serialize};

use super::location::{Location, invalid_backup};
use super::summary::backup_error;
use crate::member::disk::files::failed;
use crate::member::start_error::StartError;

/// What a snapshot in etcd's format contains.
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
    /// Reads and checks the whole file, in bounded memory. It blocks, so async code must call it
    /// with `spawn_blocking`. `key` is the one that the caller expects its backups to be made with.
    ///
    /// # Errors
    /// [`StartError::Rejected`] if there is a key, or if etcd uses the file.
    /// [`StartError::Storage`] for damage.
    pub fn open(path: &Path, key: Option<&BackupKey>) -> Result<Self, StartError> {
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

    /// What it contains.
    pub fn summary(&self) -> &EtcdSummary {
        &self.summary
    }

    /// Describes this database, whose log has this `end`. With `is_shared`, other members have the
    /// same log.
    pub(crate) fn describe(
        &mut self,
        end: WalEnd,
        members: Vec<String>,
        is_shared: bool,
    ) -> Result<EtcdDirectory, StartError> {
        let failed = |error| backup_error(error, &self.location);
        let cluster = (is_shared && end.has_run).then_some(end.cluster);
        Ok(EtcdDirectory {
            members,
            cluster,
            applied: self.reader.applied_index().map_err(failed)?,
            last_write: end.last_write,
            revision: self.summary.revision,
            digest: self.reader.digest(cluster.is_none()).map_err(failed)?,
            is_ready: false,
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

/// A member, as etcd stores it.
#[derive(Deserialize)]
pub(crate) struct EtcdMember {
    pub(crate) id: u64,
    #[serde(rename = "peerURLs")]
    urls: Vec<String>,
    #[serde(rename = "isLearner", default)]
    pub(crate) is_learner: bool,
}

impl EtcdMember {
    /// The `host:port` of its first peer URL.
    pub(crate) fn addr(&self) -> Option<String> {
        Some(self.urls.first()?.split_once("://")?.1.trim_end_matches('/').to_owned())
    }
}

/// Reads the members of a database, and nothing else.
pub(crate) fn members_of(database: &Path) -> Result<Vec<EtcdMember>, StartError> {
    let location = Location::from(database);
    let file = File::open(database).map_err(failed(database, "opening it"))?;
    let records = EtcdReader::open(file).and_then(|mut reader| reader.members());
    let records = records.map_err(|error| backup_error(error, &location))?;
    let members =
        records.iter().map(|record| serde_json::from_slice(record)).collect::<Result<_, _>>();
    members.map_err(|error| {
        invalid_backup(&location, format!("a record of a member is invalid: {error}"))
    })
}

/// Reads the newest file of a write-ahead log. Its name is `SEQUENCE-FIRST_INDEX.wal`.
pub(crate) fn log_end(wal: &Path) -> Result<WalEnd, String> {
    let first_index =
        |name: &str| u64::from_str_radix(name.strip_suffix(".wal")?.split_once('-')?.1, 16).ok();
    let mut newest = None;
    for entry in fs::read_dir(wal).map_err(|error| error.to_string())? {
        let name =
            entry.map_err(|error| error.to_string())?.file_name().to_string_lossy().into_owned();
        newest = newest.max(first_index(&name).map(|first| (name, first)));
    }
    let (name, first) = newest.ok_or("it has no files")?;
    let file = File::open(wal.join(&name)).map_err(|error| format!("{name}: {error}"))?;
    read_wal(BufReader::new(file), first).map_err(|error| match error {
        BackupError::Io(why) => format!("{name}: {why}"),
        _ => format!("{name} has a damaged or incomplete record"),
    })
}
