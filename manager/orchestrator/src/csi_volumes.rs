//! Decides to which nodes each cluster volume is published, depending on the tasks that use it.
//!
//! A volume is published to a node as long as an unfinished task that uses the volume is assigned
//! to that node. Tasks on lost nodes do not count. Whether the volume can be detached from a lost
//! node depends on the storage driver.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use skep_model::NodeId;
use skep_model::csi_volume::{CsiVolume, PublishState, PublishStatus};
use skep_model::id::CsiVolumeId;
use skep_tables::Transaction;

use super::placement::uses_node_resources;
use super::{ClusterSnapshot, TaskChange};

/// Updates the publish status of each cluster volume to match the nodes whose tasks use the volume.
pub(super) fn update_publish_status(
    cluster: &ClusterSnapshot<'_>,
    changes: &[TaskChange],
    transaction: &mut Transaction,
) {
    if cluster.tables.csi_volumes.is_empty() {
        return;
    }
    let mut users: BTreeMap<CsiVolumeId, BTreeSet<NodeId>> = BTreeMap::new();
    for change in changes.iter().filter(|change| uses_node_resources(change)) {
        let Some(node) = change.task.node_id.filter(|&node| !cluster.is_lost(node)) else { continue };
        for attachment in &change.task.volumes {
            users.entry(attachment.id).or_default().insert(node);
        }
    }
    let no_users = BTreeSet::new();
    for volume in cluster.tables.csi_volumes.iter() {
        let nodes = users.get(&volume.id).unwrap_or(&no_users);
        let statuses = statuses(cluster, volume, nodes);
        if statuses != volume.publish_status {
            transaction.update(CsiVolume { publish_status: statuses, ..CsiVolume::clone(volume) });
        }
    }
}

fn statuses(cluster: &ClusterSnapshot<'_>, volume: &Arc<CsiVolume>, users: &BTreeSet<NodeId>) -> Vec<PublishStatus> {
    let mut statuses = volume.publish_status.clone();
    for status in &mut statuses {
        let is_member = cluster.tables.nodes.contains(status.node);
        status.state = match status.state {
            PublishState::Published if !users.contains(&status.node) => PublishState::PendingNodeUnpublish,
            // No task needs the volume on this node any more. The node never received the volume,
            // so it has nothing to unpublish. But the storage driver's controller may have
            // published it already, and must undo that.
            PublishState::PendingPublish if !users.contains(&status.node) => PublishState::PendingControllerUnpublish,
            state => state,
        };
        // A removed node will never report that it has unpublished the volume. Treat its removal as
        // the user's confirmation that the node no longer uses the volume.
        if status.state == PublishState::PendingNodeUnpublish && !is_member {
            status.state = PublishState::PendingControllerUnpublish;
        }
    }
    for &node in users.iter().filter(|&&node| volume.status_on(node).is_none()) {
        let driver =
            cluster.tables.nodes.get(node).and_then(|node| node.description.csi_driver(&volume.spec.driver.name));
        let csi_node_id = driver.map(|driver| driver.node_id.clone()).unwrap_or_default();
        let state = PublishState::PendingPublish;
        let publish_context = BTreeMap::new();
        statuses.push(PublishStatus { node, csi_node_id, state, publish_context });
    }
    statuses
}
