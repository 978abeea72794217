//! Checks invariants that must always hold, and the state that must be reached after the faults
//! have ended.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use parking_lot::{Mutex, MutexGuard};
use skep_manager_core::applications;
use skep_model::application::ReleaseState;
use skep_model::service::UpdateOrder;
use skep_model::{NodeState, ServiceId, ServiceMode, Task, TaskId, TaskState, TaskStatus};
use skep_raft_store::{Store, Tables};

use crate::allocations::{self, require_unique};
use crate::availability::AvailabilityChecker;
use crate::containers::Containers;
use crate::results::{self, Facts};
use crate::schedule::ScheduleChecker;
use crate::storage::Storage;

/// Collects the states of managers and workers, and keeps the first violation of an invariant.
#[derive(Clone, Default)]
pub(crate) struct InvariantChecker {
    observed: Arc<Mutex<Observations>>,
    pub(crate) storage: Storage,
    facts: Arc<Mutex<Facts>>,
}

#[derive(Default)]
struct Observations {
    violation: Option<String>,
    /// The newest cluster state that was checked.
    tables: Tables,
    states: BTreeMap<TaskId, (TaskState, u64)>,
    /// `None` while faults may make services unavailable.
    availability: Option<AvailabilityChecker>,
    schedule: ScheduleChecker,
    /// The last container of each exclusive replica.
    exclusive: BTreeMap<String, (Containers, TaskId)>,
}

impl InvariantChecker {
    fn observed(&self) -> MutexGuard<'_, Observations> {
        self.observed.lock()
    }

    pub(crate) fn facts(&self) -> MutexGuard<'_, Facts> {
        self.facts.lock()
    }

    pub(crate) fn require(&self, holds: bool, violation: impl FnOnce() -> String) {
        if !holds {
            self.observed().violation.get_or_insert_with(violation);
        }
    }

    /// Checks that the previous container of an exclusive replica has ended before this one starts.
    pub(crate) fn require_exclusive(&self, task: &Task, containers: &Containers) {
        let previous = self.observed().exclusive.insert(task.slot_name(), (containers.clone(), task.id));
        let other = previous.filter(|(containers, id)| *id != task.id && containers.running().contains(id));
        self.require(other.is_none(), || format!("the exclusive replica {} runs twice", task.slot_name()));
    }

    pub(crate) fn violation(&self) -> Option<String> {
        self.observed().violation.clone()
    }

    /// Returns the newest cluster state that any manager has applied.
    pub(crate) fn tables(&self) -> Tables {
        self.observed().tables.clone()
    }

    /// Starts or stops checking that services stay available.
    pub(crate) fn require_availability(&self, is_required: bool) {
        self.observed().availability = is_required.then(AvailabilityChecker::default);
    }

    /// Checks the invariants in each cluster state that a manager applies, until `store` is closed.
    pub(crate) async fn follow(self, store: Store) {
        let mut applied = store.applied();
        while applied.changed().await.is_ok() {
            let tables = store.view();
            if tables.index > self.observed().tables.index
                && let Err(violation) = self.check(&tables)
            {
                self.require(false, || format!("entry {}: {violation}", tables.index));
            }
        }
    }

    fn check(&self, tables: &Tables) -> Result<(), String> {
        let mut observed = self.observed();
        let before = std::mem::replace(&mut observed.tables, tables.clone());
        if before.index + 1 == tables.index {
            check_drained(&before, tables)?;
        }
        for task in tables.tasks.iter() {
            let TaskStatus { state, restarts, .. } = task.status;
            let (before, restarts_before) = observed.states.insert(task.id, (state, restarts)).unwrap_or_default();
            let is_restarted =
                (before, state) == (TaskState::Running, TaskState::Starting) && restarts > restarts_before;
            if state < before && !is_restarted {
                return Err(format!(
                    "the state of task {} changed back from {before:?} to {:?}",
                    task.id, task.status.state
                ));
            }
        }
        if let Some(availability) = &mut observed.availability {
            availability.check(tables)?;
        }
        observed.schedule.check(tables)?;
        self.storage.observe(tables);
        allocations::check_unique(tables)?;
        check_managers_agree(tables)?;
        check_at_one_release(tables)?;
        check_most_nodes_in_service(&before, tables)?;
        crate::planned_work::check(tables)?;
        results::check(&before, tables, &self.facts(), &self.storage)?;
        let is_reachable = |node| tables.nodes.get(node).is_some_and(|node| node.status.state == NodeState::Ready);
        let running = tables.tasks.iter().filter(|task| {
            task.status.state == TaskState::Running
                && task.desired_state == TaskState::Running
                && task.node_id.is_some_and(is_reachable)
                && !starts_first(tables, task.service_id)
        });
        require_unique("slot", running.map(|task| (task.service_id, task.slot)))
    }
}

/// No simulated fault damages data, so a difference between the managers is a bug of the store or a false alarm.
fn check_managers_agree(tables: &Tables) -> Result<(), String> {
    match tables.cluster().filter(|cluster| !cluster.state_differences.is_empty()) {
        Some(cluster) => Err(format!("the managers have found a difference: {:?}", cluster.state_differences)),
        None => Ok(()),
    }
}

fn check_most_nodes_in_service(before: &Tables, after: &Tables) -> Result<(), String> {
    let count = |tables: &Tables| tables.nodes.iter().filter(|node| node.taints.is_out_of_service).count();
    if count(after) > count(before) && count(after) > after.nodes.len() / 2 {
        return Err("most nodes were taken out of service".to_owned());
    }
    Ok(())
}

/// Returns whether an update of the service, or a reboot, starts a new task before it stops the old one.
fn starts_first(tables: &Tables, service: ServiceId) -> bool {
    let Some(service) = tables.services.get(service) else { return false };
    if tables.nodes.iter().any(|node| node.is_rebooting()) {
        return true;
    }
    let specs = std::iter::once(&service.spec).chain(&service.previous_spec);
    let configs = specs.flat_map(|spec| [&spec.update_config, &spec.rollback_config]);
    configs.flatten().any(|config| config.order == UpdateOrder::StartFirst)
}

/// Returns the first difference from the desired state after the faults have ended. `running`
/// contains the tasks whose containers run on any host.
pub(crate) fn unmet_condition(tables: &Tables, running: &BTreeSet<TaskId>) -> Option<String> {
    if let Some(node) = tables
        .nodes
        .iter()
        .find(|node| node.status.state != NodeState::Ready || !node.description.conditions.is_empty())
    {
        return Some(format!("node {} is {:?}", node.description.hostname, node.status));
    }
    let mut expected = BTreeSet::new();
    for service in tables.services.iter().filter(|service| service.spec.name != MISPLACED_SERVICE) {
        let ServiceMode::Replicated { replicas } = service.spec.mode else { continue };
        let tasks = tables.tasks_of_service(service.id);
        let tasks: Vec<_> = tasks.filter(|task| task.desired_state == TaskState::Running).collect();
        let ready = tasks.iter().filter(|task| task.status.state == TaskState::Running).count();
        if u64::try_from(ready).ok() != Some(replicas) || tasks.len() != ready {
            let states = tasks.iter().map(|task| {
                let image = &task.spec.container.image;
                format!("{:?} of {image} since {}: {:?}", task.slot, task.meta.created_at, task.status.state)
            });
            let (name, states) = (&service.spec.name, states.collect::<Vec<_>>().join(", "));
            let (image, update) = (&service.spec.task_template.container.image, &service.update_status);
            return Some(format!(
                "service {name} ({image}) should run {replicas} tasks, but has: {states}; update: {update:?}"
            ));
        }
        expected.extend(tasks.iter().map(|task| task.id));
    }
    (expected != *running).then(|| {
        let (lost, extra) = (expected.difference(running).count(), running.difference(&expected).count());
        format!("{lost} expected containers are not running, and {extra} unexpected ones are")
    })
}

/// Describes a task whose container ended by itself on this host, if the cluster state has another
/// exit code for it than the container.
pub(crate) fn lost_exit_code(tables: &Tables, containers: &Containers) -> Option<String> {
    let mut ended =
        tables.tasks.iter().filter(|task| matches!(task.status.state, TaskState::Complete | TaskState::Failed));
    ended.find_map(|task| {
        let code = containers.exit_code(task.id)?;
        let stored = task.status.container_status.as_ref().map(|status| status.exit_code);
        (stored != Some(code))
            .then(|| format!("task {} exited with code {code}, but its status has {stored:?}", task.id))
    })
}

/// A service that no node can run.
pub(crate) const MISPLACED_SERVICE: &str = "misplaced";

/// Checks that no node was deleted while it was up and ran tasks. `before` and `after` must be one
/// log entry apart.
pub(crate) fn check_drained(before: &Tables, after: &Tables) -> Result<(), String> {
    let deleted = before.nodes.iter().filter(|node| after.nodes.get(node.id).is_none());
    let mut tasks =
        deleted.filter(|node| node.status.state == NodeState::Ready).flat_map(|node| before.tasks_of_node(node.id));
    match tasks.find(|task| task.status.state == TaskState::Running && task.is_runnable()) {
        Some(task) => Err(format!("a node was removed before its task {} was stopped", task.id)),
        None => Ok(()),
    }
}

/// Checks that the services of each application are exactly those of its current release, with its deferred
/// changes, and that no other release is being deployed. An application that is being removed has no services.
pub(crate) fn check_at_one_release(tables: &Tables) -> Result<(), String> {
    for application in tables.applications.iter() {
        if application.removal.is_some() {
            match applications::services_of(tables, application).next() {
                Some(service) => return Err(format!("service {} outlives its application", service.spec.name)),
                None => continue,
            }
        }
        // An application with a repository or a preview exists before its first release, and a preview after its last.
        let number = application.current;
        let is_ending = application.preview().is_some_and(|preview| preview.is_removing());
        if is_ending
            || application.test_run().is_some()
            || number == 0 && applications::services_of(tables, application).next().is_none()
        {
            continue;
        }
        let current = applications::release(tables, application, number).ok_or("the current release is missing")?;
        let mut running: Vec<_> = applications::services_of(tables, application).map(|it| &it.spec).collect();
        for deferred in application.rollout.iter().flat_map(|rollout| &rollout.deferred) {
            let is_changed = |name: &String| deferred.specs.iter().any(|spec| spec.name == *name);
            running.retain(|spec| !deferred.leaving.contains(&spec.name) && !is_changed(&spec.name));
            running.extend(&deferred.specs);
        }
        running.sort_by_key(|spec| &spec.name);
        let wanted = current.spec.services.iter().map(|it| (&it.spec.name, &it.spec.task_template.container.image));
        if wanted.ne(running.iter().map(|spec| (&spec.name, &spec.task_template.container.image))) {
            return Err(format!("the services differ from release {number}: {running:?}"));
        }
        let is_active = |found: &skep_model::Release| {
            found.number == number && application.rollout.is_some()
                || application.pending.as_ref().is_some_and(|pending| pending.id == found.id)
        };
        if applications::releases(tables, application)
            .iter()
            .any(|it| it.state == ReleaseState::Deploying && !is_active(it))
        {
            return Err(format!("a release is being deployed without a rollout: {application:?}"));
        }
    }
    Ok(())
}
