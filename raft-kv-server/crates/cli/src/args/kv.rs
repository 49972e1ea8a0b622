//! The options of `put`, `get`, `del`, `watch` and `txn`. The operations in a transaction take the
//! same options, except for the connection options.

use std::ffi::OsString;
use std::path::PathBuf;

use clap::{Args, ValueEnum};
use raft_kv::LeaseId;
use raft_kv::kv::{SortOrder, SortTarget};

use super::parse_moment;
use super::{ConnectArgs, ReasonArg, parse_lease};
use crate::bytes_arg::BytesEncoding;
use raft_kv::history::Moment;

/// A key or a range of keys.
#[derive(Args, Debug, Clone)]
pub struct RangeArgs {
    /// Key, or first key of the range
    pub key: OsString,
    /// End of the range, exclusive
    #[arg(conflicts_with_all = ["prefix", "from_key"])]
    pub end: Option<OsString>,
    /// Match all keys that start with KEY; an empty KEY matches all keys
    #[arg(long, conflicts_with = "from_key")]
    pub prefix: bool,
    /// Match all keys greater than or equal to KEY
    #[arg(long)]
    pub from_key: bool,
}

#[derive(Args, Debug)]
pub struct PutCommand {
    #[command(flatten)]
    pub put: PutArgs,
    #[command(flatten)]
    pub reason: ReasonArg,
    #[command(flatten)]
    pub encoding: BytesEncoding,
    #[command(flatten)]
    pub connect: ConnectArgs,
}

#[derive(Args, Debug, Clone)]
pub struct PutArgs {
    /// Key to write
    pub key: OsString,
    /// Value to write; `-` reads it from standard input
    #[arg(
        required_unless_present = "ignore_value",
        conflicts_with = "ignore_value",
        allow_negative_numbers = true
    )]
    pub value: Option<OsString>,
    /// ID of the lease to attach to the key, in hexadecimal
    #[arg(long, value_name = "ID", value_parser = parse_lease, default_value = "0", hide_default_value = true)]
    pub lease: LeaseId,
    /// Also print the previous value of the key
    #[arg(long)]
    pub prev_kv: bool,
    /// Keep the current value of the key
    #[arg(long)]
    pub ignore_value: bool,
    /// Keep the current lease of the key
    #[arg(long)]
    pub ignore_lease: bool,
}

#[derive(Args, Debug)]
pub struct GetCommand {
    #[command(flatten)]
    pub get: GetArgs,
    /// Print only the values, as raw bytes
    #[arg(long, conflicts_with_all = ["json", "keys_only", "count_only"])]
    pub raw: bool,
    #[command(flatten)]
    pub encoding: BytesEncoding,
    #[command(flatten)]
    pub connect: ConnectArgs,
}

#[derive(Args, Debug, Clone)]
pub struct GetArgs {
    #[command(flatten)]
    pub range: RangeArgs,
    /// Maximum number of keys to return; 0 for no limit
    #[arg(
        long,
        value_name = "N",
        default_value_t = 0,
        hide_default_value = true,
        allow_negative_numbers = true
    )]
    pub limit: i64,
    /// Revision, time or rollback point to read at, for example 1207, 10m or before-deploy
    /// [default: now]
    #[arg(long, value_name = "MOMENT", value_parser = parse_moment, allow_negative_numbers = true)]
    pub rev: Option<Moment>,
    /// Return only the keys, without values
    #[arg(long)]
    pub keys_only: bool,
    /// Return only the number of keys
    #[arg(long)]
    pub count_only: bool,
    /// Field to sort by
    #[arg(long, value_enum)]
    pub sort_by: Option<SortBy>,
    /// Sort order
    #[arg(long, value_enum)]
    pub order: Option<SortDirection>,
    /// Read from the member's own state, which may be stale
    #[arg(long)]
    pub serializable: bool,
}

#[derive(ValueEnum, Debug, Clone, Copy, PartialEq, Eq)]
pub enum SortBy {
    /// Key
    Key,
    /// Number of writes since the key was created
    Version,
    /// Revision at which the key was created
    Create,
    /// Revision at which the key was last modified
    Mod,
    /// Value
    Value,
}

impl From<SortBy> for SortTarget {
    fn from(by: SortBy) -> Self {
        match by {
            SortBy::Key => Self::Key,
            SortBy::Version => Self::Version,
            SortBy::Create => Self::Create,
            SortBy::Mod => Self::Mod,
            SortBy::Value => Self::Value,
        }
    }
}

#[derive(ValueEnum, Debug, Clone, Copy, PartialEq, Eq)]
pub enum SortDirection {
    /// Ascending
    #[value(alias = "ascend")]
    Asc,
    /// Descending
    #[value(alias = "descend")]
    Desc,
}

impl From<SortDirection> for SortOrder {
    fn from(order: SortDirection) -> Self {
        match order {
            SortDirection::Asc => Self::Ascend,
            SortDirection::Desc => Self::Descend,
        }
    }
}

#[derive(Args, Debug)]
pub struct DeleteCommand {
    #[command(flatten)]
    pub delete: DeleteArgs,
    #[command(flatten)]
    pub reason: ReasonArg,
    #[command(flatten)]
    pub encoding: BytesEncoding,
    #[command(flatten)]
    pub connect: ConnectArgs,
}

#[derive(Args, Debug, Clone)]
pub struct DeleteArgs {
    #[command(flatten)]
    pub range: RangeArgs,
    /// Also print the previous values of the deleted keys
    #[arg(long)]
    pub prev_kv: bool,
}

#[derive(Args, Debug)]
pub struct WatchCommand {
    #[command(flatten)]
    pub range: RangeArgs,
    /// First revision to watch, or a time such as 10m to start ten minutes ago [default: only new
    /// changes]
    #[arg(long, value_name = "MOMENT", value_parser = parse_moment, allow_negative_numbers = true)]
    pub rev: Option<Moment>,
    /// Also print the previous values
    #[arg(long)]
    pub prev_kv: bool,
    /// Number of events after which to exit
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u64).range(1..))]
    pub events: Option<u64>,
    #[command(flatten)]
    pub encoding: BytesEncoding,
    #[command(flatten)]
    pub connect: ConnectArgs,
}

#[derive(Args, Debug)]
#[command(after_help = TXN_HELP)]
pub struct TxnCommand {
    /// File with the transaction [default: standard input]
    #[arg(long, value_name = "FILE")]
    pub file: Option<PathBuf>,
    #[command(flatten)]
    pub reason: ReasonArg,
    #[command(flatten)]
    pub connect: ConnectArgs,
}

pub const TXN_HELP: &str = r#"Transactions have the form of `etcdctl txn` (for JSON, see docs/src/reference/json.md):

  version("jobs/7") = "0"
  value("config/mode") != "read only"

  put jobs/7 "a value\x00" --lease 1f
  del tmp/ --prefix

  get jobs/7

Each of the three blocks ends with an empty line, even if the block is empty. If all compares in the
first block are true, the requests in the second block run; otherwise, the requests in the third
block run. A compare tests version, create, mod, value or lease with = != < or >. Requests take the
options of `raft-kv put`, `get` and `del`.
Text in double quotes can contain the escape sequences \xNN \n \r \t \\ \"."#;
