//! Checks that nothing in a member's data directory grows without a bound.
//!
//! The size of the data and of the Raft log depends on the run. All other files, such as RocksDB's
//! manifest, must stay small however much has been written.

use std::path::{Path, PathBuf};
use std::{fs, io};

use crate::checker::Verdict;
use crate::cluster::Cluster;

/// The most bytes that all files other than the data and the log may take.
const MAX_OTHER_BYTES: u64 = 8 << 20;
/// The most bytes that the log may take once every member has caught up. It holds the entries of two
/// flushes, and its spare segments.
const MAX_LOG_BYTES: u64 = 256 << 20;
/// A repair leaves the old files in this directory until an operator removes them.
const KEPT_FOR_OPERATOR: &str = "damaged";

/// The sizes of the files in a data directory, in bytes.
#[derive(Clone, Copy, Debug, Default)]
struct FileSizes {
    /// The segments of the Raft log.
    log: u64,
    /// All files other than the log, and than RocksDB's SST files and blob files.
    other: u64,
}

impl FileSizes {
    /// Measures the data directory of a member, which may be running.
    fn of(data_dir: &Path) -> Result<Self, String> {
        let mut files = Vec::new();
        list(data_dir, &mut files).map_err(|error| format!("{}: {error}", data_dir.display()))?;

        let mut sizes = Self::default();
        for (path, bytes) in files {
            let is_data =
                path.extension().is_some_and(|extension| extension == "sst" || extension == "blob");
            if path.starts_with(data_dir.join("log")) {
                sizes.log += bytes;
            } else if !is_data {
                sizes.other += bytes;
            }
        }
        Ok(sizes)
    }
}

/// Checks the data directories of all members at the end of a run.
///
/// # Errors
/// A directory can't be read.
pub fn check(cluster: &Cluster) -> Result<Verdict, String> {
    let mut violations = Vec::new();
    for member in cluster.members() {
        let FileSizes { log, other } = FileSizes::of(&member.data_dir)?;
        if log > MAX_LOG_BYTES {
            violations.push(format!("the log of {} takes {log} bytes", member.name));
        }
        if other > MAX_OTHER_BYTES {
            violations.push(format!("{} has {other} bytes besides its data and log", member.name));
        }
    }

    Ok(Verdict {
        property: "no file grows without a bound",
        checked: format!("{} data directories", cluster.members().len()),
        violations,
    })
}

/// Adds the files below `dir` and their sizes to `files`.
fn list(dir: &Path, files: &mut Vec<(PathBuf, u64)>) -> io::Result<()> {
    for entry in fs::read_dir(dir)? {
        let entry = entry?;
        let listed = entry.metadata().and_then(|metadata| {
            if !metadata.is_dir() {
                files.push((entry.path(), metadata.len()));
            } else if entry.file_name() != KEPT_FOR_OPERATOR {
                list(&entry.path(), files)?;
            }
            Ok(())
        });

        // A running member removes files while they are listed.
        match listed {
            Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
            _ => {}
        }
    }
    Ok(())
}
