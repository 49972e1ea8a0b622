//! The file format of bbolt, etcd's database. Each bucket is a B+ tree, and a root bucket maps the
//! bucket names to these trees.
//!
//! The existing crates cannot be used: they either require a freelist, which etcd does not write,
//! or hold the whole file in memory.

mod layout;
mod reader;
mod writer;

pub use layout::is_database;
pub(super) use layout::{SHA256_BYTES, damaged, read_failed, sha256};
pub(super) use reader::{Cursor, Database, Pair};
pub(super) use writer::DatabaseWriter;
pub use writer::Layout;
