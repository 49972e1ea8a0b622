//! The keys that a controller has to process, now or after a pause.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

use futures_util::future::{AbortHandle, Abortable, Aborted, BoxFuture, abortable};
use futures_util::stream::FuturesUnordered;
use futures_util::{FutureExt, StreamExt};
use raft_kv_types::Revision;
use raft_kv_types::backoff::Backoff;

use crate::limits::MAX_RECONCILE_PAUSE;
use crate::store::Clock;

/// Initial backoff before a controller retries a key that has failed. It doubles with each further
/// failure.
const FIRST_RECONCILE_PAUSE: Duration = Duration::from_millis(100);
/// How much longer a key collects task changes for each key that is already collecting.
const COLLECTING_PER_KEY: Duration = Duration::from_millis(4);

/// When a key is processed again.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Next {
    /// Whenever it changes.
    Idle,
    /// Like `Idle`, for a key that is not waiting for a worker. A change to a worker queues the key
    /// only if that worker runs one of the key's tasks.
    Settled,
    /// When it changes, and after this time at the latest.
    After(Duration),
}

/// Where a failed key is queued when its pause has ended.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Priority {
    Normal,
    /// Behind all other keys, including those that become due later. This is for a key whose call
    /// would probably hold up the others again. To prevent starvation, one such key is taken anyway
    /// after [`MAX_RECONCILE_PAUSE`] without a stall.
    Last,
}

/// What has changed while a key was taken.
#[derive(Default)]
struct DeferredChanges {
    tasks: bool,
    others: bool,
}

/// The recent failures of one key.
struct FailingKey {
    count: u32,
    /// The version of the key's object after the last failure.
    version: Option<Revision>,
    backoff: Backoff,
    priority: Priority,
}

/// Holds each key at most once, in the order of arrival.
pub struct RetryQueue<C> {
    clock: C,
    order: VecDeque<String>,
    /// The keys in `order`.
    queued: BTreeSet<String>,
    /// The due keys with [`Priority::Last`].
    last: VecDeque<String>,
    /// The uptime since which only other keys have had their turn.
    last_waits_since: Duration,
    /// The keys that have been popped, but not yet released.
    taken: BTreeMap<String, DeferredChanges>,
    /// Each timer yields its key when the key is due. Unlike deadlines, timers do not depend on the
    /// time of day.
    timers: FuturesUnordered<Abortable<BoxFuture<'static, String>>>,
    timer_of: BTreeMap<String, AbortHandle>,
    /// The keys that have failed since their last success.
    failures: BTreeMap<String, FailingKey>,
    /// The keys whose last call has returned [`Next::Settled`].
    settled: BTreeSet<String>,
    /// The keys that collect changes of their tasks until their timer ends.
    collecting: BTreeSet<String>,
}

impl<C: Clock> RetryQueue<C> {
    pub fn new(clock: C) -> Self {
        Self {
            clock,
            order: VecDeque::new(),
            queued: BTreeSet::new(),
            last: VecDeque::new(),
            last_waits_since: Duration::ZERO,
            taken: BTreeMap::new(),
            timers: FuturesUnordered::new(),
            timer_of: BTreeMap::new(),
            failures: BTreeMap::new(),
            settled: BTreeSet::new(),
            collecting: BTreeSet::new(),
        }
    }

    /// Makes keys due now.
    pub fn extend(&mut self, keys: impl IntoIterator<Item = String>) {
        for key in keys {
            self.collecting.remove(&key);
            self.last.retain(|other| *other != key);
            if let Some(timer) = self.timer_of.remove(&key) {
                timer.abort();
            }
            if self.queued.insert(key.clone()) {
                self.order.push_back(key);
            }
        }
    }

    /// Makes a changed key due. A failing key may have caused the change itself, so only a new
    /// `version` ends its pause.
    pub fn changed(&mut self, key: String, version: Option<Revision>) {
        if let Some(deferred) = self.taken.get_mut(&key) {
            deferred.others = true;
        } else if self.failures.get(&key).is_none_or(|failing| failing.version != version) {
            self.extend([key]);
        }
    }

    /// Makes a key due because its tasks have changed. The more such keys there are, the longer
    /// each waits to collect further changes.
    pub fn tasks_changed(&mut self, key: String) {
        if let Some(deferred) = self.taken.get_mut(&key) {
            deferred.tasks = true;
            return;
        }
        if self.queued.contains(&key)
            || self.collecting.contains(&key)
            || self.failures.contains_key(&key)
        {
            return;
        }

        // A timer from `Next::After` must not be replaced with a later timer.
        if (self.order.is_empty() && self.collecting.is_empty()) || self.timer_of.contains_key(&key)
        {
            return self.extend([key]);
        }

        self.collecting.insert(key.clone());
        self.start_timer(key, COLLECTING_PER_KEY * self.collecting.len() as u32);
    }

    pub fn depth(&self) -> usize {
        self.order.len() + self.last.len()
    }

    /// Takes the next key that is due. It does not become due again until it is
    /// [released](Self::release).
    pub fn pop(&mut self) -> Option<String> {
        while let Some(Some(timer)) = self.timers.next().now_or_never() {
            self.end_pause(timer);
        }

        let now = self.clock.uptime();
        let is_turn_of_last =
            self.order.is_empty() || now >= self.last_waits_since + MAX_RECONCILE_PAUSE;
        let key = if is_turn_of_last && !self.last.is_empty() {
            self.last_waits_since = now;
            self.last.pop_front()?
        } else {
            self.order.pop_front()?
        };

        self.queued.remove(&key);
        self.settled.remove(&key);
        self.taken.insert(key.clone(), DeferredChanges::default());
        Some(key)
    }

    /// Applies the changes that have arrived since `key` was taken. Its object now has `version`.
    pub fn release(&mut self, key: String, version: Option<Revision>) {
        let deferred = self.taken.remove(&key).unwrap_or_default();
        if deferred.others {
            self.changed(key, version);
        } else if deferred.tasks {
            self.tasks_changed(key);
        }
    }

    /// Waits until a pause has ended. Cancel safe.
    pub async fn wait(&mut self) {
        match self.timers.next().await {
            Some(timer) => self.end_pause(timer),
            None => std::future::pending().await,
        }
    }

    fn end_pause(&mut self, timer: Result<String, Aborted>) {
        let Ok(key) = timer else { return };
        if self.failures.get(&key).is_some_and(|failing| failing.priority == Priority::Last) {
            self.timer_of.remove(&key);
            if self.last.is_empty() {
                self.last_waits_since = self.clock.uptime();
            }
            self.last.push_back(key);
        } else {
            self.extend([key]);
        }
    }

    pub fn succeeded(&mut self, key: &str, next: Next) {
        self.failures.remove(key);
        match next {
            Next::Idle => {}
            Next::Settled => self.settled.extend([key.to_owned()]),
            Next::After(pause) => self.start_timer(key.to_owned(), pause),
        }
    }

    pub fn is_settled(&self, key: &str) -> bool {
        self.settled.contains(key)
    }

    /// Returns how often the key has failed in a row.
    pub fn failed(&mut self, key: &str, version: Option<Revision>, priority: Priority) -> u32 {
        if priority == Priority::Last {
            self.last_waits_since = self.clock.uptime();
        }

        let failing = self.failures.entry(key.to_owned()).or_insert_with(|| FailingKey {
            count: 0,
            version,
            priority,
            backoff: Backoff::with_seed(
                FIRST_RECONCILE_PAUSE,
                MAX_RECONCILE_PAUSE,
                self.clock.random(),
            ),
        });
        failing.count += 1;
        failing.version = version;
        failing.priority = priority;

        let (count, pause) = (failing.count, failing.backoff.next_pause());
        self.start_timer(key.to_owned(), pause);
        count
    }

    fn start_timer(&mut self, key: String, pause: Duration) {
        let clock = self.clock.clone();
        let due = key.clone();
        let timer = async move {
            clock.sleep(pause).await;
            due
        };

        let (timer, handle) = abortable(timer.boxed());
        self.timers.push(timer);
        if let Some(earlier) = self.timer_of.insert(key, handle) {
            earlier.abort();
        }
    }
}
