//! The headers of the operations on volumes and backups.

use skep_model::managed_volume::CopyState;
use skep_model::operation::Claim::{Exclusive, Shared};
use skep_model::operation::{Claim, OperationKind, OperationState, Priority, Resource, WaitReason};
use skep_model::units::Nanos;
use skep_model::volume_operation::{Phase, Request};
use skep_model::{ManagedVolumeId, NodeId, NodeState, ObjectKey, Operation, OperationId, Owner, VolumeOperation};
use skep_tables::Tables;

/// Only the nodes know how many bytes they have copied, so this must suffice for a large volume on a slow link.
const COPY_DEADLINE: Nanos = Nanos::from_secs(24 * 3600);
/// The progress deadline while services are stopped.
const STOP_DEADLINE: Nanos = Nanos::from_secs(15 * 60);

pub(super) fn declare(tables: &Tables) -> Vec<Operation> {
    let unfinished = tables.volume_operations.iter().filter(|operation| !operation.phase.has_ended());
    unfinished.map(|operation| of_volume_operation(tables, operation)).collect()
}

pub(crate) fn of_volume_operation(tables: &Tables, operation: &VolumeOperation) -> Operation {
    let mut volumes =
        operation.volumes().into_iter().filter_map(|name| tables.managed_volumes.get(ManagedVolumeId::of(name)));
    let owner = volumes.find_map(|volume| volume.owner).unwrap_or(Owner::Cluster);
    // The work on the backup target has no volume.
    let subject = match operation.volumes().first() {
        Some(name) => ObjectKey::ManagedVolume(ManagedVolumeId::of(name)),
        None => ObjectKey::VolumeOperation(operation.id),
    };
    Operation {
        owner,
        // A batch of the schedule has whatever was due at one moment.
        parent: Some(operation.batch).filter(|&batch| batch != operation.id && !operation.is_automatic),
        state: match operation.phase {
            Phase::Waiting => {
                OperationState::Queued(operation.blocker.map_or(WaitReason::Precondition, WaitReason::Claim))
            }
            _ => OperationState::Running,
        },
        progress: progress(tables, operation),
        is_final: operation.phase == Phase::Starting,
        progress_deadline: Some(if operation.phase.stops_users() { STOP_DEADLINE } else { COPY_DEADLINE }),
        claims: claims(tables, operation).into_iter().collect(),
        priority: match operation.request {
            Request::Promote { .. } => Priority::Emergency,
            Request::Restore { .. } if !tables.is_temporary(owner) => Priority::Recovery,
            Request::Move { .. } => Priority::Relocation,
            _ => Priority::Routine,
        },
        yields_to: Some(match operation.request {
            // The data is in place. The user may already see that the service fails on it.
            _ if operation.phase == Phase::Starting => Priority::Relocation,
            Request::UpdateStandby { .. } => Priority::Relocation,
            Request::Move { .. } | Request::Prune { .. } | Request::BackUp { .. } => Priority::Recovery,
            _ if is_stranded_restore(tables, operation) => Priority::Recovery,
            _ => Priority::Emergency,
        }),
        ..Operation::new(operation.id, OperationKind::Volume, subject, title(operation), operation.since)
    }
}

/// Returns whether an operation restores data on a node that is down. Another restore may then replace it.
pub(crate) fn is_stranded_restore(tables: &Tables, operation: &VolumeOperation) -> bool {
    let node = operation.node.and_then(|id| tables.nodes.get(id));
    matches!(operation.request, Request::Restore { .. })
        && !operation.phase.has_ended()
        && node.is_some_and(|node| node.status.state == NodeState::Down)
}

fn claims(tables: &Tables, operation: &VolumeOperation) -> Vec<(Resource, Claim)> {
    let ids = Vec::from_iter(operation.volumes().into_iter().map(ManagedVolumeId::of));
    let volumes = |claim| Vec::from_iter(ids.iter().map(|&id| (Resource::Volume(id), claim)));
    let destination =
        |node: Option<NodeId>| Vec::from_iter(node.into_iter().flat_map(arrival_on).map(|resource| (resource, Shared)));
    let writes_backup = vec![(Resource::BackupTarget, Shared), (Resource::BackupList, Shared)];
    match operation.request {
        Request::Move { from, to, .. } => {
            [volumes(Exclusive), vec![(Resource::Node(from), Shared)], destination(Some(to))].concat()
        }
        Request::Promote { .. } => [volumes(Exclusive), destination(operation.node)].concat(),
        // The services may need a deployment before they work on the earlier data.
        Request::Restore { .. } if operation.phase == Phase::Starting => {
            [volumes(Exclusive), destination(operation.node)].concat()
        }
        Request::Restore { node: wanted, .. } => {
            [volumes(Exclusive), claims_of_restore(tables, &ids, operation.node.or(wanted))].concat()
        }
        Request::UpdateStandby { .. } => volumes(Shared),
        Request::BackUp { .. } => {
            // Replicas with their own copies of one volume do not take turns, because they share a pause.
            let copies = operation.parts.iter().filter_map(|part| part.old);
            let next = copies.map(|copy| (Resource::NextBackup(Some(copy)), Exclusive));
            [volumes(Shared), writes_backup, next.collect()].concat()
        }
        Request::BackUpCluster => [writes_backup, vec![(Resource::NextBackup(None), Exclusive)]].concat(),
        // A backup that is recorded during a check would seem to be missing from its listing.
        Request::Verify => vec![(Resource::BackupTarget, Shared), (Resource::BackupList, Exclusive)],
        Request::SetTarget { .. } | Request::Prune { .. } => vec![(Resource::BackupTarget, Exclusive)],
        // An update would replace the standby copy while it is read.
        Request::Duplicate { copy: None, .. } => [volumes(Exclusive), destination(operation.node)].concat(),
        Request::Duplicate { copy: Some(_), ref new_name, .. } => {
            let new = ManagedVolumeId::of(new_name);
            let claim = |id| (Resource::Volume(id), if id == new { Exclusive } else { Shared });
            ids.iter().copied().map(claim).chain(destination(operation.node)).collect()
        }
        Request::TestCommand(_) => Vec::new(),
    }
}

const fn arrival_on(node: NodeId) -> [Resource; 2] {
    [Resource::Node(node), Resource::Destination(node)]
}

/// Returns the claims of a restore, apart from its volumes. `node` defaults to the current copy's node.
fn claims_of_restore(tables: &Tables, ids: &[ManagedVolumeId], node: Option<NodeId>) -> Vec<(Resource, Claim)> {
    let mut resources = vec![Resource::BackupTarget];
    resources.extend(node.into_iter().flat_map(arrival_on));
    for volume in ids.iter().filter_map(|&id| tables.managed_volumes.get(id)) {
        for home in volume.copies_in(CopyState::Current).filter_map(|copy| tables.nodes.get(copy.node)) {
            resources.extend(arrival_on(node.unwrap_or(home.id)));
            // A migration could change the data that is being replaced. If the node is down, the release needs the restore.
            if let Some(Owner::Application(id)) = volume.owner
                && home.status.state != NodeState::Down
            {
                resources.push(Resource::Application(id));
            }
        }
    }
    resources.into_iter().map(|resource| (resource, Shared)).collect()
}

fn title(operation: &VolumeOperation) -> String {
    let volumes = skep_model::list::shortened(operation.volumes().into_iter().map(str::to_owned)).join(", ");
    match operation.request {
        Request::Move { .. } => format!("move of {volumes}"),
        Request::Promote { .. } => format!("promotion of {volumes}"),
        Request::UpdateStandby { .. } => format!("standby copy of {volumes}"),
        Request::BackUp { .. } => format!("backup of {volumes}"),
        Request::BackUpCluster => "backup of the cluster's state".to_owned(),
        Request::Restore { .. } => format!("restore of {volumes}"),
        Request::Duplicate { ref volume, ref new_name, .. } => format!("restore of {volume} as {new_name}"),
        Request::SetTarget { .. } => "setup of the backup target".to_owned(),
        Request::Prune { .. } => "pruning of backups".to_owned(),
        Request::Verify => "check of the backups".to_owned(),
        Request::TestCommand(_) => "command of a backup test".to_owned(),
    }
}

fn progress(tables: &Tables, operation: &VolumeOperation) -> String {
    let node = operation.node.and_then(|id| tables.nodes.get(id)).map(|node| node.display_name()).unwrap_or_default();
    let phase = match (operation.phase, &operation.request) {
        (Phase::Waiting, _) => "waiting".to_owned(),
        (Phase::Copying, Request::Move { .. } | Request::Restore { .. }) => format!("copying to {node}"),
        (Phase::Copying, _) => format!("running on {node}"),
        (Phase::Stopping, _) => "stopping the services".to_owned(),
        (Phase::Finishing, _) => "copying the last changes".to_owned(),
        (Phase::Starting, _) => format!("starting the services on {node}"),
        (Phase::Succeeded | Phase::Failed, _) => "ended".to_owned(),
    };
    if operation.message.is_empty() { phase } else { format!("{phase} ({})", operation.message) }
}

/// Returns whether a schedule repeats an operation. Its last result is in the record of its volume or of the target.
pub(super) fn is_periodic(tables: &Tables, id: OperationId) -> bool {
    tables.volume_operations.get(id).is_some_and(|operation| {
        operation.is_automatic && !matches!(operation.request, Request::Promote { .. } | Request::Move { .. })
    })
}
