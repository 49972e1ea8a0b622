//! `backup archive`, `backup ls`, and `backup verify` for an archive. This file handles only options
//! and output; the `raft-kv` crate decides what is archived and when.

use std::path::Path;

use raft_kv::Revision;
use raft_kv::backups::{
    ArchiveEvent, ArchivePeriod, ArchivePlan, ArchiveStatus, ArchiveSummary, BackupKey,
    BackupSummary, FullReason, Location, list_archive, verify_archive,
};
use serde::Serialize;
use tokio::task::spawn_blocking;

use super::location::location;
use super::summary::{changes_text, verdict};
use crate::args::{ArchiveScheduleArgs, BackupArchiveArgs, ConnectArgs};
use crate::connect::{connect, connect_for_long, member_dir};
use crate::failure::Failure;
use crate::member_key;
use crate::output::progress::{Measure, Progress};
use crate::output::text::{Text, count, fields, size, table, timestamp};
use crate::output::{Output, json};
use crate::secret::read_backup_key;
use crate::signals::Signals;

/// A warning is logged when the archive lags by more than this multiple of `--every`.
const LAG_WARNING_FACTOR: u32 = 6;

pub async fn run(args: &BackupArchiveArgs, output: &mut Output) -> Result<(), Failure> {
    let plan = &plan(&args.schedule, read_backup_key(args.key_file.as_deref())?)
        .allow_loss(args.allow_loss);
    let archive_location = location(&args.dir)?;
    let mut signals = Signals::new()?;

    let member_dir = member_dir(&args.connect);
    if let Some(dir) = &member_dir
        && signals.until_signal(member_key::wait_for_key(dir)).await.is_none()
    {
        return Ok(());
    }
    let client = connect_for_long(&args.connect).await?;

    output.never_wait();
    let report = move |event: &ArchiveEvent| {
        log(event, plan);
        output.print(|| event_json(event), || event_text(event)).expect("it only adds to a queue");
    };
    let archive = client.archive(archive_location, plan, signals.next(), report);

    let Some(dir) = &member_dir else { return Ok(archive.await?) };
    tokio::select! {
        archived = archive => Ok(archived?),
        never = member_key::follow_key(dir) => never,
    }
}

/// `raft-kv backup retire-archiver`.
pub async fn retire(connection: &ConnectArgs, output: &mut Output) -> Result<(), Failure> {
    connect(connection).await?.retire_archiver().await?;
    let text = "the cluster no longer expects an archiver to run, until one reports to it again";
    output.print(|| json::field("retired", true), || text.to_owned())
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

/// Returns the line to print for completed work. Progress and failures are logged instead.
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
    dir: Location,
    measure: Measure,
    key: Option<BackupKey>,
    output: &mut Output,
) -> Result<(), Failure> {
    let progress = Progress::new(output.json());
    let dir_name = dir.clone();
    let verify = spawn_blocking(move || verify_archive(dir, key.as_ref()));
    let verified = progress.during("verify", measure, verify).await;
    let report = verified.expect("verifying an archive does not panic")?;
    output.print(|| &report, || archive_text(&dir_name, &report))
}

/// Prints the periods that an archive covers.
pub async fn list(dir: &Path, output: &mut Output) -> Result<(), Failure> {
    let dir = location(dir)?;
    let listed = spawn_blocking(move || list_archive(dir)).await;
    let periods = listed.expect("listing an archive does not panic")?;

    let row = |period: &ArchivePeriod| {
        let revisions = format!("{} to {}", period.from, period.to);
        [timestamp(period.begins).to_string(), timestamp(period.ends).to_string(), revisions]
    };
    output.print(
        || json::list("periods", periods.iter()),
        || table(["FROM", "TO", "REVISIONS"], periods.iter().map(row)),
    )
}

fn archive_text(dir: &Location, found: &ArchiveSummary) -> Text {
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
    verdict(dir, found.encrypted, found.needs_key)
        + fields(rows.into_iter().chain(gaps).chain(ended))
}
