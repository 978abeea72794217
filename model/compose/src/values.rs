//! Parsers for values that are written the same way in Compose files and on the command line.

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
    let duration = skep_model::units::parse_duration(text)
        .with_context(|| format!("invalid duration {text:?}: use a value such as 500ms, 10s, 5m or 1h30m"))?;
    Ok(skep_model::units::Nanos::from(duration).0)
}

/// Parses a size such as `512m`, and returns it in bytes.
pub fn size(text: &str) -> anyhow::Result<i64> {
    skep_model::units::parse_limit(text)
        .and_then(|bytes| i64::try_from(bytes).ok())
        .with_context(|| format!("invalid size {text:?}: use a value such as 512m or 2g, or a number of bytes"))
}

/// Returns whether an option of a tmpfs is neither a default nor one that Swarm's mounts have a field for.
#[must_use]
pub fn is_further_tmpfs_option(option: &str) -> bool {
    match option.split_once('=') {
        Some(("size", size)) => size.ends_with('%'),
        Some((name, _)) => name != "mode",
        None => !["", "ro", "rw", "noexec", "nosuid", "nodev"].contains(&option),
    }
}

/// Splits a command line as a shell does.
pub fn words(text: &str) -> anyhow::Result<Vec<String>> {
    shlex::split(text).with_context(|| format!("missing closing quote in {text:?}"))
}

/// Splits the `command` or `entrypoint` of a service as Compose does, which ends it at the first
/// unquoted operator such as `&&` or `>`. Returns the words and the ignored rest. Errors do not quote
/// the text, which may contain the values of variables.
pub(crate) fn command_words(text: &str) -> anyhow::Result<(Vec<String>, &str)> {
    let mut words = Vec::new();
    let mut word = None::<String>;
    let mut closing = None;
    let mut chars = text.char_indices();
    while let Some((index, letter)) = chars.next() {
        match (closing, letter) {
            (None | Some('"'), '\\') => {
                word.get_or_insert_default().push(match chars.next().context("the command ends with a backslash")?.1 {
                    'n' => '\n',
                    't' => '\t',
                    other => other,
                })
            }
            (Some('"' | '\''), _) if closing == Some(letter) => closing = None,
            (None, '"' | '\'') => (closing, word) = (Some(letter), Some(word.unwrap_or_default())),
            (None, ' ' | '\t' | '\r' | '\n') => words.extend(word.take()),
            (None, ';' | '&' | '|' | '<' | '>') => {
                // The number in `2>` belongs to the operator.
                words.extend(word.filter(|word| letter != '>' || word.parse::<u32>().is_err()));
                return Ok((words, &text[index..]));
            }
            _ => {
                let word = word.get_or_insert_default();
                closing = match (closing, letter) {
                    (None, '`') => Some('`'),
                    (None, '(') if word.ends_with('$') => Some(')'),
                    _ => closing.filter(|closing| *closing != letter),
                };
                word.push(letter);
            }
        }
    }
    anyhow::ensure!(closing.is_none(), "missing closing quote: if it is in a variable, write the command as a list");
    words.extend(word);
    Ok((words, ""))
}

/// Splits the `command` or `entrypoint` of a service as `docker stack deploy` does. Operators such as `>` are ordinary
/// characters, a word that starts with `#` begins a comment, and a backslash only protects the next character.
pub(crate) fn stack_command_words(text: &str) -> anyhow::Result<Vec<String>> {
    let mut words = Vec::new();
    let mut word = None::<String>;
    let mut closing = None;
    let mut chars = text.chars();
    while let Some(letter) = chars.next() {
        match (closing, letter) {
            (None | Some('"'), '\\') => {
                word.get_or_insert_default().push(chars.next().context("the command ends with a backslash")?);
            }
            (Some(quote), _) if quote == letter => closing = None,
            (None, '"' | '\'') => {
                closing = Some(letter);
                word.get_or_insert_default();
            }
            (None, ' ' | '\t' | '\r' | '\n') => words.extend(word.take()),
            (None, '#') if word.is_none() => _ = chars.find(|&letter| letter == '\n'),
            _ => word.get_or_insert_default().push(letter),
        }
    }
    anyhow::ensure!(closing.is_none(), "missing closing quote: if it is in a variable, write the command as a list");
    words.extend(word);
    Ok(words)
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
        for text in ["--password sesame'", "--password sesame\\"] {
            assert!(!command_words(text).unwrap_err().to_string().contains("sesame"));
        }
    }
}
