//! The options of `ca`.

use std::path::PathBuf;
use std::time::Duration;

use clap::{Args, Subcommand};

use super::{ConnectArgs, parse_period};

#[derive(Args, Debug)]
pub struct CaArgs {
    #[command(flatten)]
    pub connect: ConnectArgs,
    #[command(subcommand)]
    pub command: CaCommand,
}

#[derive(Subcommand, Debug)]
pub enum CaCommand {
    /// Replace the cluster's root certificate without downtime, and wait until the old root is no
    /// longer trusted
    Rotate(RotateArgs),
    /// Show the trusted roots, the progress of a rotation, and every node with a certificate
    Status {
        /// Print a line for each change until no rotation is in progress
        #[arg(long)]
        watch: bool,
    },
    /// Abort a rotation and return to the active root
    Abort {
        /// Return immediately instead of waiting for the end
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
    /// File with a certificate of the new root's key, signed by the active root (PEM), if an
    /// external signer keeps that key
    #[arg(long, value_name = "FILE", requires = "ca_cert", group = "new_key")]
    pub cross_cert: Option<PathBuf>,
    /// File with the private key of the first certificate in --ca-cert (PEM, PKCS #8)
    #[arg(long, value_name = "FILE", requires = "ca_cert", group = "new_key")]
    pub ca_key: Option<PathBuf>,
    /// Time to wait for nodes that have no new certificate yet. They can use their old certificates
    /// until these expire
    #[arg(long, value_name = "TIME", value_parser = parse_period, default_value = "30s")]
    pub deadline: Duration,
    /// Complete as soon as most members have new certificates, and exclude all other nodes; use
    /// this if the key of the old root was stolen
    #[arg(long)]
    pub stolen: bool,
    /// Start even if some nodes do not renew their certificates by themselves; without this option,
    /// the command then lists them and changes nothing
    #[arg(long)]
    pub yes: bool,
    /// Return as soon as the rotation has started
    #[arg(long)]
    pub detach: bool,
}
