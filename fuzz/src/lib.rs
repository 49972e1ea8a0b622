//! The fuzz targets. A target takes any bytes, and panics only if a property is violated.
//!
//! [`targets`] contains the library's targets, [`api`] the etcd API's targets, and [`brute_force`]
//! the targets for jepsen's checkers. To add a target, list it in its module's `TARGETS`, give it
//! seeds, and run `cargo run -p raft-kv-fuzz --example seeds` to create its archive in `corpus/`.

pub mod api;
pub mod brute_force;
pub mod targets;

mod backup_file;
mod certificate_chain;
mod choices;
mod consensus;
mod etcd_files;
mod keys;
mod log_files;
mod log_records;
mod node_file;
mod orchestration;
mod permissions;
mod snapshot_stream;
mod test_state_machine;

pub use targets::Target;

/// All targets.
pub fn all_targets() -> Vec<Target> {
    [targets::TARGETS, api::TARGETS, brute_force::TARGETS].concat()
}

/// The function of the target with this name.
pub fn target(name: &str) -> Option<fn(&[u8])> {
    all_targets().into_iter().find(|(known, _)| *known == name).map(|(_, run)| run)
}
