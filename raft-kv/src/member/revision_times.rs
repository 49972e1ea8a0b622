//! The times at which revisions existed, as this member observed them. An archive uses them to date
//! changes that were committed while its archiver was down.
//!
//! The list is in memory and bounded; older times are kept at a lower resolution. A revision never
//! gets a time before it existed.

use raft_kv_types::Revision;

/// Maximum number of stored times.
const MAX_TIMES: usize = 32_768;
/// Maximum number of times in one response.
const PAGE: usize = 4096;

/// Revisions and times, in milliseconds since 1970, at which they existed.
#[derive(Debug, Default)]
pub(crate) struct RevisionTimes {
    /// Revisions and times both ascend.
    seen: Vec<(Revision, i64)>,
}

impl RevisionTimes {
    /// Adds an observation.
    pub(crate) fn note(&mut self, revision: Revision, at: i64) {
        let (last, before) = self.seen.last().copied().unwrap_or_default();
        if revision <= last {
            return;
        }
        if self.seen.len() == MAX_TIMES {
            // After a time is removed, its revision gets the next time, which is later.
            let mut number = 0;
            self.seen.retain(|_| {
                number += 1;
                number > MAX_TIMES / 2 || number % 2 == 0
            });
        }
        self.seen.push((revision, at.max(before)));
    }

    /// The times of revisions after `revision`, the oldest first; at most one page.
    pub(crate) fn since(&self, revision: Revision) -> Vec<(Revision, i64)> {
        let from = self.seen.partition_point(|(at, _)| *at <= revision);
        self.seen[from..].iter().take(PAGE).copied().collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_revision_gets_a_time_before_it_existed() {
        let mut dates = RevisionTimes::default();
        let many = i64::try_from(5 * MAX_TIMES).unwrap();
        for revision in 1..=many {
            dates.note(revision, revision * 10);
            dates.note(revision, revision * 10 + 5);
            assert!(dates.seen.len() <= MAX_TIMES);
        }
        assert!(dates.seen.windows(2).all(|pair| pair[0].0 < pair[1].0 && pair[0].1 <= pair[1].1));
        // Each remaining revision has the time of its first observation.
        for (revision, at) in &dates.seen {
            assert_eq!(*at, revision * 10);
        }
        let newest = dates.since(many - 3);
        assert_eq!(newest, (many - 2..=many).map(|at| (at, at * 10)).collect::<Vec<_>>());
        assert_eq!(dates.since(many), []);
        assert_eq!(dates.since(0).len(), PAGE);
    }

    #[test]
    fn times_never_decrease() {
        let mut dates = RevisionTimes::default();
        for (revision, at) in [(5, 100), (6, 90), (9, 120)] {
            dates.note(revision, at);
        }
        assert_eq!(dates.since(0), [(5, 100), (6, 100), (9, 120)]);
    }
}
