//! The differences between two maps.

use std::collections::BTreeMap;

/// Keys with their new values, or with `None` if they were removed.
pub(crate) type Changes<K, V> = BTreeMap<K, Option<V>>;

/// Returns the changes that turn `before` into `after`.
pub(crate) fn changes<K: Ord + Clone, V: Clone + PartialEq>(
    before: &BTreeMap<K, V>,
    after: &BTreeMap<K, V>,
) -> Changes<K, V> {
    let mut before = before.iter().peekable();
    let mut changes = Changes::new();
    for (key, value) in after {
        while let Some((removed, _)) = before.next_if(|(other, _)| *other < key) {
            changes.insert(removed.clone(), None);
        }
        if before.next_if(|(other, _)| *other == key).is_none_or(|(_, old)| old != value) {
            changes.insert(key.clone(), Some(value.clone()));
        }
    }
    changes.extend(before.map(|(removed, _)| (removed.clone(), None)));
    changes
}

pub(crate) fn merge<K: Ord, V>(map: &mut BTreeMap<K, V>, changes: Changes<K, V>) {
    for (key, value) in changes {
        match value {
            Some(value) => drop(map.insert(key, value)),
            None => drop(map.remove(&key)),
        }
    }
}

/// Replaces the entries `before` of `map` with `after`.
pub(crate) fn replace<K: Ord + Clone, V: Clone + PartialEq>(
    map: &mut BTreeMap<K, V>,
    before: &BTreeMap<K, V>,
    after: &BTreeMap<K, V>,
) {
    merge(map, changes(before, after));
}
