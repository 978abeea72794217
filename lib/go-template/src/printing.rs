//! Formats values as Go's package `fmt` does.

use std::collections::BTreeMap;

use anyhow::{Context as _, bail};
use serde_json::Value;

/// Maximum width and padding in characters.
pub(crate) const WIDTH_MAX: usize = 1024;

/// Formats a value as an action or `%v` does.
pub(crate) fn printed(value: &Value) -> String {
    match value {
        Value::Null => "<no value>".into(),
        Value::String(text) => text.clone(),
        Value::Number(number) if number.is_f64() => shortest(number.as_f64().unwrap_or_default(), None),
        Value::Array(list) => format!("[{}]", list.iter().map(printed).collect::<Vec<_>>().join(" ")),
        Value::Object(map) => {
            let members = BTreeMap::from_iter(map).into_iter().map(|(key, value)| format!("{key}:{}", printed(value)));
            format!("map[{}]", members.collect::<Vec<_>>().join(" "))
        }
        other => other.to_string(),
    }
}

/// Formats values as `print` does, with a space between two that are not strings.
pub(crate) fn concatenated(values: &[Value]) -> String {
    let mut text = String::new();
    for (index, value) in values.iter().enumerate() {
        if index > 0 && !value.is_string() && !values[index - 1].is_string() {
            text.push(' ');
        }
        text += &printed(value);
    }
    text
}

/// Formats values as `printf` does. A value that does not fit its verb is formatted as with `%v`.
pub(crate) fn formatted(format: &str, values: &[Value]) -> anyhow::Result<String> {
    let mut text = String::new();
    let mut values = values.iter();
    let mut rest = format;
    while let Some((before, after)) = rest.split_once('%') {
        text += before;
        let (options, after) = after.split_at(after.len() - after.trim_start_matches(is_option).len());
        let mut chars = after.chars();
        let verb = chars.next().with_context(|| format!("{format:?} ends with %"))?;
        rest = chars.as_str();
        if verb == '%' {
            text.push('%');
            continue;
        }
        let placeholder = Placeholder::parse(options, verb)
            .with_context(|| format!("invalid width %{options} in {format:?}: must be at most {WIDTH_MAX}"))?;
        let value = values.next().with_context(|| format!("{format:?} asks for more values than there are"))?;
        text += &placeholder.format(value)?;
    }
    Ok(text + rest)
}

fn is_option(letter: char) -> bool {
    letter.is_ascii_digit() || "+- .".contains(letter)
}

/// A placeholder of `printf`, such as `%-8.2f`.
struct Placeholder<'a> {
    flags: &'a str,
    width: usize,
    precision: Option<usize>,
    verb: char,
}

impl<'a> Placeholder<'a> {
    fn parse(options: &'a str, verb: char) -> Option<Self> {
        let sizes = options.trim_start_matches(['+', '-', ' ', '0']);
        let size = |digits: &str| {
            if digits.is_empty() { Some(0) } else { digits.parse().ok().filter(|&len| len <= WIDTH_MAX) }
        };
        let (width, precision) = match sizes.split_once('.') {
            Some((width, precision)) => (size(width)?, Some(size(precision)?)),
            None => (size(sizes)?, None),
        };
        Some(Self { flags: &options[..options.len() - sizes.len()], width, precision, verb })
    }

    fn format(&self, value: &Value) -> anyhow::Result<String> {
        if !"svqtdxXobcfeg".contains(self.verb) {
            bail!("%{} is not known: use one of %v %s %q %t %d %x %X %o %b %c %f %e %g", self.verb);
        }
        let Value::Number(number) = value else { return Ok(self.pad("", &self.text(&printed(value)), true)) };
        let float = number.as_f64().unwrap_or_default();
        let digits = match (self.verb, number.as_i128().map(i128::unsigned_abs)) {
            ('c', Some(code)) => {
                let letter = u32::try_from(code).ok().filter(|_| float >= 0.0).and_then(char::from_u32);
                return Ok(self.pad("", &letter.unwrap_or(char::REPLACEMENT_CHARACTER).to_string(), true));
            }
            ('q', _) => return Ok(self.pad("", &self.text(&printed(value)), true)),
            ('f', _) => format!("{:.*}", self.precision.unwrap_or(6), float.abs()),
            ('e', _) => with_go_exponent(&format!("{:.*e}", self.precision.unwrap_or(6), float.abs())),
            ('g', _) | (_, None) => shortest(float.abs(), self.precision),
            (verb, Some(whole)) => {
                let len = self.precision.unwrap_or(0);
                match verb {
                    'x' => format!("{whole:0len$x}"),
                    'X' => format!("{whole:0len$X}"),
                    'o' => format!("{whole:0len$o}"),
                    'b' => format!("{whole:0len$b}"),
                    _ => format!("{whole:0len$}"),
                }
            }
        };
        let sign = match self.flags {
            _ if float < 0.0 => "-",
            flags if flags.contains('+') && self.verb != 'v' => "+",
            flags if flags.contains(' ') => " ",
            _ => "",
        };
        // The precision of an integer already says how many zeros it gets.
        Ok(self.pad(sign, &digits, number.is_f64() || self.precision.is_none()))
    }

    fn text(&self, text: &str) -> String {
        let len = self.precision.unwrap_or(usize::MAX);
        let gap = if self.flags.contains(' ') { " " } else { "" };
        let hex = || Vec::from_iter(text.bytes().take(len).map(|byte| format!("{byte:02x}"))).join(gap);
        match self.verb {
            'x' => hex(),
            'X' => hex().to_uppercase(),
            'q' => quoted(text.chars().take(len), self.flags.contains('+')),
            _ => text.chars().take(len).collect(),
        }
    }

    fn pad(&self, sign: &str, text: &str, allows_zeros: bool) -> String {
        let width = self.width.saturating_sub(sign.len());
        if self.flags.contains('-') {
            format!("{sign}{text:<width$}")
        } else if self.flags.contains('0') && allows_zeros {
            format!("{sign}{text:0>width$}")
        } else {
            format!("{:>1$}", format!("{sign}{text}"), self.width)
        }
    }
}

/// Returns a string literal of Go.
fn quoted(letters: impl Iterator<Item = char>, is_ascii_only: bool) -> String {
    let escape = |letter: char| match ("\x07\x08\x0c\n\r\t\x0b\"\\".find(letter), u32::from(letter)) {
        (Some(index), _) => format!("\\{}", &"abfnrtv\"\\"[index..=index]),
        (None, code) if letter.is_ascii_control() => format!("\\x{code:02x}"),
        _ if letter.is_ascii() || !is_ascii_only && is_printable(letter) => letter.to_string(),
        (None, code @ ..=0xffff) => format!("\\u{code:04x}"),
        (None, code) => format!("\\U{code:08x}"),
    };
    format!("\"{}\"", String::from_iter(letters.map(escape)))
}

pub(crate) fn is_printable(letter: char) -> bool {
    letter == ' ' || !letter.is_control() && !letter.is_whitespace()
}

/// Formats a number as `%g` does, with at most `digits_max` significant digits.
fn shortest(number: f64, digits_max: Option<usize>) -> String {
    let digits_max = digits_max.map(|digits| digits.max(1));
    let rounded = digits_max.and_then(|digits| format!("{number:.*e}", digits - 1).parse().ok()).unwrap_or(number);
    let text = format!("{rounded:e}");
    let exponent: i64 = text.split_once('e').and_then(|(_, exponent)| exponent.parse().ok()).unwrap_or(0);
    let exponent_limit = digits_max.and_then(|digits| i64::try_from(digits).ok()).unwrap_or(6);
    if (-4..exponent_limit).contains(&exponent) { rounded.to_string() } else { with_go_exponent(&text) }
}

/// Converts Rust's `1e6` to Go's `1e+06`.
fn with_go_exponent(text: &str) -> String {
    let parts = text.split_once('e').and_then(|(digits, exponent)| Some((digits, exponent.parse::<i32>().ok()?)));
    parts.map_or_else(|| text.to_owned(), |(digits, exponent)| format!("{digits}e{exponent:+03}"))
}
