//! Splits a template into text and actions, and each action into tokens.

use anyhow::{Context as _, bail};
use serde_json::Value;

/// The characters that separate tokens, and that `{{- ` and ` -}}` remove.
const SPACES: [char; 4] = [' ', '\t', '\r', '\n'];

/// A part of a template: literal text, or the content of `{{…}}`.
#[derive(Debug)]
pub(crate) enum Segment<'a> {
    Text(&'a str),
    Action(Vec<Token<'a>>),
}

#[derive(Clone, Debug, PartialEq)]
pub(crate) enum Token<'a> {
    /// A keyword, or the name of a function.
    Name(&'a str),
    /// A path such as `.Spec.Name`, or the dot alone.
    Field(&'a str),
    /// A variable, and the path that follows it.
    Variable(&'a str, &'a str),
    Constant(Value),
    Pipe,
    Open,
    /// A closing parenthesis, and the path that follows it without a space.
    Close(&'a str),
    Comma,
    /// `:=`
    Declare,
    /// `=`
    Assign,
}

/// Returns the segments of a template, without its comments.
pub(crate) fn segments(template: &str) -> anyhow::Result<Vec<Segment<'_>>> {
    let mut segments = Vec::new();
    let mut rest = template;
    while let Some((text, action)) = rest.split_once("{{") {
        let trimmed = action.strip_prefix('-').filter(|action| action.starts_with(SPACES));
        segments.push(Segment::Text(if trimmed.is_some() { text.trim_end_matches(SPACES) } else { text }));
        rest = trimmed.unwrap_or(action);

        let comment = rest.trim_start_matches(SPACES).strip_prefix("/*");
        if let Some(comment) = comment {
            rest = comment.split_once("*/").context("/* without */")?.1;
        }
        let tokens = action_tokens(&mut rest)?;
        if comment.is_none() {
            segments.push(Segment::Action(tokens));
        }
    }
    segments.push(Segment::Text(rest));
    Ok(segments)
}

/// Removes an action and its closing braces from `rest`, and returns its tokens.
fn action_tokens<'a>(rest: &mut &'a str) -> anyhow::Result<Vec<Token<'a>>> {
    let mut tokens = Vec::new();
    loop {
        let text = rest.trim_start_matches(SPACES);
        if let Some(after) = text.strip_prefix("-}}").filter(|_| text.len() < rest.len()) {
            *rest = after.trim_start_matches(SPACES);
            return Ok(tokens);
        }
        if let Some(after) = text.strip_prefix("}}") {
            *rest = after;
            return Ok(tokens);
        }
        *rest = text;
        tokens.push(token(rest)?);
    }
}

/// Removes the first token from `rest`.
fn token<'a>(rest: &mut &'a str) -> anyhow::Result<Token<'a>> {
    let is_number = rest.trim_start_matches(['+', '-']).trim_prefix('.').starts_with(|c: char| c.is_ascii_digit());
    let first = rest.chars().next().context("{{ without }}")?;
    match first {
        _ if is_number => {
            let text = take_while(rest, |c| c.is_ascii_alphanumeric() || "+-._".contains(c));
            return number(text).map(Token::Constant).with_context(|| format!("invalid number {text}"));
        }
        '.' => return Ok(Token::Field(path(rest))),
        '$' => return Ok(Token::Variable(take_while(rest, |c| c == '$' || is_in_name(c)), path(rest))),
        _ if is_in_name(first) => {
            return Ok(match take_while(rest, is_in_name) {
                "true" => Token::Constant(true.into()),
                "false" => Token::Constant(false.into()),
                "nil" => Token::Constant(Value::Null),
                name => Token::Name(name),
            });
        }
        _ => *rest = &rest[first.len_utf8()..],
    }
    Ok(match first {
        '|' => Token::Pipe,
        '(' => Token::Open,
        ')' => Token::Close(path(rest)),
        ',' => Token::Comma,
        '=' => Token::Assign,
        ':' if rest.starts_with('=') => {
            *rest = &rest[1..];
            Token::Declare
        }
        '`' => {
            let (text, after) = rest.split_once('`').context("unterminated string")?;
            *rest = after;
            Token::Constant(text.replace('\r', "").into())
        }
        '"' => Token::Constant(quoted(rest, '"')?.into()),
        '\'' => {
            let letter: char =
                quoted(rest, '\'')?.parse().context("single quotes hold one character: use \"…\" for a string")?;
            Token::Constant(u32::from(letter).into())
        }
        other => bail!("unexpected {other:?} before }}}}"),
    })
}

fn is_in_name(letter: char) -> bool {
    letter.is_alphanumeric() || letter == '_'
}

fn take_while<'a>(rest: &mut &'a str, accepts: impl Fn(char) -> bool) -> &'a str {
    let (taken, after) = rest.split_at(rest.find(|c| !accepts(c)).unwrap_or(rest.len()));
    *rest = after;
    taken
}

/// Removes a path such as `.Spec.Name` from `rest`, if it starts with one. Unlike in Go, keys may contain `-`, `/` and `:`.
fn path<'a>(rest: &mut &'a str) -> &'a str {
    if rest.starts_with('.') { take_while(rest, |c| is_in_name(c) || ".-/:".contains(c)) } else { "" }
}

/// Removes the rest of a quoted text from `rest`, and returns its value.
fn quoted(rest: &mut &str, quote: char) -> anyhow::Result<String> {
    let mut bytes = Vec::new();
    let mut chars = rest.chars();
    loop {
        let mut letter = chars.next().context("unterminated string")?;
        if letter == quote {
            *rest = chars.as_str();
            return Ok(String::from_utf8_lossy(&bytes).into_owned());
        }
        if letter == '\\' {
            let escape = chars.as_str();
            letter = chars.next().context("unterminated string")?;
            // Returns the number in the digits of the escape sequence.
            let code = |start, end, radix| Some((u32::from_str_radix(escape.get(start..end)?, radix).ok()?, end));
            let numeric = match letter {
                '0'..='3' => code(0, 3, 8),
                'x' => code(1, 3, 16),
                'u' => code(1, 5, 16),
                'U' => code(1, 9, 16),
                _ => None,
            };
            if let Some((code, len)) = numeric {
                chars = escape[len..].chars();
                if !matches!(letter, 'u' | 'U') {
                    bytes.push(u8::try_from(code)?);
                    continue;
                }
                letter = char::from_u32(code).unwrap_or(char::REPLACEMENT_CHARACTER);
            } else if let Some(index) = "abfnrtv".find(letter) {
                letter = b"\x07\x08\x0c\n\r\t\x0b"[index].into();
            }
        }
        bytes.extend(letter.encode_utf8(&mut [0; 4]).bytes());
    }
}

/// Parses a number in Go's syntax, such as `-3`, `0x1F`, `0755`, `1_000` or `1e3`.
fn number(text: &str) -> Option<Value> {
    let text = text.replace('_', "").to_lowercase();
    let unsigned = text.trim_prefix('+').trim_prefix('-');
    let (digits, radix) = match unsigned.split_at_checked(2) {
        Some(("0x", digits)) => (digits, 16),
        Some(("0o", digits)) => (digits, 8),
        Some(("0b", digits)) => (digits, 2),
        _ if unsigned.starts_with('0') => (unsigned, 8),
        _ => (unsigned, 10),
    };
    match i64::from_str_radix(digits, radix) {
        Ok(number) => Some(if text.starts_with('-') { -number } else { number }.into()),
        Err(_) => serde_json::Number::from_f64(text.parse().ok()?).map(Value::Number),
    }
}
