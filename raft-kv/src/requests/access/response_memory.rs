//! Reserves the memory for large responses before they are built.
//!
//! The size of a read is not known in advance. A read therefore first runs with a small limit. If
//! that is not enough, it reserves memory for the largest possible response, and starts again. This
//! means that a member's memory affects only how long a request waits, never whether it is
//! rejected.

use std::sync::Arc;
use std::time::Duration;

use raft_kv_net::{MemoryPool, ResponseQueue, Turn};
use raft_kv_types::error::{Error, Rejection};

use super::origin::RequestOrigin;
use crate::limits::MAX_RESPONSE_BYTES;
use crate::member::memory::Memory;

/// The memory for the responses that are being built.
pub(crate) struct ResponseMemory {
    bytes: Arc<ResponseQueue>,
    /// How much a request may read without a reservation, in bytes. The total is bounded by the
    /// limit on concurrent reads.
    pub(crate) unreserved_bytes: usize,
}

impl ResponseMemory {
    pub(crate) fn new(memory: Memory, pool: &MemoryPool) -> Self {
        let bytes = pool.response_building.clone();
        Self { bytes, unreserved_bytes: memory.unreserved_read_bytes() }
    }

    /// Waits until `bytes` are free, and reserves them. At most [`MAX_RESPONSE_BYTES`] are
    /// reserved.
    ///
    /// # Errors
    /// The same as for [`RequestOrigin::queue`].
    pub(crate) async fn reserve(
        &self,
        origin: &RequestOrigin,
        bytes: usize,
        mut timeout: Duration,
    ) -> Result<Turn, Error> {
        let turn = self.bytes.turn(origin.node, bytes.min(MAX_RESPONSE_BYTES));
        origin.queue(&mut timeout, turn).await
    }

    /// Builds a response of up to [`MAX_RESPONSE_BYTES`] with `read`, whose argument is the size at
    /// which it must stop.
    pub(crate) async fn read<R, F: Future<Output = Result<R, Error>>>(
        &self,
        origin: &RequestOrigin,
        timeout: Duration,
        read: impl Fn(usize) -> F,
    ) -> Result<R, Error> {
        let mut max_bytes = self.unreserved_bytes.min(MAX_RESPONSE_BYTES);
        let mut _reserved = None;

        loop {
            match read(max_bytes).await {
                Err(Error::Rejected(Rejection::ResponseTooLarge { .. }))
                    if max_bytes < MAX_RESPONSE_BYTES => {}
                result => return result,
            }
            max_bytes = MAX_RESPONSE_BYTES;
            _reserved = Some(Box::pin(self.reserve(origin, max_bytes, timeout)).await?);
        }
    }
}
