//! The findings of a check for corruption: what is wrong, where it is, and how serious it is.

use std::io;
use std::path::Path;

use easy_ext::ext;
use raft_kv_types::error::StorageFailure;
use raft_kv_types::ext::StorageFailureExt;

/// A callback that paces a check. It is called before each read with the number of bytes, and may
/// sleep. If it returns `false`, the check is cancelled and reports nothing about files that it has
/// not read completely.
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
    /// No data is lost. For example, a file has been left over.
    Note,
    /// Another copy on this disk is intact. The next start repairs the file.
    Spare,
    /// The file could not be checked, because the process lacks the permission or the resources to
    /// open it.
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
    /// A description of the problem.
    pub description: String,
    /// How serious it is.
    pub severity: Severity,
}

#[ext(ProblemExt)]
#[doc(hidden)]
pub impl Problem {
    /// Creates a problem that has caused data loss.
    fn damage(file: &Path, offset: impl Into<Option<u64>>, description: impl Into<String>) -> Self {
        let file = file.display().to_string();
        Self {
            file,
            offset: offset.into(),
            description: description.into(),
            severity: Severity::Damage,
        }
    }

    /// Creates a harmless problem.
    fn note(file: &Path, description: impl Into<String>) -> Self {
        Self { severity: Severity::Note, ..Self::damage(file, None, description) }
    }

    /// Creates a problem that can be repaired from another copy on the same disk.
    fn spare(file: &Path, offset: impl Into<Option<u64>>, description: impl Into<String>) -> Self {
        Self { severity: Severity::Spare, ..Self::damage(file, offset, description) }
    }

    /// Creates a problem for a file that cannot be read. Its severity depends on whether `error`
    /// points to the disk or to this process.
    fn unreadable(file: &Path, error: &io::Error) -> Self {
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
            Severity::Unseen => {
                let next = "give this process access to its files (check owner, mode and \
                            `ulimit -n`), then restart it";
                Self::new(problem.file, description, next)
            }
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
