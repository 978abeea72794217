//! Merges a stack's files as `docker stack deploy` does.
//!
//! Compose merges the keys first, so `environment` always takes precedence over `env_file`. Docker first computes the
//! variables of each file. A later `env_file` thus overrides an earlier `environment`, and an empty value overrides no text.

use std::collections::BTreeMap;

use serde_json::Value;

use crate::document::{YamlField, YamlMergeMode, YamlNode, YamlValue};
use crate::environment::read_raw_file;
use crate::host::FileReader;
use crate::merge::{as_list, as_map, merge, settle};

/// The keys of a service that Docker does not override with an empty value, or with `false`.
const KEPT_IF_EMPTY: [&str; 12] = [
    "command",
    "entrypoint",
    "hostname",
    "image",
    "init",
    "isolation",
    "read_only",
    "stdin_open",
    "stop_signal",
    "tty",
    "user",
    "working_dir",
];

type Variables = BTreeMap<String, Option<String>>;

/// Merges two files. Where the rules of Compose would give a variable another value, writes Docker's into `environment`.
pub(super) fn merge_files(reader: &dyn FileReader, base: YamlNode, mut over: YamlNode) -> YamlNode {
    remove_empty_overrides(&base, &mut over);
    let has_text = |value: &Option<String>| value.as_ref().is_some_and(|value| !value.is_empty());
    let mut wanted = BTreeMap::new();
    for (name, later) in services(&over).filter(|(_, later)| !has_tags(later)) {
        let Some((_, earlier)) = services(&base).find(|(other, _)| *other == name) else { continue };
        let mut all = variables(reader, earlier);
        for (name, value) in variables(reader, later) {
            if has_text(&value) || !all.get(&name).is_some_and(has_text) {
                all.insert(name, value);
            }
        }
        wanted.insert(name.clone(), all);
    }

    let mut merged = merge(&[], base, over);
    settle(&[], &mut merged);
    let section = merged.map_mut().and_then(|file| file.get_mut("services")?.map_mut());
    for (name, service) in section.into_iter().flatten() {
        let present = variables(reader, service);
        for (name, value) in wanted.remove(name).unwrap_or_default() {
            if present.get(&name) != Some(&value) {
                set_variable(service, name, value);
            }
        }
    }
    merged
}

fn remove_empty_overrides(base: &YamlNode, over: &mut YamlNode) {
    let is_empty = |node: &YamlNode| match &node.kind {
        YamlValue::Scalar(value) => value.is_null() || *value == "" || *value == false,
        YamlValue::List(items) => items.is_empty(),
        YamlValue::Map(_) => false,
    };
    for (name, earlier) in services(base) {
        let later = over.map_mut().and_then(|file| file.get_mut("services")?.map_mut()?.get_mut(name)?.map_mut());
        let (Some(earlier), Some(later)) = (earlier.map(), later) else { continue };
        later.retain(|key, node| {
            let is_kept = KEPT_IF_EMPTY.contains(&key.as_str()) && earlier.contains_key(key);
            !is_kept || !is_empty(node) || node.merging != YamlMergeMode::Merge
        });
    }
}

fn services(file: &YamlNode) -> impl Iterator<Item = (&String, &YamlNode)> {
    file.map().and_then(|file| file.get("services")?.map()).into_iter().flatten()
}

/// Returns whether `!reset` or `!override` applies to the variables of a service. Only Compose has these tags.
fn has_tags(service: &YamlNode) -> bool {
    let keys = Vec::from_iter(["environment", "env_file"].into_iter().filter_map(|key| service.map()?.get(key)));
    let entries = keys.iter().filter_map(|key| key.map()).flat_map(BTreeMap::values);
    entries.chain(keys.iter().copied()).chain([service]).any(|node| node.merging != YamlMergeMode::Merge)
}

/// Returns the variables of a service. Skips what is invalid, because the conversion of the service reports that.
fn variables(reader: &dyn FileReader, service: &YamlNode) -> Variables {
    let key = |name: &str| service.map()?.get(name);
    let field = |node| YamlField { path: String::new(), node };
    let mut all = Variables::new();

    let env_files = key("env_file").cloned().map(as_list);
    for item in env_files.iter().flat_map(|list| field(list).items().unwrap_or_default()) {
        let path = field(item.node.map().and_then(|keys| keys.get("path")).unwrap_or(item.node)).file_path();
        for (name, value) in path.and_then(|path| read_raw_file(reader, &path)).unwrap_or_default() {
            if let Some(value) = value.or_else(|| service.environment().get(&name)) {
                all.insert(name, Some(value));
            }
        }
    }
    all.extend(key("environment").and_then(|node| field(node).pairs().ok()).unwrap_or_default());

    for (name, value) in &mut all {
        if value.as_ref().is_none_or(String::is_empty) {
            *value = service.environment().get(name).or_else(|| value.take());
        }
    }
    all
}

fn set_variable(service: &mut YamlNode, name: String, value: Option<String>) {
    let empty = service.with_kind(YamlValue::Map(BTreeMap::new()));
    let value = service.with_kind(YamlValue::Scalar(Value::from(value)));
    let Some(keys) = service.map_mut() else { return };
    let mut environment = keys.remove("environment").filter(|node| !node.is_null()).map_or(empty, as_map);
    if let Some(variables) = environment.map_mut() {
        variables.insert(name, value);
    }
    keys.insert("environment".to_owned(), environment);
}
