//! Parses a moment, which is a revision, a time, a duration before now, or a rollback point.

use std::time::SystemTime;

use raft_kv::history::Moment;

use super::{parse_duration, parse_time};

/// The help of each command that takes a moment.
pub const MOMENT_HELP: &str = "\
A moment is one of:
  1207               a revision
  2h                 the state two hours ago
  2026-11-22T10:00Z  the state at this time
  now                the current state
  v41, point:41      a rollback point; `point:` is for names that look like one of the above";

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
        .or_else(|_| parse_time(text))
        .map_err(|_| "expected a duration such as 2h, or a time such as 2026-11-22T10:00Z".into())
}

/// Parses all forms of [`MOMENT_HELP`].
pub fn parse_moment(text: &str) -> Result<Moment, String> {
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
    fn moments_are_revisions_times_or_points() {
        let point = |name: &str| Moment::Point(name.into());
        let day = SystemTime::UNIX_EPOCH + Duration::from_secs(24 * 3600);
        for (text, expect) in [
            ("now", Moment::Now),
            ("41", Moment::Revision(41)),
            ("1970-01-02", Moment::Time { at: day }),
            ("v41", point("v41")),
            ("point:41", point("41")),
        ] {
            assert_eq!(parse_moment(text), Ok(expect));
        }
        let Ok(Moment::Time { at }) = parse_moment("2h") else { panic!("2h is a time") };
        assert!(at.elapsed().unwrap() >= Duration::from_secs(7200));
    }
}
