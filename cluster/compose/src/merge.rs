//! Merging of several Compose files. Later files override earlier ones.

use std::collections::BTreeMap;

use serde_json::Value;

use crate::document::{YamlMergeMode, YamlNode, YamlValue};

/// Keys whose values are maps, even if they are written as lists of `KEY=VALUE`.
const MAP_KEYS: [&str; 8] =
    ["environment", "labels", "sysctls", "networks", "options", "driver_opts", "depends_on", "args"];
/// Keys whose values are lists, even if they are written as a single value.
const LIST_KEYS: [&str; 6] = ["env_file", "label_file", "dns", "dns_search", "dns_opt", "tmpfs"];
/// Keys whose lists are replaced instead of merged.
const REPLACED_KEYS: [&str; 3] = ["command", "entrypoint", "test"];

/// Merges two values of `key`. `over` takes precedence.
pub(crate) fn merge(key: &str, base: YamlNode, over: YamlNode) -> YamlNode {
    if over.merging == YamlMergeMode::Replace {
        return over;
    }
    if over.is_null() {
        return base;
    }
    if base.is_null() {
        return over;
    }
    let (base, over) = match key {
        _ if MAP_KEYS.contains(&key) => (as_map(base), as_map(over)),
        _ if LIST_KEYS.contains(&key) => (as_list(base), as_list(over)),
        "build" => (as_build(base), as_build(over)),
        _ => (base, over),
    };
    match (base.kind, &over.kind) {
        (YamlValue::Map(earlier), YamlValue::Map(map)) if key == "logging" && is_other_driver(&earlier, map) => over,
        (YamlValue::Map(mut earlier), YamlValue::Map(map)) => {
            for (key, node) in map.clone() {
                let merged = match earlier.remove(&key) {
                    _ if node.merging == YamlMergeMode::Remove => continue,
                    Some(before) => merge(&key, before, node),
                    None => node,
                };
                earlier.insert(key, merged);
            }
            over.with_kind(YamlValue::Map(earlier))
        }
        (YamlValue::List(earlier), YamlValue::List(list)) if !REPLACED_KEYS.contains(&key) => {
            let identities: Vec<String> = list.iter().map(|node| identity(key, node)).collect();
            let retained = earlier.into_iter().filter(|node| !identities.contains(&identity(key, node)));
            let all = retained.chain(list.clone()).collect();
            over.with_kind(YamlValue::List(all))
        }
        _ => over,
    }
}

fn is_other_driver(base: &BTreeMap<String, YamlNode>, over: &BTreeMap<String, YamlNode>) -> bool {
    let driver = |map: &BTreeMap<String, YamlNode>| map.get("driver").map(as_text);
    driver(over).is_some() && driver(base).is_some() && driver(over) != driver(base)
}

/// Converts a list of `KEY=VALUE` to a map. Other values are returned unchanged.
fn as_map(node: YamlNode) -> YamlNode {
    let YamlValue::List(list) = &node.kind else { return node };
    let entries = list.iter().map(|node| {
        let text = as_text(node);
        match text.split_once('=') {
            Some((key, value)) => (key.to_owned(), node.with_kind(YamlValue::Scalar(value.into()))),
            None => (text, node.with_kind(YamlValue::Scalar(Value::Null))),
        }
    });
    let map = entries.collect();
    node.with_kind(YamlValue::Map(map))
}

/// Converts a single value to a list. Other values are returned unchanged.
fn as_list(node: YamlNode) -> YamlNode {
    let YamlValue::Scalar(_) = &node.kind else { return node };
    node.with_kind(YamlValue::List(vec![node.clone()]))
}

/// Converts the path of a build context to the long syntax.
fn as_build(node: YamlNode) -> YamlNode {
    let YamlValue::Scalar(_) = &node.kind else { return node };
    node.with_kind(YamlValue::Map(BTreeMap::from([("context".to_owned(), node.clone())])))
}

/// Returns the key by which a list entry is merged: a later entry replaces one with the same key.
fn identity(key: &str, node: &YamlNode) -> String {
    let member = |map: &BTreeMap<String, YamlNode>, key: &str| map.get(key).map(as_text).unwrap_or_default();
    match (key, &node.kind) {
        ("volumes", YamlValue::Map(map)) => member(map, "target"),
        ("volumes", _) => {
            let text = as_text(node);
            let mut parts = text.split(':');
            let first = parts.next().unwrap_or_default();
            parts.next().unwrap_or(first).to_owned()
        }
        ("secrets" | "configs", YamlValue::Map(map)) => member(map, "source"),
        ("ports", YamlValue::Map(map)) => {
            let protocol = map.get("protocol").map_or_else(|| "tcp".to_owned(), as_text);
            format!("{}:{}:{}/{protocol}", member(map, "host_ip"), member(map, "published"), member(map, "target"))
        }
        _ => as_text(node),
    }
}

fn as_text(node: &YamlNode) -> String {
    match &node.kind {
        YamlValue::Scalar(Value::String(text)) => text.clone(),
        _ => serde_json::to_string(node).unwrap_or_default(),
    }
}
