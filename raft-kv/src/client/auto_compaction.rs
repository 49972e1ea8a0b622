//! Compacts the history of keys regularly, like etcd with `--auto-compaction-retention`. The member
//! that leads does it.

use std::time::{Duration, SystemTime};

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
    compacted: Revision,
}

impl CompactionSchedule {
    fn new(keep: HistoryRetention) -> Self {
        Self { keep, compacted: 0 }
    }

    fn check_interval(&self) -> Duration {
        match self.keep {
            HistoryRetention::Age(age) => (age / 10).min(MAX_CHECK_INTERVAL),
            HistoryRetention::Revisions(_) => CHECK_INTERVAL,
        }
    }

    /// The revision to compact to, if there is enough to remove. `older_than` returns the last
    /// revision of at least the given age.
    fn due(&self, newest: Revision, older_than: impl Fn(Duration) -> Option<Revision>) -> Option<Revision> {
        let (target, least) = match self.keep {
            // The first revision has no changes.
            HistoryRetention::Age(age) => (older_than(age).filter(|revision| *revision > 1)?, 1),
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
        if !member.leadership().borrow().ready {
            continue;
        }
        let older_than = |age| member.revision_at(SystemTime::now().checked_sub(age)?).ok();
        let Some(target) = schedule.due(newest, older_than) else { continue };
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
        let (mut schedule, mut all) = (CompactionSchedule::new(keep), Vec::new());
        let interval = u32::try_from(schedule.check_interval().as_secs()).unwrap();
        for second in (interval..=seconds).step_by(interval as usize) {
            let older_than = |age: Duration| Some(Revision::from(second) - age.as_secs() as Revision);
            if let Some(target) = schedule.due(second.into(), older_than) {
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
        assert_eq!(schedule.due(100, |_| None), None);
        assert_eq!(schedule.due(101, |_| None), Some(91));
    }
}
