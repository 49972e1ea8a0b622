//! Replaces the old content of a data directory with that of a new epoch, so that it can be
//! interrupted at any point.
//!
//! The new content is built in `recovering/`, which is ignored by everything else. Renaming it to
//! `recovered/` makes the decision. After that, each part is moved: the old one to a separate
//! folder, the new one to its place. Parts that are still in `recovered/` have not been moved, so
//! an interrupted recovery can be continued. No member can start in the meantime, and old content
//! is never deleted.

use std::fs;
use std::path::{Path, PathBuf};

use raft_kv_pki::write_private;
use raft_kv_types::codec::Wire;
use raft_kv_types::error::StorageFailure;

use super::report::Recovery;
use crate::member::disk::data_dir::{DataDir, RECOVERED_FOLDER, RECOVERY_REPORT, is_unfinished};
use crate::member::disk::files::{failed, make_folder, remove_folder};
use crate::member::disk::keyring_file::KEYRING_FILE;
use crate::member::disk::metadata_copies::COPIES_FILE;
use crate::member::start_error::StartError;

/// Called after each step, so that tests can stop there.
pub(crate) type StepHook<'a> = dyn FnMut(&str) -> Result<(), StartError> + Send + 'a;

/// The folder in which the new epoch is built.
pub(crate) const BUILDING: &str = "recovering";
/// The parts of a member's directory in the order of the moves. The copies come first, because they
/// would restore the other files. The file `node` comes last.
const PARTS: [&str; 6] = [COPIES_FILE, "log", "state", "cert", KEYRING_FILE, "node"];

/// The epoch whose content a folder with this name contains.
pub(crate) fn epoch_of(name: &str) -> Option<u64> {
    let mut numbers = name.strip_prefix("epoch-")?.split('-').map(str::parse);
    match (numbers.next(), numbers.next(), numbers.next()) {
        (Some(Ok(epoch)), None | Some(Ok(2u64..)), None) => Some(epoch),
        _ => None,
    }
}

/// The recovery that was decided but not completed.
pub(crate) fn unfinished(dir: &DataDir) -> Result<Option<Recovery>, StartError> {
    if !is_unfinished(dir.path()) {
        return Ok(None);
    }
    let path = dir.join(RECOVERED_FOLDER).join(RECOVERY_REPORT);
    let report = fs::read(&path).map_err(failed(&path, "reading it"))?;
    let recovery = Recovery::from_bytes(report.into())
        .map_err(|error| StorageFailure::damaged(path.display().to_string(), error.to_string()))?;
    Ok(Some(recovery))
}

/// Creates an empty folder for the new epoch. Removes what an earlier attempt left.
pub(crate) fn begin(dir: &DataDir) -> Result<PathBuf, StorageFailure> {
    for left in [BUILDING, RECOVERED_FOLDER] {
        remove_folder(&dir.join(left))?;
    }
    let fresh = dir.join(BUILDING);
    make_folder(&fresh)?;
    Ok(fresh)
}

/// An unused name for the folder with the old epoch's content.
pub(crate) fn free_name(dir: &DataDir, epoch: u64) -> String {
    let first = format!("epoch-{epoch}");
    let others = (2u64..).map(|number| format!("epoch-{epoch}-{number}"));
    std::iter::once(first)
        .chain(others)
        .find(|name| !dir.join(name).exists())
        .expect("there is always another number")
}

/// Decides for the new content. This step is atomic and can't be undone.
pub(crate) fn decide(dir: &DataDir, recovery: &Recovery) -> Result<(), StorageFailure> {
    let fresh = dir.join(BUILDING);
    write_private(&fresh.join(RECOVERY_REPORT), &recovery.to_bytes())?;
    sync(&fresh)?;
    rename(&fresh, &dir.join(RECOVERED_FOLDER))?;
    sync(dir.path())
}

/// Moves every part to its place.
pub(crate) fn finish(
    dir: &DataDir,
    recovery: &Recovery,
    step: &mut StepHook<'_>,
) -> Result<(), StartError> {
    let decided = dir.join(RECOVERED_FOLDER);
    let aside = dir.join(&recovery.set_aside);
    make_folder(&aside)?;
    for part in PARTS {
        let new = decided.join(part);
        let place = dir.join(part);
        if !new.exists() {
            continue;
        }
        if place.exists() {
            rename(&place, &aside.join(part))?;
            sync(&aside)?;
            sync(dir.path())?;
            step(&format!("{part} aside"))?;
        }
        rename(&new, &place)?;
        sync(dir.path())?;
        sync(&decided)?;
        step(&format!("{part} in place"))?;
    }
    let report = decided.join(RECOVERY_REPORT);
    fs::remove_file(&report).map_err(failed(&report, "removing it"))?;
    sync(&decided)?;
    step("finished")?;
    remove_folder(&decided)?;
    Ok(sync(dir.path())?)
}

fn rename(from: &Path, to: &Path) -> Result<(), StorageFailure> {
    fs::rename(from, to).map_err(failed(from, "moving it"))
}

fn sync(folder: &Path) -> Result<(), StorageFailure> {
    fs::File::open(folder)
        .and_then(|folder| folder.sync_all())
        .map_err(failed(folder, "syncing it"))
}
