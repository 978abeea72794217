//! Placement constraints on the properties of a node: `key==value` and `key!=value`.

use std::str::FromStr;

use crate::address_range::AddressRange;
use crate::node::Node;
use crate::spec_error::ParseConstraintError;

/// A parsed placement constraint.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Constraint {
    key: Key,
    equal: bool,
    value: String,
}

#[derive(Debug, Clone, PartialEq, Eq)]
enum Key {
    Id,
    Hostname,
    Ip,
    Role,
    Os,
    Arch,
    NodeLabel(String),
    EngineLabel(String),
}

impl Key {
    fn parse(text: &str) -> Option<Self> {
        let lower = text.to_ascii_lowercase();
        Some(match lower.as_str() {
            "node.id" => Self::Id,
            "node.hostname" => Self::Hostname,
            "node.ip" => Self::Ip,
            "node.role" => Self::Role,
            "node.platform.os" => Self::Os,
            "node.platform.arch" => Self::Arch,
            _ if lower.starts_with("node.labels.") => Self::NodeLabel(label(text, "node.labels.")?),
            _ if lower.starts_with("engine.labels.") => Self::EngineLabel(label(text, "engine.labels.")?),
            _ => return None,
        })
    }
}

/// Returns the name of a label. Unlike the other parts of a key, it is case-sensitive.
fn label(text: &str, prefix: &str) -> Option<String> {
    let name = &text[prefix.len()..];
    (!name.is_empty()).then(|| name.to_owned())
}

impl FromStr for Constraint {
    type Err = ParseConstraintError;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let (key, equal, value) = text
            .split_once("==")
            .map(|(key, value)| (key, true, value))
            .or_else(|| text.split_once("!=").map(|(key, value)| (key, false, value)))
            .ok_or_else(|| ParseConstraintError::NoOperator(text.to_owned()))?;
        let (key, value) = (key.trim(), value.trim());
        if value.is_empty() {
            return Err(ParseConstraintError::NoValue(text.to_owned()));
        }
        let parsed = Key::parse(key)
            .ok_or_else(|| ParseConstraintError::UnknownKey { text: text.to_owned(), key: key.to_owned() })?;
        if parsed == Key::Ip && value.parse::<AddressRange>().is_err() {
            return Err(ParseConstraintError::NotAnAddress { text: text.to_owned(), value: value.to_owned() });
        }
        Ok(Self { key: parsed, equal, value: value.to_owned() })
    }
}

impl Constraint {
    /// Returns whether `node` satisfies the constraint. As in Swarm, values are compared
    /// case-insensitively.
    #[must_use]
    pub fn is_satisfied_by(&self, node: &Node) -> bool {
        let same = |actual: &str| actual.eq_ignore_ascii_case(&self.value);
        let matches = match &self.key {
            Key::Id => same(&node.id.to_string()),
            Key::Hostname => same(&node.description.hostname),
            Key::Ip => in_network(&node.status.addr, &self.value),
            Key::Role => same(node.role().as_str()),
            Key::Os => same(&node.description.platform.os),
            Key::Arch => same(&node.description.platform.architecture) || same(node.description.architecture_alias()),
            Key::NodeLabel(name) => node.spec.labels.get(name).is_some_and(|value| same(value)),
            Key::EngineLabel(name) => node.description.engine.labels.get(name).is_some_and(|value| same(value)),
        };
        matches == self.equal
    }

    /// Returns the value of `node` that the constraint tests, or `None` if it lacks the label.
    #[must_use]
    pub fn value_of(&self, node: &Node) -> Option<String> {
        match &self.key {
            Key::Id => Some(node.id.to_string()),
            Key::Hostname => Some(node.description.hostname.clone()),
            Key::Ip => Some(node.status.addr.clone()),
            Key::Role => Some(node.role().as_str().to_owned()),
            Key::Os => Some(node.description.platform.os.clone()),
            Key::Arch => Some(node.description.architecture_alias().to_owned()),
            Key::NodeLabel(name) => node.spec.labels.get(name).cloned(),
            Key::EngineLabel(name) => node.description.engine.labels.get(name).cloned(),
        }
    }
}

/// Returns whether the address `actual` is `wanted`, or is in the subnet `wanted`.
fn in_network(actual: &str, wanted: &str) -> bool {
    let (Ok(address), Ok(range)) = (actual.parse(), wanted.parse::<AddressRange>()) else { return false };
    skep_ip::address_rules::contains(range.subnet(), address)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::node::testing::node;

    #[track_caller]
    fn check(constraint: &str, want: bool) {
        let mut node = node(7);
        node.description.hostname = "Alpha".into();
        node.status.addr = "10.1.2.3".into();
        node.spec.labels.insert("Zone".into(), "a".into());
        assert_eq!(constraint.parse::<Constraint>().unwrap().is_satisfied_by(&node), want, "{constraint}");
    }

    #[test]
    fn constraints_match_node_properties() {
        check("node.hostname==alpha", true);
        check("node.hostname!=alpha", false);
        check("node.labels.Zone == A", true);
        check("node.labels.zone==a", false);
        check("node.labels.none!=x", true);
        check("node.role==worker", true);
        check("node.platform.arch==amd64", true);
        check("node.platform.arch==x86_64", true);
        check("node.ip==10.1.0.0/16", true);
        check("node.ip==10.2.0.0/16", false);
        check("engine.labels.x==y", false);
    }

    #[test]
    fn invalid_constraints_are_rejected_with_a_reason() {
        for (text, reason) in [
            ("node.role=worker", "no == or !="),
            ("zone==a", "not known"),
            ("node.role==", "no value"),
            ("node.labels.==a", "not known"),
            ("node.ip==10.0.0.0/99", "neither"),
        ] {
            let error = text.parse::<Constraint>().unwrap_err().to_string();
            assert!(error.contains(reason), "{text}: {error}");
        }
    }
}
