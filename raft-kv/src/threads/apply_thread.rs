//! Applies committed entries in order, combining all waiting entries into one batch. It then
//! notifies the watchers, and finally the Raft thread. Between batches, it removes versions that a
//! compaction has made obsolete.
//!
//! This work normally happens on the apply thread, because it can take a long time. However,
//! applying a few short entries is faster than waking that thread, so the Raft thread applies such
//! entries itself.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc::{Receiver, Sender};
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use raft_kv_engine::apply::{Applier, ApplyReport, ApplyWork};
use raft_kv_engine::engine::EngineInput;
use raft_kv_rocks::state::StateDb;
use raft_kv_store::{Command, EntryData, LargeRevision, Proposal, StateStore};
use raft_kv_types::codec::{Reader, Wire};
use raft_kv_types::error::{Error, NotDone, StorageFailure};
use raft_kv_types::histogram::Histogram;
use raft_kv_types::{
    CommittedEntry, CommittedPayload, Index, Revision, RevisionEvents, SnapshotMeta, SpaceStatus,
    Txn, TxnOp,
};
use tokio::sync::watch;

use super::audit_lines::AuditLines;
use super::collection_credit::CollectionCredit;
use super::own_kind::OwnKind;
use super::shared::{ApplyThreadMessage, RaftThreadMessage, RaftThreadSender, drain, stopped};
use super::snapshots::IncomingSnapshot;
use super::watch_registry::WatchRegistry;
use crate::internal_limits::LOW_DISK_CHECK_INTERVAL;

/// The maximum number of messages that are taken from the inbox at once.
const MAX_MESSAGES: usize = 256;
/// The maximum number of entries in one batch.
const MAX_ENTRIES: usize = 1024;
/// No more entries are added to a batch after this time. A slow member therefore reports its
/// progress often enough for the leader to measure its speed.
const MAX_BATCH_TIME: Duration = Duration::from_millis(100);
/// How long the thread sleeps when nothing arrives. Only an entry can make more versions obsolete.
const IDLE: Duration = Duration::from_secs(3600);
/// While entries keep arriving, old versions are removed in one step for every this many changes. A
/// change leaves at most four records to remove, so the removal keeps up with any writer.
const CHANGES_PER_COLLECTION: usize = raft_kv_store::limits::COMPACT_STEP_KEYS / 4;
/// The maximum number of removal steps before the next entries are applied.
const MAX_COLLECTIONS: usize = 100;
/// The limits on what the Raft thread applies itself: the number of entries, and the proposals,
/// keys and bytes in each entry. Keys are limited because their values may have to be read from
/// disk.
const MAX_DIRECT_ENTRIES: usize = 4;
const MAX_DIRECT_PROPOSALS: u32 = 4;
const MAX_DIRECT_KEYS: usize = 12;
const MAX_DIRECT_BYTES: usize = 16 * 1024;
/// If applying takes longer than this, the Raft thread stops applying entries itself until it is
/// fast again.
const MAX_DIRECT_TIME: Duration = Duration::from_millis(2);

/// The queue through which the Raft thread passes work to the apply stage, in order.
pub(super) struct ApplyQueue {
    stage: Arc<Mutex<ApplyStage>>,
    /// See [`ApplyStage::slow`].
    slow: Arc<AtomicBool>,
    to_thread: Sender<ApplyThreadMessage>,
    /// The last entry that was sent to the apply thread.
    sent: Index,
    /// The entries that the Raft thread applies itself.
    direct: Vec<CommittedEntry>,
}

impl ApplyQueue {
    pub(super) fn new(
        stage: Arc<Mutex<ApplyStage>>,
        to_thread: Sender<ApplyThreadMessage>,
    ) -> Self {
        let slow = stage.lock().slow.clone();
        Self { stage, slow, to_thread, sent: 0, direct: Vec::new() }
    }

    /// Adds work. `applied` is the last entry that was reported as applied. Short entries wait for
    /// [`apply`](Self::apply) unless the thread is still busy with earlier ones.
    pub(super) fn push(&mut self, work: ApplyWork, applied: Index) {
        let is_free = self.sent <= applied && !self.slow.load(Ordering::Relaxed);
        let room = if is_free { MAX_DIRECT_ENTRIES.saturating_sub(self.direct.len()) } else { 0 };
        let fits =
            |entries: &[CommittedEntry]| entries.len() <= room && entries.iter().all(is_short);

        match work {
            ApplyWork::Entries(entries) if fits(&entries) => self.direct.extend(entries),
            work => self.send(ApplyThreadMessage::Work(work)),
        }
    }

    /// Passes a message to the apply thread, after all earlier work.
    pub(super) fn send(&mut self, message: ApplyThreadMessage) {
        let direct = std::mem::take(&mut self.direct);
        if !direct.is_empty() {
            self.send(ApplyThreadMessage::Work(ApplyWork::Entries(direct)));
        }

        match &message {
            ApplyThreadMessage::Work(ApplyWork::Entries(entries)) => {
                self.sent = entries.last().map_or(self.sent, |last| last.index);
            }
            ApplyThreadMessage::Work(ApplyWork::Install(meta)) => self.sent = meta.index,
            _ => {}
        }

        // The thread runs until it is told to end, or until it has reported a failure.
        let _ = self.to_thread.send(message);
    }

    /// Whether short entries wait for [`apply`](Self::apply).
    pub(super) fn has_direct(&self) -> bool {
        !self.direct.is_empty()
    }

    /// Applies the short entries on the calling thread. They are passed to the apply thread instead
    /// if that thread is busy, or if the write buffer is so full that they might have to wait for a
    /// flush.
    pub(super) fn apply(&mut self) -> Result<(), StorageFailure> {
        if self.direct.is_empty() {
            return Ok(());
        }

        let entries = std::mem::take(&mut self.direct);
        if let Some(mut stage) = self.stage.try_lock()
            && !stage.state.is_flush_due()
        {
            let compacted = stage.applier.compacted();
            stage.apply(entries)?;
            if stage.applier.compacted() != compacted {
                // The history has reached its limit. This wakes the thread, which removes the old
                // versions.
                let wake = ApplyThreadMessage::Work(ApplyWork::Entries(Vec::new()));
                let _ = self.to_thread.send(wake);
            }
            return Ok(());
        }

        self.send(ApplyThreadMessage::Work(ApplyWork::Entries(entries)));
        Ok(())
    }
}

/// Whether applying an entry takes less time than waking another thread.
fn is_short(entry: &CommittedEntry) -> bool {
    let CommittedPayload::Proposals(data) = &entry.payload else { return false };

    // A list begins with its length, so most long entries need not be decoded. The first entry of a
    // leader is empty.
    let count = u32::decode(&mut Reader::new(data.clone())).unwrap_or(0);
    if count > MAX_DIRECT_PROPOSALS || data.len() > MAX_DIRECT_BYTES {
        return false;
    }

    let proposals = EntryData::from_bytes(data.clone()).unwrap_or_default().proposals;
    let keys: usize = proposals.iter().map(|proposal| keys_in(&proposal.command)).sum();
    keys <= MAX_DIRECT_KEYS && proposals.iter().all(names_its_keys)
}

/// Whether a proposal is an ordinary write whose cost is known without reading the state.
fn names_its_keys(Proposal { command, .. }: &Proposal) -> bool {
    let is_ordinary = matches!(
        command,
        Command::Put(_) | Command::Txn(_) | Command::Delete(_) | Command::LeaseGrant { .. }
    );
    is_ordinary && !raft_kv_store::read::depends_on_keys(command)
}

/// The number of keys that a command without ranges reads or changes.
fn keys_in(command: &Command) -> usize {
    fn in_txn(request: &Txn) -> usize {
        let of = |op: &TxnOp| if let TxnOp::Txn(nested) = op { in_txn(nested) } else { 1 };
        request.compares.len()
            + request.success.iter().chain(&request.failure).map(of).sum::<usize>()
    }
    if let Command::Txn(request) = command { in_txn(request) } else { 1 }
}

/// The state that is needed to apply entries. It is locked while entries are applied or old
/// versions are removed.
pub(super) struct ApplyStage {
    pub(super) applier: Applier<StateDb>,
    pub(super) audit: AuditLines,
    pub(super) state: StateDb,
    pub(super) watches: Arc<WatchRegistry>,
    pub(super) incoming: Arc<IncomingSnapshot>,
    pub(super) back: RaftThreadSender,
    pub(super) collected: watch::Sender<Revision>,
    pub(super) collection_credit: Arc<CollectionCredit>,
    /// The index that identifies the running job.
    pub(super) job: watch::Sender<Option<Index>>,
    pub(super) auth: watch::Sender<u64>,
    pub(super) auth_enabled: Arc<AtomicBool>,
    pub(super) trust: watch::Sender<u64>,
    pub(super) space: Arc<Mutex<SpaceStatus>>,
    pub(super) own_kind: Arc<OwnKind>,
    /// Why the loop ended, once it has.
    pub(super) ended: watch::Sender<Option<Error>>,
    /// Whether the last entries took longer than [`MAX_DIRECT_TIME`].
    pub(super) slow: Arc<AtomicBool>,
    pub(super) durations: Histogram,
    pub(super) counts: Arc<super::durations::EventCounts>,
    /// The number of changes for which no removal step has been taken yet.
    pub(super) uncollected_changes: usize,
}

impl ApplyStage {
    /// The main loop of the apply thread.
    pub(super) fn run(stage: &Mutex<Self>, inbox: &Receiver<ApplyThreadMessage>) {
        let credit = stage.lock().collection_credit.clone();
        let mut more_to_collect = true;
        let result = loop {
            let pause = match more_to_collect {
                true if credit.is_used_up() => LOW_DISK_CHECK_INTERVAL,
                true => Duration::ZERO,
                false => IDLE,
            };
            let until = Instant::now() + pause;

            let Some(arrived) = drain(inbox, until, MAX_MESSAGES) else { break Ok(()) };
            match stage.lock().handle(arrived) {
                Ok(Some(more)) => more_to_collect = more,
                Ok(None) => break Ok(()),
                Err(failed) => break Err(failed),
            }
        };

        if let Err(failed) = result {
            let stage = stage.lock();
            // A shutdown is not clean if the last flush fails.
            stage.ended.send_if_modified(|end_state| {
                let clean = *end_state == Some(Error::NotDone(NotDone::ShuttingDown));
                if clean {
                    *end_state = Some(stopped(&failed));
                }
                clean
            });
            // The Raft thread may have ended in the meantime.
            let _ = stage.back.send(RaftThreadMessage::StorageFailed(failed));
        }
    }

    /// Handles the messages that have arrived, or removes old versions if there are none. Returns
    /// whether more versions may need to be removed, or `None` if the thread should exit.
    fn handle(&mut self, arrived: Vec<ApplyThreadMessage>) -> Result<Option<bool>, StorageFailure> {
        if arrived.is_empty() {
            return self.collect().map(Some);
        }

        // Consecutive entries share a batch, and any other message completes that batch.
        let mut entries: Vec<CommittedEntry> = Vec::new();
        for item in arrived {
            match item {
                ApplyThreadMessage::Work(ApplyWork::Entries(more)) => {
                    entries.extend(more);
                    if entries.len() >= MAX_ENTRIES {
                        self.apply(std::mem::take(&mut entries))?;
                    }
                }
                other => {
                    self.apply(std::mem::take(&mut entries))?;
                    if self.handle_other(other)? {
                        return Ok(None);
                    }
                }
            }
        }
        self.apply(entries)?;

        // A member that is never idle must remove old versions, too.
        let steps = (self.uncollected_changes / CHANGES_PER_COLLECTION).min(MAX_COLLECTIONS);
        for _ in 0..steps {
            if !self.collect()? || self.collection_credit.is_used_up() {
                break;
            }
            self.report_step();
        }
        Ok(Some(true))
    }

    /// Handles any message other than entries. Returns whether the thread should exit.
    fn handle_other(&mut self, item: ApplyThreadMessage) -> Result<bool, StorageFailure> {
        match item {
            ApplyThreadMessage::Work(ApplyWork::Entries(_)) => {
                unreachable!("entries are gathered by the caller")
            }
            ApplyThreadMessage::Work(ApplyWork::Install(meta)) => self.install(&meta)?,
            ApplyThreadMessage::FlushAndEnd => {
                self.state.flush()?;
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// Applies entries in one or more batches of the store, and reports each batch.
    fn apply(&mut self, entries: Vec<CommittedEntry>) -> Result<(), StorageFailure> {
        if entries.is_empty() {
            return Ok(());
        }

        let begun = Instant::now();
        self.applier.want_previous(self.watches.lock().hub.wants_previous());
        let mut in_progress = self.applier.begin(entries);

        let mut batch_begun = begun;
        while self.applier.advance(&mut in_progress, || batch_begun.elapsed() < MAX_BATCH_TIME)? {
            let (report, changes) = self.applier.report_written(&mut in_progress)?;
            self.report(report, changes);
            batch_begun = Instant::now();
        }

        let (report, changes) = self.applier.finish(in_progress)?;
        let took = begun.elapsed();
        self.durations.record(took);
        self.slow.store(took > MAX_DIRECT_TIME, Ordering::Relaxed);
        self.report(report, changes);
        Ok(())
    }

    /// Tells the Raft thread that this stage is making progress, although the applied index has not
    /// advanced.
    fn report_step(&self) {
        // A Raft thread that has ended needs no report.
        let _ = self.back.send(RaftThreadMessage::Input(EngineInput::ApplyStep));
    }

    /// Reports a stored batch to the watchers, and then to the Raft thread.
    fn report(&mut self, mut report: ApplyReport, changes: Vec<RevisionEvents>) {
        self.audit.write(std::mem::take(&mut report.audit));

        let events = changes.iter().flat_map(|change| &change.events);
        let changed_keys = self.counts.add(events.map(|event| event.kind));
        // Changes that were made while there was nothing to remove must not count. They would add
        // up, and cause a long pause after the next compaction.
        if self.applier.has_garbage() {
            self.uncollected_changes += changed_keys;
        }

        self.publish(changes, &report.large);

        self.announce(&report);
        report.flush_due = self.state.is_flush_due();
        report.flush_overdue = report.flush_due && self.state.is_flush_overdue();
        // A Raft thread that has ended needs no report.
        let _ = self.back.send(RaftThreadMessage::Input(EngineInput::Applied(Box::new(report))));
    }

    /// Publishes revisions in order, including large ones whose events are not in memory.
    fn publish(&self, changes: Vec<RevisionEvents>, large_revisions: &[LargeRevision]) {
        let mut changes = changes.into_iter().peekable();
        for large in large_revisions {
            let before =
                std::iter::from_fn(|| changes.next_if(|change| change.revision < large.revision));
            self.watches.publish(before.collect());

            self.watches.publish_large(large);
            self.counts.puts.fetch_add(large.puts, Ordering::Relaxed);
            self.counts.deletes.fetch_add(large.deletes, Ordering::Relaxed);
        }
        self.watches.publish(changes.collect());
    }

    /// Replaces the state with a snapshot that has arrived (thesis, §5.2).
    fn install(&mut self, meta: &SnapshotMeta) -> Result<(), StorageFailure> {
        let dir = self.incoming.take(meta)?;
        tracing::info!(index = meta.index, "installing a snapshot");
        self.state.replace(&dir)?;
        let report = self.applier.installed(meta)?;
        tracing::info!(index = meta.index, revision = report.revision, "installed a snapshot");

        self.watches.replaced(report.revision);

        self.announce(&report);
        let _ = self.back.send(RaftThreadMessage::Input(EngineInput::Applied(Box::new(report))));
        self.incoming.installed();
        Ok(())
    }

    /// Notifies the components that depend on the state: admission control of the free space,
    /// blocked writes of the running job, watches of users and roles, and the certificate renewer
    /// of roots and members.
    fn announce(&self, report: &ApplyReport) {
        *self.space.lock() = report.space;
        self.own_kind.update(report);
        let job = report.job.map(|job| job.index);
        self.job.send_if_modified(|known| std::mem::replace(known, job) != job);

        if let Some(auth) = report.auth {
            self.auth_enabled.store(auth.enabled, Ordering::Release);
            self.auth.send_replace(auth.revision);
        }
        if report.trust || report.members.is_some() {
            self.trust.send_modify(|revocations| *revocations += u64::from(report.revoked));
        }
    }

    /// Removes some versions that a compaction has made obsolete. Returns whether there are more.
    fn collect(&mut self) -> Result<bool, StorageFailure> {
        if self.applier.has_garbage() && self.collection_credit.is_used_up() {
            return Ok(true);
        }

        let unflushed = self.state.unflushed_bytes();
        let more = self.applier.collect()?;
        self.collection_credit.spend(self.state.unflushed_bytes().saturating_sub(unflushed));
        self.uncollected_changes =
            if more { self.uncollected_changes.saturating_sub(CHANGES_PER_COLLECTION) } else { 0 };

        // Requests for a physical compaction wait for this.
        if let Some(compacted) = self.applier.compacted()
            && !self.applier.has_garbage()
        {
            self.collected
                .send_if_modified(|known| std::mem::replace(known, compacted) != compacted);
        }
        Ok(more)
    }
}

#[cfg(test)]
mod tests {
    use raft_kv_types::{DeleteRequest, KeyRange, PutRequest};

    use super::*;

    #[test]
    fn only_short_entries_are_applied_by_the_raft_thread() {
        let check = |commands: Vec<Command>, expect: bool| {
            let text = format!("{commands:?}");
            let data =
                EntryData::new(commands.into_iter().map(Proposal::from).collect(), 1).to_bytes();
            let entry =
                CommittedEntry { index: 2, term: 1, payload: CommittedPayload::Proposals(data) };
            assert_eq!(is_short(&entry), expect, "{text:.200}");
        };

        let put = |bytes: usize| PutRequest::new("k", vec![0_u8; bytes]);
        let delete = |range| DeleteRequest::new(range);
        let txn = |op| Command::Txn(Txn { success: vec![op], ..Txn::default() });

        check(vec![Command::Put(put(1000)); 4], true);
        check(vec![Command::Put(put(1)); 5], false);
        check(vec![Command::Put(put(MAX_DIRECT_BYTES))], false);
        check(vec![txn(TxnOp::Put(put(1)))], true);
        check(vec![txn(TxnOp::Delete(delete(KeyRange::prefix("k"))))], false);

        let deletes = |count| Txn {
            success: vec![TxnOp::Delete(delete(KeyRange::key("k"))); count],
            ..Txn::default()
        };
        check(vec![Command::Txn(deletes(MAX_DIRECT_KEYS))], true);
        // Each value may be long, and is read.
        check(vec![Command::Txn(deletes(MAX_DIRECT_KEYS + 1))], false);

        check(vec![Command::Delete(delete(KeyRange::key("k")))], true);
        check(vec![Command::Delete(delete(KeyRange::prefix("k")))], false);
        // Old versions are removed afterwards.
        check(vec![Command::Compact { revision: 1 }], false);

        let first_of_leader = CommittedEntry {
            index: 2,
            term: 1,
            payload: CommittedPayload::Proposals(Default::default()),
        };
        assert!(is_short(&first_of_leader));
    }
}
