//! The options of `node`.

use clap::{Args, Subcommand};

use super::ConnectArgs;

#[derive(Args, Debug)]
pub struct NodeArgs {
    #[command(flatten)]
    pub connect: ConnectArgs,
    #[command(subcommand)]
    pub command: NodeCommand,
}

/// The subcommands of `node`. A node is identified by its ID, a prefix of the ID, or its name.
#[derive(Subcommand, Debug)]
pub enum NodeCommand {
    /// List all nodes that have a certificate: members, clients and workers
    #[command(visible_alias = "list")]
    Ls,
    /// Show the details of a node
    Show {
        /// Name or ID of the node; the first six digits of an ID are enough
        node: String,
    },
    /// Remove a client or worker: revoke its certificate and close its connections
    #[command(visible_alias = "remove")]
    Rm {
        /// Name or ID of the node; the first six digits of an ID are enough
        node: String,
    },
    /// Allow a node whose certificate is no longer trusted to rejoin within one day. Members and
    /// clients also need a token to rejoin; workers do not. A member rejoins without its old data
    Readmit {
        /// Name or ID of the node; the first six digits of an ID are enough
        #[arg(required_unless_present = "workers")]
        node: Option<String>,
        /// Readmit all excluded workers
        #[arg(long, conflicts_with = "node")]
        workers: bool,
    },
}
