//! The options of `lease`.

use clap::{Args, Subcommand};
use raft_kv::LeaseId;

use super::{ConnectArgs, parse_period};

#[derive(Args, Debug)]
pub struct LeaseArgs {
    #[command(flatten)]
    pub connect: ConnectArgs,
    #[command(subcommand)]
    pub command: LeaseCommand,
}

/// The subcommands of `lease`. IDs are hexadecimal.
#[derive(Subcommand, Debug)]
pub enum LeaseCommand {
    /// Grant a lease that expires after TTL unless it is kept alive
    Grant {
        /// Time to live, such as 60, 90s or 5m
        #[arg(allow_negative_numbers = true, value_parser = parse_ttl)]
        ttl: i64,
        /// ID of the lease, in hexadecimal [default: chosen by the cluster]
        #[arg(long, value_parser = parse_lease, default_value = "0", hide_default_value = true)]
        id: LeaseId,
    },
    /// Revoke a lease and delete its keys
    Revoke {
        /// ID of the lease
        #[arg(value_parser = parse_lease)]
        id: LeaseId,
    },
    /// Keep a lease alive until interrupted
    KeepAlive {
        /// ID of the lease
        #[arg(value_parser = parse_lease)]
        id: LeaseId,
        /// Renew the lease once and exit
        #[arg(long)]
        once: bool,
    },
    /// Show the remaining time of a lease
    Ttl {
        /// ID of the lease
        #[arg(value_parser = parse_lease)]
        id: LeaseId,
        /// Also list the keys attached to the lease
        #[arg(long)]
        keys: bool,
    },
    /// List the leases
    #[command(visible_alias = "list")]
    Ls,
}

/// Parses a lease ID in hexadecimal, as it is printed.
pub fn parse_lease(text: &str) -> Result<LeaseId, String> {
    let digits = text.strip_prefix("0x").unwrap_or(text);
    match LeaseId::from_str_radix(digits, 16) {
        Ok(id) if !digits.starts_with(['+', '-']) => Ok(id),
        _ => Err("invalid lease id: expected up to 16 hexadecimal digits, as shown by `raft-kv \
                 lease ls`"
            .into()),
    }
}

/// Parses the time to live of a lease to seconds. The cluster rejects numbers that are not
/// positive.
fn parse_ttl(text: &str) -> Result<i64, String> {
    let seconds = text.parse().ok();
    let duration = || i64::try_from(parse_period(text).ok()?.as_secs()).ok();
    seconds.or_else(duration).ok_or_else(|| "expected a duration such as 60, 90s or 5m".into())
}
