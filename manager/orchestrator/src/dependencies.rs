//! Delays services until the services that they depend on are ready, and stops them in the opposite order.
//!
//! The delay applies to the first tasks of a service, each run of a job, and the start of an
//! update. Tasks that replace others never wait, so that a failure of one service cannot keep
//! others from recovering.

use std::sync::Arc;
use std::time::Duration;

use skep_model::service::{Dependency, DependencyCondition, UpdateState};
use skep_model::task::{FailureKind, RestartCondition};
use skep_model::{Service, ServiceMode, Task, TaskState, Timestamp};
use skep_tables::{Key, Tables};

use super::NextWakeup;
use super::service_plan::is_dirty;

/// The longest time for which a removed service keeps running for the removed services that depend on it.
const DEPENDENTS_TIMEOUT: Duration = Duration::from_secs(60);

/// Returns the removed services that depend on `service`.
pub(super) fn leaving_dependents<'a>(
    tables: &'a Tables,
    service: &'a Service,
) -> impl Iterator<Item = &'a Arc<Service>> {
    let depends =
        |other: &Service| other.spec.depends_on.iter().any(|dependency| dependency.service == service.spec.name);
    tables.services.find(Key::Owner(service.owner)).filter(move |other| other.removed && depends(other))
}

/// Returns whether a removed service has to keep running, because a service that depends on it is still stopping.
pub(super) fn awaits_dependents(tables: &Tables, service: &Service, now: Timestamp, wakeup: &mut NextWakeup) -> bool {
    let mut tasks = leaving_dependents(tables, service).flat_map(|other| tables.tasks_of_service(other.id));
    // A running task with an error is on a node that is down.
    tasks.any(|task| task.status.state == TaskState::Running && task.status.error.is_empty())
        && !wakeup.has_passed(service.meta.updated_at, DEPENDENTS_TIMEOUT, now)
}

/// Returns a message that names the dependency for which `service` waits, or `None` if the service
/// does not wait.
pub fn waiting_reason(tables: &Tables, service: &Service) -> Option<String> {
    if tables.adoption_of_owner(service.owner).is_some_and(|adoption| adoption.waiting_services.contains(&service.id)) {
        return Some("waits until the other adopted services run".to_owned());
    }
    let (_, Wait { reason, last_failure }) = first_unmet(tables, service)?;
    Some(match last_failure {
        Some(error) => format!("{reason}; its last task failed: {error}"),
        None => reason,
    })
}

/// Returns the name of the dependency for which `service` waits, and a text such as "waits until db is
/// healthy".
pub fn awaited<'a>(tables: &Tables, service: &'a Service) -> Option<(&'a str, String)> {
    first_unmet(tables, service).map(|(dependency, wait)| (dependency.service.as_str(), wait.reason))
}

/// The explanation why a service waits for one dependency.
struct Wait {
    /// A text such as "waits until db is healthy".
    reason: String,
    /// The error of the dependency's last failed task.
    last_failure: Option<String>,
}

/// Returns the first dependency for which `service` waits.
fn first_unmet<'a>(tables: &Tables, service: &'a Service) -> Option<(&'a Dependency, Wait)> {
    if !service.awaits_dependencies {
        return None;
    }
    // Skip a job that was already stopped when the service got its spec. A rollback stops a failed migration, and later
    // changes of the restored version must not wait for that migration.
    let is_skipped = |dependency: &&Dependency| {
        let other = tables.service_of(service.owner, &dependency.service);
        other.is_some_and(|job| job.spec.mode.is_job() && job.stopped && job.meta.version <= service.meta.spec_version)
    };
    service
        .spec
        .depends_on
        .iter()
        .filter(|dependency| !is_skipped(dependency))
        .find_map(|dependency| Some((dependency, unmet(tables, service, dependency)?)))
}

/// Returns whether any stored task of the service has reached RUNNING. Always returns `false` for
/// jobs.
///
/// Once a service has run, an unmet dependency delays its updates, but not the restarts of its
/// tasks.
pub fn has_run(tables: &Tables, service: &Service) -> bool {
    let mut ran = tables.tasks_of_service(service.id).filter(|task| task.running_since.is_some());
    // A service that has got its spec while it was stopped has no update that could wait. It waits like a new one.
    let has_no_update = service.awaits_dependencies && service.update_status.is_none();
    !service.spec.mode.is_job() && ran.any(|task| !has_no_update || task.is_runnable() || !is_dirty(service, task))
}

/// Returns whether a stop has interrupted the wait of an update for its dependencies, so that the spec has never run.
pub fn has_interrupted_update(tables: &Tables, service: &Service) -> bool {
    let ran = || tables.tasks_of_service(service.id).filter(|task| task.running_since.is_some());
    let last = ran().max_by_key(|task| task.meta.version);
    let has_run_previous =
        last.zip(service.previous_spec.as_ref()).is_some_and(|(task, spec)| task.spec == spec.task_template);
    has_run_previous && first_unmet(tables, service).is_some() && !has_run(tables, service)
}

/// Returns a copy of `service` with the task template, ports and routes of its previous spec. The
/// orchestrator creates tasks from this copy while the service's update waits for a dependency.
///
/// Returns `None` if no update is in progress, if the update has already created tasks, or if there
/// is no previous spec.
pub(super) fn version_before_update(tables: &Tables, service: &Service) -> Option<Arc<Service>> {
    let update = service.update_status.as_ref().filter(|status| status.state == UpdateState::Updating)?;
    let is_updated = |task: &Arc<Task>| task.meta.created_at >= update.started_at && !is_dirty(service, task);
    if tables.tasks_of_service(service.id).any(is_updated) {
        return None;
    }
    let mut service = service.clone();
    let previous = service.previous_spec.take()?;
    service.spec.task_template = previous.task_template;
    service.spec.endpoint_spec = previous.endpoint_spec;
    service.spec.routes = previous.routes;
    Some(Arc::new(service))
}

/// Returns why the service `waiting` must wait for one of its dependencies, or `None` if it need not.
fn unmet(tables: &Tables, waiting: &Service, dependency: &Dependency) -> Option<Wait> {
    let name = &dependency.service;
    let Some(service) = tables.service_of(waiting.owner, name) else {
        return (!dependency.optional)
            .then(|| Wait { reason: format!("waits for service {name}, which does not exist"), last_failure: None });
    };
    // When checking the dependency, ignore its tasks that an update is about to replace.
    let is_updating = service.update_status.as_ref().is_some_and(|status| status.state.is_in_progress());
    let is_leaving = |task: &Task| (is_updating || service.spec.mode.is_job()) && is_dirty(service, task);
    let tasks: Vec<&Arc<Task>> = tables.tasks_of_service(service.id).filter(|task| !is_leaving(task)).collect();
    // A service that joins the dependency's network namespace only needs its process. Waiting for more could block both,
    // because the dependency's health check may need this service.
    let joins_network = waiting.spec.task_template.network_provider() == Some(name);
    if joins_network
        && dependency.condition == DependencyCondition::ServiceStarted
        && tasks.iter().any(|task| task.has_process())
    {
        return None;
    }
    if is_met(dependency.condition, service, &tasks) || (dependency.optional && has_given_up(service, &tasks)) {
        return None;
    }
    if service.stopped {
        return (!dependency.optional)
            .then(|| Wait { reason: format!("waits for service {name}, which is stopped"), last_failure: None });
    }
    let condition = match dependency.condition {
        DependencyCondition::ServiceStarted => "has started",
        DependencyCondition::ServiceHealthy => "is healthy",
        DependencyCondition::ServiceCompletedSuccessfully => "has completed",
    };
    let runs = tasks.iter().flat_map(|task| task.runs());
    let last_failed = runs.filter(|task| has_failed(task)).max_by_key(|task| task.meta.spec_version);
    let last_failure = last_failed.map(|task| task.status.error.clone());
    Some(Wait { reason: format!("waits until {name} {condition}"), last_failure })
}

/// Returns whether `service`, which has these tasks, meets the condition of a `depends_on`.
fn is_met(condition: DependencyCondition, service: &Service, tasks: &[&Arc<Task>]) -> bool {
    // These services may have no task for a long time, so waiting for them is useless.
    if matches!(service.spec.mode, ServiceMode::Replicated { replicas: 0 }) || service.spec.schedule.is_some() {
        return true;
    }
    match condition {
        DependencyCondition::ServiceStarted | DependencyCondition::ServiceHealthy if has_starting_replica(tasks) => {
            false
        }
        DependencyCondition::ServiceStarted => tasks.iter().any(|task| {
            // The name of a service answers once a task is running. If its health check never passes, the
            // check may need the waiting service, which Compose would have started.
            let was_never_healthy = task.status.failure == FailureKind::Unhealthy;
            let has_answered = task.running_since.is_some() && (task.spec.ready.is_none() || task.is_ready());
            has_answered || task.status.state == TaskState::Complete || was_never_healthy
        }),
        // A service also counts as healthy if one of its tasks was healthy and then completed.
        DependencyCondition::ServiceHealthy => tasks.iter().any(|task| {
            // Skip running tasks with an error: the error means that the task's node is down.
            let runs = task.is_runnable() && task.is_serving() && task.status.error.is_empty();
            runs || (task.status.state == TaskState::Complete && task.running_since.is_some())
        }),
        DependencyCondition::ServiceCompletedSuccessfully => {
            let completed = tasks.iter().filter(|task| task.status.state == TaskState::Complete).count();
            match service.spec.mode {
                ServiceMode::Replicated { .. } | ServiceMode::Global => completed > 0,
                ServiceMode::ReplicatedJob { total_completions, .. } => completed as u64 >= total_completions,
                ServiceMode::GlobalJob => completed > 0 && !tasks.iter().any(|task| task.is_runnable()),
            }
        }
    }
}

/// Returns whether a replica is in its first attempt to start. Compose waits for all replicas, but one that fails or has no
/// node must not block other services.
fn has_starting_replica(tasks: &[&Arc<Task>]) -> bool {
    let is_starting = |task: &Task| {
        task.is_runnable()
            && (TaskState::Assigned..TaskState::Running).contains(&task.status.state)
            && task.status.error.is_empty()
    };
    let is_first = |task: &Task| {
        task.status.restarts == 0 && tasks.iter().all(|other| other.id == task.id || other.slot != task.slot)
    };
    tasks.iter().any(|task| is_starting(task) && is_first(task))
}

fn has_failed(task: &Task) -> bool {
    matches!(task.status.state, TaskState::Failed | TaskState::Rejected)
}

/// Returns whether a service has failed and its restart policy allows no further attempt.
fn has_given_up(service: &Service, tasks: &[&Arc<Task>]) -> bool {
    let policy = service.spec.task_template.restart_policy.clone().unwrap_or_default();
    let is_limited = policy.condition == RestartCondition::None || policy.max_attempts.is_some_and(|limit| limit > 0);
    is_limited && tasks.iter().any(|task| has_failed(task)) && !tasks.iter().any(|task| task.is_runnable())
}

#[cfg(test)]
mod tests {
    use skep_model::task::{ContainerStatus, RestartPolicy};
    use skep_model::{JobStatus, NodeState, ServiceId, ServiceSpec, TaskId, TaskStatus};
    use skep_tables::Action;

    use super::super::tests::{World, replicated};
    use super::super::{Plan, plan};
    use super::*;

    const OTHER: ServiceId = ServiceId::from_u128(2);

    /// Creates a simulated cluster with a service that depends on the service `db`, which does not
    /// exist yet.
    fn world(condition: DependencyCondition, optional: bool) -> World {
        let dependency = Dependency { service: "db".into(), condition, optional, restart: false };
        World::new(2, ServiceSpec { depends_on: vec![dependency], ..replicated(1) })
    }

    fn only_db_completes(task: &Task) -> TaskState {
        if task.service_id == OTHER { TaskState::Complete } else { TaskState::Running }
    }

    impl World {
        /// Creates the service `db`, whose tasks are never restarted.
        fn create_other(&mut self, mode: ServiceMode) {
            let mut spec = ServiceSpec { name: "db".into(), mode, ..ServiceSpec::default() };
            Arc::make_mut(&mut spec.task_template).restart_policy =
                Some(RestartPolicy { condition: RestartCondition::None, ..RestartPolicy::default() });
            let mut service = self.service().clone();
            service.job_status = mode.is_job().then(|| JobStatus::first(self.now));
            (service.id, service.spec, service.awaits_dependencies) = (OTHER, spec, false);
            self.write(vec![Action::Create(service.into())]);
        }

        fn other(&self) -> Service {
            self.tables.services.get(OTHER).unwrap().as_ref().clone()
        }

        /// Runs the orchestrator once, without the workers.
        fn plan_once(&mut self) {
            let Plan { transaction, .. } = plan(&self.tables, self.now, &mut TaskId::random);
            if !transaction.is_empty() {
                self.write(transaction.actions);
            }
        }

        /// Returns the state of the newest task of the dependent service, or why it waits.
        fn state(&self) -> String {
            let tasks = self.tables.tasks_of_service(self.service().id);
            let newest = tasks.max_by_key(|task| (task.meta.created_at, task.meta.version)).unwrap();
            let TaskStatus { state, error, .. } = &newest.status;
            if error.is_empty() { state.as_str().to_owned() } else { error.clone() }
        }
    }

    #[test]
    fn first_tasks_wait_until_the_other_service_is_healthy() {
        let mut world = world(DependencyCondition::ServiceHealthy, false);
        world.settle();
        assert_eq!(world.state(), "waits for service db, which does not exist");
        world.create_other(ServiceMode::default());
        world.plan_once();
        assert_eq!(world.state(), "waits until db is healthy");
        world.settle();
        assert_eq!(world.state(), "running");
    }

    #[test]
    fn task_of_a_lost_node_is_replaced_although_the_dependency_is_gone() {
        let mut world = world(DependencyCondition::ServiceHealthy, false);
        world.create_other(ServiceMode::default());
        world.settle();
        assert_eq!(world.state(), "running");

        world.write(vec![Action::Update(Service { removed: true, ..world.other() }.into())]);
        let tasks = |world: &World| world.tables.tasks_of_service(world.service().id).cloned().collect::<Vec<_>>();
        let lost = tasks(&world)[0].node_id.unwrap();
        world.node(u128::from_be_bytes(lost.to_bytes()), |node| node.status.state = NodeState::Down);
        world.settle();
        let replaced = |task: &Arc<Task>| task.node_id != Some(lost) && task.status.state == TaskState::Running;
        assert!(tasks(&world).iter().any(replaced), "{:?}", tasks(&world));
    }

    #[test]
    fn dependency_has_started_once_its_name_answers_or_its_health_check_has_given_up() {
        for (state, failure) in [(TaskState::Running, FailureKind::Other), (TaskState::Failed, FailureKind::Unhealthy)]
        {
            let mut world = world(DependencyCondition::ServiceStarted, false);
            world.create_other(ServiceMode::default());
            world.plan_once();
            let report = |world: &mut World, state, failure| {
                let mut task = Task::clone(world.tables.tasks_of_service(OTHER).next().unwrap());
                let container_status = Some(ContainerStatus { pid: 7, ..ContainerStatus::default() });
                task.status = TaskStatus { state, failure, container_status, ..TaskStatus::default() };
                task.running_since = (state == TaskState::Running).then_some(world.now);
                world.write(vec![Action::Update(task.into())]);
                world.plan_once();
            };
            report(&mut world, TaskState::Starting, FailureKind::Other);
            assert_eq!(world.state(), "waits until db has started");
            report(&mut world, state, failure);
            assert_eq!(world.state(), "assigned");
        }
    }

    #[test]
    fn service_waits_for_the_first_attempt_of_each_replica() {
        for condition in [DependencyCondition::ServiceStarted, DependencyCondition::ServiceHealthy] {
            for second in [TaskState::Running, TaskState::Failed] {
                let mut world = world(condition, false);
                world.create_other(ServiceMode::Replicated { replicas: 2 });
                world.plan_once();
                let tasks: Vec<_> = world.tables.tasks_of_service(OTHER).cloned().collect();
                for (task, state) in tasks.iter().zip([TaskState::Running, second]) {
                    assert!(world.state().starts_with("waits until db"), "{}", world.state());
                    let mut task = Task::clone(task);
                    task.status.state = state;
                    task.running_since = (state == TaskState::Running).then_some(world.now);
                    world.write(vec![Action::Update(task.into())]);
                    world.plan_once();
                }
                assert_eq!(world.state(), "assigned");
            }
        }
    }

    #[test]
    fn update_begins_when_the_dependencies_are_ready() {
        let mut world = world(DependencyCondition::ServiceCompletedSuccessfully, false);
        world.create_other(ServiceMode::ReplicatedJob { max_concurrent: 1, total_completions: 1 });
        world.outcome = only_db_completes;
        world.settle();
        assert_eq!(world.state(), "running");

        // Start a new run of the job `db`, as an update of the job would.
        let now = world.now;
        let other = world.other();
        let job_status = other.job_status.map(|status| status.next(now));
        world.write(vec![Action::Update(Service { job_status, ..other }.into())]);
        world.outcome = |_| TaskState::Running;
        world.update(|spec| spec.force_update = 1);
        world.pass(Duration::from_secs(60));
        let message = |world: &World| world.service().update_status.clone().unwrap().message;
        let running = |world: &World| {
            let tasks = world.tables.tasks_of_service(world.service().id).filter(|task| task.is_runnable());
            tasks.map(|task| task.spec.force_update).collect::<Vec<_>>()
        };
        assert_eq!((message(&world).as_str(), running(&world)), ("waits until db has completed", vec![0]));
        world.outcome = only_db_completes;
        world.pass(Duration::from_secs(60));
        assert_eq!((message(&world).as_str(), running(&world)), ("update completed", vec![1]));
    }

    #[test]
    fn first_tasks_wait_until_a_job_has_completed() {
        for mode in [ServiceMode::default(), ServiceMode::ReplicatedJob { max_concurrent: 1, total_completions: 2 }] {
            let mut world = world(DependencyCondition::ServiceCompletedSuccessfully, false);
            world.create_other(mode);
            world.settle();
            assert_eq!(world.state(), "waits until db has completed", "{mode:?}");
            world.outcome = only_db_completes;
            world.settle();
            assert_eq!(world.state(), "running", "{mode:?}");
        }
    }

    #[test]
    fn failed_dependency_only_blocks_if_it_is_required() {
        for (optional, want) in [(false, "waits until db has completed; its last task failed: "), (true, "running")] {
            let mut world = world(DependencyCondition::ServiceCompletedSuccessfully, optional);
            world.create_other(ServiceMode::ReplicatedJob { max_concurrent: 1, total_completions: 1 });
            world.outcome = |task| if task.service_id == OTHER { TaskState::Failed } else { TaskState::Running };
            world.settle();
            assert_eq!(world.state(), want);
        }
    }

    #[test]
    fn optional_dependency_need_not_exist() {
        let mut world = world(DependencyCondition::ServiceStarted, true);
        world.settle();
        assert_eq!(world.state(), "running");
    }

    #[test]
    fn task_that_restarts_during_a_postponed_update_keeps_the_old_version() {
        let mut world = world(DependencyCondition::ServiceCompletedSuccessfully, false);
        world.create_other(ServiceMode::ReplicatedJob { max_concurrent: 1, total_completions: 1 });
        world.outcome = only_db_completes;
        world.settle();
        let run_job_again = |world: &mut World| {
            let job_status = world.other().job_status.map(|status| status.next(world.now));
            world.write(vec![Action::Update(Service { job_status, ..world.other() }.into())]);
        };
        // The version and the state of each live task.
        let live_tasks = |world: &World| {
            let tasks = world.tables.tasks_of_service(world.service().id).filter(|task| task.is_runnable());
            tasks.map(|task| (task.spec.force_update, task.status.state)).collect::<Vec<_>>()
        };

        // Both the job and the running task of the dependent service fail.
        run_job_again(&mut world);
        world.update(|spec| spec.force_update = 1);
        world.outcome = |_| TaskState::Failed;
        world.settle();
        assert_eq!(live_tasks(&world), [(0, TaskState::Ready)], "the restart delay applies");
        world.outcome = only_db_completes;
        world.pass(Duration::from_secs(60));
        assert_eq!(live_tasks(&world), [(0, TaskState::Running)]);

        // The update continues once the job has succeeded.
        run_job_again(&mut world);
        world.pass(Duration::from_secs(60));
        assert_eq!(live_tasks(&world), [(1, TaskState::Running)]);
    }
}
