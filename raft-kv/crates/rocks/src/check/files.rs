//! Checks the files with the data of a database: SST files and blob files.

use std::path::{Path, PathBuf};

use raft_kv_consensus::check::{CheckAborted, Problem, ReadThrottle, Severity};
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

/// The problem with a data file that the database needs, and that is not there.
pub(crate) fn missing(file: &Path) -> Problem {
    Problem::damage(file, None, "it is missing")
}

/// Returns the problems of several files, at most one of each. A file that was removed in the
/// meantime was not needed any more.
pub fn check_files(
    files: &[PathBuf],
    pace: ReadThrottle<'_>,
) -> Result<Vec<Problem>, CheckAborted> {
    check_each(files, pace, |path, bytes| match is_blob(path) {
        true => blob::check(path, bytes),
        false => sst::check(path, bytes),
    })
}

/// Reads several files at full speed.
///
/// # Errors
/// The first of them that is damaged or unreadable.
pub fn verify_files(files: &[PathBuf]) -> Result<(), StorageFailure> {
    let problems = check_files(files, &mut |_| true).expect("nothing stops it");
    let serious = problems.into_iter().find(|problem| problem.severity >= Severity::Unseen);
    serious.map_or(Ok(()), |problem| Err(problem.into()))
}

/// Checks only the ends of several files, which shows truncated files and reads very little.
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
