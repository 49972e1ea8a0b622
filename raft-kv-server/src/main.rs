//! The `raft-kv` binary: runs a member of a cluster (`start`), and manages a cluster from the
//! command line. It only converts options and prints results. All logic of the store is in
//! the crate `raft-kv`.

mod args;
mod bytes_arg;
mod cli;
mod connect;
mod console;
mod migration;
mod object_storage;
mod output;
mod printed_commands;
mod progress;
mod secret;
mod secret_output;
mod self_restart;
mod serve;
mod settings;
mod signals;
mod text;
mod txn_json;
mod txn_text;
mod value_diff;
mod webhook;

use std::process::ExitCode;

use raft_kv_server::failure;

fn main() -> ExitCode {
    match cli::etcd::options_in(std::env::args_os()) {
        Some(options) => cli::etcd::main(&options),
        None => cli::main(),
    }
}
