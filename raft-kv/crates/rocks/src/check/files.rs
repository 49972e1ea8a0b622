//! Checks a database's data files, which are its SST files and blob files.

use std::path::{Path, PathBuf};

use raft_kv_consensus::check::{CheckAborted, Problem, ReadThrottle, Severity};
use raft_kv_consensus::ext::ProblemExt;
use raft_kv_types::error::StorageFailure;

use super::paced_reader::PacedReader;
use super::{blob, sst};

/// Whether this is the name of an SST file or a blob file.
pub fn is_data_file(path: &Path) -> bool {
    is_blob(path) || path.extension().is_some_and(|extension| extension == "sst")
}

fn is_blob(path: &Path) -> bool {
    path.extension().is_some_and(|extension| extension == "blob")
}

/// Returns the problem for a data file that the database needs but that does not exist.
pub(crate) fn missing(file: &Path) -> Problem {
    Problem::damage(file, None, "it is missing")
}

/// Checks `files`, and returns at most one problem per file. A file that has been removed in the
/// meantime is skipped, because the database no longer needed it.
pub fn check_files(
    files: &[PathBuf],
    pace: ReadThrottle<'_>,
) -> Result<Vec<Problem>, CheckAborted> {
    check_each(files, pace, |path, bytes| match is_blob(path) {
        true => blob::check(path, bytes),
        false => sst::check(path, bytes),
    })
}

/// Checks `files` without a rate limit.
///
/// # Errors
/// Describes the first file that is damaged or unreadable.
pub fn verify_files(files: &[PathBuf]) -> Result<(), StorageFailure> {
    let problems = check_files(files, &mut |_| true).expect("nothing stops it");
    let serious = problems.into_iter().find(|problem| problem.severity >= Severity::Unseen);
    serious.map_or(Ok(()), |problem| Err(problem.into()))
}

/// Checks only the footers of `files`, which detects truncation while reading very little.
pub fn check_ends(files: &[PathBuf]) -> Vec<Problem> {
    let checked = check_each(files, &mut |_| true, |path, bytes| match is_blob(path) {
        true => Ok(blob::footer(path, bytes)?.err()),
        false => Ok(sst::end(path, bytes)?.err()),
    });
    checked.expect("nothing stops it")
}

fn check_each(
    files: &[PathBuf],
    mut pace: ReadThrottle<'_>,
    check: impl Fn(&Path, &mut PacedReader<'_, '_>) -> Result<Option<Problem>, CheckAborted>,
) -> Result<Vec<Problem>, CheckAborted> {
    let mut problems = Vec::new();
    for file in files {
        match PacedReader::open(file, &mut pace).and_then(|mut bytes| check(file, &mut bytes)) {
            Ok(problem) => problems.extend(problem),
            Err(CheckAborted::Stopped) => return Err(CheckAborted::Stopped),
            Err(CheckAborted::Failed(error)) if error.kind() == std::io::ErrorKind::NotFound => {}
            Err(CheckAborted::Failed(error)) => problems.push(Problem::unreadable(file, &error)),
        }
    }
    Ok(problems)
}
