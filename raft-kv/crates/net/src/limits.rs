//! The limits that several modules of this crate share. The limits of its dependencies are
//! re-exported. A limit that only one module needs is defined in that module.

use std::time::Duration;

pub use raft_kv_pki::limits::*;

// Requests in progress

/// Memory that a request in progress is charged at least, in bytes. A larger request is charged its
/// size.
pub const OPEN_REQUEST_BYTES: usize = 8 * 1024;
/// Size up to which a response never waits for larger responses, in bytes. Small responses have a
/// separate share of the memory.
pub const SMALL_RESPONSE_BYTES: usize = 64 * 1024;
/// Size up to which a response is covered by the memory of its request, in bytes. Such a response
/// never waits.
pub const UNCOUNTED_RESPONSE_BYTES: usize = 4 * 1024;
/// Memory that is reserved for an update before it is built and sent to a worker, in bytes.
pub const WORKER_UPDATE_BYTES: usize = 1024 * 1024;
/// While other responses wait for memory, a response is aborted if its client has not read any of
/// it for this long.
pub const RESPONSE_STALL_TIMEOUT: Duration = Duration::from_secs(5);
/// Timeout for receiving a complete request, or a complete message of a request stream, from the
/// network.
pub const REQUEST_READ_TIMEOUT: Duration = Duration::from_secs(10);

// Connections between nodes

/// Memory that a client's connection to the member port is charged, in bytes. It covers QUIC's
/// state, the tables for [`MAX_STREAMS_PER_CONNECTION`] streams, and the smallest receive window.
pub const QUIC_CONNECTION_BYTES: usize = 256 * 1024;
/// Longest duration of a connection from a joining node.
pub const MAX_JOIN_CONNECTION_TIME: Duration = Duration::from_secs(30);
/// Maximum number of QUIC handshakes that one node serves at the same time. The limit is lower with
/// less than 4 GiB of memory. One address can use half of them, and further clients have to send
/// their first packet again.
pub const MAX_HANDSHAKES: usize = 512;
/// A handshake that takes longer than this can continue, but no longer counts as being served.
pub const HANDSHAKE_TURN: Duration = Duration::from_secs(1);
/// Maximum number of streams that a peer may open on one connection.
pub const MAX_STREAMS_PER_CONNECTION: u32 = 1024;
/// Maximum size of a request frame, in bytes: a request of the maximum size with its envelope.
pub const MAX_REQUEST_FRAME_BYTES: usize = MAX_REQUEST_BYTES + 64 * 1024;
/// Maximum size of a response frame, in bytes. The largest are the events of one transaction.
pub const MAX_RESPONSE_FRAME_BYTES: usize = MAX_RANGE_BYTES + MAX_REQUEST_FRAME_BYTES;
/// Maximum size of a frame from a node that has not joined yet, in bytes.
pub const MAX_JOIN_FRAME_BYTES: usize = 32 * 1024;
/// Smallest receive window of a connection, in bytes. Unauthenticated peers get this window.
pub const UNVERIFIED_WINDOW_BYTES: u32 = 64 * 1024;
/// Largest receive window of an authenticated connection, in bytes, over all its streams.
pub const VERIFIED_WINDOW_BYTES: u32 = 16 * 1024 * 1024;
/// Receive window of one stream, in bytes.
pub const STREAM_WINDOW_BYTES: u32 = 4 * 1024 * 1024;
/// A connection without any packet for this long is closed.
pub const IDLE_TIMEOUT: Duration = Duration::from_secs(5);
/// Interval of the keep-alive packets that the side which opened a connection sends.
pub const KEEP_ALIVE: Duration = Duration::from_secs(1);
/// If a member has sent no packet for this long, its clients move their reads and watches to
/// another member. Writes in progress wait for [`IDLE_TIMEOUT`], because they must not be sent
/// twice.
pub const SILENCE_TIMEOUT: Duration = Duration::from_secs(2);
/// A response is aborted if its client reads nothing of it for this long. A connection of the etcd
/// API is closed if its client answers no probe for this long.
pub const CLIENT_SILENCE_TIMEOUT: Duration = Duration::from_secs(45);
/// Longest pause between two connection attempts to a member.
pub const MAX_DIAL_PAUSE: Duration = Duration::from_secs(1);

// Snapshots between members

/// Size of a chunk of a snapshot file, in bytes. Each chunk has a checksum.
pub const BULK_CHUNK_BYTES: usize = 256 * 1024;
/// Maximum size of a snapshot frame, in bytes: a chunk with its checksum, or the header.
pub const MAX_BULK_FRAME_BYTES: usize = 1024 * 1024;
/// Maximum number of files in a snapshot.
pub const MAX_BULK_FILES: u32 = 100_000;

// The Raft log and its clock

/// Maximum size of the frames queued for one member, in bytes. Beyond it, frames are dropped and
/// Raft is notified.
pub const MAX_PEER_OUTBOX_BYTES: usize = 16 * 1024 * 1024;

const _: () = {
    assert!(MAX_FRAME_BYTES < MAX_PEER_OUTBOX_BYTES);
    assert!(UNCOUNTED_RESPONSE_BYTES < OPEN_REQUEST_BYTES);
    assert!(MAX_CSR_BYTES < MAX_JOIN_FRAME_BYTES);
    assert!(MAX_JOIN_FRAME_BYTES < UNVERIFIED_WINDOW_BYTES as usize);
    assert!(STREAM_WINDOW_BYTES <= VERIFIED_WINDOW_BYTES);
    assert!(BULK_CHUNK_BYTES < MAX_BULK_FRAME_BYTES);
    assert!(KEEP_ALIVE.as_millis() * 3 < IDLE_TIMEOUT.as_millis());
    assert!(KEEP_ALIVE.as_millis() * 3 < SILENCE_TIMEOUT.as_millis() * 2);
    assert!(SILENCE_TIMEOUT.as_millis() * 2 < IDLE_TIMEOUT.as_millis());
    assert!(NEXT_ENDPOINT_DELAY.as_millis() * 5 < HANDSHAKE_TIMEOUT.as_millis());
    assert!(HANDSHAKE_TURN.as_millis() < HANDSHAKE_TIMEOUT.as_millis());
};
