//! Estimates how much memory a key and its value take.
//!
//! Every limit on the size of a batch, a step, a lease or a response uses this estimate, so that it
//! holds for many small keys as well as for a few long ones. The estimate decides which commands
//! the state machine rejects. It must therefore be the same on every member, and must never depend
//! on a member's settings.

use crate::limits::{CHANGE_KEY_COPIES, CHANGE_OVERHEAD_BYTES, READ_OVERHEAD_BYTES};

/// The operation that a member is performing on a key, which determines how much memory the key
/// takes.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Footprint {
    /// The key has been read, and is part of a response or an event.
    Read,
    /// The key is being written or deleted. It is then part of several records and of an event.
    Change,
}

impl Footprint {
    /// Returns the memory, in bytes, for a key and a value with these lengths.
    ///
    /// ```
    /// use raft_kv_types::footprint::Footprint;
    ///
    /// assert_eq!(Footprint::Read.of(10, 100), 10 + 100 + 128);
    /// assert_eq!(Footprint::Change.of(10, 100), 8 * 10 + 100 + 2048);
    /// ```
    pub const fn of(self, key_len: usize, value_len: usize) -> usize {
        let (key_copies, overhead) = match self {
            Self::Read => (1, READ_OVERHEAD_BYTES),
            Self::Change => (CHANGE_KEY_COPIES, CHANGE_OVERHEAD_BYTES),
        };
        key_len.saturating_mul(key_copies).saturating_add(value_len).saturating_add(overhead)
    }
}
