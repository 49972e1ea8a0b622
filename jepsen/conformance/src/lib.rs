//! Compatibility tests against etcd. The program `differential` sends the same random requests to
//! etcd and to raft-kv, and compares every response. The program `clients` runs unmodified etcd
//! clients against real members.
//!
//! This crate starts servers as child processes, and stops no other process. The server must never
//! link it.
//!
//! The crate starts servers as child processes and stops only those. The server must never link it.

pub mod clients;
pub mod compare;
pub mod differential;
pub mod endpoint;
pub mod format;
pub mod generate;
pub mod known_differences;
pub mod pair;
pub mod raft_kv_only;
pub mod report;
pub mod request;
pub mod server;
pub mod shrink;
pub mod txn_checks;
pub mod watches;
