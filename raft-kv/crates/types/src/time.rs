//! Conversions between times and numbers. The log, the state and messages store times as whole
//! seconds or milliseconds since 1970. All other code uses [`SystemTime`] and [`Duration`].

use std::time::{Duration, SystemTime};

use serde::{Serialize, Serializer};

use crate::codec::{Malformed, Reader, Sink, Wire};

fn since_1970(at: SystemTime, count: fn(Duration) -> u128) -> i64 {
    match at.duration_since(SystemTime::UNIX_EPOCH) {
        Ok(after) => i64::try_from(count(after)).unwrap_or(i64::MAX),
        Err(before) => i64::try_from(count(before.duration())).map_or(i64::MIN, |count| -count),
    }
}

fn after_1970(count: i64, time: fn(u64) -> Duration) -> SystemTime {
    let distance = time(count.unsigned_abs());
    if count < 0 { SystemTime::UNIX_EPOCH - distance } else { SystemTime::UNIX_EPOCH + distance }
}

/// A time in whole seconds since 1970.
pub fn to_seconds(at: SystemTime) -> i64 {
    since_1970(at, |time| time.as_secs().into())
}

/// Serializes a time, or an optional time, as whole seconds since 1970.
///
/// # Errors
/// Fails only if the serializer fails.
pub fn serialize_seconds<S: Serializer>(
    at: &(impl Into<Option<SystemTime>> + Copy),
    serializer: S,
) -> Result<S::Ok, S::Error> {
    (*at).into().map(to_seconds).serialize(serializer)
}

/// The time that is `seconds` after 1970.
pub fn from_seconds(seconds: i64) -> SystemTime {
    after_1970(seconds, Duration::from_secs)
}

/// Converts a time to whole seconds since 1970. `None`, which means never or unknown, becomes
/// `i64::MAX`.
pub fn to_seconds_or_max(at: Option<SystemTime>) -> i64 {
    at.map_or(i64::MAX, to_seconds)
}

/// The reverse of [`to_seconds_or_max`].
pub fn from_seconds_or_max(seconds: i64) -> Option<SystemTime> {
    (seconds != i64::MAX).then(|| from_seconds(seconds))
}

/// A time in whole milliseconds since 1970.
pub fn to_millis(at: SystemTime) -> i64 {
    since_1970(at, |time| time.as_millis())
}

/// The time that is `millis` after 1970.
pub fn from_millis(millis: i64) -> SystemTime {
    after_1970(millis, Duration::from_millis)
}

/// A duration in whole seconds, rounded up.
pub fn seconds_rounded_up(time: Duration) -> u64 {
    time.as_secs().saturating_add(u64::from(time.subsec_nanos() > 0))
}

/// The time to live of a lease in whole seconds, rounded up.
pub fn lease_seconds(ttl: Duration) -> i64 {
    i64::try_from(seconds_rounded_up(ttl)).unwrap_or(i64::MAX)
}

/// Truncates a time to whole milliseconds, which is the precision with which it is stored.
pub fn whole_millis(at: SystemTime) -> SystemTime {
    from_millis(to_millis(at))
}

/// Defines how `wire_struct` encodes a field with `as`.
macro_rules! stored_as {
    ($($name:ident: $value:ty => $stored:ty, $to:expr, $from:expr;)*) => {$(
        #[allow(missing_docs)]
        pub mod $name {
            use super::*;

            pub fn encode(value: &$value, out: &mut impl Sink) {
                let to: fn($value) -> $stored = $to;
                to(*value).encode(out);
            }

            pub fn decode(input: &mut Reader) -> Result<$value, Malformed> {
                <$stored>::decode(input).map($from)
            }
        }
    )*};
}
stored_as! {
    seconds: SystemTime => i64, to_seconds, from_seconds;
    seconds_or_max: Option<SystemTime> => i64, to_seconds_or_max, from_seconds_or_max;
    seconds_or_zero: Option<SystemTime> => i64,
        |at| at.map_or(0, to_seconds), |seconds| (seconds != 0).then(|| from_seconds(seconds));
    millis: SystemTime => i64, to_millis, from_millis;
    optional_millis: Option<SystemTime> => Option<i64>,
        |at| at.map(to_millis), |millis| millis.map(from_millis);
    whole_seconds: Duration => u64, |time| time.as_secs(), Duration::from_secs;
    micros: Duration => u64, |time| u64::try_from(time.as_micros()).unwrap_or(u64::MAX), Duration::from_micros;
    // As in etcd, -1 means none.
    seconds_or_none: Option<Duration> => u64,
        |time| time.map_or(u64::MAX, |time| time.as_secs()),
        |seconds| (seconds != u64::MAX).then(|| Duration::from_secs(seconds));
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_number_is_a_time_and_reads_back() {
        for number in [i64::MIN, -1_001, -1, 0, 1, 1_767_225_600, i64::MAX - 1, i64::MAX] {
            assert_eq!(to_seconds(from_seconds(number)), number);
            assert_eq!(to_seconds_or_max(from_seconds_or_max(number)), number);
            assert_eq!(to_millis(from_millis(number)), number);
        }
        let time = SystemTime::UNIX_EPOCH + Duration::new(2, 3_999_999);
        assert_eq!(to_seconds(time), 2);
        assert_eq!(to_millis(time), 2_003);
    }
}
