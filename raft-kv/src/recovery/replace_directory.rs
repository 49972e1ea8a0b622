//! Replaces the content of a data directory with the content of a new epoch, in a way that can be
//! interrupted at any point.
//!
//! The new content is built in `recovering/`, which everything else ignores. Renaming that
//! directory to `recovered/` is the commit point. After that, the parts are swapped one at a time:
//! the old part moves to a separate directory, and the new part takes its place. A part that is
//! still in `recovered/` has not been moved yet, so an interrupted recovery can be resumed. No
//! member can start in the meantime, and old content is never deleted.

use std::fs;
use std::path::{Path, PathBuf};

use raft_kv_pki::write_private;
use raft_kv_types::codec::Wire;
use raft_kv_types::error::StorageFailure;

use super::report::Recovery;
use crate::error::StartError;
use crate::member::disk::data_dir::{DataDir, RECOVERED_FOLDER, RECOVERY_REPORT, is_unfinished};
use crate::member::disk::files::{failed, make_folder, remove_folder};
use crate::member::disk::keyring_file::KEYRING_FILE;
use crate::member::disk::metadata_copies::COPIES_FILE;

/// Called after each step, so that tests can stop there.
pub(crate) type StepHook<'a> = dyn FnMut(&str) -> Result<(), StartError> + Send + 'a;

/// The directory in which the new epoch is built.
pub(crate) const BUILDING: &str = "recovering";
/// The parts of a member's directory, in the order in which they are moved. The redundant copies
/// come first, because otherwise they would restore the old versions of the other files. The `node`
/// file comes last.
const PARTS: [&str; 6] = [COPIES_FILE, "log", "state", "cert", KEYRING_FILE, "node"];

/// Returns the epoch whose content is kept in a directory with this name, such as `epoch-3` or
/// `epoch-3-2`.
pub(crate) fn epoch_of(name: &str) -> Option<u64> {
    let mut numbers = name.strip_prefix("epoch-")?.split('-').map(str::parse);
    match (numbers.next(), numbers.next(), numbers.next()) {
        (Some(Ok(epoch)), None | Some(Ok(2u64..)), None) => Some(epoch),
        _ => None,
    }
}

/// Returns the recovery that was committed but not completed, if there is one.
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

/// Creates an empty directory for the new epoch, and removes the leftovers of an earlier attempt.
pub(crate) fn begin(dir: &DataDir) -> Result<PathBuf, StorageFailure> {
    for leftover in [BUILDING, RECOVERED_FOLDER] {
        remove_folder(&dir.join(leftover))?;
    }

    let fresh = dir.join(BUILDING);
    make_folder(&fresh)?;
    Ok(fresh)
}

/// Returns an unused name for the directory that will hold the old epoch's content.
pub(crate) fn free_name(dir: &DataDir, epoch: u64) -> String {
    let first = format!("epoch-{epoch}");
    let others = (2u64..).map(|number| format!("epoch-{epoch}-{number}"));
    std::iter::once(first)
        .chain(others)
        .find(|name| !dir.join(name).exists())
        .expect("there is always another number")
}

/// Commits to the new content. This step is atomic and cannot be undone.
pub(crate) fn decide(dir: &DataDir, recovery: &Recovery) -> Result<(), StorageFailure> {
    let fresh = dir.join(BUILDING);
    write_private(&fresh.join(RECOVERY_REPORT), &recovery.to_bytes())?;

    sync(&fresh)?;
    rename(&fresh, &dir.join(RECOVERED_FOLDER))?;
    sync(dir.path())
}

/// Swaps every part that has not been moved yet.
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
        let target = dir.join(part);
        if !new.exists() {
            continue;
        }

        if target.exists() {
            rename(&target, &aside.join(part))?;
            sync(&aside)?;
            sync(dir.path())?;
            step(&format!("{part} aside"))?;
        }

        rename(&new, &target)?;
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

fn sync(dir: &Path) -> Result<(), StorageFailure> {
    fs::File::open(dir).and_then(|dir| dir.sync_all()).map_err(failed(dir, "syncing it"))
}
