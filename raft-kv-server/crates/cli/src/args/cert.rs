//! The options of `cert`.

use std::path::PathBuf;

use clap::{Args, Subcommand};

use super::ConnectArgs;

#[derive(Args, Debug)]
pub struct CertArgs {
    #[command(flatten)]
    pub connect: ConnectArgs,
    #[command(subcommand)]
    pub command: CertCommand,
}

#[derive(Subcommand, Debug)]
pub enum CertCommand {
    /// Create a private key and have the cluster issue a client certificate for it
    Issue {
        /// Name in the certificate; it need not be unique
        name: String,
        #[command(flatten)]
        issued_for: IssuedForArgs,
        /// Directory to write cacert.pem, cert.pem and key.pem to, or `-` to print them as a tar
        /// archive
        #[arg(long, value_name = "DIR")]
        out: PathBuf,
        /// Replace the files if the directory already contains a private key
        #[arg(long)]
        force: bool,
    },
    /// Renew the certificate of a client or a worker, and replace its three files atomically. For a
    /// worker, --endpoints lists the members' client addresses (port 2379)
    Renew(RenewArgs),
}

#[derive(Args, Debug)]
pub struct RenewArgs {
    /// Keep renewing until interrupted: before the certificate expires, and whenever the cluster's
    /// root is replaced
    #[arg(long)]
    pub watch: bool,
    /// Shell command that makes your program reload the files. It is run after each renewal, and
    /// after a root has been removed from cacert.pem
    #[arg(long, value_name = "COMMAND")]
    pub exec: Option<String>,
    /// Revoke the client's earlier certificates, which otherwise stay valid until they expire. This
    /// is done after --exec has succeeded
    #[arg(long, conflicts_with = "watch")]
    pub revoke_old: bool,
    /// File with a join token for the certificate's role, or `-` for standard input. If the
    /// certificate is no longer trusted, the token is used to get a new certificate with the same
    /// node ID [env: RAFT_KV_TOKEN, the token itself]
    #[arg(long, value_name = "FILE")]
    pub token_file: Option<PathBuf>,
}

/// The rights of a client's certificate.
#[derive(Args, Debug, Default, Clone)]
pub struct IssuedForArgs {
    /// Let the certificate administer the cluster
    #[arg(long, conflicts_with = "user")]
    pub admin: bool,
    /// Let the certificate change tasks and state while authentication is disabled
    #[arg(long, conflicts_with_all = ["admin", "user"])]
    pub orchestrator: bool,
    /// User that the certificate acts as while authentication is enabled; must exist
    #[arg(long)]
    pub user: Option<String>,
}
