//! The headers of the operations on nodes, and on the cluster's CA.

use skep_model::node::{Drain, DrainPhase, Evacuation, NodeRemoval, RemovalRequest};
use skep_model::operation::Claim::{Exclusive, Shared};
use skep_model::operation::{OperationKind, OperationResult, OperationState, Resource, WaitReason};
use skep_model::reboot::{NodeReboot, RebootPhase};
use skep_model::units::Nanos;
use skep_model::volume_operation::Phase;
use skep_model::{Availability, Node, NodeRole, Operation, OperationId, Timestamp};
use skep_tables::{Key, Tables};

use super::ids;

/// The patience with the steps that only need the managers.
const PATIENCE: Nanos = Nanos::from_secs(15 * 60);
const ROTATION_PATIENCE: Nanos = Nanos::from_secs(24 * 3600);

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

    if let Some(root) = tables.cluster().and_then(|cluster| cluster.next_root.as_ref()) {
        let id = ids::derived(format_args!("{}", root.certificate_pem));
        let rotation = Operation::new(id, OperationKind::CaRotation, "rotation of the CA".to_owned(), Timestamp::NEVER);
        all.push(Operation {
            progress: "renewing the certificates of all nodes".to_owned(),
            patience: Some(ROTATION_PATIENCE),
            ..rotation
        });
    }
    all
}

fn claimed_node<'a>(tables: &'a Tables, header: &Operation) -> Option<&'a Node> {
    header.claims.keys().find_map(|resource| match resource {
        Resource::Node(id) => tables.nodes.get(*id).map(AsRef::as_ref),
        _ => None,
    })
}

fn reboots(tables: &Tables) -> impl Iterator<Item = (&Node, &NodeReboot)> {
    tables.nodes.find(Key::Reboot).filter_map(|node| Some((&**node, node.reboot.as_deref()?)))
}

/// Returns the header of a series of reboots, in which it is the turn of `node`.
pub(crate) fn of_reboot(tables: &Tables, node: &Node, reboot: &NodeReboot) -> Operation {
    let name = node.display_name();
    let noun = reboot.noun();
    let kind = if reboot.is_upgrade() { OperationKind::Upgrade } else { OperationKind::Reboot };
    let step = if reboot.message.is_empty() { "starting the next step" } else { &reboot.message };
    let (title, progress) = match reboots(tables).count() {
        1 => (format!("{noun} of {name}"), step.to_owned()),
        count => (format!("{noun} of {count} nodes"), format!("{name} ({} of {count}): {step}", reboot.position + 1)),
    };
    let mut header = Operation { progress, ..Operation::new(reboot.batch, kind, title, reboot.since) };
    if reboot.phase <= RebootPhase::Checking {
        header.state = OperationState::Queued(reboot.blocker.map_or(WaitReason::Precondition, WaitReason::Claim));
    }
    // Once the node is back, one of its services may need a restore.
    if reboot.phase <= RebootPhase::Rebooting {
        header.claims.insert(Resource::Node(node.id), Exclusive);
    }
    if reboot.phase <= RebootPhase::Recovering && node.role() == NodeRole::Manager {
        header.claims.insert(Resource::Quorum, Exclusive);
    }
    header
}

fn of_drain(node: &Node, drain: &Drain) -> Operation {
    let title = format!("drain of {}", node.display_name());
    let mut header = Operation::new(drain.id, OperationKind::Drain, title, Timestamp::NEVER);
    drain.phase.describe().clone_into(&mut header.progress);
    // A volume that is on its way to the node would be left behind, which only a forced drain accepts.
    let leaves_volumes = drain.options.force && drain.phase != DrainPhase::MovingVolumes;
    header.claims.insert(Resource::Node(node.id), Shared);
    header.claims.insert(Resource::Destination(node.id), if leaves_volumes { Shared } else { Exclusive });
    header.claims.extend(drain.removal.as_ref().map(|_| (Resource::Quorum, Shared)));
    header
}

pub(crate) fn of_removal(node: &Node, request: &RemovalRequest) -> Operation {
    let id = ids::derived(format_args!("removal {} {}", node.id, request.started));
    Operation {
        progress: "stopping its tasks, and fetching its logs".to_owned(),
        patience: Some(Nanos(request.timeout.0.saturating_add(PATIENCE.0))),
        // Even the removal of a worker can demote a manager, to keep their number odd.
        claims: [
            (Resource::Node(node.id), Shared),
            (Resource::Destination(node.id), if request.force { Shared } else { Exclusive }),
            (Resource::Quorum, Shared),
        ]
        .into(),
        ..Operation::new(
            id,
            OperationKind::NodeRemoval,
            format!("removal of node {}", node.display_name()),
            request.started,
        )
    }
}

/// Demotions share the quorum, because each one is checked against the managers that the others leave.
fn of_demotion(node: &Node) -> Operation {
    let id = ids::derived(format_args!("demotion {} {:?}", node.id, node.raft.as_ref().map(|raft| raft.raft_id)));
    Operation {
        progress: "leaving the Raft group".to_owned(),
        patience: Some(PATIENCE),
        claims: [(Resource::Node(node.id), Shared), (Resource::Quorum, Shared)].into(),
        ..Operation::new(id, OperationKind::Demotion, format!("demotion of {}", node.display_name()), Timestamp::NEVER)
    }
}

pub(super) fn result_of_reboot(tables: &Tables, id: OperationId) -> Option<OperationResult> {
    let series = Vec::from_iter(reboots(tables).filter(|(_, reboot)| reboot.batch == id));
    if let Some((node, failed)) = series.iter().find(|(_, reboot)| reboot.phase == RebootPhase::Failed) {
        return Some(OperationResult::Failed(format!("{}: {}", node.display_name(), failed.message)));
    }
    (!series.is_empty() && series.iter().all(|(_, reboot)| reboot.phase == RebootPhase::Done))
        .then_some(OperationResult::Succeeded)
}

/// Returns the result of a drain, a removal or a demotion.
pub(super) fn result_for_node(tables: &Tables, header: &Operation) -> Option<OperationResult> {
    let mut moves = tables.volume_operations.iter().filter(|operation| operation.batch == header.id);
    if let Some(failed) = moves.find(|operation| operation.phase != Phase::Succeeded) {
        return (failed.phase == Phase::Failed).then(|| OperationResult::Failed(failed.message.clone()));
    }
    let Some(node) = claimed_node(tables, header) else { return Some(OperationResult::Succeeded) };
    match (header.kind, &node.evacuation, &node.removal) {
        (OperationKind::Drain, Some(Evacuation::Failed(cause)), _)
        | (OperationKind::NodeRemoval, _, Some(NodeRemoval::Failed(cause))) => {
            Some(OperationResult::Failed(cause.clone()))
        }
        (OperationKind::Drain, ..) if node.spec.availability == Availability::Drain => Some(OperationResult::Succeeded),
        (OperationKind::Demotion, ..) if node.raft.is_none() => Some(OperationResult::Succeeded),
        _ => None,
    }
}

pub(super) fn result_of_rotation(tables: &Tables, id: OperationId) -> Option<OperationResult> {
    (id == ids::derived(format_args!("{}", tables.cluster()?.root_ca.certificate_pem)))
        .then_some(OperationResult::Succeeded)
}
