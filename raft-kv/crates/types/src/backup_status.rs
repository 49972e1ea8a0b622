//! What a cluster knows about its own backups.
//!
//! Backups are written by clients, so only a client can tell that a backup has reached its
//! destination. Each client reports this to the cluster, which raises an alert if the reports of an
//! archiver stop.

use std::time::SystemTime;

use easy_ext::ext;
use serde::Serialize;

use crate::time::{from_millis, serialize_seconds};
use crate::{RootDigest, wire_enum, wire_report};

/// The backups that have been reported to a cluster. A restored cluster starts without any.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize)]
pub struct BackupStatus {
    /// The time of the data in the last backup or archive file; `None` if there has been none.
    #[serde(serialize_with = "serialize_seconds")]
    pub last: Option<SystemTime>,
    /// The time by which an archiver must report again; `None` if none has made progress.
    #[serde(serialize_with = "serialize_seconds")]
    pub due: Option<SystemTime>,
    /// The error that the archiver has reported since it last made progress, if any.
    pub problem: Option<String>,
    /// The root that was active in the last encrypted backup, if there has been one.
    #[serde(skip)]
    pub root: Option<RootDigest>,
}
wire_report!(BackupStatus { last as optional_millis, due as optional_millis, problem, root });

/// News about a backup. All times are in milliseconds since 1970, by the clock of a member.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum BackupReport {
    /// A backup is complete and durable.
    Completed {
        /// The backup contains every write that was acknowledged before this time.
        time: i64,
        /// If the backup is encrypted: the root that was active in it.
        root: Option<RootDigest>,
        /// If it is part of an archive: the time by which the archiver will report again.
        due: Option<i64>,
    },
    /// An archiver has failed.
    ArchiverFailed {
        /// The error message.
        problem: String,
    },
    /// An operator has stopped the archiver permanently, so no further reports are expected.
    ArchiverRetired,
}
wire_enum!(BackupReport {
    1 => Completed { time, root, due },
    2 => ArchiverFailed { problem },
    3 => ArchiverRetired,
});

impl BackupStatus {
    /// Whether an archiver should have reported a backup by `now`, but has not. An archiver that
    /// fails before its first backup, as it does after a restore, is overdue immediately.
    pub fn is_overdue(&self, now: SystemTime) -> bool {
        self.due.map_or(self.problem.is_some(), |due| due < now)
    }
}

#[ext(BackupStatusExt)]
#[doc(hidden)]
pub impl BackupStatus {
    /// Returns the status after `report`.
    fn after(mut self, report: &BackupReport) -> Self {
        match report {
            BackupReport::Completed { time, root, due } => {
                self.last = Some(from_millis(*time));
                self.root = root.or(self.root);

                // A single backup must not hide an archiver that has stopped.
                if let Some(due) = due {
                    self.due = Some(from_millis(*due));
                    self.problem = None;
                }
            }
            BackupReport::ArchiverFailed { problem } => self.problem = Some(problem.clone()),
            BackupReport::ArchiverRetired => {
                self.due = None;
                self.problem = None;
            }
        }
        self
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_progress_or_retirement_ends_the_wait_for_an_archiver() {
        let root = Some(RootDigest([1; 32]));
        let failed = BackupReport::ArchiverFailed { problem: "the disk is full".into() };
        let archived = |time| BackupReport::Completed { time, root, due: Some(time + 100) };
        let single = BackupReport::Completed { time: 150, root: None, due: None };
        let is_overdue = |status: &BackupStatus| status.is_overdue(from_millis(200));

        assert!(is_overdue(&BackupStatus::default().after(&failed)));
        assert!(!is_overdue(&BackupStatus::default().after(&single)));

        let stopped = BackupStatus::default().after(&archived(0)).after(&failed).after(&single);
        assert!(is_overdue(&stopped));
        assert_eq!(stopped.problem.as_deref(), Some("the disk is full"));
        assert_eq!(stopped.last, Some(from_millis(150)));
        assert_eq!(stopped.root, root);

        for report in [archived(190), BackupReport::ArchiverRetired] {
            let status = stopped.clone().after(&report);
            assert!(!is_overdue(&status) && status.problem.is_none(), "{status:?}");
        }
    }
}
