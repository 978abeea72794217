//! Adds, updates and removes nodes.

use std::collections::BTreeSet;

use skep_model::cluster::{LostVolume, removal_refusal};
use skep_model::node::{AUTO_PROMOTE_LABEL, NodeStatus};
use skep_model::{
    Availability, Meta, Node, NodeDescription, NodeId, NodeRole, NodeSpec, NodeState, ObjectKey, Timestamp,
};
use skep_raft_store::{Tables, Transaction};

use super::{ControlError, ControlErrorKind, Outcome};
use crate::orchestrator::local_volumes::display_name;
use crate::orchestrator::volume_copies::services_of_volume;

/// Maximum number of nodes that have joined but never connected. At this limit, the leader rejects
/// further joins. Nodes that join at the same moment can exceed the limit slightly.
const UNCONNECTED_NODES_MAX: usize = 1000;
/// Maximum number of lost volumes that the cluster remembers. It forgets the oldest first.
const LOST_VOLUMES_MAX: usize = 100;

/// Adds a node that has presented a valid join token.
pub(super) fn admit(
    tables: &Tables,
    tx: &mut Transaction,
    id: NodeId,
    role: NodeRole,
    availability: Availability,
) -> Result<Outcome, ControlError> {
    let unconnected = tables.nodes.iter().filter(|node| !node.has_connected()).count();
    if unconnected >= UNCONNECTED_NODES_MAX {
        return Err(ControlError::new(
            ControlErrorKind::Conflict,
            format!(
                "cannot add a node: {unconnected} nodes have joined but never connected; remove them with 'node rm' \
                 and rotate the join tokens"
            ),
        ));
    }
    tx.create(Node {
        id,
        meta: Meta::default(),
        spec: NodeSpec { role, availability, ..NodeSpec::default() },
        description: NodeDescription::default(),
        status: NodeStatus::default(),
        raft: None,
        bulk_port: 0,
        volume_uses: BTreeSet::new(),
    });
    Ok(Outcome::Created(id.to_string()))
}

pub(super) fn update(
    tables: &Tables,
    tx: &mut Transaction,
    id: NodeId,
    version: u64,
    mut spec: NodeSpec,
) -> Result<Outcome, ControlError> {
    let node = tables.nodes.get(id).ok_or_else(|| ControlError::not_found("node", id))?;
    ControlError::check_version("node", version, &node.meta)?;
    let mut node = (**node).clone();
    if node.spec.role == NodeRole::Manager && spec.role == NodeRole::Worker {
        spec.labels.remove(AUTO_PROMOTE_LABEL);
    }
    node.spec = spec;
    tx.update(node);
    Ok(Outcome::Done)
}

/// Fails if demoting node `id` would leave the swarm without a manager or without a quorum. Only
/// the Raft members in `voters` count, not managers that are still joining. `reachable` are the
/// members that answer the leader.
pub(super) fn check_demotion(
    tables: &Tables,
    id: NodeId,
    voters: &BTreeSet<u64>,
    reachable: &BTreeSet<u64>,
) -> Result<(), ControlError> {
    if tables.nodes.get(id).is_none_or(|node| node.spec.role != NodeRole::Manager) {
        return Ok(());
    }
    let is_in =
        |members: &BTreeSet<u64>, node: &Node| node.raft.as_ref().is_some_and(|raft| members.contains(&raft.raft_id));
    let managers = tables.nodes.iter().filter(|node| is_in(voters, node) && node.spec.role == NodeRole::Manager);
    let rest: Vec<_> = managers.filter(|node| node.id != id).collect();
    if rest.is_empty() {
        return Err(ControlError::new(
            ControlErrorKind::Invalid,
            format!("attempting to demote the last manager of the swarm (node {id}): promote another node first"),
        ));
    }
    let ready = rest.iter().filter(|node| is_in(reachable, node)).count();
    if ready < rest.len() / 2 + 1 {
        return Err(ControlError::new(
            ControlErrorKind::Invalid,
            format!(
                "without node {id} only {ready} of {} managers would be reachable, and the swarm would lose its \
                 majority: restart the unreachable managers, or demote them first",
                rest.len()
            ),
        ));
    }
    Ok(())
}

pub(super) fn remove(tables: &Tables, tx: &mut Transaction, id: NodeId, force: bool) -> Result<Outcome, ControlError> {
    let node = tables.nodes.get(id).ok_or_else(|| ControlError::not_found("node", id))?;
    let refuse = |message: String| Err(ControlError::new(ControlErrorKind::Invalid, message));
    if node.raft.is_some() || node.spec.role == NodeRole::Manager {
        return refuse(format!(
            "node {id} is a cluster manager and is a member of the raft cluster. It must be demoted to worker before removal"
        ));
    }
    if node.status.state == NodeState::Ready && !force {
        return refuse(format!("node {id} is not down: make it leave the swarm first, or use --force"));
    }
    let lost = volumes_of_services(tables, node, tx.at);
    if !lost.is_empty() && !force {
        let volumes = lost.iter().map(|lost| (lost.volume.as_str(), &lost.services));
        return refuse(removal_refusal(&display_name(node), volumes));
    }
    let mut cluster = tables.cluster().ok_or_else(ControlError::no_leader)?.as_ref().clone();
    cluster.lost_volumes.extend(lost);
    cluster.lost_volumes.drain(..cluster.lost_volumes.len().saturating_sub(LOST_VOLUMES_MAX));
    cluster.removed_nodes.insert(id);
    tx.update(cluster);
    for attachment in tables.attachments.iter().filter(|attachment| attachment.node == id) {
        tx.delete(ObjectKey::NetworkAttachment(attachment.id), attachment.meta.version);
    }
    tx.delete(ObjectKey::Node(id), node.meta.version);
    Ok(Outcome::Done)
}

/// Returns the volumes that services would lose with the node.
fn volumes_of_services(tables: &Tables, node: &Node, now: Timestamp) -> Vec<LostVolume> {
    let volumes = node.description.volumes.iter().filter(|volume| !volume.has_device).map(|volume| LostVolume {
        volume: volume.name.clone(),
        services: services_of_volume(tables, node, &volume.name),
        node: display_name(node),
        removed_at: now,
    });
    volumes.filter(|volume| !volume.services.is_empty()).collect()
}

#[cfg(test)]
mod tests {
    use skep_model::node::testing;

    use super::*;
    use crate::dispatcher::heartbeat_period;

    fn join(tables: &mut Tables) -> Result<(), ControlError> {
        let mut tx = Transaction::new(Timestamp::NEVER);
        admit(tables, &mut tx, NodeId::random(), NodeRole::Worker, Availability::Active)?;
        tables.apply_for_test(tables.index + 1, tx).map_err(Into::into)
    }

    fn swarm_at_the_limit() -> Tables {
        let mut tables = Tables::default();
        (0..UNCONNECTED_NODES_MAX).for_each(|_| join(&mut tables).unwrap());
        tables
    }

    #[test]
    fn number_of_nodes_that_never_connected_is_limited() {
        let mut tables = swarm_at_the_limit();
        assert_eq!(join(&mut tables).unwrap_err().reason, ControlErrorKind::Conflict);

        let mut connected = Node::clone(tables.nodes.iter().next().unwrap());
        connected.status.addr = "10.0.0.1".into();
        let mut tx = Transaction::new(Timestamp::NEVER);
        tx.update(connected);
        tables.apply_for_test(tables.index + 1, tx).unwrap();
        join(&mut tables).unwrap();
    }

    #[test]
    fn nodes_that_never_connected_do_not_slow_down_heartbeats() {
        assert_eq!(heartbeat_period(&swarm_at_the_limit()), heartbeat_period(&Tables::default()));
    }

    #[test]
    fn demotion_ends_automatic_promotion() {
        let mut tables = Tables::default();
        let mut tx = Transaction::new(Timestamp::NEVER);
        tx.create(testing::node(1));
        tables.apply_for_test(1, tx).unwrap();
        let id = NodeId::from_u128(1);
        for (role, is_kept) in [(NodeRole::Worker, true), (NodeRole::Manager, true), (NodeRole::Worker, false)] {
            let labels = [(AUTO_PROMOTE_LABEL.to_owned(), "true".to_owned())].into();
            let mut tx = Transaction::new(Timestamp::NEVER);
            update(&tables, &mut tx, id, tables.index, NodeSpec { role, labels, ..NodeSpec::default() }).unwrap();
            tables.apply_for_test(tables.index + 1, tx).unwrap();
            assert_eq!(tables.nodes.get(id).unwrap().spec.labels.contains_key(AUTO_PROMOTE_LABEL), is_kept);
        }
    }
}
