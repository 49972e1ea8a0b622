//! Problems that a check reports: what is wrong, where, and how serious it is.

use std::io;
use std::path::Path;

use raft_kv_types::error::StorageFailure;

/// Called before each read with its length. If it returns false, the whole check ends: nothing more
/// is read, and nothing is reported about files that were not read completely.
pub type ReadThrottle<'a> = &'a mut dyn FnMut(u64) -> bool;

/// Why a file was not read completely.
#[derive(Debug)]
pub enum CheckAborted {
    /// The caller stopped the check.
    Stopped,
    /// The disk returned an error.
    Failed(io::Error),
}

impl From<io::Error> for CheckAborted {
    fn from(error: io::Error) -> Self {
        Self::Failed(error)
    }
}

/// The severity of a problem.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum Severity {
    /// No data is lost: a file is left over, or not as it should be.
    Note,
    /// Another copy on this disk is intact. The next start repairs the file.
    Spare,
    /// Unknown: the process may not read the file, or has too few resources to open it.
    Unseen,
    /// The data is lost on this disk.
    Damage,
}

/// A difference between a file and what was written.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Problem {
    /// The file or directory.
    pub file: String,
    /// The offset in bytes, if known.
    pub offset: Option<u64>,
    /// What is wrong.
    pub description: String,
    /// How serious it is.
    pub severity: Severity,
}

impl Problem {
    /// A problem that means lost data.
    pub fn damage(
        file: &Path,
        offset: impl Into<Option<u64>>,
        description: impl Into<String>,
    ) -> Self {
        let file = file.display().to_string();
        Self {
            file,
            offset: offset.into(),
            description: description.into(),
            severity: Severity::Damage,
        }
    }

    /// A problem without consequences.
    pub fn note(file: &Path, description: impl Into<String>) -> Self {
        Self { severity: Severity::Note, ..Self::damage(file, None, description) }
    }

    /// A problem for which there is another copy.
    pub fn spare(
        file: &Path,
        offset: impl Into<Option<u64>>,
        description: impl Into<String>,
    ) -> Self {
        Self { severity: Severity::Spare, ..Self::damage(file, offset, description) }
    }

    /// A problem with a file that can't be read.
    pub fn unreadable(file: &Path, error: &io::Error) -> Self {
        let description = match error.kind() {
            io::ErrorKind::NotFound => "it is missing".to_owned(),
            _ => format!("it can't be read: {error}"),
        };
        let severity = if is_about_process(error) { Severity::Unseen } else { Severity::Damage };
        Self { severity, ..Self::damage(file, None, description) }
    }
}

impl From<Problem> for StorageFailure {
    fn from(problem: Problem) -> Self {
        let description = match problem.offset {
            Some(offset) => format!("at offset {offset}: {}", problem.description),
            None => problem.description,
        };
        match problem.severity {
            Severity::Unseen => Self {
                file: problem.file,
                why: description,
                next: "give this process access to its files (check owner, mode and `ulimit -n`), \
                     then restart it"
                    .into(),
                is_damage: false,
            },
            _ => Self::damaged(problem.file, description),
        }
    }
}

/// Whether the error is caused by the process and says nothing about the disk.
fn is_about_process(error: &io::Error) -> bool {
    use rustix::io::Errno;
    let errors = [Errno::MFILE, Errno::NFILE, Errno::NOMEM, Errno::ACCESS, Errno::PERM];
    error.raw_os_error().is_some_and(|raw| errors.iter().any(|errno| errno.raw_os_error() == raw))
}

impl std::fmt::Display for Problem {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self.offset {
            Some(offset) => write!(f, "{}: at offset {offset}: {}", self.file, self.description),
            None => write!(f, "{}: {}", self.file, self.description),
        }
    }
}
