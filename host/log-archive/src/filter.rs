//! Finds the lines of a text that match patterns and conditions.

use std::borrow::Cow;
use std::collections::BTreeMap;

use memchr::{memchr, memchr_iter, memrchr};
use regex::bytes::{Regex, RegexBuilder};
use serde_json::value::RawValue;

/// The operators of conditions. One that contains another comes first.
const OPERATORS: [(&str, Operator); 6] = [
    ("!=", Operator::Differs),
    (">=", Operator::Compares(f64::ge)),
    ("<=", Operator::Compares(f64::le)),
    ("=", Operator::Equals),
    (">", Operator::Compares(f64::gt)),
    ("<", Operator::Compares(f64::lt)),
];

/// Each thread needs its own clone, because a regular expression has a cache.
#[derive(Clone, Debug)]
pub(crate) struct Filter {
    /// The first one runs over the whole text, which is much faster than one line at a time.
    patterns: Vec<Regex>,
    conditions: Vec<Condition>,
}

#[derive(Clone, Debug)]
struct Condition {
    key: String,
    operator: Operator,
    value: String,
}

#[derive(Clone, Copy, Debug)]
enum Operator {
    Equals,
    Differs,
    Compares(fn(&f64, &f64) -> bool),
}

impl Filter {
    /// Returns a message for the user if a pattern or a condition is invalid.
    pub(crate) fn new(patterns: &[String], conditions: &[String]) -> Result<Self, String> {
        let conditions: Vec<_> = conditions.iter().map(|text| Condition::parse(text)).collect::<Result<_, _>>()?;
        let compile = |pattern: String| {
            RegexBuilder::new(&pattern).multi_line(true).crlf(true).build().map_err(|error| {
                let reason = error.to_string();
                let reason = reason.lines().last().unwrap_or_default().trim_start_matches("error: ");
                format!("invalid regular expression {pattern:?}: {reason}")
            })
        };
        let patterns = patterns.iter().cloned().chain(conditions.iter().filter_map(Condition::necessary_pattern));
        Ok(Self { patterns: patterns.map(compile).collect::<Result<_, _>>()?, conditions })
    }

    /// Returns the numbers of the matching lines, from 0. Each line of `text` ends with a line break.
    pub(crate) fn find(&self, text: &[u8]) -> Vec<usize> {
        let is_empty = self.patterns.is_empty() && self.conditions.is_empty();
        let plain = if is_empty { Cow::Borrowed(text) } else { without_colours(text) };
        // Not even `.` would match a byte that is not valid UTF-8.
        let valid = (!is_empty).then(|| String::from_utf8_lossy(&plain));
        let text = valid.as_deref().map_or(text, str::as_bytes);
        let mut found = Vec::new();
        // The start and the number of the last line that was checked. Lines are only counted up to a candidate.
        let (mut counted, mut number) = (0, 0);
        let mut start = 0;
        // A match can span lines. Those before its end are checked one by one.
        let mut match_end = 0;
        while start < text.len() {
            if let Some(pattern) = self.patterns.first().filter(|_| start >= match_end) {
                let Some(candidate) = pattern.find_at(text, start) else { break };
                start += memrchr(b'\n', &text[start..candidate.start()]).map_or(0, |index| index + 1);
                match_end = candidate.end();
            }
            let Some(len) = memchr(b'\n', &text[start..]) else { break };
            if self.is_match(&text[start..start + len]) {
                number += memchr_iter(b'\n', &text[counted..start]).count();
                counted = start;
                found.push(number);
            }
            start += len + 1;
        }
        found
    }

    fn is_match(&self, line: &[u8]) -> bool {
        self.patterns.iter().all(|pattern| pattern.is_match(line))
            && self.conditions.iter().all(|condition| condition.is_true(line))
    }
}

/// Removes colour codes and other control sequences for terminals (ECMA-48, section 5.4).
#[must_use]
pub fn without_colours(text: &[u8]) -> Cow<'_, [u8]> {
    let mut plain = Vec::new();
    let mut rest = text;
    while let Some(start) = memchr(0x1b, rest) {
        plain.extend(&rest[..start]);
        rest = &rest[start + 1..];
        if let Some(sequence) = rest.strip_prefix(b"[") {
            let len = sequence.iter().take_while(|byte| (0x20..0x40).contains(*byte)).count();
            let has_final_byte = sequence.get(len).is_some_and(|byte| (0x40..0x7f).contains(byte));
            rest = &sequence[len + usize::from(has_final_byte)..];
        }
    }
    if rest.len() == text.len() {
        return Cow::Borrowed(text);
    }
    plain.extend(rest);
    Cow::Owned(plain)
}

impl Condition {
    fn parse(text: &str) -> Result<Self, String> {
        let invalid =
            || format!("invalid condition {text:?}: use one such as level=error, level!=debug or status>=500");
        let (key, rest) = text.split_at(text.find(['!', '<', '=', '>']).filter(|at| *at > 0).ok_or_else(invalid)?);
        let split = OPERATORS.iter().find_map(|(sign, operator)| Some((*operator, rest.strip_prefix(sign)?.trim())));
        let (operator, value) = split.ok_or_else(invalid)?;
        if value.starts_with('=') || matches!(operator, Operator::Compares(_)) && value.parse::<f64>().is_err() {
            return Err(invalid());
        }
        Ok(Self { key: key.trim().to_owned(), operator, value: value.to_owned() })
    }

    /// Returns a pattern for the value of the condition. Lines without a match are skipped, and not parsed as JSON.
    fn necessary_pattern(&self) -> Option<String> {
        // JSON may have other characters in an escaped form.
        let is_plain = self.value.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-_. ".contains(&byte));
        (matches!(self.operator, Operator::Equals) && is_plain).then(|| format!("(?i-u){}", regex::escape(&self.value)))
    }

    /// Returns false for a line that is no JSON object, or lacks the key.
    fn is_true(&self, line: &[u8]) -> bool {
        let Some(json) = lookup(line, &self.key).map(RawValue::get) else { return false };
        let value = serde_json::from_str::<String>(json).map_or(Cow::Borrowed(json), Cow::Owned);
        match self.operator {
            Operator::Equals => value.eq_ignore_ascii_case(&self.value),
            Operator::Differs => !value.eq_ignore_ascii_case(&self.value),
            Operator::Compares(compare) => {
                value.parse().ok().zip(self.value.parse().ok()).is_some_and(|(left, right)| compare(&left, &right))
            }
        }
    }
}

/// Returns the value of a key. `http.status` is either a key with a dot, or one in a nested object.
fn lookup<'a>(mut object: &'a [u8], mut key: &str) -> Option<&'a RawValue> {
    loop {
        let fields: BTreeMap<String, &RawValue> = serde_json::from_slice(object).ok()?;
        if let Some(value) = fields.get(key) {
            return Some(value);
        }
        let (outer, inner) = key.split_once('.')?;
        object = fields.get(outer)?.get().as_bytes();
        key = inner;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn patterns_match_lines_that_are_not_utf_8() {
        let text = b"ok\nlogin of M\xfcller failed\nlogin of M\xc3\xbcller failed\n";
        for pattern in ["login.*failed", "M.ller"] {
            assert_eq!(Filter::new(&[pattern.to_owned()], &[]).unwrap().find(text), [1, 2], "{pattern}");
        }
    }
}
