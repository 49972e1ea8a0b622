//! Benchmarks of raft-kv: the code of the program `bench`, and what it shares with
//! the criterion benchmarks.
//!
//! Every result is printed together with its conditions: the disk's speed, the machine's load and
//! its kernel.

#[cfg(feature = "measurements")]
pub mod commands;
#[cfg(feature = "measurements")]
mod compare;
pub mod counts;
pub mod data;
pub mod error;
#[cfg(feature = "measurements")]
mod fleet_processes;
#[cfg(feature = "measurements")]
pub mod host;
pub mod hot_paths;
#[cfg(feature = "measurements")]
mod load;
#[cfg(feature = "measurements")]
mod members;
mod memory_log;
pub mod pair;
#[cfg(feature = "measurements")]
mod plot;
#[cfg(feature = "measurements")]
mod program;
#[cfg(feature = "measurements")]
mod stats;
#[cfg(feature = "measurements")]
mod wait;

/// The allocator of the program `raft-kv`.
#[cfg(feature = "jemalloc")]
#[global_allocator]
static ALLOCATOR: tikv_jemallocator::Jemalloc = tikv_jemallocator::Jemalloc;
