//! Finds the volumes that keep services on a node, and the moves that take them away.

use std::collections::{BTreeMap, BTreeSet};

use skep_model::managed_volume::VolumeCopy;
use skep_model::node::DrainOptions;
use skep_model::units::ByteSize;
use skep_model::volume_operation::Request;
use skep_model::{Node, NodeState, ServiceId};
use skep_tables::Tables;

use super::bind_mounts;
use super::catalog::{Catalog, stored};
use super::choice::is_replica;
use super::group::Group;
use super::start;
use crate::outcome::ControlError;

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

/// Returns the next move of a drain, or `None` if no service has data on the node any more.
pub(crate) fn next_move(tables: &Tables, node: &Node) -> Result<Option<Request>, ControlError> {
    in_the_way(tables, node).first().map(|(name, copy)| move_away(tables, name, copy)).transpose()
}

/// Returns the services that move together with the volumes of a node.
pub(crate) fn moving_services(tables: &Tables, node: &Node) -> BTreeSet<ServiceId> {
    let mut services = BTreeSet::new();
    for (name, copy) in in_the_way(tables, node) {
        services.extend(Group::of(tables, &name, copy).services(tables).map(|service| service.id));
    }
    services
}

/// Fails if a drain would leave data behind without `force`, or if a volume that should move has nowhere to go.
pub(crate) fn check_drain(tables: &Tables, node: &Node, options: DrainOptions) -> Result<(), ControlError> {
    let volumes = in_the_way(tables, node);
    if !options.force && !options.move_volumes && !volumes.is_empty() {
        let describe =
            |(name, copy): &(String, &VolumeCopy)| skep_model::cluster::describe_volume(name, &copy.services());
        let advice = match node.status.state {
            NodeState::Ready => "Move them with --move-volumes, or use",
            NodeState::Down | NodeState::Unknown => "They cannot be moved while it is down. Use",
        };
        return Err(ControlError::invalid(format!(
            "node {} has volumes with the data of services: {}. {advice} --force to stop these services until the node \
             is active again",
            node.display_name(),
            volumes.iter().map(describe).collect::<Vec<_>>().join(", ")
        )));
    }
    if !options.force {
        bind_mounts::check_node_is_free(tables, node, "--force to stop these services until the node is active again")?;
    }
    if options.move_volumes {
        volumes.iter().try_for_each(|(name, copy)| move_away(tables, name, copy).map(drop))?;
    }
    Ok(())
}
