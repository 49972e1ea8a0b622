//! The options of `quota tenant`.

use std::ffi::OsString;

use clap::{Args, Subcommand};

use super::parse_size;
use crate::bytes_arg::BytesEncoding;

#[derive(Subcommand, Debug)]
pub enum LimitCommand {
    /// List the limits of prefixes, users and certificates, and what these use
    #[command(visible_alias = "list")]
    Ls,
    /// Set limits of a prefix, user or certificate; its other limits stay. Without any, only its usage is
    /// counted
    Set(LimitSetArgs),
    /// Remove all limits of a prefix, user or certificate; its keys and leases stay
    #[command(visible_alias = "remove")]
    Rm(TenantArgs),
}

/// Whose limits are meant.
#[derive(Args, Debug)]
#[command(group = clap::ArgGroup::new("tenant").args(["prefix", "user", "certificate"]).required(true))]
pub struct TenantArgs {
    /// The keys with this prefix, and the requests for them
    #[arg(long, value_name = "PREFIX")]
    pub prefix: Option<OsString>,
    /// The requests of this user, while authentication is enabled
    #[arg(long, value_name = "NAME")]
    pub user: Option<String>,
    /// The requests of clients whose certificate has this name
    #[arg(long, value_name = "NAME")]
    pub certificate: Option<String>,
    #[command(flatten)]
    pub encoding: BytesEncoding,
}

#[derive(Args, Debug)]
pub struct LimitSetArgs {
    #[command(flatten)]
    pub tenant: TenantArgs,
    /// Size of the live keys and values of a prefix, such as 2GiB
    #[arg(long, value_name = "SIZE|off", value_parser = |text: &str| limit(text, parse_size))]
    pub bytes: Option<Limit>,
    /// Number of live keys of a prefix
    #[arg(long, value_name = "N|off", value_parser = |text: &str| limit(text, parse_count))]
    pub keys: Option<Limit>,
    /// Number of leases of a user or certificate
    #[arg(long, value_name = "N|off", value_parser = |text: &str| limit(text, parse_count))]
    pub leases: Option<Limit>,
    /// Reads per second at each member, such as 2000/s
    #[arg(long, value_name = "RATE|off", value_parser = |text: &str| limit(text, parse_rate))]
    pub reads: Option<Limit>,
    /// Writes per second at each member, such as 500/s
    #[arg(long, value_name = "RATE|off", value_parser = |text: &str| limit(text, parse_rate))]
    pub writes: Option<Limit>,
}

/// A limit, or `None` for no limit.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Limit(pub Option<u64>);

/// Parses `off`, or else a number.
pub(super) fn limit(text: &str, number: fn(&str) -> Result<u64, String>) -> Result<Limit, String> {
    match text {
        "off" => Ok(Limit(None)),
        _ => number(text).map(|number| Limit(Some(number))).map_err(|why| format!("{why}, or `off`")),
    }
}

pub(super) fn parse_count(text: &str) -> Result<u64, String> {
    text.parse().map_err(|_| "expected a whole number".into())
}

fn parse_rate(text: &str) -> Result<u64, String> {
    let number = text.strip_suffix("/s").unwrap_or(text);
    number.parse().map_err(|_| "expected requests per second, such as 500/s".into())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_limit_is_a_number_or_off() {
        assert_eq!(limit("off", parse_size), Ok(Limit(None)));
        assert_eq!(limit("16GiB", parse_size), Ok(Limit(Some(16 << 30))));
        assert_eq!(limit("500/s", parse_rate), Ok(Limit(Some(500))));
        assert!(limit("500/m", parse_rate).unwrap_err().contains("such as 500/s, or `off`"));
    }
}
