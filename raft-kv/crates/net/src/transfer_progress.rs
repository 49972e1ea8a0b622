//! Progress tracking and rate limiting for snapshot transfers. Progress is counted where the data
//! is sent or received, and is logged periodically. Only [`TransferRateLimit`] ever waits.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use parking_lot::Mutex;
use raft_kv_types::rate_limiter::RateLimiter;
use raft_kv_types::{NodeId, TransferCounts, TransferStatus};
use tokio::time::Instant;

use crate::limits::BULK_CHUNK_BYTES;

/// Size of a chunk of a snapshot file if the transfer rate is low, in bytes.
const MIN_BULK_CHUNK_BYTES: usize = 16 * 1024;
/// The interval between two progress messages in the log. Shorter transfers log none.
const LOG_INTERVAL: Duration = Duration::from_secs(10);

/// Rate limit for all snapshots that one member sends. Bytes are accounted for before they are
/// sent, so that the average rate since the start never exceeds the limit.
#[derive(Debug)]
pub struct TransferRateLimit {
    /// Bytes per second; 0 means unlimited.
    rate: u64,
    reserved: RateLimiter<(), Instant>,
}

impl TransferRateLimit {
    /// Creates a limit of `rate` bytes per second; 0 means unlimited.
    pub fn new(rate: u64) -> Self {
        Self { rate, reserved: RateLimiter::new(Duration::ZERO, 1) }
    }

    /// Chunk size in bytes. Chunks are smaller at low rates, so that data flows steadily and the
    /// receiver does not detect a stall.
    pub(crate) fn chunk(&self) -> usize {
        let eighth = usize::try_from(self.rate / 8).unwrap_or(usize::MAX);
        if self.rate == 0 {
            BULK_CHUNK_BYTES
        } else {
            eighth.clamp(MIN_BULK_CHUNK_BYTES, BULK_CHUNK_BYTES)
        }
    }

    /// Waits until `bytes` more bytes may be sent.
    pub(crate) async fn acquire(&self, bytes: usize) {
        if self.rate == 0 {
            return;
        }
        let cost = Duration::from_secs_f64(bytes as f64 / self.rate as f64);
        tokio::time::sleep_until(self.reserved.charge((), cost, Instant::now())).await;
    }
}

/// A member's snapshot transfers in progress, and its totals since it started.
#[derive(Debug, Default)]
pub struct SnapshotTransfers {
    sent: AtomicU64,
    received: AtomicU64,
    reused: AtomicU64,
    next: AtomicU64,
    in_progress: Mutex<BTreeMap<u64, (Direction, Arc<TransferCounters>)>>,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Direction {
    Out,
    In,
}

impl SnapshotTransfers {
    /// Starts counting a snapshot that is sent to `member`.
    pub fn send(self: &Arc<Self>, member: NodeId) -> SnapshotTransfer {
        self.begin(Direction::Out, member)
    }

    /// Starts counting a snapshot that is received from `member`.
    pub fn receive(self: &Arc<Self>, member: NodeId) -> SnapshotTransfer {
        self.begin(Direction::In, member)
    }

    fn begin(self: &Arc<Self>, direction: Direction, member: NodeId) -> SnapshotTransfer {
        let id = self.next.fetch_add(1, Relaxed);
        let counts = Arc::new(TransferCounters {
            member,
            begun: Instant::now(),
            bytes: AtomicU64::new(0),
            transferred: AtomicU64::new(0),
            reused: AtomicU64::new(0),
        });
        self.in_progress.lock().insert(id, (direction, counts.clone()));
        let last_log = Mutex::new(Instant::now());
        SnapshotTransfer { all: self.clone(), id, direction, counts, last_log }
    }

    /// Totals and transfers in progress. The number of snapshots created is counted elsewhere and
    /// is 0 here.
    pub fn counts(&self) -> TransferCounts {
        let in_progress = self.in_progress.lock();
        let list = |wanted| {
            let matching = in_progress.values().filter(|(direction, _)| *direction == wanted);
            matching.map(|(_, counts)| counts.status()).collect()
        };
        TransferCounts {
            made: 0,
            sent: self.sent.load(Relaxed),
            received: self.received.load(Relaxed),
            reused: self.reused.load(Relaxed),
            sending: list(Direction::Out),
            receiving: list(Direction::In),
        }
    }
}

#[derive(Debug)]
struct TransferCounters {
    member: NodeId,
    begun: Instant,
    bytes: AtomicU64,
    transferred: AtomicU64,
    reused: AtomicU64,
}

impl TransferCounters {
    fn status(&self) -> TransferStatus {
        let transferred = self.transferred.load(Relaxed);
        let seconds = self.begun.elapsed().as_secs_f64();
        TransferStatus {
            member: self.member,
            bytes: self.bytes.load(Relaxed),
            done: transferred + self.reused.load(Relaxed),
            rate: (transferred as f64 / seconds.max(0.001)) as u64,
        }
    }
}

/// A snapshot transfer in progress. It ends when this value is dropped.
#[derive(Debug)]
pub struct SnapshotTransfer {
    all: Arc<SnapshotTransfers>,
    id: u64,
    direction: Direction,
    counts: Arc<TransferCounters>,
    /// The time of the last progress message in the log, or of the start.
    last_log: Mutex<Instant>,
}

impl SnapshotTransfer {
    /// Sets the total size.
    pub(crate) fn set_total(&self, bytes: u64) {
        self.counts.bytes.store(bytes, Relaxed);
    }

    /// Counts bytes that the receiver already had.
    pub(crate) fn add_reused(&self, bytes: u64) {
        self.counts.reused.fetch_add(bytes, Relaxed);
        if self.direction == Direction::Out {
            self.all.reused.fetch_add(bytes, Relaxed);
        }
        self.log_progress();
    }

    /// Counts transferred bytes.
    pub(crate) fn add_transferred(&self, bytes: u64) {
        self.counts.transferred.fetch_add(bytes, Relaxed);
        match self.direction {
            Direction::Out => self.all.sent.fetch_add(bytes, Relaxed),
            Direction::In => self.all.received.fetch_add(bytes, Relaxed),
        };
        self.log_progress();
    }

    /// Returns the transferred bytes, the reused bytes and the time since the start.
    pub fn totals(&self) -> (u64, u64, Duration) {
        let counts = &self.counts;
        (counts.transferred.load(Relaxed), counts.reused.load(Relaxed), counts.begun.elapsed())
    }

    fn log_progress(&self) {
        let status = self.counts.status();
        let percent = status.percent();
        if percent < 100 && self.is_log_due() {
            let TransferStatus { member, bytes, done, rate, .. } = status;
            let what = match self.direction {
                Direction::Out => "progress of sending a snapshot",
                Direction::In => "progress of receiving a snapshot",
            };
            tracing::info!(%member, done, bytes, percent, rate, "{what}");
        }
    }

    /// Whether [`LOG_INTERVAL`] has passed. If so, the next interval begins.
    fn is_log_due(&self) -> bool {
        let mut last_log = self.last_log.lock();
        let is_due = last_log.elapsed() >= LOG_INTERVAL;
        if is_due {
            *last_log = Instant::now();
        }
        is_due
    }
}

impl Drop for SnapshotTransfer {
    fn drop(&mut self) {
        self.all.in_progress.lock().remove(&self.id);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn transfers_are_listed_while_running_and_totals_remain() {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
        runtime.block_on(async {
            let all = Arc::new(SnapshotTransfers::default());
            let (out, arriving) = (all.send(NodeId(2)), all.receive(NodeId(3)));

            out.set_total(1000);
            out.add_reused(200);
            out.add_transferred(300);
            arriving.add_transferred(7);

            let counts = all.counts();
            let status = &counts.sending[0];
            assert_eq!(status.member, NodeId(2));
            assert_eq!(status.bytes, 1000);
            assert_eq!(status.done, 500);
            assert_eq!(status.percent(), 50);
            assert_eq!(counts.receiving[0].percent(), 0, "its size is not known yet");
            assert_eq!(counts.sent, 300);
            assert_eq!(counts.reused, 200);
            assert_eq!(counts.received, 7);
            assert_eq!(out.totals().0, 300);
            assert_eq!(out.totals().1, 200);

            drop((out, arriving));
            let counts = all.counts();
            assert!(counts.sending.is_empty() && counts.receiving.is_empty());
            assert_eq!(counts.sent, 300);
            assert_eq!(counts.reused, 200);
            assert_eq!(counts.received, 7);
        });
    }

    #[tokio::test(start_paused = true)]
    async fn only_long_transfers_log_their_progress() {
        let transfer = Arc::new(SnapshotTransfers::default()).send(NodeId(2));
        assert!(!transfer.is_log_due());
        tokio::time::advance(LOG_INTERVAL).await;
        assert!(transfer.is_log_due() && !transfer.is_log_due());
    }

    #[test]
    fn chunk_size_depends_on_the_rate() {
        for (rate, chunk) in
            [(0, 256 << 10), (1, 16 << 10), (1 << 20, 128 << 10), (u64::MAX, 256 << 10)]
        {
            assert_eq!(TransferRateLimit::new(rate).chunk(), chunk, "{rate}");
        }
    }
}
