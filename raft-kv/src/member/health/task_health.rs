//! Decides whether a background task is failing, and logs when that changes.
//!
//! A single error is not a failure. Neither is an error that merely says that there is no leader or
//! no current state, because these conditions are reported separately.

use std::time::{Duration, Instant, SystemTime};

use raft_kv_formats::info::BackgroundFailure;
use raft_kv_types::error::{Error, NotDone, Unknown};
use raft_kv_types::log_limit::LogLimit;

use crate::internal_limits::TASK_FAILURE_TIMEOUT;
use crate::text::shortened;

/// Maximum length of the reported error of a background task, in bytes.
const MAX_TASK_ERROR_BYTES: usize = 512;

/// Why a round of a background task has failed.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum TaskError {
    /// A request has failed.
    #[error(transparent)]
    Request(#[from] Error),
    /// Any other problem, described for the operator.
    #[error("{0}")]
    Other(String),
}

impl TaskError {
    pub(crate) fn is_timeout(&self) -> bool {
        matches!(
            self,
            Self::Request(Error::NotDone(NotDone::Deadline) | Error::Unknown(Unknown::Deadline))
        )
    }

    /// Whether the task only has to wait. A member is ready if it has a leader and is not catching
    /// up.
    fn is_expected(&self, is_ready: bool) -> bool {
        use NotDone::{NoLeader, NoState, NotLeader, ShuttingDown};
        match self {
            Self::Request(
                Error::NotDone(NoLeader | NotLeader | NoState | ShuttingDown)
                | Error::Unknown(Unknown::LeaderChanged | Unknown::ShuttingDown),
            ) => true,
            Self::Request(Error::NotDone(_) | Error::Unknown(_)) => !is_ready,
            Self::Request(_) | Self::Other(_) => false,
        }
    }
}

/// The health of one task.
pub(crate) struct TaskHealth {
    pub(crate) name: &'static str,
    /// When the first of the errors since the last success occurred, and the text of the latest.
    errors: Option<(Instant, String)>,
    /// Set from when the task counts as failing until its next success.
    pub(crate) failure: Option<BackgroundFailure>,
    log_limit: LogLimit,
}

impl TaskHealth {
    pub(crate) fn new(name: &'static str) -> Self {
        Self { name, errors: None, failure: None, log_limit: LogLimit::new() }
    }

    pub(crate) fn record_success(&mut self) {
        self.errors = None;
        if self.failure.take().is_some() {
            tracing::info!(task = self.name, "a background task works again");
        }
    }

    pub(crate) fn record_error(&mut self, error: &TaskError, is_ready: bool, now: Instant) {
        if error.is_expected(is_ready) {
            tracing::debug!(task = self.name, %error, "a background task has to wait");
            self.errors = None;
            return;
        }

        let why = error.to_string();
        let (first, previous) = self.errors.take().unwrap_or((now, String::new()));
        if why != previous
            && let Some(omitted) = self.log_limit.admit_at(now)
        {
            tracing::warn!(
                task = self.name,
                why,
                omitted,
                "a background task had an error; retrying"
            );
        }

        if now - first >= TASK_FAILURE_TIMEOUT {
            self.fail(&why, now - first);
        }
        self.errors = Some((first, why));
    }

    /// Marks the task as failing. The problem has existed for `age`.
    pub(crate) fn fail(&mut self, why: &str, age: Duration) {
        let why = shortened(why, MAX_TASK_ERROR_BYTES).to_owned();
        if let Some(failure) = &mut self.failure {
            failure.why = why;
            return;
        }
        tracing::warn!(task = self.name, why, "a background task is failing");
        self.failure =
            Some(BackgroundFailure { task: self.name.into(), why, since: SystemTime::now() - age });
    }
}

#[cfg(test)]
mod tests {
    use raft_kv_types::error::Rejection;

    use super::*;

    /// Whether a task is failing after each round: `+` succeeds, `r` is rejected, `t` times out,
    /// `q` times out without a leader, `n` finds no state. Two rounds take as long as errors are
    /// tolerated.
    fn failing_after(rounds: &str) -> String {
        let (mut health, mut now) = (TaskHealth::new("task"), Instant::now());
        let round = |round: char| {
            now += TASK_FAILURE_TIMEOUT / 2;
            let error = match round {
                '+' => None,
                'r' => Some(Error::Rejected(Rejection::EmptyKey)),
                'n' => Some(Error::NotDone(NotDone::NoState)),
                _ => Some(Error::Unknown(Unknown::Deadline)),
            };
            match error {
                Some(error) => health.record_error(&error.into(), round != 'q', now),
                None => health.record_success(),
            }
            if health.failure.is_some() { 'F' } else { '.' }
        };
        rounds.chars().map(round).collect()
    }

    #[test]
    fn only_lasting_errors_are_a_failure() {
        let check = |rounds, expect| assert_eq!(failing_after(rounds), expect, "{rounds}");
        check("rrrr+r", "..FF..");
        check("trt", "..F");
        check("rr+rr+", "......");
        check("qqqqnnnn", "........");
        check("tqqqt+", "......");
        check("rrrqn+", "..FFF.");
    }
}
