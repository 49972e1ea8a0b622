//! Checks the state's directory: whether all required data files are present and intact.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};

use raft_kv_consensus::check::{CheckAborted, Problem, ReadThrottle, Severity};
use raft_kv_consensus::ext::ProblemExt;
use raft_kv_store::StateView;
use raft_kv_types::error::StorageFailure;
use raft_kv_types::{ClusterId, Member, Revision, SnapshotMeta};

use super::{check_ends, check_files, is_data_file, manifest, missing, verify_files};
use crate::checkpoint::inspect_checkpoint;
use crate::data_files::live_data_files;
use crate::database;

/// A summary of an undamaged state.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct StateSummary {
    /// The cluster that it belongs to.
    pub cluster: ClusterId,
    /// The last applied entry.
    pub applied: SnapshotMeta,
    /// Its revision.
    pub revision: Revision,
    /// A checksum of the whole state. Members that have applied the same entries have the same
    /// checksum.
    pub hash: u64,
    /// The members.
    pub members: Vec<Member>,
}

/// Reads and checks the whole state in `dir`, which no process may have open. Returns a summary
/// only if there is a state and it is undamaged.
pub fn check_state(
    dir: &Path,
    mut pace: ReadThrottle<'_>,
) -> Result<(Vec<Problem>, Option<StateSummary>), CheckAborted> {
    let mut problems = Vec::new();
    let Some(db_dir) = newest(dir, &mut problems)? else {
        problems.push(Problem::damage(dir, None, "it holds no state"));
        return Ok((problems, None));
    };

    let manifest = check_manifest(&db_dir, &mut pace)?;
    let is_manifest_intact = manifest.is_none();
    problems.extend(manifest);

    // The file list that RocksDB reads from a damaged manifest cannot be trusted.
    let live = if is_manifest_intact { Some(live_data_files(&db_dir)) } else { None };
    let (live, failed) = match live {
        Some(Ok(live)) => (Some(live), None),
        Some(Err(failed)) => (None, Some(failed)),
        None => (None, None),
    };

    let files = match live {
        Some(live) => check_presence(&db_dir, live, &mut problems)?,
        None => data_files_in(&db_dir)?,
    };
    problems.extend(check_files(&files, &mut pace)?);

    let damaged =
        |problems: &[Problem]| problems.iter().any(|problem| problem.severity == Severity::Damage);
    if let Some(failed) = failed
        && !damaged(&problems)
    {
        problems.push(problem_from(&failed));
    }
    if damaged(&problems) {
        return Ok((problems, None));
    }

    let result = inspect_checkpoint(&db_dir, read).and_then(|found| found);
    match result {
        Ok(result) => Ok((problems, result)),
        Err(failed) => {
            problems.push(problem_from(&failed));
            Ok((problems, None))
        }
    }
}

/// Reads the data files of the state in `dir`, if there is one. No process may have it open.
///
/// # Errors
/// The first file that is missing, damaged or unreadable.
pub fn verify_state(dir: &Path) -> Result<(), StorageFailure> {
    // A directory that can't be listed can't be opened either.
    let Ok(Some(db_dir)) = newest(dir, &mut Vec::new()) else { return Ok(()) };
    let names = live_data_files(&db_dir)?.into_keys();
    let files = Vec::from_iter(names.map(|name| db_dir.join(name)));

    match files.iter().find(|file| !file.exists()) {
        Some(file) => Err(missing(file).into()),
        None => verify_files(&files),
    }
}

/// Locates damage in a state that can't be opened, as far as possible without reading all of it.
pub fn locate(dir: &Path) -> Vec<Problem> {
    let mut problems = Vec::new();
    let Ok(Some(db_dir)) = newest(dir, &mut Vec::new()) else { return problems };
    if let Ok(problem) = check_manifest(&db_dir, &mut |_| true) {
        problems.extend(problem);
    }
    problems.extend(check_ends(&data_files_in(&db_dir).unwrap_or_default()));
    problems
}

/// Returns the first problem in the files that list the data files in `db_dir`.
pub(crate) fn check_manifest(
    dir: &Path,
    mut pace: ReadThrottle<'_>,
) -> Result<Option<Problem>, CheckAborted> {
    let path = match manifest::current(dir) {
        Ok(path) => path,
        Err(problem) => return Ok(Some(problem)),
    };
    match manifest::check(&path, &mut pace) {
        Err(CheckAborted::Failed(error)) => Ok(Some(Problem::unreadable(&path, &error))),
        checked => checked,
    }
}

/// Converts an error from RocksDB to a problem.
fn problem_from(failed: &StorageFailure) -> Problem {
    let (file, offset) = database::location_in(&failed.why).unwrap_or((failed.file.clone(), None));
    Problem::damage(file.as_ref(), offset, &failed.why)
}

fn read(view: &dyn StateView) -> Result<Option<StateSummary>, StorageFailure> {
    if !raft_kv_store::read::holds_state(view)? {
        return Ok(None);
    }
    Ok(Some(StateSummary {
        cluster: raft_kv_store::read::cluster(view)?,
        applied: raft_kv_store::read::applied(view)?,
        revision: raft_kv_store::read::current_revision(view)?,
        hash: raft_kv_store::read::hash(view)?,
        members: raft_kv_store::read::members(view)?,
    }))
}

/// Returns the directory of the newest generation, and reports everything else as left over.
fn newest(dir: &Path, problems: &mut Vec<Problem>) -> Result<Option<PathBuf>, CheckAborted> {
    let mut dirs = Vec::new();
    let entries = match fs::read_dir(dir) {
        Ok(entries) => entries,
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => return Ok(None),
        Err(error) => return Err(error.into()),
    };

    for entry in entries {
        let path = entry?.path();
        let name = path.file_name().and_then(|name| name.to_str()).unwrap_or_default();
        match name.strip_prefix("db-").and_then(|number| number.parse::<u64>().ok()) {
            Some(number) => dirs.push((number, path)),
            None => problems.push(Problem::note(&path, "left over; it is not read")),
        }
    }

    dirs.sort();
    let newest = dirs.pop();
    let older =
        dirs.iter().map(|(_, path)| Problem::note(path, "left over; the next start removes it"));
    problems.extend(older);
    Ok(newest.map(|(_, path)| path))
}

fn data_files_in(dir: &Path) -> Result<Vec<PathBuf>, CheckAborted> {
    let mut files = Vec::new();
    for entry in fs::read_dir(dir)? {
        let path = entry?.path();
        if is_data_file(&path) {
            files.push(path);
        }
    }
    files.sort();
    Ok(files)
}

/// Returns the required data files that are present with the right length. Reports files that are
/// missing, have the wrong length, or are left over.
fn check_presence(
    dir: &Path,
    mut live: BTreeMap<String, u64>,
    problems: &mut Vec<Problem>,
) -> Result<Vec<PathBuf>, CheckAborted> {
    let mut files = Vec::new();
    for path in data_files_in(dir)? {
        let name = path.file_name().and_then(|name| name.to_str()).unwrap_or_default();
        let Some(length) = live.remove(name) else {
            problems.push(Problem::note(&path, "left over; the next start removes it"));
            continue;
        };

        let len = fs::metadata(&path)?.len();
        if len != length {
            let description = format!("it has {len} bytes, but was written with {length}");
            problems.push(Problem::damage(&path, len.min(length), description));
        } else {
            files.push(path);
        }
    }

    problems.extend(live.keys().map(|name| missing(&dir.join(name))));
    Ok(files)
}
