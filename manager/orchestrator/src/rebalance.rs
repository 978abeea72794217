//! Chooses the tasks to move when a node is emptied, or when some nodes have more than their share.
//!
//! The rolling update of each service replaces them, and the scheduler chooses their new nodes. Rebalancing
//! only chooses a task if that improves the spread of its service, or else the number of tasks per node.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet, BinaryHeap};
use std::sync::Arc;
use std::time::Duration;

use skep_model::container::MountKind;
use skep_model::service::{UpdateOrder, UpdateState};
use skep_model::task::RestartCondition;
use skep_model::{
    Availability, Node, NodeId, OperationId, Service, ServiceId, ServiceMode, Task, TaskId, TaskState, Timestamp,
};
use skep_scheduler::{ClusterView, Group, TaskRequirements, place};
use skep_tables::{Key, Tables, Transaction};

use super::placement::group_of;
use super::service_plan::{has_failed_move, is_dirty};
use super::updater;
use crate::entry_limits::ACTIONS_PER_ENTRY_MAX;
use crate::volumes::mounts::uses_local_volumes;

/// An automatic move that only evens out the load needs a clear difference: the new node must end up with at least a
/// fifth fewer tasks than the old node keeps.
const HYSTERESIS: u32 = 5;

/// A task that is replaced, and the node that its replacement is expected to get.
#[derive(Clone, Debug)]
pub struct Move {
    pub task: Arc<Task>,
    pub from: NodeId,
    pub to: NodeId,
    /// Whether the service has no running task during the move.
    pub interrupts: bool,
}

/// Returns the moves of `skep rebalance`.
#[must_use]
pub fn moves(tables: &Tables) -> Vec<Move> {
    choose(tables, false)
}

/// Starts the moves of `skep rebalance`.
/// Returns `new`, the ID that stands for all of its updates, unless nothing moves.
pub fn start(tables: &Tables, tx: &mut Transaction, new: u128) -> Option<OperationId> {
    let parent = OperationId::from_u128(new);
    start_updates(tables, tx, moves(tables), Some(parent));
    (!tx.is_empty()).then_some(parent)
}

/// Returns the time for which the nodes must be unchanged before automatic moves, if these are enabled.
pub fn automatic_delay(tables: &Tables) -> Option<Duration> {
    let cluster = tables.cluster()?;
    cluster.spec.orchestration.auto_rebalance.map(|delay| delay.duration()).filter(|delay| !delay.is_zero())
}

/// Returns the transaction that starts automatic moves. It is empty while the cluster has not settled:
/// a node has recently come, gone or been changed, or earlier moves are in progress.
pub fn plan_automatic(tables: &Tables, now: Timestamp) -> Transaction {
    let mut tx = Transaction::new(now);
    let Some(delay) = automatic_delay(tables) else { return tx };
    let has_settled = tables.nodes.iter().all(|node| now.end_of_wait(node.status.since, delay).is_none());
    if has_settled && !tables.services.iter().any(|service| is_moving(service)) {
        write(tables, &mut tx, choose(tables, true));
    }
    tx
}

/// Returns the moves that restore the balance after reboots. Like automatic ones, they interrupt no service.
pub fn harmless_moves(tables: &Tables) -> Vec<Move> {
    choose(tables, true)
}

/// Returns the moves that empty a node. The other tasks cannot run elsewhere, or do not fit there.
pub fn moves_off(tables: &Tables, node: &Node) -> Vec<Move> {
    let mut view = current_view(tables);
    let mut closed = node.clone();
    closed.spec.availability = Availability::Pause;
    view.set_node(Arc::new(closed));
    let mut moves = Vec::new();
    for task in tables.tasks_of_node(node.id).filter(|task| task.is_runnable()) {
        let Some(service) = tables.services.get(task.service_id).filter(|service| can_leave(tables, service, task))
        else {
            continue;
        };
        let group = Group { tasks: vec![task.id], ..group_of(task) };
        if let Some((_, to)) = place(&mut view, std::slice::from_ref(&group)).placements.pop() {
            let interrupts = task.spec.exclusive || is_interrupted_by_a_move(service);
            moves.push(Move { task: task.clone(), from: node.id, to, interrupts });
        }
    }
    moves
}

/// Starts the moves of the services that no other update is changing.
pub fn write_possible(tables: &Tables, tx: &mut Transaction, mut moves: Vec<Move>) {
    moves.retain(|planned| {
        let update = tables.services.get(planned.task.service_id).and_then(|service| service.update_status.as_ref());
        update.is_none_or(|status| !status.state.is_in_progress())
    });
    write(tables, tx, moves);
}

/// Describes the failure of a service's move, if that move has begun after `since`.
pub fn failed_move(tables: &Tables, service: &Service, since: Timestamp) -> Option<String> {
    service.update_status.as_ref().filter(|status| has_failed_move(service) && status.started_at >= since)?;
    let failed = tables.tasks_of_service(service.id).filter(|task| task.status.state.is_terminal());
    let last = failed.filter(|task| !task.status.error.is_empty()).max_by_key(|task| task.meta.version);
    let error = last.map(|task| format!(" ({:.300})", task.status.error)).unwrap_or_default();
    let name = &service.spec.name;
    Some(format!("the tasks of {name} fail on the other nodes{error}: see 'skep logs {name}'"))
}

/// Returns whether a task can be replaced on another node without leaving data or another service behind.
fn can_leave(tables: &Tables, service: &Service, task: &Task) -> bool {
    let spec = &service.spec.task_template;
    has_replicas(service)
        && service.one_off.is_none()
        && !uses_local_volumes(task)
        && !spec.container.mounts.iter().any(|mount| mount.kind == MountKind::Cluster)
        && crate::volumes::bind_mounts::home(tables, service, task.slot).is_none()
        && spec.providers().next().is_none()
        && !tables.services.has(Key::Provider(service.spec.name.clone()))
        && !service.update_status.as_ref().is_some_and(|update| update.state.is_paused())
}

/// Returns the scheduler's view of all nodes, with the tasks that are not stopping.
fn current_view(tables: &Tables) -> ClusterView {
    let mut view = ClusterView::default();
    tables.nodes.iter().for_each(|node| view.set_node(node.clone()));
    for task in tables.tasks.iter().filter(|task| task.is_runnable() && task.status.state >= TaskState::Assigned) {
        task.node_id.into_iter().for_each(|node| view.add_task(node, &TaskRequirements::of_task(task)));
    }
    view
}

pub fn is_moving(service: &Service) -> bool {
    !service.moving.is_empty() && service.update_status.as_ref().is_some_and(|status| status.state.is_in_progress())
}

/// Returns a note for users if the tasks of any of `services` are being moved.
pub fn describe<'a>(services: impl Iterator<Item = &'a Arc<Service>>) -> Option<String> {
    let names = skep_model::list::shortened(
        services.filter(|service| is_moving(service)).map(|service| service.spec.name.clone()),
    );
    (!names.is_empty()).then(|| format!("tasks of {} are moving to other nodes", names.join(", ")))
}

/// Starts the updates that make the moves.
pub fn write(tables: &Tables, tx: &mut Transaction, moves: Vec<Move>) {
    start_updates(tables, tx, moves, None);
}

fn start_updates(tables: &Tables, tx: &mut Transaction, moves: Vec<Move>, parent: Option<OperationId>) {
    let mut by_service: BTreeMap<ServiceId, BTreeSet<TaskId>> = BTreeMap::new();
    for Move { task, .. } in moves {
        by_service.entry(task.service_id).or_default().insert(task.id);
    }
    for (id, moving) in by_service {
        let Some(mut service) = tables.services.get(id).map(|service| Service::clone(service)) else { continue };
        updater::start(&mut service, tx.at, UpdateState::Updating, "moving tasks to other nodes");
        service.update_status.iter_mut().for_each(|status| status.parent = parent);
        tx.update(Service { moving, ..service });
    }
}

/// Returns the names of the replicated services that cannot move, grouped by reason. Omits stopped services
/// and those with zero replicas.
#[must_use]
pub fn staying_services(tables: &Tables) -> BTreeMap<&'static str, BTreeSet<&str>> {
    let mut staying: BTreeMap<_, BTreeSet<_>> = BTreeMap::new();
    for service in tables.services.iter().filter(|service| has_replicas(service)) {
        if let Some(reason) = reason_to_stay(tables, service) {
            staying.entry(reason).or_default().insert(service.spec.name.as_str());
        }
    }
    staying
}

fn has_replicas(service: &Service) -> bool {
    matches!(service.spec.mode, ServiceMode::Replicated { replicas: 1.. }) && !service.removed && !service.stopped
}

/// Returns why the tasks of a service cannot move now, or `None` if they can.
fn reason_to_stay(tables: &Tables, service: &Service) -> Option<&'static str> {
    let template = &service.spec.task_template;
    let update = service.update_status.as_ref();
    let mut live = tables.tasks_of_service(service.id).filter(|task| task.is_runnable());
    if template.container.mounts.iter().any(|mount| !matches!(mount.kind, MountKind::Tmpfs | MountKind::Image)) {
        Some("with volumes or bind mounts")
    } else if template.exclusive {
        Some("exclusive")
    } else if template.restart_policy.as_ref().is_some_and(|policy| policy.condition == RestartCondition::None) {
        Some("never restarted")
    } else if template.providers().next().is_some() || tables.services.has(Key::Provider(service.spec.name.clone())) {
        Some("tied to the node of another service")
    } else if update.is_some_and(|update| update.state.is_in_progress() || update.state.is_paused()) {
        Some("being updated or moved")
    } else if service.awaits_dependencies
        || live.any(|task| task.status.state != TaskState::Running || is_dirty(service, task))
    {
        Some("with tasks that are not running or outdated")
    } else {
        None
    }
}

/// Returns whether a move stops all tasks of a service at once, before their replacements start.
fn is_interrupted_by_a_move(service: &Service) -> bool {
    let config = service.spec.update_config.as_ref();
    let parallelism = config.map_or(1, |config| config.parallelism);
    config.is_none_or(|config| config.order == UpdateOrder::StopFirst)
        && matches!(service.spec.mode, ServiceMode::Replicated { replicas } if replicas <= parallelism || parallelism == 0)
}

/// The scheduler's view after the moves that were chosen so far.
struct Forecast {
    view: ClusterView,
    is_automatic: bool,
    moves: Vec<Move>,
    services: BTreeSet<ServiceId>,
}

impl Forecast {
    /// Moves a task if the scheduler finds a better node for it. Returns whether it has.
    fn try_move(&mut self, service: &Service, task: &Arc<Task>, from: NodeId) -> bool {
        // All moves begin in one transaction.
        if self.services.len() == ACTIONS_PER_ENTRY_MAX && !self.services.contains(&service.id) {
            return false;
        }
        let group = Group { tasks: vec![task.id], ..group_of(task) };
        self.view.remove_task(from, &TaskRequirements::of_task(task));
        // The old node's counts are without the task, and the new node's are with it.
        let (replicas, load) = self.view.task_counts(from, service.id);
        if let Some((_, to)) = place(&mut self.view, std::slice::from_ref(&group)).placements.pop() {
            let (new_replicas, new_load) = self.view.task_counts(to, service.id);
            let margin = if self.is_automatic { load / HYSTERESIS } else { 0 };
            let spreads_service = new_replicas <= replicas;
            // The two nodes only swap their numbers of replicas, but the total load gets more even.
            let evens_load = new_replicas == replicas + 1 && new_load + margin <= load;
            if spreads_service || evens_load {
                self.moves.push(Move { task: task.clone(), from, to, interrupts: is_interrupted_by_a_move(service) });
                self.services.insert(service.id);
                return true;
            }
            self.view.remove_task(to, &group.requirements);
        }
        self.view.add_task(from, &TaskRequirements::of_task(task));
        false
    }
}

/// Chooses the moves. Automatic ones never interrupt a service, and ignore small differences.
fn choose(tables: &Tables, is_automatic: bool) -> Vec<Move> {
    let view = current_view(tables);
    let mut forecast = Forecast { view, is_automatic, moves: Vec::new(), services: BTreeSet::new() };
    let mut staying: BTreeMap<NodeId, Vec<(&Service, &Arc<Task>)>> = BTreeMap::new();
    let movable =
        tables.services.iter().filter(|service| has_replicas(service) && reason_to_stay(tables, service).is_none());
    for service in movable.filter(|service| !(is_automatic && is_interrupted_by_a_move(service))) {
        let live = tables.tasks_of_service(service.id).filter(|task| task.is_runnable());
        let mut by_node: BTreeMap<NodeId, Vec<&Arc<Task>>> = BTreeMap::new();
        for (node, task) in live.filter_map(|task| Some((tables.nodes.get(task.node_id?)?, task))) {
            let tasks = by_node.entry(node.id).or_default();
            if node.accepts_tasks() {
                tasks.push(task);
            }
        }
        // First spread each service: take tasks from the node that has most of them.
        let mut fullest: BinaryHeap<_> =
            by_node.keys().map(|&node| (forecast.view.task_counts(node, service.id), node)).collect();
        while let Some((_, node)) = fullest.pop().filter(|&((replicas, _), _)| replicas > 1) {
            let tasks = by_node.entry(node).or_default();
            if tasks.pop_if(|task| forecast.try_move(service, task, node)).is_some() {
                fullest.push((forecast.view.task_counts(node, service.id), node));
            }
        }
        for (node, tasks) in by_node {
            staying.entry(node).or_default().extend(tasks.into_iter().map(|task| (&**service, task)));
        }
    }
    // Then take tasks from the fullest nodes, beginning with those whose move interrupts no service.
    staying.values_mut().for_each(|tasks| tasks.sort_by_key(|(service, _)| Reverse(is_interrupted_by_a_move(service))));
    // Only the total number of tasks matters here, so any service ID will do.
    let load = |view: &ClusterView, node| view.task_counts(node, ServiceId::from_u128(0)).1;
    let lowest =
        tables.nodes.iter().filter(|node| node.accepts_tasks()).map(|node| load(&forecast.view, node.id)).min();
    let mut fullest: BinaryHeap<_> = staying.keys().map(|&node| (load(&forecast.view, node), node)).collect();
    while let Some((_, node)) = fullest.pop().filter(|&(load, _)| load > lowest.unwrap_or(0) + 1) {
        if let Some((service, task)) = staying.entry(node).or_default().pop() {
            forecast.try_move(service, task, node);
            fullest.push((load(&forecast.view, node), node));
        }
    }
    forecast.moves
}
