//! The response budget for the events of one stream. If a watcher's batch does not fit, the watcher
//! puts the batch back and waits, while the other watchers continue.

use std::collections::VecDeque;

use futures_util::FutureExt;
use futures_util::future::BoxFuture;
use parking_lot::Mutex;
use raft_kv::serving::limits::{SMALL_RESPONSE_BYTES, WATCH_BATCH_BYTES};

use crate::api::response_budget::{BudgetPermit, ResponseBudget};

pub(super) struct StreamBudget {
    budget: ResponseBudget,
    /// The waiting watchers in order, each with the number of bytes that it needs.
    waiting: VecDeque<(i64, usize)>,
    /// The first waiting watcher's pending request for budget. The mutex only serves to make this
    /// type `Sync`.
    wait: Mutex<Option<BoxFuture<'static, BudgetPermit>>>,
    /// The budget that was granted to a waiting watcher, which is kept for its next batch.
    reserved: Option<(i64, BudgetPermit)>,
}

impl StreamBudget {
    pub(super) fn new(budget: ResponseBudget) -> Self {
        Self { budget, waiting: VecDeque::new(), wait: Mutex::default(), reserved: None }
    }

    /// Takes the budget for a batch of the watcher `id`. If there is not enough, the watcher is
    /// added to the queue and `None` is returned.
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

    /// Waits until the next watcher in the queue has been granted its budget, and returns its ID.
    /// This function is cancel safe.
    pub(super) async fn next_ready(&mut self) -> i64 {
        let (None, Some(&(id, bytes))) = (&self.reserved, self.waiting.front()) else {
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

    /// Returns the budget for a response that blocks all watchers of the stream. They release what
    /// they have been granted so far, because that response may need it.
    pub(super) fn for_whole_stream(&mut self) -> &ResponseBudget {
        self.reserved = None;
        *self.wait.get_mut() = None;
        &self.budget
    }

    /// Releases everything that a cancelled watcher holds or waits for.
    pub(super) fn forget(&mut self, id: i64) {
        self.reserved.take_if(|(owner, _)| *owner == id);
        if self.waiting.front().is_some_and(|(first, _)| *first == id) {
            *self.wait.get_mut() = None;
        }
        self.waiting.retain(|(other, _)| *other != id);
    }
}
