//! The options of `feed`.

use std::ffi::OsString;
use std::path::PathBuf;

use clap::{Args, Subcommand};
use raft_kv::Revision;
use raft_kv::limits::DEFAULT_FEED_MAX_LAG;

use super::ConnectArgs;
use crate::bytes_arg::BytesEncoding;

#[derive(Args, Debug)]
pub struct FeedArgs {
    #[command(flatten)]
    pub connect: ConnectArgs,
    #[command(subcommand)]
    pub command: FeedCommand,
}

#[derive(Subcommand, Debug)]
pub enum FeedCommand {
    /// Create a feed; the cluster keeps its changes until they are acknowledged
    Create(FeedCreateArgs),
    /// List the feeds, and how far each one lags
    #[command(visible_alias = "list")]
    Ls,
    /// Print the changes of a feed until interrupted, and acknowledge them once they are printed
    Read {
        /// Name of the feed
        name: String,
        /// Do not acknowledge the changes; use `raft-kv feed ack` after they are processed
        #[arg(long)]
        no_ack: bool,
    },
    /// Post the changes of a feed to a webhook until interrupted, and acknowledge those that it accepts
    Send {
        /// Name of the feed
        name: String,
        /// URL of the webhook, beginning with https:// or http://
        url: String,
        /// File with the secret that signs the requests, or `-` for standard input [env:
        /// RAFT_KV_WEBHOOK_SECRET, the secret itself]
        #[arg(long, value_name = "FILE")]
        secret_file: Option<PathBuf>,
    },
    /// Acknowledge the changes of a feed up to a revision; they are never delivered again
    Ack {
        /// Name of the feed
        name: String,
        /// Last revision whose changes are all processed
        #[arg(value_parser = clap::value_parser!(Revision).range(1..))]
        revision: Revision,
    },
    /// Remove a feed
    #[command(visible_alias = "remove")]
    Rm {
        /// Name of the feed
        name: String,
    },
}

#[derive(Args, Debug)]
pub struct FeedCreateArgs {
    /// Name of the feed: a single word, unique in the cluster
    pub name: String,
    /// Prefix of the keys to include [default: all keys]
    #[arg(long, value_name = "PREFIX")]
    pub prefix: Option<OsString>,
    /// Moment after which the feed begins, such as 1207 or 10m; must not be compacted [default: now]
    #[arg(long, value_name = "MOMENT", value_parser = super::parse_moment)]
    pub since: Option<raft_kv::history::Moment>,
    /// Number of revisions by which the feed may lag before compaction can remove its changes
    #[arg(long, value_name = "REVISIONS", default_value_t = DEFAULT_FEED_MAX_LAG)]
    pub max_lag: Revision,
    /// User with access to the feed while authentication is enabled [default: only administrators]
    #[arg(long, value_name = "NAME")]
    pub user: Option<String>,
    #[command(flatten)]
    pub encoding: BytesEncoding,
}
