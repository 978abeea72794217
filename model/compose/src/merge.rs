//! Merging of several Compose files. Later files override earlier ones.
//!
//! The rules depend on the path of a value, such as `services.web.ports`.

use std::collections::BTreeMap;
use std::path::Path;

use serde_json::Value;
use skep_model::route::Route;

use crate::document::{YamlMergeMode, YamlNode, YamlValue, clean};

/// Merges two values at `path`. `over` takes precedence. Its tags stay in the result, because they
/// also apply to earlier files: call [`settle`] after the last merge.
pub(crate) fn merge(path: &[&str], base: YamlNode, over: YamlNode) -> YamlNode {
    let (base, over) = match path {
        // Jobs have the keys of services.
        ["jobs", name] => return merge(&["services", name], base, over),
        _ if over.merging != YamlMergeMode::Merge => return over,
        ["services", _, "command" | "entrypoint"]
        | ["services", _, "healthcheck", "test"]
        | ["services", _, "triggers", "schedule"]
        | ["services", _, "environment" | "labels" | "ulimits", _]
        | ["services", _, "build", "args", _] => return over,
        _ if over.is_null() => return base,
        _ if base.is_null() => return over,
        ["services", _, "environment" | "labels" | "sysctls" | "networks" | "annotations" | "models"]
        | ["services", _, "build" | "deploy", "labels" | "args" | "additional_contexts" | "ssh"]
        | [_, _, "labels"] => (as_map(base), as_map(over)),
        ["services", _, "depends_on"] => (as_dependencies(base), as_dependencies(over)),
        ["services", _, "extra_hosts"] | ["services", _, "build", "extra_hosts"] => merge_hosts(base, over),
        ["services", _, "env_file" | "label_file" | "dns" | "dns_search" | "dns_opt" | "tmpfs"] => {
            (as_list(base), as_list(over))
        }
        ["services", _, "build"] => (as_build(base), as_build(over)),
        ["services", _, "logging"] if is_other_driver(&base, &over) => return over,
        ["services", _, "x-routes"] => return merge_routes(base, over),
        ["networks", _, "ipam", "config"] => return merge_pools(&base, over),
        _ => (base, over),
    };
    match (base.kind, &over.kind) {
        (YamlValue::Map(mut earlier), YamlValue::Map(map)) => {
            for (key, node) in map.clone() {
                let merged = match earlier.remove(&key) {
                    Some(before) => merge(&[path, &[key.as_str()]].concat(), before, node),
                    None => node,
                };
                earlier.insert(key, merged);
            }
            over.with_kind(YamlValue::Map(earlier))
        }
        (YamlValue::List(earlier), YamlValue::List(list)) => {
            let is_new = |node: &&YamlNode| {
                identity(path, node).is_some() || !earlier.iter().any(|known| as_text(known) == as_text(node))
            };
            over.with_kind(YamlValue::List(earlier.iter().chain(list.iter().filter(is_new)).cloned().collect()))
        }
        _ => over,
    }
}

/// Removes the devices and volumes that a service repeats from the service that it extends. In
/// Compose, these do not replace another entry with the same target.
pub(crate) fn remove_inherited(service: &mut YamlNode, base: &YamlNode) {
    for key in ["devices", "volumes"] {
        let earlier = base.map().and_then(|map| map.get(key)).filter(|node| node.merging != YamlMergeMode::Remove);
        let own =
            service.map_mut().and_then(|map| map.get_mut(key)).filter(|node| node.merging == YamlMergeMode::Merge);
        if let (Some(YamlValue::List(earlier)), Some(YamlValue::List(own))) =
            (earlier.map(|node| &node.kind), own.map(|node| &mut node.kind))
        {
            own.retain(|node| {
                !earlier.iter().any(|known| known.dir() == node.dir() && as_text(known) == as_text(node))
            });
        }
    }
}

/// Removes the values with the tag `!reset`, and list entries that a later entry replaces.
pub(crate) fn settle(path: &[&str], node: &mut YamlNode) {
    node.merging = YamlMergeMode::Merge;
    match &mut node.kind {
        YamlValue::Scalar(_) => {}
        YamlValue::Map(map) => {
            map.retain(|_, node| node.merging != YamlMergeMode::Remove);
            map.iter_mut().for_each(|(key, node)| settle(&[path, &[key.as_str()]].concat(), node));
        }
        YamlValue::List(list) => {
            for node in std::mem::take(list).into_iter().filter(|node| node.merging != YamlMergeMode::Remove) {
                let own = identity(path, &node);
                match list.iter_mut().find(|known| own.is_some() && identity(path, known) == own) {
                    Some(known) => *known = node,
                    None => list.push(node),
                }
            }
        }
    }
}

/// Returns the key by which a list entry replaces an earlier one, if the list has such keys.
fn identity(path: &[&str], node: &YamlNode) -> Option<String> {
    let ["services" | "jobs", _, key] = path else { return None };
    let text = as_text(node);
    // The colon in a Windows path such as `C:\data` does not end the source.
    let drives = usize::from(text.get(1..3) == Some(":\\"));
    let part = |index: usize| text.split(':').nth(index + drives).map(str::to_owned);
    let target = match *key {
        "volumes" | "devices" if node.map().is_some() => member(node, "target")?,
        "volumes" | "devices" => part(1).or_else(|| part(0))?,
        "tmpfs" => part(0)?,
        "env_file" => member(node, "path").unwrap_or(text),
        "secrets" | "configs" => member(node, "target").or_else(|| member(node, "source")).unwrap_or(text),
        "dns" | "dns_search" | "dns_opt" | "links" => return Some(text),
        _ => return None,
    };
    let dir = Path::new(if *key == "secrets" { "/run/secrets" } else { "/" });
    let dir = if *key == "env_file" { node.dir() } else { dir };
    Some(clean(&dir.join(target)).display().to_string())
}

fn is_other_driver(base: &YamlNode, over: &YamlNode) -> bool {
    member(base, "driver").zip(member(over, "driver")).is_some_and(|(base, over)| base != over)
}

/// Keeps the address pools of `over`, and completes each from the pool with the same subnet.
fn merge_pools(base: &YamlNode, mut over: YamlNode) -> YamlNode {
    if let (YamlValue::List(earlier), YamlValue::List(pools)) = (&base.kind, &mut over.kind) {
        for pool in pools {
            if let Some(same) = earlier.iter().find(|known| member(known, "subnet") == member(pool, "subnet")) {
                *pool = merge(&[], same.clone(), pool.clone());
            }
        }
    }
    over
}

/// Merges each route of `over` into the route with the same host and path, or appends it. A short
/// form therefore changes the port, but does not remove a password.
fn merge_routes(base: YamlNode, over: YamlNode) -> YamlNode {
    let (YamlValue::List(mut routes), YamlValue::List(later)) = (base.kind, &over.kind) else { return over };
    let address = |node: &YamlNode| {
        let node = as_long_route(node);
        Some(Route::at(&(member(&node, "host")? + &member(&node, "path").unwrap_or_default())).address())
    };
    let earlier: Vec<_> = routes.iter().map(address).collect();
    for route in later {
        let own = address(route);
        match earlier.iter().position(|known| own.is_some() && *known == own) {
            Some(index) => routes[index] = merge(&[], as_long_route(&routes[index]), as_long_route(route)),
            None => routes.push(route.clone()),
        }
    }
    over.with_kind(YamlValue::List(routes))
}

/// Converts `HOST[/PATH]:PORT` to the long form. Other values are returned unchanged.
fn as_long_route(node: &YamlNode) -> YamlNode {
    let YamlValue::Scalar(Value::String(text)) = &node.kind else { return node.clone() };
    let Some((address, port)) = text.rsplit_once(':') else { return node.clone() };
    let Route { host, path, .. } = Route::at(address);
    let members = [("host", host), ("path", path), ("port", port.to_owned())];
    let members = members.map(|(key, value)| (key.to_owned(), node.with_kind(YamlValue::Scalar(value.into()))));
    node.with_kind(YamlValue::Map(members.into()))
}

/// Applies the tags within `extra_hosts`, and converts both values to lists: a name can have
/// several addresses.
fn merge_hosts(mut base: YamlNode, over: YamlNode) -> (YamlNode, YamlNode) {
    if let (Some(earlier), Some(map)) = (base.map_mut(), over.map()) {
        earlier.retain(|name, _| map.get(name).is_none_or(|node| node.merging == YamlMergeMode::Merge));
    }
    let as_hosts = |node: YamlNode| {
        let Some(map) = node.map() else { return node };
        let mut hosts = Vec::new();
        for (name, addresses) in map {
            let YamlValue::List(addresses) = as_list(addresses.clone()).kind else { continue };
            let host = |ip: &YamlNode| ip.with_kind(YamlValue::Scalar(format!("{name}={}", as_text(ip)).into()));
            hosts.extend(addresses.iter().map(host));
        }
        node.with_kind(YamlValue::List(hosts))
    };
    (as_hosts(base), as_hosts(over))
}

/// Converts a list of `KEY=VALUE` to a map. Other values are returned unchanged.
pub(crate) fn as_map(node: YamlNode) -> YamlNode {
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

/// Converts `depends_on` to the long syntax.
fn as_dependencies(node: YamlNode) -> YamlNode {
    let YamlValue::List(list) = &node.kind else { return node };
    let entries = list.iter().map(|node| {
        let defaults = [("condition", Value::from("service_started")), ("required", true.into())];
        let defaults = defaults.map(|(key, value)| (key.to_owned(), node.with_kind(YamlValue::Scalar(value))));
        (as_text(node), node.with_kind(YamlValue::Map(defaults.into())))
    });
    node.with_kind(YamlValue::Map(entries.collect()))
}

/// Converts a single value to a list. Other values are returned unchanged.
pub(crate) fn as_list(node: YamlNode) -> YamlNode {
    let YamlValue::Scalar(_) = &node.kind else { return node };
    node.with_kind(YamlValue::List(vec![node.clone()]))
}

/// Converts the path of a build context to the long syntax.
fn as_build(node: YamlNode) -> YamlNode {
    let YamlValue::Scalar(_) = &node.kind else { return node };
    node.with_kind(YamlValue::Map(BTreeMap::from([("context".to_owned(), node.clone())])))
}

fn member(node: &YamlNode, key: &str) -> Option<String> {
    node.map()?.get(key).map(as_text)
}

fn as_text(node: &YamlNode) -> String {
    match &node.kind {
        YamlValue::Scalar(Value::String(text)) => text.clone(),
        _ => serde_json::to_string(node).unwrap_or_default(),
    }
}
