//! Schedules the scrub, which periodically rereads this member's disk to detect corruption. If it
//! finds damage, it marks the state as failed so that nothing more is served from it, and
//! [`guard`](super::damage::guard) then stops the node.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant, SystemTime};

use futures_util::FutureExt;
use parking_lot::Mutex;
use raft_kv_consensus::check::Problem;
use raft_kv_formats::info::ScrubStatus;
use raft_kv_rocks::check::is_data_file;
use raft_kv_rocks::scrub::{ScrubControl, ScrubRound};
use raft_kv_types::error::StorageFailure;

use crate::internal_limits::TASK_ROUND_TIMEOUT;
use crate::member::config::Tuning;
use crate::member::context::MemberContext;
use crate::member::health::background_tasks::{BackgroundTasks, NextRound, RoundResult};

/// Maximum wait before the first round.
const MAX_FIRST_PAUSE: Duration = Duration::from_secs(60);
/// Minimum pause between two rounds.
const MIN_PAUSE: Duration = Duration::from_millis(100);

/// Stops the blocking thread of a round if the round's future is dropped.
struct StopOnDrop(Arc<ScrubControl>);

impl Drop for StopOnDrop {
    fn drop(&mut self) {
        self.0.stop.store(true, Ordering::Release);
    }
}

/// Starts the background task that reads the whole disk repeatedly, until damage is found.
pub(crate) fn start(
    tasks: &mut BackgroundTasks,
    member: Arc<MemberContext>,
    status: Arc<Mutex<ScrubStatus>>,
    dir: PathBuf,
    tuning: Tuning,
) {
    if tuning.scrub_bytes_per_second > 0 {
        // The rate is chosen so that a round fits into the interval.
        let limit = tuning.scrub_every.saturating_mul(2).saturating_add(TASK_ROUND_TIMEOUT);
        let first_pause = Some(MAX_FIRST_PAUSE.min(tuning.scrub_every));
        let scrub = Scrub { member, status, dir, tuning, first_pause };
        tasks.repeat_within(limit, "scrub", scrub, |scrub| scrub.run().boxed());
    }
}

struct Scrub {
    member: Arc<MemberContext>,
    status: Arc<Mutex<ScrubStatus>>,
    dir: PathBuf,
    tuning: Tuning,
    first_pause: Option<Duration>,
}

impl Scrub {
    async fn run(&mut self) -> RoundResult {
        if let Some(pause) = self.first_pause.take() {
            return Ok(NextRound::after(pause.max(MIN_PAUSE)));
        }

        let began = Instant::now();
        if let Ok(Some(damage)) | Err(damage) =
            round(&self.member, &self.status, &self.dir, &self.tuning).await
        {
            self.member.runtime.state().mark_failed(damage);
            return Ok(NextRound::never());
        }

        Ok(NextRound::after(self.tuning.scrub_every.saturating_sub(began.elapsed()).max(MIN_PAUSE)))
    }
}

/// Runs one round. Returns the first damage found, if any.
async fn round(
    member: &MemberContext,
    status: &Mutex<ScrubStatus>,
    dir: &Path,
    tuning: &Tuning,
) -> Result<Option<StorageFailure>, StorageFailure> {
    let (state, files) = member.runtime.state().data_files()?;
    let log = dir.join("log");

    // If a large disk cannot be read within the interval at the configured rate, raise the rate,
    // with a margin of 25 %.
    let total = member.runtime.state().disk_bytes() + member.runtime.log_stats().bytes;
    let needed = total / tuning.scrub_every.as_secs().max(1) * 5 / 4;
    let rate = tuning.scrub_bytes_per_second.max(needed);

    let control = Arc::new(ScrubControl::default());
    let stop = StopOnDrop(control.clone());
    let round = ScrubRound { state: state.clone(), files, log, rate };
    let running = control.clone();
    let result = tokio::task::spawn_blocking(move || round.run(&running)).await;
    let Some(mut result) = result.expect("the scrub does not panic") else { return Ok(None) };
    drop(stop);

    let (current_state, current_files) = member.runtime.state().data_files()?;
    result.retain(|problem| {
        is_still_in_use(Path::new(&problem.file), &state, &current_state, &current_files)
    });

    let mut status = status.lock();
    status.rounds += 1;
    status.ended = Some(SystemTime::now());
    status.bytes = control.bytes.load(Ordering::Relaxed);
    status.problems += result.len() as u64;

    for Problem { file, offset, description: what, .. } in &result {
        tracing::error!(file, offset, what, "damaged");
    }
    Ok(result.into_iter().next().map(StorageFailure::from))
}

/// Whether a `file` that a round has read is still part of the member's data. During the round,
/// compactions may have deleted data files, and a snapshot may have replaced the whole database. A
/// file that has disappeared in this way is not damage.
fn is_still_in_use(
    file: &Path,
    scrubbed_state: &Path,
    current_state: &Path,
    current_files: &[PathBuf],
) -> bool {
    let is_replaced = current_state != scrubbed_state && file.starts_with(scrubbed_state);
    let is_deleted = is_data_file(file) && !current_files.iter().any(|current| current == file);
    !is_replaced && !is_deleted
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn files_that_were_replaced_during_a_round_are_not_damage() {
        let (old, new) = ("state/db-1", "state/db-2");
        for (file, current_state, expected) in [
            ("state/db-1/CURRENT", old, true),
            ("state/db-1/000001.sst", old, true),
            ("state/db-1/000002.sst", old, false),
            ("state/db-1/CURRENT", new, false),
            ("state/db-1/000001.sst", new, false),
            ("log/marker", new, true),
        ] {
            let current_state = Path::new(current_state);
            let files = [current_state.join("000001.sst")];
            let is_in_use = is_still_in_use(file.as_ref(), old.as_ref(), current_state, &files);
            assert_eq!(is_in_use, expected, "{file} with {current_state:?}");
        }
    }
}
