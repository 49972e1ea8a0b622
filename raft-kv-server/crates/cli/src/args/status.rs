//! The options of `status`.

use clap::{Args, Subcommand};

use super::ConnectArgs;

#[derive(Args, Debug)]
pub struct StatusArgs {
    #[command(flatten)]
    pub connect: ConnectArgs,
    #[command(subcommand)]
    pub command: Option<StatusCommand>,
}

/// The subcommands of `status`.
#[derive(Subcommand, Clone, Copy, Debug)]
pub enum StatusCommand {
    /// Read a key through each member of --endpoints, or of the whole cluster; exits with 1 if one
    /// fails
    Health,
}
