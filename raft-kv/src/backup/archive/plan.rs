//! Options and events of an archiver.

use std::time::Duration;

use raft_kv_pki::BackupKey;
use raft_kv_types::{Revision, setters};

use crate::backup::location::Location;
use crate::backup::summary::BackupSummary;

/// Options of an archive.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct ArchivePlan {
    /// The encryption key, if the files are to be encrypted.
    pub key: Option<BackupKey>,
    /// Whether to accept that files without a key cannot restore secret objects and passwords.
    /// Otherwise, the archiver does not start if there are any. If they appear later, it continues,
    /// but reports failures.
    pub allow_loss: bool,
    /// The longest time until a change is written to a file. At the same interval, the archiver
    /// records that it is alive, and reports an [`ArchiveEvent::Status`]. The default is 10
    /// seconds.
    pub every: Duration,
    /// The largest size of a file before compression, in bytes. This limits the archiver's memory
    /// use, and how much is lost if the cluster is destroyed. The default is 16 MiB.
    pub every_bytes: u64,
    /// The interval between full backups, which is one day by default. No full backup is made if
    /// nothing has changed.
    pub full_every: Duration,
    /// How long files are kept. A full backup is removed only together with all of its changes. The
    /// default is `None`, which keeps everything.
    pub keep: Option<Duration>,
}

setters!(ArchivePlan {
    key: impl Into<Option<BackupKey>>,
    allow_loss: bool,
    every: Duration,
    every_bytes: u64,
    full_every: Duration,
    keep: impl Into<Option<Duration>>,
});

impl Default for ArchivePlan {
    fn default() -> Self {
        Self {
            key: None,
            allow_loss: false,
            every: Duration::from_secs(10),
            every_bytes: 16 * 1024 * 1024,
            full_every: Duration::from_secs(24 * 60 * 60),
            keep: None,
        }
    }
}

/// The reason for a full backup.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum FullReason {
    /// It is the first one in the archive.
    First,
    /// It was scheduled.
    Due,
    /// Revisions before it are missing, as reported by [`ArchiveEvent::Gap`].
    Gap,
}

/// Progress of an archive.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub struct ArchiveStatus {
    /// The last revision that was written to a file.
    pub archived: Revision,
    /// The cluster's current revision.
    pub revision: Revision,
    /// The time since the files last had all changes of the cluster. It also grows while the
    /// cluster can't be reached.
    pub lag: Duration,
}

/// An event of the archiver.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum ArchiveEvent {
    /// A full backup was written.
    Full {
        /// The file.
        file: Location,
        /// Its summary.
        backup: BackupSummary,
        /// The reason for it.
        reason: FullReason,
    },
    /// An incremental backup was written.
    Changes {
        /// The file.
        file: Location,
        /// Its summary.
        backup: BackupSummary,
    },
    /// The next revisions are no longer available, or files were removed. The archive has a gap and
    /// continues with a full backup.
    Gap {
        /// The last revision before the gap.
        after: Revision,
        /// The reason.
        why: String,
    },
    /// Obsolete files were removed.
    Removed {
        /// Their number.
        files: usize,
        /// The first revision that can still be restored.
        from: Revision,
    },
    /// Progress, reported every [`ArchivePlan::every`].
    Status(ArchiveStatus),
    /// An operation failed and will be retried.
    Failed {
        /// The operation and the reason.
        why: String,
    },
}
