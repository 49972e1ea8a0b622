//! What every node needs in order to prove its identity and to verify a member: certificates, join
//! tokens, their files, and the client side of TLS. Members and clients use this crate over QUIC,
//! and workers use it over gRPC.
//!
//! | Module | Contents |
//! |---|---|
//! | `crypto` | roots, certificates, join tokens, and the keys that encrypt secrets and backups |
//! | [`tls`] | the verification of certificate chains, and of the member that a node connects to |
//! | `credential_files` | a node's certificate, key and trusted roots as files |
//! | [`certificate_response`], [`renewal`], [`renewal_status`] | when a certificate is renewed, and how its successor is checked and stored |
//! | [`endpoints`] | parsing and resolving the addresses of members, and choosing among them |
//! | [`limits`] | this crate's limits |
//!
//! # Invariants
//! - A node verifies a member before it sends its own certificate or the secret of a token.
//! - A crash never leaves a certificate next to the wrong key.
//!
//! # What it must not know
//! QUIC, gRPC, Raft and the state machine. Workers link this crate.

#![cfg_attr(not(test), warn(clippy::disallowed_methods))]

pub mod certificate_response;
mod credential_files;
mod crypto;
pub mod endpoints;
pub mod ext;
pub mod limits;
pub mod renewal;
pub mod renewal_schedule;
pub mod renewal_status;
pub mod tls;

pub use credential_files::{
    CERT_FILES, lock_credentials, read_credentials, read_credentials_in, replace_credentials,
    update_credentials, write_credentials, write_private,
};
pub use crypto::*;
