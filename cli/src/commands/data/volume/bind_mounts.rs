//! Names the writable bind mounts of services, which the cluster neither moves nor backs up.

use skep_api_types::managed_volume::{BindMount, ManagedVolumeList};

use super::copies::VOLUMES_PATH;
use crate::client::Client;
use crate::output::escape_controls;

/// Lists the bind mounts on the node with this ID, or on all nodes. Returns `None` if there are none.
pub(crate) async fn describe(client: &Client, node: Option<&str>) -> anyhow::Result<Option<String>> {
    let ManagedVolumeList { mut bind_mounts, .. } = client.get(VOLUMES_PATH).await?;
    bind_mounts.retain(|mount| node.is_none_or(|id| id == mount.node_id));
    let describe = |BindMount { service, source, node, .. }: &BindMount| format!("{source} on {node} (of {service})");
    let list = bind_mounts.iter().map(describe).collect::<Vec<_>>().join(", ");
    Ok(Some(escape_controls(&list)).filter(|list| !list.is_empty()))
}
