//! Shrinks a sequence that shows a difference. Parts of the sequence are removed, and the rest is
//! replayed on new servers, for as long as a difference of the same kind remains.
//!
//! Steps keep the revisions with which they were generated. A part that is needed only to reach
//! such a revision can't be removed, but the result is small enough to read.

use std::time::{Duration, Instant};

use crate::differential::replay;
use crate::report::{Difference, ServerUnderTest};
use crate::request::SequenceStep;

/// Returns the shortest sequence found within `limit`, and the difference that it shows.
///
/// # Errors
/// A server does not start.
pub async fn shrink(
    server: &ServerUnderTest,
    steps: &[SequenceStep],
    difference: &Difference,
    limit: Duration,
) -> Result<(Vec<SequenceStep>, Difference), String> {
    let began = Instant::now();
    let mut best: Vec<SequenceStep> = steps[..=difference.at.min(steps.len() - 1)].to_vec();
    let mut smallest_difference = difference.clone();
    let mut chunk_len = best.len().div_ceil(2);

    while chunk_len > 0 {
        let mut from = 0;
        let mut changed = false;
        while from < best.len() && began.elapsed() < limit {
            let to = (from + chunk_len).min(best.len());
            let mut candidate = best[..from].to_vec();
            candidate.extend_from_slice(&best[to..]);

            let report = replay(server, &candidate).await?;
            match report.differences.into_iter().find(|found| found.kind == difference.kind) {
                Some(found) => {
                    candidate.truncate(found.at + 1);
                    best = candidate;
                    smallest_difference = found;
                    changed = true;
                }
                None => from = to,
            }
        }

        if began.elapsed() >= limit {
            break;
        }

        // Removing one step can make another one removable, so single steps are tried again until
        // nothing changes.
        chunk_len = if chunk_len == 1 && changed { 1 } else { chunk_len / 2 };
    }
    Ok((best, smallest_difference))
}
