//! The options of `autolock`.

use std::path::PathBuf;

use clap::{Args, Subcommand};

use super::{ConnectArgs, DATA_DIR_VARIABLE, SecretOutputArgs};
use crate::installed::default_data_dir;

#[derive(Args, Debug)]
pub struct AutolockArgs {
    #[command(subcommand)]
    pub command: AutolockCommand,
}

/// The subcommands of `autolock`. All but `unlock` connect to the cluster.
#[derive(Subcommand, Debug)]
pub enum AutolockCommand {
    /// Protect the members' data keys with an unlock key, and print it
    On(UnlockKeyArgs),
    /// Let members start without an unlock key
    Off(ConnectArgs),
    /// Show whether autolock is on
    Status(ConnectArgs),
    /// Unlock a member on this machine that is waiting for its unlock key
    Unlock(UnlockArgs),
    /// Print the unlock key
    ShowKey(UnlockKeyArgs),
    /// Replace the unlock key, and print the new one
    RotateKey(UnlockKeyArgs),
}

#[derive(Args, Debug)]
pub struct UnlockArgs {
    /// Data directory of the member that is waiting for the unlock key
    #[arg(long, value_name = "DIR", default_value_os_t = default_data_dir())]
    #[arg(env = DATA_DIR_VARIABLE, hide_env_values = true)]
    pub data_dir: PathBuf,
    /// File with the unlock key, or `-` for standard input [env: RAFT_KV_UNLOCK_KEY, the key
    /// itself] [default: -]
    #[arg(long, value_name = "FILE")]
    pub unlock_key_file: Option<PathBuf>,
}

#[derive(Args, Debug)]
pub struct UnlockKeyArgs {
    #[command(flatten)]
    pub to: SecretOutputArgs,
    #[command(flatten)]
    pub connect: ConnectArgs,
}
