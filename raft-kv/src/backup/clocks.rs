//! A point-in-time restore relies on the timestamps in the backups, so two clocks must agree on
//! each of them: the client's and a member's. All times are in milliseconds since 1970.

use std::ops::RangeInclusive;
use std::time::Duration;

use raft_kv_types::Revision;
use raft_kv_types::advice::Advice;
use raft_kv_types::error::StorageFailure;
use raft_kv_types::ext::StorageFailureExt;

use super::incremental::time_text;

/// An archive or an incremental backup is written only while the clocks of its client and of a
/// member differ by at most this much. A restore rejects backups that are further in the future.
const MAX_BACKUP_CLOCK_SKEW: Duration = Duration::from_secs(10);
const SKEW: i64 = MAX_BACKUP_CLOCK_SKEW.as_millis() as i64;

/// Returns the time of a state that a member sent when its clock showed `member`, while this
/// machine's clock passed through the range `own`. The earlier time is used, so that a backup never
/// claims changes that it lacks.
///
/// # Errors
/// The clocks differ too much.
pub(crate) fn agreed_time(own: RangeInclusive<i64>, member: i64) -> Result<i64, StorageFailure> {
    let (before, after) = own.into_inner();
    if (before.saturating_sub(SKEW)..=after.saturating_add(SKEW)).contains(&member) {
        return Ok(after.min(member));
    }
    Err(wrong_clock(
        format!(
            "it shows {}, but the member's clock shows {}",
            time_text(after),
            time_text(member)
        ),
        "correct whichever clock is wrong",
    ))
}

/// Checks that backups with the time `dated` are not from the future.
///
/// # Errors
/// The backups are from the future. The error includes the advice `next`.
pub(crate) fn check_past(dated: i64, now: i64, next: &str) -> Result<(), StorageFailure> {
    if dated <= now.saturating_add(SKEW) {
        return Ok(());
    }
    Err(wrong_clock(
        format!("it shows {}, but the backups reach {}", time_text(now), time_text(dated)),
        next,
    ))
}

/// Returns a warning if a revision's leader gave it the time `stamped`, although it can only have
/// existed at about `dated`.
pub(crate) fn misdated(revision: Revision, stamped: i64, dated: i64) -> Option<String> {
    (stamped.abs_diff(dated) > SKEW.unsigned_abs()).then(|| {
        format!(
            "the leader gave revision {revision} the impossible time {}, so the archive records \
             it at {}; correct the leader's clock. Changes from this revision onward can only be \
             restored with {restore_to}",
            time_text(stamped),
            time_text(dated),
            restore_to = Advice::RestoreTo
        )
    })
}

fn wrong_clock(why: String, next: &str) -> StorageFailure {
    StorageFailure::new("the clock of this machine", why, next)
}

#[cfg(test)]
mod tests {
    use super::*;

    const NOW: i64 = 1_800_000_000_000;
    const DAY: i64 = 86_400_000;

    #[test]
    fn a_wrong_clock_dates_nothing() {
        assert_eq!(agreed_time(NOW..=NOW + 5, NOW + 2), Ok(NOW + 2));
        assert_eq!(agreed_time(NOW..=NOW + 5, NOW + SKEW), Ok(NOW + 5));
        assert_eq!(
            agreed_time(NOW..=NOW + DAY, NOW + 2),
            Ok(NOW + 2),
            "it jumps during the request"
        );
        assert_eq!(check_past(NOW + SKEW, NOW, ""), Ok(()));
        assert!(misdated(7, NOW + SKEW, NOW).is_none() && misdated(7, NOW + DAY, NOW).is_some());
        for own in [NOW + DAY, NOW - DAY] {
            agreed_time(own..=own, NOW).unwrap_err();
        }
        check_past(NOW + DAY, NOW, "").unwrap_err();
    }
}
