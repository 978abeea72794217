//! The headers of the operations on nodes, and on the cluster's CA.

use skep_model::node::{Drain, DrainPhase, NodeRemoval, RemovalRequest};
use skep_model::operation::Claim::{Exclusive, Shared};
use skep_model::operation::{OperationKind, OperationState, Resource, WaitReason};
use skep_model::reboot::{MaintenancePhase, NodeMaintenance};
use skep_model::units::Nanos;
use skep_model::{Node, NodeRole, ObjectKey, Operation, Timestamp};
use skep_tables::{Key, Tables};

use super::ids;

/// The progress deadline of the steps that only need the managers.
const PROGRESS_DEADLINE: Nanos = Nanos::from_secs(15 * 60);
const ROTATION_DEADLINE: Nanos = Nanos::from_secs(24 * 3600);

pub(super) fn declare(tables: &Tables) -> Vec<Operation> {
    let mut all = Vec::new();
    let unfinished = reboots(tables).filter(|(_, reboot)| !reboot.phase.has_ended());
    all.extend(
        unfinished.min_by_key(|(_, reboot)| reboot.position).map(|(node, reboot)| of_reboot(tables, node, reboot)),
    );

    for node in tables.nodes.find(Key::Leaving) {
        all.extend(node.drain().map(|drain| of_drain(node, drain)));
        if let Some(NodeRemoval::InProgress(request)) = &node.removal {
            all.push(of_removal(node, request));
        }
    }
    all.extend(
        tables.nodes.find(Key::Manager).filter(|node| node.spec.role == NodeRole::Worker).map(|node| of_demotion(node)),
    );

    if let Some(cluster) = tables.cluster()
        && let Some(root) = &cluster.next_root
    {
        let title = "rotation of the CA".to_owned();
        let subject = ObjectKey::Cluster(cluster.id);
        let rotation =
            Operation::new(ids::of_rotation(root), OperationKind::CaRotation, subject, title, Timestamp::NEVER);
        all.push(Operation {
            progress: "renewing the certificates of all nodes".to_owned(),
            progress_deadline: Some(ROTATION_DEADLINE),
            ..rotation
        });
    }
    all
}

fn reboots(tables: &Tables) -> impl Iterator<Item = (&Node, &NodeMaintenance)> {
    tables.nodes.find(Key::Maintenance).filter_map(|node| Some((&**node, node.maintenance.as_deref()?)))
}

/// Returns the header of a series of reboots, in which it is the turn of `node`.
pub(crate) fn of_reboot(tables: &Tables, node: &Node, reboot: &NodeMaintenance) -> Operation {
    let name = node.display_name();
    let noun = reboot.noun();
    let kind = if reboot.is_upgrade() { OperationKind::Upgrade } else { OperationKind::Reboot };
    let step = if reboot.message.is_empty() { "starting the next step" } else { &reboot.message };
    let (title, progress) = match reboots(tables).count() {
        1 => (format!("{noun} of {name}"), step.to_owned()),
        count => (format!("{noun} of {count} nodes"), format!("{name} ({} of {count}): {step}", reboot.position + 1)),
    };
    let mut header =
        Operation { progress, ..Operation::new(reboot.batch, kind, ObjectKey::Node(node.id), title, reboot.since) };
    header.claims.insert(Resource::Maintenance, Exclusive);
    if reboot.is_upgrade() {
        // A manager unlocks its new daemon with the key that was valid when its installation began.
        header.claims.insert(Resource::UnlockKey, Shared);
        if reboot.is_restarting() {
            header.claims.insert(Resource::ClusterVersion, Shared);
        }
    }
    if reboot.phase <= MaintenancePhase::Checking {
        header.state = OperationState::Queued(reboot.blocker.map_or(WaitReason::Precondition, WaitReason::Claim));
    }
    // Once the node is back, one of its services may need a restore.
    if reboot.phase <= MaintenancePhase::Rebooting {
        header.claims.insert(Resource::Node(node.id), Exclusive);
    }
    if reboot.phase <= MaintenancePhase::Recovering && node.role() == NodeRole::Manager {
        header.claims.insert(Resource::Quorum, Exclusive);
    }
    header
}

fn of_drain(node: &Node, drain: &Drain) -> Operation {
    let (kind, title) = match drain.removal {
        None => (OperationKind::Drain, format!("drain of {}", node.display_name())),
        Some(_) => (OperationKind::NodeRemoval, format!("removal of node {}", node.display_name())),
    };
    let mut header = Operation::new(drain.id, kind, ObjectKey::Node(node.id), title, Timestamp::NEVER);
    drain.phase.describe().clone_into(&mut header.progress);
    // A volume that is on its way to the node would be left behind, which only a forced drain accepts.
    let leaves_volumes = drain.options.force && drain.phase != DrainPhase::MovingVolumes;
    header.claims.insert(Resource::Node(node.id), Shared);
    header.claims.insert(Resource::Destination(node.id), if leaves_volumes { Shared } else { Exclusive });
    header.claims.extend(drain.removal.as_ref().map(|_| (Resource::Quorum, Shared)));
    header
}

/// Returns the header of a removal after its drain.
fn of_removal(node: &Node, request: &RemovalRequest) -> Operation {
    Operation {
        progress: "stopping its tasks, and fetching its logs".to_owned(),
        progress_deadline: Some(Nanos(request.timeout.0.saturating_add(PROGRESS_DEADLINE.0))),
        // Even the removal of a worker can demote a manager, to keep their number odd.
        claims: [
            (Resource::Node(node.id), Shared),
            (Resource::Destination(node.id), if request.force { Shared } else { Exclusive }),
            (Resource::Quorum, Shared),
        ]
        .into(),
        ..Operation::new(
            request.operation,
            OperationKind::NodeRemoval,
            ObjectKey::Node(node.id),
            format!("removal of node {}", node.display_name()),
            request.started,
        )
    }
}

/// Demotions share the quorum, because each one is checked against the managers that the others leave.
fn of_demotion(node: &Node) -> Operation {
    let title = format!("demotion of {}", node.display_name());
    Operation {
        progress: "leaving the Raft group".to_owned(),
        progress_deadline: Some(PROGRESS_DEADLINE),
        claims: [(Resource::Node(node.id), Shared), (Resource::Quorum, Shared)].into(),
        ..Operation::new(
            ids::of_demotion(node),
            OperationKind::Demotion,
            ObjectKey::Node(node.id),
            title,
            Timestamp::NEVER,
        )
    }
}
