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
    let mut part = best.len().div_ceil(2);

    while part > 0 {
        let mut from = 0;
        let mut changed = false;
        while from < best.len() && began.elapsed() < limit {
            let to = (from + part).min(best.len());
            let mut tried = best[..from].to_vec();
            tried.extend_from_slice(&best[to..]);

            let report = replay(server, &tried).await?;
            match report.differences.into_iter().find(|one| one.kind == difference.kind) {
                Some(one) => {
                    tried.truncate(one.at + 1);
                    best = tried;
                    smallest_difference = one;
                    changed = true;
                }
                None => from = to,
            }
        }

        if began.elapsed() >= limit {
            break;
        }
        part = if part == 1 && changed { 1 } else { part / 2 };
    }
    Ok((best, smallest_difference))
}
