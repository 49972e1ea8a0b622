//! Tells the cluster about an archiver's progress and health.
//!
//! An archiver promises with each report to send another one within a certain time. The leader raises
//! the alert `backup-overdue` if it does not, so the alert does not depend on the archiver's machine.

use std::time::Duration;

use raft_kv_formats::messages::call;
use raft_kv_store::limits::MAX_BACKUP_PROBLEM_BYTES;
use raft_kv_types::time::to_millis;
use raft_kv_types::{BackupReport, RootDigest};
use tokio::sync::watch;
use tokio::time::{sleep, timeout};

use crate::backup::archive::plan::{ArchiveEvent, ArchivePlan, FullReason};
use crate::client::Client;
use crate::internal_limits::MIN_ARCHIVER_OVERDUE_TIME;
use crate::member::clock::now_millis;
use crate::text::shortened;

/// The cluster raises the alert `backup-overdue` if an archiver has made no progress for this
/// multiple of its interval (`--every`).
const ARCHIVER_REPORTS_UNTIL_OVERDUE: u32 = 12;
/// How long an archiver that is about to exit waits for its last report.
const LAST_REPORT_TIMEOUT: Duration = Duration::from_secs(2);

/// Collects what an archiver achieves, and reports it at a limited rate.
pub(super) struct ArchiverReporter {
    overdue_after: Duration,
    news: watch::Sender<News>,
}

/// The events since the last report.
#[derive(Default)]
struct News {
    progress: Option<BackupReport>,
    failure: Option<String>,
    /// Why the last full backup has failed. This outlasts reports, because the attempts can be far
    /// apart, and changes are still archived between them.
    full_backup_failure: Option<String>,
}

impl News {
    /// Takes the next report. Failures come first, so an archiver that keeps failing becomes overdue
    /// even if part of its work succeeds.
    fn take_report(&mut self) -> Option<BackupReport> {
        let Some(why) = self.failure.take().or_else(|| self.full_backup_failure.clone()) else {
            return self.progress.take();
        };

        let problem = shortened(&why, MAX_BACKUP_PROBLEM_BYTES).replace(char::is_control, " ");
        Some(BackupReport::ArchiverFailed { problem })
    }
}

impl ArchiverReporter {
    pub(super) fn new(plan: &ArchivePlan) -> Self {
        let overdue_after = plan.every.saturating_mul(ARCHIVER_REPORTS_UNTIL_OVERDUE);
        let overdue_after = overdue_after.max(MIN_ARCHIVER_OVERDUE_TIME);
        Self { overdue_after, news: watch::Sender::default() }
    }

    /// Notes that the archive contains every change up to `time`, in milliseconds since 1970. `root` is
    /// the root that a restore would bring back, if it is known.
    pub(super) fn note_progress(&self, time: i64, root: Option<RootDigest>) {
        self.note_completed(time, root, Some(self.deadline_after(time)));
    }

    /// Notes an event of the archiver, if it concerns the cluster.
    pub(super) fn note_event(&self, event: &ArchiveEvent) {
        match event {
            ArchiveEvent::Failed { why } => self.note_failure(why),
            ArchiveEvent::Gap { after, why } => {
                self.note_failure(&format!("the archive has a gap after revision {after}: {why}"));
            }
            ArchiveEvent::Full { backup, reason, .. } => {
                self.note_full_backup(to_millis(backup.info.made), *reason);
            }
            ArchiveEvent::Changes { .. }
            | ArchiveEvent::Removed { .. }
            | ArchiveEvent::Status(_) => {}
        }
    }

    /// Notes a full backup of the state at `time`, in milliseconds since 1970.
    fn note_full_backup(&self, time: i64, reason: FullReason) {
        self.set_full_backup_failure(None);

        match reason {
            // From now on, the cluster expects reports, however long this backup has taken.
            FullReason::First => {
                self.note_completed(time, None, Some(self.deadline_after(time.max(now_millis()))));
            }
            // The deadline stays, so that an archiver that goes from gap to gap becomes overdue.
            FullReason::Gap => self.note_completed(time, None, None),
            // The changes up to this backup have been reported already.
            FullReason::Due => {}
        }
    }

    fn note_completed(&self, time: i64, root: Option<RootDigest>, due: Option<i64>) {
        let report = BackupReport::Completed { time, root, due };
        self.news.send_modify(|news| news.progress = Some(report));
    }

    /// The time at which the archiver is overdue if it makes no progress after `time`.
    fn deadline_after(&self, time: i64) -> i64 {
        time.saturating_add(i64::try_from(self.overdue_after.as_millis()).unwrap_or(i64::MAX))
    }

    pub(super) fn note_failure(&self, why: &str) {
        self.news.send_modify(|news| news.failure = Some(why.to_owned()));
    }

    /// Notes why a full backup has failed, or with `None` that one has succeeded.
    pub(super) fn set_full_backup_failure(&self, why: Option<&str>) {
        self.news.send_modify(|news| news.full_backup_failure = why.map(str::to_owned));
    }

    /// Sends reports until it is cancelled.
    pub(super) async fn run(&self, client: &Client) -> ! {
        let mut changes = self.news.subscribe();
        loop {
            match self.take_report() {
                Some(report) => {
                    client.report_backup(report).await;
                    sleep(self.overdue_after / ARCHIVER_REPORTS_UNTIL_OVERDUE).await;
                }
                None => changes.changed().await.expect("this value owns the sender"),
            }
        }
    }

    /// Sends the last report of an archiver that is about to exit.
    pub(super) async fn finish(&self, client: &Client) {
        if let Some(report) = self.take_report() {
            // The archiver may be exiting precisely because it cannot reach the cluster.
            let _ = timeout(LAST_REPORT_TIMEOUT, client.send(call::RecordBackup(report))).await;
        }
    }

    fn take_report(&self) -> Option<BackupReport> {
        let mut report = None;
        self.news.send_if_modified(|news| {
            report = news.take_report();
            // Taking the news must not wake up the task that has taken it.
            false
        });
        report
    }
}

#[cfg(test)]
mod tests {
    use raft_kv_types::BackupStatus;
    use raft_kv_types::ext::BackupStatusExt;
    use raft_kv_types::time::from_millis;

    use super::*;

    #[test]
    fn progress_is_withheld_while_full_backups_fail() {
        let reporter = ArchiverReporter::new(&ArchivePlan::default());
        let failed = |problem: &str| Some(BackupReport::ArchiverFailed { problem: problem.into() });
        let progress = BackupReport::Completed { time: 1000, root: None, due: Some(121_000) };

        reporter.note_progress(1000, None);
        reporter.note_failure("two\nlines");
        reporter.set_full_backup_failure(Some("no space"));
        for expected in ["two lines", "no space", "no space"] {
            assert_eq!(reporter.take_report(), failed(expected));
        }

        reporter.set_full_backup_failure(None);
        assert_eq!(reporter.take_report(), Some(progress));
        assert_eq!(reporter.take_report(), None);
    }

    #[test]
    fn an_archiver_that_goes_from_gap_to_gap_becomes_overdue() {
        let reporter = ArchiverReporter::new(&ArchivePlan::default());
        let reported = |status: BackupStatus| {
            std::iter::from_fn(|| reporter.take_report())
                .fold(status, |status, report| status.after(&report))
        };
        let start = now_millis();
        let after_minutes = |minutes: i64| start + minutes * 60_000;

        reporter.note_full_backup(after_minutes(-10), FullReason::First);
        let status = reported(BackupStatus::default());
        assert!(!status.is_overdue(from_millis(after_minutes(1))));

        reporter.note_event(&ArchiveEvent::Gap { after: 7, why: "compacted".into() });
        reporter.note_full_backup(after_minutes(9), FullReason::Gap);
        let status = reported(status);
        assert!(status.is_overdue(from_millis(after_minutes(10))));
        assert_eq!(status.last, Some(from_millis(after_minutes(9))));
        assert_eq!(status.problem.unwrap(), "the archive has a gap after revision 7: compacted");
    }
}
