//! Moves the leadership away from a member whose controller has stalled. Raft would not notice.

use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use raft_kv_types::Leadership;
use tokio::sync::{Notify, watch};

use crate::Orchestrator;
use crate::store::{Clock, KeyValueStore};

/// The calls that a controller has in progress.
#[derive(Debug, Default)]
pub struct Activity {
    keys: watch::Sender<Vec<String>>,
    stalled: Notify,
}

/// Marks a call as in progress until it is dropped.
struct InProgress<'a>(&'a Activity, &'a str);

impl Drop for InProgress<'_> {
    fn drop(&mut self) {
        self.0.keys.send_modify(|keys| keys.retain(|key| key != self.1));
    }
}

impl Activity {
    /// Runs the call for `key`. Returns `None` if it has stalled.
    pub async fn supervise<T>(&self, key: &str, call: impl Future<Output = T>) -> Option<T> {
        let stalled = self.stalled.notified();
        self.keys.send_modify(|keys| keys.push(key.into()));
        let _in_progress = InProgress(self, key);
        tokio::select! {
            biased;
            value = call => Some(value),
            () = stalled => None,
        }
    }
}

/// Watches an [`Activity`].
pub struct Watchdog<S, C> {
    pub controller: String,
    pub orchestrator: Orchestrator<S, C>,
    pub leadership: watch::Receiver<Leadership>,
    pub timeout: Duration,
    pub activity: Arc<Activity>,
}

impl<S: KeyValueStore, C: Clock> Watchdog<S, C> {
    pub async fn run(self) -> Infallible {
        let mut current = self.activity.keys.subscribe();
        loop {
            let key = current.borrow_and_update().last().cloned();
            tokio::select! {
                biased;
                _ = current.changed() => {}
                () = self.orchestrator.clock().sleep(self.timeout), if key.is_some() => self.hand_over(key).await,
            }
        }
    }

    async fn hand_over(&self, key: Option<String>) {
        let Self { controller, timeout, .. } = self;
        self.activity.stalled.notify_waiters();

        // A call that blocks its thread outlives the term.
        if !self.leadership.borrow().ready {
            return;
        }

        tracing::error!(
            controller,
            key,
            ?timeout,
            "a controller has stalled; the leadership is moved"
        );
        if let Err(error) = self.orchestrator.store().hand_over().await {
            tracing::warn!(controller, %error, "no other member takes over from a stalled \
                                                controller");
        }
    }
}
