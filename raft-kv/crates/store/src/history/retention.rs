//! Compacts the history when it exceeds the cluster's [`Retention`].
//!
//! **Size.** Every change adds to a counter, and every history record stores the counter's previous
//! value. The size of the history after any revision can therefore be found with a single read. The
//! limit is enforced while entries are applied, so no writer can outrun it.
//!
//! **Oversized revisions.** A single revision, typically a mass delete, can exceed the limit on its
//! own. However, it is also the revision that someone is most likely to roll back. The size limit
//! therefore spares it for [`OVERSIZED_REVISION_AGE`], unless there is [`DiskPressure`].
//!
//! **Number of revisions.** A busy cluster can create the permitted number within a second. As in
//! etcd, this limit is therefore enforced only every few minutes, by a command of its own, so that
//! paginated lists and resumed watches are rarely overtaken.
//!
//! **Age.** The timestamps of revisions are not used, because a wrong system clock must not delete
//! history early. Instead, leaders report the time that has elapsed on their monotonic clocks, and
//! the state adds it up. A restart or a leader change loses only the time since the last report.

use std::time::Duration;

use bytes::Bytes;
use raft_kv_types::error::StorageFailure;
use raft_kv_types::{HistoryBytes, HistoryUsage, Retention, Revision, wire_struct};

use super::compact::compact_to;
use super::gaps::Gaps;
use super::points::pins;
use super::retention_record::{DiskPressure, DiskShare, RetentionRecord};
use crate::apply::batch::{AppliedState, ApplyBatch};
use crate::apply::error::ApplyError;
use crate::command::{CommandResponse, RetentionChange};
use crate::limits::OVERSIZED_REVISION_AGE;
use crate::members;
use crate::quota::live_usage::LiveUsage;
use crate::tables::format::{LogRecord, load, load_meta, log_key, meta, split_log};
use crate::tables::{StateView, Table};

/// The size is checked whenever the history has grown by this fraction of its limit.
const SIZE_STEPS: u64 = 16;
/// The number of revisions whose age is tracked, roughly.
const AGE_STEPS: u32 = 20;
/// How many times leaders report the elapsed time within the retention period. They report it at
/// least once per [`LONGEST_REPORT_INTERVAL`].
const REPORTS_PER_AGE: u32 = 100;
const LONGEST_REPORT_INTERVAL: Duration = Duration::from_secs(600);

/// A revision, and a lower bound on its age.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
struct RevisionAge {
    revision: Revision,
    age: Duration,
}
wire_struct!(RevisionAge { revision, age as micros });

/// A history record that exceeds the size limit on its own.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
struct Oversized {
    /// The last revision before the record.
    previous: Revision,
    /// The last revision in the record.
    last: Revision,
    bytes: u64,
    /// A lower bound on the record's age.
    age: Duration,
    /// Whether the leader has yet to report the time. Its first report does not count, because part
    /// of that time passed before the record was made.
    is_new: bool,
}
wire_struct!(Oversized { previous, last, bytes, age as micros, is_new });

/// Returns the known ages, the oldest revision first.
fn ages(view: &dyn StateView) -> Result<Vec<RevisionAge>, StorageFailure> {
    Ok(load(view, Table::Meta, meta::REVISION_AGES)?.unwrap_or_default())
}

/// Applies a validated change, and compacts what exceeds the limits afterwards.
pub fn change(
    batch: &mut ApplyBatch,
    change: &RetentionChange,
) -> Result<CommandResponse, ApplyError> {
    let mut record = RetentionRecord::load(batch.view())?;
    match change {
        RetentionChange::Set(retention) => record.retention = *retention,
        RetentionChange::Options { member, retention } => {
            let members = members::records(batch.view())?;
            record.options.retain(|name, _| members.iter().any(|member| member.name == *name));
            let before = record.options.insert(member.clone(), *retention);
            if !record.is_chosen || before.is_some_and(|before| before != *retention) {
                record.retention = *retention;
            }
        }
        // Another leader may have reported the same time.
        RetentionChange::Enforce { term: measured, .. } if *measured != batch.entry.term => {}
        RetentionChange::Enforce { elapsed, .. } => add_time(batch, *elapsed)?,
        RetentionChange::LimitRevisions => {}
        RetentionChange::DiskShare(share) => record.disk_share = *share,
    }

    let sets_limits = matches!(change, RetentionChange::Set(_) | RetentionChange::Options { .. });
    record.is_chosen |= sets_limits;
    if sets_limits || matches!(change, RetentionChange::DiskShare(_)) {
        batch.state.retention = record.retention;
        batch.state.disk_share = record.disk_share;
        batch.overlay.put(Table::Meta, meta::RETENTION, &record);
    }

    note_oversized(batch)?;
    let history = History::of(batch);
    let mut target = history.oldest_by_size_and_age()?;
    if sets_limits || *change == RetentionChange::LimitRevisions {
        target = target.max(history.oldest_by_number()?);
    }
    compact_beyond(batch, target);
    Ok(CommandResponse::Done)
}

/// Adds the time that the leader has reported to the ages of the tracked revisions.
fn add_time(batch: &mut ApplyBatch, elapsed: Duration) -> Result<(), StorageFailure> {
    let mut oversized = History::of(batch).oversized()?;
    if !oversized.is_empty() {
        for record in &mut oversized {
            if !std::mem::take(&mut record.is_new) {
                record.age = record.age.saturating_add(elapsed);
            }
        }
        batch.overlay.put(Table::Meta, meta::OVERSIZED, &oversized);
    }

    let Some(max_age) = batch.state.retention.age else { return Ok(()) };
    let mut ages = ages(batch.view())?;
    ages.retain(|known| known.revision > batch.state.compacted);
    for known in ages.iter_mut() {
        known.age = known.age.saturating_add(elapsed);
    }

    if ages
        .last()
        .is_none_or(|last| last.revision < batch.state.revision && last.age >= max_age / AGE_STEPS)
    {
        ages.push(RevisionAge { revision: batch.state.revision, age: Duration::ZERO });
    }

    batch.overlay.put(Table::Meta, meta::REVISION_AGES, &ages);
    Ok(())
}

/// Enforces the size limit after an entry. `before` is the value of [`LiveUsage::history`] before
/// that entry.
pub fn limit_size(batch: &mut ApplyBatch, before: u64) -> Result<(), StorageFailure> {
    let Some(max_bytes) = History::of(batch).max_bytes else { return Ok(()) };
    let step = (max_bytes / SIZE_STEPS).max(1);
    if before / step == batch.state.used.history / step {
        return Ok(());
    }

    note_oversized(batch)?;
    let target = History::of(batch).oldest_by_size()?;
    compact_beyond(batch, target);
    Ok(())
}

/// Starts the clock for an oversized record that has just been written, or that exceeds a newly
/// lowered limit. Such a record fills the limit on its own, so no older record is within the limit.
fn note_oversized(batch: &mut ApplyBatch) -> Result<(), StorageFailure> {
    let history = History::of(batch);
    let Some(max_bytes) = history.max_bytes else { return Ok(()) };

    let previous = history.oldest_within(max_bytes)?;
    let Some((key, _)) = history.record_after(previous)? else { return Ok(()) };
    let (last, _) = split_log(&key)?;
    let bytes = history.bytes_after(previous)?.saturating_sub(history.bytes_after(last)?);

    let mut oversized = history.oversized()?;
    if bytes > max_bytes && oversized.last().is_none_or(|known| known.last < last) {
        oversized.push(Oversized { previous, last, bytes, age: Duration::ZERO, is_new: true });
        batch.overlay.put(Table::Meta, meta::OVERSIZED, &oversized);
    }
    Ok(())
}

/// Compacts up to `target` if that removes anything. The first revision has no changes.
fn compact_beyond(batch: &mut ApplyBatch, target: Revision) {
    if target > batch.state.compacted.max(1) {
        compact_to(batch, target);
    }
}

/// Returns the size of the history and its limits.
pub fn history_usage(view: &dyn StateView) -> Result<HistoryUsage, StorageFailure> {
    let history = History::load(view)?;
    let History { retention, max_bytes, compacted, .. } = history;
    Ok(HistoryUsage {
        bytes: history.bytes_after(compacted)?,
        retention,
        max_bytes,
        holding_points: pins(view)?.revisions().partition_point(|pin| *pin < compacted) as u64,
    })
}

/// Whether the leader should report that `elapsed` has passed since its last report.
pub fn is_time_report_due(view: &dyn StateView, elapsed: Duration) -> Result<bool, StorageFailure> {
    let history = History::load(view)?;
    let History { retention, revision, compacted, .. } = history;
    let oversized_age = (!history.oversized()?.is_empty()).then_some(OVERSIZED_REVISION_AGE);
    let shortest_age = retention.age.into_iter().chain(oversized_age).min();

    let interval = shortest_age.map(|age| (age / REPORTS_PER_AGE).min(LONGEST_REPORT_INTERVAL));
    // The first revision has no changes.
    Ok(revision > compacted.max(1) && interval.is_some_and(|interval| elapsed >= interval))
}

/// Whether the history exceeds its size limit, and something can be compacted.
pub fn is_compaction_due(view: &dyn StateView) -> Result<bool, StorageFailure> {
    let history = History::load(view)?;
    let History { max_bytes, compacted, .. } = history;

    let bytes = history.bytes_after(compacted)?;
    if max_bytes.is_none_or(|limit| bytes <= limit) {
        return Ok(false);
    }
    Ok(history.oldest_by_size_and_age()? > compacted.max(1))
}

/// Whether the history exceeds the limit on the number of revisions.
pub fn has_too_many_revisions(view: &dyn StateView) -> Result<bool, StorageFailure> {
    let history = History::load(view)?;
    Ok(history.oldest_by_number()? > history.compacted.max(1))
}

/// Returns the limit on the size of the history, in bytes. Small disks do not lower a limit that an
/// operator has chosen explicitly.
fn size_limit(retention: Retention, quota: Option<u64>, disk_share: DiskShare) -> Option<u64> {
    let for_disks = if retention.bytes == HistoryBytes::Auto { disk_share.bytes } else { None };
    retention.max_bytes(quota).into_iter().chain(for_disks).min()
}

/// The history in one state.
#[derive(Clone, Copy)]
struct History<'a> {
    view: &'a dyn StateView,
    retention: Retention,
    /// The size limit, given the current quota and disks.
    max_bytes: Option<u64>,
    pressure: DiskPressure,
    revision: Revision,
    compacted: Revision,
    /// See [`LiveUsage::history`].
    total: u64,
}

impl<'a> History<'a> {
    fn of(batch: &'a ApplyBatch) -> Self {
        let AppliedState { retention, quota, disk_share, revision, compacted, used, .. } =
            batch.state;
        let max_bytes = size_limit(retention, quota, disk_share);
        Self {
            view: batch.view(),
            retention,
            max_bytes,
            pressure: disk_share.pressure,
            revision,
            compacted,
            total: used.history,
        }
    }

    fn load(view: &'a dyn StateView) -> Result<Self, StorageFailure> {
        let RetentionRecord { retention, disk_share, .. } = RetentionRecord::load(view)?;
        let quota: Option<u64> = load_meta(view, meta::QUOTA)?;
        Ok(Self {
            view,
            retention,
            max_bytes: size_limit(retention, quota, disk_share),
            pressure: disk_share.pressure,
            revision: load_meta(view, meta::REVISION)?,
            compacted: load_meta(view, meta::COMPACTED)?,
            total: load_meta::<LiveUsage>(view, meta::USED)?.history,
        })
    }

    /// Returns the revision up to which the limit on the number of revisions requires a compaction.
    fn oldest_by_number(&self) -> Result<Revision, StorageFailure> {
        let Some(count) = self.retention.revisions else { return Ok(self.compacted) };
        Ok(Gaps::load(self.view)?.count_back(self.revision, count))
    }

    /// Returns the revision up to which the limits on size and age require a compaction. It may
    /// already be compacted.
    fn oldest_by_size_and_age(&self) -> Result<Revision, StorageFailure> {
        let mut oldest = self.oldest_by_size()?;
        if let Some(max_age) = self.retention.age
            && let Some(too_old) = ages(self.view)?.iter().rfind(|known| known.age >= max_age)
        {
            oldest = oldest.max(too_old.revision);
        }
        Ok(oldest)
    }

    /// Returns the revision up to which the size limit requires a compaction.
    fn oldest_by_size(&self) -> Result<Revision, StorageFailure> {
        let Some(max_bytes) = self.max_bytes else { return Ok(self.compacted) };
        let mut oldest = self.oldest_within(max_bytes)?;

        for Oversized { previous, last, age, .. } in self.oversized()? {
            let is_due = self.pressure == DiskPressure::Low || age >= OVERSIZED_REVISION_AGE;
            if is_due {
                oldest = oldest.max(last);
            } else if self.pressure == DiskPressure::None {
                return Ok(oldest.min(previous).max(self.compacted));
            }
        }
        Ok(oldest)
    }

    /// The oversized records that are not compacted, oldest first. A record no longer counts if the
    /// limit has been raised above its size.
    fn oversized(&self) -> Result<Vec<Oversized>, StorageFailure> {
        let mut records: Vec<Oversized> =
            load(self.view, Table::Meta, meta::OVERSIZED)?.unwrap_or_default();
        let max_bytes = self.max_bytes.unwrap_or(u64::MAX);
        records.retain(|record| record.last > self.compacted && record.bytes > max_bytes);
        Ok(records)
    }

    /// The last revision before the newest records that together nearly fill `max_bytes`. The oldest
    /// of these records may reach beyond the limit.
    fn oldest_within(&self, max_bytes: u64) -> Result<Revision, StorageFailure> {
        let keep = max_bytes - max_bytes / SIZE_STEPS;
        let mut enough = self.compacted.max(0);
        let mut too_little = self.revision;
        if self.bytes_after(enough)? < keep {
            return Ok(self.compacted);
        }

        while too_little - enough > 1 {
            let middle = enough + (too_little - enough) / 2;
            if self.bytes_after(middle)? >= keep { enough = middle } else { too_little = middle }
        }

        // That revision may be in the middle of its record.
        let record = self
            .record_after(enough)?
            .map(|(key, value)| LogRecord::decode(&key, value))
            .transpose()?;
        let first = record.and_then(|record| Some(record.changes.first()?.0));

        // Compacting into a gap would free nothing, and cancel watchers that have missed nothing.
        let gaps = Gaps::load(self.view)?;
        Ok(first.map_or(self.compacted, |first| self.compacted.max(gaps.last_used(first - 1))))
    }

    /// Returns the size of the records with changes after `revision`, plus the size of the versions
    /// that those changes replaced.
    fn bytes_after(&self, revision: Revision) -> Result<u64, StorageFailure> {
        let Some((_, record)) = self.record_after(revision)? else { return Ok(0) };
        Ok(self.total.saturating_sub(LogRecord::history_before(record)?))
    }

    fn record_after(&self, revision: Revision) -> Result<Option<(Bytes, Bytes)>, StorageFailure> {
        // The records that a job has staged are not part of the history yet.
        let end = log_key(self.revision + 1, 0);
        self.view.scan(Table::Log, &log_key(revision + 1, 0), Some(&end)).next().transpose()
    }
}
