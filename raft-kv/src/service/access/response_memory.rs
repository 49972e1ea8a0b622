//! The memory for large responses. It is reserved before they are built.
//!
//! The size of a read is not known before. So it first stops at a small limit, and if that is not
//! enough, it waits for the memory of the largest response and begins again. Whether a request is
//! rejected never depends on the memory of its member, only how long it waits.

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
    /// How much a request may read without a reservation, in bytes. The number of concurrent reads
    /// limits their sum.
    pub(crate) unreserved_bytes: usize,
}

impl ResponseMemory {
    pub(crate) fn new(memory: Memory, pool: &MemoryPool) -> Self {
        let bytes = pool.response_building.clone();
        Self { bytes, unreserved_bytes: memory.unreserved_read_bytes() }
    }

    /// Waits until `bytes` are free, or as many as the largest response has.
    ///
    /// # Errors
    /// Those of [`RequestOrigin::queue`].
    pub(crate) async fn reserve(
        &self,
        origin: &RequestOrigin,
        bytes: usize,
        mut timeout: Duration,
    ) -> Result<Turn, Error> {
        let turn = self.bytes.turn(origin.node, bytes.min(MAX_RESPONSE_BYTES));
        origin.queue(&mut timeout, turn).await
    }

    /// Builds a response of up to [`MAX_RESPONSE_BYTES`] with `read`, which gets the size at which
    /// it must stop.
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
