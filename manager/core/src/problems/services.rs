//! The problems of a service: missing tasks, crashes, stalled updates and wrong ports.
//!
//! The other modules return *reasons*: problems without a key and a title.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use skep_model::condition::ConditionKind;
use skep_model::constraint::Constraint;
use skep_model::managed_volume::VolumeUser;
use skep_model::problem::{Problem, ProblemKind, ProblemSubject};
use skep_model::remedy::Remedy;
use skep_model::service::UpdateState;
use skep_model::task::{FailureKind, Slot};
use skep_model::{
    Availability, ManagedVolumeId, Node, NodeId, NodeState, Service, ServiceMode, ServiceSpec, Task, TaskState,
    Timestamp,
};
use skep_tables::Tables;

use super::placement::Refusals;
use super::{failures, ports, runs};
use crate::managed_volumes::mounts::{self, is_irreplaceable};
use skep_orchestrator::{dependencies, readiness};

/// Maximum length of a chain of dependencies that is followed to its cause.
const DEPENDENCY_DEPTH_MAX: usize = 8;

/// The number of tasks of a service, as in `skep service ls`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct TaskCounts {
    pub running: u64,
    pub desired: u64,
    /// Only jobs have completed tasks.
    pub completed: u64,
}

/// Counts the tasks of a service, or of the latest run of a job.
#[must_use]
pub fn task_counts(tables: &Tables, service: &Service) -> TaskCounts {
    count_run(tables, service, &current_run(tables, service))
}

fn count_run(tables: &Tables, service: &Service, tasks: &[&Task]) -> TaskCounts {
    let count = |counts: &dyn Fn(&Task) -> bool| tasks.iter().filter(|task| counts(task)).count() as u64;
    // Count slots instead of tasks: during an update, a slot can have both an old and a new task.
    let slots = |counts: &dyn Fn(&Task) -> bool| {
        let mut slots = Vec::from_iter(tasks.iter().filter(|task| counts(task)).map(|task| task.slot));
        slots.sort_unstable();
        slots.dedup();
        slots.len() as u64
    };
    let is_live = |task: &Task| node_of(tables, task).is_some_and(|node| !node.is_down_for(task.id));
    let runs = |task: &Task| task.status.state == TaskState::Running && task.desired_state.is_wanted() && is_live(task);
    let running = if service.spec.mode.is_job() { count(&runs) } else { slots(&runs) };
    let desired = match service.spec.mode {
        _ if service.stopped => 0,
        ServiceMode::Replicated { replicas } => replicas,
        ServiceMode::Global => expected_nodes(tables, service).len() as u64,
        ServiceMode::ReplicatedJob { max_concurrent, .. } => max_concurrent,
        ServiceMode::GlobalJob => slots(&|_| true) - slots(&Task::is_done),
    };
    TaskCounts { running, desired, completed: count(&Task::is_done) }
}

/// Returns the nodes that should run a task of a global service. A node also counts before it gets
/// its first task, and after that has failed.
fn expected_nodes(tables: &Tables, service: &Service) -> BTreeSet<NodeId> {
    let constraints = service.spec.task_template.placement.constraints.iter();
    let constraints: Vec<Constraint> = constraints.filter_map(|text| text.parse().ok()).collect();
    let files_node = crate::managed_volumes::bind_mounts::files_node(tables, &service.spec.task_template);
    let is_suitable = |node: &&Arc<Node>| {
        node.accepts_tasks()
            && files_node.is_none_or(|id| id == node.id)
            && constraints.iter().all(|constraint| constraint.is_satisfied_by(node))
    };
    let mut nodes: BTreeSet<_> = tables.nodes.iter().filter(is_suitable).map(|node| node.id).collect();
    let tasks = || tables.tasks_of_service(service.id);
    let is_done =
        |task: &&Arc<Task>| task.status.state == TaskState::Complete && task.spec == service.spec.task_template;
    for node in tasks().filter(is_done).filter_map(|task| task.node_id) {
        nodes.remove(&node);
    }
    // A running task with an error is on a lost node, which is not expected to run it.
    let is_live = |task: &&Arc<Task>| {
        task.desired_state.is_wanted() && (task.status.state != TaskState::Running || task.status.error.is_empty())
    };
    nodes.extend(tasks().filter(is_live).filter_map(|task| match task.slot {
        Slot::Node(node) => Some(node),
        Slot::Replica(_) => None,
    }));
    nodes
}

pub(super) fn current_run<'a>(tables: &'a Tables, service: &Service) -> Vec<&'a Task> {
    let iteration = service.job_status.map(|status| status.iteration);
    tables.tasks_of_service(service.id).filter(|task| task.job_iteration == iteration).map(AsRef::as_ref).collect()
}

fn node_of<'a>(tables: &'a Tables, task: &Task) -> Option<&'a Arc<Node>> {
    tables.nodes.get(task.node_id?)
}

/// Returns the problems of one service, the most important one first.
#[must_use]
pub fn of_service(tables: &Tables, service: &Service, now: Timestamp) -> Vec<Problem> {
    find(tables, service, &Refusals::default(), now)
}

pub(super) fn find(tables: &Tables, service: &Service, refusals: &Refusals, now: Timestamp) -> Vec<Problem> {
    let name = &service.spec.name;
    let mut problems = Vec::new();
    if service.stopped {
        return problems;
    }
    let mut add = |kind: ProblemKind, title: String, reason: Problem| {
        let mut problem = Problem { services: vec![name.clone()], ..reason };
        if problem.remedy.is_empty() {
            problem.remedy = match problem.node.as_str() {
                "" => Remedy::run("If this lasts, look at its tasks", format!("skep service ps {name}")),
                node => Remedy::say(format!("Bring node {node} back"))
                    .or(Remedy::run("See the other choices", format!("skep why {node}"))),
            };
        }
        problems.push(problem.about(ProblemSubject::Service(service.id), kind, title));
    };
    let tasks = current_run(tables, service);
    let TaskCounts { running, desired, completed } = count_run(tables, service, &tasks);
    let update = service.update_status.as_ref();
    if let Some(reason) = failures::lost_run(tables, service, &tasks, now) {
        let kind = if service.spec.mode.is_job() { "job" } else { "service" };
        add(ProblemKind::Tasks, format!("{kind} {name} has lost its node"), reason);
    } else if let Some(reason) = failures::lost_network(service, &tasks) {
        add(ProblemKind::Tasks, format!("service {name} has lost its network"), reason);
    } else if service.spec.mode.is_job() {
        if let Some(reason) = failures::of_latest(tables, service, &tasks).filter(|_| completed == 0) {
            add(ProblemKind::Tasks, format!("job {name} has failed"), reason);
        } else if let Some(reason) = find_waiting_reason(tables, service, refusals) {
            add(ProblemKind::Tasks, format!("job {name} cannot start"), reason);
        }
    } else if let Some(reason) = (running < desired).then(|| missing_reason(tables, refusals, service, 0)).flatten() {
        add(ProblemKind::Tasks, format!("service {name} runs {running} of {desired} tasks"), reason);
    } else if let Some(reason) = failures::unhealthy(tables, service, &tasks) {
        add(ProblemKind::Tasks, format!("service {name} is unhealthy"), reason);
    } else if let Some(reason) = failures::crash_loop(tables, service, &tasks, now) {
        add(ProblemKind::Tasks, format!("service {name} keeps restarting"), reason);
    } else if let Some(reason) = paused_task(tables, &tasks) {
        add(ProblemKind::Tasks, format!("service {name} has a paused task"), reason);
    } else if let Some(reason) = without_ready_task(tables, service, &tasks) {
        add(ProblemKind::Tasks, format!("service {name} has no task that is ready"), reason);
    } else if let Some(reason) = failures::killed_processes(tables, &tasks) {
        add(ProblemKind::Tasks, format!("service {name} runs out of memory"), reason);
    } else if update.is_some_and(|update| update.state.is_in_progress()) {
        let mut pending = tasks.iter().filter(|task| is_pending(task) && !task.status.error.is_empty());
        let plain = || pending.next().map(|task| Problem::new(&task.status.error));
        if let Some(reason) = find_waiting_reason(tables, service, refusals).or_else(plain) {
            add(ProblemKind::Update, format!("the update of service {name} waits"), reason);
        }
    } else if let Some(reason) = violated_constraint(tables, service, &tasks) {
        add(ProblemKind::Tasks, format!("service {name} runs, but could not start again"), reason);
    }
    if let Some(update) = update.filter(|update| update.state.is_paused()) {
        let mut reason = failures::of_latest(tables, service, &tasks).unwrap_or_else(|| Problem::new(&update.message));
        // After a rollback, the earlier version is the broken one. A release has its own way back.
        if update.state == UpdateState::Paused
            && failures::fallback(tables, service).is_none()
            && super::releases::failure_in_release(tables, service).is_none()
            && !has_failed_before_update(service, &tasks)
        {
            reason.remedy =
                reason.remedy.or(Remedy::run("Return to the earlier version", format!("skep service rollback {name}")));
        }
        add(ProblemKind::Update, format!("service {name} has an unfinished update"), reason);
    }
    if let Some(reason) = runs::overdue(service, now) {
        add(ProblemKind::Runs, format!("job {name} is overdue"), reason);
    } else if let Some(reason) = runs::timed_out(service) {
        add(ProblemKind::Runs, format!("job {name} has failed"), reason);
    }
    if let Some(reason) = ports::wrong_port(service, &tasks, now) {
        add(ProblemKind::Ports, format!("service {name} cannot be reached"), reason);
    }
    problems
}

/// Returns whether the last task of an earlier version of the service has failed.
fn has_failed_before_update(service: &Service, tasks: &[&Task]) -> bool {
    let earlier = tasks.iter().filter(|task| task.spec != service.spec.task_template);
    earlier.max_by_key(|task| task.meta.created_at).is_some_and(|task| failures::has_failed(task))
}

/// Returns a warning for an exclusive service in a cluster of one node.
#[must_use]
pub fn exclusive_warning(tables: &Tables, spec: &ServiceSpec) -> Option<String> {
    (spec.task_template.exclusive && tables.nodes.len() == 1).then(|| {
        format!(
            "service {} is exclusive, so it stops whenever the daemon is away for more than a few seconds. With one node, \
             it cannot run twice anyway: remove x-exclusive until you add nodes",
            spec.name
        )
    })
}

/// Returns a note if a user has turned a service off that has routes or published ports.
#[must_use]
pub fn idle_note(service: &Service) -> Option<String> {
    let state = match service.spec.mode {
        _ if service.stopped => "is stopped",
        ServiceMode::Replicated { replicas: 0 } => "has 0 replicas",
        _ => return None,
    };
    let route = service.spec.routes.iter().find(|route| route.redirect.is_empty()).map(|route| route.address());
    let address = route.or_else(|| Some(format!("port {}", service.endpoint.ports.first()?.label())))?;
    Some(format!("service {} {state}, so no task answers {address}", service.spec.name))
}

/// Returns a note if a service should run, and a user has turned off a service in its `depends_on`.
#[must_use]
pub fn dependency_note(tables: &Tables, service: &Service) -> Option<String> {
    let is_off = |service: &Service| service.stopped || service.spec.is_scaled_to_zero();
    let names = service.spec.depends_on.iter().map(|dependency| &dependency.service);
    let mut dependencies = names.filter_map(|name| tables.service_of(service.owner, name));
    let other = dependencies.find(|other| !other.spec.mode.is_job() && is_off(other)).filter(|_| !is_off(service))?;
    let state = if other.stopped { "is stopped" } else { "has 0 replicas" };
    Some(format!("service {} depends on {}, which {state}", service.spec.name, other.spec.name))
}

/// Returns the reason if tasks run, but all of them fail their readiness check.
fn without_ready_task(tables: &Tables, service: &Service, tasks: &[&Task]) -> Option<Problem> {
    let is_up = |task: &Task| node_of(tables, task).is_some_and(|node| !node.is_down_for(task.id));
    let live = tasks.iter().filter(|task| task.is_runnable() && task.status.state == TaskState::Running && is_up(task));
    if live.clone().any(|task| task.is_ready()) {
        return None;
    }
    let mut reasons = skep_model::list::shortened(live.map(|task| readiness::not_ready_reason(task))).into_iter();
    let name = &service.spec.name;
    let remedy =
        Remedy::run("Read the log", format!("skep logs {name}")).and(Remedy::say("Check the service's x-ready"));
    Some(Problem { remedy, ..Problem::new(reasons.next()?) })
        .map(|problem| Problem { evidence: reasons.collect(), ..problem })
}

fn paused_task(tables: &Tables, tasks: &[&Task]) -> Option<Problem> {
    tasks.iter().filter(|task| task.is_runnable()).find_map(|task| {
        let node = node_of(tables, task).filter(|node| node.description.paused_tasks.contains(&task.id))?;
        let (name, host) = (task.name(), node.display_name());
        let (cause, remedy) = match node.description.conditions.contains_key(&ConditionKind::Eviction) {
            true => (
                format!("it has filled the disk of node {host}"),
                Remedy::run("See the node's problem", format!("skep why {host}")),
            ),
            false => (
                "a user has paused it".to_owned(),
                Remedy::run("Let it continue", format!("skep --node {host} unpause {name}")),
            ),
        };
        Some(Problem { remedy, ..Problem::new(cause) })
    })
}

/// Returns the reason if a task only stays on its node because its data is there.
fn violated_constraint(tables: &Tables, service: &Service, tasks: &[&Task]) -> Option<Problem> {
    let template = &service.spec.task_template;
    tasks.iter().filter(|task| is_irreplaceable(task) && task.spec == *template).find_map(|task| {
        let node = node_of(tables, task)?;
        let is_violated = |text: &&String| text.parse::<Constraint>().is_ok_and(|parsed| !parsed.is_satisfied_by(node));
        let constraint = template.placement.constraints.iter().find(is_violated)?;
        let name = node.display_name();
        Some(Problem {
            remedy: Remedy::say("Change the node or the constraint")
                .or(Remedy::run("Move the data", "skep volume move VOLUME NODE")),
            ..Problem::new(format!("its data is on node {name}, which no longer satisfies {constraint}"))
        })
    })
}

/// Returns whether the node is starting a task's container again, because its program has exited.
fn is_restarting(task: &Task) -> bool {
    let last = task.status.past_failures.last().map(|failure| task.ended_by(failure));
    task.status.state == TaskState::Starting
        && last.is_some_and(|run| failures::has_failed(&run) && run.status.failure != FailureKind::Unhealthy)
}

fn has_cause(task: &Task) -> bool {
    !task.status.error.is_empty() || failures::has_failed(task)
}

/// Returns whether `x-restart-unhealthy` has stopped a task.
fn was_stopped_unhealthy(service: &Service, task: &Task) -> bool {
    let last = task.status.past_failures.last();
    service.spec.restart_unhealthy
        && !task.is_runnable()
        && task.status.error.is_empty()
        && last.is_some_and(|failure| failure.kind == FailureKind::Unhealthy)
}

fn is_pending(task: &Task) -> bool {
    task.status.state == TaskState::Pending && task.desired_state.is_wanted()
}

/// Explains why a task of a service gets no node, if a dependency or the scheduler holds it back.
#[must_use]
pub fn waiting_reason(tables: &Tables, service: &Service) -> Option<Problem> {
    find_waiting_reason(tables, service, &Refusals::default())
}

fn find_waiting_reason(tables: &Tables, service: &Service, refusals: &Refusals) -> Option<Problem> {
    let task = current_run(tables, service).into_iter().find(|task| is_pending(task));
    task.and_then(|task| pending_reason(tables, refusals, service, task, 0))
        .or_else(|| dependency_reason(tables, refusals, service, 0))
}

fn pending_reason(
    tables: &Tables,
    refusals: &Refusals,
    service: &Service,
    task: &Task,
    depth: usize,
) -> Option<Problem> {
    let is_new = !dependencies::has_run(tables, service);
    let dependency = is_new.then(|| dependency_reason(tables, refusals, service, depth)).flatten();
    dependency.or_else(|| refusals.of(tables, task)).or_else(|| data_on_inactive_node(tables, task))
}

/// Returns the reason if a task waits because a user has drained or paused the node that has its data.
fn data_on_inactive_node(tables: &Tables, task: &Task) -> Option<Problem> {
    mounts::names(task).into_iter().find_map(|volume| {
        let copy = tables.managed_volumes.get(ManagedVolumeId::of(&volume))?.copy_of(&VolumeUser::of(task))?;
        let node = tables.nodes.get(copy.node)?;
        let is_inactive = node.status.state == NodeState::Ready && node.spec.availability != Availability::Active;
        let remedy = Remedy::run("Let that node run tasks", format!("skep node activate {}", node.display_name()))
            .or(Remedy::run("Move the data", format!("skep volume move {volume} NODE")));
        (is_inactive && !task.status.error.is_empty()).then(|| Problem::new(&task.status.error).with_remedy(remedy))
    })
}

fn dependency_reason(tables: &Tables, refusals: &Refusals, service: &Service, depth: usize) -> Option<Problem> {
    let (name, waits) = dependencies::awaited(tables, service)?;
    let other = tables.service_of(service.owner, name).filter(|other| !other.stopped && depth < DEPENDENCY_DEPTH_MAX);
    let reason = other.and_then(|other| missing_reason(tables, refusals, other, depth + 1));
    Some(match reason.filter(|reason| !reason.remedy.is_empty()) {
        Some(reason) => Problem { cause: format!("it {waits}, but {name} does not run: {}", reason.cause), ..reason },
        None => Problem::new(format!("it {waits}")),
    })
}

/// Returns the reason why a service has fewer running tasks than desired, or `None` if they have
/// finished as they should.
fn missing_reason(tables: &Tables, refusals: &Refusals, service: &Service, depth: usize) -> Option<Problem> {
    let all = current_run(tables, service);
    let mut slots: BTreeMap<Slot, Vec<&Task>> = BTreeMap::new();
    for &task in all.iter().filter(|task| task.desired_state < TaskState::Remove) {
        slots.entry(task.slot).or_default().push(task);
    }
    let mut latest = None::<(&Task, Option<&Arc<Node>>)>;
    let mut starting = None;
    let mut finished = 0;
    for tasks in slots.values_mut() {
        tasks.sort_by_key(|task| std::cmp::Reverse((task.meta.created_at, task.status.timestamp)));
        let mut nodes = tasks.iter().take(2).filter_map(|task| node_of(tables, task));
        let newest = tasks[0];
        let lost = nodes.next().filter(|node| node.status.state != NodeState::Ready);
        // The newest task may be replacing a failed one, whose error only applies to the same spec.
        let mut recent = tasks.iter().take(2).filter(|task| task.spec == newest.spec);
        let telling = match newest.status.state {
            TaskState::Running if lost.is_none() => continue,
            TaskState::Running => Some(newest),
            TaskState::Complete if !failures::has_failed(newest) => {
                finished += 1;
                continue;
            }
            _ if is_restarting(newest) => Some(newest),
            _ => recent.find(|task| has_cause(task) || was_stopped_unhealthy(service, task)).copied(),
        };
        starting = Some(newest);
        let is_later = |task: &&Task| latest.is_none_or(|(other, _)| other.status.timestamp < task.status.timestamp);
        latest = telling.filter(is_later).map(|task| (task, lost)).or(latest);
    }
    let Some((task, lost)) = latest else {
        let message = starting.filter(|task| task.status.state == TaskState::Starting).map(|task| &task.status.message);
        let is_held = starting.is_some_and(|task| readiness::waits_for_old_task(task, &slots[&task.slot]));
        let message = if is_held { Some(readiness::WAITING_FOR_OLD_TASK) } else { message.map(String::as_str) };
        let detail = message.filter(|text| *text != "starting").map(|text| format!(" ({text})")).unwrap_or_default();
        return (starting.is_some() || finished == 0).then(|| Problem::new(format!("its tasks are starting{detail}")));
    };
    let reason = match lost {
        _ if failures::has_failed(task) || task.status.interruption.is_some() => {
            Some(failures::explain(tables, service, task, &all))
        }
        None if task.status.failure == FailureKind::Unhealthy => Some(failures::explain(tables, service, task, &all)),
        None if is_restarting(task) || was_stopped_unhealthy(service, task) => {
            task.past_runs().last().map(|run| failures::explain(tables, service, &run, &all))
        }
        _ if is_pending(task) => pending_reason(tables, refusals, service, task, depth),
        Some(node) if task.status.error.is_empty() => {
            Some(Problem::new(format!("node {} is {}", node.display_name(), node.status.state.as_str())))
        }
        Some(_) | None => None,
    };
    let reason = reason.unwrap_or_else(|| Problem::new(&task.status.error));
    Some(Problem { node: lost.map_or_else(|| reason.node.clone(), |node| node.display_name()), ..reason })
}
