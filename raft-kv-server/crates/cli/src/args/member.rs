//! The options of `member`.

use clap::{Args, Subcommand};

use super::ConnectArgs;

#[derive(Args, Debug)]
pub struct MemberArgs {
    #[command(flatten)]
    pub connect: ConnectArgs,
    #[command(subcommand)]
    pub command: MemberCommand,
}

/// The subcommands of `member`. A member is identified by its ID or its name.
#[derive(Subcommand, Debug)]
pub enum MemberCommand {
    /// List the members
    #[command(visible_alias = "list")]
    Ls,
    /// Check that a member can join, and print the command to run on its machine
    Add {
        /// Name of the new member
        name: String,
        /// Address at which other members will reach it
        #[arg(long, value_name = "HOST:PORT")]
        addr: String,
    },
    /// Change a member's advertised address, which other members and clients connect to. This does
    /// not change the address that the member listens on
    Update {
        /// ID or name of the member
        member: String,
        /// New address
        #[arg(long, value_name = "HOST:PORT")]
        addr: String,
    },
    /// Promote a learner to a voter
    Promote {
        /// ID or name of the member
        member: String,
    },
    /// Remove members permanently, one after the other
    #[command(visible_alias = "remove")]
    Rm {
        /// ID or name of each member
        #[arg(required = true, value_name = "MEMBER")]
        members: Vec<String>,
        /// Remove a member even if it is a voter that is still responding
        #[arg(long)]
        force: bool,
        /// Succeed if a member was already removed
        #[arg(long)]
        if_exists: bool,
    },
}
