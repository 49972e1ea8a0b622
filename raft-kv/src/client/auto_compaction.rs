//! Compacts the history of keys regularly, like etcd with `--auto-compaction-retention`. The member
//! that leads does it.
//!
//! Ages are measured with the monotonic clock, not taken from the times of the revisions: a wrong system
//! clock must not delete history early.

use std::collections::VecDeque;
use std::time::{Duration, Instant};

use raft_kv_types::Revision;
use raft_kv_types::error::{Error, Rejection};

use super::local_member::LocalMember;

/// Interval between two checks if the history is limited by its length.
const CHECK_INTERVAL: Duration = Duration::from_secs(10);
/// Longest interval between two checks if it is limited by its age.
const MAX_CHECK_INTERVAL: Duration = Duration::from_secs(600);

/// How much of the history is kept. Up to a tenth more can be there.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum HistoryRetention {
    /// The revisions of this time.
    Age(Duration),
    /// The last revisions.
    Revisions(Revision),
}

/// The revision up to which the history is compacted next.
#[derive(Debug)]
struct CompactionSchedule {
    keep: HistoryRetention,
    /// Revisions, and when they were the newest ones.
    seen: VecDeque<(Instant, Revision)>,
    compacted: Revision,
}

impl CompactionSchedule {
    fn new(keep: HistoryRetention) -> Self {
        Self { keep, seen: VecDeque::new(), compacted: 0 }
    }

    fn check_interval(&self) -> Duration {
        match self.keep {
            HistoryRetention::Age(age) => (age / 10).min(MAX_CHECK_INTERVAL),
            HistoryRetention::Revisions(_) => CHECK_INTERVAL,
        }
    }

    /// The revision to compact to at `now`, if there is enough to remove.
    fn due(&mut self, now: Instant, newest: Revision) -> Option<Revision> {
        let (target, least) = match self.keep {
            HistoryRetention::Age(age) => {
                self.seen.push_back((now, newest));
                let is_old = |(at, _): &(Instant, Revision)| now.duration_since(*at) >= age;
                while self.seen.get(1).is_some_and(is_old) {
                    self.seen.pop_front();
                }
                // The first revision has no changes.
                (self.seen.front().copied().filter(|seen| is_old(seen) && seen.1 > 1)?.1, 1)
            }
            HistoryRetention::Revisions(count) => (newest - count, (count / 10).max(1)),
        };
        (target - self.compacted >= least).then_some(target)
    }
}

/// Compacts the history whenever `member` leads, until it ends.
pub async fn auto_compact(member: LocalMember, keep: HistoryRetention) {
    let mut schedule = CompactionSchedule::new(keep);
    loop {
        tokio::time::sleep(schedule.check_interval()).await;
        let newest = match member.local_header() {
            Ok(header) => header.revision,
            Err(Error::Stopped(_)) => return,
            // A member that has just joined has no state yet.
            Err(_) => continue,
        };
        // A member that does not lead now can become the leader later.
        let Some(target) = schedule.due(Instant::now(), newest) else { continue };
        if !member.leadership().borrow().ready {
            continue;
        }
        match member.compact(target, false).await {
            // A feed may have stopped the compaction early. It is repeated even if no revision is added.
            Ok((_, compacted)) => {
                tracing::debug!(revision = compacted, "compacted the history");
                schedule.compacted = compacted;
            }
            // Another client was faster.
            Err(Error::Rejected(Rejection::Compacted { .. })) => schedule.compacted = target,
            Err(error) => tracing::debug!(%error, "failed to compact the history; retrying"),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The compactions of a store that writes one revision a second, if each one succeeds.
    fn compactions(keep: HistoryRetention, seconds: u32) -> Vec<(u32, Revision)> {
        let (mut schedule, begun, mut all) = (CompactionSchedule::new(keep), Instant::now(), Vec::new());
        let interval = u32::try_from(schedule.check_interval().as_secs()).unwrap();
        for second in (interval..=seconds).step_by(interval as usize) {
            let now = begun + Duration::from_secs(second.into());
            if let Some(target) = schedule.due(now, second.into()) {
                schedule.compacted = target;
                all.push((second, target));
            }
        }
        all
    }

    #[test]
    fn history_of_the_given_age_is_kept() {
        let hour = HistoryRetention::Age(Duration::from_secs(3600));
        assert_eq!(compactions(hour, 3600), []);
        let expect: Vec<_> = (1..=10).map(|step| (3600 + 360 * step, 360 * Revision::from(step))).collect();
        assert_eq!(compactions(hour, 7200), expect);
    }

    #[test]
    fn given_number_of_revisions_is_kept() {
        assert_eq!(compactions(HistoryRetention::Revisions(1000), 1100), [(1100, 100)]);
        assert_eq!(compactions(HistoryRetention::Revisions(1000), 1300).last(), Some(&(1300, 300)));
    }

    #[test]
    fn nothing_is_compacted_without_new_revisions() {
        let mut schedule = CompactionSchedule::new(HistoryRetention::Revisions(10));
        schedule.compacted = 90;
        assert_eq!(schedule.due(Instant::now(), 100), None);
        assert_eq!(schedule.due(Instant::now(), 101), Some(91));
    }
}
