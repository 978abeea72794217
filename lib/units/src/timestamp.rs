//! Timestamps: nanoseconds since 1970 in UTC, formatted according to RFC 3339 in JSON.

use std::fmt;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use serde::{Deserialize, Deserializer, Serialize, Serializer};
use skep_encoding::{Decode, Encode};

/// A point in time. Zero means "never" and is formatted as Go's zero time, as in Docker.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Encode, Decode)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema), schemars(with = "String"))]
pub struct Timestamp(i64);

const NEVER: &str = "0001-01-01T00:00:00Z";

/// Maximum expected difference between the clocks of two nodes.
const CLOCK_SKEW_MAX: Duration = Duration::from_secs(10);

impl Timestamp {
    pub const NEVER: Self = Self(0);

    /// Converts a system time. Times after the year 2262 become the latest possible timestamp.
    #[must_use]
    pub fn from_system(time: SystemTime) -> Self {
        let since = time.duration_since(UNIX_EPOCH).unwrap_or_default();
        Self(i64::try_from(since.as_nanos()).unwrap_or(i64::MAX))
    }

    #[must_use]
    pub const fn from_nanos(nanos: i64) -> Self {
        Self(nanos)
    }

    #[must_use]
    pub const fn as_nanos(self) -> i64 {
        self.0
    }

    /// Returns the time elapsed since `earlier`, or zero if `earlier` is later.
    #[must_use]
    pub fn since(self, earlier: Self) -> Duration {
        Duration::from_nanos(self.0.saturating_sub(earlier.0).try_into().unwrap_or(0))
    }

    /// Returns the end of a waiting period that began at `start`, or `None` if it is over.
    ///
    /// Also returns `None` if `start` is in the future by more than the expected clock difference.
    /// The clock was then set back in the meantime, and the period could last for hours or years.
    #[must_use]
    pub fn end_of_wait(self, start: Self, duration: Duration) -> Option<Self> {
        let end = start.plus(duration);
        (start <= self.plus(CLOCK_SKEW_MAX) && self < end).then_some(end)
    }

    #[must_use]
    pub fn plus(self, duration: Duration) -> Self {
        Self(self.0.saturating_add(i64::try_from(duration.as_nanos()).unwrap_or(i64::MAX)))
    }

    /// Returns the time that is `duration` earlier.
    #[must_use]
    pub fn minus(self, duration: Duration) -> Self {
        Self(self.0.saturating_sub(i64::try_from(duration.as_nanos()).unwrap_or(i64::MAX)))
    }

    /// Parses an RFC 3339 time, or seconds since 1970 with an optional fraction. These are the
    /// formats of `--since`.
    pub fn parse(text: &str) -> Option<Self> {
        if let Ok(time) = text.parse::<jiff::Timestamp>() {
            return i64::try_from(time.as_nanosecond()).ok().map(Self);
        }
        let (seconds, fraction) = text.split_once('.').unwrap_or((text, ""));
        let nanos: i64 = format!("{fraction:0<9}").get(..9)?.parse().ok()?;
        seconds.parse::<i64>().ok()?.checked_mul(1_000_000_000)?.checked_add(nanos).map(Self)
    }
}

impl fmt::Display for Timestamp {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match jiff::Timestamp::from_nanosecond(i128::from(self.0)) {
            Ok(time) if *self != Self::NEVER => write!(f, "{time:.9}"),
            _ => f.write_str(NEVER),
        }
    }
}

impl Serialize for Timestamp {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_str(self)
    }
}

impl<'de> Deserialize<'de> for Timestamp {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let text = String::deserialize(deserializer)?;
        if text.is_empty() || text == NEVER {
            return Ok(Self::NEVER);
        }
        Self::parse(&text).ok_or_else(|| serde::de::Error::custom(format!("{text:?} is not an RFC 3339 time")))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn timestamps_round_trip_and_zero_is_formatted_as_in_go() {
        let time = Timestamp::from_nanos(1_700_000_000_123_456_789);
        assert_eq!(time.to_string(), "2023-11-14T22:13:20.123456789Z");
        assert_eq!(Timestamp::parse(&time.to_string()), Some(time));
        assert_eq!(Timestamp::parse("1700000000.123456789"), Some(time));
        assert_eq!(Timestamp::parse("1700000000.1").map(Timestamp::as_nanos), Some(1_700_000_000_100_000_000));
        assert_eq!(Timestamp::NEVER.to_string(), NEVER);
        assert_eq!(Timestamp::parse("yesterday"), None);
    }
}
