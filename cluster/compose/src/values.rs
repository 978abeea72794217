//! Parsers for values that are written the same way in Compose files and on the command line.

use std::path::PathBuf;

use anyhow::Context as _;
use serde::de::value::{Error, StrDeserializer};
use serde::de::{DeserializeOwned, IntoDeserializer as _};

/// Parses an enum value by its Engine API name, such as `start-first`. `setting` is used in the
/// error message.
pub fn parse_enum<T: DeserializeOwned>(setting: &str, name: &str) -> anyhow::Result<T> {
    let deserializer: StrDeserializer<'_, Error> = name.into_deserializer();
    T::deserialize(deserializer).map_err(|error| anyhow::anyhow!("invalid {setting} {name:?}: {error}"))
}

/// Parses a duration such as `1h30m`, `500ms` or `10s`, and returns it in nanoseconds.
pub fn duration(text: &str) -> anyhow::Result<i64> {
    let invalid = || anyhow::anyhow!("invalid duration {text:?}: use a value such as 500ms, 10s, 5m or 1h30m");
    if text == "0" {
        return Ok(0);
    }
    let mut total = 0f64;
    let mut rest = text;
    while !rest.is_empty() {
        let digits = rest.find(|c: char| !c.is_ascii_digit() && c != '.').ok_or_else(invalid)?;
        let number: f64 = rest[..digits].parse().map_err(|_| invalid())?;
        let unit_len = rest[digits..].find(|c: char| c.is_ascii_digit()).unwrap_or(rest.len() - digits);
        let unit = match &rest[digits..digits + unit_len] {
            "ns" => 1.0,
            "us" => 1e3,
            "ms" => 1e6,
            "s" => 1e9,
            "m" => 60e9,
            "h" => 3600e9,
            _ => return Err(invalid()),
        };
        total += number * unit;
        rest = &rest[digits + unit_len..];
    }
    if text.is_empty() {
        return Err(invalid());
    }
    #[expect(clippy::cast_possible_truncation, reason = "i64 nanoseconds are enough for 292 years")]
    Ok(total.round() as i64)
}

/// Parses a size such as `512m`, and returns it in bytes.
pub fn size(text: &str) -> anyhow::Result<i64> {
    skep_model::units::parse_limit(text)
        .and_then(|bytes| i64::try_from(bytes).ok())
        .with_context(|| format!("invalid size {text:?}: use a value such as 512m or 2g, or a number of bytes"))
}

/// Splits a command line as a shell does.
pub fn words(text: &str) -> anyhow::Result<Vec<String>> {
    shlex::split(text).with_context(|| format!("missing closing quote in {text:?}"))
}

/// Reads files with one variable or label per line, without comments and empty lines.
pub fn file_lines(files: &[PathBuf]) -> anyhow::Result<Vec<String>> {
    let mut all = Vec::new();
    for file in files {
        let text = std::fs::read_to_string(file).with_context(|| format!("cannot read {}", file.display()))?;
        let lines = text.lines().map(str::trim).filter(|line| !line.is_empty() && !line.starts_with('#'));
        all.extend(lines.map(str::to_owned));
    }
    Ok(all)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn durations_are_parsed_as_in_go() {
        for (text, want) in [("0", 0), ("500ms", 500_000_000), ("1h30m", 5_400_000_000_000), ("1.5s", 1_500_000_000)] {
            assert_eq!(duration(text).unwrap(), want, "{text}");
        }
        for text in ["", "5", "x", "5 s", "-1s"] {
            assert!(duration(text).is_err(), "{text}");
        }
    }

    #[test]
    fn sizes_and_command_lines_are_parsed_or_rejected() {
        assert_eq!(size("64m").unwrap(), 64 << 20);
        assert!(size("much").is_err());
        assert_eq!(words("sh -c 'a b'").unwrap(), ["sh", "-c", "a b"]);
        assert!(words("sh -c 'a").is_err());
    }
}
