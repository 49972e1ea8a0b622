//! Chooses the revision and the term with which a restored or recovered cluster continues.
//!
//! They must be higher than any that clients have seen, but the data does not reveal what those
//! are: the same backup may have been restored before, or another member may have been recovered.
//! They are therefore taken from the clock, which a cluster cannot overtake as long as it averages
//! fewer than [`CLOCK_REVISIONS_PER_SECOND`]. Until the year 2089, the numbers have at most 14
//! digits, which is the precision of Lua's JSON encoder.

use std::time::{Duration, SystemTime};

use raft_kv_types::{Revision, Term};

use crate::internal_limits::{RECOVERY_REVISIONS, RECOVERY_TERMS};

/// A new epoch or a restored cluster starts with a revision and a term that are this many times the
/// number of seconds since the beginning of 2026.
const CLOCK_REVISIONS_PER_SECOND: u64 = 50_000;
/// The beginning of 2026, since 1970.
const EPOCH: Duration = Duration::from_secs(1_767_225_600);
/// A clock that gives a number with 15 digits is wrong. Nothing would ever lower that number again.
const CLOCK_LIMIT: u64 = 100_000_000_000_000;

/// The new revision, if `known` is the highest one in the data.
pub(crate) fn unused_revision(known: Revision, now: SystemTime) -> Revision {
    let unused = unused(known.unsigned_abs(), RECOVERY_REVISIONS.unsigned_abs(), now);
    Revision::try_from(unused).unwrap_or(Revision::MAX)
}

/// The new term, if `known` is the highest one in the data.
pub(crate) fn unused_term(known: Term, now: SystemTime) -> Term {
    unused(known, RECOVERY_TERMS, now)
}

/// Returns the number for `now`, or `known + margin` if the clock is wrong. The margin is not used
/// as a minimum, because all restores that closely follow an earlier restore would then get the
/// same number.
fn unused(known: u64, margin: u64, now: SystemTime) -> u64 {
    let since = now.duration_since(SystemTime::UNIX_EPOCH + EPOCH).unwrap_or_default();
    let by_clock = since.as_micros() * u128::from(CLOCK_REVISIONS_PER_SECOND) / 1_000_000;
    let is_usable = |number: &u64| *number > known && *number < CLOCK_LIMIT;
    u64::try_from(by_clock).ok().filter(is_usable).unwrap_or(known.saturating_add(margin))
}

#[cfg(test)]
mod tests {
    use raft_kv_types::time::from_seconds;

    use super::*;

    #[test]
    fn numbers_follow_the_clock_unless_it_is_wrong() {
        let at = |seconds: i64| from_seconds(1_800_000_000 + seconds);
        let first = unused_revision(7, at(0));
        assert_eq!(first, 1_638_720_000_000);
        assert_eq!(unused_term(7, at(0)), 1_638_720_000_000);
        // A backup of the restored cluster is restored twice.
        assert_eq!(unused_revision(first + 5, at(1)), first + 50_000);
        assert_eq!(unused_revision(first + 5, at(2)), first + 100_000);
        assert_eq!(unused_revision(first + 5, at(-1)), first + 5 + RECOVERY_REVISIONS);
        assert_eq!(unused_term(1 << 60, at(0)), (1 << 60) + RECOVERY_TERMS);
        let in_years = |years: i64| unused_revision(7, at(years * 365 * 24 * 3600));
        assert_eq!(in_years(60).to_string().len(), 14);
        assert_eq!(in_years(70), 7 + RECOVERY_REVISIONS);
        assert!(unused_revision(7, at(1)) > unused_revision(7, at(0)));
    }
}
