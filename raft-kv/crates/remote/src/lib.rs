//! Sends requests to a remote member over QUIC. Members and clients share this code, whereas
//! workers use gRPC.
//!
//! | module | content |
//! |---|---|
//! | [`outgoing`] | single requests, and the decoding of responses |
//! | [`connection`] | a connection that moves between members, and repeats what is safe to repeat |
//! | [`find_cluster`] | connections to the cluster of a token |
//! | [`enroll`] | requests for a certificate in exchange for a token |
//! | [`renewal`] | the automatic renewal of a client's certificate |
//!
//! # Invariants
//! - A request that may have been applied is never sent twice.
//! - The secret of a token is sent only to a member of its cluster.
//! - The files of a certificate are never older than the certificate in use.
//!
//! # What it must not know
//! Raft and RocksDB.

#![cfg_attr(not(test), warn(clippy::disallowed_methods))]

pub mod connection;
pub mod enroll;
#[cfg(any(test, feature = "test-hooks"))]
pub mod fake_server;
pub mod find_cluster;
pub mod outgoing;
pub mod renewal;
