//! Benchmarks of raft-kv: code shared by the programs in `bin/` and the criterion benchmarks.
//!
//! Every result is printed with its conditions: the speed of the disk, the load of the machine, and
//! its kernel. The measuring code never judges whether a number is good.

pub mod compare;
pub mod data;
pub mod host;
pub mod hot_paths;
pub mod load;
pub mod members;
pub mod memory_log;
pub mod pair;
pub mod program;
pub mod standbys;
pub mod stats;
pub mod worker;
pub mod workers;

/// The allocator of the program `raft-kv`.
#[cfg(feature = "jemalloc")]
#[global_allocator]
static ALLOCATOR: tikv_jemallocator::Jemalloc = tikv_jemallocator::Jemalloc;
