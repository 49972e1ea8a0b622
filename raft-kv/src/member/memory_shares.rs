//! The table that divides a member's memory. Every cache, buffer and budget gets its size from here.
//!
//! The table has a column for each of three memory sizes, and each column adds up to its size.
//! Between two columns, every share grows linearly, so the sum is right there as well.

use crate::internal_limits::{DEFAULT_MEMORY_BYTES, MIN_MEMORY_BYTES};

const MIB: u64 = 1024 * 1024;

/// The memory sizes for which the table has a column, in bytes.
const COLUMNS: [u64; 3] = [MIN_MEMORY_BYTES, 1024 * MIB, DEFAULT_MEMORY_BYTES];

/// Declares [`MemoryShare`] from the rows of the table: a description, a name for metrics, and the
/// size in each column in MiB.
macro_rules! memory_shares {
    ($(#[doc = $description:literal] $share:ident, $name:literal, $mebibytes:expr;)*) => {
        /// A purpose for which a member sets aside a part of its memory.
        #[derive(Clone, Copy, PartialEq, Eq, Debug)]
        #[non_exhaustive]
        pub enum MemoryShare {
            $(#[doc = $description] $share,)*
        }

        impl MemoryShare {
            /// All shares, in the order of the table.
            pub const ALL: &[Self] = &[$(Self::$share),*];

            /// The name of the share, as it appears in metrics.
            pub const fn name(self) -> &'static str {
                match self { $(Self::$share => $name,)* }
            }

            #[cfg(test)]
            const fn description(self) -> &'static str {
                match self { $(Self::$share => $description,)* }
            }

            const fn mebibytes(self) -> [u64; COLUMNS.len()] {
                match self { $(Self::$share => $mebibytes,)* }
            }
        }
    };
}

memory_shares! {
    /// The program's code, its threads and the allocator (an estimate)
    Program,          "program",           [28,  48, 128];
    /// Raft's messages, the index of its log, and the entries being applied (an estimate)
    Raft,             "raft",              [24,  96, 192];
    /// The timers of leases (an estimate)
    Leases,           "leases",            [ 8,  32,  32];
    /// Reads that are too small to reserve memory (an estimate)
    Reads,            "reads",             [ 8,  32, 256];
    /// RocksDB's compactions (an estimate)
    Compactions,      "compactions",       [ 8,  28, 128];
    /// Connections whose peer has not been authenticated yet (an estimate)
    Handshakes,       "handshakes",        [ 6,  24, 192];

    /// Writes that have not been flushed yet, and the two copies that a flush makes
    WriteBuffer,      "write_buffer",      [36, 144, 288];
    /// RocksDB's cache of blocks, indexes and filters
    BlockCache,       "block_cache",       [24,  64,  64];
    /// The cache of values that are larger than 512 bytes
    ValueCache,       "value_cache",       [ 0, 128, 960];
    /// The newest log entries, for followers
    LogCache,         "log_cache",         [ 4,  16,  16];
    /// The newest events, for watches
    EventCache,       "event_cache",       [ 4,  16,  16];
    /// Watches
    Watches,          "watches",           [ 4,  32, 200];
    /// Data that clients may send before the member reads it
    ReceiveWindows,   "receive_windows",   [ 6,  24, 256];

    /// Open connections (can borrow)
    Connections,      "connections",       [ 8,  16,  64];
    /// Requests in progress (can borrow)
    Requests,         "requests",          [12,  24, 128];
    /// Watch streams, lease renewal streams and waiting locks (can borrow)
    Streams,          "streams",           [ 2,   8,  32];
    /// The sessions and other requests of workers (can borrow)
    WorkerRequests,   "worker_requests",   [ 5,   8,  32];
    /// Large responses that are being built (can borrow)
    ResponseBuilding, "response_building", [16,  16,  64];
    /// Responses above 64 KiB that are being sent (can borrow)
    LargeResponses,   "large_responses",   [16,  24, 128];
    /// Smaller responses that are being sent (can borrow)
    SmallResponses,   "small_responses",   [ 4,   8,  32];
    /// Updates that are being sent to workers (can borrow)
    WorkerUpdates,    "worker_updates",    [ 4,   8,  32];
    /// The memory that the shares above can borrow
    Spare,            "spare",             [29, 228, 856];
}

impl MemoryShare {
    /// The size of this share on a member with `memory` bytes, in bytes.
    pub(crate) fn bytes_of(self, memory: u64) -> u64 {
        let sizes = self.mebibytes().map(|size| size * MIB);
        let memory = memory.max(MIN_MEMORY_BYTES);

        let Some(upper) = COLUMNS.iter().position(|column| memory < *column) else {
            let excess = memory - DEFAULT_MEMORY_BYTES;
            return sizes[COLUMNS.len() - 1] + excess / 4 * self.quarters_of_excess();
        };

        let lower = upper - 1;
        let growth = (sizes[upper] - sizes[lower]) * (memory - COLUMNS[lower]);
        sizes[lower] + growth / (COLUMNS[upper] - COLUMNS[lower])
    }

    /// How many quarters of the memory beyond the last column this share receives.
    const fn quarters_of_excess(self) -> u64 {
        match self {
            Self::BlockCache => 2,
            Self::ValueCache | Self::Spare => 1,
            _ => 0,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_shares_add_up_to_the_memory_at_every_size() {
        let up_to_the_default = (MIN_MEMORY_BYTES..DEFAULT_MEMORY_BYTES).step_by(999_983);
        let beyond_it = (0..20).map(|doublings| DEFAULT_MEMORY_BYTES << doublings);

        for memory in up_to_the_default.chain(beyond_it).chain(COLUMNS) {
            let sum: u64 = MemoryShare::ALL.iter().map(|share| share.bytes_of(memory)).sum();
            // Each share is rounded down.
            let least = memory - MemoryShare::ALL.len() as u64;
            assert!((least..=memory).contains(&sum), "{sum} bytes of {memory}");
        }
    }

    #[test]
    fn the_manual_shows_this_table() {
        let path = concat!(env!("CARGO_MANIFEST_DIR"), "/../docs/src/operate/memory.md");
        let page = std::fs::read_to_string(path).unwrap();

        let row = |share: &MemoryShare| {
            let [least, middle, default] = share.mebibytes();
            let (name, description) = (share.name(), share.description().trim());
            format!("| `{name}` | {description} | {least} | {middle} | {default} |\n")
        };
        let table = String::from_iter(MemoryShare::ALL.iter().map(row));
        assert!(page.contains(&table), "{path} must contain these rows:\n{table}");
    }
}
