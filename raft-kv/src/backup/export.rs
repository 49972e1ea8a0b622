//! Converts a backup to a snapshot of etcd, with the current keys, leases, users and roles.
//!
//! The backup is extracted as for a restore. etcd orders keys by revision, so they are sorted in a second
//! database. Both are in a folder next to the snapshot, which is removed at the end.

use std::io;
use std::path::{Path, PathBuf};

use bytes::Bytes;
use raft_kv_formats::etcd::{EtcdRecord, EtcdWriter};
use raft_kv_net::pki::{BackupKey, Keyring};
use raft_kv_rocks::state::StateDb;
use raft_kv_store::{StateBatch, StateStore, StateView, Table, auth, read};
use raft_kv_types::codec::Wire;
use raft_kv_types::error::StorageFailure;
use raft_kv_types::{EventKind, KeyRange, KeyValue, RangeRequest, Revision, is_imported};
use serde::Serialize;

use super::archive::read::{SelectedFiles, select_files};
use super::etcd_snapshot::is_etcd_snapshot;
use super::location::{Location, blocking, invalid_backup};
use super::partial_file::PartialFile;
use super::restore::{Rebuilt, RestorePlan, rebuild};
use crate::ca::data_keys::password_of;
use crate::member::config::{Tuning, state_options};
use crate::member::files::{make_folder, remove_folder};
use crate::member::start_error::StartError;

/// The number of keys that are read at once, and their size in bytes.
const PAGE_KEYS: usize = 1000;
const PAGE_BYTES: usize = 4 * 1024 * 1024;

/// The result of an export.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize)]
#[non_exhaustive]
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

type AddRecord<'a> = &'a mut dyn FnMut(EtcdRecord) -> Result<(), StorageFailure>;

/// Writes the state of a backup, or the newest one of an archive, to the file `snapshot`, for `etcdutl snapshot
/// restore`. The file is not encrypted. With `force`, an existing one is replaced.
///
/// # Errors
/// [`StartError`]: the backup is damaged, not a backup, or made with another key; or the file exists or can't be
/// written. No file is left behind.
pub async fn export_backup(
    backup: impl Into<Location>,
    snapshot: &Path,
    key: Option<&BackupKey>,
    force: bool,
) -> Result<ExportSummary, StartError> {
    let backup = backup.into();
    if matches!(&backup, Location::Path(path) if is_etcd_snapshot(path)) {
        return Err(invalid_backup(&backup, "it is already a snapshot of etcd; use it as it is"));
    }
    // No revision is raised, so the clock need not be right.
    let plan = RestorePlan::default().key(key.cloned()).raise(1);
    let files = select_files(backup, &[], plan.to, key).await?;
    let snapshot = snapshot.to_owned();
    blocking(move || {
        // Its lock also protects the folder.
        let partial = PartialFile::create((&snapshot).into(), force)?;
        let mut folder = snapshot.into_os_string();
        folder.push(".part.d");
        let folder = PathBuf::from(folder);
        remove_folder(&folder)?;
        make_folder(&folder)?;
        let written = write_snapshot(&files, &plan, &folder, &partial);
        remove_folder(&folder)?;
        let summary = written?;
        partial.finish()?;
        Ok(summary)
    })
    .await
}

fn write_snapshot(
    files: &SelectedFiles,
    plan: &RestorePlan,
    folder: &Path,
    partial: &PartialFile,
) -> Result<ExportSummary, StartError> {
    let failed = |error: io::Error| StorageFailure {
        file: partial.location().to_string(),
        why: format!("writing it failed: {error}"),
        next: "check the free disk space, then export again".into(),
    };
    let tuning = Tuning::default();
    let Rebuilt { state, keys, .. } = rebuild(&folder.join("state"), &tuning, files, plan)?;
    let keyring = keys.map(|keys| Keyring::from_keys(keys.keys, keys.active)).transpose()?;
    let sorted = StateDb::open(&folder.join("sorted"), state_options(&tuning))?;
    let mut writer = EtcdWriter::new(partial.file().expect("it was created from a path"));
    state.view(|view| {
        let add = &mut |record| writer.add(record).map_err(failed);
        let revision = read::current_revision(view)?;
        let omitted_keys = sort_keys(view, &sorted)?;
        let keys = sorted.view(|sorted| add_keys(sorted, add))?;
        add_deletes(view, revision, add)?;
        add_leases(view, add)?;
        let lost_passwords = add_users_and_roles(view, keyring.as_ref(), add)?;
        let file = writer.finish(revision, auth::status(view)?.enabled).map_err(failed)?;
        file.sync_all().map_err(failed)?;
        Ok(ExportSummary { revision, keys, omitted_keys, lost_passwords })
    })
}

/// Copies the keys to `sorted` in the order of their revisions. Returns the number of those that it left out.
fn sort_keys(view: &dyn StateView, sorted: &StateDb) -> Result<u64, StartError> {
    let mut omitted = 0;
    let mut request = RangeRequest::new(KeyRange::all());
    let mut last = Bytes::new();
    loop {
        let (_, mut page, more) = read::page(view, &request, PAGE_KEYS, PAGE_BYTES)??;
        // A page begins with the last key of the previous one, because the key after it may be too long.
        page.retain(|kv| kv.key != last);
        let mut batch = StateBatch::default();
        for kv in page {
            if is_imported(&kv.key) {
                let position = [&kv.mod_revision.to_be_bytes(), &kv.key[..]].concat();
                batch.writes.push((Table::Values, position.into(), Some(kv.to_bytes())));
            } else {
                omitted += 1;
            }
            last = kv.key;
        }
        sorted.write(batch)?;
        if !more {
            return Ok(omitted);
        }
        request.range.key = last.clone();
    }
}

fn add_keys(sorted: &dyn StateView, add: AddRecord) -> Result<u64, StorageFailure> {
    let mut count = 0;
    for pair in sorted.scan(Table::Values, b"", None) {
        let (_, value) = pair?;
        let kv = KeyValue::from_bytes(value)
            .map_err(|error| StorageFailure::damaged("sorted keys", error.what))?;
        add(EtcdRecord::Put(kv))?;
        count += 1;
    }
    Ok(count)
}

/// Adds the deletes of the current revision. A watch can begin there, and must not miss them.
fn add_deletes(view: &dyn StateView, revision: Revision, add: AddRecord) -> Result<(), StartError> {
    let mut next = Some(0);
    while let Some(part) = next {
        let (changes, rest) = read::history(view, (revision, part), revision, PAGE_BYTES)??;
        for event in changes.into_iter().flat_map(|change| change.events) {
            if event.kind == EventKind::Delete && is_imported(&event.kv.key) {
                add(EtcdRecord::Delete { key: event.kv.key, revision })?;
            }
        }
        next = rest;
    }
    Ok(())
}

fn add_leases(view: &dyn StateView, add: AddRecord) -> Result<(), StorageFailure> {
    let mut leases = read::leases(view)?;
    leases.sort_by_key(|(id, _)| id.to_be_bytes());
    leases.into_iter().try_for_each(|(id, ttl)| add(EtcdRecord::Lease { id, ttl }))
}

/// Returns the users whose passwords can't be decrypted.
fn add_users_and_roles(
    view: &dyn StateView,
    keyring: Option<&Keyring>,
    add: AddRecord,
) -> Result<Vec<String>, StartError> {
    for name in auth::names(view, false)? {
        let permissions = auth::role(view, &name)?.unwrap_or_default().permissions;
        add(EtcdRecord::Role { name, permissions })?;
    }
    let mut lost = Vec::new();
    for (name, user) in auth::users(view)? {
        let mut password_hash = user.password.as_ref().map(|_| Vec::new());
        if let Some(sealed) = user.usable_password() {
            match keyring {
                Some(keyring) => password_hash = Some(keyring.open(&password_of(&name), &sealed)?),
                None => lost.push(name.clone()),
            }
        }
        add(EtcdRecord::User { name, password_hash, roles: user.roles })?;
    }
    Ok(lost)
}
