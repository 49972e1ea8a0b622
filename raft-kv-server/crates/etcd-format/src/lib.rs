//! Reads and writes the files of etcd 3.4 and newer. A snapshot consists of etcd's database,
//! followed by its SHA-256 hash.
//!
//! | Module | Holds |
//! |---|---|
//! | `bbolt` | the pages of the database, which is a set of ordered buckets |
//! | `schema` | the names of etcd's buckets, and the records in them |
//! | `reader`, `writer` | a snapshot as a sequence of [records](raft_kv_formats::state_record::StateRecord) |
//! | `wal` | where etcd's write-ahead log ends, and whether it has keys of the v2 API |
//!
//! # Invariants
//! - Decoding never panics, and allocates no more memory than the input or a limit justifies.
//!
//! # What it must not know
//! This crate must not depend on RocksDB or on a running member, so that the fuzzer can use it.
//! `raft-kv-migration` connects it to members and their data directories.

mod bbolt;
mod reader;
mod schema;
#[cfg(test)]
mod tests;
mod wal;
mod writer;

pub use bbolt::{Layout, is_database};
pub use reader::EtcdReader;
pub use wal::{WalEnd, has_v2_keys, read_wal};
pub use writer::EtcdWriter;
