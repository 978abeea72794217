//! Types for quantities with a fixed unit. They are plain integers in the Engine API's JSON.

mod timestamp;

use std::time::Duration;

use serde::{Deserialize, Serialize};
use skep_encoding::{Decode, Encode};
pub use timestamp::Timestamp;

macro_rules! quantities {
    ($($(#[$doc:meta])* $name:ident),* $(,)?) => {$(
        $(#[$doc])*
        #[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash,
                 Serialize, Deserialize, Encode, Decode)]
        #[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
        #[serde(transparent)]
        pub struct $name(pub i64);

        impl $name {
            #[must_use]
            pub const fn is_zero(&self) -> bool {
                self.0 == 0
            }
        }
    )*};
}

quantities! {
    /// A number of CPUs, in billionths.
    NanoCpus,
    /// A size in bytes.
    ByteSize,
    /// A duration in nanoseconds.
    Nanos,
}

impl std::fmt::Display for ByteSize {
    /// Formats the size for people: `512 MiB`, `1.5 GiB`.
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let units = ["B", "KiB", "MiB", "GiB", "TiB", "PiB"];
        let power = (self.0.max(1).ilog2() / 10).min(5);
        let value = self.0 as f64 / (1_u64 << (10 * power)) as f64;
        let number = if value < 10.0 { format!("{value:.1}") } else { format!("{value:.0}") };
        write!(f, "{} {}", number.trim_end_matches(".0"), units[power as usize])
    }
}

/// Formats a duration for people, rounded down: `45 s`, `3 min`, `5 h`, `12 days`.
#[must_use]
pub fn describe_duration(duration: Duration) -> String {
    match duration.as_secs() {
        seconds @ 0..120 => format!("{seconds} s"),
        seconds @ 120..7200 => format!("{} min", seconds / 60),
        seconds @ 7200..259_200 => format!("{} h", seconds / 3600),
        seconds => format!("{} days", seconds / 86_400),
    }
}

impl From<Duration> for Nanos {
    fn from(duration: Duration) -> Self {
        Self(i64::try_from(duration.as_nanos()).unwrap_or(i64::MAX))
    }
}

impl Nanos {
    #[must_use]
    pub const fn from_secs(seconds: i64) -> Self {
        Self(seconds * 1_000_000_000)
    }

    /// Converts to a `Duration`. Negative values become zero.
    #[must_use]
    pub fn duration(self) -> Duration {
        Duration::from_nanos(self.0.try_into().unwrap_or(0))
    }
}

/// Parses a duration in Go's format: `1h30m`, `10s`, `1.5h`, `300ms`, `0`. As in Compose files, there are also days and
/// weeks: `90d`, `2w`.
#[must_use]
pub fn parse_duration(text: &str) -> Option<Duration> {
    let mut rest = text.trim_prefix('+');
    match rest {
        "" => return None,
        "0" => return Some(Duration::ZERO),
        _ => {}
    }

    let is_number = |c: char| c.is_ascii_digit() || c == '.';
    let mut total = Duration::ZERO;
    while !rest.is_empty() {
        let (number, tail) = rest.split_at(rest.find(|c| !is_number(c))?);
        let (unit, tail) = tail.split_at(tail.find(is_number).unwrap_or(tail.len()));
        let unit_seconds = match unit {
            "w" => 604_800.0,
            "d" => 86_400.0,
            "h" => 3600.0,
            "m" => 60.0,
            "s" => 1.0,
            "ms" => 1e-3,
            // Go accepts both the micro sign and the Greek letter.
            "us" | "µs" | "μs" => 1e-6,
            "ns" => 1e-9,
            _ => return None,
        };
        total = total.checked_add(Duration::try_from_secs_f64(number.parse::<f64>().ok()? * unit_seconds).ok()?)?;
        rest = tail;
    }
    Some(total)
}

/// Parses a size such as `10m`, `1.5g`, `512 KiB` or a number of bytes. `-1` means no limit.
#[must_use]
pub fn parse_size(text: &str) -> Option<u64> {
    parse_limit(text).filter(|&size| size > 0)
}

/// Like [`parse_size`], but accepts 0, which also means no limit for some settings.
#[must_use]
pub fn parse_limit(text: &str) -> Option<u64> {
    if text == "-1" {
        return Some(u64::MAX);
    }
    let end = text.find(|c: char| !c.is_ascii_digit() && c != '.').unwrap_or(text.len());
    let (number, unit) = text.split_at(end);
    let unit: u64 = match unit.trim_start().to_ascii_lowercase().as_str() {
        "" | "b" => 1,
        "k" | "kb" | "kib" => 1 << 10,
        "m" | "mb" | "mib" => 1 << 20,
        "g" | "gb" | "gib" => 1 << 30,
        "t" | "tb" | "tib" => 1 << 40,
        "p" | "pb" | "pib" => 1 << 50,
        _ => return None,
    };
    let (whole, fraction) = number.split_once('.').unwrap_or((number, "0"));
    let whole = if number.starts_with('.') { "0" } else { whole };
    // More digits make no difference for whole bytes.
    let fraction = &fraction[..fraction.len().min(18)];
    let scale = 10_u128.pow(u32::try_from(fraction.len()).ok()?);
    let of_fraction = u128::from(fraction.parse::<u64>().ok()?) * u128::from(unit) / scale;
    whole.parse::<u64>().ok()?.checked_mul(unit)?.checked_add(u64::try_from(of_fraction).ok()?)
}

/// Returns whether a value is the default one, which is left out of JSON.
pub fn is_zero<T: Default + PartialEq>(value: &T) -> bool {
    *value == T::default()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sizes_have_units_and_fractions() {
        for (text, size) in [
            ("10", Some(10)),
            ("1.5g", Some(3 << 29)),
            (".5k", Some(512)),
            (".", None),
            ("512 KiB", Some(512 << 10)),
            ("2T", Some(2 << 40)),
            ("-1", Some(u64::MAX)),
            ("0", None),
            ("1x", None),
            ("1.2.3g", None),
            ("g", None),
            ("99999999p", None),
        ] {
            assert_eq!(parse_size(text), size, "{text}");
        }
        assert_eq!(parse_limit("0"), Some(0));
    }

    #[test]
    fn durations_are_parsed_in_go_format() {
        assert_eq!(parse_duration("1h30m"), Some(Duration::from_secs(5400)));
        assert_eq!(parse_duration("1.5s"), Some(Duration::from_millis(1500)));
        assert_eq!(parse_duration("300ms"), Some(Duration::from_millis(300)));
        assert_eq!(parse_duration("+1w1d.5h"), Some(Duration::from_secs(8 * 86_400 + 1800)));
        assert_eq!(parse_duration("0"), Some(Duration::ZERO));
        assert_eq!((parse_duration(""), parse_duration("5"), parse_duration("5x")), (None, None, None));
    }
}
