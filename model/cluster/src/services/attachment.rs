//! Standalone containers attached to networks of the swarm. Each has its own address while it runs.

use std::net::Ipv4Addr;

use skep_encoding::Extensible;

use crate::id::{AttachmentId, NetworkId, NodeId};
use crate::meta::Meta;
use crate::subnet::Subnet;

/// Maximum number of attachments per node.
pub const PER_NODE_MAX: usize = 4096;
const NAMES_MAX: usize = 64;
const NAME_CHARS_MAX: usize = 253;
/// Maximum size of all names of an attachment, in bytes. Every node in the network stores them.
const NAMES_LEN_MAX: usize = 2048;

/// The stored attachment of a standalone container to a network.
#[derive(Clone, Debug, PartialEq, Eq, Extensible)]
pub struct NetworkAttachment {
    pub id: AttachmentId,
    pub meta: Meta,
    pub node: NodeId,
    /// The container's ID on its node.
    pub container: String,
    pub network: NetworkId,
    pub address: Ipv4Addr,
    /// The container's DNS names in this network. The container name comes first.
    pub names: Vec<String>,
}

/// A node's request to attach a container to a network. The node generates the ID, so that requests
/// can be repeated safely.
#[derive(Clone, Debug, PartialEq, Eq, Extensible)]
pub struct AttachmentRequest {
    pub id: AttachmentId,
    pub container: String,
    /// The name or ID of the network.
    pub network: String,
    pub names: Vec<String>,
    /// The requested address, or `None` for any free one.
    pub address: Option<Ipv4Addr>,
}

/// The reply to an [`AttachmentRequest`]: the address of the container, and the settings of its
/// network.
#[derive(Clone, Debug, PartialEq, Eq, Extensible)]
pub struct AttachmentGrant {
    pub id: AttachmentId,
    pub network: NetworkId,
    pub network_name: String,
    pub subnet: Subnet,
    pub gateway: Ipv4Addr,
    pub internal: bool,
    pub address: Ipv4Addr,
}

impl AttachmentRequest {
    /// Checks everything that does not depend on the existing networks.
    pub fn validate(&self) -> Result<(), String> {
        let is_valid_name = |name: &String| !name.is_empty() && name.chars().count() <= NAME_CHARS_MAX;
        if self.container.is_empty() || self.container.len() > NAME_CHARS_MAX {
            return Err("the container's id is missing or too long".into());
        }
        if self.names.len() > NAMES_MAX || !self.names.iter().all(is_valid_name) {
            return Err(format!(
                "a container has at most {NAMES_MAX} names in a network, of 1 to {NAME_CHARS_MAX} characters"
            ));
        }
        if self.names.iter().map(String::len).sum::<usize>() > NAMES_LEN_MAX {
            return Err(format!("the names of a container in a network have more than {NAMES_LEN_MAX} bytes in total"));
        }
        Ok(())
    }
}
