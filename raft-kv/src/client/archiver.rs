//! The archiver. It watches the cluster and writes the changes to a new file whenever enough bytes
//! or time have accumulated. It makes full backups regularly and after gaps, and removes obsolete
//! files.
//!
//! Files get their final name only after they are complete and durable. The files are the only
//! state, so after any failure the archiver starts again from the folder. It must never continue
//! after a revision that is not in a file.

use std::collections::VecDeque;
use std::pin::Pin;
use std::time::{Duration, SystemTime};

use bytes::Bytes;
use raft_kv_net::pki::BackupKey;
use raft_kv_types::error::Error;
use raft_kv_types::time::{from_seconds, to_millis};
use raft_kv_types::{Header, KeyRange, Revision, RevisionEvents, WatchBatch, WatchRequest};
use tokio::time::{Instant, MissedTickBehavior, interval_at, sleep, sleep_until};

use super::backup::write_full;
use super::client::Client;
use crate::backup::archive::catalog::{ArchiveFile, Catalog};
use crate::backup::archive::folder::{ArchiveFolder, ArchiveTail, WrittenFull, create_partial_file};
use crate::backup::archive::plan::{ArchiveEvent, ArchivePlan, ArchiveStatus, FullReason};
use crate::backup::incremental::{
    Assembled, RevisionAssembler, StoredRevision, current_revision_request, encode_revision,
};
use crate::backup::location::{Location, invalid_backup};
use crate::backup::partial_file::check_encrypted;
use crate::member::clock::{now_millis, now_seconds};
use crate::member::start_error::StartError;

/// First pause after a failure. It doubles up to [`LONGEST_PAUSE`].
const PAUSE: Duration = Duration::from_millis(500);
const LONGEST_PAUSE: Duration = Duration::from_secs(30);
/// Minimum time between two files, unless the size limit is reached.
const SHORTEST: Duration = Duration::from_millis(10);

/// Changes that are not in a file yet.
#[derive(Default)]
struct PendingChanges {
    blocks: Vec<Bytes>,
    bytes: u64,
    to: Revision,
    /// When the first of them arrived.
    since: Option<Instant>,
}

impl PendingChanges {
    fn add(&mut self, change: RevisionEvents, at: i64) {
        self.to = change.revision;
        let block = encode_revision(&StoredRevision { at, change });
        self.bytes += block.len() as u64;
        self.blocks.push(block);
        self.since.get_or_insert_with(Instant::now);
    }
}

/// Times of revisions that were committed before the archiver saw them.
struct KnownTimes<'a> {
    client: &'a Client,
    /// The last such revision.
    until: Revision,
    page: VecDeque<(Revision, SystemTime)>,
}

impl KnownTimes<'_> {
    /// The time of a revision: as the history shows it, or else the current time.
    async fn at(&mut self, revision: Revision) -> Result<i64, Error> {
        while self.page.front().is_some_and(|(known, _)| *known < revision) {
            self.page.pop_front();
        }
        if self.page.is_empty() && revision <= self.until {
            self.page = self.client.revision_times(revision - 1).await?.into();
        }
        let now = now_millis();
        Ok(self.page.front().map_or(now, |(_, at)| now.min(to_millis(*at))))
    }
}

/// Why the archiver stopped to follow the changes.
enum StopReason {
    Stopped,
    /// The next revisions were compacted or are too large.
    Gap {
        why: String,
        whole: bool,
    },
}

impl Client {
    /// Archives the cluster continuously into `folder` until `stop` completes. It starts with a
    /// full backup, followed by files with the changes, or continues where the existing files end.
    /// The folder is created if it does not exist.
    ///
    /// [`restore_backup`](crate::restore_backup) and [`verify_archive`](crate::verify_archive)
    /// read archives. Only one archiver can use a folder, but several can use the same prefix in object
    /// storage; each then writes all changes. Events are passed to `on_event`. Requires the same
    /// permissions as [`backup`](Self::backup). Later failures of the disk, the object storage or the
    /// cluster are reported as events and retried indefinitely.
    ///
    /// ```no_run
    /// # async fn example(client: raft_kv::Client) -> Result<(), raft_kv::StartError> {
    /// use std::path::Path;
    ///
    /// use raft_kv::{ArchiveEvent, ArchivePlan};
    ///
    /// let stop = async { tokio::signal::ctrl_c().await.unwrap() };
    /// client
    ///     .archive(Path::new("archive"), &ArchivePlan::default(), stop, |event| {
    ///         if let ArchiveEvent::Failed { why } = event {
    ///             eprintln!("{why}");
    ///         }
    ///     })
    ///     .await?;
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    /// [`StartError::Rejected`]: the folder can't be used, is in use or contains the archive of
    /// another cluster; the key is wrong, or missing for object storage; or permission is missing. Any
    /// [`StartError`] if the cluster can't be reached at the start.
    pub async fn archive(
        &self,
        folder: impl Into<Location>,
        plan: &ArchivePlan,
        stop: impl Future<Output = ()>,
        mut on_event: impl FnMut(&ArchiveEvent),
    ) -> Result<(), StartError> {
        let mut stop = std::pin::pin!(stop);
        let folder = folder.into();
        check_encrypted(&folder, plan.key.as_ref())?;
        if matches!(folder, Location::Object(_)) && !folder.is_folder().await? {
            return Err(invalid_backup(
                &folder,
                "it is a single backup; choose another prefix for the archive",
            ));
        }
        let mut archive = ArchiveFolder::open(folder)?;
        let (mut pause, mut begun) = (PAUSE, false);
        loop {
            let before = archive.catalog.last();
            match self
                .archive_until_failure(&mut archive, plan, &mut begun, stop.as_mut(), &mut on_event)
                .await
            {
                Ok(()) => return Ok(()),
                // Object storage also denies access for a while, for example if a clock is wrong.
                Err(error @ StartError::Rejected(_)) if matches!(archive.folder, Location::Path(_)) => {
                    return Err(error);
                }
                Err(error) if !begun => return Err(error),
                Err(error) => on_event(&ArchiveEvent::Failed { why: error.to_string() }),
            }
            pause = if archive.catalog.last() == before { (pause * 2).min(LONGEST_PAUSE) } else { PAUSE };
            tokio::select! {
                () = stop.as_mut() => return Ok(()),
                () = sleep(pause) => {}
            }
        }
    }

    /// Archives until it is stopped or a failure occurs.
    async fn archive_until_failure<S: Future<Output = ()>>(
        &self,
        archive: &mut ArchiveFolder,
        plan: &ArchivePlan,
        begun: &mut bool,
        mut stop: Pin<&mut S>,
        on_event: &mut impl FnMut(&ArchiveEvent),
    ) -> Result<(), StartError> {
        // A write that has failed may still have created its file.
        tokio::select! {
            () = stop.as_mut() => return Ok(()),
            reloaded = archive.reload() => reloaded?,
        }
        let (header, _) = self.range(current_revision_request()).await?;
        let mut choices: VecDeque<ArchiveFile> = archive.catalog.last().into_iter().collect();
        let mut reason = FullReason::First;
        loop {
            let mut tail = match choices.pop_front() {
                Some(entry) => match archive.tail(entry, plan.key.as_ref(), header.cluster).await {
                    Ok(tail) => tail,
                    Err(StartError::Storage(failed)) => {
                        // Never continue an unreadable file.
                        on_event(&ArchiveEvent::Failed { why: failed.to_string() });
                        let why = "the last file is damaged and can't be continued".into();
                        on_event(&ArchiveEvent::Gap { after: entry.to, why });
                        reason = FullReason::Gap;
                        choices.extend(archive.catalog.next_full(entry));
                        continue;
                    }
                    Err(error) => return Err(error),
                },
                None => tokio::select! {
                    () = stop.as_mut() => return Ok(()),
                    full = self.full(archive, plan, reason, on_event) => full?,
                },
            };
            *begun = true;
            match self.follow(archive, plan, &mut tail, stop.as_mut(), on_event).await? {
                StopReason::Stopped => return Ok(()),
                StopReason::Gap { why, whole } => {
                    let next = archive.catalog.next_full(tail.entry).filter(|_| !whole);
                    on_event(&ArchiveEvent::Gap { after: tail.entry.to, why });
                    reason = FullReason::Gap;
                    choices.extend(next);
                }
            }
        }
    }

    /// Makes a full backup, which the next incremental one may continue.
    async fn full(
        &self,
        archive: &mut ArchiveFolder,
        plan: &ArchivePlan,
        reason: FullReason,
        on_event: &mut impl FnMut(&ArchiveEvent),
    ) -> Result<ArchiveTail, StartError> {
        let written = self.write_full(&archive.folder, plan.key.as_ref()).await?;
        archive.name_full(written, (reason, plan.key.as_ref()), on_event).await
    }

    async fn write_full(
        &self,
        folder: &Location,
        key: Option<&BackupKey>,
    ) -> Result<WrittenFull, StartError> {
        let part = create_partial_file(folder, "full")?;
        let mut content = self.backup_stream(key.is_some()).await?;
        // Use the same clock as for changes, rounded up to a time at which the whole state existed.
        content.info.made = from_seconds(now_seconds() + 1);
        let entry = ArchiveFile::new_in(folder, &content.info);
        let (part, backup) = write_full(part.named(Catalog::file(folder, entry)), content, key).await?;
        raft_kv_types::crash_point!(ArchiveFullWritten);
        Ok(WrittenFull { part, entry, backup })
    }

    /// Archives the changes after `tail`.
    async fn follow<S: Future<Output = ()>>(
        &self,
        archive: &mut ArchiveFolder,
        plan: &ArchivePlan,
        tail: &mut ArchiveTail,
        mut stop: Pin<&mut S>,
        on_event: &mut impl FnMut(&ArchiveEvent),
    ) -> Result<StopReason, StartError> {
        archive.prune(plan, on_event).await;
        // A full backup may have taken a while, so get the current revision.
        let (header, _) = self.range(current_revision_request()).await?;
        let known = KnownTimes { client: self, until: header.revision, page: VecDeque::new() };
        let start_revision = tail.entry.next();
        let request = WatchRequest { start_revision, ..WatchRequest::new(KeyRange::all()) };
        let mut watch = self.watch(request).await?;
        let every = plan.every.max(SHORTEST);
        let mut tick = interval_at(Instant::now() + every / 2, every);
        tick.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let folder = archive.folder.clone();
        let (mut making, mut retry): (Option<FullBackupTask<'_>>, _) = (None, Instant::now());
        let (assembler, waiting) = (RevisionAssembler::default(), PendingChanges::default());
        let mut session = ArchiveSession { archive, plan, tail, header, assembler, waiting, known, on_event };
        let ended = loop {
            let due = session.waiting.since.map(|since| since + every);
            let paused = tokio::select! {
                () = stop.as_mut() => Some(StopReason::Stopped),
                batch = watch.next() => match batch {
                    Ok(batch) => session.take(batch).await?,
                    Err(error) => break Err(error.into()),
                },
                () = at(due) => {
                    session.close().await?;
                    None
                }
                full = finished(&mut making) => {
                    making = None;
                    if !session.full(full).await? {
                        retry = Instant::now() + LONGEST_PAUSE;
                    }
                    None
                }
                _ = tick.tick() => {
                    let revision = match self.range(current_revision_request()).await {
                        Ok((now, _)) => now.revision,
                        Err(error) => break Err(error.into()),
                    };
                    let revision = session.look(revision).await;
                    if making.is_none()
                        && Instant::now() >= retry
                        && session.archive.full_is_due(plan, revision).await?
                    {
                        making = Some(Box::pin(self.write_full(&folder, plan.key.as_ref())));
                    }
                    None
                }
            };
            if let Some(pause) = paused {
                break Ok(pause);
            }
        };
        // Write the changes that have arrived, whatever else has failed.
        session.close().await?;
        ended
    }
}

/// The state of the archiver while it follows the changes.
struct ArchiveSession<'a, F> {
    archive: &'a mut ArchiveFolder,
    plan: &'a ArchivePlan,
    tail: &'a mut ArchiveTail,
    header: Header,
    assembler: RevisionAssembler,
    waiting: PendingChanges,
    known: KnownTimes<'a>,
    on_event: &'a mut F,
}

impl<F: FnMut(&ArchiveEvent)> ArchiveSession<'_, F> {
    /// Writes the pending changes to a file, if there are any.
    async fn close(&mut self) -> Result<(), StartError> {
        let PendingChanges { blocks, to, .. } = std::mem::take(&mut self.waiting);
        if blocks.is_empty() {
            return Ok(());
        }
        let by = (&self.header, self.plan.key.as_ref());
        self.archive.close(self.tail, (to, blocks), by, self.on_event).await
    }

    /// Adds changes that the cluster has committed.
    async fn take(&mut self, batch: Option<WatchBatch>) -> Result<Option<StopReason>, StartError> {
        let changes = match self.assembler.take(batch) {
            Assembled::Whole(changes) => changes,
            Assembled::Gone => {
                let why = "the next revisions were compacted before they were archived; if this repeats, keep \
                           more history with `raft-kv quota history`";
                return Ok(Some(gap(why, false)));
            }
            Assembled::TooLarge => {
                return Ok(Some(gap(
                    "the next revision has too many changes for an incremental backup",
                    true,
                )));
            }
        };
        for change in changes {
            let at = self.archive.date(self.known.at(change.revision).await?);
            self.waiting.add(change, at);
            if self.waiting.bytes >= self.plan.every_bytes {
                self.close().await?;
            }
        }
        Ok(None)
    }

    /// Completes a scheduled full backup. Returns whether it succeeded.
    async fn full(&mut self, full: Result<WrittenFull, StartError>) -> Result<bool, StartError> {
        match full {
            Ok(written) => {
                // Write the changes that lead to it first.
                self.close().await?;
                self.archive
                    .name_full(written, (FullReason::Due, self.plan.key.as_ref()), self.on_event)
                    .await?;
                Ok(true)
            }
            Err(error) => {
                (self.on_event)(&ArchiveEvent::Failed { why: format!("the full backup failed: {error}") });
                Ok(false)
            }
        }
    }

    /// Reports the progress and removes obsolete files. Returns the newest known revision.
    async fn look(&mut self, revision: Revision) -> Revision {
        let lag = self.waiting.since.map_or(Duration::ZERO, |since| since.elapsed());
        let (archived, revision) = (self.tail.entry.to, revision.max(self.waiting.to));
        (self.on_event)(&ArchiveEvent::Status(ArchiveStatus { archived, revision, lag }));
        self.archive.prune(self.plan, self.on_event).await;
        revision
    }
}

/// A full backup in progress.
type FullBackupTask<'a> = Pin<Box<dyn Future<Output = Result<WrittenFull, StartError>> + Send + 'a>>;

fn gap(why: &str, whole: bool) -> StopReason {
    StopReason::Gap { why: why.into(), whole }
}

async fn at(when: Option<Instant>) {
    match when {
        Some(when) => sleep_until(when).await,
        None => std::future::pending().await,
    }
}

async fn finished(making: &mut Option<FullBackupTask<'_>>) -> Result<WrittenFull, StartError> {
    match making {
        Some(making) => making.await,
        None => std::future::pending().await,
    }
}
