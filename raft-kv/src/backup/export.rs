//! Presents a state as a sequence of records, which the caller encodes in another store's format.
//!
//! The keys are ordered by revision. For this, they are sorted in a second database, without their
//! large values. A backup is first extracted as for a restore, to a directory next to the output.

use std::fs::File;
use std::io;
use std::path::{Path, PathBuf};

use bytes::Bytes;
use parking_lot::Mutex;
use raft_kv_formats::state_record::StateRecord;
use raft_kv_pki::{BackupKey, Keyring};
use raft_kv_rocks::state::{StateDb, StateOptions};
use raft_kv_store::{StateBatch, StateStore, StateView, Table, auth, read};
use raft_kv_types::codec::Wire;
use raft_kv_types::error::{Error, StorageFailure};
use raft_kv_types::ext::StorageFailureExt;
use raft_kv_types::{EventKind, KeyFamily, KeyValue, Revision, is_user_key, wire_struct};
use serde::Serialize;

use super::archive::read::{SelectedFiles, select_files};
use super::location::{Location, blocking};
use super::partial_file::PartialFile;
use super::restore::{Rebuilt, RestorePlan, rebuild};
use crate::ca::data_keys::password_of;
use crate::error::BackupError;
use crate::member::config::Tuning;
use crate::member::disk::files::{make_dir, remove_dir};

/// The size of the keys and values that are sorted at once, in bytes.
const BATCH_BYTES: usize = 256 * 1024;
/// The second database. It is written once and then read in order, so it needs little memory.
const SORTED_OPTIONS: StateOptions = StateOptions {
    block_cache_bytes: 2 << 20,
    value_cache_bytes: 0,
    write_buffer_bytes: 12 << 20,
    background_jobs: 2,
    file_bytes: 4 << 20,
};
/// The size of the events that are read at once, in bytes.
const PAGE_BYTES: usize = 4 * 1024 * 1024;
/// The table that is used in the second database. Any table without blob files will do.
const SORTED: Table = Table::Log;

/// The result of an export.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize)]
pub struct ExportSummary {
    /// The revision of the backup and of the snapshot.
    pub revision: Revision,
    /// The number of keys in the snapshot.
    pub keys: u64,
    /// The number of reserved keys, which were left out.
    pub omitted_keys: u64,
    /// The users that have lost their passwords, because the backup was made without a key.
    pub lost_passwords: Vec<String>,
}

type AddRecord<'a> = &'a mut dyn FnMut(StateRecord) -> Result<(), StorageFailure>;

/// Whether an export reads large values from the disk.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum ExportedValues {
    /// Every record contains its value.
    Real,
    /// Large values are replaced by the same number of zeros. This is much faster, and enough to
    /// compute the size of the output.
    SizesOnly,
}

/// Extracts a backup, or the newest state of an archive, and lets `encode` write it to the file
/// `snapshot`. With `force`, an existing file is replaced. `encode` may block.
///
/// # Errors
/// Fails if the backup is damaged or was made with another key, or if the file exists or cannot be
/// written. No file is left behind.
pub async fn export_backup_with(
    backup: Location,
    snapshot: &Path,
    key: Option<&BackupKey>,
    force: bool,
    encode: impl FnOnce(&Export, &File) -> Result<(), BackupError> + Send + 'static,
) -> Result<ExportSummary, BackupError> {
    // No revision is raised, so the clock need not be right.
    let plan = RestorePlan::default().key(key.cloned()).raise(1);
    let files = select_files(backup, plan.to, key).await?;

    let snapshot = snapshot.to_owned();
    blocking(move || {
        // The lock on the partial file also protects the scratch directory.
        let partial = PartialFile::create((&snapshot).into(), force)?;
        let mut dir = snapshot.into_os_string();
        dir.push(".part.d");
        let dir = PathBuf::from(dir);
        remove_dir(&dir)?;
        make_dir(&dir)?;

        let written = write_snapshot(&files, &plan, &dir, &partial, encode);
        remove_dir(&dir)?;
        let summary = written?;
        partial.finish()?;
        Ok(summary)
    })
    .await
}

fn write_snapshot(
    files: &SelectedFiles,
    plan: &RestorePlan,
    dir: &Path,
    partial: &PartialFile,
    encode: impl FnOnce(&Export, &File) -> Result<(), BackupError>,
) -> Result<ExportSummary, BackupError> {
    let Rebuilt { state, keys, .. } = rebuild(&dir.join("state"), &Tuning::default(), files, plan)?;
    let keyring = keys.map(|keys| Keyring::from_keys(keys.keys, keys.active)).transpose()?;

    let file = partial.file().expect("it was created from a path");
    state.view(|view| {
        let export =
            Export::prepare(view, keyring.as_ref(), &dir.join("sorted"), is_user_key, |_| Ok(()))?;
        encode(&export, file)?;
        file.sync_all().map_err(export_write_failed)?;
        Ok(export.summary)
    })
}

/// Converts an error that occurred while an export was being written.
pub fn export_write_failed(error: io::Error) -> StorageFailure {
    StorageFailure::io("the snapshot", "writing it", &error)
        .with_advice("check the free disk space, then try again")
}

/// Whether a key is meaningful in another raft-kv cluster. That cluster has another root, so no
/// session continues there.
pub(crate) fn outlives_cluster(key: &[u8]) -> bool {
    !matches!(KeyFamily::of(key), Some(KeyFamily::Session | KeyFamily::SessionKey))
}

/// A key in the second database.
struct SortedKey {
    kv: KeyValue,
    /// The size of its value in bytes, if that is left out.
    omitted: Option<u64>,
}
wire_struct!(SortedKey { kv, omitted });

/// A state whose records can be read any number of times, always in the same order.
pub struct Export<'a> {
    view: &'a dyn StateView,
    includes: fn(&[u8]) -> bool,
    sorted: StateDb,
    users_and_roles: Vec<StateRecord>,
    summary: ExportSummary,
}

impl<'a> Export<'a> {
    /// Sorts the keys that it `includes` in the new directory `scratch`. Between two batches,
    /// `may_continue` receives the number of bytes sorted so far, and can cancel the export.
    pub(crate) fn prepare(
        view: &'a dyn StateView,
        keyring: Option<&Keyring>,
        scratch: &Path,
        includes: fn(&[u8]) -> bool,
        may_continue: impl Fn(u64) -> Result<(), Error>,
    ) -> Result<Self, BackupError> {
        let mut summary =
            ExportSummary { revision: read::current_revision(view)?, ..ExportSummary::default() };
        let users_and_roles = users_and_roles(view, keyring, &mut summary.lost_passwords)?;

        // Sorting takes most of the memory of an export. It never waits for a client.
        static SORTING: Mutex<()> = Mutex::new(());
        let _turn = SORTING.lock();
        let sorted = StateDb::open(scratch, SORTED_OPTIONS)?;

        let mut keys = read::keys_with_small_values(view)?.peekable();
        let mut sorted_bytes = 0;
        loop {
            let (mut batch, mut bytes) = (StateBatch::default(), 0);
            while bytes < BATCH_BYTES
                && let Some(found) = keys.next()
            {
                let (kv, omitted) = found?;
                bytes += size_of::<SortedKey>() + kv.key.len() + kv.value.len();
                if !includes(&kv.key) {
                    summary.omitted_keys += 1;
                    continue;
                }
                summary.keys += 1;
                // The keys are read in order, so their sequence number can stand in for them. Long
                // keys would fill the memory with this database's indexes.
                let position = [kv.mod_revision.to_be_bytes(), summary.keys.to_be_bytes()].concat();
                let record = SortedKey { kv, omitted }.to_bytes();
                batch.writes.push((SORTED, position.into(), Some(record)));
            }

            sorted.write(batch)?;
            if keys.peek().is_none() {
                sorted.flush()?;
                return Ok(Self { view, includes, sorted, users_and_roles, summary });
            }

            sorted_bytes += bytes as u64;
            may_continue(sorted_bytes)?;
        }
    }

    /// The revision of the state.
    pub fn revision(&self) -> Revision {
        self.summary.revision
    }

    /// Returns whether authentication is enabled.
    ///
    /// # Errors
    /// Fails if the state cannot be read.
    pub fn is_auth_enabled(&self) -> Result<bool, StorageFailure> {
        Ok(auth::status(self.view)?.enabled)
    }

    /// Passes all records to `write`: first the keys in the order of their revisions, and then the
    /// deletes of the current revision, the leases, the roles and the users.
    ///
    /// # Errors
    /// Fails if the state cannot be read, or if `write` fails.
    pub fn for_each_record(
        &self,
        values: ExportedValues,
        mut write: impl FnMut(StateRecord) -> io::Result<()>,
    ) -> Result<(), BackupError> {
        let add = &mut |record| write(record).map_err(export_write_failed);

        self.sorted.view(|sorted| {
            for pair in sorted.scan(SORTED, b"", None) {
                add(StateRecord::Put(self.complete(pair?.1, values)?))?;
            }
            Ok::<_, BackupError>(())
        })?;

        add_deletes(self.view, self.summary.revision, self.includes, add)?;
        add_leases(self.view, add)?;
        Ok(self.users_and_roles.iter().cloned().try_for_each(add)?)
    }

    /// Fills in the value of a sorted key or, if only its size is needed, the same number of zeros.
    fn complete(&self, sorted: Bytes, values: ExportedValues) -> Result<KeyValue, BackupError> {
        let damaged = |_| StorageFailure::damaged("sorted keys", "one can't be decoded");
        let SortedKey { kv, omitted } = SortedKey::from_bytes(sorted).map_err(damaged)?;
        let value = match omitted {
            None => return Ok(kv),
            Some(bytes) if values == ExportedValues::Real => {
                read::separate_value(self.view, &kv.key, kv.mod_revision, bytes)?
            }
            Some(bytes) => vec![0; bytes as usize].into(),
        };
        Ok(KeyValue { value, ..kv })
    }
}

/// Adds the deletes of the current revision. A watch can begin there, and must not miss them.
fn add_deletes(
    view: &dyn StateView,
    revision: Revision,
    includes: fn(&[u8]) -> bool,
    add: AddRecord,
) -> Result<(), BackupError> {
    let mut next = Some(0);
    while let Some(part) = next {
        let page =
            read::history(view, read::HistoryPosition { revision, part }, revision, PAGE_BYTES)??;
        for event in page.changes.into_iter().flat_map(|change| change.events) {
            if event.kind == EventKind::Delete && includes(&event.kv.key) {
                add(StateRecord::Delete { key: event.kv.key, revision })?;
            }
        }
        next = page.next_part;
    }
    Ok(())
}

fn add_leases(view: &dyn StateView, add: AddRecord) -> Result<(), StorageFailure> {
    let mut leases = read::leases(view)?;
    leases.sort_by_key(|(id, _)| id.to_be_bytes());
    leases.into_iter().try_for_each(|(id, ttl)| add(StateRecord::Lease { id, ttl }))
}

/// Returns the records of all roles and users. Users whose passwords cannot be decrypted are added
/// to `lost`.
fn users_and_roles(
    view: &dyn StateView,
    keyring: Option<&Keyring>,
    lost: &mut Vec<String>,
) -> Result<Vec<StateRecord>, BackupError> {
    let mut records = Vec::new();
    for name in auth::role_names(view)? {
        let permissions = auth::role(view, &name)?.unwrap_or_default().permissions;
        records.push(StateRecord::Role { name, permissions });
    }

    for (name, user) in auth::users(view)? {
        let mut password_hash = user.password.as_ref().map(|_| Vec::new());
        if let Some(sealed) = user.usable_password() {
            match keyring {
                Some(keyring) => password_hash = Some(keyring.open(&password_of(&name), &sealed)?),
                None => lost.push(name.clone()),
            }
        }
        records.push(StateRecord::User { name, password_hash, roles: user.roles });
    }
    Ok(records)
}
