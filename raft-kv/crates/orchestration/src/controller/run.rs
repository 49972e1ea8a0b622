//! The loops of a running controller: a follower only keeps its cache current, whereas the leader
//! also makes calls.

use std::convert::Infallible;
use std::fmt::Display;
use std::time::Duration;

use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use raft_kv_types::error::{Error, NotDone};
use raft_kv_types::log_limit::LogLimit;
use tokio::sync::Notify;
use tokio::sync::mpsc::{self, UnboundedReceiver, UnboundedSender};

use super::calls::{Call, Failure};
use super::dispatcher::{Dispatcher, EndedCall};
use super::status::Reporter;
use super::{Controller, Leader, Next};
use crate::limits::MAX_RECONCILE_PAUSE;
use crate::store::{Clock, KeyValueStore};
use crate::{Cache, Fence, Orchestrator, run_while_leader};

/// Pause after the cache of a follower has failed.
const FOLLOW_RETRY_PAUSE: Duration = Duration::from_secs(1);

impl<S: KeyValueStore, C: Clock> Controller<S, C> {
    /// Runs the controller and all its calls in the calling task, as the simulator requires. Returns
    /// when the member stops. Unlike with [`spawn`](Self::spawn), a call must not block its thread.
    pub async fn run<F, Fut, E>(self, reconcile: F)
    where
        F: Fn(Leader<S, C>, String) -> Fut,
        Fut: Future<Output = Result<Next, E>>,
        E: Display,
    {
        self.work(|call| call.run(&reconcile)).await;
    }

    /// Leads or follows until the member stops. `execute` decides where a call runs.
    pub(super) async fn work<Fut>(&self, execute: impl Fn(Call<S, C>) -> Fut)
    where
        Fut: Future<Output = Result<Next, String>>,
    {
        let Orchestrator { store, clock, .. } = self.orchestrator.clone();
        let cache = tokio::sync::Mutex::new(Cache::unread(self.orchestrator.clone()));
        let elected = Notify::new();

        let lead = async |context: crate::LeaderContext| {
            elected.notify_one();
            let mut cache = cache.lock().await;
            let reporter = Reporter(self.status.clone());
            let dispatcher = Dispatcher::new(self, context.fence.clone(), &mut cache, &reporter);
            let (start, calls) = mpsc::unbounded_channel();
            let (report, results) = mpsc::unbounded_channel();

            let Err(error) = tokio::select! {
                biased;
                never = self.add_indexes(context.fence, &reporter) => match never {},
                ended = dispatcher.run(start, results) => ended,
                never = self.run_calls(calls, report, &execute) => match never {},
            };
            tracing::warn!(controller = self.name, %error, "a controller has lost its fence or its cache, and is restarted");
        };

        tokio::select! {
            biased;
            () = run_while_leader(self.leadership.clone(), store, clock, &self.name, lead) => {}
            never = self.follow(&cache, &elected) => match never {},
        }
    }

    /// Keeps the cache up to date while the leader's loop is not using it.
    async fn follow(
        &self,
        cache: &tokio::sync::Mutex<Cache<S, C>>,
        elected: &Notify,
    ) -> Infallible {
        loop {
            let mut cache = cache.lock().await;
            let step = async {
                if let Err(error) = cache.changed().await {
                    static FAILED: LogLimit = LogLimit::new();
                    // A member that has no leader or has stopped logs that itself.
                    let is_logged = matches!(
                        error,
                        Error::NotDone(NotDone::NoLeader | NotDone::ShuttingDown)
                            | Error::Stopped(_)
                    );
                    if !is_logged && let Some(omitted) = FAILED.admit() {
                        tracing::warn!(controller = self.name, %error, omitted, "the cache of a follower is behind");
                    }
                    self.orchestrator.clock().sleep(FOLLOW_RETRY_PAUSE).await;
                }
            };
            tokio::select! {
                biased;
                () = elected.notified() => {}
                () = step => {}
            }
        }
    }

    /// Adds the indexes of all kinds, and reports any that cannot be added.
    async fn add_indexes(&self, fence: Fence, reporter: &Reporter) -> Infallible {
        let orchestrator = self.orchestrator.fenced(fence);
        for (kind, indexes) in self.kinds.iter().filter(|(_, indexes)| !indexes.is_empty()) {
            while let Err(error) = orchestrator.ensure_indexes(kind, indexes).await {
                reporter.set_problem(kind, Some(format!("to index the kind {kind}: {error}")));
                self.orchestrator.clock().sleep(MAX_RECONCILE_PAUSE).await;
            }
            reporter.set_problem(kind, None);
        }
        std::future::pending().await
    }

    /// Runs the dispatcher's `calls`. This is a separate loop, so that the calls make progress while
    /// the dispatcher is waiting for the store.
    async fn run_calls<Fut>(
        &self,
        mut calls: UnboundedReceiver<Call<S, C>>,
        report: UnboundedSender<EndedCall>,
        execute: &impl Fn(Call<S, C>) -> Fut,
    ) -> Infallible
    where
        Fut: Future<Output = Result<Next, String>>,
    {
        let mut running = FuturesUnordered::new();
        loop {
            tokio::select! {
                biased;
                Some(call) = calls.recv() => {
                    running.push(self.with_timeout(call.key.clone(), execute(call)));
                }
                Some(ended) = running.next() => drop(report.send(ended)),
            }
        }
    }

    /// Measures the `call` for `key`, and drops it if it takes too long.
    async fn with_timeout(
        &self,
        key: String,
        call: impl Future<Output = Result<Next, String>>,
    ) -> EndedCall {
        let clock = self.orchestrator.clock();
        let began = clock.uptime();
        let result = tokio::select! {
            biased;
            result = call => result.map_err(Failure::Error),
            () = clock.sleep(self.stall_timeout) => Err(Failure::TimedOut(self.stall_timeout)),
        };

        self.status.lock().durations.record(clock.uptime().saturating_sub(began));
        (key, result)
    }
}
