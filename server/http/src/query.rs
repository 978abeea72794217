//! Parsing of query parameters, by the same rules as dockerd.

use std::collections::BTreeSet;
use std::str::FromStr;

use axum::extract::FromRequestParts;
use axum::http::Uri;
use axum::http::request::Parts;
use jiff::civil::DateTime;
use jiff::tz::TimeZone;
use serde::de::DeserializeOwned;
use serde::{Deserialize as _, Deserializer};
use skep_model::Timestamp;
use skep_model::units::parse_duration;

use crate::ApiError;

/// The query parameters of a request. An empty parameter counts as missing. If a parameter is
/// repeated, the first one counts.
///
/// Use `axum::extract::Query` for parameters that can have several values.
#[derive(Debug)]
pub struct Query<T>(pub T);

impl<T: DeserializeOwned> Query<T> {
    pub fn from_uri(uri: &Uri) -> Result<Self, ApiError> {
        let parsed = axum::extract::Query::try_from_uri(&without_ignored_parameters(uri)?);
        parsed.map(|axum::extract::Query(value)| Self(value)).map_err(|error| ApiError::bad_request(error.body_text()))
    }
}

impl<T: DeserializeOwned, S: Sync> FromRequestParts<S> for Query<T> {
    type Rejection = ApiError;

    async fn from_request_parts(parts: &mut Parts, _: &S) -> Result<Self, ApiError> {
        Self::from_uri(&parts.uri)
    }
}

/// Removes empty and repeated parameters from the query of `uri`.
fn without_ignored_parameters(uri: &Uri) -> Result<Uri, ApiError> {
    let mut names = BTreeSet::new();
    let parts = uri.query().unwrap_or_default().split('&').filter(|part| {
        let (name, value) = part.split_once('=').unwrap_or((*part, ""));
        names.insert(name) && !value.is_empty()
    });
    format!("/?{}", parts.collect::<Vec<_>>().join("&")).parse().map_err(ApiError::bad_request)
}

/// Returns whether a boolean parameter is true. As in dockerd, every value is true except for "",
/// "0", "no", "false" and "none".
pub fn is_on(text: &str) -> bool {
    !matches!(text.trim().to_ascii_lowercase().as_str(), "" | "0" | "no" | "false" | "none")
}

/// Parses a boolean parameter for which dockerd does not accept arbitrary values.
pub fn parse_flag(name: &str, text: &str) -> Result<bool, ApiError> {
    match text {
        "1" | "t" | "T" | "true" | "TRUE" | "True" => Ok(true),
        "" | "0" | "f" | "F" | "false" | "FALSE" | "False" => Ok(false),
        other => Err(ApiError::bad_request(format!("invalid value for {name}: {other:?}: use true or false"))),
    }
}

/// Deserializes a number for which dockerd takes 0 if the value is invalid.
pub fn number_or_zero<'de, D: Deserializer<'de>, T: FromStr + Default>(deserializer: D) -> Result<T, D::Error> {
    Ok(String::deserialize(deserializer)?.parse().unwrap_or_default())
}

/// Parses a time, which is in RFC 3339 format, in seconds, or a duration before now.
pub fn time(name: &str, text: Option<&str>) -> Result<Option<Timestamp>, ApiError> {
    /// The seconds that clients in Go send for a time that is not set: the start of the year 1.
    const NOT_SET: &str = "-62135596800";
    let Some(text) = text.filter(|text| !text.is_empty() && whole_seconds(text) != NOT_SET) else { return Ok(None) };
    let now = Timestamp::from_system(std::time::SystemTime::now());
    let ago = parse_duration(text).and_then(|ago| i64::try_from(ago.as_nanos()).ok());
    let at = absolute_time(text, TimeZone::UTC).or_else(|| ago.map(|ago| Timestamp::from_nanos(now.as_nanos() - ago)));
    at.map(Some).ok_or_else(|| {
        ApiError::bad_request(format!("invalid {name} time {text:?}: use RFC 3339, seconds, or a duration such as 10m"))
    })
}

/// Parses seconds since 1970, or a date with an optional time and zone. `zone` is the default.
pub(crate) fn absolute_time(text: &str, zone: TimeZone) -> Option<Timestamp> {
    if let Some(time) = Timestamp::parse(text) {
        return Some(time);
    }
    // A timestamp ends in the year 2262, but clients send later times to mean "never".
    if text.bytes().all(|byte| byte.is_ascii_digit() || byte == b'.') {
        let seconds: i64 = whole_seconds(text).parse().ok()?;
        return Some(Timestamp::from_nanos(seconds.saturating_mul(1_000_000_000)));
    }
    let (date, rest) = text.split_at_checked("2024-01-31".len())?;
    let with_time = if rest.starts_with('T') { text.to_owned() } else { format!("{date}T00:00{rest}") };
    Timestamp::parse(&with_time).or_else(|| {
        let local = with_time.parse::<DateTime>().ok()?.to_zoned_datetime(zone).ok()?;
        Some(Timestamp::from_nanos(local.timestamp().as_nanosecond().try_into().ok()?))
    })
}

fn whole_seconds(text: &str) -> &str {
    text.split_once('.').map_or(text, |(seconds, _)| seconds)
}

#[cfg(test)]
mod tests {
    use serde::Deserialize;

    use super::*;

    #[derive(Debug, PartialEq, Deserialize)]
    struct Params {
        t: Option<i64>,
        #[serde(default)]
        name: String,
    }

    #[track_caller]
    fn check(query: &str, want: Option<(Option<i64>, &str)>) {
        let parsed = Query::from_uri(&format!("/stop{query}").parse().unwrap()).map(|Query(params)| params);
        assert_eq!(parsed.ok(), want.map(|(t, name)| Params { t, name: name.into() }), "{query}");
    }

    #[test]
    fn empty_and_repeated_parameters_are_accepted() {
        check("", Some((None, "")));
        check("?t=&name=a%26b", Some((None, "a&b")));
        check("?t=5&t=x&other=1&name", Some((Some(5), "")));
        check("?t=x", None);
    }

    #[test]
    fn time_without_a_zone_is_in_the_default_one() {
        let seconds =
            |text| absolute_time(text, TimeZone::fixed(jiff::tz::offset(1))).unwrap().as_nanos() / 1_000_000_000;
        assert_eq!(["1970-01-02", "1970-01-02T01", "1970-01-02T00:00:00Z"].map(seconds), [82800, 86400, 86400]);
    }

    #[test]
    fn times_have_many_forms() {
        let seconds = |text| time("until", Some(text)).map(|time| time.map(|time| time.as_nanos() / 1_000_000_000));
        for (text, want) in [
            ("86400.5", Some(86400)),
            ("1970-01-02", Some(86400)),
            ("1970-01-02+01:00", Some(82800)),
            ("1970-01-02T01", Some(90000)),
            ("1970-01-02T00:00:05", Some(86405)),
            ("253402300799.000000000", Some(i64::MAX / 1_000_000_000)),
            ("-62135596800.000000000", None),
        ] {
            assert_eq!(seconds(text).unwrap(), want, "{text}");
        }
        assert!(seconds("the day before").is_err());
    }

    #[test]
    fn booleans_have_many_forms() {
        assert!(["1", "true", "True", "yes", "on"].into_iter().all(is_on));
        assert!(!["", "0", "False", "no", "none"].into_iter().any(is_on));
        assert!(parse_flag("verbose", "1").unwrap() && !parse_flag("verbose", "").unwrap());
        assert!(parse_flag("verbose", "yes").is_err());
    }
}
