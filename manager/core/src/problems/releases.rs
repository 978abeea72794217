//! Describes automatic rollbacks.

use std::time::Duration;

use skep_model::application::{ReleaseFailure, ReleaseState};
use skep_model::problem::{Problem, ProblemKey, ProblemKind, ProblemSubject};
use skep_model::{Application, Timestamp};
use skep_tables::{Key, Tables};

use crate::services::orchestrator::describe_rollback;

/// How long a rollback that no client has seen counts as a problem, unless another release follows.
const VISIBLE_PERIOD: Duration = Duration::from_secs(24 * 3600);

/// Describes the automatic rollback of release `number` to the release `to`.
pub(crate) fn rollback(application: &Application, number: u64, to: u64, failure: &ReleaseFailure) -> Problem {
    let name = &application.name;
    let reason = failure.problem.as_deref().cloned().unwrap_or_default();
    let further_cause = Some(reason.to_string()).filter(|cause| !cause.is_empty() && *cause != failure.cause);
    let mut evidence: Vec<String> = further_cause.into_iter().chain(reason.evidence).collect();
    evidence.extend(failure.rollback_error.iter().map(|error| format!("rollback: {error}")));
    evidence.extend(failure.access_notes.iter().cloned());
    let title = match failure.rollback_error {
        None => format!("release {number} of {name} was rolled back to release {to}"),
        Some(_) => format!("release {number} of {name} has failed, and could not be rolled back"),
    };
    let remedy = match failure.rollback_error {
        None => "Fix the cause, and run 'skep up' again.".to_owned(),
        Some(_) => format!("Go back with 'skep rollback -p {name}', or fix the cause and run 'skep up' again."),
    };
    Problem {
        key: ProblemKey::new(ProblemSubject::Application(application.id), ProblemKind::Rollback(number)),
        title,
        cause: failure.cause.clone(),
        evidence,
        remedy,
        services: reason.services,
        task: failure.task.map(|task| task.to_string()).unwrap_or_default(),
        ..Problem::default()
    }
}

/// Returns the rollbacks of single services that have changed who has access.
pub(super) fn notable_service_rollbacks(tables: &Tables, now: Timestamp) -> Vec<Problem> {
    let mut problems = Vec::new();
    for service in tables.services.iter().filter(|service| !service.removed && !tables.is_temporary(service.owner)) {
        let Some(status) = &service.update_status else { continue };
        if !status.access_notes.is_empty() && now.since(status.started_at) < VISIBLE_PERIOD {
            problems.push(describe_rollback(service, service.meta.spec_version));
        }
    }
    problems
}

/// Returns the rollbacks that happened after `skep up` had reported success, or have changed who has access.
pub(super) fn notable_rollbacks(tables: &Tables, now: Timestamp) -> Vec<Problem> {
    let mut problems = Vec::new();
    for application in tables.applications.iter().filter(|application| application.preview.is_none()) {
        let releases = || tables.releases.find(Key::Owner(application.owner()));
        for release in releases() {
            let ReleaseState::Failed(failure) = &release.state else { continue };
            let has_changed_access = application.current != release.number && !failure.access_notes.is_empty();
            if failure.late_rollback_to.is_none() && !has_changed_access {
                continue;
            }
            let to = failure.late_rollback_to.unwrap_or(application.current);
            let is_followed = releases().any(|other| other.meta.spec_version > release.meta.version);
            if !is_followed && now.since(release.updated_at()) < VISIBLE_PERIOD {
                let mut problem = rollback(application, release.number, to, failure);
                // The rollback may have removed the service that has crashed.
                problem.services.retain(|name| tables.services.by_name(name).is_some());
                if problem.services.is_empty() {
                    let all = crate::queries::releases::services_of(tables, application);
                    problem.services = all.map(|service| service.spec.name.clone()).collect();
                }
                problems.push(problem);
            }
        }
    }
    problems
}
