//! The state machine's tables in RocksDB, with their checkpoints and the checks of their files.
//!
//! | Module | Holds |
//! |---|---|
//! | [`state`] | the store: writes, flushes and views |
//! | `state_version`, `sorted_runs`, `shared_snapshot` | what a view reads: recent writes in memory, and RocksDB below them |
//! | `value_files`, `value_cache` | large values: the collection of their garbage, and their cache |
//! | `database`, `data_files`, `generations` | RocksDB's settings, errors and files, and the directories of the state |
//! | `merges` | the limits on the disk space that RocksDB's compactions use |
//! | [`checkpoint`] | complete copies of the state, and how one replaces it |
//! | [`check`], [`scrub`] | the search for damaged files, offline and while a member runs |
//! | [`limits`] | this crate's limits |
//!
//! # Invariants
//! - After a crash, all tables are at the same flush. The Raft log replaces a write-ahead log.
//! - A data directory has the complete old state or the complete new one, never a mixture.
//! - The first failure is final: every later read, write and flush returns it.
//! - A check never writes, and never reports an undamaged file.
//!
//! # What it must not know
//! This crate knows nothing about the meaning of commands, Raft's decisions or the network.

pub mod check;
pub mod checkpoint;
mod data_files;
mod database;
mod generations;
pub mod limits;
mod merges;
pub mod scrub;
mod shared_snapshot;
mod sorted_runs;
pub mod state;
mod state_version;
mod value_cache;
mod value_files;
mod write_delay;
