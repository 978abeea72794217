//! Predicts what the orchestrator and the scheduler will do, if all tasks start and stop at once.

use std::collections::{BTreeMap, BTreeSet};

use skep_model::container::MountKind;
use skep_model::node::NodeStatus;
use skep_model::{Availability, CsiVolume, Node, NodeState, Service, ServiceId, Task, TaskId, TaskState, Timestamp};
use skep_tables::{Tables, Transaction};

use super::planner::Planner;

/// Maximum number of orchestrator runs. An update needs about four for each batch of tasks.
const ROUNDS_MAX: usize = 2000;

/// The predicted changes of a service's tasks.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ServiceForecast {
    /// Number of running tasks that will stop.
    pub stopped: u64,
    /// Number of new tasks, by the host name of their node.
    pub started: BTreeMap<String, u64>,
    /// The reason why a task will not get a node. Empty if all tasks fit.
    pub problem: String,
    /// Whether the service has no running task for a moment, between its old and its new tasks.
    pub pauses: bool,
}

/// Returns the forecast for each of `services`, by name.
pub(crate) fn forecast(
    before: &Tables,
    services: &BTreeSet<ServiceId>,
    now: Timestamp,
) -> BTreeMap<String, ServiceForecast> {
    let runs = |tables: &Tables, id| tables.tasks_of_service(id).any(|task| task.status.state == TaskState::Running);
    let mut paused = BTreeSet::new();
    let (tables, is_complete) = settle_with(before, services, now, &mut |tables| {
        paused.extend(services.iter().copied().filter(|&id| runs(before, id) && !runs(tables, id)));
    });
    let mut forecasts = BTreeMap::new();
    for service in services.iter().filter_map(|&id| tables.services.get(id)) {
        let mut forecast = compare(before, &tables, service);
        forecast.pauses = paused.contains(&service.id) && runs(&tables, service.id) && !service.spec.mode.is_job();
        if !is_complete && forecast.problem.is_empty() {
            "the update has too many steps to predict all of them".clone_into(&mut forecast.problem);
        }
        forecasts.insert(service.spec.name.clone(), forecast);
    }
    forecasts
}

/// Returns the state that the orchestrator would reach if a node were lost.
pub(crate) fn after_loss(before: &Tables, node: &Node, now: Timestamp) -> Tables {
    let mut tables = before.clone();
    let status = NodeStatus { state: NodeState::Down, since: now, keeps_tasks_until: now, ..node.status.clone() };
    let mut transaction = Transaction::new(now);
    transaction.update(Node { status, taints: Default::default(), ..node.clone() });
    tables.apply_to_copy(transaction).expect("the node is from these tables");
    let services = before.tasks_of_node(node.id).filter(|task| task.is_runnable()).map(|task| task.service_id);
    settle(&tables, &services.collect(), now).0
}

/// Returns the state that the orchestrator would reach if all tasks of a node had to leave it.
pub(crate) fn after_drain(before: &Tables, node: &Node, now: Timestamp) -> Tables {
    let tasks = before.tasks_of_node(node.id).filter(|task| task.is_runnable());
    let services = BTreeSet::from_iter(tasks.map(|task| task.service_id));
    let mut tables = before.clone();
    let mut drained = Node { evacuation: None, ..node.clone() };
    drained.spec.availability = Availability::Drain;
    let mut transaction = Transaction::new(now);
    transaction.update(drained);
    tables.apply_to_copy(transaction).expect("the node is from these tables");
    let mut tables = settle(&tables, &services, now).0;

    // The drivers detach the node's cluster volumes, so that other nodes can mount them.
    let mut transaction = Transaction::new(now);
    for volume in tables.csi_volumes.iter().filter(|volume| volume.status_on(node.id).is_some()) {
        let mut volume = CsiVolume::clone(volume);
        volume.publish_status.retain(|status| status.node != node.id);
        transaction.update(volume);
    }
    if transaction.is_empty() {
        return tables;
    }
    tables.apply_to_copy(transaction).expect("the volumes are from these tables");
    settle(&tables, &services, now).0
}

/// Runs the orchestrator on a copy of the state. Also returns whether it has come to an end.
fn settle(before: &Tables, services: &BTreeSet<ServiceId>, now: Timestamp) -> (Tables, bool) {
    settle_with(before, services, now, &mut |_| {})
}

/// Like [`settle`], and passes the state after each step to `observe`.
fn settle_with(
    before: &Tables,
    services: &BTreeSet<ServiceId>,
    mut now: Timestamp,
    observe: &mut dyn FnMut(&Tables),
) -> (Tables, bool) {
    let mut tables = before.clone();
    let mut planner = Planner::default();
    let mut is_complete = false;
    for _ in 0..ROUNDS_MAX {
        let planned = planner.plan(&tables, now, &mut TaskId::random);
        let is_idle = planned.transaction.is_empty();
        if tables.apply_to_copy(planned.transaction).is_err() {
            break;
        }
        let reports = report_states(&tables, services, now);
        let is_idle = is_idle && reports.is_empty();
        if tables.apply_to_copy(reports).is_err() {
            break;
        }
        observe(&tables);
        let mut updates = services.iter().filter_map(|&id| tables.services.get(id)?.update_status.as_ref());
        match planned.next_run.filter(|_| updates.any(|update| update.state.is_in_progress())) {
            _ if !is_idle => {}
            Some(at) => now = at,
            None => {
                is_complete = true;
                break;
            }
        }
    }
    (tables, is_complete)
}

/// Returns the states that workers would report for the tasks of `services`, and for stopping tasks.
fn report_states(tables: &Tables, services: &BTreeSet<ServiceId>, now: Timestamp) -> Transaction {
    let mut transaction = Transaction::new(now);
    for task in
        tables.tasks.iter().filter(|task| (TaskState::Assigned..=TaskState::Running).contains(&task.status.state))
    {
        let state = match task.desired_state {
            desired if !desired.is_wanted() => TaskState::Shutdown,
            desired if services.contains(&task.service_id) => desired,
            _ => continue,
        };
        if state > task.status.state {
            let mut task = Task::clone(task);
            task.status.state = state;
            task.status.timestamp = now;
            task.status.ready = task.spec.ready.as_ref().map(|_| true);
            if matches!(state, TaskState::Running | TaskState::Complete) {
                task.running_since.get_or_insert(now);
            }
            transaction.update(task);
        }
    }
    transaction
}

fn compare(before: &Tables, after: &Tables, service: &Service) -> ServiceForecast {
    let mut forecast = ServiceForecast::default();
    for task in before.tasks_of_service(service.id).filter(|task| task.is_runnable()) {
        let stays = after.tasks.get(task.id).is_some_and(|task| task.desired_state.is_wanted());
        forecast.stopped += u64::from(task.status.state == TaskState::Running && !stays);
    }
    // Only its driver knows where a new cluster volume will be available.
    let has_new_volume = service.spec.task_template.container.mounts.iter().any(|mount| {
        let mut volumes = after.csi_volumes.iter().filter(|volume| volume.matches_source(&mount.source));
        mount.kind == MountKind::Cluster && volumes.any(|volume| volume.info.is_none())
    });
    for task in after.tasks_of_service(service.id).filter(|task| task.desired_state.is_wanted()) {
        match task.node_id.and_then(|node| after.nodes.get(node)) {
            _ if task.status.state < TaskState::Assigned && has_new_volume => {}
            _ if task.status.state < TaskState::Assigned => forecast.problem.clone_from(&task.status.error),
            Some(node) if before.tasks.get(task.id).is_none() => {
                *forecast.started.entry(node.description.hostname.clone()).or_default() += 1;
            }
            Some(_) | None => {}
        }
    }
    forecast
}
