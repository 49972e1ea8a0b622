//! Raft and its durable log.
//!
//! | Module | Holds |
//! |---|---|
//! | [`raft`] | the step function around tikv's `RawNode`, and the validation of messages from peers |
//! | [`log`] | the log on disk: its format, the writer, the view that Raft reads, and verification |
//! | [`files`] | the files below the log: a real directory, or a simulated disk |
//! | [`check`] | the problems that a check of the files reports |
//! | [`limits`], [`mod@mutation`] | this crate's limits and deliberate bugs |
//!
//! # Invariants
//! - `raft` has no I/O, no clock and no randomness of its own. The same inputs give the same
//!   outputs.
//! - A vote or an acknowledgement is sent only after the log has proven that it is on disk.
//! - A message from a peer is validated before Raft sees it.
//! - A log that has lost an acknowledged entry or vote refuses to open. Corruption is never
//!   mistaken for an interrupted write.
//!
//! # Sources
//! - *The paper*: Diego Ongaro and John Ousterhout, [In Search of an Understandable Consensus
//!   Algorithm](https://raft.github.io/raft.pdf), USENIX ATC 2014, extended version.
//! - *The thesis*: Diego Ongaro, [Consensus: Bridging Theory and
//!   Practice](https://github.com/ongardie/dissertation), Stanford, 2014.
//!
//! Comments in all crates cite them by these names. Elections, replication and the commit rule
//! follow §5 of the paper, as implemented by [TiKV's port](https://github.com/tikv/raft-rs) of
//! etcd's Raft library.
//!
//! # What it must not know
//! The content of entries, the state machine, the network, and threads.

pub mod check;
pub mod ext;
pub mod files;
pub mod limits;
pub mod log;
pub mod mutation;
pub mod raft;

pub(crate) use raft_kv_types::is_mutated as mutation;
