//! Writes and syncs the Raft log. All waiting writes become one group commit.
//!
//! This normally happens on the log thread, because a disk can be slow. However, if the write is
//! small and the disk is fast, handing it over costs more than the write itself. The Raft thread
//! then writes the log directly, provided that nobody is waiting for its messages.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::mpsc::{Receiver, Sender};
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use raft_kv_consensus::files::DirFiles;
use raft_kv_consensus::log::{Durable, LogStats, LogWrite, LogWriter};
use raft_kv_engine::engine::EngineInput;
use raft_kv_types::error::StorageFailure;
use raft_kv_types::histogram::Histogram;

use super::shared::{RaftThreadMessage, RaftThreadSender, drain};

/// The maximum number of groups in one commit.
const MAX_GROUPS: usize = 1024;
/// How often the marker is updated with what has been acknowledged.
const MARK_INTERVAL: Duration = Duration::from_secs(1);
/// The maximum number of bytes that the Raft thread writes itself.
const MAX_DIRECT_BYTES: usize = 16 * 1024;
/// If a sync takes longer than this, the Raft thread stops writing directly until a sync is fast
/// again.
const MAX_DIRECT_SYNC: Duration = Duration::from_millis(2);

/// The log's writer, for the log thread and the Raft thread.
pub(super) struct SharedLog {
    writer: Mutex<LogWriter<DirFiles>>,
    /// The groups that the log thread has not written yet.
    queued: AtomicUsize,
    /// Whether the last sync took longer than [`MAX_DIRECT_SYNC`].
    slow: AtomicBool,
    /// When the writer began to wait for the disk; `None` while it is idle.
    pub(super) busy_since: Arc<Mutex<Option<Instant>>>,
    stats: Arc<Mutex<LogStats>>,
    durations: Histogram,
}

impl SharedLog {
    pub(super) fn new(
        writer: LogWriter<DirFiles>,
        stats: Arc<Mutex<LogStats>>,
        durations: Histogram,
    ) -> Arc<Self> {
        Arc::new(Self {
            writer: Mutex::new(writer),
            queued: AtomicUsize::new(0),
            slow: AtomicBool::new(false),
            busy_since: Arc::default(),
            stats,
            durations,
        })
    }

    fn write(
        &self,
        writer: &mut LogWriter<DirFiles>,
        writes: Vec<LogWrite>,
    ) -> Result<Durable, StorageFailure> {
        let syncs = writes.iter().any(|write| write.bytes() > 0);
        let begun = Instant::now();
        let proof = self.while_busy(begun, || writer.write_all(writes))?;

        if syncs {
            let took = begun.elapsed();
            self.durations.record(took);
            self.slow.store(took > MAX_DIRECT_SYNC, Ordering::Relaxed);
        }
        *self.stats.lock() = writer.stats();
        Ok(proof)
    }

    fn while_busy<T>(&self, now: Instant, work: impl FnOnce() -> T) -> T {
        *self.busy_since.lock() = Some(now);
        let result = work();
        *self.busy_since.lock() = None;
        result
    }

    /// Takes one step towards preparing the next segment. Returns whether more steps are needed.
    fn prepare_step(&self) -> Result<bool, StorageFailure> {
        let mut writer = self.writer.lock();
        if writer.wants_prepare() {
            self.while_busy(Instant::now(), || writer.prepare_step())?;
            *self.stats.lock() = writer.stats();
        }
        Ok(writer.wants_prepare())
    }

    /// Updates the marker.
    fn mark(&self) -> Result<(), StorageFailure> {
        let mut writer = self.writer.lock();
        self.while_busy(Instant::now(), || writer.mark())?;
        *self.stats.lock() = writer.stats();
        Ok(())
    }
}

/// The queue through which the Raft thread passes its writes to the log, in order.
pub(super) struct LogQueue {
    pub(super) log: Arc<SharedLog>,
    pub(super) to_thread: Sender<Vec<LogWrite>>,
}

impl LogQueue {
    /// Whether handing these writes over would cost more than writing them.
    pub(super) fn is_quick(&self, writes: &[LogWrite]) -> bool {
        self.log.queued.load(Ordering::Acquire) == 0
            && !self.log.slow.load(Ordering::Relaxed)
            && writes.iter().all(LogWrite::only_appends)
            && writes.iter().map(LogWrite::bytes).sum::<usize>() <= MAX_DIRECT_BYTES
    }

    /// Writes on the calling thread, and waits until the data is on disk. If the log thread is
    /// busy, the writes are [sent](Self::send) to it instead, and the result is `None`.
    pub(super) fn write(&self, writes: Vec<LogWrite>) -> Result<Option<Durable>, StorageFailure> {
        if let Some(mut writer) = self.log.writer.try_lock() {
            return self.log.write(&mut writer, writes).map(Some);
        }
        self.send(writes);
        Ok(None)
    }

    /// Passes writes to the log thread, which sends the proof when they are on disk.
    pub(super) fn send(&self, writes: Vec<LogWrite>) {
        self.log.queued.fetch_add(1, Ordering::Relaxed);
        // The log thread runs until this queue is dropped, or until it has reported a failure.
        let _ = self.to_thread.send(writes);
    }
}

pub(super) struct LogThread {
    pub(super) log: Arc<SharedLog>,
    pub(super) back: RaftThreadSender,
}

impl LogThread {
    pub(super) fn run(self, inbox: &Receiver<Vec<LogWrite>>) {
        if let Err(failed) = self.serve(inbox) {
            let _ = self.back.send(RaftThreadMessage::StorageFailed(failed));
            return;
        }

        // A failure can't be reported any more. The log detects it when it is opened.
        let _ = self.log.writer.lock().mark();
    }

    /// Writes what arrives, until the Raft thread has ended.
    fn serve(&self, inbox: &Receiver<Vec<LogWrite>>) -> Result<(), StorageFailure> {
        let mut mark_due = Instant::now() + MARK_INTERVAL;
        let mut wake_at = mark_due;

        while let Some(groups) = drain(inbox, wake_at, MAX_GROUPS) {
            if !groups.is_empty() {
                self.commit(groups)?;
            }

            let now = Instant::now();
            if now >= mark_due {
                self.log.mark()?;
                // On a slow disk, limit the marker's updates to a fifth of the time.
                mark_due = Instant::now() + MARK_INTERVAL.max(4 * now.elapsed());
            }

            // The steps alternate with commits, so a write waits for at most one of them.
            let has_more_steps = self.log.prepare_step()?;
            wake_at = if has_more_steps { now } else { mark_due };
        }
        Ok(())
    }

    /// Writes the groups with one sync, and sends the proof to the Raft thread.
    fn commit(&self, groups: Vec<Vec<LogWrite>>) -> Result<(), StorageFailure> {
        let count = groups.len();
        let writes = groups.into_iter().flatten().collect();
        let written = self.log.write(&mut self.log.writer.lock(), writes);
        // Only now may the Raft thread write directly. Earlier, it would overtake these writes.
        self.log.queued.fetch_sub(count, Ordering::Release);

        // If the Raft thread has exited, nothing will be acknowledged, so the proof is not needed.
        let _ = self.back.send(RaftThreadMessage::Input(EngineInput::Durable(written?)));
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc::channel;

    use bytes::Bytes;
    use raft_kv_consensus::log::{LogIdentity, LogOptions, RaftLog};
    use raft_kv_consensus::raft::{DurabilityProof, LogView};
    use raft_kv_types::{ClusterId, Entry, EntryKind, HardState, NodeId, SnapshotMeta};
    use tokio::sync::mpsc::unbounded_channel;

    use super::*;

    #[test]
    fn the_raft_thread_writes_only_little_and_never_before_earlier_writes() {
        let dir = tempfile::tempdir().unwrap();
        let files = DirFiles::open(dir.path()).unwrap();
        let identity = LogIdentity { cluster: ClusterId(1), node: NodeId(1) };
        let boundary = SnapshotMeta { index: 1, term: 1, ..SnapshotMeta::default() };
        let hard = HardState { term: 1, commit: 1, ..HardState::default() };
        let (mut log, writer) =
            RaftLog::create(files, LogOptions::default(), identity, boundary, hard).unwrap();
        let mut stage = |number: u64, bytes: usize| {
            let (index, data) = (number + 1, Bytes::from(vec![0; bytes]));
            let entry =
                Entry { index, term: 1, kind: EntryKind::Normal, data, context: Bytes::new() };
            vec![log.stage(number, None, &[entry])]
        };
        let shared = SharedLog::new(writer, Arc::default(), Histogram::default());
        let ((to_thread, inbox), (back, mut raft_inbox)) = (channel(), unbounded_channel());
        let queue = LogQueue { log: shared.clone(), to_thread };

        let short = stage(1, 100);
        assert!(queue.is_quick(&short));
        assert_eq!(queue.write(short).unwrap().map(|proof| proof.number()), Some(1));
        // This disk may be slow.
        shared.slow.store(false, Ordering::Relaxed);
        let (long, short) = (stage(2, MAX_DIRECT_BYTES), stage(3, 100));
        assert!(!queue.is_quick(&long) && queue.is_quick(&short));
        queue.send(long);
        assert!(!queue.is_quick(&short), "the log thread has to write first");
        queue.send(short);

        drop(queue);
        LogThread { log: shared.clone(), back }.run(&inbox);
        let durable =
            std::iter::from_fn(|| raft_inbox.blocking_recv()).filter_map(|message| match message {
                RaftThreadMessage::Input(EngineInput::Durable(proof)) => Some(proof.number()),
                _ => None,
            });
        assert_eq!(durable.last(), Some(3));
        assert_eq!(shared.queued.load(Ordering::Relaxed), 0);
    }
}
