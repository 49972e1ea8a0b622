//! Chooses the revision and the term with which a restored or recovered cluster continues.
//!
//! They must be higher than any that clients have seen. The data does not tell which those are: the same
//! backup may have been restored before, or another member recovered. So they are taken from the clock. No
//! cluster creates a revision or a term in every microsecond, so none overtakes it. Until the year 2255
//! the numbers are below 2^53, and thus exact in JSON.

use std::time::SystemTime;

use raft_kv_types::{Revision, Term};

use crate::limits::{RECOVERY_REVISIONS, RECOVERY_TERMS};
use crate::mutation;

/// The new revision, if `known` is the highest one in the data.
pub(crate) fn unused_revision(known: Revision, now: SystemTime) -> Revision {
    let unused = unused(known.unsigned_abs(), RECOVERY_REVISIONS.unsigned_abs(), now);
    Revision::try_from(unused).unwrap_or(Revision::MAX)
}

/// The new term, if `known` is the highest one in the data.
pub(crate) fn unused_term(known: Term, now: SystemTime) -> Term {
    unused(known, RECOVERY_TERMS, now)
}

/// The margin is only for a clock that is behind. As a minimum, it would give the same number to all
/// restores that soon follow an earlier one.
fn unused(known: u64, margin: u64, now: SystemTime) -> u64 {
    let micros = now.duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default().as_micros();
    let is_ahead = |micros: &u64| *micros > known && !mutation!(AddFixedMargin);
    u64::try_from(micros).ok().filter(is_ahead).unwrap_or(known.saturating_add(margin))
}

#[cfg(test)]
mod tests {
    use raft_kv_types::time::from_seconds;

    use super::*;

    #[test]
    fn numbers_follow_the_clock_unless_it_is_behind() {
        let at = |seconds: i64| from_seconds(1_800_000_000 + seconds);
        let first = unused_revision(7, at(0));
        assert_eq!((first, unused_term(7, at(0))), (1_800_000_000_000_000, 1_800_000_000_000_000));
        // A backup of the restored cluster is restored twice.
        assert_eq!(unused_revision(first + 5, at(1)), first + 1_000_000);
        assert_eq!(unused_revision(first + 5, at(2)), first + 2_000_000);
        assert_eq!(unused_revision(first + 5, at(-1)), first + 5 + RECOVERY_REVISIONS);
        assert_eq!(unused_term(1 << 60, at(0)), (1 << 60) + RECOVERY_TERMS);
        let is_unused = || unused_revision(7, at(1)) > unused_revision(7, at(0));
        assert!(is_unused() && !mutation::with(Some(mutation::AddFixedMargin), is_unused));
    }
}
