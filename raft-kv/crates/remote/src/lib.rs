//! Requests to a member elsewhere, over QUIC. Members, clients and workers share this code.
//!
//! | module | content |
//! |---|---|
//! | [`outgoing`] | single requests, and the decoding of responses |
//! | [`connection`] | a connection that moves between members, and repeats what is safe to repeat |
//! | [`find_cluster`] | connections to the cluster of a token |
//! | [`enroll`], `readmission`, [`certificate_response`] | certificates for a token |
//! | [`renewal`], [`renewal_status`] | certificates that renew themselves, in their files and in a connection |
//! | [`managers`] | the managers that a worker has learned |
//!
//! # Invariants
//! - A request that may have been applied is never sent twice.
//! - The secret of a token is sent only to a member of its cluster.
//! - The files of a certificate are never older than the certificate in use.
//!
//! # What it must not know
//! Raft and RocksDB. A worker links this crate without them.

#![cfg_attr(not(test), warn(clippy::disallowed_methods))]

pub mod certificate_response;
pub mod connection;
pub mod enroll;
#[cfg(any(test, feature = "test-hooks"))]
pub mod fake_server;
pub mod find_cluster;
pub mod managers;
pub mod outgoing;
mod readmission;
pub mod renewal;
pub mod renewal_status;
