//! The options of `history`, `diff` and `undo`, and the `--reason` option that every change
//! accepts.

use std::ffi::OsString;

use clap::Args;
use raft_kv::Client;
use raft_kv::history::Moment;

use super::{ConnectArgs, MOMENT_HELP, parse_moment};
use crate::bytes_arg::BytesEncoding;

#[derive(Args, Debug)]
pub struct ReasonArg {
    /// Reason for the change, which `raft-kv history` shows
    #[arg(long = "reason", value_name = "TEXT")]
    pub text: Option<String>,
}

impl ReasonArg {
    /// Returns a client that records this reason with its changes.
    pub fn of(&self, client: Client) -> Client {
        match &self.text {
            Some(text) => client.with_reason(text),
            None => client,
        }
    }
}

#[derive(Args, Debug)]
#[command(after_help = MOMENT_HELP)]
pub struct HistoryArgs {
    /// Key whose changes to list [default: all keys]
    pub key: Option<OsString>,
    /// Match all keys that start with KEY
    #[arg(long, requires = "key")]
    pub prefix: bool,
    /// List only changes after this revision, time or rollback point
    #[arg(long, value_name = "MOMENT", value_parser = parse_moment)]
    pub since: Option<Moment>,
    /// List only changes by this author: the name of a user, client or member, or a node ID
    #[arg(long, value_name = "AUTHOR")]
    pub by: Option<String>,
    /// List only changes up to this revision, time or rollback point [default: now]
    #[arg(long, value_name = "MOMENT", value_parser = parse_moment)]
    pub rev: Option<Moment>,
    /// Maximum number of changes; 0 for no limit
    #[arg(long, value_name = "N", default_value_t = 20)]
    pub limit: u64,
    /// Show the next page; pass the value that was printed with the previous page
    #[arg(long, value_name = "TOKEN", conflicts_with = "rev")]
    pub page: Option<OsString>,
    #[command(flatten)]
    pub encoding: BytesEncoding,
    #[command(flatten)]
    pub connect: ConnectArgs,
}

#[derive(Args, Debug)]
#[command(after_help = MOMENT_HELP)]
pub struct DiffArgs {
    /// Revision, time or rollback point to take the old values from
    #[arg(value_parser = parse_moment)]
    pub from: Moment,
    /// Revision, time or rollback point to take the new values from
    #[arg(value_parser = parse_moment, default_value = "now")]
    pub to: Moment,
    /// Prefix of the keys to compare [default: all keys]
    #[arg(long, value_name = "PREFIX")]
    pub prefix: Option<OsString>,
    #[command(flatten)]
    pub encoding: BytesEncoding,
    #[command(flatten)]
    pub connect: ConnectArgs,
}

#[derive(Args, Debug)]
pub struct UndoArgs {
    /// Revision to undo, or KEY@REVISION to undo only the change to one key
    #[arg(value_name = "[KEY@]REVISION")]
    pub change: OsString,
    /// Undo only the changes of keys with this prefix
    #[arg(long, value_name = "PREFIX")]
    pub prefix: Option<OsString>,
    /// Overwrite later changes to the same keys without asking
    #[arg(long)]
    pub force: bool,
    /// Only show what the undo would change
    #[arg(long)]
    pub dry_run: bool,
    #[command(flatten)]
    pub reason: ReasonArg,
    #[command(flatten)]
    pub encoding: BytesEncoding,
    #[command(flatten)]
    pub connect: ConnectArgs,
}
