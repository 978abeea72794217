//! Ends rollouts: a release succeeds once its services are ready. If one of them fails or the
//! rollout times out, the application returns to its last good release.

use std::sync::Arc;
use std::time::Duration;

use skep_model::application::{ReleaseFailure, ReleaseState, Rollout};
use skep_model::problem::Problem;
use skep_model::service::UpdateState;
use skep_model::{Application, Release, Service, Task, Timestamp, with_causes};
use skep_raft_store::{Key, Tables, Transaction};

use super::deployment::return_to;
use super::{release, removal, services_of};
use crate::control::ControlError;
use crate::draft::Draft;
use crate::orchestrator::readiness::{self, Readiness, ServiceProgress};
use crate::wakeup::NextWakeup;
use crate::{problems, routes};

/// Maximum time to wait until all nodes route to the new tasks. A slow node does not fail a release.
const ROUTING_TIMEOUT: Duration = Duration::from_secs(10);
const ROUTING_POLL_INTERVAL: Duration = Duration::from_millis(20);
/// Time that clients get to read the log of a failed task before a rollback removes its service.
const LOG_DELAY: Duration = Duration::from_secs(2);

/// Returns the state of each service of an application.
#[must_use]
pub fn progress(tables: &Tables, application: &Application, now: Timestamp) -> Vec<(Arc<Service>, ServiceProgress)> {
    let assess = |service: &Arc<Service>| readiness::assess(tables, service, now, application.meta.spec_version);
    services_of(tables, &application.name).map(|service| (service.clone(), assess(service))).collect()
}

/// Takes the next step of each rollout and removal. All connected nodes have applied the state of the
/// overlay networks up to the log index `routed`.
pub(crate) fn plan(tables: &Tables, routed: u64, now: Timestamp) -> (Transaction, NextWakeup) {
    let (mut draft, mut wakeup) = (Draft::new(tables, now), NextWakeup::default());
    for application in tables.applications.find(Key::Changing) {
        if application.removed
            && let Err(error) = removal::finish(&mut draft, application)
        {
            tracing::error!(application.name, error = with_causes(&error), "cannot remove an application");
        }
        let Some(rollout) = &application.rollout else { continue };
        let Some(result) = result(tables, application, rollout, (routed, now), &mut wakeup) else { continue };
        let mut attempt = draft.clone();
        match end(&mut attempt, application, rollout, result) {
            Ok(()) => draft = attempt,
            Err(error) => tracing::error!(application.name, error = with_causes(&error), "cannot end a rollout"),
        }
    }
    (draft.finish(), wakeup)
}

/// The result of a rollout.
enum RolloutResult {
    Succeeded,
    Failed(ReleaseFailure),
    /// A user has removed this service. A rollback would create it again.
    Cancelled(String),
}

/// Returns the result of a rollout, or `None` if it has not ended.
fn result(
    tables: &Tables,
    application: &Application,
    rollout: &Rollout,
    (routed, now): (u64, Timestamp),
    wakeup: &mut NextWakeup,
) -> Option<RolloutResult> {
    if let Some(name) = rollout.services.iter().find(|name| tables.services.by_name(name).is_none()) {
        return Some(RolloutResult::Cancelled(name.clone()));
    }
    let mut all = progress(tables, application, now);
    all.retain(|(service, _)| rollout.services.contains(&service.spec.name));
    // Report a service that has a problem before one that only waits for it.
    all.sort_by_key(|(service, _)| service.awaits_dependencies);
    for (service, progress) in &all {
        let has_rolled_back = service.meta.spec_version > application.meta.spec_version
            && service.update_status.as_ref().is_some_and(|status| is_rollback(status.state));
        let cause = match progress.readiness {
            Readiness::Failed => format!("service {} failed: {}", service.spec.name, progress.detail),
            _ if has_rolled_back => format!("service {} failed, and has rolled itself back", service.spec.name),
            _ => continue,
        };
        let task = progress.failed.last();
        let is_new = rollout.fallback.as_ref().is_some_and(|good| good.spec.service(&service.spec.name).is_none());
        if let Some(at) = task.and_then(|task| now.end_of_wait(task.meta.updated_at, LOG_DELAY)).filter(|_| is_new) {
            wakeup.request(at);
            return None;
        }
        return Some(RolloutResult::Failed(failure(cause, task, problems::of_service(tables, service, now))));
    }
    all.iter().filter_map(|(_, progress)| progress.stable_at).for_each(|at| wakeup.request(at));
    let Some((service, waiting)) = all.iter().find(|(_, progress)| !progress.readiness.is_up()) else {
        let is_routed = all.iter().all(|(service, _)| is_routed(tables, service, routed, now));
        if !is_routed {
            wakeup.request(now.plus(ROUTING_POLL_INTERVAL));
        }
        let is_stable = all.iter().all(|(_, progress)| progress.stable_at.is_none());
        return (is_routed && is_stable).then_some(RolloutResult::Succeeded);
    };
    let timeout = rollout.timeout.duration();
    let last_progress = all.iter().map(|(_, progress)| progress.last_progress).fold(rollout.started_at, Ord::max);
    let allowed = all.iter().map(|(service, _)| planned_delay(service)).max().unwrap_or_default();
    if let Some(deadline) = now.end_of_wait(last_progress, timeout.saturating_add(allowed)) {
        wakeup.request(deadline);
        return None;
    }
    let cause = format!("service {} is not ready after {timeout:?}: {}", service.spec.name, waiting.detail);
    let newest = tables.tasks_of_service(service.id).max_by_key(|task| task.meta.created_at);
    Some(RolloutResult::Failed(failure(
        cause,
        waiting.failed.last().or(newest),
        problems::of_service(tables, service, now),
    )))
}

/// Returns whether all nodes know the service's tasks and routes, or had enough time to learn them.
fn is_routed(tables: &Tables, service: &Service, routed: u64, now: Timestamp) -> bool {
    let tasks = tables.tasks_of_service(service.id).filter(|task| !task.networks.is_empty()).map(|task| task.meta);
    let routes = routes::proxies(tables).map(|proxy| proxy.meta).chain([service.meta]);
    let mut changes = tasks.chain(routes.filter(|_| !service.spec.routes.is_empty()));
    changes.all(|meta| meta.version <= routed || now.end_of_wait(meta.updated_at, ROUTING_TIMEOUT).is_none())
}

const fn is_rollback(state: UpdateState) -> bool {
    matches!(state, UpdateState::RollbackStarted | UpdateState::RollbackPaused | UpdateState::RollbackCompleted)
}

fn failure(cause: String, task: Option<&Arc<Task>>, problems: Vec<Problem>) -> ReleaseFailure {
    let problem = problems.into_iter().next().map(Box::new);
    ReleaseFailure { cause, task: task.map(|task| task.id), rollback_error: String::new(), problem }
}

/// Returns the time without progress that the settings of a service ask for.
fn planned_delay(service: &Service) -> Duration {
    let (update, check) = (&service.spec.update_config, &service.spec.task_template.container.healthcheck);
    let delays = update.iter().flat_map(|update| [update.delay, update.monitor.unwrap_or_default()]);
    let delays = delays.chain(check.as_ref().map(|check| check.start_period));
    delays.fold(Duration::ZERO, |sum, delay| sum.saturating_add(delay.duration()))
}

/// Stores the result of a rollout, and starts the rollback after a failure.
fn end(
    draft: &mut Draft<'_>,
    application: &Application,
    rollout: &Rollout,
    result: RolloutResult,
) -> Result<(), ControlError> {
    let mut ended = Application { rollout: None, ..application.clone() };
    let (mut failure, fallback) = match result {
        RolloutResult::Succeeded => (None, None),
        RolloutResult::Failed(failure) => (Some(failure), rollout.fallback.as_ref()),
        RolloutResult::Cancelled(name) => {
            (Some(failure(format!("service {name} was removed"), None, Vec::new())), None)
        }
    };
    if let Some((failure, fallback)) = failure.as_mut().zip(fallback).filter(|_| rollout.undoes.is_none()) {
        let mut attempt = draft.clone();
        match return_to(&mut attempt, application, &fallback.spec) {
            Ok(services) => {
                *draft = attempt;
                let (started_at, undoes) = (draft.now(), Some(application.current));
                ended.current = fallback.release;
                let timeout = rollout.timeout.max(skep_model::application::TIMEOUT_DEFAULT);
                ended.rollout = Some(Rollout { started_at, services, undoes, timeout, ..rollout.clone() });
            }
            Err(error) => failure.rollback_error = error.message,
        }
    }
    if let Some(found) = release(draft.tables(), application, rollout.undoes.unwrap_or(application.current)) {
        let state = match (&found.state, failure) {
            (ReleaseState::Failed(first), second) => {
                let rollback_error = second.map(|second| second.cause).unwrap_or_default();
                ReleaseState::Failed(ReleaseFailure { rollback_error, ..first.clone() })
            }
            (_, Some(failure)) => ReleaseState::Failed(failure),
            (_, None) => ReleaseState::Succeeded,
        };
        draft.put(Release { state, ..Release::clone(found) })?;
    }
    draft.put(ended)
}
