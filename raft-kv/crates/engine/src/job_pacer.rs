//! Decides when the leader proposes the next step of a job, such as a large rollback.
//!
//! Every step delays the requests that are applied after it. So the leader normally proposes a step
//! only when the previous one has been applied, and a request waits for at most one step. On a slow
//! link, however, the state machine would then be idle most of the time. The leader therefore keeps
//! as many additional steps in flight as it can apply while one is being committed.
//!
//! Steps must not pile up at a follower either, or its clients would wait for all of them. So the
//! leader pauses for a follower that has steps queued, but only briefly, so that a member that is
//! much slower than the others cannot hold up the job.

use std::collections::VecDeque;
use std::time::Duration;

use raft_kv_store::JobStatus;
use raft_kv_types::{Index, LeaseId};

use crate::health::Health;

/// The maximum number of additional steps in flight.
const MAX_EXTRA_STEPS: usize = 15;
/// The longest pause for a follower after each step, as a multiple of the time that the step took.
const MAX_PAUSE_FACTOR: u32 = 3;
/// A follower that has this many steps queued is too far behind to be worth a pause.
const MAX_QUEUED_STEPS: usize = 64;

/// The running job as of the last applied entry, and the steps that this leader has proposed.
#[derive(Debug, Default)]
pub(crate) struct JobPacer {
    job: Option<JobStatus>,
    /// Since when the job has been blocking all writes.
    blocking_since: Option<Duration>,
    /// The steps that have been proposed but not applied, oldest first.
    in_flight: VecDeque<Step>,
    /// The shortest time in which a step of this job was committed. Using the minimum ensures that
    /// one slow sync does not cause a burst of steps.
    commit_time: Option<Duration>,
    /// The indexes of the last [`MAX_QUEUED_STEPS`] steps that were proposed, newest first.
    recent: VecDeque<Index>,
    /// When the last step was applied, and how long that took.
    applied_at: Duration,
    apply_time: Option<Duration>,
}

#[derive(Debug)]
struct Step {
    index: Index,
    proposed_at: Duration,
    committed_at: Option<Duration>,
}

impl JobPacer {
    /// Starts with the job in the stored state.
    pub(crate) fn new(job: Option<JobStatus>) -> Self {
        Self { job, ..Self::default() }
    }

    /// Whether a leader should propose a step now.
    pub(crate) fn is_step_due(&self) -> bool {
        self.job.is_some() && self.in_flight.len() <= self.extra_steps()
    }

    /// The number of steps that can be applied while one is being committed.
    fn extra_steps(&self) -> usize {
        let Some((commit, apply)) = self.commit_time.zip(self.apply_time) else { return 0 };
        (commit.div_duration_f64(apply) as usize).min(MAX_EXTRA_STEPS)
    }

    /// Returns until when a step that is due should be held back, given the followers' reports.
    /// There is no pause while all writes are blocked, because it would only block them for longer.
    pub(crate) fn pause_for_followers(
        &self,
        now: Duration,
        mut reports: impl Iterator<Item = Health>,
    ) -> Option<Duration> {
        let is_behind = |report: Health| {
            let is_queued =
                |index: &&Index| report.applied < **index && **index <= report.committed;
            let queued = self.recent.iter().filter(is_queued).count();
            let is_far_behind = self.recent.get(MAX_QUEUED_STEPS - 1) > Some(&report.applied);
            queued > self.extra_steps() && !is_far_behind
        };

        let until = self.applied_at + self.apply_time? * MAX_PAUSE_FACTOR;
        (now < until && self.blocking_since.is_none() && reports.any(is_behind)).then_some(until)
    }

    /// Whether the job is ending this lease.
    pub(crate) fn ends_lease(&self, id: LeaseId) -> bool {
        self.job.is_some_and(|job| job.ending_lease == Some(id))
    }

    /// For how long the job has been blocking all writes; `None` if it does not block them.
    pub(crate) fn write_pause(&self, now: Duration) -> Option<Duration> {
        self.blocking_since.map(|since| now.saturating_sub(since))
    }

    /// Notes that the entry `index` is a step.
    pub(crate) fn proposed(&mut self, now: Duration, index: Index) {
        self.in_flight.push_back(Step { index, proposed_at: now, committed_at: None });
        self.recent.push_front(index);
        self.recent.truncate(MAX_QUEUED_STEPS);
    }

    /// Notes that the log is committed up to `index`.
    pub(crate) fn committed(&mut self, now: Duration, index: Index) {
        for step in self.in_flight.iter_mut().take_while(|step| step.index <= index) {
            let took = step.committed_at.get_or_insert(now).saturating_sub(step.proposed_at);
            self.commit_time = Some(self.commit_time.map_or(took, |shortest| shortest.min(took)));
        }
    }

    /// Notes that the log is applied up to `index`, and that `job` is running afterwards. Returns
    /// whether a job has ended.
    pub(crate) fn applied(&mut self, now: Duration, index: Index, job: Option<JobStatus>) -> bool {
        let applied_steps = self.in_flight.partition_point(|step| step.index <= index);
        let first = self.in_flight.drain(..applied_steps).next();
        if let Some(committed_at) = first.and_then(|step| step.committed_at) {
            let began = committed_at.max(std::mem::replace(&mut self.applied_at, now));
            self.apply_time = Some(now.saturating_sub(began) / applied_steps as u32);
        }

        let is_blocking = job.is_some_and(|job| job.blocks_all_writes);
        self.blocking_since = is_blocking.then(|| self.blocking_since.unwrap_or(now));

        let previous = std::mem::replace(&mut self.job, job);
        let has_ended = previous.is_some_and(|old| job.is_none_or(|new| new.index != old.index));
        if has_ended {
            self.forget_steps();
        }
        has_ended
    }

    /// Forgets the steps and their timing, because the job or the leader has changed.
    pub(crate) fn forget_steps(&mut self) {
        *self = Self { blocking_since: self.blocking_since, ..Self::new(self.job) };
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A pacer whose step at index 2 has taken these times, and the time afterwards.
    fn after_one_step(commit_millis: u64, apply_millis: u64) -> (JobPacer, Duration) {
        let job = Some(JobStatus { index: 1, blocks_all_writes: false, ending_lease: None });
        let mut pacer = JobPacer::new(job);
        pacer.proposed(Duration::ZERO, 2);
        assert!(!pacer.is_step_due());

        let now = Duration::from_millis(commit_millis + apply_millis);
        pacer.committed(Duration::from_millis(commit_millis), 2);
        pacer.applied(now, 2, job);
        (pacer, now)
    }

    /// The number of steps that are then proposed at once.
    fn steps_in_flight(commit_millis: u64, apply_millis: u64) -> usize {
        let (mut pacer, now) = after_one_step(commit_millis, apply_millis);
        while pacer.is_step_due() {
            pacer.proposed(now, 3);
        }
        pacer.in_flight.len()
    }

    #[test]
    fn a_follower_with_queued_steps_causes_a_short_pause() {
        let (pacer, now) = after_one_step(2, 20);
        let pause = |now, applied, committed| {
            let report = Health { applied, committed, ..Health::default() };
            pacer.pause_for_followers(now, [report].into_iter())
        };

        let until = now + Duration::from_millis(60);
        assert_eq!(pause(now, 1, 2), Some(until));
        assert_eq!(pause(until, 1, 2), None);
        assert_eq!(pause(now, 2, 3), None, "it has applied the step");
        assert_eq!(pause(now, 1, 1), None, "it is only far away");
    }

    #[test]
    fn steps_overlap_only_on_slow_links() {
        assert_eq!(steps_in_flight(2, 20), 1);
        assert_eq!(steps_in_flight(90, 20), 5);
        assert_eq!(steps_in_flight(90, 0), 1 + MAX_EXTRA_STEPS);
    }
}
