//! Slowly rereads all files while a member is running, to find damage before a client needs the
//! data.
//!
//! The scrub works directly on the files, and keeps only the file that it is reading open. Because
//! a running member creates and removes files, damage is reported only if several checks agree.

use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use raft_kv_consensus::check::{CheckAborted, Problem, Severity};

use crate::check::{check_files, check_log, check_manifest};

/// The longest sleep between two checks of the stop flag.
const MAX_SLEEP: Duration = Duration::from_millis(50);
/// The pause between two checks of a file that appears to be damaged.
const RECHECK_PAUSE: Duration = Duration::from_millis(200);
/// The number of checks that must agree.
const AGREEING_CHECKS: usize = 3;

/// The files that a round reads, and the rate at which it reads them.
#[derive(Clone, Debug)]
pub struct ScrubRound {
    /// The directory of the current database.
    pub state: PathBuf,
    /// The data files of that database.
    pub files: Vec<PathBuf>,
    /// The directory of the Raft log.
    pub log: PathBuf,
    /// Bytes per second.
    pub rate: u64,
}

/// Shared between a running round and the code that observes it.
#[derive(Debug, Default)]
pub struct ScrubControl {
    /// Set this to stop the round.
    pub stop: AtomicBool,
    /// Bytes read so far.
    pub bytes: AtomicU64,
}

impl ScrubRound {
    /// Reads all files, blocking for as long as the rate requires. Returns the damage that every
    /// check found, with at most one problem per file, or `None` if the round was stopped.
    pub fn run(&self, shared: &ScrubControl) -> Option<Vec<Problem>> {
        let mut problems = Vec::new();
        for file in &self.files {
            problems.extend(
                self.confirm(shared, |pace| check_files(std::slice::from_ref(file), pace))?,
            );
        }

        problems.extend(self.confirm(shared, |pace| {
            Ok(check_manifest(&self.state, pace)?.into_iter().collect())
        })?);
        problems.extend(self.confirm(shared, |pace| Ok(check_log(&self.log, true, pace)?.0))?);

        problems.retain(|problem| problem.severity == Severity::Damage);
        Some(problems)
    }

    /// Repeats a check and returns only the problems that every run finds.
    fn confirm(
        &self,
        shared: &ScrubControl,
        mut check: impl FnMut(&mut dyn FnMut(u64) -> bool) -> Result<Vec<Problem>, CheckAborted>,
    ) -> Option<Vec<Problem>> {
        let mut agreed: Option<Vec<Problem>> = None;
        for attempt in 0..AGREEING_CHECKS {
            let mut pace = |bytes| self.pace(shared, bytes);
            let result = match check(&mut pace) {
                Ok(found) => found,
                Err(CheckAborted::Stopped) => return None,
                // The directory is being replaced at this moment.
                Err(CheckAborted::Failed(_)) => Vec::new(),
            };

            let confirmed = match agreed {
                None => result,
                Some(before) => {
                    before.into_iter().filter(|problem| result.contains(problem)).collect()
                }
            };
            if confirmed.is_empty() {
                return Some(confirmed);
            }

            agreed = Some(confirmed);
            if attempt + 1 < AGREEING_CHECKS && !sleep(shared, RECHECK_PAUSE) {
                return None;
            }
        }
        agreed
    }

    fn pace(&self, shared: &ScrubControl, bytes: u64) -> bool {
        shared.bytes.fetch_add(bytes, Ordering::Relaxed);
        sleep(shared, Duration::from_secs_f64(bytes as f64 / self.rate.max(1) as f64))
    }
}

/// Sleeps for `pause`. Returns false if the round must stop.
fn sleep(shared: &ScrubControl, pause: Duration) -> bool {
    let deadline = Instant::now() + pause;
    loop {
        if shared.stop.load(Ordering::Acquire) {
            return false;
        }
        let remaining = deadline.saturating_duration_since(Instant::now());
        if remaining.is_zero() {
            return true;
        }
        std::thread::sleep(remaining.min(MAX_SLEEP));
    }
}
