//! Moves data between etcd and raft-kv.
//!
//! | To do this | Use |
//! |---|---|
//! | create a cluster from a file that `etcdctl snapshot save` has written | [`EtcdSnapshot`], [`restore_etcd_snapshot`] |
//! | convert the data directories of a stopped etcd cluster in place | [`convert_etcd_directory`], and [`check_etcd_conversion`] while etcd still runs |
//! | write a raft-kv backup in a format that `etcdutl snapshot restore` accepts | [`export_backup`] |
//! | stream a running member's data in that format | [`stream_snapshot`] |
//!
//! # Invariants
//! - etcd's files are never modified or deleted.
//! - A conversion keeps every write that etcd has acknowledged, or else it changes nothing.
//!
//! # What it must not know
//! This crate must not know how a member stores its data. It exchanges plain records with `raft-kv`,
//! and `raft-kv-etcd-format` encodes and decodes them.

#![cfg_attr(not(test), warn(clippy::disallowed_methods))]

mod check;
mod choose_directory;
mod convert;
mod errors;
mod etcd_dir;
mod export;
mod restore;
mod snapshot;

pub use check::{ConversionCheck, check_etcd_conversion};
pub use convert::{ConversionScope, convert_etcd_directory};
pub use etcd_dir::{converted_member_addresses, holds_etcd};
pub use export::{SNAPSHOT_BLOCK_BYTES, SnapshotBlock, export_backup, stream_snapshot};
pub use raft_kv::serving::migration::ExportSummary;
pub use restore::{ClusterFromEtcd, restore_etcd_snapshot};
pub use snapshot::{EtcdSnapshot, EtcdSummary, is_etcd_snapshot};
