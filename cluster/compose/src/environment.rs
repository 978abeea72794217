//! The variables for Compose files: those of the client's environment, and those in `.env` files.

use std::collections::BTreeMap;
use std::path::Path;

use anyhow::Context as _;

use crate::interpolation::{VariableLookup, expand};

/// The variables for interpolating Compose files. The client's environment overrides `.env` files.
#[derive(Clone, Debug, Default)]
pub struct ComposeEnvironment {
    from_files: BTreeMap<String, String>,
}

impl ComposeEnvironment {
    /// Returns the value of a variable, if it is set.
    pub fn get(&self, name: &str) -> Option<String> {
        std::env::var(name).ok().or_else(|| self.from_files.get(name).cloned())
    }

    /// Adds the variables of an env file, without overwriting variables that are already set.
    pub(crate) fn add_file(&mut self, path: &Path) -> anyhow::Result<()> {
        for (name, value) in read_file(path, &|name| self.get(name))? {
            if let Some(value) = value {
                self.from_files.entry(name).or_insert(value);
            }
        }
        Ok(())
    }
}

/// A variable's name and value. The value is `None` if the env file contains only the name.
pub(crate) type EnvFileEntry = (String, Option<String>);

/// Reads a file with one variable per line.
pub(crate) fn read_file(path: &Path, lookup: VariableLookup<'_>) -> anyhow::Result<Vec<EnvFileEntry>> {
    let text = std::fs::read_to_string(path).with_context(|| format!("cannot read {}", path.display()))?;
    parse(&text, lookup).map_err(|reason| anyhow::anyhow!("cannot parse {}: {reason}", path.display()))
}

/// Parses an env file in Compose format. Values may be quoted, and variables are expanded except
/// within single quotes.
fn parse(text: &str, lookup: VariableLookup<'_>) -> Result<Vec<EnvFileEntry>, String> {
    let mut variables: Vec<EnvFileEntry> = Vec::new();
    // Some editors begin a file with a byte-order mark.
    let mut rest = text.trim_start_matches('\u{feff}').trim_start();
    while !rest.is_empty() {
        let line = rest.lines().next().unwrap_or_default();
        if line.starts_with('#') {
            rest = rest[line.len()..].trim_start();
            continue;
        }
        let name_len = line.find(['=', ':']).unwrap_or(line.len());
        let name = line[..name_len].trim();
        let name = name.strip_prefix("export ").unwrap_or(name).trim();
        if name.is_empty() || name.contains(char::is_whitespace) {
            return Err(format!("invalid line {line:?}: expected NAME=VALUE"));
        }
        if name_len == line.len() {
            variables.push((name.to_owned(), None));
            rest = rest[line.len()..].trim_start();
            continue;
        }
        let (value, after) = value(&rest[name_len + 1..])?;
        let earlier = |name: &str| {
            let earlier = variables.iter().rev().find(|(known, _)| known == name);
            lookup(name).or_else(|| earlier?.1.clone())
        };
        let value = match value {
            EnvFileValue::Literal(text) => text,
            // Keep a value such as `pa$1` literally if it is not valid interpolation syntax.
            EnvFileValue::WithVariables(text) => expand(&text, &earlier, &mut Vec::new()).unwrap_or(text),
        };
        variables.push((name.to_owned(), Some(value)));
        rest = after.trim_start();
    }
    Ok(variables)
}

enum EnvFileValue {
    Literal(String),
    WithVariables(String),
}

/// Parses the value at the start of `text`. Returns the value and the remaining text.
fn value(text: &str) -> Result<(EnvFileValue, &str), String> {
    let text = text.trim_start_matches([' ', '\t']);
    let missing = || format!("missing closing quote: {}", text.lines().next().unwrap_or_default());
    if let Some(quoted) = text.strip_prefix('\'') {
        let (value, rest) = quoted.split_once('\'').ok_or_else(missing)?;
        return Ok((EnvFileValue::Literal(value.to_owned()), after_line(rest)));
    }
    let Some(quoted) = text.strip_prefix('"') else {
        let line = text.lines().next().unwrap_or_default();
        let comment = [" #", "\t#"].iter().filter_map(|start| line.find(start)).min();
        let value = if line.starts_with('#') { "" } else { line[..comment.unwrap_or(line.len())].trim_end() };
        return Ok((EnvFileValue::WithVariables(value.to_owned()), &text[line.len()..]));
    };
    let mut value = String::new();
    let mut chars = quoted.char_indices();
    while let Some((index, letter)) = chars.next() {
        match letter {
            '"' => return Ok((EnvFileValue::WithVariables(value), after_line(&quoted[index + 1..]))),
            '\\' => match chars.next().ok_or_else(missing)?.1 {
                'n' => value.push('\n'),
                'r' => value.push('\r'),
                't' => value.push('\t'),
                '$' => value.push_str("$$"),
                escaped @ ('"' | '\\') => value.push(escaped),
                other => value.extend(['\\', other]),
            },
            other => value.push(other),
        }
    }
    Err(missing())
}

/// Returns the text after the current line, skipping any trailing comment.
fn after_line(text: &str) -> &str {
    text.find('\n').map_or("", |end| &text[end..])
}

#[cfg(test)]
mod tests {
    use super::*;

    #[track_caller]
    fn check(text: &str, want: &[(&str, Option<&str>)]) {
        let lookup = |name: &str| (name == "HOST").then(|| "db".to_owned());
        let want: Vec<_> = want.iter().map(|(name, value)| ((*name).to_owned(), value.map(str::to_owned))).collect();
        assert_eq!(parse(text, &lookup).unwrap(), want, "{text}");
    }

    #[test]
    fn variables_are_read_as_by_compose() {
        check("A=1\n\n# comment\nexport B = two # comment\nC\n", &[("A", Some("1")), ("B", Some("two")), ("C", None)]);
        check("A=\"a b\" # c\nB='$HOST'\nC=", &[("A", Some("a b")), ("B", Some("$HOST")), ("C", Some(""))]);
        check("URL=pg://$HOST/${DB:-x}\r\nB=$URL", &[("URL", Some("pg://db/x")), ("B", Some("pg://db/x"))]);
        check("KEY=\"one\ntwo\\nthree\"\nB=pa$1#2", &[("KEY", Some("one\ntwo\nthree")), ("B", Some("pa$1#2"))]);
        check("A=\"\\$HOST \\\"q\\\"\"\nB: yaml", &[("A", Some("$HOST \"q\"")), ("B", Some("yaml"))]);
    }

    #[test]
    fn invalid_lines_are_reported() {
        let parse = |text: &str| parse(text, &|_| None).unwrap_err();
        assert!(parse("A=1\nnot a variable").contains("\"not a variable\""));
        assert!(parse("A='x").contains("missing closing quote"));
    }
}
