//! The memory that a member sets aside for its clients. Both of its ports use the same pool.
//!
//! Each purpose has a guaranteed share, so that open streams cannot crowd out short requests, for
//! example. When a share is used up, it borrows from the spare memory that is common to all shares.
//! Within a share, no caller can take everything; see [`FairBudget`] and [`FairQueue`].

use std::net::IpAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use bytes::Bytes;
use raft_kv_types::{NodeId, Role};

use crate::fair_share::{BudgetShare, FairBudget, FairQueue};
use crate::handshakes::source_of;
use crate::limits::{
    MAX_RESPONSE_BYTES, SMALL_RESPONSE_BYTES, UNVERIFIED_WINDOW_BYTES, WORKER_UPDATE_BYTES,
};
use crate::spare_memory::Borrower;

/// The reciprocal of the fraction of a guaranteed share that is reserved for privileged callers.
const RESERVED_PARTS: usize = 8;
/// The reciprocal of the largest fraction of the share for windows that one connection may take.
const WINDOW_PARTS: usize = 4;

/// The sizes of a [`MemoryPool`]. Unless noted otherwise, each field is the guaranteed size of the
/// share with the same name, in bytes.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[expect(missing_docs, reason = "the fields of `MemoryPool` describe the shares")]
pub struct PoolSizes {
    pub connections: usize,
    pub windows: usize,
    pub requests: usize,
    pub streams: usize,
    pub worker_requests: usize,
    pub response_building: usize,
    pub large_responses: usize,
    pub small_responses: usize,
    pub worker_updates: usize,
    /// The memory that all shares except `windows` can borrow, in bytes.
    pub spare: usize,
    /// The number of QUIC handshakes that are served at the same time. The other limits on peers
    /// that have not been authenticated yet are multiples of this number.
    pub handshakes: usize,
}

impl Default for PoolSizes {
    /// The sizes for an endpoint that does not serve a store, such as the listener of a member that
    /// is still bootstrapping its cluster.
    fn default() -> Self {
        let share = MAX_RESPONSE_BYTES;
        Self {
            connections: share,
            windows: share,
            requests: share,
            streams: share,
            worker_requests: share,
            response_building: share,
            large_responses: share,
            small_responses: share,
            worker_updates: share,
            spare: 0,
            handshakes: 64,
        }
    }
}

/// The address and the role of a connection's peer. Because the role is part of the key, clients
/// that run on a member's machine do not use up that member's share.
type ConnectionOwner = (IpAddr, Role);

/// The memory of one open connection.
pub type ConnectionMemory = BudgetShare<ConnectionOwner>;

/// A queue for the bytes of responses. Its callers are nodes, or `None` for this process.
pub type ResponseQueue = FairQueue<Option<NodeId>>;

/// Attaches `reservation` to `data`, so that it is released only when the data is freed. A transport
/// can keep unsent data long after the request that produced it has ended.
pub fn with_reservation(data: Bytes, reservation: impl Send + 'static) -> Bytes {
    struct Reserved<R> {
        data: Bytes,
        _reservation: R,
    }

    impl<R> AsRef<[u8]> for Reserved<R> {
        fn as_ref(&self) -> &[u8] {
            &self.data
        }
    }

    Bytes::from_owner(Reserved { data, _reservation: reservation })
}

/// The memory for connections, requests and responses. All amounts are in bytes.
#[derive(Debug)]
pub struct MemoryPool {
    /// The sizes with which the pool was created.
    pub sizes: PoolSizes,
    /// The open connections of authenticated peers.
    pub connections: Arc<FairBudget<ConnectionOwner>>,
    /// The data that clients may send before it is read. This share does not borrow, because a
    /// connection keeps its window even while it is idle.
    pub windows: Arc<FairBudget<NodeId>>,
    /// The requests in progress, except for workers' requests.
    pub requests: Arc<FairBudget<NodeId>>,
    /// Watch streams and other calls that stay open for as long as their client likes.
    pub streams: Arc<FairBudget<NodeId>>,
    /// The sessions and other calls of workers.
    pub worker_requests: Arc<FairBudget<NodeId>>,
    /// The large responses that are being built. A response can hold this memory while it waits for
    /// `large_responses`, so the two must be separate shares.
    pub response_building: Arc<ResponseQueue>,
    /// The responses above [`SMALL_RESPONSE_BYTES`] that are being sent.
    pub large_responses: Arc<ResponseQueue>,
    /// The other responses that are being sent. They never wait for large ones.
    pub small_responses: Arc<ResponseQueue>,
    /// The updates that are being sent to workers. Slow workers must not hold up other clients.
    pub worker_updates: Arc<ResponseQueue>,
    spare: Arc<AtomicUsize>,
}

impl MemoryPool {
    /// Creates an empty pool.
    pub fn new(sizes: PoolSizes) -> Arc<Self> {
        let spare = Arc::new(AtomicUsize::new(sizes.spare));
        let borrower = || Borrower::new(&spare, 0);
        let budget = |bytes| FairBudget::borrowing(bytes, bytes / RESERVED_PARTS, borrower());

        // A response can wait for memory, whereas a connection or a request is refused. Responses
        // therefore leave half of the spare memory to the other shares.
        let for_responses = sizes.spare / 2;
        let queue = |bytes, per_caller| {
            let borrower = Borrower::new(&spare, sizes.spare - for_responses);
            Arc::new(FairQueue::borrowing(bytes, per_caller, borrower))
        };
        // Even on the smallest member, one caller has room for the largest response.
        let large_queue =
            |bytes: usize| queue(bytes, ((bytes + for_responses) / 2).max(MAX_RESPONSE_BYTES));

        let connections = sizes.connections;
        Arc::new(Self {
            sizes,
            connections: FairBudget::borrowing(connections, connections / 4, borrower()),
            windows: FairBudget::new(sizes.windows, 0),
            requests: budget(sizes.requests),
            streams: budget(sizes.streams),
            worker_requests: budget(sizes.worker_requests),
            response_building: large_queue(sizes.response_building),
            large_responses: large_queue(sizes.large_responses),
            small_responses: queue(sizes.small_responses, sizes.small_responses / 2),
            // A worker may have two sessions for a moment.
            worker_updates: queue(sizes.worker_updates, 2 * WORKER_UPDATE_BYTES),
            spare,
        })
    }

    /// Reserves `bytes` for a connection from the address `from`, whose peer has this `role`.
    /// Returns `None` if the address has used up its share.
    pub fn reserve_connection(
        &self,
        from: IpAddr,
        role: Role,
        bytes: usize,
    ) -> Option<ConnectionMemory> {
        // Operators on a member's machine use the member's certificate, so they also get through.
        self.connections.try_take_as((source_of(from), role), bytes, role.is_member())
    }

    /// Reserves a receive window of at most `largest` bytes for a connection of `node`. Returns
    /// `None` if the connection has to make do with [`UNVERIFIED_WINDOW_BYTES`].
    pub fn reserve_window(&self, node: NodeId, largest: usize) -> Option<BudgetShare<NodeId>> {
        let largest = largest.min(self.sizes.windows / WINDOW_PARTS);
        self.windows.take_up_to(node, largest, UNVERIFIED_WINDOW_BYTES as usize)
    }

    /// Returns the share from which a response of this many `bytes` is sent.
    pub fn responses(&self, bytes: usize) -> &ResponseQueue {
        if bytes <= SMALL_RESPONSE_BYTES { &self.small_responses } else { &self.large_responses }
    }

    /// Whether a response to a client is waiting for memory.
    pub fn has_waiting_responses(&self) -> bool {
        self.small_responses.is_contended() || self.large_responses.is_contended()
    }

    /// The spare memory that the shares have borrowed, in bytes.
    pub fn borrowed(&self) -> usize {
        self.sizes.spare - self.spare.load(Ordering::Relaxed)
    }
}

#[cfg(test)]
mod tests {
    use std::iter::from_fn;

    use super::*;

    const MIB: usize = 1024 * 1024;

    fn pool() -> Arc<MemoryPool> {
        MemoryPool::new(PoolSizes { spare: 64 * MIB, ..PoolSizes::default() })
    }

    /// Lets many callers take all that they can get.
    fn exhaust(share: &Arc<FairBudget<NodeId>>) -> Vec<BudgetShare<NodeId>> {
        let take_all = |node| from_fn(move || share.try_take(NodeId(node), MIB));
        (1..100).flat_map(take_all).collect()
    }

    #[test]
    fn a_share_borrows_the_spare_memory_but_not_the_shares_of_others() {
        let pool = pool();
        let streams = exhaust(&pool.streams);
        assert_eq!(pool.streams.used(), 14 * MIB + 64 * MIB);
        assert_eq!(pool.borrowed(), 64 * MIB);
        assert_eq!(exhaust(&pool.requests).len(), 14);

        drop(streams);
        assert_eq!(pool.borrowed(), 0);
        assert_eq!(exhaust(&pool.requests).len(), 14 + 64);
    }

    #[test]
    fn repaying_a_loan_does_not_give_away_the_part_for_members() {
        let pool = pool();
        let _requests = exhaust(&pool.requests);
        drop(pool.requests.try_take_as(NodeId(0), MIB, true).unwrap());
        let _streams = exhaust(&pool.streams);
        assert!(pool.requests.try_take_as(NodeId(0), 2 * MIB, true).is_some());
    }

    #[tokio::test(start_paused = true)]
    async fn responses_borrow_half_of_the_spare_memory_and_then_wait() {
        let pool = pool();
        let queue = &pool.large_responses;
        let take_all = |node| from_fn(move || queue.try_turn(Some(NodeId(node)), MIB));
        let mut held = Vec::from_iter((1..10).flat_map(take_all));
        assert_eq!(queue.used(), 16 * MIB + 32 * MIB);
        assert_eq!(pool.borrowed(), 32 * MIB);

        let mut waiting = Box::pin(queue.turn(None, MIB));
        let timeout = std::time::Duration::from_secs(1);
        assert!(tokio::time::timeout(timeout, &mut waiting).await.is_err());
        assert!(pool.has_waiting_responses());

        held.clear();
        drop(waiting.await);
        assert!(!pool.has_waiting_responses());
        assert_eq!(queue.used(), 0);
        assert_eq!(pool.borrowed(), 0);
    }
}
