//! `backup archive`, and `backup verify` of an archive: options, output and the metrics file. The
//! crate `raft-kv` decides what is archived and when.

use std::fmt::Display;
use std::path::Path;

use raft_kv::Revision;
use raft_kv::backups::{
    ArchiveEvent, ArchivePlan, ArchiveStatus, ArchiveSummary, BackupKey, BackupSummary, FullReason,
    Location, verify_archive,
};
use raft_kv::unix_time::to_seconds;
use serde::Serialize;
use tokio::sync::watch;
use tokio::task::spawn_blocking;

use super::location::location;
use super::summary::{changes_text, verdict};
use crate::args::{ArchiveScheduleArgs, BackupArchiveArgs};
use crate::connect::connect_for_long;
use crate::failure::Failure;
use crate::output::Output;
use crate::output::progress::{Measure, Progress};
use crate::output::text::{Text, count, fields, size, timestamp};
use crate::secret::read_backup_key;
use crate::signals::Signals;

/// A warning is logged when the archive lags by more than this multiple of `--every`.
const LAG_WARNING_FACTOR: u32 = 6;

pub async fn run(args: &BackupArchiveArgs, output: &mut Output) -> Result<(), Failure> {
    let plan = &plan(&args.schedule, read_backup_key(args.key_file.as_deref())?)
        .allow_loss(args.allow_loss);
    let folder = location(&args.dir)?;
    let mut signals = Signals::new()?;
    let mut metrics = ArchiveMetrics::default();
    let client = connect_for_long(&args.connect).await?;
    output.never_wait();
    let (page, pages) = watch::channel(String::new());
    let report = move |event: &ArchiveEvent| {
        log(event, plan);
        metrics.note(event);
        page.send_replace(metrics.page());
        output.print(|| event_json(event), || event_text(event)).expect("it only adds to a queue");
    };
    let archive = client.archive(folder, plan, signals.next(), report);
    let (archived, ()) = tokio::join!(archive, write_metrics(args.metrics_file.as_deref(), pages));
    Ok(archived?)
}

/// Keeps the latest page in `file`. Archiving does not wait for its disk.
async fn write_metrics(file: Option<&Path>, mut pages: watch::Receiver<String>) {
    let Some(file) = file else { return };
    while pages.changed().await.is_ok() {
        let path = file.to_owned();
        let page = pages.borrow_and_update().clone();
        let written = spawn_blocking(move || write_metrics_file(&path, &page)).await;
        if let Err(error) = written.expect("writing a file does not panic") {
            tracing::warn!(file = %file.display(), %error, "failed to write the metrics file");
        }
    }
}

fn plan(args: &ArchiveScheduleArgs, key: Option<BackupKey>) -> ArchivePlan {
    ArchivePlan::default()
        .key(key)
        .every(args.every)
        .every_bytes(args.every_bytes)
        .full_every(args.full_every)
        .keep(args.keep)
}

/// Logs the events that need attention.
fn log(event: &ArchiveEvent, plan: &ArchivePlan) {
    match event {
        ArchiveEvent::Gap { after, why } => {
            tracing::warn!(after, why, "the archive has a gap; continuing with a full backup");
        }
        ArchiveEvent::Failed { why } => tracing::warn!(why, "archiving failed; retrying"),
        ArchiveEvent::Status(status) if status.lag > plan.every * LAG_WARNING_FACTOR => {
            let revisions = status.revision - status.archived;
            tracing::warn!(
                revisions,
                seconds = status.lag.as_secs(),
                "the archive is lagging behind"
            );
        }
        _ => {}
    }
}

/// The values in the metrics file.
#[derive(Default)]
struct ArchiveMetrics {
    status: Option<ArchiveStatus>,
    changes: u64,
    fulls: u64,
    gaps: u64,
    failures: u64,
    bytes: u64,
    closed: i64,
}

impl ArchiveMetrics {
    fn note(&mut self, event: &ArchiveEvent) {
        match event {
            ArchiveEvent::Full { backup, .. } | ArchiveEvent::Changes { backup, .. } => {
                let full = matches!(event, ArchiveEvent::Full { .. });
                self.fulls += u64::from(full);
                self.changes += u64::from(!full);
                self.bytes += backup.file_bytes;
                self.closed = to_seconds(backup.info.made);
            }
            ArchiveEvent::Gap { .. } => self.gaps += 1,
            ArchiveEvent::Failed { .. } => self.failures += 1,
            ArchiveEvent::Status(status) => self.status = Some(*status),
            ArchiveEvent::Removed { .. } => {}
        }
    }

    fn page(&self) -> String {
        let (archived, revision, behind) = self.status.map_or((0, 0, 0.0), |status| {
            (status.archived, status.revision, status.lag.as_secs_f64())
        });
        let mut page = String::new();
        let mut add = |name: &str, help: &str, value: &dyn Display| {
            let kind = if name.ends_with("_total") { "counter" } else { "gauge" };
            let name = format!("raft_kv_archive_{name}");
            page.push_str(&format!("# HELP {name} {help}\n# TYPE {name} {kind}\n{name} {value}\n"));
        };
        add("archived_revision", "Last archived revision.", &archived);
        add("cluster_revision", "Current revision of the cluster.", &revision);
        add("behind_seconds", "Time since the archive last had all changes, in seconds.", &behind);
        add(
            "last_file_seconds",
            "Time at which the last file was closed, in seconds since 1970.",
            &self.closed,
        );
        add("changes_files_total", "Number of files with changes written.", &self.changes);
        add("full_backups_total", "Number of full backups written.", &self.fulls);
        add("written_bytes_total", "Size of all files written, in bytes.", &self.bytes);
        add(
            "gaps_total",
            "Number of gaps: changes that were compacted too early, or whose files were removed.",
            &self.gaps,
        );
        add("failures_total", "Number of failures that were followed by a retry.", &self.failures);
        page
    }
}

/// Replaces the file atomically, so that nothing reads half a page.
fn write_metrics_file(file: &Path, page: &str) -> std::io::Result<()> {
    let mut part = file.as_os_str().to_owned();
    part.push(".part");
    std::fs::write(&part, page)?;
    std::fs::rename(&part, file)
}

fn reason(reason: FullReason) -> &'static str {
    match reason {
        FullReason::First => "first",
        FullReason::Due => "due",
        FullReason::Gap => "gap",
    }
}

#[derive(Serialize)]
#[serde(tag = "event", rename_all = "lowercase")]
enum EventJson<'a> {
    Full { file: String, reason: &'a str, backup: &'a BackupSummary },
    Changes { file: String, backup: &'a BackupSummary },
    Gap { after: Revision, reason: &'a str },
    Removed { files: usize, from: Revision },
    Status { archived: Revision, revision: Revision, behind_seconds: f64 },
    Failed { reason: &'a str },
}

fn event_json(event: &ArchiveEvent) -> EventJson<'_> {
    match *event {
        ArchiveEvent::Full { ref file, ref backup, reason: why } => {
            EventJson::Full { file: file.to_string(), reason: reason(why), backup }
        }
        ArchiveEvent::Changes { ref file, ref backup } => {
            EventJson::Changes { file: file.to_string(), backup }
        }
        ArchiveEvent::Gap { after, ref why } => EventJson::Gap { after, reason: why },
        ArchiveEvent::Removed { files, from } => EventJson::Removed { files, from },
        ArchiveEvent::Status(ArchiveStatus { archived, revision, lag, .. }) => {
            EventJson::Status { archived, revision, behind_seconds: lag.as_secs_f64() }
        }
        ArchiveEvent::Failed { ref why } => EventJson::Failed { reason: why },
    }
}

/// Only completed work is printed: the progress and the failures are logged.
fn event_text(event: &ArchiveEvent) -> String {
    match event {
        ArchiveEvent::Full { file, backup, reason: why } => format!(
            "full backup ({}) at revision {}: {file}, {}",
            reason(*why),
            backup.info.revision,
            size(backup.file_bytes)
        ),
        ArchiveEvent::Changes { file, backup } => {
            format!("{}: {file}, {}", changes_text(&backup.info), size(backup.file_bytes))
        }
        ArchiveEvent::Removed { files, from } => {
            format!("{files} files removed; the archive now starts at revision {from}")
        }
        ArchiveEvent::Gap { .. } | ArchiveEvent::Status(_) | ArchiveEvent::Failed { .. } => {
            String::new()
        }
    }
}

/// `raft-kv backup verify` of an archive.
pub async fn verify(
    folder: Location,
    measure: Measure,
    key: Option<BackupKey>,
    output: &mut Output,
) -> Result<(), Failure> {
    let progress = Progress::new(output.json());
    let shown = folder.clone();
    let verify = spawn_blocking(move || verify_archive(folder, key.as_ref()));
    let verified = progress.during("verify", measure, verify).await;
    let found = verified.expect("verifying an archive does not panic")?;
    output.print(|| &found, || archive_text(&shown, &found))
}

fn archive_text(folder: &Location, found: &ArchiveSummary) -> Text {
    let begins = timestamp(found.begins);
    let ends = timestamp(found.ends);
    let fulls = found.fulls;
    let changes = found.changes;
    let bytes = size(found.file_bytes);
    let gaps = found.gaps.iter().map(|gap| {
        let from = timestamp(gap.after_made);
        let to = timestamp(gap.before_made);
        ("gap", format!("revisions {} to {}, from {from} to {to}", gap.after + 1, gap.before - 1))
    });
    let rows = [
        ("cluster", found.cluster.to_string()),
        ("revisions", format!("{} to {}", found.from, found.to)),
        ("times", format!("{begins} to {ends}")),
        ("files", format!("{}, {changes} with changes, {bytes}", count(fulls, "full backup"))),
    ];
    let ended = found
        .ended
        .map(|why| ("ENDED", format!("{why}; see `raft-kv backup restore --new-secrets`")));
    verdict(folder, found.encrypted, found.needs_key)
        + fields(rows.into_iter().chain(gaps).chain(ended))
}
