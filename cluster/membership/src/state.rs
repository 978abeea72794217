//! The file with a node's swarm settings, next to its certificate.

use std::net::SocketAddr;
use std::path::Path;

use serde::{Deserialize, Serialize};
use skep_model::NodeId;
use skep_pki::NodeIdentity;

const FILE: &str = "state.json";
/// The file with the routes that this node serves, and their keys.
pub(super) const ROUTES_FILE: &str = "routes";
/// The name of [`FILE`] while the data of a node that has left is being deleted.
const DELETING: &str = "deleting";
/// The version of the file format. Newer formats are rejected.
const FORMAT: u32 = 1;

#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct NodeStateFile {
    format: u32,
    pub(crate) node: NodeId,
    pub(crate) listen: SocketAddr,
    /// The address that this node advertises, as `host:port`. It is only `:port` if other nodes use
    /// the source address of this node's connection as the host.
    pub(crate) advertise: String,
    pub managers: Vec<String>,
    /// The node's id in the Raft group. A new one is generated at each promotion.
    pub(crate) raft_id: u64,
    /// Whether the node is a member of the Raft group.
    pub(crate) in_raft: bool,
    /// The address of this node's data path. Empty to use the advertised address.
    #[serde(default)]
    pub(crate) data_path_addr: String,
    pub(crate) data_path_port: u16,
    /// Whether the cluster still lacks objects of the backup from which it is being restored.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(crate) is_restoring: bool,
}

impl NodeStateFile {
    pub(crate) fn new(
        node: NodeId,
        listen: SocketAddr,
        advertise: &str,
        managers: Vec<String>,
        (data_path_addr, data_path_port): (String, u16),
    ) -> Self {
        Self {
            format: FORMAT,
            node,
            listen,
            advertise: advertise.to_owned(),
            managers,
            raft_id: rand::random(),
            in_raft: false,
            data_path_addr,
            data_path_port,
            is_restoring: false,
        }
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

    pub(crate) fn load(dir: &Path) -> anyhow::Result<Option<Self>> {
        let path = dir.join(FILE);
        match std::fs::read(&path) {
            Ok(bytes) => {
                let damaged = |error| anyhow::anyhow!("cannot parse {}: {error}", path.display());
                let state: serde_json::Value = serde_json::from_slice(&bytes).map_err(damaged)?;
                // Check the format first, as newer files may have other fields.
                let format = state["format"].as_u64().unwrap_or(0);
                anyhow::ensure!(
                    format <= FORMAT.into(),
                    "{} has format {format}, this version of skep reads up to {FORMAT}: upgrade skep on this node",
                    path.display()
                );
                serde_json::from_value(state).map(Some).map_err(damaged)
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
