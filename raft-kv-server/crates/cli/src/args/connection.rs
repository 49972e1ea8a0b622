//! The options that say where the cluster or the data directory is.

use std::path::PathBuf;
use std::time::Duration;

use clap::{Arg, Args, Command};

use super::parse_duration;

/// The environment variable with the data directory of the member on this machine.
pub const DATA_DIR_VARIABLE: &str = "RAFT_KV_DATA_DIR";

/// How to reach the cluster: endpoints with a client certificate, or the data directory of a member
/// on this machine. These options can also precede the command.
#[derive(Args, Debug, Default, Clone)]
#[command(next_help_heading = "Connection")]
pub struct ConnectArgs {
    /// Comma-separated list of members to connect to, as HOST:PORT or https://HOST:PORT [env:
    /// RAFT_KV_ENDPOINTS]
    #[arg(long, global = true, value_name = "LIST")]
    pub endpoints: Option<String>,
    /// Directory with the client's cacert.pem, cert.pem and key.pem [env: RAFT_KV_CERT_DIR]
    #[arg(long, global = true, value_name = "DIR")]
    pub cert_dir: Option<PathBuf>,
    /// File with the cluster's trusted root certificates (PEM) [env: RAFT_KV_CACERT]
    #[arg(long, global = true, value_name = "FILE")]
    pub cacert: Option<PathBuf>,
    /// File with the client certificate (PEM) [env: RAFT_KV_CERT]
    #[arg(long, global = true, value_name = "FILE")]
    pub cert: Option<PathBuf>,
    /// File with the private key of the client certificate (PEM) [env: RAFT_KV_KEY]
    #[arg(long = "key", global = true, value_name = "FILE")]
    pub client_key: Option<PathBuf>,
    /// Data directory of a member on this machine, used instead of the client's files [env:
    /// RAFT_KV_DATA_DIR] [default: the service's data directory, if it exists]
    #[arg(long, global = true, value_name = "DIR")]
    pub data_dir: Option<PathBuf>,
    /// Total timeout for connecting, waiting for a leader and receiving the response [default: wait
    /// 2s for a leader (7s for a write), and 8s for the response]
    #[arg(long, global = true, value_name = "TIME", value_parser = parse_duration)]
    pub timeout: Option<Duration>,
}

/// Returns the connection options that may precede the command. They are not global in that
/// position, so that only commands that connect to a cluster accept them. clap passes each value on
/// to the command's own global option with the same name.
pub(super) fn connection_options() -> Vec<Arg> {
    let options = ConnectArgs::augment_args(Command::default());
    options.get_arguments().map(|option| option.clone().global(false)).collect()
}
