//! The archiver. It watches the cluster, and writes the changes to a new file whenever enough bytes
//! have accumulated or enough time has passed. It also makes full backups, both regularly and after
//! gaps, and removes obsolete files.
//!
//! A file receives its final name only once it is complete and durable. The files are the
//! archiver's only state, so after any failure it starts again from what is in the directory.
//!
//! The archiver must never continue after a revision that cannot be restored from the files. Before
//! it writes keys, it must also fetch all other changes up to their revision, or an earlier
//! revocation could be missing from the archive.

mod changes;
mod reports;

use std::pin::Pin;
use std::time::Duration;

use bytes::Bytes;
use raft_kv_formats::messages::{AuthoredBatch, BackupInfo};
use raft_kv_pki::BackupKey;
use raft_kv_store::archive::Position;
use raft_kv_types::advice::Advice;
use raft_kv_types::backoff::Backoff;
use raft_kv_types::error::Rejection;
use raft_kv_types::time::{from_seconds, to_millis};
use raft_kv_types::{ClusterId, KeyRange, Revision, WatchRequest};
use tokio::time::{Instant, MissedTickBehavior, interval_at, sleep, timeout};

use self::changes::Target;
use self::reports::ArchiverReporter;
use crate::backup::archive::catalog::{ArchiveFile, Catalog};
use crate::backup::archive::dir::{ArchiveDir, ArchiveTail, WrittenFull, create_partial_file};
use crate::backup::archive::plan::{ArchiveEvent, ArchivePlan, ArchiveStatus, FullReason};
use crate::backup::clocks::{agreed_time, misdated};
use crate::backup::incremental::{
    ArchiveEnd, Assembled, RevisionAssembler, current_revision_request,
};
use crate::backup::location::{Location, invalid_backup};
use crate::backup::partial_file::check_encrypted;
use crate::backup::secrets::Encryption;
use crate::client::{Client, Watch, write_full};
use crate::error::BackupError;
use crate::member::clock::now_millis;

/// The first pause after a failure. It doubles up to [`MAX_BACKOFF`].
const INITIAL_BACKOFF: Duration = Duration::from_millis(500);
const MAX_BACKOFF: Duration = Duration::from_secs(30);
/// The minimum time between two files, unless the size limit is reached.
const SHORTEST: Duration = Duration::from_millis(10);
/// The archiver checks for removed files at this multiple of [`ArchivePlan::every`], or every
/// [`LONGEST_CHECK_PAUSE`] if that is shorter.
const CHECK_FACTOR: u32 = 30;
const LONGEST_CHECK_PAUSE: Duration = Duration::from_secs(300);
/// How long an archiver keeps trying to archive the last changes after it is told to stop.
const STOP_TIMEOUT: Duration = Duration::from_secs(10);

/// Revisions that are not in a file yet.
#[derive(Default)]
struct PendingChanges {
    revisions: Vec<PendingRevision>,
    bytes: u64,
}

struct PendingRevision {
    revision: Revision,
    /// The time of the revision, in milliseconds since the Unix epoch.
    at: i64,
    block: Bytes,
}

/// The progress of an archiver, which is kept when it retries after a failure.
struct ArchiveProgress<'a> {
    /// Whether the archiver has found or written a file to continue from. Failures before that
    /// point are fatal, while later failures are retried.
    has_begun: bool,
    /// The last revision that is in a file.
    archived: Revision,
    /// The last revision that the cluster is known to have.
    revision: Revision,
    /// The files contain all changes that were acknowledged before this time. Initially, this is
    /// when the archiver started.
    complete_at: Instant,
    reporter: &'a ArchiverReporter,
}

impl ArchiveProgress<'_> {
    /// Notes that the archiver has a file to continue, which ends at the revision `archived`.
    fn continue_after(&mut self, archived: Revision, cluster_revision: Revision) {
        self.has_begun = true;
        self.archived = archived;
        self.revision = cluster_revision.max(archived);
    }

    fn status(&self) -> ArchiveEvent {
        let Self { archived, revision, complete_at, .. } = *self;
        ArchiveEvent::Status(ArchiveStatus { archived, revision, lag: complete_at.elapsed() })
    }
}

/// Why the archiver stopped following the changes.
enum StopReason {
    Stopped,
    /// The next revisions were compacted or are too large.
    Gap {
        why: String,
        /// Whether a new full backup is needed even if the archive already contains a later one.
        needs_new_full: bool,
    },
}

impl Client {
    /// Continuously archives the cluster to `dir` until `stop` completes. A new archive begins
    /// with a full backup, which is followed by files that contain the changes. If the archive
    /// already exists, the archiver continues where its files end. The directory is created if
    /// necessary.
    ///
    /// To read an archive, use [`restore_backup`](crate::backups::restore_backup) or
    /// [`verify_archive`](crate::backups::verify_archive). Only one archiver at a time can use a
    /// local directory. Several archivers can share a prefix in object storage, in which case each
    /// of them writes all changes.
    ///
    /// The archiver needs the same permissions as [`backup`](Self::backup), and reports what it
    /// does to `on_event`. Once it has started successfully, it reports failures of the disk, the
    /// object storage or the cluster as events, and retries indefinitely.
    ///
    /// The archiver reports its progress to the cluster. From then on, the cluster raises the alert
    /// `backup-overdue` whenever the reports stop, until you call
    /// [`retire_archiver`](Self::retire_archiver).
    ///
    /// ```no_run
    /// # async fn example(client: raft_kv::Client) -> Result<(), raft_kv::backups::BackupError> {
    /// use std::path::Path;
    ///
    /// use raft_kv::backups::{ArchiveEvent, ArchivePlan};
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
    /// Returns [`BackupError::Rejected`] if the directory is unusable, is in use or contains
    /// another cluster's archive, or if the caller lacks permission. The key is also rejected if it
    /// is wrong, predates a key compromise, or is missing for object storage. Any other
    /// [`BackupError`] means that the archiver could not start, for example because the cluster is
    /// unreachable.
    ///
    /// If the future is dropped, the next archiver continues after the last complete file.
    pub async fn archive(
        &self,
        dir: impl Into<Location>,
        plan: &ArchivePlan,
        stop: impl Future<Output = ()>,
        mut on_event: impl FnMut(&ArchiveEvent),
    ) -> Result<(), BackupError> {
        let reporter = ArchiverReporter::new(plan);
        let on_event = |event: &ArchiveEvent| {
            reporter.note_event(event);
            on_event(event);
        };

        let archiving = self.archive_with_retries(dir.into(), plan, stop, &reporter, on_event);
        let result = tokio::select! {
            result = archiving => result,
            never = reporter.run(self) => never,
        };

        if let Err(error) = &result {
            reporter.note_failure(&error.to_string());
        }
        reporter.finish(self).await;
        result
    }

    /// Archives until the archiver is stopped, or until a failure occurs that a retry cannot
    /// resolve.
    async fn archive_with_retries(
        &self,
        dir: Location,
        plan: &ArchivePlan,
        stop: impl Future<Output = ()>,
        reporter: &ArchiverReporter,
        mut on_event: impl FnMut(&ArchiveEvent),
    ) -> Result<(), BackupError> {
        let mut stop = std::pin::pin!(stop);
        self.check_archive_plan(&dir, plan).await?;

        let mut archive = ArchiveDir::open(dir)?;
        let mut backoff = Backoff::new(INITIAL_BACKOFF, MAX_BACKOFF);
        let mut progress = ArchiveProgress {
            has_begun: false,
            archived: 0,
            revision: 0,
            complete_at: Instant::now(),
            reporter,
        };

        loop {
            let last_before = archive.catalog.last();
            let result = self
                .archive_until_failure(
                    &mut archive,
                    plan,
                    &mut progress,
                    stop.as_mut(),
                    &mut on_event,
                )
                .await;
            let Err(error) = result else { return Ok(()) };

            if progress.has_begun {
                record_if_shut_out(&archive, plan, &error, &mut on_event).await;
            }
            let why = retry_or_give_up(error, &archive.dir, plan, progress.has_begun)?;
            on_event(&ArchiveEvent::Failed { why });
            on_event(&progress.status());

            let has_new_file = archive.catalog.last() != last_before;
            if has_new_file {
                backoff.reset();
            }
            tokio::select! {
                () = stop.as_mut() => return Ok(()),
                () = sleep(backoff.next_pause()) => {}
            }
        }
    }

    /// Rejects a location that is not an archive, and a plan that lacks a required key.
    async fn check_archive_plan(
        &self,
        dir: &Location,
        plan: &ArchivePlan,
    ) -> Result<(), BackupError> {
        check_encrypted(dir, plan.key.as_ref())?;
        if dir.is_in_object_storage() && !dir.is_dir().await? {
            let why = "it is a single backup; choose another prefix for the archive";
            return Err(invalid_backup(dir, why));
        }

        if plan.key.is_none() {
            Encryption::new(None, plan.allow_loss).check(self.archive_status().await?.needs_key)?;
        }
        Ok(())
    }

    /// Archives until it is stopped or a failure occurs.
    async fn archive_until_failure<S: Future<Output = ()>>(
        &self,
        archive: &mut ArchiveDir,
        plan: &ArchivePlan,
        progress: &mut ArchiveProgress<'_>,
        mut stop: Pin<&mut S>,
        on_event: &mut impl FnMut(&ArchiveEvent),
    ) -> Result<(), BackupError> {
        // A write that has failed may still have created its file.
        tokio::select! {
            () = stop.as_mut() => return Ok(()),
            reloaded = archive.reload() => reloaded?,
        }

        let header = self.range(current_revision_request()).await?.header;
        archive.set_clock(self.agreed_time().await?)?;

        // The file to continue. Without one, the archiver makes a full backup.
        let mut candidate = archive.catalog.last();
        let mut reason = FullReason::First;
        loop {
            let mut tail = match candidate.take() {
                Some(entry) => match archive.tail(entry, plan.key.as_ref(), header.cluster).await {
                    Ok(tail) => tail,
                    Err(BackupError::Damaged(failed) | BackupError::Storage(failed)) => {
                        // Never continue an unreadable file.
                        on_event(&ArchiveEvent::Failed { why: failed.to_string() });
                        let why = "the last file is damaged and can't be continued".into();
                        on_event(&ArchiveEvent::Gap { after: entry.to.revision, why });
                        reason = FullReason::Gap;
                        candidate = archive.catalog.next_full(entry);
                        continue;
                    }
                    Err(error) => return Err(error),
                },
                None => tokio::select! {
                    () = stop.as_mut() => return Ok(()),
                    full = self.full(archive, plan, reason, on_event) => full?,
                },
            };

            if !progress.has_begun
                && let Some(why) = archive.lost_end(plan.key.as_ref()).await?
            {
                let why = format!("the archive was shortened: {why}");
                on_event(&ArchiveEvent::Failed { why });
            }
            progress.continue_after(tail.entry.to.revision, header.revision);

            if let Some(after) = archive.catalog.broken_after(tail.entry.to) {
                let why = "files were removed, so the changes after them can't be restored".into();
                on_event(&ArchiveEvent::Gap { after, why });
                reason = FullReason::Gap;
                continue;
            }

            let start = (header.cluster, &mut tail);
            let ended =
                self.follow(archive, plan, start, progress, stop.as_mut(), on_event).await?;
            let StopReason::Gap { why, needs_new_full } = ended else { return Ok(()) };

            if !needs_new_full {
                candidate = archive.catalog.next_full(tail.entry);
            }
            on_event(&ArchiveEvent::Gap { after: tail.entry.to.revision, why });
            reason = FullReason::Gap;
        }
    }

    /// Makes a full backup, from which the next incremental backup can continue.
    async fn full(
        &self,
        archive: &mut ArchiveDir,
        plan: &ArchivePlan,
        reason: FullReason,
        on_event: &mut impl FnMut(&ArchiveEvent),
    ) -> Result<ArchiveTail, BackupError> {
        let written = self.write_full(&archive.dir, plan.key.as_ref()).await?;
        archive.name_full(written, (reason, plan.key.as_ref()), on_event).await
    }

    async fn write_full(
        &self,
        dir: &Location,
        key: Option<&BackupKey>,
    ) -> Result<WrittenFull, BackupError> {
        let part = create_partial_file(dir, "full")?;

        let before = now_millis();
        let mut content = self.backup_stream(key).await?;

        // Use the same clock as for changes, rounded up to a time at which the whole state existed.
        let made_at = agreed_time(before..=now_millis(), to_millis(content.info.made))?;
        content.info.made = from_seconds(made_at / 1000 + 1);

        let entry = ArchiveFile::new_in(dir, &content.info);
        let (part, backup) =
            write_full(part.named(Catalog::file(dir, entry)), content, key).await?;
        raft_kv_types::crash_point!(ArchiveFullWritten);
        Ok(WrittenFull { part, entry, backup })
    }

    /// Archives the changes after `tail`.
    async fn follow<S: Future<Output = ()>>(
        &self,
        archive: &mut ArchiveDir,
        plan: &ArchivePlan,
        (cluster, tail): (ClusterId, &mut ArchiveTail),
        progress: &mut ArchiveProgress<'_>,
        mut stop: Pin<&mut S>,
        on_event: &mut impl FnMut(&ArchiveEvent),
    ) -> Result<StopReason, BackupError> {
        archive.prune(plan, on_event).await;
        let start_revision = tail.entry.next();
        let request = WatchRequest { start_revision, ..WatchRequest::new(KeyRange::all()) };
        let mut watch = self.open_watch(request, true).await?;

        let every = plan.every.max(SHORTEST);
        let mut tick = interval_at(Instant::now() + every / 2, every);
        tick.set_missed_tick_behavior(MissedTickBehavior::Delay);

        // Full backups and the check for removed files run while changes are archived.
        let dir = archive.dir.clone();
        let mut full_backup: Option<Task<'_, WrittenFull>> = None;
        let mut earliest_full = Instant::now();
        let check_pause = every.saturating_mul(CHECK_FACTOR).min(LONGEST_CHECK_PAUSE);
        let mut file_check: Option<Task<'_, ()>> = None;
        let mut next_check = Instant::now() + check_pause;

        let mut session = ArchiveSession {
            client: self,
            cluster,
            archive,
            plan,
            tail,
            progress,
            assembler: RevisionAssembler::after(start_revision - 1),
            waiting: PendingChanges::default(),
            target: None,
            full: None,
            has_reported_clock: false,
            on_event,
        };

        loop {
            tokio::select! {
                () = stop.as_mut() => break,
                batch = watch.next_with_authors() => {
                    if let Some(gap) = session.take(batch?).await? {
                        // Write the changes before the gap.
                        session.close().await?;
                        return Ok(gap);
                    }
                }
                full = finished(&mut full_backup) => {
                    full_backup = None;
                    match full {
                        Ok(written) => {
                            session.full = Some(written);
                            session.look().await?;
                        }
                        Err(error) => {
                            let why = format!("the full backup failed: {error}");
                            session.progress.reporter.set_full_backup_failure(Some(&why));
                            session.report_failure(why);
                            earliest_full = Instant::now() + MAX_BACKOFF;
                        }
                    }
                }
                checked = finished(&mut file_check) => {
                    checked?;
                    file_check = None;
                    next_check = Instant::now() + check_pause;
                }
                _ = tick.tick() => {
                    session.look().await?;
                    session.report().await;

                    let written = session.tail.entry.to;
                    if file_check.is_none() && Instant::now() >= next_check {
                        file_check = Some(Box::pin(session.archive.check_files(written)));
                    }

                    let is_making_full = full_backup.is_some() || session.full.is_some();
                    let may_begin_full = !is_making_full && Instant::now() >= earliest_full;
                    if may_begin_full && session.archive.full_is_due(plan, written).await? {
                        full_backup = Some(Box::pin(self.write_full(&dir, plan.key.as_ref())));
                    }
                }
            }
        }

        session.archive_last_changes(&mut watch).await?;
        Ok(StopReason::Stopped)
    }
}

/// Records the end of the archive if `error` means that the cluster has revoked the archiver's
/// access.
async fn record_if_shut_out(
    archive: &ArchiveDir,
    plan: &ArchivePlan,
    error: &BackupError,
    on_event: &mut impl FnMut(&ArchiveEvent),
) {
    let BackupError::Rejected(rejection) = error else { return };
    let Some(end) = ArchiveEnd::of(rejection) else { return };

    if let Err(error) = archive.record_end(end, plan.key.as_ref()).await {
        let why = format!("{end}, and that could not be recorded in it: {error}");
        on_event(&ArchiveEvent::Failed { why });
    }
}

/// Decides whether the archiver retries after `error`. Returns the message to report if it does,
/// and the final error if it does not.
fn retry_or_give_up(
    error: BackupError,
    dir: &Location,
    plan: &ArchivePlan,
    has_begun: bool,
) -> Result<String, BackupError> {
    let is_local = matches!(dir, Location::Path(_));

    match error {
        BackupError::Rejected(Rejection::BackupKeyOutdated) => Err(error),
        BackupError::Rejected(Rejection::HandshakeFailed { .. }) if has_begun => {
            Ok(error.to_string())
        }
        // After a key compromise, the certificate may be rejected before the backup key is.
        BackupError::Rejected(
            why @ (Rejection::CertificateRejected { .. } | Rejection::NodeRemoved),
        ) if plan.key.is_some() && is_local => {
            let why = format!(
                "{why}. After `ca rotate --stolen`, also create a key with {}, and start a new \
                 archive with that",
                Advice::NewBackupKey
            );
            Err(Rejection::invalid("archiver", why).into())
        }
        // Object storage can deny access temporarily, for example if a clock is wrong.
        BackupError::Rejected(_) if is_local => Err(error),
        _ if has_begun => Ok(error.to_string()),
        _ => Err(error),
    }
}

/// The state of the archiver while it follows the changes.
struct ArchiveSession<'a, 'r, F> {
    client: &'a Client,
    cluster: ClusterId,
    archive: &'a mut ArchiveDir,
    plan: &'a ArchivePlan,
    tail: &'a mut ArchiveTail,
    progress: &'a mut ArchiveProgress<'r>,
    assembler: RevisionAssembler,
    waiting: PendingChanges,
    /// The state at which the next file will end, unless the file grows too large first. All
    /// waiting revisions are at or before this state.
    target: Option<Target>,
    /// A finished full backup. It receives its final name once all changes before it are in a file.
    full: Option<WrittenFull>,
    /// Whether a revision with an impossible time was reported.
    has_reported_clock: bool,
    on_event: &'a mut F,
}

impl<F: FnMut(&ArchiveEvent)> ArchiveSession<'_, '_, F> {
    /// The last revision that has arrived.
    fn last_revision(&self) -> Revision {
        self.waiting.revisions.last().map_or(self.tail.entry.to.revision, |last| last.revision)
    }

    /// The earliest time that the next revision can have.
    fn earliest_time(&self) -> i64 {
        self.waiting.revisions.last().map_or(self.archive.dated, |last| last.at)
    }

    fn has_reached_target(&self) -> bool {
        self.target.as_ref().is_some_and(|target| target.position.revision == self.last_revision())
    }

    /// Removes and returns the target. If none is set, the cluster's current state is returned
    /// instead.
    async fn take_target(&mut self) -> Result<Target, BackupError> {
        if let Some(target) = self.target.take() {
            return Ok(target);
        }

        let mut target =
            self.client.target(self.cluster, self.tail.entry.to, self.plan.key.as_ref()).await?;
        self.archive.set_clock(target.time)?;
        target.time = target.time.max(self.earliest_time());
        Ok(target)
    }

    /// Archives the current state of the cluster: now, or as soon as its revisions have arrived.
    async fn look(&mut self) -> Result<(), BackupError> {
        self.target = Some(self.take_target().await?);
        if self.has_reached_target() { self.close().await } else { Ok(()) }
    }

    /// Archives all changes up to now, unless there is a gap before them.
    async fn catch_up(&mut self, watch: &mut Watch) -> Result<(), BackupError> {
        // If a target is already set, it may be out of date, so a second round is needed.
        for _ in 0..=usize::from(self.target.is_some()) {
            self.look().await?;
            while self.target.is_some() {
                if self.take(watch.next_with_authors().await?).await?.is_some() {
                    return self.close().await;
                }
            }
        }
        Ok(())
    }

    /// Catches up before the archiver stops. A failure is only reported, unless the cluster has
    /// shut out the archiver, which must be recorded.
    async fn archive_last_changes(&mut self, watch: &mut Watch) -> Result<(), BackupError> {
        let why = match timeout(STOP_TIMEOUT, self.catch_up(watch)).await {
            Ok(Ok(())) => return Ok(()),
            Ok(Err(BackupError::Rejected(why))) if ArchiveEnd::of(&why).is_some() => {
                return Err(why.into());
            }
            Ok(Err(error)) => error.to_string(),
            Err(_) => format!("that took more than {} s", STOP_TIMEOUT.as_secs()),
        };

        self.report_failure(format!("the last changes were not archived: {why}"));
        Ok(())
    }

    /// Writes the waiting revisions to a file, interleaved with the other changes. If nothing has
    /// changed, this only records that the archiver is alive.
    async fn close(&mut self) -> Result<(), BackupError> {
        let mut target = self.take_target().await?;
        let last_revision = self.last_revision();
        let last_time = self.earliest_time();
        let since = self.tail.entry.to;
        let key = self.plan.key.as_ref();
        let revisions = std::mem::take(&mut self.waiting).revisions;

        let has_changes = !revisions.is_empty() || target.has_records();
        if has_changes
            && let Err(loss) = Encryption::new(key, self.plan.allow_loss).check(target.needs_key)
        {
            self.report_failure(loss.to_string());
        }

        let mut blocks = Vec::from_iter(target.keys());
        for PendingRevision { revision, at, block } in revisions {
            blocks.extend(target.records_before(revision, at));
            blocks.push(block);
        }

        // If revisions of the target are still missing, the file ends early and the target stays.
        if last_revision < target.position.revision {
            let end = Position { revision: last_revision, index: target.taken };
            let info = target.info(since, end, last_time);
            self.target = Some(target);
            if last_revision > since.revision {
                self.archive.close(self.tail, (info, blocks), key, self.on_event).await?;
            }
            return Ok(());
        }

        blocks.extend(target.last_records());
        let reached_full = self.full.take_if(|full| full.entry.to <= target.position);
        let leads_to_full = reached_full.as_ref().is_some_and(|full| full.entry.to > since);
        if has_changes || leads_to_full {
            let info = target.info(since, target.position, target.time);
            self.archive.close(self.tail, (info, blocks), key, self.on_event).await?;
        } else {
            let follows = self.tail.digest.clone();
            let last = BackupInfo { follows, ..target.info(since, since, target.time) };
            self.archive.record_alive(last, key).await?;
        }

        self.progress.complete_at = target.requested;
        self.progress.reporter.note_progress(target.time, key.and(Some(target.root)));

        if let Some(full) = reached_full {
            self.archive.name_full(full, (FullReason::Due, key), self.on_event).await?;
        }
        Ok(())
    }

    /// Adds changes that the cluster has committed.
    async fn take(
        &mut self,
        batch: Option<AuthoredBatch>,
    ) -> Result<Option<StopReason>, BackupError> {
        let changes = match self.assembler.take(batch, self.archive.now()) {
            Assembled::Whole(changes) => changes,
            Assembled::Gone => {
                let why = "the next revisions were compacted before they were archived; if this \
                           repeats, keep more history with `raft-kv quota history`";
                return Ok(Some(gap(why)));
            }
            Assembled::Missing => {
                let why = "a revision is missing from the changes that the member has sent; this \
                           is a bug, please report it";
                return Ok(Some(gap(why)));
            }
            Assembled::TooLarge => {
                let why = "the next revision has too many changes for an incremental backup".into();
                return Ok(Some(StopReason::Gap { why, needs_new_full: true }));
            }
        };

        for change in changes {
            // Keep the times in order and out of the future, even if the leader's clock was wrong.
            let (revision, time) = (change.events.revision, change.time);
            let latest = self.target.as_ref().map_or(i64::MAX, |target| target.time);
            let at = time.min(latest).min(self.archive.now()).max(self.earliest_time());
            if !self.has_reported_clock
                && let Some(why) = misdated(revision, time, at)
            {
                self.has_reported_clock = true;
                self.report_failure(why);
            }

            let block = change.blocks(at);
            self.waiting.bytes += block.len() as u64;
            self.waiting.revisions.push(PendingRevision { revision, at, block });
            if self.has_reached_target() || self.waiting.bytes >= self.plan.every_bytes {
                self.close().await?;
            }
        }
        Ok(None)
    }

    fn report_failure(&mut self, why: String) {
        (self.on_event)(&ArchiveEvent::Failed { why });
    }

    /// Reports the progress and removes obsolete files.
    async fn report(&mut self) {
        self.progress.revision =
            self.target.as_ref().map_or(self.last_revision(), |target| target.position.revision);
        self.progress.archived = self.tail.entry.to.revision;
        (self.on_event)(&self.progress.status());
        self.archive.prune(self.plan, self.on_event).await;
    }
}

/// Work that runs concurrently with the archiving of changes.
type Task<'a, T> = Pin<Box<dyn Future<Output = Result<T, BackupError>> + Send + 'a>>;

/// A gap that any later full backup can bridge.
fn gap(why: &str) -> StopReason {
    StopReason::Gap { why: why.into(), needs_new_full: false }
}

async fn finished<T>(task: &mut Option<Task<'_, T>>) -> Result<T, BackupError> {
    match task {
        Some(task) => task.await,
        None => std::future::pending().await,
    }
}
