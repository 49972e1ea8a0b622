//! Utilities for every program that starts test clusters: free ports, processes that never outlive
//! their owner, waits with a timeout, command output, copies of data directories, and builds of Go
//! programs such as etcd.
//!
//! `cargo xtask` and the tests of every crate use it. It must therefore compile within seconds, and
//! does not depend on any other crate of this repository.

mod cache;
mod cluster;
mod etcd;
mod failure_logs;
mod go;
mod http;
mod output;
mod ports;
mod process;
mod syncs;
mod wait;

pub use cache::cache_dir;
pub use cluster::{await_voters, copy, run_until_done};
pub use etcd::{etcd, etcd_release, etcdctl, etcdutl};
pub use failure_logs::{LOGS_VARIABLE, dir_of_this_test};
pub use go::{build_go, go_toolchain, run_go};
pub use http::http_request;
pub use output::{CommandOutput, string_field};
pub use ports::free_addr;
pub use process::{LineReader, Process, is_installed, run, send_signal, tail};
pub use rustix::process::Signal;
pub use syncs::inject_into_syncs;
pub use wait::{LIMIT, catch_interrupts, interrupted, wait_for};
