//! Durations and sizes, which are written the same way in every option, environment variable and
//! configuration file. A bare number is in seconds or bytes.

use std::time::Duration;

use bytesize::ByteSize;
use raft_kv::history::Retention;

/// Parses a duration such as `5m`, `1m30s` or `500ms`.
pub fn parse_duration(text: &str) -> Result<Duration, String> {
    let seconds = text.parse().ok().map(Duration::from_secs);
    let parsed = seconds.or_else(|| humantime::parse_duration(text).ok());
    parsed.ok_or_else(|| "expected a duration such as 90s, 5m, 1m30s or 500ms".to_owned())
}

/// Parses a duration of at least one second.
pub fn parse_period(text: &str) -> Result<Duration, String> {
    let period = parse_duration(text)?;
    let is_valid = period >= Duration::from_secs(1);
    is_valid
        .then_some(period)
        .ok_or_else(|| "expected at least 1s, such as 90s, 10m, 2h or 1d".to_owned())
}

/// Parses how much history to keep: a duration, a number of revisions, or `off` to keep everything.
/// A bare number is rejected, because in etcd it means hours or revisions rather than seconds.
pub fn parse_retention(text: &str) -> Result<Retention, String> {
    let all = Retention::UNLIMITED;
    let parsed = match text.strip_suffix("revisions") {
        Some(count) => count
            .trim_end()
            .parse()
            .ok()
            .filter(|count| *count > 0)
            .map(|count: u64| all.revisions(count)),
        None if text == "off" => Some(all),
        None if text.parse::<u64>().is_ok() => None,
        None => parse_period(text).ok().map(|age| all.age(Duration::from_secs(age.as_secs()))),
    };
    parsed.ok_or_else(|| {
        "expected a time such as `1h`, or a number such as `1000 revisions`".to_owned()
    })
}

/// Parses a size such as `64KiB`, `16MiB` or `2GiB`.
pub fn parse_size(text: &str) -> Result<u64, String> {
    let size = text.parse::<ByteSize>().map(|size| size.as_u64());
    // The parser saturates on overflow, so `u64::MAX` means that the size was too large.
    let size = size.ok().filter(|size| *size < u64::MAX);
    size.ok_or_else(|| "expected a size such as 4096, 64KiB, 16MiB or 2GiB".to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn durations_have_units_or_are_in_seconds() {
        let check = |text: &str, expect: Option<u64>| {
            let parsed = parse_duration(text).ok().map(|duration| duration.as_millis());
            assert_eq!(parsed, expect.map(u128::from), "{text:?}");
        };

        check("500ms", Some(500));
        check("90s", Some(90_000));
        check("10m0s", Some(600_000));
        check("1m30s", Some(90_000));
        check("1.5h", Some(5_400_000));
        check("1d", Some(86_400_000));
        check("0", Some(0));
        check("7", Some(7_000));

        for wrong in ["", "s", "-5s", "1.2.3s", "ms5", "5x", "5\u{fc}", "99999999999999999999d"] {
            check(wrong, None);
        }

        assert_eq!(parse_period("1s"), Ok(Duration::from_secs(1)));
        for short in ["0", "0s", "999ms", "x"] {
            parse_period(short).unwrap_err();
        }
    }

    #[test]
    fn history_is_limited_by_age_or_length() {
        assert_eq!(parse_retention("1h"), Ok(Retention::UNLIMITED.age(Duration::from_secs(3600))));
        assert_eq!(parse_retention("off"), Ok(Retention::UNLIMITED));
        assert_eq!(parse_retention("1000 revisions"), Ok(Retention::UNLIMITED.revisions(1000)));
        for wrong in ["", "8", "0 revisions", "-5 revisions", "revisions", "1000 revision"] {
            parse_retention(wrong).unwrap_err();
        }
    }

    #[test]
    fn sizes_have_units_or_are_in_bytes() {
        let check =
            |text: &str, expect: Option<u64>| assert_eq!(parse_size(text).ok(), expect, "{text:?}");
        check("0", Some(0));
        check("4096", Some(4096));
        check("2KiB", Some(2048));
        check("16MiB", Some(16 << 20));
        check("1.5GiB", Some(3 << 29));
        check("1TiB", Some(1 << 40));
        for wrong in ["", "GiB", "-1", "1 apple", "99999999999TiB", "\u{fc}"] {
            check(wrong, None);
        }
    }
}
