//! Moves the volumes of a node away, one group at a time, and then drains or removes the node.
//!
//! The node stays active until then. If a move fails, its service can therefore start there again.

use std::collections::BTreeMap;

use skep_model::managed_volume::VolumeCopy;
use skep_model::node::{Evacuation, NodeRemoval, RemovalRequest};
use skep_model::units::ByteSize;
use skep_model::volume_operation::{Phase, Request};
use skep_model::{Availability, Extensible, Node, NodeId, NodeState, OperationId, Timestamp, VolumeOperation};
use skep_tables::{Key, Tables, Transaction};

use super::catalog::{Catalog, derive_id, stored};
use super::choice::is_replica;
use super::group::Group;
use super::start;
use crate::outcome::{ControlError, Outcome};
use crate::plan::wakeup::NextWakeup;

/// The treatment of the volumes on a node that is drained.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Extensible)]
pub enum DrainMode {
    /// The drain fails if the node has volumes that services need.
    Refuse,
    Move,
    /// The tasks with volumes stop, and wait for the node.
    Leave,
    /// Like `Move`, but the tasks that need a bind mount of the node stop, and wait for it.
    MoveOrLeave,
}

/// Returns the copies that services could not do without if a node were drained.
fn in_the_way<'a>(tables: &'a Tables, node: &Node) -> Vec<(String, &'a VolumeCopy)> {
    let is_needed = |copy: &&VolumeCopy| {
        let can_start_empty =
            |name: &str| tables.services.by_name(name).is_some_and(|service| service.spec.fresh_volumes);
        copy.users.is_empty() || copy.users.iter().any(|user| is_replica(&user.slot) && !can_start_empty(&user.service))
    };
    let copy = |name: &str| stored(tables, name)?.current_on(node.id).filter(is_needed);
    Catalog::new(tables).data_on(node).into_keys().filter_map(|name| copy(&name).map(|copy| (name, copy))).collect()
}

/// Returns the request that moves a copy to the best other node.
fn move_away(tables: &Tables, name: &str, copy: &VolumeCopy) -> Result<Request, ControlError> {
    let refused = |reason| ControlError::invalid(format!("cannot move volume {name}: {reason}"));
    let to = Group::of(tables, name, copy).best_node(tables, Some(copy.node)).map_err(refused)?.id;
    let request = Request::Move { volume: name.to_owned(), from: copy.node, to, rate: ByteSize(0), is_return: false };
    start::prepare(tables, &request).map_err(|error| ControlError::invalid(error.message))?;
    Ok(request)
}

/// Returns the moves of the volumes on a node that have somewhere to go, by their names. The volume of one replica among
/// several stays, because the others keep serving.
pub(crate) fn possible_moves(tables: &Tables, node: &Node) -> BTreeMap<String, Result<Request, ControlError>> {
    let is_only_replica = |copy: &VolumeCopy| {
        let services = copy.services().into_iter().filter_map(|name| tables.services.by_name(&name));
        let mut tasks = services.flat_map(|service| tables.tasks_of_service(service.id));
        !copy.users.is_empty() && !tasks.any(|task| task.is_runnable() && task.node_id.is_some_and(|id| id != node.id))
    };
    let copies = in_the_way(tables, node).into_iter().filter(|(_, copy)| is_only_replica(copy));
    copies.map(|(name, copy)| (name.clone(), move_away(tables, &name, copy))).collect()
}

/// Returns the node, marked for an evacuation. Fails if one of its volumes has nowhere to go.
pub(crate) fn begin(
    tables: &Tables,
    node: &Node,
    batch: u128,
    removal: Option<RemovalRequest>,
) -> Result<Node, ControlError> {
    in_the_way(tables, node).into_iter().try_for_each(|(name, copy)| move_away(tables, &name, copy).map(drop))?;
    let (batch, removal) = match &node.evacuation {
        Some(Evacuation::InProgress { batch, removal: earlier }) => (*batch, removal.or_else(|| earlier.clone())),
        Some(Evacuation::Failed(_)) | None => (OperationId::from_u128(batch), removal),
    };
    Ok(Node { evacuation: Some(Evacuation::InProgress { batch, removal }), removal: None, ..node.clone() })
}

/// Returns the outcome of the command that has drained a node: the batch of its moves.
pub(crate) fn outcome(node: &Node, new: u128) -> Outcome {
    Outcome::Created(match &node.evacuation {
        Some(Evacuation::InProgress { batch, .. }) => batch.to_string(),
        Some(Evacuation::Failed(_)) | None => OperationId::from_u128(new).to_string(),
    })
}

/// Drains a node, or begins to move its volumes.
pub(super) fn drain(tables: &Tables, id: NodeId, mode: DrainMode, batch: u128) -> Result<Node, ControlError> {
    let node = tables.nodes.get(id).ok_or_else(|| ControlError::not_found("node", id))?;
    let volumes = in_the_way(tables, node);
    if mode == DrainMode::Move || mode == DrainMode::Refuse && volumes.is_empty() {
        crate::managed_volumes::bind_mounts::check_node_is_free(
            tables,
            node,
            "--force to stop these services until the node is active again",
        )?;
    }
    // A repeated command only has to wait for the tasks.
    if node.spec.availability == Availability::Drain
        && node.evacuation.is_none()
        && node.removal.is_none()
        && volumes.is_empty()
    {
        return Ok(drained(node));
    }
    match mode {
        DrainMode::Move | DrainMode::MoveOrLeave => begin(tables, node, batch, None),
        DrainMode::Refuse if !volumes.is_empty() => {
            let describe =
                |(name, copy): &(String, &VolumeCopy)| skep_model::cluster::describe_volume(name, &copy.services());
            let options = match node.status.state {
                NodeState::Ready => "Move them with --move-volumes, or use",
                NodeState::Down | NodeState::Unknown => "They cannot be moved while it is down. Use",
            };
            Err(ControlError::invalid(format!(
                "node {} has volumes with the data of services: {}. {options} --force to stop these services until the \
                 node is active again",
                node.display_name(),
                volumes.iter().map(describe).collect::<Vec<_>>().join(", ")
            )))
        }
        // No volume has to move, but the drain must claim the node: one may be on its way there.
        DrainMode::Refuse => begin(tables, node, batch, None),
        DrainMode::Leave => Ok(drained(node)),
    }
}

fn drained(node: &Node) -> Node {
    let mut node = Node { evacuation: None, ..node.clone() };
    node.spec.availability = Availability::Drain;
    node
}

/// Returns the next step of one evacuation.
pub(super) fn plan(tables: &Tables, now: Timestamp, _: &mut NextWakeup) -> Result<Transaction, ControlError> {
    let mut transaction = Transaction::new(now);
    for node in tables.nodes.find(Key::Leaving) {
        let Some(Evacuation::InProgress { batch, removal }) = &node.evacuation else { continue };
        let mut moves = tables.volume_operations.iter().filter(|operation| operation.batch == *batch);
        if moves.any(|operation| !operation.phase.has_ended()) {
            continue;
        }
        match next_move(tables, node, *batch) {
            Ok(Some(request)) => {
                let id = OperationId::from_u128(derive_id(tables, format_args!("evacuation {batch}")));
                transaction.create(VolumeOperation { batch: *batch, ..VolumeOperation::new(id, request, now) });
            }
            // No service has data here any more, so each task can start elsewhere.
            Ok(None) => {
                let removal =
                    removal.clone().map(|request| NodeRemoval::InProgress(RemovalRequest { started: now, ..request }));
                transaction.update(Node { removal, ..drained(node) });
            }
            // The node stays active for the services whose data is still here.
            Err(error) => {
                let removal = removal.as_ref().map(|_| NodeRemoval::Failed(error.message.clone()));
                transaction.update(Node {
                    evacuation: Some(Evacuation::Failed(error.message)),
                    removal,
                    ..Node::clone(node)
                });
            }
        }
        break;
    }
    Ok(transaction)
}

/// Returns the next move of an evacuation, or `None` if the node is empty. Fails if an earlier move has.
fn next_move(tables: &Tables, node: &Node, batch: OperationId) -> Result<Option<Request>, ControlError> {
    if let Some(failed) =
        tables.volume_operations.iter().find(|operation| operation.batch == batch && operation.phase == Phase::Failed)
    {
        return Err(ControlError::invalid(&failed.message));
    }
    in_the_way(tables, node).first().map(|(name, copy)| move_away(tables, name, copy)).transpose()
}
