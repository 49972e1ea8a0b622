//! What a workload consists of.

use std::pin::Pin;
use std::time::Duration;

use super::{RecordingClient, RunState};
use crate::history::Function;

/// A boxed future.
pub type BoxFuture<T = ()> = Pin<Box<dyn Future<Output = T> + Send>>;

/// Work that can fail the run.
pub type Fallible<T = ()> = BoxFuture<Result<T, String>>;

/// A final check that runs after all faults have ended, with its time limit.
pub type FinalCheck = fn(RunState, Duration) -> Fallible;

/// A workload.
#[derive(Debug)]
pub struct Workload {
    /// The name for `--workload`.
    pub name: &'static str,
    /// The description in `--help`.
    pub about: &'static str,
    /// The prefix of every key that it writes; empty if it writes none.
    pub prefix: &'static str,
    /// How it runs.
    pub runner: Runner,
    /// The operations that must complete in a run of this size, or the run fails. The numbers are
    /// far below what a slow machine achieves, but well above zero.
    pub minimum: fn(&RunSize) -> Vec<(Function, usize)>,
    /// The final check, if there is one. It runs after all clients have stopped; an error means
    /// that the cluster has not recovered.
    pub final_check: Option<FinalCheck>,
}

/// How a workload runs.
#[derive(Debug)]
pub enum Runner {
    /// Several clients run it until the run is over.
    Clients(fn(RecordingClient) -> BoxFuture),
    /// One task runs it, and creates its own clients.
    Single(fn(RunState) -> BoxFuture),
    /// One task runs it. The function prepares the workload, and returns that task when the faults
    /// can begin. An error from either fails the run.
    Prepared(fn(RunState) -> Fallible<Fallible>),
    /// Watchers of all keys run it, and stop once they have received the run's last revision. The
    /// number is the member that a watcher uses first.
    Watchers(fn(&RunState, usize) -> BoxFuture),
}

/// The size of a run, which determines how much activity is required.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct RunSize {
    /// Minimum duration of the faults.
    pub seconds: usize,
    /// Number of members.
    pub nodes: usize,
}
