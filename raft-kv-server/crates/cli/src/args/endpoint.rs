//! The options of `endpoint`.

use clap::{Args, Subcommand};

use super::ConnectArgs;

#[derive(Args, Debug)]
pub struct EndpointArgs {
    #[command(flatten)]
    pub connect: ConnectArgs,
    #[command(subcommand)]
    pub command: EndpointCommand,
}

/// The subcommands of `endpoint`, which etcdctl has as well.
#[derive(Subcommand, Debug)]
pub enum EndpointCommand {
    /// Read a key through each member of --endpoints, or of the whole cluster if the option is not
    /// given
    Health,
    /// Show the status of each member of --endpoints, or of the whole cluster if the option is not
    /// given
    Status,
}
