//! The limits that several modules of this crate share. The limits of its dependencies are
//! re-exported. A limit that only one module needs is defined in that module.

pub use raft_kv_types::limits::*;

// The Raft log and its clock

/// Maximum size of the requests that are combined into one log entry, in bytes. A single larger
/// request has its own entry.
pub const MAX_ENTRY_BATCH_BYTES: usize = 64 * 1024;
/// Maximum size of a log entry, in bytes: a full batch and one request of the maximum size.
pub const MAX_ENTRY_BYTES: usize = MAX_REQUEST_BYTES + MAX_ENTRY_BATCH_BYTES + 64 * 1024;
/// Maximum size of the entries in one append message, in bytes as Raft counts them. A single larger
/// entry has its own message.
pub const MAX_APPEND_BYTES: u64 = 256 * 1024;
/// Maximum number of unacknowledged append messages to one follower.
pub const MAX_INFLIGHT_APPENDS: usize = 64;
/// Maximum number of unacknowledged append messages to a follower that is catching up.
pub const MAX_CATCH_UP_APPENDS: usize = 8;
/// Maximum size of the committed entries that are passed to the state machine at once, in bytes.
pub const MAX_COMMITTED_BYTES: u64 = 4 * 1024 * 1024;
/// Maximum size of the committed entries that wait for the state machine in memory, in bytes.
/// Further entries are read from the log later, and the member rejects requests until then.
pub const MAX_APPLY_LAG_BYTES: usize = 16 * 1024 * 1024;
/// Highest accepted term or index. It is far above what a cluster reaches and far below an
/// overflow.
pub const MAX_RAFT_NUMBER: u64 = 1 << 60;
/// Size of the part of the log that is cached in memory for followers, in bytes.
pub const LOG_CACHE_BYTES: usize = 16 * 1024 * 1024;
/// Size of a segment file of the Raft log, in bytes. A larger record has its own, larger file.
pub const LOG_SEGMENT_BYTES: u64 = 4 * 1024 * 1024;
/// Number of ticks between heartbeats.
pub const HEARTBEAT_TICKS: usize = 2;
/// The default and minimum number of ticks without a leader before an election: the election
/// timeout. Each member waits up to half as long again.
pub const ELECTION_TICKS: usize = 20;
/// Number of ticks without a message from the leader after which a member checks whether the
/// leader's process still exists. By then, one heartbeat is missing.
pub const LEADER_PROBE_TICKS: usize = 4;

const _: () = {
    assert!(MAX_ENTRY_BYTES < MAX_FRAME_BYTES);
    assert!(MAX_ENTRY_BATCH_BYTES < MAX_APPEND_BYTES as usize);
    assert!((MAX_APPEND_BYTES as usize) + MAX_ENTRY_BYTES < MAX_FRAME_BYTES);
    assert!((MAX_ENTRY_BYTES as u64) < LOG_SEGMENT_BYTES && LOG_SEGMENT_BYTES < u32::MAX as u64);
    assert!(HEARTBEAT_TICKS * 5 <= ELECTION_TICKS);
    assert!(HEARTBEAT_TICKS < LEADER_PROBE_TICKS && LEADER_PROBE_TICKS * 3 < ELECTION_TICKS);
    assert!(HEARTBEAT_TICKS * 3 < ELECTION_TICKS / 2);
};
