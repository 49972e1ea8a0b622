//! What operators see of a job, which is a command that takes many log entries to execute.

use std::fmt;

use serde::{Serialize, Serializer};

use crate::{wire_enum, wire_report};

/// The kind of a command that takes many log entries to execute.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub enum JobKind {
    /// A rollback.
    Rollback,
    /// The deletion of a large range of keys.
    Delete,
    /// The revocation or expiry of a lease with many keys.
    EndLease,
    /// The creation of a rollback point at an earlier revision.
    CreatePoint,
}
wire_enum!(JobKind { 1 => Rollback, 2 => Delete, 3 => EndLease, 4 => CreatePoint });

impl JobKind {
    /// All kinds.
    pub const ALL: [Self; 4] = [Self::Rollback, Self::Delete, Self::EndLease, Self::CreatePoint];

    /// The name of this kind in metrics, logs and JSON, such as `end-lease`.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Rollback => "rollback",
            Self::Delete => "delete",
            Self::EndLease => "end-lease",
            Self::CreatePoint => "create-point",
        }
    }
}

impl Serialize for JobKind {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_str(self.as_str())
    }
}

/// The progress of a running job. A cluster runs only one job at a time.
#[derive(Clone, PartialEq, Eq, Debug, Serialize)]
pub struct JobProgress {
    /// What the job does.
    pub kind: JobKind,
    /// The name of the rollback point, or the ID of the lease in hexadecimal. It is empty for a
    /// delete, because anyone may see this report, and key names can be confidential.
    pub target: String,
    /// Who started the job, in the words of the history, such as `member node-1`.
    pub author: String,
    /// The number of keys that the job has deleted or restored so far.
    pub done: u64,
    /// The number of keys to process. Only a rollback has one, once it has counted its keys.
    pub total: Option<u64>,
    /// Whether every write of a key has to wait until the job has finished.
    pub blocks_writes: bool,
}
wire_report!(JobProgress { kind, target, author, done, total, blocks_writes });

impl fmt::Display for JobProgress {
    /// For example, "rolling back to v41: 2048 of 50000 keys; started by member node-1".
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { target, author, done, .. } = self;
        match (self.kind, self.total) {
            (JobKind::Rollback, Some(total)) => {
                write!(f, "rolling back to {target}: {done} of {total} keys")
            }
            (JobKind::Rollback, None) => {
                write!(f, "rolling back to {target}: counting the changed keys")
            }
            (JobKind::Delete, _) => write!(f, "deleting a range: {done} keys so far"),
            (JobKind::EndLease, _) => {
                write!(f, "deleting the keys of the lease {target}: {done} keys so far")
            }
            (JobKind::CreatePoint, _) => write!(f, "creating the rollback point {target}"),
        }?;
        write!(f, "; started by {author}")
    }
}
