//! Prints merged Compose files as one file that can be read again.

use serde_json::Value;

use crate::document::{YamlField, YamlNode, YamlValue};
use crate::entry::{escape_variables, yaml_text};

/// Returns the text of a file that has the same meaning in any directory.
pub(super) fn to_yaml(content: &YamlNode, is_interpolated: bool) -> anyhow::Result<String> {
    let mut content = content.clone();
    resolve_paths(&[], &mut content);
    let mut value = serde_json::to_value(&content)?;
    if is_interpolated {
        escape_variables(&mut value);
    }
    yaml_text(&value)
}

/// Makes relative paths absolute.
fn resolve_paths(keys: &[&str], node: &mut YamlNode) {
    let is_bind =
        |node: &YamlNode| node.map().and_then(|map| map.get("type")).is_some_and(|kind| has_text(kind, "bind"));
    let is_other_mount = matches!(keys, [_, _, "volumes"]) && !is_bind(node);
    match &mut node.kind {
        YamlValue::List(list) => list.iter_mut().for_each(|item| resolve_paths(keys, item)),
        YamlValue::Map(_) if is_other_mount => {}
        YamlValue::Map(map) => map.iter_mut().for_each(|(key, node)| resolve_paths(&[keys, &[key]].concat(), node)),
        YamlValue::Scalar(Value::String(text)) => {
            let text = text.clone();
            let Some((before, path, after)) = split_at_path(keys, &text) else { return };
            // A path that starts with a variable may become absolute.
            if !path.starts_with(['/', '~', '$']) {
                let path = YamlField { path: String::new(), node }.resolve(path);
                node.kind = YamlValue::Scalar(format!("{before}{}{after}", path.display()).into());
            }
        }
        YamlValue::Scalar(_) => {}
    }
}

fn has_text(node: &YamlNode, wanted: &str) -> bool {
    matches!(&node.kind, YamlValue::Scalar(value) if value == wanted)
}

/// Returns the text before a path, the path, and the text after it, if the setting at `keys` has one that a stack uses.
fn split_at_path<'a>(keys: &[&str], text: &'a str) -> Option<(&'a str, &'a str, &'a str)> {
    match keys {
        ["secrets" | "configs", _, "file"]
        | ["services", _, "env_file" | "label_file"]
        | ["services", _, "env_file", "path"]
        | ["services", _, "volumes", "source"] => Some(("", text, "")),
        ["services", _, "volumes"] if text.starts_with('.') => {
            let (source, rest) = text.split_at(text.find(':')?);
            Some(("", source, rest))
        }
        ["services", _, "security_opt"] => {
            let (_, profile) = text.split_once(['=', ':']).filter(|(option, _)| *option == "seccomp")?;
            (!["unconfined", "builtin"].contains(&profile)).then_some(("seccomp=", profile, ""))
        }
        _ => None,
    }
}
