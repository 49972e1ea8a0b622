//! Tests real `raft-kv` processes under real faults and checks the history that their clients
//! recorded.
//!
//! Checkers need only a history and no cluster, so they are tested with histories that contain
//! deliberate errors.

pub mod alerts;
mod background;
pub mod clock;
pub mod cluster;
pub mod coverage;
pub mod data_dirs;
pub mod disk;
pub mod export;
pub mod fault_proxy;
pub mod fleet_programs;
pub mod html;
pub mod kubernetes;
pub mod limits;
pub mod link_conditions;
pub mod machine;
pub mod memory;
pub mod nemesis;
pub mod network;
pub mod progress;
pub mod report;
pub mod run;
pub mod small_disks;
pub mod suite;
pub mod workload;

pub use raft_kv_checker::{self as checker, history, interning};
