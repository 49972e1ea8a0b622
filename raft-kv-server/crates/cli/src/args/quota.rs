//! The options of `quota`.

use clap::{Args, Subcommand};
use raft_kv::history::HistoryBytes;

use super::{ConnectArgs, parse_period, parse_size};

#[derive(Args, Debug)]
pub struct QuotaArgs {
    #[command(flatten)]
    pub connect: ConnectArgs,
    #[command(subcommand)]
    pub command: QuotaCommand,
}

#[derive(Subcommand, Debug)]
pub enum QuotaCommand {
    /// Set the storage quota; existing keys are kept even if they exceed it
    Set {
        /// Quota, such as 512MiB or 16GiB; `off` for no quota
        #[arg(value_name = "SIZE|off", value_parser = |text: &str| limit(text, parse_size))]
        quota: Limit,
    },
    /// Show the size of the history and its retention limits, or change the limits. History that
    /// exceeds the new limits is compacted immediately
    History(HistoryLimitArgs),
}

#[derive(Args, Debug)]
pub struct HistoryLimitArgs {
    /// How long changes are kept, such as 12h or 30d
    #[arg(long, value_name = "TIME|off", value_parser = parse_age)]
    pub age: Option<Limit>,
    /// Number of revisions that are kept
    #[arg(long, value_name = "N|off", value_parser = |text: &str| limit(text, parse_count))]
    pub revisions: Option<Limit>,
    /// Maximum size of the history, at least 8MiB; `auto` uses the size of the quota, up to 1GiB
    #[arg(long, value_name = "SIZE|auto|off", value_parser = parse_history_bytes)]
    pub bytes: Option<HistoryBytes>,
}

/// A limit, or `None` for no limit.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Limit(pub Option<u64>);

/// Parses `off`, or else a number.
fn limit(text: &str, number: fn(&str) -> Result<u64, String>) -> Result<Limit, String> {
    match text {
        "off" => Ok(Limit(None)),
        _ => {
            number(text).map(|number| Limit(Some(number))).map_err(|why| format!("{why}, or `off`"))
        }
    }
}

fn parse_count(text: &str) -> Result<u64, String> {
    text.parse().map_err(|_| "expected a whole number".into())
}

/// Parses an age to seconds. A bare number is rejected, because it means hours in etcd.
fn parse_age(text: &str) -> Result<Limit, String> {
    limit(text, |text| match text.parse::<u64>() {
        Ok(_) => Err("expected a time with a unit, such as 12h or 30d".to_owned()),
        Err(_) => parse_period(text).map(|age| age.as_secs()),
    })
}

fn parse_history_bytes(text: &str) -> Result<HistoryBytes, String> {
    if text == "auto" {
        return Ok(HistoryBytes::Auto);
    }
    let Limit(bytes) = limit(text, parse_size).map_err(|why| format!("{why} or `auto`"))?;
    Ok(bytes.map_or(HistoryBytes::Unlimited, HistoryBytes::AtMost))
}
