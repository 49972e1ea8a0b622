//! QUIC with TLS 1.3 between members, and from clients and joining nodes to members. One UDP port
//! serves every purpose, each with its own ALPN protocol name. For the TCP listener that the server
//! adds, this crate provides only the TLS configuration.
//!
//! | Module | Holds |
//! |---|---|
//! | `live_trust`, `tls_credentials` | a member's current credentials and trusted roots |
//! | `tls`, `client_certificate` | the verification of peers, with the rules of the crate `raft-kv-pki` |
//! | `admission`, `access` | which verified peers are admitted, and to what |
//! | `https`, `etcd_client_tls`, `public_https` | TLS over TCP |
//! | `bind`, `endpoint`, `connections`, `handshakes`, `congestion`, `frame` | the socket, its connections, and frames on streams |
//! | `dial`, `request` | outgoing connections and incoming requests |
//! | `peers`, `outbox`, `peer_addresses`, `peer_traffic`, `process_probe` | frames between members |
//! | `bulk`, `transfer_progress` | the transfer of snapshots |
//! | `fair_share`, `failure_limiter` | shares of resources, and limits on failed attempts |
//! | `memory_pool`, `spare_memory` | the memory for the clients of both ports |
//! | `task_panics` | the report of a task that has panicked |
//! | [`limits`] | this crate's limits |
//!
//! # Invariants
//! - Listening and connecting always use TLS.
//! - No stream is read until the peer's certificate, cluster, role and ID have been verified and
//!   the node is known not to have been removed. The only exception is a joining node, which has no
//!   certificate yet and uses a separate ALPN protocol.
//! - Everything that a peer sends is bounded before it is stored.
//!
//! # What it must not know
//! This crate knows nothing about Raft, the state machine or the meaning of frames. It learns which
//! nodes are known through the callbacks of [`LiveTrust`].

#![cfg_attr(not(test), warn(clippy::disallowed_methods))]

mod access;
mod admission;
mod application_tls;
mod bind;
mod bulk;
mod client_certificate;
mod client_policy;
mod congestion;
mod connections;
mod dial;
mod earlier_keys;
mod endpoint;
mod etcd_client_tls;
mod failure_limiter;
mod fair_share;
mod frame;
mod handshakes;
mod https;
pub mod limits;
mod live_trust;
mod memory_pool;
mod outbox;
mod paced_file;
mod peer_addresses;
mod peer_proof;
mod peer_traffic;
mod peers;
mod process_probe;
mod public_https;
mod refusal;
mod request;
mod spare_memory;
mod task_panics;
mod tls;
mod tls_credentials;
mod transfer_progress;

pub use access::Access;
pub use bind::{bind_error, bind_tcp};
pub use bulk::{BulkConn, BulkError, BulkIncoming, FileOperation, TransferDecoder};
pub use client_certificate::ClientCertificate;
pub use client_policy::{ClientPolicy, ExternalRights, TlsVersion};
pub use connections::{ConnectionInfo, PeerConn};
pub use dial::{MemberConnection, ResponseStream};
pub use endpoint::{AcceptedConnection, Endpoint, WeakEndpoint, check_listen_addr};
pub use etcd_client_tls::EtcdClientTls;
pub use failure_limiter::{FailureLimit, FailureLimiter};
pub use fair_share::{BudgetShare, FairBudget, FairQueue, Turn};
pub use handshakes::{KnownSources, run_handshake, source_of};
pub use https::{HandshakeError, HttpsPeer, REPLACED, UNKNOWN_ROOT};
pub use live_trust::{LiveTrust, SeenCertificate};
pub use memory_pool::{ConnectionMemory, MemoryPool, PoolSizes, ResponseQueue, with_reservation};
pub use paced_file::PacedFile;
pub use peer_proof::{KeyPairFiles, PeerCertificates, PeerProver};
pub use peer_traffic::PeerTraffic;
pub use peers::{FramePriority, PeerEvent, PeerNet};
pub use process_probe::process_has_exited;
pub use request::{ClientConn, JoinConn, RequestStream};
pub use task_panics::log_panic;
pub use tls::VerifiedPeer;
pub use transfer_progress::{SnapshotTransfer, SnapshotTransfers, TransferRateLimit};

pub use raft_kv_pki::ConnectionPurpose;

#[cfg(test)]
mod tests;
