//! Adds, updates and removes nodes.

use skep_model::backup::Location;
use skep_model::cluster::{LostVolume, describe_volume};
use skep_model::node::{DrainOptions, LogHandover, NodeRemoval, RemovalRequest};
use skep_model::operation::OperationResult;
use skep_model::{Availability, ClusterVersion, Node, NodeId, NodeRole, NodeSpec, NodeState, ObjectKey, Timestamp};
use skep_tables::{Key, Tables, Transaction};

use crate::managed_volumes::{Catalog, bind_mounts, choice, derive_id, target, trash};
use crate::nodes::drain;
use crate::nodes::quorum::Quorum;
use crate::outcome::{ControlError, ControlErrorKind, Outcome};

/// Maximum number of nodes that have joined but never connected. At this limit, the leader rejects
/// further joins. Nodes that join at the same moment can exceed the limit slightly.
const UNCONNECTED_NODES_MAX: usize = 1000;
/// Maximum number of lost volumes that the cluster remembers. It forgets the oldest first.
const LOST_VOLUMES_MAX: usize = 100;
/// The same for nodes whose logs were lost.
const LOST_LOGS_MAX: usize = 20;

/// Adds a node that has presented a valid join token.
pub(crate) fn admit(
    tables: &Tables,
    tx: &mut Transaction,
    mut node: Node,
    supported: ClusterVersion,
) -> Result<Outcome, ControlError> {
    tables.cluster().map_or(Ok(()), |cluster| cluster.version.admit(supported)).map_err(ControlError::invalid)?;
    let unconnected = tables.nodes.find(Key::Unconnected).count();
    if unconnected >= UNCONNECTED_NODES_MAX {
        return Err(ControlError::new(
            ControlErrorKind::Conflict,
            format!(
                "cannot add a node: {unconnected} nodes have joined but never connected; remove them with 'node rm' \
                 and rotate the join tokens"
            ),
        ));
    }
    let id = node.id;
    node.description.cluster_version = supported;
    tx.create(node);
    Ok(Outcome::Created(id.to_string()))
}

/// Replaces the spec of a node. A change of its role or availability cancels its drain and its removal.
pub(crate) fn update(
    tables: &Tables,
    quorum: &Quorum,
    tx: &mut Transaction,
    id: NodeId,
    version: u64,
    spec: NodeSpec,
) -> Result<Outcome, ControlError> {
    let before = tables.nodes.get(id).ok_or_else(|| ControlError::not_found("node", id))?;
    ControlError::check_version("node", version, &before.meta)?;
    let mut node = Node { spec, ..Node::clone(before) };
    if before.spec.role == NodeRole::Manager && node.spec.role == NodeRole::Worker {
        demote(tables, quorum, &mut node)?;
    }
    if before.spec.role == NodeRole::Worker && node.spec.role == NodeRole::Manager {
        check_promotion(tables, &node, tx.at)?;
    }
    // A node stays active while its volumes and tasks move away, so activating it changes nothing in its spec.
    let is_activated = node.spec == before.spec && node.spec.availability == Availability::Active;
    if is_activated || (before.spec.role, before.spec.availability) != (node.spec.role, node.spec.availability) {
        node.removal = None;
        node.evacuation = None;
    }
    // Docker's clients only know this way to drain a node. They cannot learn of a failure, so the drain is forced.
    if node.is_drained() && !before.is_drained() && !drain::moves(tables, &node).is_empty() {
        let new = derive_id(tables, format_args!("drain {id}"));
        node = drain::begin(tables, &node, new, DrainOptions { force: true, ..DrainOptions::DEFAULT }, None, tx.at);
    }
    tx.update(node);
    Ok(Outcome::Done)
}

/// Fails while two hosts claim to be the node. The connected host may be the copy.
pub(super) fn check_promotion(tables: &Tables, node: &Node, now: Timestamp) -> Result<(), ControlError> {
    let Some(duplicate) = node.trust.duplicate(now) else { return Ok(()) };
    Err(ControlError::invalid(format!(
        "cannot promote node {}: the hosts at {} and {} both claim to be this node. Choose one with 'skep node trust {} \
         ADDRESS'",
        node.display_name(),
        node.status.addr,
        duplicate.host.addr,
        command_argument(tables, node)
    )))
}

/// Makes a manager a worker that is not promoted automatically. Fails if the quorum needs it.
pub(crate) fn demote(tables: &Tables, quorum: &Quorum, node: &mut Node) -> Result<(), ControlError> {
    quorum.check_demotion(tables, node.id)?;
    node.spec.role = NodeRole::Worker;
    node.spec.auto_promote = false;
    Ok(())
}

/// Drains a node, and stores the request for [`crate::nodes::node_removal`]. `new` is the ID for the drain.
pub(crate) fn start_removal(
    tables: &Tables,
    tx: &mut Transaction,
    new: u128,
    id: NodeId,
    request: RemovalRequest,
    move_volumes: bool,
) -> Result<Outcome, ControlError> {
    let mut node = Node::clone(tables.nodes.get(id).ok_or_else(|| ControlError::not_found("node", id))?);
    if id == request.requested_on {
        let name = node.display_name();
        return Err(ControlError::invalid(format!(
            "cannot remove the local node {name}: run the command on another manager"
        )));
    }
    if let Some(NodeRemoval::InProgress(running)) = &node.removal
        && running.force == request.force
        && running.protects_data == request.protects_data
        && running.timeout == request.timeout
    {
        return Ok(Outcome::Created(running.operation.to_string()));
    }
    if !request.discards_data() {
        check_copies(tables, &node)?;
    }
    if move_volumes {
        check_bind_mounts(tables, &node, request.discards_data())?;
    } else {
        check_volumes(tables, &node, request.discards_data())?;
    }
    if move_volumes || !request.force {
        let options = DrainOptions { move_volumes, force: request.force, timeout: request.timeout };
        return drain::start(tables, tx, new, id, options, Some(request));
    }
    node.evacuation = None;
    node.spec.availability = Availability::Drain;
    let operation = request.operation;
    node.removal = Some(NodeRemoval::InProgress(request));
    tx.update(node);
    Ok(Outcome::Created(operation.to_string()))
}

pub(crate) fn first_log_handover(tables: &Tables, id: NodeId) -> LogHandover {
    let is_down = tables
        .nodes
        .get(id)
        .is_none_or(|node| node.status.state == NodeState::Down || node.description.hostname.is_empty());
    if is_down { LogHandover::GivenUp } else { LogHandover::Pending }
}

/// Lets a removal go on after the handover of the node's logs, or ends it if that has failed.
pub(crate) fn end_log_handover(tables: &Tables, tx: &mut Transaction, id: NodeId, error: Option<String>) -> Outcome {
    let Some(node) = tables.nodes.get(id) else { return Outcome::Done };
    let Some(NodeRemoval::InProgress(request)) = &node.removal else { return Outcome::Done };
    let removal = match &error {
        Some(error) if !request.force => NodeRemoval::Failed(format!(
            "cannot fetch the logs of {}: {error}. The node was not removed, but gets no new tasks. Try again, or give \
             up the logs with --force",
            node.display_name()
        )),
        Some(_) => NodeRemoval::InProgress(RemovalRequest { log_handover: LogHandover::GivenUp, ..request.clone() }),
        None => NodeRemoval::InProgress(RemovalRequest { log_handover: LogHandover::Done, ..request.clone() }),
    };
    if let NodeRemoval::Failed(cause) = &removal {
        crate::operations::end(tables, tx, request.operation, OperationResult::Failed(cause.clone()));
    }
    tx.update(Node { removal: Some(removal), ..Node::clone(node) });
    Outcome::Done
}

/// Removes a worker at once, for Docker's API. Fails if the node has data, even with `force`.
pub(crate) fn remove(tables: &Tables, tx: &mut Transaction, id: NodeId, force: bool) -> Result<Outcome, ControlError> {
    let node = tables.nodes.get(id).ok_or_else(|| ControlError::not_found("node", id))?;
    let refuse = |message: String| Err(ControlError::new(ControlErrorKind::Invalid, message));
    if node.raft.is_some() || node.spec.role == NodeRole::Manager {
        return refuse(format!(
            "node {id} is a cluster manager and is a member of the raft cluster. It must be demoted to worker before removal"
        ));
    }
    if node.status.state == NodeState::Ready && !force {
        return refuse(format!("node {id} is not down: make it leave the cluster first, or use --force"));
    }
    check_volumes(tables, node, false)?;
    check_copies(tables, node)?;
    delete(tables, tx, node)?;
    Ok(Outcome::Done)
}

/// Fails if the node has the backups, or copies in the trash.
pub(super) fn check_copies(tables: &Tables, node: &Node) -> Result<(), ControlError> {
    let argument = command_argument(tables, node);
    let trash = Vec::from_iter(trash::on_node(tables, node.id).into_keys());
    if !trash.is_empty() && node.status.state == NodeState::Ready {
        return Err(ControlError::invalid(format!(
            "node {} has copies in the trash, which could no longer be recovered: see 'skep volume trash', and delete \
             them with 'skep volume rm --trash --on {argument} {}'",
            node.display_name(),
            trash.join(" ")
        )));
    }
    let removed = trash::removed_volumes(tables, node.id);
    if !removed.is_empty() {
        return Err(ControlError::invalid(format!(
            "the trash of node {} has the latest data of {}. Bring the node back to restore it, or give it up with \
             'skep node rm --discard-data {argument}'",
            node.display_name(),
            removed.join(", ")
        )));
    }
    if let Some(Location::Directory { node: holder, path }) = target(tables).map(|target| &target.location)
        && *holder == node.id
    {
        return Err(ControlError::invalid(format!(
            "node {} has the backups, in {path}: copy that directory elsewhere, and choose the copy with \
             'skep backup init --replace --key-file FILE TARGET'. With 'skep node rm --discard-data', the cluster loses them",
            node.display_name()
        )));
    }
    Ok(())
}

fn check_bind_mounts(tables: &Tables, node: &Node, discards_data: bool) -> Result<(), ControlError> {
    if discards_data {
        Ok(())
    } else {
        bind_mounts::check_node_is_free(tables, node, "--discard-data to let these services go on without the files")
    }
}

/// Fails if the node's volumes or bind mounts have the data of services, unless `discards_data` is set.
pub(crate) fn check_volumes(tables: &Tables, node: &Node, discards_data: bool) -> Result<(), ControlError> {
    let lost = if discards_data { Vec::new() } else { volumes_of_services(tables, node, Timestamp::NEVER) };
    if lost.is_empty() {
        return check_bind_mounts(tables, node, discards_data);
    }
    let volumes: Vec<String> = lost.iter().map(|lost| describe_volume(&lost.volume, &lost.services)).collect();
    let name = node.display_name();
    let argument = command_argument(tables, node);
    let safe_way = match node.status.state {
        NodeState::Ready => format!("Move them with 'skep node rm --move-volumes {argument}'"),
        NodeState::Down | NodeState::Unknown => "They cannot be moved while it is down".to_owned(),
    };
    Err(ControlError::invalid(format!(
        "node {name} has volumes with the data of services: {}. {safe_way}. 'skep node rm --discard-data {argument}' \
         gives them up: {}",
        volumes.join(", "),
        choice::removal_consequences(&Catalog::new(tables), node).join("; ")
    )))
}

/// Returns the word that selects a node in a command: its name, or its ID if others have the same name.
pub(crate) fn command_argument(tables: &Tables, node: &Node) -> String {
    let has_namesake =
        tables.nodes.find(Key::Hostname(node.description.hostname.clone())).any(|other| other.id != node.id);
    if has_namesake { node.id.to_string() } else { node.display_name() }
}

/// Deletes a worker, and records the volumes that are lost with it.
pub(crate) fn delete(tables: &Tables, tx: &mut Transaction, node: &Node) -> Result<(), ControlError> {
    let id = node.id;
    let mut cluster = tables.cluster().ok_or_else(ControlError::no_leader)?.as_ref().clone();
    // The services of a volume that can be recovered wait, and their tasks show the reason.
    let catalog = Catalog::new(tables);
    let lost = volumes_of_services(tables, node, tx.at).into_iter();
    cluster.lost_volumes.extend(lost.filter(|lost| !catalog.is_recoverable(&lost.volume, id)));
    cluster.lost_volumes.drain(..cluster.lost_volumes.len().saturating_sub(LOST_VOLUMES_MAX));
    let has_handed_over =
        matches!(&node.removal, Some(NodeRemoval::InProgress(request)) if request.log_handover == LogHandover::Done);
    if !has_handed_over && !node.description.hostname.is_empty() {
        cluster.lost_logs.push((node.display_name(), tx.at));
        cluster.lost_logs.drain(..cluster.lost_logs.len().saturating_sub(LOST_LOGS_MAX));
    }
    cluster.removed_nodes.insert(id);
    tx.update(cluster);
    for attachment in tables.attachments.find(Key::Node(id)) {
        tx.delete(ObjectKey::NetworkAttachment(attachment.id), attachment.meta.version);
    }
    tx.delete(ObjectKey::Node(id), node.meta.version);
    Ok(())
}

/// Returns the volumes that services would lose with the node.
fn volumes_of_services(tables: &Tables, node: &Node, now: Timestamp) -> Vec<LostVolume> {
    let volumes = Catalog::new(tables).data_on(node).into_iter();
    volumes
        .map(|(volume, services)| LostVolume { volume, services, node: node.display_name(), removed_at: now })
        .collect()
}

#[cfg(test)]
mod tests {
    use skep_model::node::testing;

    use super::*;

    fn join(tables: &mut Tables) -> Result<(), ControlError> {
        let mut tx = Transaction::new(Timestamp::NEVER);
        admit(tables, &mut tx, Node::new(NodeId::random(), NodeSpec::default()), ClusterVersion::LATEST)?;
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
    fn engine_api_only_deletes_a_ready_node_by_force() {
        let mut tables = Tables::default();
        let mut tx = Transaction::new(Timestamp::NEVER);
        tx.create(testing::node(1));
        tables.apply_for_test(1, tx).unwrap();
        let refused = remove(&tables, &mut Transaction::new(Timestamp::NEVER), NodeId::from_u128(1), false);
        assert!(refused.unwrap_err().message.contains("not down"));
    }

    #[test]
    fn demotion_ends_automatic_promotion() {
        let mut tables = Tables::default();
        let mut tx = Transaction::new(Timestamp::NEVER);
        tx.create(testing::node(1));
        let raft = Some(skep_model::node::RaftMember { raft_id: 2, addr: String::new() });
        tx.create(Node { raft, spec: NodeSpec { role: NodeRole::Manager, ..NodeSpec::default() }, ..testing::node(2) });
        let quorum = Quorum { voters: [2].into(), reachable: [2].into(), ..Quorum::default() };
        tables.apply_for_test(1, tx).unwrap();
        let id = NodeId::from_u128(1);
        for (role, is_kept) in [(NodeRole::Worker, true), (NodeRole::Manager, true), (NodeRole::Worker, false)] {
            let mut tx = Transaction::new(Timestamp::NEVER);
            update(
                &tables,
                &quorum,
                &mut tx,
                id,
                tables.index,
                NodeSpec { role, auto_promote: true, ..NodeSpec::default() },
            )
            .unwrap();
            tables.apply_for_test(tables.index + 1, tx).unwrap();
            assert_eq!(tables.nodes.get(id).unwrap().spec.auto_promote, is_kept);
        }
    }
}
