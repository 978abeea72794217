//! Merging of several Compose files. Later files override earlier ones.

use std::collections::BTreeMap;

use serde_json::Value;

use super::document::{Kind, Merging, Node};

/// Keys whose values are maps, even if they are written as lists of `KEY=VALUE`.
const MAPS: [&str; 8] =
    ["environment", "labels", "sysctls", "networks", "options", "driver_opts", "depends_on", "args"];
/// Keys whose values are lists, even if they are written as a single value.
const LISTS: [&str; 6] = ["env_file", "label_file", "dns", "dns_search", "dns_opt", "tmpfs"];
/// Keys whose lists are replaced instead of merged.
const REPLACED: [&str; 3] = ["command", "entrypoint", "test"];

/// Merges two values of `key`. `over` takes precedence.
pub(super) fn merge(key: &str, base: Node, over: Node) -> Node {
    if over.merging == Merging::Replace {
        return over;
    }
    if over.is_null() {
        return base;
    }
    if base.is_null() {
        return over;
    }
    let (base, over) = match key {
        _ if MAPS.contains(&key) => (as_map(base), as_map(over)),
        _ if LISTS.contains(&key) => (as_list(base), as_list(over)),
        "build" => (as_build(base), as_build(over)),
        _ => (base, over),
    };
    match (base.kind, &over.kind) {
        (Kind::Map(earlier), Kind::Map(map)) if key == "logging" && is_other_driver(&earlier, map) => over,
        (Kind::Map(mut earlier), Kind::Map(map)) => {
            for (key, node) in map.clone() {
                let merged = match earlier.remove(&key) {
                    _ if node.merging == Merging::Remove => continue,
                    Some(before) => merge(&key, before, node),
                    None => node,
                };
                earlier.insert(key, merged);
            }
            over.with(Kind::Map(earlier))
        }
        (Kind::List(earlier), Kind::List(list)) if !REPLACED.contains(&key) => {
            let identities: Vec<String> = list.iter().map(|node| identity(key, node)).collect();
            let kept = earlier.into_iter().filter(|node| !identities.contains(&identity(key, node)));
            let all = kept.chain(list.clone()).collect();
            over.with(Kind::List(all))
        }
        _ => over,
    }
}

fn is_other_driver(base: &BTreeMap<String, Node>, over: &BTreeMap<String, Node>) -> bool {
    let driver = |map: &BTreeMap<String, Node>| map.get("driver").map(as_text);
    driver(over).is_some() && driver(base).is_some() && driver(over) != driver(base)
}

/// Converts a list of `KEY=VALUE` to a map. Other values are returned unchanged.
fn as_map(node: Node) -> Node {
    let Kind::List(list) = &node.kind else { return node };
    let entries = list.iter().map(|node| {
        let text = as_text(node);
        match text.split_once('=') {
            Some((key, value)) => (key.to_owned(), node.with(Kind::Scalar(value.into()))),
            None => (text, node.with(Kind::Scalar(Value::Null))),
        }
    });
    let map = entries.collect();
    node.with(Kind::Map(map))
}

/// Converts a single value to a list. Other values are returned unchanged.
fn as_list(node: Node) -> Node {
    let Kind::Scalar(_) = &node.kind else { return node };
    node.with(Kind::List(vec![node.clone()]))
}

/// Converts the path of a build context to the long syntax.
fn as_build(node: Node) -> Node {
    let Kind::Scalar(_) = &node.kind else { return node };
    node.with(Kind::Map(BTreeMap::from([("context".to_owned(), node.clone())])))
}

/// Returns the identity of a list entry. Entries with the same identity replace each other.
fn identity(key: &str, node: &Node) -> String {
    let member = |map: &BTreeMap<String, Node>, key: &str| map.get(key).map(as_text).unwrap_or_default();
    match (key, &node.kind) {
        ("volumes", Kind::Map(map)) => member(map, "target"),
        ("volumes", _) => {
            let text = as_text(node);
            let mut parts = text.split(':');
            let first = parts.next().unwrap_or_default();
            parts.next().unwrap_or(first).to_owned()
        }
        ("secrets" | "configs", Kind::Map(map)) => member(map, "source"),
        ("ports", Kind::Map(map)) => {
            let protocol = map.get("protocol").map_or_else(|| "tcp".to_owned(), as_text);
            format!("{}:{}:{}/{protocol}", member(map, "host_ip"), member(map, "published"), member(map, "target"))
        }
        _ => as_text(node),
    }
}

fn as_text(node: &Node) -> String {
    match &node.kind {
        Kind::Scalar(Value::String(text)) => text.clone(),
        _ => serde_json::to_string(node).unwrap_or_default(),
    }
}
