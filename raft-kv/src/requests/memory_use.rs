//! Reports how much of each share of its memory a member is using.

use super::context::Service;
use crate::internal_limits::WATCHER_KEY_BYTES;
use crate::member::memory_shares::MemoryShare;

/// The size and the current use of one share of a member's memory.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub struct MemoryUse {
    /// The purpose of the memory.
    pub share: MemoryShare,
    /// The size of the share, in bytes.
    pub size: usize,
    /// The bytes in use, or `None` if the member does not measure them. A share that has borrowed
    /// spare memory uses more than its size.
    pub used: Option<usize>,
}

impl Service {
    pub(crate) fn memory_use(&self) -> Vec<MemoryUse> {
        let measure =
            |&share| MemoryUse { share, size: self.memory.share(share), used: self.used(share) };
        MemoryShare::ALL.iter().map(measure).collect()
    }

    fn used(&self, share: MemoryShare) -> Option<usize> {
        let (pool, runtime) = (&self.pool, &self.member.runtime);
        Some(match share {
            MemoryShare::WriteBuffer => runtime.state().unflushed_bytes() as usize,
            MemoryShare::BlockCache => runtime.state().block_cache_bytes(),
            MemoryShare::ValueCache => runtime.state().value_cache_bytes(),
            MemoryShare::Watches => runtime.watches().shares.used() * WATCHER_KEY_BYTES,
            MemoryShare::ReceiveWindows => pool.windows.used(),
            MemoryShare::Connections => pool.connections.used(),
            MemoryShare::Requests => pool.requests.used(),
            MemoryShare::Streams => pool.streams.used(),
            MemoryShare::WorkerRequests => pool.worker_requests.used(),
            MemoryShare::ResponseBuilding => pool.response_building.used(),
            MemoryShare::LargeResponses => pool.large_responses.used(),
            MemoryShare::SmallResponses => pool.small_responses.used(),
            MemoryShare::WorkerUpdates => pool.worker_updates.used(),
            MemoryShare::Spare => pool.borrowed(),

            // These shares are estimates.
            MemoryShare::Program
            | MemoryShare::Raft
            | MemoryShare::Leases
            | MemoryShare::Reads
            | MemoryShare::Compactions
            | MemoryShare::Handshakes => return None,
            // These caches are always full once the member has been running for a while.
            MemoryShare::LogCache | MemoryShare::EventCache => return None,
        })
    }
}
