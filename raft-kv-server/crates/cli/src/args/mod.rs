//! The command line as types: every command and option. Their behavior is in `serve` and
//! `commands`. Only the syntax is checked here. The cluster checks the limits, so that every API
//! rejects the same values.

use std::ffi::OsString;
use std::path::PathBuf;

use clap::{Args, Parser, Subcommand};
use raft_kv::history::Moment;

mod autolock;
mod backup;
mod ca;
mod cert;
mod check;
mod command_line;
pub mod compat;
mod completion;
mod connection;
mod console;
mod endpoint_list;
pub mod etcd_options;
mod help;
mod history;
mod kv;
mod lease;
mod member;
mod moment;
mod monitoring;
mod node;
mod orchestration;
mod passwd;
mod quota;
mod recover;
mod rollback;
mod start;
mod status;
#[cfg(test)]
mod tests;
mod token;
mod units;

pub use autolock::*;
pub use backup::*;
pub use ca::*;
pub use cert::*;
pub use check::*;
pub use completion::*;
pub use connection::*;
pub use console::*;
pub use endpoint_list::*;
pub use history::*;
pub use kv::*;
pub use lease::*;
pub use member::*;
pub use moment::*;
pub use monitoring::*;
pub use node::*;
pub use orchestration::*;
pub use passwd::*;
pub use quota::*;
pub use recover::*;
pub use rollback::*;
pub use start::*;
pub use status::*;
pub use token::*;
pub use units::*;

/// Run and manage a raft-kv cluster, a replicated key-value store compatible with etcd
#[derive(Parser, Debug)]
#[command(name = "raft-kv", version, after_help = EXIT_CODES, args = connection_options())]
pub struct Cli {
    /// Print output and errors as JSON
    #[arg(long, global = true, display_order = 998)]
    pub json: bool,
    #[command(subcommand)]
    pub command: Command,
}

const EXIT_CODES: &str = "\
Exit codes:
  0  success
  1  request rejected; nothing was changed
  2  invalid command line
  3  not done; safe to retry after a pause
  4  outcome unknown; check the result before you retry
  5  member stopped, or its disk failed or is damaged
  6  key, lease, member or other object not found
  7  partly done; the error lists what remains";

#[derive(Subcommand, Debug)]
pub enum Command {
    /// Run a member: create a cluster, join a cluster, or restart from the data directory
    Start(Box<StartArgs>),
    /// Check or show the settings of a member
    Config(ConfigArgs),
    /// Run a member in place of etcd, with etcd's options
    Etcd(EtcdArgs),
    /// Recover from permanent quorum loss using one surviving member
    Recover(RecoverArgs),
    /// Check the data directory of a stopped member for damage; exits with 5 if any is found
    Check(CheckArgs),
    /// Check whether the member on this machine is ready, for probes; exits with 3 if it is not
    Ready(ReadyArgs),
    /// Show whether the cluster is healthy, or check each member
    Status(StatusArgs),
    /// Show the cluster, its keys and their history in a browser
    Console(ConsoleArgs),
    /// List, add, update, promote and remove members
    Member(MemberArgs),
    /// List, show, remove and readmit the nodes that have a certificate
    Node(NodeArgs),
    /// Set a user's password, even if nobody can log in
    Passwd(PasswdArgs),
    /// List, create, rotate and revoke join tokens
    Token(TokenArgs),
    /// Get the first certificate of a client or worker with a join token
    #[command(alias = "enrol")]
    Enroll(EnrollArgs),
    /// Write a key
    Put(PutCommand),
    /// Read a key or a range of keys
    Get(GetCommand),
    /// Delete a key or a range of keys
    Del(DeleteCommand),
    /// Watch a key or a range of keys, and print a line for each change
    Watch(WatchCommand),
    /// Run a transaction: compare keys, then run one of two lists of operations atomically
    Txn(TxnCommand),
    /// List changes to keys with their time and author, newest first
    History(HistoryArgs),
    /// Compare the keys at two revisions, times or rollback points
    Diff(DiffArgs),
    /// Revert the changes of one revision, as a new revision
    Undo(UndoArgs),
    /// Grant, revoke, renew and list leases
    Lease(LeaseArgs),
    /// Compact the history of keys up to a revision or a time
    Compact(CompactArgs),
    /// Issue client certificates, and renew client and worker certificates
    Cert(CertArgs),
    /// Show the cluster's trusted root certificates, or replace the root without downtime
    Ca(CaArgs),
    /// Create rollback points, and roll back data and objects without a restart
    Rollback(RollbackArgs),
    /// Manage the desired state of an orchestrator: versioned objects of any kind
    State(StateArgs),
    /// Manage the tasks of an orchestrator
    Task(TaskArgs),
    /// Manage the workers of an orchestrator
    Worker(WorkerArgs),
    /// List and clear alerts
    Alert(AlertArgs),
    /// Set the storage quota, and show or set the history retention; `status --verbose` shows
    /// the quota
    Quota(QuotaArgs),
    /// Create, verify and restore backups of the cluster
    Backup(BackupArgs),
    /// Transfer leadership to another member
    #[command(alias = "transfer")]
    MoveLeader(MoveLeaderArgs),
    /// Protect the members' disks with an unlock key, and unlock a member
    Autolock(AutolockArgs),
    /// Show the version of this binary, and the member's and cluster's versions if reachable
    Version(VersionArgs),
    /// Print a shell completion script
    Completion(CompletionArgs),
    /// Write the man pages of all commands
    #[command(hide = true)]
    Man(ManArgs),
}

#[derive(Args, Debug)]
#[command(after_help = etcd_options::help())]
pub struct EtcdArgs {
    /// Check whether this member can replace a running etcd, without starting anything. The file is
    /// a snapshot from `etcdctl snapshot save`. This must be the first option
    #[arg(long, value_name = "SNAPSHOT")]
    pub check: Option<PathBuf>,
    /// Options of etcd, such as `--data-dir DIR`
    #[arg(value_name = "OPTION", trailing_var_arg = true, allow_hyphen_values = true)]
    pub options: Vec<OsString>,
}

#[derive(Args, Debug)]
pub struct VersionArgs {
    #[command(flatten)]
    pub connect: ConnectArgs,
}

#[derive(Args, Debug)]
#[command(after_help = MOMENT_HELP)]
pub struct CompactArgs {
    /// Oldest revision, time or rollback point that must remain readable
    #[arg(value_parser = parse_moment, allow_negative_numbers = true)]
    pub moment: Moment,
    /// Wait until the old versions are removed from the member's disk
    #[arg(long)]
    pub physical: bool,
    #[command(flatten)]
    pub connect: ConnectArgs,
}

#[derive(Args, Debug)]
pub struct MoveLeaderArgs {
    /// ID or name of the new leader [default: the most caught-up member]
    pub member: Option<String>,
    #[command(flatten)]
    pub connect: ConnectArgs,
}
