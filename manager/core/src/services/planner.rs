//! Runs the two plans that decide where tasks run: the operations on volumes, and then the orchestrator.

use skep_model::problem::{Problem, ProblemKey, ProblemKind, ProblemSubject};
use skep_model::remedy::Remedy;
use skep_model::{Service, ServiceSpec, Timestamp};
use skep_orchestrator::{Plan, Rules, TaskIdGenerator, verdict};
use skep_tables::{Key, Tables, Transaction};

use super::previous_version;
use crate::access::{confinement, preview_limits};
use crate::outcome::ControlError;
use crate::plan::alert_events;
use crate::plan::wakeup::NextWakeup;
use crate::{managed_volumes, operations, routes};

const RULES: Rules = Rules {
    budget: preview_limits::budget,
    proxy_nodes: routes::selected_nodes,
    check_rollback,
    on_change: operations::end_update,
    on_rollback: announce_rollback,
};

/// The leader's memory between two plans. It is only a cache: all of it can be computed from the store.
#[derive(Debug)]
pub struct Planner {
    tasks: skep_orchestrator::Planner,
}

impl Default for Planner {
    fn default() -> Self {
        Self { tasks: skep_orchestrator::Planner::new(RULES) }
    }
}

impl Planner {
    /// Returns the changes that the cluster needs. It does no harm if the store has rejected the previous plan.
    pub fn plan(&mut self, tables: &Tables, now: Timestamp, ids: TaskIdGenerator<'_>) -> Plan {
        self.plan_volumes(tables, now).unwrap_or_else(|| self.tasks.finish(ids))
    }

    /// Returns the same as [`plan`](Self::plan), and checks the result against the plan of a new planner.
    ///
    /// # Panics
    ///
    /// Panics if the two plans differ, which means that the planner has skipped something that needed a change.
    pub fn plan_and_verify(&mut self, tables: &Tables, now: Timestamp, ids: TaskIdGenerator<'_>) -> Plan {
        let step = self.plan_volumes(tables, now);
        let reference = Self::default().plan_volumes(tables, now);
        let [own, reference] = [&step, &reference].map(|plan| plan.as_ref().map(|plan| &plan.transaction.actions));
        assert_eq!(own, reference, "the incremental plan for volumes differs from the complete one");
        step.unwrap_or_else(|| self.tasks.finish_and_verify(ids))
    }

    /// Returns the number of services in the next plan.
    #[cfg(test)]
    pub(crate) fn count_affected(&mut self, tables: &Tables, now: Timestamp) -> usize {
        self.tasks.begin(tables, now);
        self.tasks.count_affected()
    }

    /// Returns the next step of an operation on volumes. It changes where tasks may run, so it is written by itself.
    fn plan_volumes(&mut self, tables: &Tables, now: Timestamp) -> Option<Plan> {
        self.tasks.begin(tables, now);
        if !self.tasks.concerns_volumes() {
            return None;
        }
        let mut wakeup = NextWakeup::default();
        let transaction = managed_volumes::plan(tables, now, &mut wakeup, verdict::of_operation);
        if !transaction.is_empty() {
            return Some(Plan { transaction, next_run: Some(now) });
        }
        self.tasks.watch_volumes(wakeup.time());
        None
    }
}

/// Fails if the store would refuse the plan in which a service returns to its previous spec.
fn check_rollback(
    tables: &Tables,
    service: &Service,
    previous: &ServiceSpec,
    now: Timestamp,
) -> Result<(), ControlError> {
    previous_version::check(tables, service, previous)?;
    let mut transaction = Transaction::new(now);
    transaction.update(Service { spec: previous.clone(), ..service.clone() });
    confinement::check(tables, &transaction).map_err(ControlError::forbidden)
}

/// Queues an alert about the rollback of an update. Does nothing if the update belongs to a release, because the
/// release then fails and has its own alert.
fn announce_rollback(tables: &Tables, tx: &mut Transaction, before: &Service, after: &Service) {
    let name = &after.spec.name;
    let mut rollouts = tables.applications.find(Key::Changing).filter_map(|application| application.rollout.as_ref());
    if rollouts.any(|rollout| rollout.services.contains(name)) {
        return;
    }
    let tasks = tables.tasks_of_service(after.id).filter(|task| task.spec == before.spec.task_template);
    let failed = tasks.filter(|task| !task.status.error.is_empty()).max_by_key(|task| task.meta.updated_at);
    let mut event = describe_rollback(after, before.meta.version);
    if let Some(task) = failed {
        event.cause = format!("{}: {}", task.slot_name(), task.status.error);
    }
    alert_events::queue(tables, tx, &event);
}

/// Describes the automatic rollback of a single service. `version` makes the problem's key unique.
fn describe_rollback(service: &Service, version: u64) -> Problem {
    let name = &service.spec.name;
    Problem {
        key: ProblemKey::new(ProblemSubject::Service(service.id), ProblemKind::Rollback(version)),
        title: format!("the update of service {name} has failed, and was rolled back"),
        cause: "its new tasks did not work".to_owned(),
        remedy: Remedy::run("Read the log", format!("skep logs {name}")),
        services: vec![name.clone()],
        ..Problem::default()
    }
}
