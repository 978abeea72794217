//! The options `--cap-add` and `--cap-drop` of services, by the rules of Docker's client.

use std::collections::BTreeSet;

use skep_model::container::ContainerSpec;

const ALL: &str = "ALL";
/// The value that empties the list of its option.
const RESET: &str = "RESET";

/// Adds and drops capabilities. Adding a dropped capability only undoes the drop, and the other way round. If both
/// options name a capability, it is added.
pub(super) fn apply(container: &mut ContainerSpec, to_add: &[String], to_drop: &[String]) {
    // Writing the lists in another form would restart the tasks.
    if to_add.is_empty() && to_drop.is_empty() {
        return;
    }
    let mut added = normalize(&container.capability_add);
    let mut dropped = normalize(&container.capability_drop);
    let mut to_add = normalize(to_add);
    let mut to_drop = normalize(to_drop);
    if to_add.remove(RESET) {
        added.clear();
    }
    if to_drop.remove(RESET) {
        dropped.clear();
    }

    for name in to_drop.difference(&to_add) {
        if !added.remove(name) {
            dropped.insert(name.clone());
        }
    }
    for name in to_add {
        if !dropped.remove(&name) {
            added.insert(name);
        }
    }
    container.capability_add = to_list(added);
    container.capability_drop = to_list(dropped);
}

/// Returns the names in the form `CAP_NET_RAW`.
fn normalize(names: &[String]) -> BTreeSet<String> {
    let full_name = |name: &String| {
        let name = name.trim().to_ascii_uppercase();
        if name == ALL || name == RESET || name.starts_with("CAP_") { name } else { format!("CAP_{name}") }
    };
    names.iter().map(full_name).collect()
}

fn to_list(names: BTreeSet<String>) -> Vec<String> {
    if names.contains(ALL) { vec![ALL.to_owned()] } else { names.into_iter().collect() }
}
