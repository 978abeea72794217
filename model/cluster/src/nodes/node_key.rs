//! The key that identifies a node, and the hosts that claim to be the node.
//!
//! A copy of a node's disk has a valid certificate too. The cluster therefore stores the current key of each node.

use std::net::IpAddr;
use std::time::Duration;

use skep_encoding::Extensible;

use crate::Timestamp;
use crate::id::ids;
use crate::reboot::BootId;

/// The cluster forgets a refused host that has not tried to connect for this long.
pub const REFUSAL_LIFETIME: Duration = Duration::from_secs(90);

ids! {
    /// The first 128 bits of the SHA-256 of a public key.
    KeyId,
}

/// The key in a node's certificate.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Extensible)]
pub struct NodeKey {
    pub id: KeyId,
    /// The position among the keys of the node. The CA raises it with each renewal.
    pub generation: u32,
}

impl NodeKey {
    /// Returns whether a node whose current key is `self` has given up `other`.
    ///
    /// A later generation is never replaced: a renewal is in progress, or `self` is out of date.
    #[must_use]
    pub fn replaces(self, other: Self) -> bool {
        other.id != self.id && other.generation <= self.generation
    }

    #[must_use]
    pub const fn next_generation(self) -> u32 {
        self.generation.saturating_add(1)
    }
}

/// A running host that connects as a node. Hosts behind NAT share the address, and a copy of a host's memory
/// has the same boot ID.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Extensible)]
pub struct NodeHost {
    pub addr: IpAddr,
    pub boot: Option<BootId>,
}

/// A host that has a valid certificate of a node, but did not get a session.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Extensible)]
pub struct RefusedHost {
    pub host: NodeHost,
    pub key: NodeKey,
    /// The reason for the first refusal.
    pub reason: RefusalReason,
    /// The time of a recent attempt to connect.
    pub seen_at: Timestamp,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Extensible)]
pub enum RefusalReason {
    /// The node has replaced the host's key, or an admin has chosen another host.
    Replaced,
    /// Another host was connected with the same key. Either host may be the copy.
    Duplicate,
}

/// The stored facts that decide which host may act as a node.
#[derive(Clone, Debug, Default, PartialEq, Eq, Extensible)]
pub struct NodeTrust {
    /// The current key. `None` until the node's first session.
    pub key: Option<NodeKey>,
    /// The host that an admin has chosen. Until it has renewed the key, no other host may use that key.
    pub chosen: Option<NodeHost>,
    /// At most one host for each address. May include hosts that are gone: see [`Self::refused_at`].
    pub refused: Vec<RefusedHost>,
}

impl NodeTrust {
    #[must_use]
    pub fn has_replaced(&self, key: NodeKey) -> bool {
        self.key.is_some_and(|current| current.replaces(key))
    }

    #[must_use]
    pub fn is_current(&self, key: NodeKey) -> bool {
        self.key.is_some_and(|current| current.id == key.id)
    }

    /// Returns whether an admin has chosen another host than `host`.
    #[must_use]
    pub fn excludes(&self, host: NodeHost) -> bool {
        self.chosen.is_some_and(|chosen| chosen != host)
    }

    /// Returns the refused hosts that still try to connect at the time `now`.
    pub fn refused_at(&self, now: Timestamp) -> impl Iterator<Item = &RefusedHost> {
        self.refused.iter().filter(move |refused| now.end_of_wait(refused.seen_at, REFUSAL_LIFETIME).is_some())
    }

    /// Returns a refused host that may be the original, while the connected host is the copy.
    #[must_use]
    pub fn duplicate(&self, now: Timestamp) -> Option<&RefusedHost> {
        self.refused_at(now).find(|refused| refused.reason == RefusalReason::Duplicate)
    }

    /// Returns the current key if the node must renew it, because another host may have a key that still works.
    #[must_use]
    pub fn key_to_renew(&self) -> Option<NodeKey> {
        let is_shared = self.chosen.is_some() || self.refused.iter().any(|refused| !self.has_replaced(refused.key));
        self.key.filter(|_| is_shared)
    }
}
