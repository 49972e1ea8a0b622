//! The latency of each stage of a request, and counters of events.

use std::collections::VecDeque;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Instant;

use raft_kv_types::histogram::Histogram;
use raft_kv_types::{EventKind, Index};

/// The durations that the threads of a node measure. Clones record into the same histograms.
#[derive(Clone, Debug, Default)]
pub struct StageDurations {
    /// From the arrival of a request until the Raft thread handles it.
    pub queue: Histogram,
    /// Writing and syncing a group of entries to the Raft log.
    pub log_sync: Histogram,
    /// From proposing entries until a quorum has stored them. Only the leader measures this.
    pub commit: Histogram,
    /// Applying a batch of committed entries.
    pub apply: Histogram,
    /// From the start of a round of linearizable reads until its reads may proceed.
    pub read_index: Histogram,
}

/// The events that a node's threads have counted since it started.
#[derive(Debug, Default)]
pub struct EventCounts {
    /// Keys that were written.
    pub puts: AtomicU64,
    /// Keys that were deleted.
    pub deletes: AtomicU64,
    /// Groups of linearizable reads that have failed.
    pub failed_reads: AtomicU64,
    /// The number of heartbeats that the leader skipped because it was too busy.
    pub late_heartbeats: AtomicU64,
}

impl EventCounts {
    /// Counts events of these kinds, and returns their number.
    pub(super) fn add(&self, kinds: impl Iterator<Item = EventKind> + Clone) -> usize {
        let all = kinds.clone().count();
        let puts = kinds.filter(|kind| *kind == EventKind::Put).count();
        self.puts.fetch_add(puts as u64, Ordering::Relaxed);
        self.deletes.fetch_add((all - puts) as u64, Ordering::Relaxed);
        all
    }
}

/// Measures how long proposed entries take to be committed.
#[derive(Debug, Default)]
pub(super) struct CommitTimer {
    /// The last entry in the log.
    last: Index,
    /// Entries that this leader has proposed and that are not committed yet: the last one of each
    /// batch, and when it was proposed.
    proposed: VecDeque<(Index, Instant)>,
}

impl CommitTimer {
    /// Notes the last entry in the log after a step that began at `now`. Must be called after each
    /// step.
    pub(super) fn appended(&mut self, last: Index, leads: bool, now: Instant) {
        if !leads {
            self.proposed.clear();
        } else if last > self.last {
            self.proposed.push_back((last, now));
        }
        self.last = last;
    }

    /// Records the entries up to `index`, which are committed.
    pub(super) fn committed(&mut self, index: Index, now: Instant, durations: &Histogram) {
        while let Some((last, proposed)) = self.proposed.front()
            && *last <= index
        {
            durations.record(now - *proposed);
            self.proposed.pop_front();
        }
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[test]
    fn only_a_leader_measures_commits() {
        let (mut timer, durations, start) =
            (CommitTimer::default(), Histogram::default(), Instant::now());
        let at = |seconds| start + Duration::from_secs(seconds);
        let sum = || durations.sum().as_secs();

        timer.appended(5, false, at(0));
        timer.committed(5, at(9), &durations);
        assert_eq!(sum(), 0, "it followed");

        timer.appended(5, true, at(10));
        timer.appended(7, true, at(20));
        timer.appended(7, true, at(21));
        timer.appended(8, true, at(22));
        timer.committed(6, at(23), &durations);
        assert_eq!(sum(), 0, "a part of a batch is not enough");

        timer.committed(8, at(24), &durations);
        assert_eq!(sum(), 4 + 2);

        timer.appended(9, true, at(30));
        timer.appended(9, false, at(31));
        timer.committed(9, at(32), &durations);
        assert_eq!(sum(), 6, "another member leads");
    }
}
