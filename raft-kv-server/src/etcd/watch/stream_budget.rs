//! The budget for the events of one stream. A watcher whose batch finds none waits, without its
//! batch, while the other watchers continue.

use std::collections::VecDeque;

use futures_util::FutureExt;
use futures_util::future::BoxFuture;
use parking_lot::Mutex;
use raft_kv::limits::{SMALL_RESPONSE_BYTES, WATCH_BATCH_BYTES};

use crate::api::response_budget::{BudgetPermit, ResponseBudget};

pub(super) struct StreamBudget {
    budget: ResponseBudget,
    /// The watchers that wait, in order, each with the bytes that it needs.
    waiting: VecDeque<(i64, usize)>,
    /// The wait of the first one. The mutex only makes it `Sync`.
    wait: Mutex<Option<BoxFuture<'static, BudgetPermit>>>,
    /// The budget of a watcher whose wait has ended, until its next batch.
    reserved: Option<(i64, BudgetPermit)>,
}

impl StreamBudget {
    pub(super) fn new(budget: ResponseBudget) -> Self {
        Self { budget, waiting: VecDeque::new(), wait: Mutex::default(), reserved: None }
    }

    /// The budget for a batch of the watcher `id`. If there is none, the watcher waits from now on.
    pub(super) fn take_or_wait(&mut self, id: i64, bytes: usize) -> Option<BudgetPermit> {
        let reserved = self.reserved.take_if(|(owner, _)| *owner == id).map(|(_, permit)| permit);
        let permit = self.budget.try_resize(reserved.unwrap_or_default(), bytes);
        if permit.is_none() {
            // The batch can grow during the wait.
            let grown = if bytes <= SMALL_RESPONSE_BYTES {
                SMALL_RESPONSE_BYTES
            } else {
                bytes.max(WATCH_BATCH_BYTES)
            };
            self.waiting.push_back((id, grown));
        }
        permit
    }

    /// Returns the next watcher that has got its budget. Cancel safe.
    pub(super) async fn next_ready(&mut self) -> i64 {
        let Some(&(id, bytes)) = self.waiting.front().filter(|_| self.reserved.is_none()) else {
            return std::future::pending().await;
        };
        let budget = self.budget.clone();
        let wait = self.wait.get_mut();
        let permit =
            wait.get_or_insert_with(|| async move { budget.take(bytes).await }.boxed()).await;
        *wait = None;
        self.waiting.pop_front();
        self.reserved = Some((id, permit));
        id
    }

    /// The budget for a response that all watchers of the stream wait for. They give back what they
    /// have got so far, because that response may need it.
    pub(super) fn for_whole_stream(&mut self) -> &ResponseBudget {
        self.reserved = None;
        *self.wait.get_mut() = None;
        &self.budget
    }

    /// A watcher has ended.
    pub(super) fn forget(&mut self, id: i64) {
        self.reserved.take_if(|(owner, _)| *owner == id);
        if self.waiting.front().is_some_and(|(first, _)| *first == id) {
            *self.wait.get_mut() = None;
        }
        self.waiting.retain(|(other, _)| *other != id);
    }
}
