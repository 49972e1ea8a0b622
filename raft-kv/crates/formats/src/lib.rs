//! The formats that a member decodes from untrusted bytes, apart from the Raft log and the frames
//! from its peers.
//!
//! | Module | Holds |
//! |---|---|
//! | [`messages`] | the table of requests, each with its response and its policy |
//! | [`info`] | what a member reports about itself and its view of the cluster |
//! | [`backup`] | the format of backup files, with its reader and writer |
//! | [`state_record`] | the records of an export or an import |
//! | [`node_config`] | the file `node`, and the checks of names and addresses |
//!
//! # Invariants
//! - Decoding never panics, and allocates no more than the input or a limit justifies.
//! - Every request has a policy. No handler decides who may send it unless that policy says so.
//! - A backup that was changed or cut short is rejected.
//!
//! # What it must not know
//! This crate knows nothing about RocksDB, how a request is sent or served, or where a backup is
//! stored.

#[allow(missing_docs)]
pub mod backup;
pub mod ext;
pub mod info;
pub mod messages;
pub mod node_config;
pub mod state_record;
