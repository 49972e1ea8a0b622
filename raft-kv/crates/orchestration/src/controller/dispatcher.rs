//! The loop of a controller while its member leads. It decides which key is reconciled next.
//!
//! A call must never begin with a state that lacks a write of a call that has already ended.
//! Otherwise, it could make the same decision again.

use std::collections::{BTreeMap, BTreeSet};
use std::convert::Infallible;
use std::sync::Arc;
use std::sync::atomic::AtomicUsize;

use raft_kv_types::error::Error;
use raft_kv_types::{RangeRequest, Revision};
use tokio::sync::mpsc::{UnboundedReceiver, UnboundedSender};

use super::calls::{Call, Failure};
use super::leader::Placements;
use super::retry_queue::{Priority, RetryQueue};
use super::status::Reporter;
use super::{Controller, Leader, Next};
use crate::records::layout;
use crate::store::{Clock, KeyValueStore};
use crate::{Cache, ChangedItem, Fence, Object, ObjectKey, Orchestrator};

/// The key and the result of a call.
pub(super) type EndedCall = (String, Result<Next, Failure>);

pub(super) struct Dispatcher<'a, S: KeyValueStore, C> {
    controller: &'a Controller<S, C>,
    orchestrator: Orchestrator<S, C>,
    fence: Fence,
    cache: &'a mut Cache<S, C>,
    reporter: &'a Reporter,
    queue: RetryQueue<C>,
    running: BTreeMap<String, RunningCall>,
    /// The number of workers that the running calls have taken.
    placed: Arc<AtomicUsize>,
}

struct RunningCall {
    /// The revision of the state with which the call began.
    snapshot: Revision,
    /// The version of the key's object when the call began.
    version: Option<Revision>,
    /// Keeps the call's placements counted until the cache has its writes.
    _placed: Arc<Placements>,
}

impl<'a, S: KeyValueStore, C: Clock> Dispatcher<'a, S, C> {
    pub fn new(
        controller: &'a Controller<S, C>,
        fence: Fence,
        cache: &'a mut Cache<S, C>,
        reporter: &'a Reporter,
    ) -> Self {
        let orchestrator = controller.orchestrator.fenced(fence.clone());
        let queue = RetryQueue::new(orchestrator.clock().clone());
        Self {
            controller,
            orchestrator,
            fence,
            cache,
            reporter,
            queue,
            running: BTreeMap::new(),
            placed: Arc::default(),
        }
    }

    /// Sends calls to `start` and receives their results from `results`, until the fence is lost or
    /// the cache fails.
    pub async fn run(
        mut self,
        start: UnboundedSender<Call<S, C>>,
        mut results: UnboundedReceiver<EndedCall>,
    ) -> Result<Infallible, Error> {
        self.catch_up_with_earlier_leaders().await?;
        self.queue.extend(self.all_keys());

        let mut ended = Vec::<EndedCall>::new();
        loop {
            // After a reset, the fence must be acquired again.
            if ended.iter().any(|(_, result)| result.is_err())
                && let Err(lost @ Error::Rejected(_)) =
                    self.fence.check(self.orchestrator.store()).await
            {
                return Err(lost);
            }

            // This order matters. A call whose key is no longer in use can't begin another write, so
            // all its writes are settled here, and then reach the cache.
            let in_use = self.controller.keys_in_use.current();
            let Controller { writes, orchestrator, .. } = self.controller;
            writes.settle(orchestrator.store(), &orchestrator.commits).await?;
            let changed = self.cache.catch_up().await?;

            for (key, result) in ended.drain(..) {
                self.finish(key, result);
            }
            self.enqueue(changed);
            self.start_due_calls(&in_use, &start);

            let oldest_snapshot = self.running.values().map(|call| call.snapshot).min();
            writes.forget_commits_before(oldest_snapshot.unwrap_or(Revision::MAX));

            tokio::select! {
                biased;
                _ = results.recv_many(&mut ended, usize::MAX) => {}
                changed = self.cache.changed() => self.enqueue(changed?),
                () = self.queue.wait() => {}
            }
        }
    }

    /// Earlier leaders can only have written before the fence was acquired.
    async fn catch_up_with_earlier_leaders(&mut self) -> Result<(), Error> {
        let fence_key = RangeRequest::key(layout::fence(&self.controller.name));
        let (_, acquired) = self.orchestrator.store().range(fence_key).await?;
        for kv in &acquired.kvs {
            self.orchestrator.commits.changed_reserved_keys(kv.mod_revision);
        }
        self.cache.catch_up().await.map(drop)
    }

    /// Fills the free places with the keys that are due.
    fn start_due_calls(&mut self, in_use: &BTreeSet<String>, start: &UnboundedSender<Call<S, C>>) {
        while self.running.len() < self.controller.concurrency
            && let Some(key) = self.queue.pop()
        {
            let placed = Arc::new(Placements::new(self.placed.clone()));
            let (snapshot, version) = (self.cache.state().revision(), self.version_of(&key));
            self.running
                .insert(key.clone(), RunningCall { snapshot, version, _placed: placed.clone() });

            if in_use.contains(&key) {
                self.finish(key, Err(Failure::Blocked));
                continue;
            }

            let leader = Leader {
                orchestrator: self.orchestrator.clone(),
                fence: self.fence.clone(),
                state: self.cache.state().clone(),
                placed,
            };
            let _ = start.send(Call::new(leader, key, &self.controller.keys_in_use));
        }
        self.reporter.0.lock().queue_depth = self.queue.depth();
    }

    /// Schedules the next call for `key`, and reports a failure.
    fn finish(&mut self, key: String, result: Result<Next, Failure>) {
        let version_before = self.running.remove(&key).and_then(|call| call.version);
        let version = self.version_of(&key);

        match result {
            Ok(next) => {
                self.reporter.set_problem(&key, None);
                // Nothing is remembered about a deleted object.
                let is_deleted = version.is_none();
                let next = if next == Next::Settled && is_deleted { Next::Idle } else { next };
                self.queue.succeeded(&key, next);
            }
            Err(failure) => {
                // If the call itself has written the object, that must not end its backoff.
                let written =
                    version.filter(|version| self.controller.writes.has_committed(*version));
                self.fail(&key, written.or(version_before), &failure);
            }
        }
        self.queue.release(key, version);
    }

    /// Retries `key` after a pause, which ends early if its object gets another `version`.
    fn fail(&mut self, key: &str, version: Option<Revision>, failure: &Failure) {
        let controller = &self.controller.name;
        tracing::warn!(controller, key, error = %failure, "a key has failed and is repeated");

        let priority = if failure.is_stall() { Priority::Last } else { Priority::Normal };
        let times = self.queue.failed(key, version, priority);

        let what = match self.object_of(key) {
            Some(object) => format!("{} {}", object.key.kind, object.name),
            None => key.to_owned(),
        };
        self.reporter.failed(key, &what, failure, times);
    }

    fn all_keys(&self) -> BTreeSet<String> {
        let state = self.cache.state();
        let objects = self.controller.kinds.keys().flat_map(|kind| state.objects(kind));
        let mut keys = BTreeSet::from_iter(objects.map(|object| object.key.id.clone()));
        if self.controller.follows_tasks {
            keys.extend(state.tasks.services().cloned());
        }
        keys
    }

    fn object_of(&self, key: &str) -> Option<&Object> {
        let mut kinds = self.controller.kinds.keys();
        kinds.find_map(|kind| self.cache.state().object(&ObjectKey::new(*kind, key)))
    }

    fn version_of(&self, key: &str) -> Option<Revision> {
        self.object_of(key).map(|object| object.version)
    }

    /// Queues the keys that are affected by the `changed` items.
    fn enqueue(&mut self, changed: BTreeSet<ChangedItem>) {
        let Controller { kinds, follows_tasks, follows_workers, .. } = self.controller;
        let mut keys = BTreeSet::new();
        let mut workers = Vec::new();

        for item in changed {
            match item {
                ChangedItem::Object(key) if kinds.contains_key(key.kind.as_str()) => {
                    keys.extend([key.id])
                }
                ChangedItem::Task { service, .. } if *follows_tasks => {
                    self.queue.tasks_changed(service)
                }
                ChangedItem::Worker(id) if *follows_workers => workers.push(id),
                _ => {}
            }
        }

        if !workers.is_empty() {
            let tasks = workers.into_iter().flat_map(|id| self.cache.state().tasks_on(id));
            let affected = BTreeSet::from_iter(tasks.map(|task| &task.service));
            let is_woken = |key: &String| affected.contains(key) || !self.queue.is_settled(key);
            keys.extend(self.all_keys().into_iter().filter(is_woken));
        }

        for key in keys {
            let version = self.version_of(&key);
            self.queue.changed(key, version);
        }
    }
}
