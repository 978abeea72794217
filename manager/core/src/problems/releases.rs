//! Describes the releases that have failed, and what the cluster has done about them.

use std::time::Duration;

use skep_model::application::{AutomaticRollback, ReleaseFailure, ReleaseState};
use skep_model::problem::{Problem, ProblemKey, ProblemKind, ProblemSubject, WayBack};
use skep_model::{Application, Service, Timestamp};
use skep_tables::Tables;

use crate::queries::releases::{applied_releases, release, services_of};

/// How long a failed release counts as a problem, unless another release follows.
const VISIBLE_PERIOD: Duration = Duration::from_secs(24 * 3600);

/// Describes the failure of release `number`, which had a fallback.
pub(crate) fn of_failure(application: &Application, number: u64, failure: &ReleaseFailure) -> Problem {
    let name = &application.name;
    let to = failure.fallback.unwrap_or_default();
    let reason = failure.problem.as_deref().cloned().unwrap_or_default();
    let further_cause = Some(reason.to_string()).filter(|cause| !cause.is_empty() && *cause != failure.cause);
    let mut evidence: Vec<String> = further_cause.into_iter().chain(reason.evidence).collect();
    evidence.extend(failure.rollback_error.iter().map(|error| format!("rollback: {error}")));
    evidence.extend(failure.notes.iter().cloned());
    let outcome = match (&failure.rollback, &failure.rollback_error) {
        (AutomaticRollback::None, _) => "has failed, and was not rolled back".to_owned(),
        (_, Some(_)) => "has failed, and could not be rolled back".to_owned(),
        (AutomaticRollback::Whole, None) => format!("was rolled back to release {to}"),
        (AutomaticRollback::Code(services), None) => {
            format!("has failed, and only the code of {} was rolled back to release {to}", services.join(", "))
        }
    };
    Problem {
        key: ProblemKey::new(ProblemSubject::Application(application.id), ProblemKind::Rollback(number)),
        title: format!("release {number} of {name} {outcome}"),
        cause: failure.cause.clone(),
        evidence,
        remedy: failure.advice(name),
        way_back: failure.way_back(name),
        services: reason.services,
        task: failure.task.map(|task| task.to_string()).unwrap_or_default(),
        ..Problem::default()
    }
}

/// Adds a rollback to the remedy of a service's problem, if the current release has failed because of that service, and
/// if the service worked in an earlier one.
pub(super) fn offer_way_back(tables: &Tables, problem: &mut Problem) {
    let Some((number, way_back)) = way_back(tables, problem) else { return };
    problem
        .evidence
        .push(format!("its tasks are those of release {number}, and it worked in release {}", way_back.release));
    problem.remedy = way_back.remedy().or(std::mem::take(&mut problem.remedy));
    problem.way_back = Some(way_back);
}

/// Also returns the number of the failed release.
fn way_back(tables: &Tables, problem: &Problem) -> Option<(u64, WayBack)> {
    let ProblemSubject::Service(id) = problem.key.subject else { return None };
    let has_faulty_node = !problem.node.is_empty();
    let (application, failure) = failure_in_release(tables, tables.services.get(id)?).filter(|_| !has_faulty_node)?;
    Some((application.current, failure.way_back(&application.name)?))
}

/// Returns the failure of the current release, if `service` has caused it, and has not changed since.
pub(super) fn failure_in_release<'a>(
    tables: &'a Tables,
    service: &Service,
) -> Option<(&'a Application, &'a ReleaseFailure)> {
    let application = tables.application(service.owner)?;
    let current = release(tables, application, application.current)?;
    let ReleaseState::Failed(failure) = &current.state else { return None };
    let is_culprit = failure.service.as_ref() == Some(&service.spec.name);
    (is_culprit && service.meta.spec_version <= current.meta.version).then_some((application, failure))
}

/// Returns the failed releases that have left more behind than the error of `skep up`.
pub(super) fn notable_failures(tables: &Tables, now: Timestamp) -> Vec<Problem> {
    let mut problems = Vec::new();
    for application in tables.applications.iter().filter(|application| application.preview().is_none()) {
        let all = applied_releases(tables, application);
        for release in &all {
            let ReleaseState::Failed(failure) = &release.state else { continue };
            let is_undone = failure.rollback == AutomaticRollback::Whole && failure.notes.is_empty();
            // The release of an automatic rollback is created together with the failure.
            let is_followed = all.iter().any(|other| other.meta.spec_version > release.meta.version);
            if failure.fallback.is_none()
                || is_undone
                || is_followed
                || now.since(release.updated_at()) >= VISIBLE_PERIOD
            {
                continue;
            }
            let mut problem = of_failure(application, release.number, failure);
            // The rollback may have removed the service that has crashed.
            problem.services.retain(|name| tables.services.by_name(name).is_some());
            if problem.services.is_empty() {
                problem.services = services_of(tables, application).map(|service| service.spec.name.clone()).collect();
            }
            problems.push(problem);
        }
    }
    problems
}
