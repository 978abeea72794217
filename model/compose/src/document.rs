//! A YAML tree that records the file and line of each value, for error messages.

use std::collections::BTreeMap;
use std::fmt;
use std::path::{Component, Path, PathBuf};
use std::rc::Rc;
use std::str::FromStr;

use serde::de::{MapAccess, SeqAccess, Visitor};
use serde::{Deserialize, Deserializer, Serialize, Serializer};
use serde_json::Value;
use serde_saphyr::Tagged;
use skep_model::suggestion::suggest;
use skep_model::units::{ByteSize, Nanos};

use crate::environment::{ComposeEnvironment, Dialect, has_sealed_value};
use crate::interpolation::{Growth, VariableLookup, expand, expand_in_stack};
use crate::limits::VALUES_MAX;
use crate::values::{duration, size};

/// Keys of the `deploy` section that are easily put directly into a service by mistake.
const DEPLOY_KEYS: [&str; 8] = [
    "endpoint_mode",
    "mode",
    "placement",
    "replicas",
    "resources",
    "restart_policy",
    "rollback_config",
    "update_config",
];

/// A YAML value with its position in a Compose file.
#[derive(Clone, Debug)]
pub(crate) struct YamlNode {
    pub(crate) kind: YamlValue,
    pub(crate) merging: YamlMergeMode,
    position: SourcePosition,
}

/// The rule for merging a value with the value of the same key in an earlier Compose file.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum YamlMergeMode {
    #[default]
    Merge,
    /// The YAML tag `!override`: replaces the earlier value.
    Replace,
    /// The YAML tag `!reset`: removes the earlier value.
    Remove,
}

#[derive(Clone, Debug)]
pub(crate) enum YamlValue {
    /// A string, number, boolean or null.
    Scalar(Value),
    List(Vec<YamlNode>),
    Map(BTreeMap<String, YamlNode>),
}

#[derive(Clone, Debug, Default)]
struct SourcePosition {
    file: Rc<SourceFile>,
    line: u64,
    /// The line of the value's key. A map or a list often begins on a later line.
    key_line: Option<u64>,
}

#[derive(Debug, Default)]
struct SourceFile {
    name: String,
    /// The directory that relative paths in the file refer to.
    dir: PathBuf,
    /// The variables for the file. An included file has its own.
    environment: ComposeEnvironment,
}

impl YamlNode {
    /// Parses the documents of a file. Relative paths in it refer to `dir`.
    pub(crate) fn parse(
        file: &str,
        dir: &Path,
        text: &str,
        environment: &ComposeEnvironment,
    ) -> anyhow::Result<Vec<Self>> {
        let mut text = text.to_owned();
        let mut documents = loop {
            let error = match serde_saphyr::from_multiple_with_options::<Self>(&text, parser_options()) {
                Ok(documents) => break documents,
                Err(error) => error,
            };
            if has_too_many_values(&error) {
                anyhow::bail!("cannot read {file}: it has more than {VALUES_MAX} values, including those of aliases");
            }
            // YAML requires a space before a comment, but Compose does not.
            match error.location().and_then(|at| attached_comment(&text, at.line(), at.column())) {
                Some(index) => text.insert(index, ' '),
                None => anyhow::bail!("cannot parse {file}: {error}"),
            }
        };
        let file = Rc::new(SourceFile { name: file.to_owned(), dir: dir.to_owned(), environment: environment.clone() });
        documents.iter_mut().for_each(|node| node.set_file(&file));
        Ok(documents)
    }

    /// Returns the directory that relative paths in the value refer to.
    pub(crate) fn dir(&self) -> &Path {
        &self.position.file.dir
    }

    /// Returns the variables for the file that contains the value.
    pub(crate) fn environment(&self) -> &ComposeEnvironment {
        &self.position.file.environment
    }

    /// Returns the number of values, including this one.
    pub(crate) fn count(&self) -> usize {
        1 + match &self.kind {
            YamlValue::Scalar(_) => 0,
            YamlValue::List(list) => list.iter().map(Self::count).sum(),
            YamlValue::Map(map) => map.values().map(Self::count).sum(),
        }
    }

    /// Returns the bytes of all keys and strings.
    pub(crate) fn text_len(&self) -> usize {
        match &self.kind {
            YamlValue::Scalar(value) => value.as_str().map_or(0, str::len),
            YamlValue::List(list) => list.iter().map(Self::text_len).sum(),
            YamlValue::Map(map) => map.iter().map(|(key, value)| key.len() + value.text_len()).sum(),
        }
    }

    fn set_file(&mut self, file: &Rc<SourceFile>) {
        self.position.file = file.clone();
        match &mut self.kind {
            YamlValue::Scalar(_) => {}
            YamlValue::List(list) => list.iter_mut().for_each(|node| node.set_file(file)),
            YamlValue::Map(map) => map.values_mut().for_each(|node| node.set_file(file)),
        }
    }

    /// Returns a node with the value `kind` and this node's source position.
    pub(crate) fn with_kind(&self, kind: YamlValue) -> Self {
        Self { kind, merging: self.merging, position: self.position.clone() }
    }

    pub(crate) fn is_null(&self) -> bool {
        matches!(&self.kind, YamlValue::Scalar(Value::Null))
    }

    /// Returns an error that starts with the position of the value.
    pub(crate) fn error_here(&self, path: &str, reason: impl fmt::Display) -> anyhow::Error {
        anyhow::anyhow!("{}: {reason}", self.location(path))
    }

    /// Returns the file name, line and YAML path of the value, for error messages.
    fn location(&self, path: &str) -> String {
        format!("{}:{}: {path}", self.position.file.name, self.position.line)
    }

    /// Returns the name of the file that contains the value.
    pub(crate) fn file(&self) -> &str {
        &self.position.file.name
    }

    /// Returns the entries of a map, or `None` for other values.
    pub(crate) fn map(&self) -> Option<&BTreeMap<String, Self>> {
        match &self.kind {
            YamlValue::Map(map) => Some(map),
            YamlValue::Scalar(_) | YamlValue::List(_) => None,
        }
    }

    pub(crate) fn map_mut(&mut self) -> Option<&mut BTreeMap<String, Self>> {
        match &mut self.kind {
            YamlValue::Map(map) => Some(map),
            YamlValue::Scalar(_) | YamlValue::List(_) => None,
        }
    }
}

fn parser_options() -> serde_saphyr::Options {
    serde_saphyr::options! {
        // As in Compose, numbers with a leading zero are octal, and `yes` is a string.
        legacy_octal_numbers: true,
        strict_booleans: true,
        // Large files use a few anchors in every service. The limits on the total size still apply.
        budget: serde_saphyr::budget! { enforce_alias_anchor_ratio: false, max_nodes: VALUES_MAX },
    }
}

fn has_too_many_values(error: &serde_saphyr::Error) -> bool {
    match error.without_snippet() {
        serde_saphyr::Error::AliasError { error, .. } => has_too_many_values(error),
        serde_saphyr::Error::Budget { breach, .. } => {
            matches!(breach, serde_saphyr::budget::BudgetBreach::Nodes { .. })
        }
        _ => false,
    }
}

/// Returns the index of the character at `line` and `column`, which count from 1, if it is a `#`
/// directly after a closing quote or bracket.
fn attached_comment(text: &str, line: u64, column: u64) -> Option<usize> {
    let [line, column] = [line, column].map(|number| usize::try_from(number).ok()?.checked_sub(1));
    let start: usize = text.split_inclusive('\n').take(line?).map(str::len).sum();
    let index = start + text[start..].char_indices().nth(column?)?.0;
    (text[index..].starts_with('#') && text[..index].ends_with(['"', '\'', ']', '}'])).then_some(index)
}

impl<'de> Deserialize<'de> for YamlNode {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let spanned = serde_saphyr::Spanned::<Tagged<YamlValue>>::deserialize(deserializer)?;
        let position = SourcePosition { line: spanned.referenced.line(), ..SourcePosition::default() };
        let Tagged(kind, tag) = spanned.value;
        let merging = match tag.as_deref() {
            Some("!override") => YamlMergeMode::Replace,
            Some("!reset") => YamlMergeMode::Remove,
            _ => YamlMergeMode::Merge,
        };
        Ok(Self { kind, merging, position })
    }
}

impl<'de> Deserialize<'de> for YamlValue {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        struct YamlValueVisitor;
        impl<'de> Visitor<'de> for YamlValueVisitor {
            type Value = YamlValue;
            fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.write_str("a value")
            }
            fn visit_unit<E>(self) -> Result<YamlValue, E> {
                Ok(YamlValue::Scalar(Value::Null))
            }
            fn visit_none<E>(self) -> Result<YamlValue, E> {
                Ok(YamlValue::Scalar(Value::Null))
            }
            fn visit_some<D: Deserializer<'de>>(self, deserializer: D) -> Result<YamlValue, D::Error> {
                YamlValue::deserialize(deserializer)
            }
            fn visit_bool<E>(self, value: bool) -> Result<YamlValue, E> {
                Ok(YamlValue::Scalar(value.into()))
            }
            fn visit_i64<E>(self, value: i64) -> Result<YamlValue, E> {
                Ok(YamlValue::Scalar(value.into()))
            }
            fn visit_u64<E>(self, value: u64) -> Result<YamlValue, E> {
                Ok(YamlValue::Scalar(value.into()))
            }
            fn visit_u128<E>(self, value: u128) -> Result<YamlValue, E> {
                Ok(YamlValue::Scalar((value as f64).into()))
            }
            fn visit_f64<E>(self, value: f64) -> Result<YamlValue, E> {
                Ok(YamlValue::Scalar(value.into()))
            }
            fn visit_str<E>(self, value: &str) -> Result<YamlValue, E> {
                Ok(YamlValue::Scalar(value.into()))
            }
            fn visit_seq<A: SeqAccess<'de>>(self, mut access: A) -> Result<YamlValue, A::Error> {
                let mut list = Vec::new();
                while let Some(node) = access.next_element()? {
                    list.push(node);
                }
                Ok(YamlValue::List(list))
            }
            fn visit_map<A: MapAccess<'de>>(self, mut access: A) -> Result<YamlValue, A::Error> {
                let mut map = BTreeMap::new();
                while let Some((key, mut node)) = access.next_entry::<serde_saphyr::Spanned<String>, YamlNode>()? {
                    node.position.key_line = Some(key.defined.line()).filter(|&line| line > 0);
                    map.insert(key.value, node);
                }
                Ok(YamlValue::Map(map))
            }
        }
        deserializer.deserialize_any(YamlValueVisitor)
    }
}

impl Serialize for YamlNode {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        match &self.kind {
            YamlValue::Scalar(value) => value.serialize(serializer),
            YamlValue::List(list) => list.serialize(serializer),
            YamlValue::Map(map) => map.serialize(serializer),
        }
    }
}

/// A value with its path from the top of the file, such as `services.web.ports[0]`.
#[derive(Clone, Debug)]
pub(crate) struct YamlField<'a> {
    pub(crate) path: String,
    pub(crate) node: &'a YamlNode,
}

impl<'a> YamlField<'a> {
    pub(crate) fn error_here(&self, reason: impl fmt::Display) -> anyhow::Error {
        self.node.error_here(&self.path, reason)
    }

    /// Returns the file name, line and YAML path of the value, for error messages.
    pub(crate) fn location(&self) -> String {
        self.node.location(&self.path)
    }

    /// Like [`location`](Self::location), but with the line of the value's key.
    pub(crate) fn key_location(&self) -> String {
        let SourcePosition { file, line, key_line } = &self.node.position;
        format!("{}:{}: {}", file.name, key_line.unwrap_or(*line), self.path)
    }

    /// Adds the position of the value to an error.
    pub(crate) fn with_location<T>(&self, result: anyhow::Result<T>) -> anyhow::Result<T> {
        result.map_err(|error| self.error_here(format_args!("{error:#}")))
    }

    fn child(&self, key: impl fmt::Display, node: &'a YamlNode) -> Self {
        let path = if self.path.is_empty() { key.to_string() } else { format!("{}.{key}", self.path) };
        Self { path, node }
    }

    /// Returns a scalar as a string.
    pub(crate) fn text(&self) -> anyhow::Result<String> {
        match &self.node.kind {
            YamlValue::Scalar(Value::String(text)) => Ok(text.clone()),
            YamlValue::Scalar(Value::Null) => Ok(String::new()),
            YamlValue::Scalar(Value::Number(number)) if number.is_f64() => {
                Ok(float_text(number.as_f64().unwrap_or_default()))
            }
            YamlValue::Scalar(other) => Ok(other.to_string()),
            YamlValue::List(_) | YamlValue::Map(_) => Err(self.error_here("must be a string")),
        }
    }

    /// Returns the absolute form of a path. Relative paths refer to the directory of the file.
    pub(crate) fn file_path(&self) -> anyhow::Result<PathBuf> {
        Ok(self.resolve(&self.text()?))
    }

    /// Makes the path `text` absolute, relative to the directory of this field's Compose file.
    pub(crate) fn resolve(&self, text: &str) -> PathBuf {
        let home =
            || Some(Path::new(&self.node.environment().get("HOME")?).join(Path::new(text).strip_prefix("~").ok()?));
        clean(&self.node.dir().join(home().unwrap_or_else(|| PathBuf::from(text))))
    }

    /// Parses a size such as `512m`.
    pub(crate) fn bytes(&self) -> anyhow::Result<ByteSize> {
        // -1 means no limit.
        let text = self.text()?;
        if text == "-1" { Ok(ByteSize(0)) } else { self.with_location(size(&text)).map(ByteSize) }
    }

    /// Parses a duration such as `1m30s`.
    pub(crate) fn duration(&self) -> anyhow::Result<Nanos> {
        self.with_location(duration(&self.text()?)).map(Nanos)
    }

    pub(crate) fn number<T: FromStr>(&self) -> anyhow::Result<T> {
        let text = self.text()?;
        text.parse().map_err(|_| self.error_here(format_args!("invalid number {text:?}")))
    }

    pub(crate) fn flag(&self) -> anyhow::Result<bool> {
        match self.text()?.to_lowercase().as_str() {
            "true" | "yes" | "on" | "y" => Ok(true),
            "false" | "no" | "off" | "n" => Ok(false),
            text => Err(self.error_here(format_args!("invalid value {text:?}: must be true or false"))),
        }
    }

    /// Returns the elements of a list.
    pub(crate) fn items(&self) -> anyhow::Result<Vec<Self>> {
        match &self.node.kind {
            YamlValue::List(list) => {
                let items = list.iter().enumerate();
                Ok(items.map(|(index, node)| Self { path: format!("{}[{index}]", self.path), node }).collect())
            }
            YamlValue::Scalar(Value::Null) => Ok(Vec::new()),
            YamlValue::Scalar(_) | YamlValue::Map(_) => Err(self.error_here("must be a list")),
        }
    }

    /// Returns the strings of a list, or a single string as a list.
    pub(crate) fn texts(&self) -> anyhow::Result<Vec<String>> {
        match &self.node.kind {
            YamlValue::Scalar(Value::Null) => Ok(Vec::new()),
            YamlValue::Scalar(_) => Ok(vec![self.text()?]),
            YamlValue::List(_) | YamlValue::Map(_) => self.items()?.iter().map(Self::text).collect(),
        }
    }

    /// Returns the entries of a map.
    pub(crate) fn entries(&self) -> anyhow::Result<Vec<(&'a str, Self)>> {
        match &self.node.kind {
            YamlValue::Map(map) => Ok(map.iter().map(|(key, node)| (key.as_str(), self.child(key, node))).collect()),
            YamlValue::Scalar(Value::Null) => Ok(Vec::new()),
            YamlValue::Scalar(_) | YamlValue::List(_) => Err(self.error_here("must be a mapping")),
        }
    }

    /// Returns a map of strings, which can also be written as a list of `KEY=VALUE`. Keys without a
    /// value map to `None`.
    pub(crate) fn pairs(&self) -> anyhow::Result<BTreeMap<String, Option<String>>> {
        if let YamlValue::List(_) = &self.node.kind {
            let texts = self.texts()?.into_iter();
            return Ok(texts
                .map(|text| match text.split_once('=') {
                    Some((key, value)) => (key.to_owned(), Some(value.to_owned())),
                    None => (text, None),
                })
                .collect());
        }
        let entries = self.entries()?.into_iter();
        entries
            .map(|(key, field)| {
                let value = if field.node.is_null() { None } else { Some(field.text()?) };
                Ok((key.to_owned(), value))
            })
            .collect()
    }

    /// Like [`pairs`](Self::pairs), but keys without a value map to an empty string.
    pub(crate) fn labels(&self) -> anyhow::Result<BTreeMap<String, String>> {
        Ok(self.pairs()?.into_iter().map(|(key, value)| (key, value.unwrap_or_default())).collect())
    }

    pub(crate) fn keys(&self) -> anyhow::Result<YamlMapReader<'a>> {
        // The first two parts of a path are a section and a name that the user has chosen.
        let is_extension = self.path.split('.').skip(2).any(|key| key.starts_with("x-"));
        Ok(YamlMapReader { known: Vec::new(), remaining: self.entries()?.into_iter().collect(), is_extension })
    }
}

/// Removes `.` and `..` without looking at the file system: the path may be used on another node.
pub(crate) fn clean(path: &Path) -> PathBuf {
    let mut clean = PathBuf::new();
    for part in path.components() {
        match part {
            Component::CurDir => {}
            Component::ParentDir => _ = clean.pop(),
            other => clean.push(other),
        }
    }
    clean
}

/// Formats a number as Compose does: `1.0` becomes `1`, and `1000000.0` becomes `1e+06`.
fn float_text(number: f64) -> String {
    let text = format!("{number:e}");
    match text.split_once('e').and_then(|(digits, exponent)| Some((digits, exponent.parse::<i32>().ok()?))) {
        Some((digits, exponent)) if !(-4..6).contains(&exponent) => format!("{digits}e{exponent:+03}"),
        _ => number.to_string(),
    }
}

/// A reader that consumes the keys of a YAML map. [`finish`](Self::finish) rejects any keys left
/// unread.
pub(crate) struct YamlMapReader<'a> {
    /// The valid keys, used to suggest a correction for a mistyped key.
    known: Vec<String>,
    remaining: BTreeMap<&'a str, YamlField<'a>>,
    /// Whether the map is the value of an `x-` key, or part of one.
    is_extension: bool,
}

impl<'a> YamlMapReader<'a> {
    pub(crate) fn take(&mut self, key: &str) -> Option<YamlField<'a>> {
        self.known.push(key.to_owned());
        self.remaining.remove(key).filter(|field| !field.node.is_null())
    }

    pub(crate) fn text(&mut self, key: &str) -> anyhow::Result<Option<String>> {
        // Treat an empty string as missing, because unset variables expand to it.
        Ok(self.take(key).map(|field| field.text()).transpose()?.filter(|text| !text.is_empty()))
    }

    pub(crate) fn flag(&mut self, key: &str) -> anyhow::Result<bool> {
        self.take(key).map_or(Ok(false), |field| field.flag())
    }

    pub(crate) fn number<T: FromStr>(&mut self, key: &str) -> anyhow::Result<Option<T>> {
        self.take(key).map(|field| field.number()).transpose()
    }

    pub(crate) fn duration(&mut self, key: &str) -> anyhow::Result<Option<Nanos>> {
        self.take(key).map(|field| field.duration()).transpose()
    }

    pub(crate) fn bytes(&mut self, key: &str) -> anyhow::Result<Option<ByteSize>> {
        self.take(key).map(|field| field.bytes()).transpose()
    }

    /// Returns the strings of a list. A missing list is empty.
    pub(crate) fn texts(&mut self, key: &str) -> anyhow::Result<Vec<String>> {
        self.take(key).map_or(Ok(Vec::new()), |field| field.texts())
    }

    /// Returns the elements of a list. A missing list is empty.
    pub(crate) fn items(&mut self, key: &str) -> anyhow::Result<Vec<YamlField<'a>>> {
        self.take(key).map_or(Ok(Vec::new()), |field| field.items())
    }

    pub(crate) fn labels(&mut self, key: &str) -> anyhow::Result<BTreeMap<String, String>> {
        self.take(key).map_or(Ok(BTreeMap::new()), |field| field.labels())
    }

    /// Returns the field of a key that is written without a value.
    pub(crate) fn without_value(&self, key: &str) -> Option<&YamlField<'a>> {
        self.remaining.get(key).filter(|field| field.node.is_null())
    }

    /// Skips a key. Returns whether it was present.
    pub(crate) fn ignore(&mut self, key: &str) -> bool {
        self.known.push(key.to_owned());
        self.remaining.remove(key).is_some()
    }

    /// Returns an error if there are unprocessed keys other than extensions (`x-…`).
    pub(crate) fn finish(self) -> anyhow::Result<()> {
        let is_known = |name: &str| self.known.iter().any(|known| known == name);
        // Within an extension of Skep, `x-keep` is a mistake for `keep`.
        let is_free = |key: &str| key.strip_prefix("x-").is_some_and(|name| !(self.is_extension && is_known(name)));
        match self.remaining.into_iter().find(|(key, _)| !is_free(key)) {
            Some((key, field)) => {
                let hint = if DEPLOY_KEYS.contains(&key) && is_known("deploy") {
                    format!(" (did you mean deploy.{key}?)")
                } else {
                    suggest(key, self.known.iter().map(String::as_str))
                };
                anyhow::bail!("{}: unknown key {key:?}{hint}: correct or remove it", field.key_location())
            }
            None => Ok(()),
        }
    }
}

/// The things that a user should know about the variables in a file.
#[derive(Debug, Default)]
pub(crate) struct InterpolationNotes {
    /// The variables that are used, but not set.
    pub(crate) unset: Vec<String>,
    pub(crate) warnings: Vec<String>,
    growth: Growth,
}

/// Replaces all variables in the values below `node`. Unset variables become empty strings.
pub(crate) fn interpolate(
    node: &mut YamlNode,
    path: &str,
    lookup: VariableLookup<'_>,
    notes: &mut InterpolationNotes,
) -> anyhow::Result<()> {
    let child = |key: &str| if path.is_empty() { key.to_owned() } else { format!("{path}.{key}") };
    let written = match &mut node.kind {
        YamlValue::Scalar(Value::String(text)) if text.contains('$') => text.clone(),
        YamlValue::Scalar(_) => return Ok(()),
        YamlValue::List(list) => {
            let mut list = list.iter_mut().enumerate();
            return list.try_for_each(|(index, node)| interpolate(node, &format!("{path}[{index}]"), lookup, notes));
        }
        YamlValue::Map(map) => {
            return map.iter_mut().try_for_each(|(key, node)| interpolate(node, &child(key), lookup, notes));
        }
    };

    let environment = node.environment();
    let expanded = match environment.dialect {
        Dialect::Compose => expand(&written, lookup, &mut notes.unset),
        Dialect::Stack => expand_in_stack(&written, lookup, &mut notes.unset),
    };
    let text = expanded
        .and_then(|text| notes.growth.add(&written, text))
        .map_err(|error| node.error_here(path, error.into_message()))?;
    if environment.dialect == Dialect::Stack
        && !expand(&written, &|name| environment.get(name), &mut Vec::new()).is_ok_and(|meant| meant == text)
    {
        notes.warnings.push(format!(
            "{}: gets the same value as in 'docker stack deploy', which may not be what you mean: put names in braces, \
             write $$ for a $, use no variable in a default, and no - after :?",
            node.location(path)
        ));
    }
    if has_sealed_value(&text) && !may_be_sealed(path) {
        return Err(
            node.error_here(path, "this setting cannot be secret: give its variable a value that is not sealed")
        );
    }
    node.kind = YamlValue::Scalar(text.into());
    Ok(())
}

/// Returns whether a setting may be one in which the cluster opens sealed values.
fn may_be_sealed(path: &str) -> bool {
    let is_opened = |key: &str| ["environment", "command", "entrypoint", "healthcheck"].contains(&key);
    !(path.starts_with("services.") || path.starts_with("jobs.")) || path.split(['.', '[']).any(is_opened)
}
