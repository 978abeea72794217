//! Generic resources: user-defined resources of a node, such as GPUs, that tasks can reserve.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::str::FromStr;

use serde::{Deserialize, Serialize};
use skep_encoding::Extensible;

/// Maximum number of resources of one kind per node or task.
const COUNT_MAX: i64 = 1_000_000;

/// A named resource, or a number of unnamed resources of one kind.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Extensible, Serialize, Deserialize)]
pub enum GenericResource {
    #[serde(rename = "NamedResourceSpec", rename_all = "PascalCase")]
    Named { kind: String, value: String },
    #[serde(rename = "DiscreteResourceSpec", rename_all = "PascalCase")]
    Discrete { kind: String, value: i64 },
}

/// The reason why generic resources are invalid.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum GenericResourceError {
    #[error("invalid generic resource {0:?}: use KIND=NUMBER or KIND=NAME")]
    Unreadable(String),
    #[error("invalid count {count} for generic resource {kind:?}: must be between 1 and {COUNT_MAX}")]
    Count { kind: String, count: i64 },
    #[error("generic resource {0} has both names and a count: use only one of the two forms")]
    NamedAndDiscrete(String),
    #[error("generic resource {0} is listed twice")]
    Duplicate(String),
}

impl GenericResource {
    #[must_use]
    pub fn kind(&self) -> &str {
        match self {
            Self::Named { kind, .. } | Self::Discrete { kind, .. } => kind,
        }
    }

    #[must_use]
    pub const fn is_named(&self) -> bool {
        matches!(self, Self::Named { .. })
    }

    /// Returns the number of resources that this entry stands for.
    #[must_use]
    pub const fn count(&self) -> i64 {
        match self {
            Self::Named { .. } => 1,
            Self::Discrete { value, .. } => *value,
        }
    }
}

impl fmt::Display for GenericResource {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Named { kind, value } => write!(f, "{kind}={value}"),
            Self::Discrete { kind, value } => write!(f, "{kind}={value}"),
        }
    }
}

impl FromStr for GenericResource {
    type Err = GenericResourceError;

    /// Parses `KIND=NUMBER` or `KIND=NAME`.
    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let wrong = || GenericResourceError::Unreadable(text.to_owned());
        let is_name = |text: &str| !text.is_empty() && !text.contains([',', '=', ' ']);
        let (kind, value) =
            text.split_once('=').filter(|(kind, value)| is_name(kind) && is_name(value)).ok_or_else(wrong)?;
        let kind = kind.to_owned();
        match value.parse() {
            Ok(value) => Ok(Self::Discrete { kind, value }),
            Err(_) => Ok(Self::Named { kind, value: value.to_owned() }),
        }
    }
}

/// Validates the generic resources of a node. Each kind has either names or a count.
pub fn validate_node_resources(resources: &[GenericResource]) -> Result<(), GenericResourceError> {
    validate_reservations(resources)?;
    let counted: BTreeSet<_> = resources.iter().filter(|one| !one.is_named()).map(GenericResource::kind).collect();
    match resources.iter().find(|one| one.is_named() && counted.contains(one.kind())) {
        Some(mixed) => Err(GenericResourceError::NamedAndDiscrete(mixed.kind().to_owned())),
        None => Ok(()),
    }
}

/// Validates the reservations of a task. Each kind can have a count and names, which add up:
/// `gpu=1` and `gpu=a` reserve `a` and one more.
pub fn validate_reservations(resources: &[GenericResource]) -> Result<(), GenericResourceError> {
    let mut seen = BTreeSet::new();
    for resource in resources {
        check_count(resource)?;
        let key = if resource.is_named() { resource.to_string() } else { resource.kind().to_owned() };
        if let Some(duplicate) = seen.replace(key) {
            return Err(GenericResourceError::Duplicate(duplicate));
        }
    }
    Ok(())
}

fn check_count(resource: &GenericResource) -> Result<(), GenericResourceError> {
    let count = resource.count();
    if (1..=COUNT_MAX).contains(&count) {
        return Ok(());
    }
    Err(GenericResourceError::Count { kind: resource.kind().to_owned(), count })
}

/// Returns the number of resources of one kind.
#[must_use]
pub fn count_of(resources: &[GenericResource], kind: &str) -> i64 {
    resources.iter().filter(|resource| resource.kind() == kind).map(GenericResource::count).sum()
}

/// Selects the resources of a node that a new task gets for its reservations.
///
/// A reservation by name gets that name. A reservation of a number gets the first names that are
/// neither in `taken` nor reserved by name.
#[must_use]
pub fn assign<'a>(
    node_resources: &[GenericResource],
    taken: impl Iterator<Item = &'a GenericResource>,
    reserved: &'a [GenericResource],
) -> Vec<GenericResource> {
    let taken: BTreeSet<_> = taken.chain(reserved).collect();
    let mut assigned = Vec::new();
    for wanted in reserved {
        let of_kind = node_resources.iter().filter(|has| has.kind() == wanted.kind());
        let mut named = of_kind.filter(|has| has.is_named()).peekable();
        if wanted.is_named() || named.peek().is_none() {
            assigned.push(wanted.clone());
            continue;
        }
        let count = usize::try_from(wanted.count()).unwrap_or(0);
        assigned.extend(named.filter(|has| !taken.contains(has)).take(count).cloned());
    }
    assigned
}

/// Returns the environment variables that list the task's resources, one per kind.
#[must_use]
pub fn variables(assigned: &[GenericResource]) -> Vec<String> {
    let mut values: BTreeMap<&str, Vec<String>> = BTreeMap::new();
    for resource in assigned {
        let value = match resource {
            GenericResource::Named { value, .. } => value.clone(),
            GenericResource::Discrete { value, .. } => value.to_string(),
        };
        values.entry(resource.kind()).or_default().push(value);
    }
    let name = |kind: &str| kind.to_uppercase();
    values.into_iter().map(|(kind, values)| format!("DOCKER_RESOURCE_{}={}", name(kind), values.join(","))).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read(texts: &[&str]) -> Vec<GenericResource> {
        texts.iter().map(|text| text.parse().expect("it is readable")).collect()
    }

    #[track_caller]
    fn refused(node_resources: &[&str], want: &str) {
        let message = validate_node_resources(&read(node_resources))
            .map_or_else(|error| error.to_string(), |()| "taken".to_owned());
        assert!(message.contains(want), "{node_resources:?}: {message}");
    }

    #[test]
    fn node_resources_are_either_named_or_discrete() {
        refused(&["gpu=a", "gpu=b", "ssd=3"], "taken");
        refused(&["gpu=a", "gpu=2"], "both names and a count");
        refused(&["ssd=1", "ssd=2"], "twice");
        refused(&["gpu=a", "gpu=a"], "twice");
        refused(&["ssd=0"], "invalid count 0");
        for text in ["gpu", "=a", "gpu=", "gpu=a,b", "a b=c"] {
            assert!(text.parse::<GenericResource>().is_err(), "{text}");
        }
        assert!(validate_reservations(&read(&["gpu=2", "ssd=1"])).is_ok());
        assert!(validate_reservations(&read(&["gpu=1", "gpu=a", "gpu=b"])).is_ok());
        assert!(validate_reservations(&read(&["gpu=a", "gpu=a"])).is_err());
        assert!(validate_reservations(&read(&["gpu=1", "gpu=1"])).is_err());
    }

    #[test]
    fn tasks_get_unassigned_resources() {
        let node = read(&["gpu=a", "gpu=b", "gpu=c", "ssd=3"]);
        let first = assign(&node, [].iter(), &read(&["gpu=2", "ssd=1"]));
        assert_eq!(first, read(&["gpu=a", "gpu=b", "ssd=1"]));
        let second = assign(&node, first.iter(), &read(&["gpu=1"]));
        assert_eq!(second, read(&["gpu=c"]));
        assert_eq!(variables(&first), ["DOCKER_RESOURCE_GPU=a,b", "DOCKER_RESOURCE_SSD=1"]);
        assert_eq!(count_of(&node, "gpu"), 3);
        assert_eq!(assign(&node, [].iter(), &read(&["gpu=1", "gpu=a"])), read(&["gpu=b", "gpu=a"]));
    }

    #[test]
    fn resources_use_the_json_format_of_the_engine_api() {
        let json = serde_json::to_string(&read(&["gpu=a", "ssd=3"])).expect("it is JSON");
        assert_eq!(
            json,
            r#"[{"NamedResourceSpec":{"Kind":"gpu","Value":"a"}},{"DiscreteResourceSpec":{"Kind":"ssd","Value":3}}]"#
        );
        assert_eq!(serde_json::from_str::<Vec<GenericResource>>(&json).expect("it is read"), read(&["gpu=a", "ssd=3"]));
    }
}
