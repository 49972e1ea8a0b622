//! The limits that several modules of this crate share. The limits of its dependencies are
//! re-exported. A limit that only one module needs is defined in that module.

use std::time::Duration;

pub use raft_kv_types::limits::*;

// Members, nodes and certificates

/// Maximum size of a certificate signing request, in bytes. A typical one has about 250 bytes.
pub const MAX_CSR_BYTES: usize = 8 * 1024;
/// Timeout of a request to join or to enroll with a token.
pub const JOIN_TIMEOUT: Duration = Duration::from_secs(20);

// Connections between nodes

/// Timeout of a handshake.
pub const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(5);
/// If an endpoint has not responded within this time, the next endpoint is tried in parallel.
pub const NEXT_ENDPOINT_DELAY: Duration = Duration::from_millis(200);
