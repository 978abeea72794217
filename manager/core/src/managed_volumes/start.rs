//! Checks a request against the cluster, and chooses the node and the copies for its operation.

use std::collections::BTreeSet;
use std::sync::Arc;

use skep_model::backup::Location;
use skep_model::managed_volume::{CopyState, VolumeCopy, VolumeUser};
use skep_model::volume_operation::{Part, Request, RestoredVolume};
use skep_model::{CopyId, ManagedVolume, Node, NodeId, NodeRole, NodeState, TaskState, VolumeOperation};
use skep_tables::Tables;

use super::catalog::{older_copies, stored, target};
use super::group::{Group, check_available, only_copy, policies, tasks_of};
use super::holds::old_node;
use super::outcome::is_volume_name;
use super::{failed_restore, reverted, trash};
use crate::outcome::{ControlError, ControlErrorKind};

/// The choices for an operation that can start.
pub(super) struct Start {
    pub(super) node: NodeId,
    /// `Part::new` is only set if an existing copy is used.
    pub(super) parts: Vec<Part>,
    pub(super) users: BTreeSet<VolumeUser>,
}

/// Returns the choices for a request. An error of the kind `Unavailable` may go away soon.
pub(super) fn prepare(tables: &Tables, request: &Request) -> Result<Start, ControlError> {
    if let Some(Location::Directory { node, .. }) = location(tables, request)? {
        ready_node(tables, *node).map_err(|error| with_context("cannot reach the backup target", error))?;
    }
    match request {
        Request::Move { volume, from, to, .. } => prepare_move(tables, volume, *from, *to),
        Request::Promote { volume, copy } => prepare_promotion(tables, volume, *copy),
        Request::UpdateStandby { volume } => prepare_standby(tables, volume),
        Request::BackUp { volumes, replica, .. } => prepare_backup(tables, volumes, replica),
        Request::Restore { volumes, node } => prepare_restore(tables, volumes, *node),
        Request::Duplicate { volume, copy, new_name } => {
            check_new_name(tables, new_name)?;
            let source = duplicated_copy(tables, volume, *copy)?;
            let node = ready_node(tables, source.node).map_err(|error| with_context("cannot read the copy", error))?.id;
            let parts = vec![Part { volume: new_name.clone(), old: None, new: None }];
            Ok(Start { node, parts, users: BTreeSet::new() })
        }
        Request::TestCommand(hook) => {
            let node = tables.tasks.get(hook.task).and_then(|task| task.node_id);
            let node = ready_node(tables, node.ok_or_else(|| ControlError::not_found("task", hook.task))?)?.id;
            Ok(Start { node, parts: Vec::new(), users: BTreeSet::new() })
        }
        Request::SetTarget { .. } | Request::BackUpCluster | Request::Prune { .. } | Request::Verify => {
            let own = match location(tables, request)? {
                Some(Location::Directory { node, .. }) => Some(*node),
                Some(Location::S3(_)) | None => None,
            };
            let managers = tables.nodes.iter().filter(|node| node.raft.is_some() && node.role() == NodeRole::Manager);
            let ready = managers.filter(|node| node.status.state == NodeState::Ready);
            let node =
                ready.min_by_key(|node| Some(node.id) != own).ok_or_else(|| unavailable("no manager is ready"))?;
            Ok(Start { node: node.id, parts: Vec::new(), users: BTreeSet::new() })
        }
    }
}

/// Returns the repository that a request uses, if any.
pub(super) fn location<'a>(tables: &'a Tables, request: &'a Request) -> Result<Option<&'a Location>, ControlError> {
    let writes = match request {
        Request::Move { .. }
        | Request::Promote { .. }
        | Request::UpdateStandby { .. }
        | Request::Duplicate { .. }
        | Request::TestCommand(_) => {
            return Ok(None);
        }
        Request::SetTarget { location, .. } => return Ok(Some(location)),
        Request::Restore { .. } | Request::Verify => false,
        Request::BackUp { .. } | Request::BackUpCluster | Request::Prune { .. } => true,
    };
    match target(tables) {
        None => Err(ControlError::invalid("the cluster has no backup target: run 'skep backup init TARGET'")),
        Some(target) if target.is_drill && writes => Err(ControlError::invalid(
            "this cluster is a drill, and writes no backups: 'skep recover --take-over' makes it the real one",
        )),
        Some(target) => Ok(Some(&target.location)),
    }
}

pub(super) fn find<'a>(tables: &'a Tables, name: &str) -> Result<&'a Arc<ManagedVolume>, ControlError> {
    let message = || format!("no service has used a volume named {name}: see 'skep volume ls'");
    stored(tables, name).ok_or_else(|| ControlError::new(ControlErrorKind::NotFound, message()))
}

fn unavailable(message: impl ToString) -> ControlError {
    ControlError::new(ControlErrorKind::Unavailable, message)
}

pub(super) fn with_context(context: impl std::fmt::Display, error: ControlError) -> ControlError {
    ControlError::new(error.reason, format!("{context}: {error}"))
}

fn ready_node(tables: &Tables, id: NodeId) -> Result<&Arc<Node>, ControlError> {
    let node = tables.nodes.get(id).ok_or_else(|| ControlError::invalid("its node is no longer in the cluster"))?;
    match node.status.state {
        NodeState::Ready => Ok(node),
        NodeState::Down | NodeState::Unknown => Err(unavailable(format!("node {} is down", node.display_name()))),
    }
}

/// Fails unless the nodes of these current copies can read them.
fn check_readable(tables: &Tables, parts: &[Part]) -> Result<(), ControlError> {
    for part in parts {
        let Some(copy) = part.old.and_then(|id| stored(tables, &part.volume)?.copy(id)) else { continue };
        let context = format!("cannot read volume {}", part.volume);
        ready_node(tables, copy.node).map_err(|error| with_context(&context, error))?;
        if copy.is_unconfirmed {
            return Err(unavailable(format!("{context}: node {} has not created it yet", copy.node_name)));
        }
        if reverted::reverted_to(tables, copy).is_some() {
            return Err(ControlError::invalid(format!(
                "{}: see 'skep why'",
                reverted::describe(tables, &part.volume, copy)
            )));
        }
    }
    Ok(())
}

/// Fails if a container that is not a task uses a volume that an operation replaces on `node`. The node could not put
/// the new copy in place, so the services would stay down.
pub(super) fn check_standalone_users(node: &Node, parts: &[Part]) -> Result<(), ControlError> {
    for Part { volume, .. } in parts {
        if let Some(container) = node.description.volume(volume).and_then(|found| found.standalone_user.as_ref()) {
            return Err(ControlError::invalid(format!(
                "container {container} on node {} uses volume {volume}: stop it first",
                node.display_name()
            )));
        }
    }
    Ok(())
}

/// Returns the parts of a group. They reuse the incomplete copies on `node`, which saves traffic.
fn parts_towards(tables: &Tables, group: &Group, node: NodeId) -> Vec<Part> {
    let spare =
        |name: &str| Some(stored(tables, name)?.copies_in(CopyState::Incomplete).find(|copy| copy.node == node)?.id);
    group.parts().into_iter().map(|part| Part { new: spare(&part.volume), ..part }).collect()
}

fn prepare_move(tables: &Tables, name: &str, from: NodeId, to: NodeId) -> Result<Start, ControlError> {
    let gone = || ControlError::invalid(format!("the current copy of volume {name} is no longer on that node"));
    let copy = find(tables, name)?.current_on(from).ok_or_else(gone)?;
    let node = tables.nodes.get(to).ok_or_else(|| ControlError::not_found("node", to))?;
    let target = node.display_name();
    if from == to {
        return Err(ControlError::invalid(format!("volume {name} is already on node {target}")));
    }
    let group = Group::of(tables, name, copy);
    let parts = parts_towards(tables, &group, to);
    check_readable(tables, &parts)?;
    let refused = |reason| ControlError::invalid(format!("cannot move volume {name} to node {target}: {reason}"));
    group.check_node(tables, node).map_err(refused)?;
    check_standalone_users(node, &parts)?;
    Ok(Start { node: to, parts, users: group.users })
}

fn prepare_standby(tables: &Tables, name: &str) -> Result<Start, ControlError> {
    let single = |name: &str| {
        let message = || format!("volume {name} must have exactly one current copy");
        only_copy(find(tables, name)?).ok_or_else(|| ControlError::invalid(message()))
    };
    let copy = single(name)?;
    let group = Group::of(tables, name, copy);
    group.copies.keys().try_for_each(|name| single(name).map(drop))?;
    check_readable(tables, &group.parts())?;
    let node = group.best_standby_node(tables, copy.node).map_err(ControlError::invalid)?.id;
    Ok(Start { node, parts: parts_towards(tables, &group, node), users: group.users })
}

/// Returns a standby, outdated or trashed copy and those that were made with it, each with its volume.
pub(super) fn with_twins<'a>(
    tables: &'a Tables,
    volume: &'a ManagedVolume,
    copy: &'a VolumeCopy,
) -> Vec<(&'a ManagedVolume, &'a VolumeCopy)> {
    if let Some(entry) = trash::entries_of(volume).find(|entry| entry.copy.id == copy.id) {
        return trash::with_twins(tables, entry).into_iter().map(|entry| (entry.volume, entry.copy)).collect();
    }
    let is_twin = |other: &&VolumeCopy| {
        let is_made_together = other.was_made_with(copy) && copy.data_time != skep_model::Timestamp::NEVER;
        (other.node, other.state) == (copy.node, copy.state) && is_made_together
    };
    let twin = |volume: &'a ManagedVolume| volume.copy(copy.id).or_else(|| volume.copies.iter().find(is_twin));
    tables.managed_volumes.iter().filter_map(|volume| Some((&**volume, twin(volume)?))).collect()
}

/// Returns the current copy that a promotion of `copy` replaces. Fails if there are several that it could be.
pub(super) fn promotion_replaces<'a>(
    volume: &'a ManagedVolume,
    copy: &VolumeCopy,
) -> Result<Option<&'a VolumeCopy>, String> {
    let slots: BTreeSet<_> = copy.trash.iter().flat_map(|trash| &trash.users).map(|user| user.slot).collect();
    let current = || volume.copies_in(CopyState::Current);
    if slots.is_empty() && current().count() > 1 {
        return Err(format!("volume {} has several current copies", volume.name));
    }
    if volume.is_shared()
        && slots.iter().any(super::choice::is_replica)
        && let Some(shared) = volume.copies_of_replicas().next()
    {
        return Ok(Some(shared));
    }
    let of_user = copy.trash.iter().flat_map(|trash| &trash.users).find_map(|user| volume.copy_of(user));
    let of_replica = current().find(|other| other.users.iter().any(|user| slots.contains(&user.slot)));
    let only = only_copy(volume).filter(|only| slots.is_empty() || only.users.is_empty());
    Ok(of_user.or(of_replica).or(only))
}

fn prepare_promotion(tables: &Tables, name: &str, id: CopyId) -> Result<Start, ControlError> {
    let refuse = |reason: String| ControlError::invalid(format!("cannot use the copy of volume {name}: {reason}"));
    let volume = find(tables, name)?;
    let mut candidates = older_copies(volume).chain(volume.copies_in(CopyState::Trashed));
    let copy = candidates.find(|copy| copy.id == id).ok_or_else(|| refuse("it no longer exists".into()))?;
    let mut group = Group::default();
    let mut parts = Vec::new();
    for (volume, twin) in with_twins(tables, volume, copy) {
        let old = promotion_replaces(volume, twin).map_err(refuse)?;
        let found = old.map(|old| Group::of(tables, &volume.name, old)).unwrap_or_default();
        group.copies.extend(found.copies);
        group.users.extend(found.users);
        parts.push(Part { volume: volume.name.clone(), old: old.map(|old| old.id), new: Some(twin.id) });
    }
    let node = ready_node(tables, copy.node).map_err(|error| refuse(error.message))?;
    let is_left_behind = |(name, id): &(&String, &CopyId)| {
        let old = stored(tables, name).and_then(|volume| volume.copy(**id));
        old.is_some_and(|old| old.node != node.id) && parts.iter().all(|part| part.volume != **name)
    };
    if let Some((other, _)) = group.copies.iter().find(is_left_behind) {
        return Err(refuse(format!("its tasks also need volume {other}, which has no copy from the same time")));
    }
    // Without services, the data can also return on a drained node.
    let names = parts.iter().map(|part| part.volume.as_str());
    let checked = if group.users.is_empty() { Ok(()) } else { group.check_node(tables, node) };
    let checked = checked.and_then(|()| group.check_names(tables, names, node));
    checked.map_err(|reason| refuse(format!("node {}: {reason}", node.display_name())))?;
    check_standalone_users(node, &parts)?;
    Ok(Start { node: node.id, parts, users: group.users })
}

/// Returns the current copy of a volume that has the data of a replica.
pub(super) fn copy_of_replica<'a>(volume: &'a ManagedVolume, replica: &str) -> Option<&'a VolumeCopy> {
    volume.copies_in(CopyState::Current).find(|copy| copy.replica() == replica)
}

fn prepare_backup(tables: &Tables, names: &[String], replica: &str) -> Result<Start, ControlError> {
    let mut nodes = BTreeSet::new();
    let mut parts = Vec::new();
    let mut users = BTreeSet::new();
    for name in names {
        let volume = find(tables, name)?;
        let gone = || ControlError::invalid(format!("volume {name} has no current copy"));
        let copy = copy_of_replica(volume, replica).ok_or_else(gone)?;
        if failed_restore::of_copy(tables, copy.id).is_some() {
            // The broken data would become the latest backup.
            return Err(ControlError::invalid(format!("no service has run on volume {name} since its restore")));
        }
        nodes.insert(copy.node);
        users.extend(copy.users.iter().cloned());
        parts.push(Part { volume: name.clone(), old: Some(copy.id), new: None });
        check_readable(tables, &parts)?;
        for (service, policy) in policies(tables, volume) {
            let has_hooks =
                policy.backup.as_ref().is_some_and(|policy| !policy.before.is_empty() || !policy.after.is_empty());
            let tasks = || tasks_of(tables, &copy.users).filter(|task| task.service_id == service.id);
            let should_run = !service.stopped && tasks().any(|task| task.desired_state < TaskState::Remove);
            if has_hooks && should_run && !tasks().any(|task| task.status.state == TaskState::Running) {
                let service = &service.spec.name;
                return Err(unavailable(format!("service {service} has no running task for 'before' and 'after'")));
            }
        }
    }
    match (nodes.pop_first(), nodes.is_empty()) {
        (Some(node), true) => Ok(Start { node, parts, users }),
        _ => Err(ControlError::invalid("the volumes are no longer on the same node")),
    }
}

/// Returns the current copy that a restore replaces.
pub(super) fn replaced_copy<'a>(tables: &'a Tables, restored: &RestoredVolume) -> Option<&'a VolumeCopy> {
    let volume = stored(tables, &restored.volume)?;
    // The only copy has no number if it was restored under a new name, and has not been used since.
    let only = only_copy(volume).filter(|copy| copy.users.is_empty() || volume.is_shared());
    copy_of_replica(volume, &restored.replica).or(only)
}

fn prepare_restore(tables: &Tables, volumes: &[RestoredVolume], wanted: Option<NodeId>) -> Result<Start, ControlError> {
    let mut group = Group::default();
    let mut parts = Vec::new();
    let mut homes = Vec::new();
    for restored in volumes {
        let old = replaced_copy(tables, restored);
        match old {
            Some(old) => {
                let found = Group::of(tables, &restored.volume, old);
                group.copies.extend(found.copies);
                group.users.extend(found.users);
                homes.push(old.node);
            }
            None if restored.replica == "1" => group.add_future_users(tables, &restored.volume),
            None => {}
        }
        parts.push(Part { volume: restored.volume.clone(), old: old.map(|old| old.id), new: None });
    }
    // Other volumes of the same replicas may have been restored already.
    let current = tables.managed_volumes.iter().flat_map(|volume| volume.copies_in(CopyState::Current));
    let has_user = |copy: &&VolumeCopy| !copy.users.is_disjoint(&group.users);
    homes.extend(current.filter(has_user).map(|copy| copy.node));
    let check = |node: &Node| {
        let is_filling = |operation: &Arc<VolumeOperation>| {
            operation.node == Some(node.id) && !operation.phase.has_ended() && operation.parts != parts
        };
        let mut filling =
            tables.volume_operations.iter().filter(|operation| matches!(operation.request, Request::Restore { .. }));
        if filling.any(|operation| {
            is_filling(operation) && volumes.iter().any(|own| operation.volumes().contains(own.volume.as_str()))
        }) {
            return Err("it is restoring another copy: see 'skep operation ls'".to_owned());
        }
        group.check_names(tables, volumes.iter().map(|restored| restored.volume.as_str()), node)
    };
    let node = match wanted.or_else(|| homes.iter().copied().find(|&id| ready_node(tables, id).is_ok())) {
        Some(id) => ready_node(tables, id)?,
        None => {
            match (group.best_node(tables, None).ok().filter(|node| check(node).is_ok()), silent_home(tables, &parts)) {
                (Some(node), _) => node,
                // The services may still run there, and could not start anywhere else.
                (None, Some(home)) if !group.users.is_empty() => {
                    return Err(unavailable(format!(
                        "node {} is down, and no other node suits the services: wait for it, give another node the labels \
                         that they need, or choose a node with --on",
                        home.display_name()
                    )));
                }
                // If no node suits the services, the data still comes back. The user can move it later.
                (None, _) => (tables.nodes.iter().find(|node| check_available(node).is_ok() && check(node).is_ok()))
                    .ok_or_else(|| unavailable("no node is available that does not have another copy of the volume"))?,
            }
        }
    };
    check(node)
        .map_err(|reason| ControlError::invalid(format!("cannot restore on {}: {reason}", node.display_name())))?;
    check_standalone_users(node, &parts)?;
    Ok(Start { node: node.id, parts, users: group.users })
}

/// Returns a node that has one of the old copies, and is down.
pub(super) fn silent_home<'a>(tables: &'a Tables, parts: &[Part]) -> Option<&'a Arc<Node>> {
    let mut homes = parts.iter().filter_map(|part| tables.nodes.get(old_node(tables, part)?));
    homes.find(|node| node.status.state != NodeState::Ready)
}

/// Returns the copy that a [`Request::Duplicate`] reads. Fails if tasks may write to it.
pub(super) fn duplicated_copy<'a>(
    tables: &'a Tables,
    name: &str,
    id: Option<CopyId>,
) -> Result<&'a VolumeCopy, ControlError> {
    let is_chosen = |copy: &&VolumeCopy| match copy.state {
        CopyState::Standby => id.is_none(),
        CopyState::Outdated | CopyState::Trashed => id == Some(copy.id),
        CopyState::Current => id == Some(copy.id) && reverted::reverted_to(tables, copy).is_some(),
        CopyState::Incomplete | CopyState::Deleted => false,
    };
    let message = || format!("that copy of volume {name} is gone or in use: see 'skep restore {name}'");
    find(tables, name)?.copies.iter().find(is_chosen).ok_or_else(|| ControlError::invalid(message()))
}

/// Fails unless a restore can create a volume with this name.
pub(super) fn check_new_name(tables: &Tables, name: &str) -> Result<(), ControlError> {
    if !is_volume_name(name) {
        return Err(ControlError::invalid(format!("invalid volume name {name:?}: use a-z, A-Z, 0-9, _, . and -")));
    }
    let is_recorded = stored(tables, name).is_some_and(|volume| {
        volume.copies.iter().any(|copy| !matches!(copy.state, CopyState::Deleted | CopyState::Trashed))
    });
    if is_recorded || tables.nodes.iter().any(|node| node.description.volume(name).is_some()) {
        return Err(ControlError::new(ControlErrorKind::Conflict, format!("volume {name} already exists")));
    }
    Ok(())
}
