//! The files of etcd 3.4 and newer. A snapshot is etcd's database, followed by its SHA-256.
//!
//! | Module | Holds |
//! |---|---|
//! | `bbolt` | the pages of the database, which is a set of ordered buckets |
//! | `schema` | the names of etcd's buckets, and the records in them |
//! | `reader`, `writer` | a snapshot as a sequence of [`EtcdRecord`]s |
//! | `wal` | where etcd's write-ahead log ends, and whether it has keys of the v2 API |

mod bbolt;
mod reader;
mod schema;
#[cfg(test)]
mod tests;
mod wal;
mod writer;

pub use bbolt::{Layout, is_database};
pub use reader::EtcdReader;
pub use schema::EtcdRecord;
pub use wal::{WalEnd, has_v2_keys, read_wal};
pub use writer::EtcdWriter;
