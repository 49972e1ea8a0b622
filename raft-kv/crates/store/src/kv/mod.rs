//! The key space: the versions of keys, ranges, writes, transactions and checksums, as in etcd.

pub mod count_cache;
pub(crate) mod fences;
pub(crate) mod hash;
pub(crate) mod range;
pub(crate) mod tree;
pub(crate) mod txn;
pub(crate) mod txn_conflicts;
pub(crate) mod versions;
mod writes;

pub use writes::{check_put, delete, put, search_deletes};
