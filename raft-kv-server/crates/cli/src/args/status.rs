//! The options of `status`.

use clap::{Args, Subcommand};

use super::ConnectArgs;

#[derive(Args, Debug)]
pub struct StatusArgs {
    /// Also show IDs, revisions, sizes, versions and other details
    #[arg(long, short)]
    pub verbose: bool,
    #[command(flatten)]
    pub connect: ConnectArgs,
    #[command(subcommand)]
    pub command: Option<StatusCommand>,
}

/// The subcommands of `status`.
#[derive(Subcommand, Clone, Copy, Debug)]
pub enum StatusCommand {
    /// Check each member in --endpoints, or in the whole cluster, by reading a key; exits with 1 if
    /// any check fails
    Health,
}
