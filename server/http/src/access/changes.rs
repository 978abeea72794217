//! Names the settings that an update has changed, for the audit log.

use std::collections::BTreeSet;

use serde_json::Value;
use skep_raft_store::Tables;

use crate::DaemonState;
use crate::lookup::{find_node, find_service};

/// The settings whose texts are recorded. Any other text may be a password.
const SHOWN_TEXTS: [&str; 3] = ["Image", "Availability", "Role"];
/// The settings whose keys the user chooses.
const MAPS: [&str; 4] = ["Labels", "Options", "DriverOpts", "Sysctls"];

/// The spec of an object before a request that updates it.
pub(super) struct Before {
    route: String,
    name: String,
    spec: Value,
}

impl Before {
    /// Returns `None` unless `route` updates a service, a node or the cluster.
    pub(super) async fn read(state: &DaemonState, route: &str, name: &str) -> Option<Self> {
        route.strip_suffix("/update")?;
        let spec = spec_of(&state.swarm.manager().await.ok()?.stale_view(), route, name)?;
        Some(Self { route: route.to_owned(), name: name.to_owned(), spec })
    }

    /// Returns a text such as `Replicas 1 → 4, Env`.
    pub(super) async fn changes(self, state: &DaemonState) -> Option<String> {
        let after = spec_of(&*state.swarm.manager().await.ok()?.read().await.ok()?, &self.route, &self.name)?;
        let mut found = Vec::new();
        compare("", &self.spec, &after, &mut found);
        Some(found.join(", "))
    }
}

fn spec_of(tables: &Tables, route: &str, name: &str) -> Option<Value> {
    let spec = match route {
        "/services/{id}/update" => serde_json::to_value(&find_service(tables, name).ok()?.spec),
        "/nodes/{id}/update" => serde_json::to_value(&find_node(tables, name).ok()?.spec),
        "/swarm/update" => serde_json::to_value(&tables.cluster()?.spec),
        _ => return None,
    };
    spec.ok()
}

fn compare(name: &str, before: &Value, after: &Value, found: &mut Vec<String>) {
    if before == after {
        return;
    }
    if (before.is_object() || after.is_object()) && !MAPS.contains(&name) {
        let objects = [before, after].into_iter().filter_map(Value::as_object);
        for key in BTreeSet::from_iter(objects.flat_map(|object| object.keys())) {
            compare(key, &before[key], &after[key], found);
        }
        return;
    }

    let shown = |value: &Value| match value {
        Value::Number(_) | Value::Bool(_) => Some(value.to_string()),
        Value::String(text) if SHOWN_TEXTS.contains(&name) => text.split('@').next().map(str::to_owned),
        _ => None,
    };
    found.push(match (shown(before), shown(after)) {
        (Some(old), Some(new)) if old != new => format!("{name} {old} → {new}"),
        (None, Some(new)) => format!("{name} {new}"),
        _ => name.to_owned(),
    });
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn numbers_and_images_are_recorded_and_other_values_are_not() {
        let before =
            json!({"Mode": {"Replicas": 1}, "Task": {"Image": "a:1@sha256:0", "Env": ["KEY=old"], "User": "x"}});
        let after =
            json!({"Mode": {"Replicas": 4}, "Task": {"Image": "a:2", "Env": ["KEY=new"]}, "Labels": {"k": "v"}});
        let mut found = Vec::new();
        compare("", &before, &after, &mut found);
        assert_eq!(found, ["Labels", "Replicas 1 → 4", "Env", "Image a:1 → a:2", "User"]);
    }
}
