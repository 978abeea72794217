//! The limits that a node enforces for the containers and builds of a preview.

use std::collections::BTreeSet;
use std::net::IpAddr;

use serde::{Deserialize, Serialize};

use crate::route::AddressRange;
use crate::units::ByteSize;
use crate::{AddressRules, Extensible};

/// The disk space that a group of containers may use, and the addresses that they reach.
#[derive(Clone, Debug, Default, PartialEq, Eq, Extensible, Serialize, Deserialize)]
#[serde(default)]
pub struct Budget {
    /// The containers of a node that have the same value share `disk`.
    pub group: String,
    /// The space for their writable layers and their volumes.
    pub disk: ByteSize,
    /// The public addresses of the nodes, which are blocked like all private addresses.
    pub blocked: BTreeSet<IpAddr>,
    /// The addresses that are reachable even if they are private or blocked.
    pub allowed: Vec<AddressRange>,
}

impl Budget {
    /// Returns the rules for what a daemon fetches for the preview. Its containers have the same rules.
    #[must_use]
    pub fn address_rules(&self) -> AddressRules {
        let allowed = self.allowed.iter().map(AddressRange::subnet).collect();
        AddressRules::Internet { blocked: self.blocked.clone(), allowed }
    }

    /// Returns whether a container with this budget can stay when `current` is in force.
    #[must_use]
    pub fn satisfies(&self, current: &Self) -> bool {
        self.disk == current.disk && self.allowed == current.allowed && self.blocked.is_superset(&current.blocked)
    }
}
