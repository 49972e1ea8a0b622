//! The options of `autolock`, `unlock` and `unlock-key`.

use std::path::PathBuf;

use clap::{Args, Subcommand, ValueEnum};

use super::{ConnectArgs, DATA_DIR_VARIABLE, DEFAULT_DATA_DIR, SecretOutputArgs};

#[derive(Args, Debug)]
pub struct AutolockArgs {
    /// Action to take
    #[arg(default_value = "status")]
    pub action: AutolockAction,
    #[command(flatten)]
    pub to: SecretOutputArgs,
    #[command(flatten)]
    pub connect: ConnectArgs,
}

#[derive(ValueEnum, Debug, Clone, Copy, PartialEq, Eq)]
pub enum AutolockAction {
    /// Protect the members' data keys with an unlock key, and print it
    On,
    /// Let members start without an unlock key
    Off,
    /// Show whether autolock is on
    Status,
}

#[derive(Args, Debug)]
pub struct UnlockArgs {
    /// Data directory of the member that waits for the unlock key
    #[arg(long, value_name = "DIR", default_value = DEFAULT_DATA_DIR)]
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
    pub connect: ConnectArgs,
    #[command(subcommand)]
    pub command: UnlockKeyCommand,
}

#[derive(Subcommand, Debug)]
pub enum UnlockKeyCommand {
    /// Print the unlock key
    Show {
        #[command(flatten)]
        to: SecretOutputArgs,
    },
    /// Replace the unlock key, and print the new one
    Rotate {
        #[command(flatten)]
        to: SecretOutputArgs,
    },
}
