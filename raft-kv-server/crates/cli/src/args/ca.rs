//! The options of `ca`.

use std::path::PathBuf;
use std::time::{Duration, SystemTime};

use clap::{Args, Subcommand};

use super::{ConnectArgs, parse_past, parse_period};

#[derive(Args, Debug)]
pub struct CaArgs {
    #[command(flatten)]
    pub connect: ConnectArgs,
    #[command(subcommand)]
    pub command: CaCommand,
}

#[derive(Subcommand, Debug)]
pub enum CaCommand {
    /// Replace the cluster's root certificate without downtime, and wait for the rotation to
    /// complete
    Rotate(Box<RotateArgs>),
    /// Show the trusted roots, the progress of a rotation, and every node with a certificate
    Status {
        /// Show the progress until no rotation is in progress
        #[arg(long)]
        watch: bool,
    },
    /// Abort a rotation and return to the active root
    Abort {
        /// Return immediately instead of waiting for completion
        #[arg(long)]
        detach: bool,
    },
    /// Print the trusted roots (PEM), the active root first
    Show,
}

#[derive(Args, Debug)]
pub struct RotateArgs {
    /// File with the new root certificate, preceded by its intermediates (PEM) [default: generate a
    /// root]
    #[arg(long, value_name = "FILE", requires = "new_key")]
    pub ca_cert: Option<PathBuf>,
    /// File with a cross-signed certificate (PEM), in which the active root certifies the new
    /// root's key. It is needed if an external signer holds that key
    #[arg(long, value_name = "FILE", requires = "ca_cert", group = "new_key")]
    pub cross_cert: Option<PathBuf>,
    /// File with the private key of the first certificate in --ca-cert (PEM, PKCS #8)
    #[arg(long, value_name = "FILE", requires = "ca_cert", group = "new_key")]
    pub ca_key: Option<PathBuf>,
    /// How long to wait for nodes to renew their certificates. Nodes that miss the deadline can use
    /// their old certificates until they expire. With --stolen, the rotation waits only for
    /// connected nodes, and excludes every node that misses the deadline [default: wait for the
    /// nodes that renew automatically, for at most 30s and 1s more for every 20 nodes]
    #[arg(long, value_name = "TIME", value_parser = parse_period)]
    pub deadline: Option<Duration>,
    #[command(flatten)]
    pub compromise: CompromiseArgs,
    /// With --stolen and autolock: write the new unlock key to this file, which only you can read,
    /// instead of printing it
    #[arg(long, value_name = "FILE", requires = "stolen")]
    pub out: Option<PathBuf>,
    /// Replace the file of --out if it exists
    #[arg(long, requires = "out")]
    pub force: bool,
    /// Confirm the rotation. This is required with --stolen, and if some nodes do not renew their
    /// certificates automatically. In these cases, the command otherwise only shows what it would
    /// do
    #[arg(long)]
    pub yes: bool,
    /// Return as soon as the rotation has started
    #[arg(long, conflicts_with = "stolen")]
    pub detach: bool,
}

#[derive(Args, Debug)]
pub struct CompromiseArgs {
    /// Recover from the theft of a disk, a token or a key. This removes the attacker's nodes and
    /// every administrator that is not named with --keep, and replaces every secret
    #[arg(long)]
    pub stolen: bool,
    /// With --stolen: remove the nodes and users that were added since this time: 2h for the last
    /// two hours, or a time such as 2026-11-22T10:00Z
    #[arg(long, value_name = "TIME", value_parser = parse_past, requires = "stolen")]
    pub since: Option<SystemTime>,
    /// With --stolen: name or ID of a member or client whose disk or key was stolen; can be
    /// repeated
    #[arg(long, value_name = "NODE", requires = "stolen")]
    pub remove: Vec<String>,
    /// With --stolen: name or ID of an administrator or a new node that you trust; can be repeated
    #[arg(long, value_name = "NODE", requires = "stolen")]
    pub keep: Vec<String>,
    /// With --stolen: a user to keep even though it is new, was changed or has the role root; can
    /// be repeated
    #[arg(long, value_name = "USER", requires = "stolen")]
    pub keep_user: Vec<String>,
}
