//! The program `raft-kv`: it runs a member of a cluster (`start`), and manages a cluster from the
//! command line.
//!
//! | module | contains |
//! |---|---|
//! | `args` | every command and option as a type, without behavior |
//! | `run` | from the parsed command line to its command, and from the result to the exit code |
//! | `commands` | one file for each family of commands |
//! | `serve`, `self_restart`, `service_status`, `signals` | `start`: the process of a member |
//! | `settings` | the settings of a member from options, the environment and a file |
//! | `installed` | the configuration file and the data directory of the packaged service |
//! | `etcd_command` | `raft-kv etcd`, which takes the options of etcd |
//! | `console` | the web console |
//! | `connect`, `member_key`, `secret`, `bytes_arg` | input: the connection, tokens and keys, and bytes in arguments |
//! | `output` | text, tables, JSON and progress |
//! | [`failure`] | errors and their exit codes |
//!
//! # Invariants
//! * Results go to standard output, everything else to standard error. Scripts rely on the exit
//!   codes and on the documented JSON.
//! * No option takes a secret as its value, and no connection is made to a member without TLS.
//! * Control characters in data from the cluster never reach a terminal as text.
//!
//! # What it must not know
//! The logic and the limits of the store. It converts options and prints results. The cluster
//! checks each request, so that every API rejects the same values.

#![cfg_attr(not(test), warn(clippy::disallowed_methods))]

mod advice;
mod args;
mod bytes_arg;
mod commands;
mod compat;
mod connect;
mod console;
mod etcd_command;
pub mod failure;
mod installed;
mod member_key;
mod output;
mod run;
mod secret;
mod self_restart;
mod serve;
mod service_status;
mod settings;
mod signals;
mod standard_stream;
mod terminal_text;

use std::process::ExitCode;

/// Runs the command line of this process.
pub fn main() -> ExitCode {
    raft_kv::serving::Advice::use_names(advice::option_name);

    match etcd_command::options_in(std::env::args_os()) {
        Some(options) => etcd_command::main(&options),
        None => run::main(),
    }
}
