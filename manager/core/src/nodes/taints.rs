//! Decides which work a node loses because of its conditions.
//!
//! The cure must not be worse than the fault: a fault of most nodes restricts none of them, and the last address and
//! the last task of a service stay in use.

use std::collections::BTreeSet;
use std::time::Duration;

use skep_model::condition::{Condition, ConditionKind, Taints};
use skep_model::node::NodeStatus;
use skep_model::{Node, NodeState, Task, TaskId, TaskState, Timestamp, VolumeOperation};
use skep_tables::{Key, Tables, Transaction};

use crate::managed_volumes::rescue::{self, Rescue};
use crate::managed_volumes::{failover_after_loss, mounts, unfinished};
use crate::routes::{self, public_addresses};
use crate::services::forecast;

/// The number of working nodes that must be silent before a node's own tunnels are at fault. With one, either end may
/// be.
const WITNESSES_MIN: usize = 2;
/// The time that the other nodes get to report the same fault. They do not run their tests at the same moment.
const CONFIRMATION_TIME: Duration = Duration::from_secs(6);
/// The time that a node gets to set up its tunnels before its silence counts.
const TUNNEL_SETUP_TIME: Duration = Duration::from_secs(20);
/// The time that volumes get to move off a node without tunnels. After it, they stay there.
const RESCUE_TIME: Duration = Duration::from_secs(120);
/// The time that a node gets for its next session when it returns to service.
const RETURN_TIME: Duration = Duration::from_secs(20);

/// Whether the volumes with an automatic failover leave a node that is out of service.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Volumes {
    Leave,
    /// The volumes could not move. A failover would lose writes that the working disk still has.
    Stay,
}

/// Returns the transaction that changes the taints of one node. The decision for the next node depends on it.
#[must_use]
pub fn plan(tables: &Tables, now: Timestamp) -> Transaction {
    let mut transaction = Transaction::new(now);
    let is_widespread = most_have_faults(tables, now);
    for node in tables.nodes.find(Key::Impaired) {
        let mut taints = decide(tables, node, is_widespread, Volumes::Leave, now);
        match rescue_step(tables, node, &taints, now) {
            Rescue::Start(operation) => {
                transaction.create(*operation);
                break;
            }
            Rescue::Wait => {
                taints.is_out_of_service = false;
                taints.kept_tasks.clear();
            }
            Rescue::Done if matches!(fault(tables, node, now), Some((ConditionKind::Tunnels, _))) => {
                taints = decide(tables, node, is_widespread, Volumes::Stay, now);
            }
            Rescue::Done => {}
        }
        if taints == node.taints {
            continue;
        }

        let mut status = node.status.clone();
        if taints.is_out_of_service && status.state == NodeState::Ready {
            let message = fault(tables, node, now).map(|(_, condition)| condition.cause.clone()).unwrap_or_default();
            status = NodeStatus { state: NodeState::Down, message, since: now, keeps_tasks_until: now, ..status };
            status.last_down_at = Some(now);
        } else if node.taints.is_out_of_service && !taints.is_out_of_service {
            // The node stays down until its next session, like any other. Nothing may fail over in that short time.
            status = NodeStatus { since: now, keeps_tasks_until: now.plus(RETURN_TIME), ..status };
        }
        transaction.update(Node { taints, status, ..Node::clone(node) });
        break;
    }
    transaction
}

/// Returns the step that comes before the taints `next`. Volumes travel on their own port, so they need no tunnels.
fn rescue_step(tables: &Tables, node: &Node, next: &Taints, now: Timestamp) -> Rescue {
    let is_leaving = next.is_out_of_service && !node.taints.is_out_of_service;
    match (fault(tables, node, now), next.faulty_since) {
        (Some((ConditionKind::Tunnels, _)), Some(since))
            if is_leaving && now.end_of_wait(since, RESCUE_TIME).is_some() =>
        {
            rescue::next_step(tables, node.id, &next.kept_tasks, since, now)
        }
        _ => Rescue::Done,
    }
}

/// Returns whether most nodes have a fault. Its cause is then outside of the nodes, and the others could not take the
/// load.
fn most_have_faults(tables: &Tables, now: Timestamp) -> bool {
    let nodes = Vec::from_iter(tables.nodes.iter().filter(|node| is_reporting(node)));
    nodes.iter().filter(|node| fault(tables, node, now).is_some()).count() > nodes.len() / 2
}

fn decide(tables: &Tables, node: &Node, is_widespread: bool, volumes: Volumes, now: Timestamp) -> Taints {
    if !is_reporting(node) {
        return Taints::default();
    }
    let Some((kind, _)) = fault(tables, node, now).filter(|_| !is_widespread) else {
        return Taints { is_last_resort: has_shortage(node), ..Taints::default() };
    };

    let since = node.taints.faulty_since.unwrap_or(now);
    let suspected = Taints { is_last_resort: true, faulty_since: Some(since), ..Taints::default() };
    if !node.taints.is_out_of_service && now.end_of_wait(since, CONFIRMATION_TIME).is_some() {
        return suspected;
    }

    // A node without tasks only keeps its tunnels for a proxy or the routing mesh. Without tunnels, its test would
    // always pass.
    let keeps_tunnels = tables.services.has(Key::Ingress) || routes::proxies(tables).any(|proxy| proxy.node == node.id);
    if kind == ConditionKind::Tunnels && !keeps_tunnels {
        return suspected;
    }

    // No task starts on a node that is out of service. Its disk works, so it returns until that task runs.
    if kind == ConditionKind::Tunnels && is_needed_for_a_start(tables, node, volumes, now) {
        return suspected;
    }

    let mut kept_tasks = kept_tasks(tables, node, volumes, now);
    let mut other_proxies =
        routes::proxies(tables).filter(|proxy| proxy.node != node.id).filter_map(|proxy| tables.nodes.get(proxy.node));
    let has_other_address = other_proxies.any(|other| public_addresses::can_serve(other));

    // Only the node's own tasks and its own proxy reach a task behind broken tunnels, so they have to stay with it.
    if kind == ConditionKind::Tunnels && !kept_tasks.is_empty() {
        let owners =
            BTreeSet::from_iter(kept_tasks.iter().filter_map(|&id| tables.tasks.get(id)).map(|task| task.owner));
        let companions = Vec::from_iter(running_tasks(tables, node).filter(|task| owners.contains(&task.owner)));
        // The site of such an application may only work on this node.
        let has_route =
            |task: &&Task| tables.services.get(task.service_id).is_some_and(|service| !service.spec.routes.is_empty());
        if companions.iter().any(has_route) {
            return suspected;
        }
        if !node.taints.is_out_of_service {
            let after = forecast::after_loss(tables, node, now);
            let staying = companions.iter().filter(|task| !volumes.leave_with(&after, task, now));
            kept_tasks.extend(staying.map(|task| task.id));
        }
    }
    Taints { gets_no_visitors: has_other_address, is_out_of_service: true, kept_tasks, ..suspected }
}

/// Returns whether the stored conditions of a node count. Those of a node that has merely vanished are out of date.
fn is_reporting(node: &Node) -> bool {
    node.status.state == NodeState::Ready || node.taints.is_out_of_service
}

/// Returns whether new tasks would probably fail on a node, although its present tasks may work.
fn has_shortage(node: &Node) -> bool {
    [ConditionKind::DiskFull, ConditionKind::Memory, ConditionKind::Dns]
        .iter()
        .any(|kind| node.description.conditions.contains_key(kind))
}

/// Returns the condition that keeps the tasks of a node from working, if it has one.
pub(crate) fn fault<'a>(tables: &Tables, node: &'a Node, now: Timestamp) -> Option<(ConditionKind, &'a Condition)> {
    let is_tainted = node.taints.is_out_of_service || node.taints.gets_no_visitors;
    let is_witness = |peer: &Node| {
        peer.status.state == NodeState::Ready
            && now.end_of_wait(peer.status.since, TUNNEL_SETUP_TIME).is_none()
            && should_answer_pings(tables, peer, now)
            && !peer.description.conditions.contains_key(&ConditionKind::Tunnels)
    };
    for (&kind, condition) in &node.description.conditions {
        let witnesses =
            condition.peers.iter().filter_map(|&id| tables.nodes.get(id)).filter(|peer| is_witness(peer)).count();
        let is_isolated = kind == ConditionKind::Tunnels && (is_tainted || witnesses >= WITNESSES_MIN);
        if (kind.is_disk_fault() || is_isolated) && (is_tainted || !condition.is_recovering) {
            return Some((kind, condition));
        }
    }
    None
}

/// Returns whether a node has needed its tunnels for long enough to set them up. An idle node has no tunnels.
fn should_answer_pings(tables: &Tables, node: &Node, now: Timestamp) -> bool {
    let tasks = tables
        .tasks_of_node(node.id)
        .filter(|task| task.status.state == TaskState::Running && !task.networks.is_empty());
    let attachments = tables.attachments.find(Key::Node(node.id)).map(|attachment| attachment.meta.created_at);
    tasks
        .filter_map(|task| task.running_since)
        .chain(attachments)
        .any(|since| now.end_of_wait(since, TUNNEL_SETUP_TIME).is_none())
}

/// Returns the running tasks of a node that have no other replica, no possible replacement and no failover.
fn kept_tasks(tables: &Tables, node: &Node, volumes: Volumes, now: Timestamp) -> BTreeSet<TaskId> {
    let running = running_tasks(tables, node);
    // The set only shrinks: the lease of any other task may have ended already.
    if node.taints.is_out_of_service {
        return running.map(|task| task.id).filter(|id| node.taints.kept_tasks.contains(id)).collect();
    }

    let after = forecast::after_loss(tables, node, now);
    running.filter(|task| is_irreplaceable(&after, task, volumes, now)).map(|task| task.id).collect()
}

/// Returns whether a service that has run on a node has no running task, and no other node could start one.
fn is_needed_for_a_start(tables: &Tables, node: &Node, volumes: Volumes, now: Timestamp) -> bool {
    let in_transit = BTreeSet::from_iter(unfinished(tables).flat_map(VolumeOperation::volumes));
    let mut waiting = Vec::new();
    for service in BTreeSet::from_iter(tables.tasks_of_node(node.id).map(|task| task.service_id)) {
        let tasks = Vec::from_iter(tables.tasks_of_service(service).filter(|task| task.is_runnable()));
        if tasks.iter().all(|task| task.status.state != TaskState::Running && task.job_iteration.is_none()) {
            waiting.extend(tasks);
        }
    }
    // A move or a failover decides where these tasks start.
    waiting.retain(|task| !mounts::names(task).iter().any(|name| in_transit.contains(name.as_str())));
    if waiting.is_empty() {
        return false;
    }

    let after = forecast::after_loss(tables, node, now);
    waiting.iter().any(|task| is_irreplaceable(&after, task, volumes, now))
}

/// Returns whether the service of a task has no other task and no failover. In `after`, the task's node was lost.
fn is_irreplaceable(after: &Tables, task: &Task, volumes: Volumes, now: Timestamp) -> bool {
    let others = after.tasks_of_service(task.service_id).filter(|other| other.is_runnable());
    let mut homes = others.filter_map(|other| after.nodes.get(other.node_id?));
    !homes.any(|home| home.status.state == NodeState::Ready) && !volumes.leave_with(after, task, now)
}

impl Volumes {
    /// Returns whether a task has volumes, and all of them would get to another node.
    fn leave_with(self, after: &Tables, task: &Task, now: Timestamp) -> bool {
        let names = Vec::from_iter(mounts::names(task));
        self == Self::Leave
            && !names.is_empty()
            && names.iter().all(|name| failover_after_loss(after, name, now).is_some())
    }
}

fn running_tasks<'a>(tables: &'a Tables, node: &Node) -> impl Iterator<Item = &'a Task> {
    let all = tables.tasks_of_node(node.id).map(AsRef::as_ref);
    all.filter(|task| task.is_runnable() && task.status.state == TaskState::Running)
}
