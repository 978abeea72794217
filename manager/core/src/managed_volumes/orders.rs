//! Derives the orders for a node from the store, and stores the node's results.
//!
//! Invariant: only a manager gets the user's key, or the credentials for S3. A worker only gets the
//! master key while it works with the target.

use std::collections::BTreeSet;
use std::net::SocketAddr;

use skep_model::backup::Location;
use skep_model::managed_volume::CopyState;
use skep_model::units::ByteSize;
use skep_model::volume_operation::{Phase, Request};
use skep_model::volume_policy::{BackupPolicy, PAUSE_MAX_DEFAULT};
use skep_model::work::{
    Access, Action, Consistency, CopyOrder, Damage, ExpectedBackups, Hook, NeededImage, Peer, Place, Repository,
    VolumeOrders, Work, WorkId, WorkOutput, WorkResult,
};
use skep_model::{NodeId, NodeRole, NodeState, Service, TaskState, Timestamp, VolumeOperation};
use skep_tables::{Key, Tables, Transaction};

use super::catalog::{stored, target};
use super::group::{Group, policies, standby_policy, tasks_of};
use super::holds::old_node;
use super::joint_pause;
use super::last_writes::is_transfer_awaited;
use super::outcome::planned_backup;
use super::relay::is_manager;
use super::schedule::standby_owner;
use super::start::{duplicated_copy, location};
use super::steps::{needed_nodes, unfinished};

/// Maximum length of a node's error message in bytes. Longer ones are truncated.
const MESSAGE_LEN_MAX: usize = 2048;

/// Returns all orders for a node.
pub fn of_node(tables: &Tables, node: NodeId) -> VolumeOrders {
    let is_shutting_down = tables.nodes.get(node).is_some_and(|node| node.description.is_shutting_down);
    let replacing = unfinished(tables).filter(|operation| {
        matches!(operation.request, Request::Move { .. } | Request::Restore { .. } | Request::Promote { .. })
    });
    let replaced = &BTreeSet::from_iter(replacing.flat_map(|operation| &operation.parts).filter_map(|part| part.old));
    let awaits_last_transfer = |name: &str| {
        is_shutting_down && standby_owner(tables, name).is_some_and(|owner| is_transfer_awaited(tables, owner))
    };

    let copies = tables.managed_volumes.find(Key::Node(node)).flat_map(|volume| {
        volume.copies.iter().filter(|copy| copy.node == node).map(move |copy| CopyOrder {
            id: copy.id,
            volume: volume.name.clone(),
            state: copy.state,
            is_unconfirmed: copy.is_unconfirmed,
            labels: volume.labels.clone(),
            options: volume.options.clone(),
            generation: copy.generation,
            origin: super::directories::origin(volume, copy),
            creates_subpaths: volume.project_path.is_some(),
            is_being_replaced: replaced.contains(&copy.id),
            awaits_last_transfer: copy.state == CopyState::Current && awaits_last_transfer(&volume.name),
        })
    });
    let work = unfinished(tables).filter(|operation| awaits_result(operation)).filter_map(|operation| {
        let is_up = |id: &NodeId| tables.nodes.get(*id).is_some_and(|node| node.status.state != NodeState::Down);
        let nodes = needed_nodes(tables, operation);
        let action = (nodes.contains(&node) && nodes.iter().all(is_up)).then(|| action(tables, operation, node))??;
        Some(Work { id: WorkId { operation: operation.id, step: operation.step }, action })
    });
    VolumeOrders { copies: copies.collect(), work: work.collect() }
}

fn awaits_result(operation: &VolumeOperation) -> bool {
    matches!(operation.phase, Phase::Copying | Phase::Finishing) && operation.result.is_none()
}

/// Returns the services whose images a node needs, because it receives their volumes.
pub(crate) fn expected_services(tables: &Tables, node: NodeId) -> impl Iterator<Item = &Service> {
    let is_transfer = |operation: &&VolumeOperation| {
        matches!(operation.request, Request::Move { .. } | Request::UpdateStandby { .. })
    };
    unfinished(tables)
        .filter(move |operation| operation.node == Some(node))
        .filter(is_transfer)
        .flat_map(|operation| services(tables, operation))
}

fn services<'a>(tables: &'a Tables, operation: &VolumeOperation) -> impl Iterator<Item = &'a Service> + use<'a> {
    let group = Group { users: operation.users.clone(), ..Group::default() };
    group.services(tables).map(AsRef::as_ref).filter(|service| !service.stopped)
}

fn peer(tables: &Tables, id: NodeId) -> Option<Peer> {
    let node = tables.nodes.get(id)?;
    Some(Peer {
        node: id,
        name: node.display_name(),
        addr: SocketAddr::new(node.status.addr.parse().ok()?, node.bulk_port),
    })
}

/// Returns the part of a node in the current step of an operation.
fn action(tables: &Tables, operation: &VolumeOperation, node: NodeId) -> Option<Action> {
    let worker = operation.node?;
    if let Request::TestCommand(hook) = &operation.request {
        return Some(Action::TestCommand(hook.clone()));
    }
    if let Request::Duplicate { volume, copy, .. } = &operation.request {
        let from = duplicated_copy(tables, volume, *copy).ok()?.id;
        return Some(Action::Duplicate { from, to: operation.parts.first()?.new? });
    }
    let Some(location) = location(tables, &operation.request).ok()? else { return transfer(tables, operation, node) };

    // One node reaches the target. If that is not the one with the work, it serves the other.
    let (server, place) = match location {
        Location::Directory { node, path } => (*node, Place::Directory(path.clone())),
        Location::S3(location) => {
            let server = Some(operation.relay.unwrap_or(worker)).filter(|&server| is_manager(tables, server))?;
            (server, Place::S3(location.clone()))
        }
    };
    if node != worker {
        return (node == server).then(|| serve(tables, operation, node, place))?;
    }
    let place = if node == server { place } else { Place::Peer(peer(tables, server)?) };

    let as_manager = |action| tables.nodes.get(node).filter(|node| node.role() == NodeRole::Manager).map(|_| action);
    if let Request::SetTarget { key, must_exist, .. } = &operation.request {
        return as_manager(Action::OpenRepository { place, key: key.clone(), must_exist: *must_exist });
    }
    let target = target(tables)?;
    let repository = Repository { place, master_key: target.master_key.clone() };
    match &operation.request {
        Request::BackUp { .. } => Some(backup(tables, operation, repository)),
        Request::Restore { volumes, .. } => {
            let snapshots = volumes.iter().map(|volume| volume.snapshot.clone());
            Some(Action::Restore {
                repository,
                copies: operation.parts.iter().filter_map(|part| part.new).zip(snapshots).collect(),
            })
        }
        Request::BackUpCluster => {
            let backup = planned_backup(tables, operation, "");
            as_manager(Action::BackUpCluster { repository, key: target.key.clone(), backup })
        }
        Request::Prune { snapshots } => as_manager(Action::Prune { repository, snapshots: snapshots.clone() }),
        Request::Verify => {
            let share = operation.is_automatic.then_some(target.checks.next_share);
            as_manager(Action::Verify { repository, share, may_repair: !target.is_drill })
        }
        Request::Move { .. }
        | Request::Promote { .. }
        | Request::UpdateStandby { .. }
        | Request::SetTarget { .. }
        | Request::Duplicate { .. }
        | Request::TestCommand(_) => None,
    }
}

/// Returns the order to serve the target to the node of an operation, with no more rights than that needs.
fn serve(tables: &Tables, operation: &VolumeOperation, server: NodeId, place: Place) -> Option<Action> {
    let access = match operation.request {
        Request::BackUp { .. } | Request::BackUpCluster => Access::Append,
        Request::SetTarget { .. } | Request::Prune { .. } => Access::Full,
        Request::Verify if !tables.is_drill() => Access::Full,
        _ => Access::Read,
    };
    let mut expected = None;
    if matches!(operation.request, Request::BackUp { .. }) && is_manager(tables, server) {
        let backups = operation.parts.iter().map(|part| planned_backup(tables, operation, &part.volume)).collect();
        expected = Some(ExpectedBackups { master_key: target(tables)?.master_key.clone(), backups });
    }
    let client = operation.node.filter(|&client| access != Access::Full || is_manager(tables, client))?;
    Some(Action::ServeRepository { place, client: peer(tables, client)?, access, expected })
}

fn transfer(tables: &Tables, operation: &VolumeOperation, node: NodeId) -> Option<Action> {
    let parts = &operation.parts;
    let to = operation.node?;
    if node == to {
        let images = services(tables, operation).flat_map(|service| {
            let spec = &service.spec.task_template;
            spec.images().map(|image| NeededImage {
                image: image.to_owned(),
                registry_auth: spec.container.registry_auth.clone(),
                login: crate::access::registry_logins::for_image(tables, service.owner, image),
                budget: crate::access::preview_limits::budget(tables, service.owner),
            })
        });
        let images = if operation.phase == Phase::Copying { images.collect() } else { Vec::new() };
        let from = peer(tables, old_node(tables, parts.first()?)?)?;
        return Some(Action::Receive { from, copies: parts.iter().filter_map(|part| part.new).collect(), images });
    }
    let (consistency, rate) = match &operation.request {
        Request::Move { rate, .. } if operation.phase == Phase::Copying => (Consistency::Live, *rate),
        Request::UpdateStandby { volume } => {
            let max_pause = standby_policy(tables, stored(tables, volume)?).and_then(|policy| policy.max_pause);
            (Consistency::Frozen(max_pause.unwrap_or(PAUSE_MAX_DEFAULT)), ByteSize(0))
        }
        _ => (Consistency::Stopped, ByteSize(0)),
    };
    let copies = parts.iter().filter_map(|part| part.old).collect();
    Some(Action::Send { to: peer(tables, to)?, copies, consistency, rate })
}

fn backup(tables: &Tables, operation: &VolumeOperation, repository: Repository) -> Action {
    let volumes = operation.parts.iter().filter_map(|part| stored(tables, &part.volume));
    let found = volumes.flat_map(|volume| policies(tables, volume));
    let found: Vec<(&Service, &BackupPolicy)> =
        found.filter_map(|(service, it)| Some((service, it.backup.as_ref()?))).collect();
    let hooks = |command: fn(&BackupPolicy) -> &Vec<String>| -> Vec<Hook> {
        let hooks = found.iter().filter(|(_, policy)| !command(policy).is_empty()).filter_map(|(service, policy)| {
            let mut running = tasks_of(tables, &operation.users).filter(|task| task.status.state == TaskState::Running);
            let task = running.find(|task| task.service_id == service.id && task.node_id == operation.node)?;
            Some((task.id, command(policy)))
        });
        hooks
            .collect::<BTreeSet<_>>()
            .into_iter()
            .map(|(task, command)| Hook { task, command: command.clone() })
            .collect()
    };
    let consistency = match found.iter().filter_map(|(_, policy)| policy.max_pause).min() {
        _ if !found.is_empty() && found.iter().all(|(_, policy)| policy.live) => Consistency::Live,
        max_pause => Consistency::Frozen(max_pause.unwrap_or(PAUSE_MAX_DEFAULT)),
    };
    let copies =
        operation.parts.iter().filter_map(|part| Some((part.old?, planned_backup(tables, operation, &part.volume))));
    let (before, after) = (hooks(|policy| &policy.before), hooks(|policy| &policy.after));
    let pause = joint_pause::order(tables, operation);
    Action::BackUp { repository, copies: copies.collect(), consistency, before, after, pause }
}

/// Returns the transaction that stores a result. It is empty unless the leader awaits this result
/// from this node.
pub fn record_result(tables: &Tables, node: NodeId, mut result: WorkResult, now: Timestamp) -> Transaction {
    let mut transaction = Transaction::new(now);
    let operation = tables.volume_operations.get(result.id.operation);
    let is_awaited = |operation: &&std::sync::Arc<VolumeOperation>| {
        awaits_result(operation) && operation.step == result.id.step && operation.node == Some(node)
    };
    let Some(operation) = operation.filter(is_awaited) else { return transaction };
    if let Ok(WorkOutput { pause_report: Some(report), .. }) = &result.outcome {
        if let Some(changed) = joint_pause::with_report(operation, *report, now) {
            transaction.update(changed);
        }
        return transaction;
    }

    match &mut result.outcome {
        Ok(output) if matches!(operation.request, Request::TestCommand(_)) => *output = WorkOutput::default(),
        Ok(output) if operation.parts.is_empty() => {
            output.backups.truncate(WorkResult::BACKUPS_MAX);
            output.damage.snapshots.truncate(WorkResult::BACKUPS_MAX);
        }
        // Only the IDs, sizes and times of a worker's backups are used.
        Ok(output) => {
            output.master_key = skep_model::SecretBytes::default();
            output.recent.clear();
            // A worker's word is only enough for a check, which finds the files itself.
            let files = output.damage.files.iter().take(1).map(|_| String::new()).collect();
            output.damage = Damage { files, snapshots: Vec::new() };
            output.backups.truncate(operation.parts.len());
            output.differences.truncate(operation.parts.len());
            for path in output.differences.iter_mut().flatten() {
                path.truncate(path.floor_char_boundary(MESSAGE_LEN_MAX));
            }
            for backup in &mut output.backups {
                backup.volume = String::new();
                backup.replica = String::new();
                backup.snapshot.truncate(backup.snapshot.floor_char_boundary(MESSAGE_LEN_MAX));
            }
        }
        Err(error) => {
            let name = tables.nodes.get(node).map(|node| node.display_name()).unwrap_or_default();
            error.message =
                format!("node {name}: {}", &error.message[..error.message.floor_char_boundary(MESSAGE_LEN_MAX)]);
        }
    }
    transaction.update(VolumeOperation { result: Some(result), ..VolumeOperation::clone(operation) });
    transaction
}
