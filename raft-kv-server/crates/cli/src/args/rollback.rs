//! The options of `rollback`.

use std::ffi::OsString;
use std::time::Duration;

use clap::{Args, Subcommand};
use raft_kv::history::Moment;

use super::{ConnectArgs, ReasonArg, parse_moment, parse_period};
use crate::bytes_arg::BytesEncoding;

#[derive(Args, Debug)]
pub struct RollbackArgs {
    #[command(flatten)]
    pub connect: ConnectArgs,
    #[command(subcommand)]
    pub command: RollbackCommand,
}

#[derive(Subcommand, Debug)]
pub enum RollbackCommand {
    /// Roll data and objects back to a rollback point, a time or a revision, as one new revision
    To(RollbackToArgs),
    /// Create, list and remove rollback points: named revisions that stay readable
    #[command(subcommand)]
    Point(RollbackPointCommand),
}

#[derive(Subcommand, Debug)]
pub enum RollbackPointCommand {
    /// Create a rollback point: a named revision that stays readable and that you can roll back to
    Create {
        /// Name of the rollback point: a single word, unique in the cluster
        name: String,
        /// Revision or time that the rollback point refers to, for example 1207 or 10m; it must not
        /// have been compacted [default: now]
        #[arg(long, value_name = "MOMENT", value_parser = parse_moment)]
        rev: Option<Moment>,
        /// Time after which the rollback point is removed, such as 12h or 7d [default: never]
        #[arg(long, value_name = "TIME", value_parser = parse_period)]
        expires: Option<Duration>,
        /// Comment on the purpose of the rollback point
        #[arg(long, default_value = "")]
        comment: String,
    },
    /// List the rollback points and the schedules
    #[command(visible_alias = "list")]
    Ls,
    /// Show a rollback point, and how many keys have changed since
    Show {
        /// Name of the rollback point
        name: String,
    },
    /// Remove a rollback point
    #[command(visible_alias = "remove")]
    Rm {
        /// Name of the rollback point
        name: String,
    },
    /// Create rollback points at regular intervals; replaces a schedule of the same name
    Schedule {
        /// Name of the schedule; `hourly`, `daily` and `weekly` need no --every
        name: String,
        /// Interval between rollback points, such as 6h
        #[arg(long, value_name = "TIME", value_parser = parse_period)]
        every: Option<Duration>,
        /// Number of rollback points of this schedule to keep
        #[arg(long, value_name = "N")]
        keep: u32,
    },
    /// Remove a schedule, but keep the rollback points that it has created
    Unschedule {
        /// Name of the schedule
        name: String,
    },
}

#[derive(Args, Debug)]
pub struct RollbackToArgs {
    /// State to return to: the name of a rollback point, a time such as 10m (ten minutes ago) or
    /// 2026-11-22T10:00:00Z, or a revision
    pub target: String,
    /// Prefix of the keys to roll back. Either this or --all is required, unless the rollback point
    /// covers only one prefix
    #[arg(long, value_name = "PREFIX")]
    pub prefix: Option<OsString>,
    /// Roll back the keys of every program that uses the cluster
    #[arg(long, conflicts_with = "prefix")]
    pub all: bool,
    /// Preview the rollback: list the keys that would change, with their current and restored
    /// values, and the keys that would be left unchanged
    #[arg(long)]
    pub dry_run: bool,
    /// Do not ask for confirmation; the command only asks when it is run in a terminal
    #[arg(long, short)]
    pub yes: bool,
    /// Leave objects of the kind `secret` unchanged
    #[arg(long)]
    pub keep_secrets: bool,
    /// Restore secrets even if they date from before a key compromise
    #[arg(long, conflicts_with = "keep_secrets")]
    pub revert_secrets: bool,
    #[command(flatten)]
    pub reason: ReasonArg,
    #[command(flatten)]
    pub encoding: BytesEncoding,
}
