//! The keys that a controller has to process, now or after a pause.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

use futures_util::future::{AbortHandle, Abortable, BoxFuture, abortable};
use futures_util::stream::FuturesUnordered;
use futures_util::{FutureExt, StreamExt};

use crate::limits::{FIRST_RECONCILE_PAUSE, MAX_RECONCILE_PAUSE};
use crate::store::Clock;

/// Holds each key at most once, in the order of arrival.
pub struct RetryQueue<C> {
    clock: C,
    order: VecDeque<String>,
    queued: BTreeSet<String>,
    /// Each returns its key when it is due. Unlike deadlines, they don't depend on the time of day.
    timers: FuturesUnordered<Abortable<BoxFuture<'static, String>>>,
    timer_of: BTreeMap<String, AbortHandle>,
    /// The last pause of each key that has failed since its last success.
    pauses: BTreeMap<String, Duration>,
}

impl<C: Clock> RetryQueue<C> {
    pub fn new(clock: C) -> Self {
        Self {
            clock,
            order: VecDeque::new(),
            queued: BTreeSet::new(),
            timers: FuturesUnordered::new(),
            timer_of: BTreeMap::new(),
            pauses: BTreeMap::new(),
        }
    }

    /// Makes keys due now.
    pub fn extend(&mut self, keys: impl IntoIterator<Item = String>) {
        for key in keys {
            if let Some(timer) = self.timer_of.remove(&key) {
                timer.abort();
            }
            if self.queued.insert(key.clone()) {
                self.order.push_back(key);
            }
        }
    }

    /// Takes the next key that is due.
    pub fn pop(&mut self) -> Option<String> {
        while let Some(Some(timer)) = self.timers.next().now_or_never() {
            self.extend(timer.ok());
        }
        let key = self.order.pop_front()?;
        self.queued.remove(&key);
        Some(key)
    }

    /// Waits until a pause has ended. Cancel safe.
    pub async fn wait(&mut self) {
        match self.timers.next().await {
            Some(timer) => self.extend(timer.ok()),
            None => std::future::pending().await,
        }
    }

    pub fn succeeded(&mut self, key: String, again_after: Option<Duration>) {
        self.pauses.remove(&key);
        if let Some(pause) = again_after {
            self.start_timer(key, pause);
        }
    }

    /// Returns the pause after which the key is due again.
    pub fn failed(&mut self, key: String) -> Duration {
        let doubled = self.pauses.get(&key).map(|last| MAX_RECONCILE_PAUSE.min(*last * 2));
        let pause = doubled.unwrap_or(FIRST_RECONCILE_PAUSE);
        self.pauses.insert(key.clone(), pause);
        self.start_timer(key, pause);
        pause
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
        self.timer_of.insert(key, handle);
    }
}
