//! A YAML map that leaves out empty values, and the ways in which people write sizes and times.

use std::collections::BTreeMap;

use serde_json::{Map, Value};
use skep_model::units::{ByteSize, Nanos};

/// The prefixes of the labels that Docker, Compose and Skep add themselves.
const GENERATED_LABELS: [&str; 7] = [
    "com.docker.compose.",
    "com.docker.stack.",
    "com.docker.swarm.",
    "com.docker.volume.",
    "desktop.docker.io/",
    "skep.anonymous-volume-of",
    "skep.file",
];

/// A map whose keys keep their order.
#[derive(Clone, Debug, Default)]
pub(crate) struct Entry(Map<String, Value>);

impl From<Entry> for Value {
    fn from(entry: Entry) -> Self {
        Self::Object(entry.0)
    }
}

impl Entry {
    pub(crate) fn of(texts: &BTreeMap<String, String>) -> Self {
        Self(texts.iter().map(|(key, value)| (key.clone(), value.as_str().into())).collect())
    }

    /// Converts variables of the form `NAME=value`.
    pub(crate) fn environment(variables: &[String]) -> Self {
        let mut environment = Self::default();
        for (name, value) in variables.iter().filter_map(|variable| variable.split_once('=')) {
            environment.insert(name, value);
        }
        environment
    }

    /// Writes plain words as one line.
    pub(crate) fn command(words: &[String]) -> Value {
        let is_plain = |word: &String| {
            !word.is_empty() && word.chars().all(|c| c.is_ascii_alphanumeric() || "-_./=:,".contains(c))
        };
        if words.iter().all(is_plain) { words.join(" ").into() } else { words.into() }
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Adds any value.
    pub(crate) fn insert(&mut self, key: &str, value: impl Into<Value>) {
        self.0.insert(key.to_owned(), value.into());
    }

    /// Adds a value, unless it is missing, false, zero or empty.
    pub(crate) fn set(&mut self, key: &str, value: impl Into<Value>) {
        let value = value.into();
        let is_empty = match &value {
            Value::Null => true,
            Value::Bool(flag) => !flag,
            Value::Number(number) => number.as_f64() == Some(0.0),
            Value::String(text) => text.is_empty(),
            Value::Array(items) => items.is_empty(),
            Value::Object(members) => members.is_empty(),
        };
        if !is_empty {
            self.insert(key, value);
        }
    }

    /// Like [`set`](Self::set), for chains.
    pub(crate) fn with(mut self, key: &str, value: impl Into<Value>) -> Self {
        self.set(key, value);
        self
    }

    pub(crate) fn and(mut self, other: Self) -> Self {
        self.0.extend(other.0);
        self
    }

    pub(crate) fn to_yaml(&self) -> anyhow::Result<String> {
        let mut value = Value::Object(self.0.clone());
        escape_variables(&mut value);
        yaml_text(&value)
    }
}

/// Formats a value as YAML. Texts are never blocks, whose meaning depends on their indentation and on the lines after them.
pub(crate) fn yaml_text(value: &Value) -> anyhow::Result<String> {
    Ok(serde_saphyr::to_string_with_options(value, serde_saphyr::ser_options! { prefer_block_scalars: false })?)
}

/// Writes each `$` in the texts as `$$`. Keys have no variables.
pub(crate) fn escape_variables(value: &mut Value) {
    match value {
        Value::String(text) => *text = text.replace('$', "$$"),
        Value::Array(items) => items.iter_mut().for_each(escape_variables),
        Value::Object(members) => members.values_mut().for_each(escape_variables),
        Value::Null | Value::Bool(_) | Value::Number(_) => {}
    }
}

/// Returns whether a program has added a label, instead of the user.
#[must_use]
pub fn is_generated_label(key: &str) -> bool {
    GENERATED_LABELS.iter().any(|prefix| key.starts_with(prefix))
}

pub(crate) fn own_labels(labels: &BTreeMap<String, String>) -> Entry {
    let mut entry = Entry::of(labels);
    entry.0.retain(|key, _| !is_generated_label(key));
    entry
}

/// Writes a number in the largest of `units` that it is a multiple of. Returns `None` for zero.
fn in_units(number: i64, units: &[(i64, &str)]) -> Option<String> {
    let (factor, unit) = units.iter().find(|(factor, _)| number != 0 && number % factor == 0)?;
    Some(format!("{}{unit}", number / factor))
}

pub(crate) fn size(ByteSize(bytes): ByteSize) -> Option<String> {
    in_units(bytes, &[(1 << 30, "g"), (1 << 20, "m"), (1 << 10, "k"), (1, "b")])
}

pub(crate) fn duration(Nanos(nanos): Nanos) -> Option<String> {
    const SECOND: i64 = 1_000_000_000;
    in_units(nanos, &[(3600 * SECOND, "h"), (60 * SECOND, "m"), (SECOND, "s"), (1_000_000, "ms"), (1, "ns")])
}

/// Like [`duration`], for a setting in which zero differs from the default.
pub(crate) fn optional_duration(nanos: Option<Nanos>) -> Option<String> {
    nanos.map(|nanos| duration(nanos).unwrap_or_else(|| "0s".to_owned()))
}
