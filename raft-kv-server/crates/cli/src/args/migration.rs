//! The options of `import`.

use std::path::PathBuf;

use clap::Args;
use raft_kv::Revision;

use super::ConnectArgs;

#[derive(Args, Debug)]
pub struct ImportArgs {
    /// Comma-separated list of endpoints of the source etcd cluster, as http://HOST:PORT or
    /// https://HOST:PORT
    #[arg(long, value_name = "LIST")]
    pub from: String,
    /// File with the root certificates of the source cluster (PEM); required for https
    #[arg(long, value_name = "FILE")]
    pub from_cacert: Option<PathBuf>,
    /// File with the client certificate for the source cluster (PEM)
    #[arg(long, value_name = "FILE", requires_all = ["from_key", "from_cacert"])]
    pub from_cert: Option<PathBuf>,
    /// File with the private key of that client certificate (PEM)
    #[arg(long, value_name = "FILE", requires = "from_cert")]
    pub from_key: Option<PathBuf>,
    /// User of the source cluster with read access to all keys
    #[arg(long, value_name = "NAME")]
    pub from_user: Option<String>,
    /// File with the password of --from-user, or `-` for standard input [env:
    /// RAFT_KV_FROM_PASSWORD, the password itself]
    #[arg(long, value_name = "FILE", requires = "from_user")]
    pub from_password_file: Option<PathBuf>,
    /// Number by which this cluster's revision exceeds the source's revision at the end
    #[arg(long, value_name = "REVISIONS", default_value = "1000000000", allow_negative_numbers = true, value_parser = clap::value_parser!(i64).range(0..=1 << 60))]
    pub margin: Revision,
    /// Write to a cluster that is not empty; keys and leases that the source does not have are
    /// deleted
    #[arg(long)]
    pub overwrite: bool,
    /// Keep following the source's changes until the cut-over, which Ctrl-C begins
    #[arg(long)]
    pub mirror: bool,
    /// With --mirror: exit as soon as this cluster has caught up with the source
    #[arg(long, requires = "mirror")]
    pub until_caught_up: bool,
    #[command(flatten)]
    pub connect: ConnectArgs,
}
