//! The variables for Compose files: those of the client's environment, and those in `.env` files.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use parking_lot::{Mutex, MutexGuard};
use skep_model::project::UsedValues;

use crate::host::FileReader;
use crate::interpolation::{Growth, InterpolationError, VariableLookup, expand};

/// The variable with the hash of the commit that is deployed.
pub const COMMIT_VARIABLE: &str = "SKEP_COMMIT";

/// The client whose rules apply to variables, env files and command lines. The same files mean other values to each.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Dialect {
    /// `docker compose`.
    #[default]
    Compose,
    /// `docker stack deploy`. It reads no `.env`, and takes the lines of an `env_file` literally.
    Stack,
}

/// The record of the values that a project uses. All clones add to the same record.
#[derive(Clone, Debug, Default)]
pub(crate) struct Usage(Arc<Mutex<UsedValues>>);

impl Usage {
    fn add_variable(&self, name: &str, value: Option<&str>) {
        let mut usage = self.lock();
        let names = if value.is_none_or(str::is_empty) { &mut usage.missing } else { &mut usage.given };
        names.extend((!is_setting(name)).then(|| name.to_owned()));
    }

    pub(crate) fn lock(&self) -> MutexGuard<'_, UsedValues> {
        self.0.lock()
    }
}

/// An env file that an application reads.
#[derive(Clone, Debug)]
pub(crate) struct EnvFile {
    pub(crate) path: PathBuf,
    /// Whether the file belongs to the main application, and an environment reads it.
    pub(crate) is_shared: bool,
    /// The variables to skip, because the environment has its own values.
    pub(crate) replaced: BTreeSet<String>,
}

impl EnvFile {
    pub(crate) const fn own(path: PathBuf) -> Self {
        Self { path, is_shared: false, replaced: BTreeSet::new() }
    }
}

/// Returns whether a variable describes the deployment, and is no value of the application.
pub(crate) fn is_setting(name: &str) -> bool {
    name.starts_with("COMPOSE_") || name == COMMIT_VARIABLE
}

/// The variables for interpolating Compose files. The client's environment overrides `.env` files.
#[derive(Clone, Debug, Default)]
pub struct ComposeEnvironment {
    pub(crate) dialect: Dialect,
    pub(crate) variables: BTreeMap<String, String>,
    /// The warnings about the env files that were added.
    pub(crate) warnings: Vec<String>,
    /// The values in the env files, also those that the client's environment overrides.
    pub(crate) in_files: BTreeMap<String, String>,
    /// The variables that an environment inherits from the main application.
    pub(crate) shared: BTreeSet<String>,
    pub(crate) usage: Usage,
    /// The env files that were added.
    pub(crate) files: Vec<PathBuf>,
}

impl ComposeEnvironment {
    /// Returns the value of a variable, if it is set.
    pub fn get(&self, name: &str) -> Option<String> {
        self.variables.get(name).cloned()
    }

    /// Like [`get`](Self::get), and records that the project uses the variable.
    pub(crate) fn use_value(&self, name: &str) -> Option<String> {
        let value = self.get(name);
        self.usage.add_variable(name, value.as_deref());
        if value.as_ref().is_some_and(|value| !value.is_empty()) {
            self.usage.lock().shared.extend(self.shared.get(name).cloned());
        }
        value
    }

    /// Returns the value that a container gets for a variable. In a stack, the client's variable replaces an empty value.
    pub(crate) fn fill_empty(&self, name: &str, value: String) -> String {
        let is_replaced = self.dialect == Dialect::Stack && value.is_empty() && self.variables.contains_key(name);
        if is_replaced { self.use_value(name).unwrap_or_default() } else { value }
    }

    /// Returns the value that an env file has for a variable.
    pub(crate) fn get_from_file(&self, name: &str) -> Option<String> {
        self.in_files.get(name).cloned()
    }

    /// Adds the variables of env files, without overwriting variables that are already set. Later
    /// files take precedence over earlier ones.
    pub(crate) fn add_files(&mut self, files: &dyn FileReader, env_files: &[EnvFile]) -> anyhow::Result<()> {
        let mut added: BTreeMap<String, String> = BTreeMap::new();
        for file in env_files {
            let lookup = |name: &str| {
                // A value of the environment can contain one of the main application.
                self.usage.lock().shared.extend(self.shared.get(name).filter(|_| !file.is_shared).cloned());
                let value = self.variables.get(name).or_else(|| added.get(name)).cloned();
                self.usage.add_variable(name, value.as_deref());
                value
            };
            let entries = read_file(files, &file.path, &lookup, &mut self.warnings)?;
            self.files.push(file.path.clone());
            for (name, value) in entries {
                let Some(value) = value.filter(|_| !file.replaced.contains(&name)) else { continue };
                if file.is_shared && !self.variables.contains_key(&name) && !is_setting(&name) {
                    self.shared.insert(name.clone());
                }
                added.insert(name, value);
            }
        }
        for (name, value) in &added {
            self.in_files.entry(name.clone()).or_insert_with(|| value.clone());
        }
        added.append(&mut self.variables);
        self.variables = added;
        Ok(())
    }
}

/// A variable's name and value. The value is `None` if the env file contains only the name.
pub(crate) type EnvFileEntry = (String, Option<String>);

/// Reads a file with one variable per line. Adds a warning for each value that refers to an unset variable.
pub(crate) fn read_file(
    files: &dyn FileReader,
    path: &Path,
    lookup: VariableLookup<'_>,
    warnings: &mut Vec<String>,
) -> anyhow::Result<Vec<EnvFileEntry>> {
    let text = files.read_text(path)?;
    let mut found = Vec::new();
    let entries = parse(&text, lookup, &mut found)
        .map_err(|reason| anyhow::anyhow!("cannot parse {}: {reason}", path.display()))?;
    for warning in found.into_iter().map(|reason| format!("{}, {reason}", path.display())) {
        if !warnings.contains(&warning) {
            warnings.push(warning);
        }
    }
    Ok(entries)
}

/// Returns the variables in the text of an env file, in their order. A name without a value has `None`.
pub fn parse_file(text: &str) -> anyhow::Result<Vec<(String, Option<String>)>> {
    let mut warnings = Vec::new();
    let entries = parse(text, &|_| None, &mut warnings).map_err(anyhow::Error::msg)?;
    warnings.into_iter().next().map_or(Ok(entries), |warning| Err(anyhow::Error::msg(warning)))
}

/// Returns the variables that an env file sets, or none if it is invalid.
/// `DB=${DB}_test` does not count: it needs another file.
pub(crate) fn names_in(files: &dyn FileReader, path: &Path) -> BTreeSet<String> {
    let marker = |name: &str| format!("\0{name}\0");
    let mut entries = read_file(files, path, &|name| Some(marker(name)), &mut Vec::new()).unwrap_or_default();
    entries.retain(|(name, value)| value.as_ref().is_some_and(|value| !value.contains(&marker(name))));
    entries.into_iter().map(|(name, _)| name).collect()
}

/// Reads an env file of a stack, or one with `format: raw`. Its values have no quotes, comments or variables.
pub(crate) fn read_raw_file(files: &dyn FileReader, path: &Path) -> anyhow::Result<Vec<EnvFileEntry>> {
    let text = files.read_text(path)?;
    let mut entries = Vec::new();
    for (line, number) in text.trim_prefix('\u{feff}').lines().map(str::trim_start).zip(1..) {
        if line.is_empty() || line.starts_with('#') {
            continue;
        }
        let (name, value) = line.split_once('=').map_or((line, None), |(name, value)| (name, Some(value)));
        anyhow::ensure!(
            !name.is_empty() && !name.contains([' ', '\t']),
            "cannot parse {}: line {number}: expected NAME=VALUE, without 'export' and without a space before the =",
            path.display()
        );
        entries.push((name.to_owned(), value.map(str::to_owned)));
    }
    Ok(entries)
}

/// Parses an env file in Compose format. Values may be quoted, and variables are expanded except
/// within single quotes. Errors and warnings never quote the file, which usually has passwords.
fn parse(text: &str, lookup: VariableLookup<'_>, warnings: &mut Vec<String>) -> Result<Vec<EnvFileEntry>, String> {
    let mut variables: Vec<EnvFileEntry> = Vec::new();
    let mut latest: BTreeMap<&str, usize> = BTreeMap::new();
    let mut growth = Growth::default();
    // Some editors begin a file with a byte-order mark.
    let mut rest = text.trim_start_matches('\u{feff}').trim_start();
    while !rest.is_empty() {
        let line = rest.lines().next().unwrap_or_default();
        if line.starts_with('#') {
            rest = rest[line.len()..].trim_start();
            continue;
        }
        let number = || text[..text.len() - rest.len()].matches('\n').count() + 1;
        let name_len = line.find(['=', ':']).unwrap_or(line.len());
        let name = line[..name_len].trim();
        let name = name.trim_prefix("export ").trim();
        if name.is_empty() || !name.chars().all(|c| c.is_alphanumeric() || "_.-[]".contains(c)) {
            return Err(format!("line {}: expected NAME=VALUE", number()));
        }
        if name_len == line.len() {
            latest.insert(name, variables.len());
            variables.push((name.to_owned(), None));
            rest = rest[line.len()..].trim_start();
            continue;
        }
        let (value, after) = value(&rest[name_len + 1..])
            .ok_or_else(|| format!("line {}: the value of {name} has no closing quote", number()))?;
        let earlier = |name: &str| lookup(name).or_else(|| variables[*latest.get(name)?].1.clone());
        let mut unset = Vec::new();
        let value = match value {
            EnvFileValue::Literal(text) => text,
            EnvFileValue::WithVariables(text) => expand(&text, &earlier, &mut unset).and_then(|expanded| growth.add(&text, expanded)).map_err(|error| match error {
                InterpolationError::Required(reason) | InterpolationError::Limit(reason) => format!("line {}: {reason}", number()),
                InterpolationError::Syntax(_) => format!(
                    "line {}: the value of {name} has an invalid ${{…}}: correct it, or put the value in single quotes",
                    number()
                ),
            })?,
        };
        if !unset.is_empty() {
            warnings.push(format!(
                "line {}: the value of {name} refers to an unset variable, which is left out: for a literal $, put the value \
                 in single quotes",
                number()
            ));
        }
        latest.insert(name, variables.len());
        variables.push((name.to_owned(), Some(value)));
        rest = after.trim_start();
    }
    Ok(variables)
}

enum EnvFileValue {
    Literal(String),
    WithVariables(String),
}

/// Parses the value at the start of `text`. Returns the value and the remaining text, or `None` if
/// the closing quote is missing.
fn value(text: &str) -> Option<(EnvFileValue, &str)> {
    let text = text.trim_start_matches([' ', '\t']);
    let Some(quote) = text.chars().next().filter(|c| matches!(c, '"' | '\'')) else {
        let line = text.lines().next().unwrap_or_default();
        let value = line.split(" #").next().unwrap_or_default().trim_end();
        return Some((EnvFileValue::WithVariables(value.to_owned()), &text[line.len()..]));
    };
    let mut value = String::new();
    let mut chars = text[1..].chars();
    loop {
        match chars.next()? {
            '"' if quote == '"' => return Some((EnvFileValue::WithVariables(value), chars.as_str())),
            '\'' if quote == '\'' => return Some((EnvFileValue::Literal(value), chars.as_str())),
            '\\' => match chars.next()? {
                escaped if escaped == quote => value.push(quote),
                other if quote == '\'' => value.extend(['\\', other]),
                '$' => value.push_str("$$"),
                '0' => match chars.as_str().get(..3).and_then(|code| u8::from_str_radix(code, 8).ok()) {
                    Some(code) => {
                        value.push(code.into());
                        chars.nth(2);
                    }
                    None => value.push_str("\\0"),
                },
                other => match "abfnrtv\\".find(other) {
                    Some(index) => value.push(b"\x07\x08\x0c\n\r\t\x0b\\"[index].into()),
                    None => value.extend(['\\', other]),
                },
            },
            other => value.push(other),
        }
    }
}

/// Returns whether a text contains a sealed value of any kind, such as one from `skep secret seal`.
#[must_use]
pub fn has_sealed_value(text: &str) -> bool {
    skep_secret_bytes::sealed_values(text.as_bytes()).next().is_some()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[track_caller]
    fn check(text: &str, want: &[(&str, Option<&str>)]) {
        let lookup = |name: &str| (name == "HOST").then(|| "db".to_owned());
        let want: Vec<_> = want.iter().map(|(name, value)| ((*name).to_owned(), value.map(str::to_owned))).collect();
        assert_eq!(parse(text, &lookup, &mut Vec::new()).unwrap(), want, "{text}");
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
    fn password_with_a_dollar_sign_is_not_shortened_without_a_warning() {
        let mut warnings = Vec::new();
        parse("A='pa$sesame'\nB=pa$sesame\nC=$A${D:-}", &|_| None, &mut warnings).unwrap();
        let [warning] = &warnings[..] else { panic!("{warnings:?}") };
        assert!(warning.starts_with("line 2: the value of B") && !warning.contains("sesame"), "{warning}");
    }

    #[test]
    fn invalid_lines_are_reported_without_their_values() {
        for (text, want) in [
            ("A=1\n\nsesame open", "line 3: expected NAME=VALUE"),
            ("A='sesame", "line 1: the value of A has no closing quote"),
            ("A=1\nB=a${sesame", "line 2: the value of B has an invalid ${…}"),
            ("A=${sesame!}", "line 1: the value of A has an invalid ${…}"),
            ("A=sesame${B:?}", "line 1: required variable B is missing"),
        ] {
            let error = parse(text, &|_| None, &mut Vec::new()).unwrap_err();
            assert!(error.starts_with(want) && !error.contains("sesame"), "{error}");
        }
    }
}
