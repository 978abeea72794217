//! The file with a node's swarm settings, next to its certificate.

use std::cmp::Ordering;
use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};
use std::path::Path;

use serde::{Deserialize, Serialize};
use skep_model::NodeId;
use skep_model::encoding::FORMAT_VERSION;
use skep_model::node_ports::NodePorts;
use skep_pki::NodeIdentity;

const FILE: &str = "state.json";
/// The file with the routes that this node serves, and their keys.
pub(super) const ROUTES_FILE: &str = "routes";
/// The name of [`FILE`] while the data of a node that has left is being deleted.
const DELETING: &str = "deleting";

#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct NodeStateFile {
    /// [`FORMAT_VERSION`]. A file with another format is refused.
    format: u8,
    pub(crate) node: NodeId,
    pub(crate) listen: SocketAddr,
    /// The address that this node advertises, as `host:port`. It is only `:port` if other nodes use
    /// the source address of this node's connection as the host.
    pub(crate) advertise: String,
    pub managers: Vec<String>,
    /// The IDs of the managers. Only they can tell this node a new address.
    pub(crate) manager_ids: BTreeSet<NodeId>,
    /// The network interfaces that had the addresses in this file, as far as these belong to this host.
    pub(crate) interfaces: BTreeMap<IpAddr, Interface>,
    /// The node's id in the Raft group. A new one is generated at each promotion.
    pub(crate) raft_id: u64,
    /// Whether the node is a member of the Raft group.
    pub(crate) in_raft: bool,
    /// The address of this node's data path. Empty to use the advertised address.
    pub(crate) data_path_addr: String,
    pub(crate) data_path_port: u16,
    /// Whether the cluster still lacks objects of the backup from which it is being restored.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(crate) is_restoring: bool,
}

/// A network interface, and all addresses that it had when it last had the one that the node uses.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Interface {
    name: String,
    addresses: BTreeSet<IpAddr>,
}

impl Interface {
    /// Returns whether the interface `name` has got `new` in place of `old`. A floating or a public address
    /// that it has had all along does not replace a private one.
    fn has_replaced(&self, old: IpAddr, name: &str, new: IpAddr) -> bool {
        let kind = |addr: IpAddr| (addr.is_ipv4(), super::address::is_private(addr));
        self.name == name && kind(old) == kind(new) && !self.addresses.contains(&new)
    }
}

impl NodeStateFile {
    pub(crate) fn new(
        node: NodeId,
        listen: SocketAddr,
        advertise: &str,
        managers: Vec<String>,
        data_path_addr: String,
        data_path_port: u16,
    ) -> Self {
        Self {
            format: FORMAT_VERSION,
            node,
            listen,
            advertise: advertise.to_owned(),
            managers,
            manager_ids: BTreeSet::new(),
            interfaces: BTreeMap::new(),
            raft_id: rand::random(),
            in_raft: false,
            data_path_addr,
            data_path_port,
            is_restoring: false,
        }
    }

    pub(crate) const fn bulk_port(&self) -> u16 {
        NodePorts::with_control(self.listen.port()).bulk
    }

    /// Returns the address of this node's WireGuard endpoint. Returns an empty string if the node
    /// has no fixed address: other nodes then use the source address of this node's connection
    /// instead.
    pub(crate) fn tunnel_addr(&self) -> String {
        if !self.data_path_addr.is_empty() {
            return self.data_path_addr.clone();
        }
        self.advertise.parse::<SocketAddr>().map_or_else(|_| String::new(), |addr| addr.ip().to_string())
    }

    /// Replaces each address that an interface has lost by the one that it has now, and records the interfaces.
    /// `host` has the addresses of the host. Returns whether an address has changed.
    ///
    /// An address that was never the host's own, such as that of a NAT gateway, stays.
    pub(crate) fn follow_interfaces(&mut self, host: &[(String, IpAddr)]) -> bool {
        let before = (self.listen, self.advertise.clone(), self.data_path_addr.clone());
        let known = std::mem::take(&mut self.interfaces);
        let mut follow = |old: IpAddr| {
            let successor =
                || host.iter().find(|(name, new)| known.get(&old).is_some_and(|it| it.has_replaced(old, name, *new)));
            let Some((name, addr)) = host.iter().find(|(_, addr)| *addr == old).or_else(successor) else {
                self.interfaces.extend(known.get(&old).map(|interface| (old, interface.clone())));
                return old;
            };
            let addresses = host.iter().filter(|(other, _)| other == name).map(|(_, addr)| *addr).collect();
            self.interfaces.insert(*addr, Interface { name: name.clone(), addresses });
            *addr
        };
        self.listen.set_ip(follow(self.listen.ip()));
        if let Ok(addr) = self.advertise.parse::<SocketAddr>() {
            self.advertise = SocketAddr::new(follow(addr.ip()), addr.port()).to_string();
        }
        if let Ok(addr) = self.data_path_addr.parse() {
            self.data_path_addr = follow(addr).to_string();
        }
        before != (self.listen, self.advertise.clone(), self.data_path_addr.clone())
    }

    pub(crate) fn load(dir: &Path) -> anyhow::Result<Option<Self>> {
        let path = dir.join(FILE);
        match std::fs::read(&path) {
            Ok(bytes) => {
                let damaged = |error| anyhow::anyhow!("cannot parse {}: {error}", path.display());
                check_format(&path, format_of(&bytes).map_err(damaged)?)?;
                serde_json::from_slice(&bytes).map(Some).map_err(damaged)
            }
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => Ok(None),
            Err(error) => Err(anyhow::anyhow!("cannot read {}: {error}", path.display())),
        }
    }

    pub(crate) fn save(&self, dir: &Path) -> std::io::Result<()> {
        skep_durable_file::create_directory(dir, 0o755)?;
        skep_durable_file::write(&dir.join(FILE), &serde_json::to_vec_pretty(self)?, 0o644)
    }

    /// Saves the files of a node that has just joined or created a swarm. This file comes last,
    /// because it makes the node a member.
    pub(super) fn save_with_identity(&self, dir: &Path, identity: &NodeIdentity) -> anyhow::Result<()> {
        identity.save(&dir.join("certificates"), None)?;
        Ok(self.save(dir)?)
    }

    /// Deletes the file, and the node's keys and Raft data next to it. Keeps `dir` if it contains
    /// anything else, such as a backup that was unpacked in the wrong place.
    pub(super) fn delete_with_node_data(dir: &Path) -> std::io::Result<()> {
        if !dir.exists() {
            return Ok(());
        }
        // End the membership in one step, so that a crash cannot leave a member without its keys.
        if dir.join(FILE).exists() {
            std::fs::rename(dir.join(FILE), dir.join(DELETING))?;
            skep_durable_file::sync_directory_of(&dir.join(DELETING))?;
        }
        for name in ["raft", "certificates"].iter().filter(|name| dir.join(name).exists()) {
            skep_host_files::removal::remove_tree(dir.join(name))?;
        }
        skep_durable_file::remove_unfinished(dir)?;
        for name in ["overlay.key", ROUTES_FILE, DELETING] {
            skep_durable_file::remove(&dir.join(name))?;
        }
        // This fails if the directory is not empty.
        drop(std::fs::remove_dir(dir));
        Ok(())
    }

    /// Completes a [`Self::delete_with_node_data`] that a crash has interrupted. Deletes no data if
    /// the node is a member again, for example because a backup was restored.
    ///
    /// Also deletes a cluster whose restore was interrupted.
    pub(super) fn finish_deletion(dir: &Path) -> std::io::Result<()> {
        if matches!(Self::load(dir), Ok(Some(state)) if state.is_restoring) {
            tracing::warn!("deleting a cluster whose restore was interrupted: repeat the restore");
            Self::delete_with_node_data(dir)
        } else if !dir.join(DELETING).exists() {
            Ok(())
        } else if dir.join(FILE).try_exists()? {
            skep_durable_file::remove(&dir.join(DELETING))
        } else {
            Self::delete_with_node_data(dir)
        }
    }
}

/// Checks the format that the file or directory at `path` states.
///
/// # Errors
///
/// Fails unless it is the format that this build reads.
pub fn check_format(path: &Path, format: u64) -> anyhow::Result<()> {
    let path = path.display();
    match format.cmp(&FORMAT_VERSION.into()) {
        Ordering::Equal => Ok(()),
        Ordering::Greater => anyhow::bail!(
            "{path} has format {format}, this version of skep reads {FORMAT_VERSION}: upgrade skep on this node"
        ),
        Ordering::Less => anyhow::bail!(
            "{path} is from a development build before Skep 0.1, and this version cannot read it. It was not changed: \
             use that build to copy your data out, and then start with an empty data root"
        ),
    }
}

/// Returns the format of the node's state in `dir`, or `None` if there is no readable state.
#[must_use]
pub fn state_format(dir: &Path) -> Option<u64> {
    format_of(&std::fs::read(dir.join(FILE)).ok()?).ok()
}

/// Reads only the format of a state file, because the other fields depend on it.
fn format_of(json: &[u8]) -> serde_json::Result<u64> {
    #[derive(Deserialize)]
    struct Header {
        format: u64,
    }
    serde_json::from_slice::<Header>(json).map(|header| header.format)
}

/// The name of the file with the encrypted [`KeyLock`], in the directory for certificates. The file
/// exists while the keys are encrypted.
pub(crate) const LOCK_FILE: &str = "swarm-node.lock";

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn state_of_a_development_build_is_refused_and_kept() {
        let dir = tempfile::tempdir().unwrap();
        std::fs::write(dir.path().join(FILE), r#"{"format": 1, "is_restoring": true}"#).unwrap();

        NodeStateFile::finish_deletion(dir.path()).unwrap();
        let error = NodeStateFile::load(dir.path()).unwrap_err().to_string();
        assert!(error.contains("from a development build"), "{error}");
    }

    #[test]
    fn advertised_address_follows_its_own_interface() {
        let host = |all: &[(&str, &str)]| {
            Vec::from_iter(all.iter().map(|(name, addr)| ((*name).to_owned(), addr.parse().unwrap())))
        };
        let new = |advertise| {
            NodeStateFile::new(
                NodeId::from_u128(1),
                "0.0.0.0:2377".parse().unwrap(),
                advertise,
                Vec::new(),
                String::new(),
                4789,
            )
        };
        let (mut state, mut behind_nat) = (new("10.0.0.1:2377"), new("192.0.2.1:2377"));
        for (addresses, has_changed) in [
            (&[("eth0", "10.9.0.1"), ("eth1", "10.0.0.1"), ("eth1", "10.0.0.200")][..], false),
            (&[("eth1", "10.0.0.200"), ("eth1", "198.51.100.1")], false),
            (&[("eth0", "10.9.0.1"), ("eth1", "fd00::1")], false),
            (&[("eth0", "10.9.0.1"), ("eth1", "10.0.0.7")], true),
        ] {
            assert_eq!(state.follow_interfaces(&host(addresses)), has_changed);
            assert!(!behind_nat.follow_interfaces(&host(addresses)));
        }
        assert_eq!(state.advertise, "10.0.0.7:2377");
    }
}
