//! The options of `history`, `diff` and `undo`, and the reason that any change can have.

use std::ffi::OsString;
use std::time::SystemTime;

use clap::Args;
use raft_kv::history::Moment;
use raft_kv::{Client, Revision};

use super::{ConnectArgs, parse_duration, parse_moment};
use crate::bytes_arg::BytesEncoding;

#[derive(Args, Debug)]
pub struct ReasonArg {
    /// Reason for the change, which `raft-kv history` shows
    #[arg(long = "reason", value_name = "TEXT")]
    pub text: Option<String>,
}

impl ReasonArg {
    /// The client whose changes have this reason.
    pub fn of(&self, client: Client) -> Client {
        match &self.text {
            Some(text) => client.with_reason(text),
            None => client,
        }
    }
}

#[derive(Args, Debug)]
pub struct HistoryArgs {
    /// Key whose changes to list [default: all keys]
    pub key: Option<OsString>,
    /// Match all keys that start with KEY
    #[arg(long, requires = "key")]
    pub prefix: bool,
    /// Only changes after this time: 2h for the last two hours, or a time such as 2026-11-22T10:00Z
    #[arg(long, value_name = "TIME", value_parser = parse_past)]
    pub since: Option<SystemTime>,
    /// Only changes of this author: the name of a user, client or member, or the ID of a node
    #[arg(long, value_name = "AUTHOR")]
    pub by: Option<String>,
    /// Newest revision to list [default: the current revision]
    #[arg(long, value_name = "REVISION")]
    pub rev: Option<Revision>,
    /// Maximum number of changes; 0 for no limit
    #[arg(long, value_name = "N", default_value_t = 20)]
    pub limit: u64,
    /// Continue the previous list, which has printed this value
    #[arg(long, value_name = "TOKEN", conflicts_with = "rev")]
    pub page: Option<OsString>,
    #[command(flatten)]
    pub encoding: BytesEncoding,
    #[command(flatten)]
    pub connect: ConnectArgs,
}

#[derive(Args, Debug)]
#[command(after_help = STATES_HELP)]
pub struct DiffArgs {
    /// State with the old values
    #[arg(value_parser = parse_state)]
    pub from: Moment,
    /// State with the new values
    #[arg(value_parser = parse_state, default_value = "now")]
    pub to: Moment,
    /// Prefix of the keys to compare [default: all keys]
    #[arg(long, value_name = "PREFIX")]
    pub prefix: Option<OsString>,
    #[command(flatten)]
    pub encoding: BytesEncoding,
    #[command(flatten)]
    pub connect: ConnectArgs,
}

const STATES_HELP: &str = "\
A state is one of:
  1207               a revision
  2h                 the state two hours ago
  2026-11-22T10:00Z  the state at this time
  now                the current state
  v41, point:41      a rollback point; `point:` is for names that look like one of the above";

#[derive(Args, Debug)]
pub struct UndoArgs {
    /// Revision to undo, or KEY@REVISION for its change of one key
    #[arg(value_name = "[KEY@]REVISION")]
    pub change: OsString,
    /// Undo only the changes of keys with this prefix
    #[arg(long, value_name = "PREFIX")]
    pub prefix: Option<OsString>,
    /// Overwrite later changes of the same keys without asking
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

/// Parses a time, or a duration before now.
pub fn parse_past(text: &str) -> Result<SystemTime, String> {
    if text.parse::<u64>().is_ok() {
        return Err(format!(
            "add a unit, as in {text}h; `raft-kv diff {text}` shows the changes since a revision"
        ));
    }
    let ago = |time| SystemTime::now().checked_sub(time).unwrap_or(SystemTime::UNIX_EPOCH);
    parse_duration(text)
        .map(ago)
        .or_else(|_| parse_moment(text))
        .map_err(|_| "expected a duration such as 2h, or a time such as 2026-11-22T10:00Z".into())
}

fn parse_state(text: &str) -> Result<Moment, String> {
    Ok(match (text.strip_prefix("point:"), text.parse(), parse_past(text)) {
        (Some(name), ..) => Moment::Point(name.into()),
        _ if text == "now" => Moment::Now,
        (_, Ok(revision), _) => Moment::Revision(revision),
        (.., Ok(at)) => Moment::Time { at },
        _ => Moment::Point(text.into()),
    })
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[test]
    fn states_are_revisions_times_or_points() {
        let point = |name: &str| Moment::Point(name.into());
        let day = SystemTime::UNIX_EPOCH + Duration::from_secs(24 * 3600);
        for (text, expect) in [
            ("now", Moment::Now),
            ("41", Moment::Revision(41)),
            ("1970-01-02", Moment::Time { at: day }),
            ("v41", point("v41")),
            ("point:41", point("41")),
        ] {
            assert_eq!(parse_state(text), Ok(expect));
        }
        let Ok(Moment::Time { at }) = parse_state("2h") else { panic!("2h is a time") };
        assert!(at.elapsed().unwrap() >= Duration::from_secs(7200));
    }
}
