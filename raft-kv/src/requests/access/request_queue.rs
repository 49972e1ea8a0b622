//! Admits each request against its caller's share of the memory for requests in progress. Without
//! this, one node's requests could fill the queues that all requests share. While a caller's share
//! is used up, its requests wait in line.

use std::sync::Arc;
use std::time::Duration;

use raft_kv_net::{BudgetShare, FairBudget, FairQueue, Turn};
use raft_kv_types::NodeId;
use raft_kv_types::error::Error;
use tokio::sync::Semaphore;

use super::origin::RequestOrigin;
use crate::internal_limits::{SMALL_REQUEST_BYTES, WAITING_REQUEST_BYTES};
use crate::member::memory::Memory;

/// Maximum size of the larger writes that one node replicates at a time, in bytes. One caller can
/// use half of it.
const MAX_LARGE_WRITE_BYTES: usize = 16 * 1024 * 1024;

type Share = BudgetShare<Option<NodeId>>;

/// The resources that a request holds while it is being served.
pub(crate) type QueueTurn = (Share, Option<Turn>);

pub(crate) struct RequestQueue {
    budget: Arc<FairBudget<Option<NodeId>>>,
    /// One line of waiting requests for each caller. The first request in each line holds the turn.
    lines: FairQueue<Option<NodeId>>,
    /// Limits the total size of large requests. Only a few are admitted at a time, because nothing
    /// can overtake them in the log.
    large: FairQueue<Option<NodeId>>,
}

impl RequestQueue {
    pub(crate) fn new(memory: Memory) -> Self {
        let waiting = memory.proposal_bytes();
        let large = (waiting / 4).min(MAX_LARGE_WRITE_BYTES);
        Self {
            budget: FairBudget::new(waiting, waiting / 8),
            lines: FairQueue::new(Semaphore::MAX_PERMITS, 1),
            large: FairQueue::new(large, large / 2),
        }
    }

    /// Waits until there is room for a request with `content` bytes of keys and values; see
    /// [`RequestOrigin::queue`].
    pub(crate) async fn enter(
        &self,
        origin: &RequestOrigin,
        content: usize,
        timeout: &mut Duration,
    ) -> Result<QueueTurn, Error> {
        let is_anyone_waiting = self.lines.free() < Semaphore::MAX_PERMITS;
        if !is_anyone_waiting
            && content <= SMALL_REQUEST_BYTES
            && let Some(share) = self.try_take(origin.node, content)
        {
            return Ok((share, None));
        }

        Box::pin(origin.queue(timeout, self.take(origin.node, content))).await
    }

    async fn take(&self, node: Option<NodeId>, content: usize) -> QueueTurn {
        let large = if content > SMALL_REQUEST_BYTES {
            Some(self.large.turn(node, content).await)
        } else {
            None
        };

        let _first = self.lines.turn(node, 1).await;
        (self.budget.retry_on_release(|| self.try_take(node, content)).await, large)
    }

    fn try_take(&self, node: Option<NodeId>, content: usize) -> Option<Share> {
        self.budget.try_take_as(node, WAITING_REQUEST_BYTES + content, node.is_none())
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt;
    use raft_kv_types::error::NotDone;

    use super::*;

    #[tokio::test]
    async fn a_burst_waits_in_order_and_delays_neither_small_requests_nor_others() {
        const LARGE: usize = 1024 * 1024;
        let queue = RequestQueue::new(Memory(crate::internal_limits::DEFAULT_MEMORY_BYTES));

        let enter = async |node, content, is_patient| {
            let origin =
                RequestOrigin { node: Some(NodeId(node)), is_patient, ..RequestOrigin::default() };
            queue.enter(&origin, content, &mut Duration::from_millis(10)).await
        };

        let mut burst = Vec::from_iter(std::iter::from_fn(|| enter(1, LARGE, true).now_or_never()));
        assert_eq!(burst.len() * LARGE, MAX_LARGE_WRITE_BYTES / 2);

        let mut patient = Box::pin(enter(1, LARGE, true));
        assert!((&mut patient).now_or_never().is_none());
        enter(1, 100, false).await.unwrap();
        enter(2, LARGE, false).await.unwrap();

        burst.pop();
        assert_eq!(
            enter(1, LARGE, false).await.unwrap_err(),
            Error::NotDone(NotDone::Busy),
            "it is not first"
        );
        patient.await.unwrap();
    }
}
