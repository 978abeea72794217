//! Decides when `x-patches` replaces an outdated image.
//!
//! Each tag gets a separate release, so that one bad image does not block the others.

use std::sync::Arc;
use std::time::Duration;

use skep_model::application::ReleaseState;
use skep_model::git::{GitRunState, Rebuild, short_commit};
use skep_model::image_check::OutdatedImage;
use skep_model::preparation::{Patch, PatchAttempt};
use skep_model::problem::{Problem, ProblemKind, ProblemSubject};
use skep_model::remedy::Remedy;
use skep_model::{Application, GitSource, Service};
use skep_tables::Tables;

use super::change;
use crate::applications::{git, services};
use crate::operations::{self, Admission};
use crate::outcome::ControlError;
use crate::plan::alert_events;
use crate::plan::draft::Draft;
use crate::plan::wakeup::NextWakeup;
use crate::queries::releases::{is_rolled_back, release, services_of};
use crate::{problems, risks};

/// The time after the opening of a window in which patches may begin.
const WINDOW: Duration = Duration::from_hours(2);
/// The time between two checks of an application that is skipped.
const RECHECK_INTERVAL: Duration = Duration::from_secs(60);
/// The number of attempts that an application remembers. Those for the digests that its tags have now always stay.
const ATTEMPTS_MAX: usize = 100;

fn source_of(found: &OutdatedImage) -> String {
    format!("{}@{}", found.tag, found.digest)
}

fn attempt_at<'a>(application: &'a Application, found: &OutdatedImage) -> Option<&'a PatchAttempt> {
    application.patch_attempts.iter().find(|attempt| attempt.source == source_of(found))
}

/// Returns the outdated images of an application that the cluster is able to replace, each with its service.
fn findings<'a>(tables: &'a Tables, application: &Application) -> Vec<(&'a OutdatedImage, &'a Arc<Service>)> {
    let all = tables.cluster().into_iter().flat_map(|cluster| &cluster.image_check.outdated);
    let replaceable = all.filter(|found| is_replaceable(tables, application, found));
    let with_services = replaceable.filter_map(|found| Some((found, tables.services.get(found.service)?)));
    with_services
        .filter(|(found, service)| {
            service.owner == application.owner() && !service.removed && change::image(service) == found.deployed
        })
        .collect()
}

/// Only a repository has the files for a build.
fn is_replaceable(tables: &Tables, application: &Application, found: &OutdatedImage) -> bool {
    !found.digest.is_empty() && (!found.is_base || git::source_of(tables, application.id).is_some())
}

/// Adds what `x-patches` does about an outdated image to the `remedy` for it. Neither text has a full stop at its end.
pub(crate) fn with_outlook(
    tables: &Tables,
    application: &Application,
    found: &OutdatedImage,
    remedy: String,
) -> String {
    match reason_to_skip(tables, application) {
        _ if application.patches.is_none() || !is_replaceable(tables, application, found) => remedy,
        // The remedy would deploy an image that has failed.
        _ if attempt_at(application, found).is_some_and(|attempt| attempt.is_final) => {
            format!("Skep has tried that image, and does not try it again: see 'skep releases -p {}'", application.name)
        }
        Some(reason) => format!("Skep does not patch it, because {reason}. {remedy}"),
        None => format!("Skep tries it in a window of x-patches. {remedy}"),
    }
}

/// Returns why an application is not in the state that its files describe, if so.
pub(super) fn reason_to_skip(tables: &Tables, application: &Application) -> Option<String> {
    let Some(current) = release(tables, application, application.current) else {
        return Some("it has no release".to_owned());
    };
    if is_rolled_back(tables, application) {
        return Some("it was rolled back, and 'skep up' has not confirmed that".to_owned());
    } else if current.state != ReleaseState::Succeeded {
        return Some(format!("release {} has not succeeded", current.number));
    } else if let Some(service) = services_of(tables, application).find(|service| service.stopped) {
        return Some(format!("service {} is stopped", service.spec.name));
    } else if services::running_spec(tables, application).services != current.spec.services {
        return Some("its services were changed by hand".to_owned());
    } else if !application.undone_jobs.is_empty() {
        return Some("a restore has undone the work of its jobs".to_owned());
    } else if current.spec.services.iter().any(|service| risks::is_from_removed_user(tables, &service.spec)) {
        return Some("it runs code that a removed user has chosen".to_owned());
    }
    git::source_of(tables, application.id)?.pause.clone()
}

/// Returns whether the head of a repository is the current release, and no run is due.
fn is_settled(tables: &Tables, application: &Application, source: &GitSource) -> bool {
    let current = release(tables, application, application.current);
    source.branches.get(&source.spec.branch).is_some_and(|branch| {
        branch.head == branch.deployed
            && branch.run.as_ref().is_some_and(|run| matches!(run.state, GitRunState::Succeeded(_)))
            && current.is_some_and(|current| current.origin.commit == short_commit(&branch.deployed))
    })
}

/// Records an attempt at the next patch that is due, and returns it. For a newer base, asks the repository for a build
/// instead, whose deployment brings the patch.
pub(super) fn take_due(
    draft: &mut Draft<'_>,
    application: &Application,
    wakeup: &mut NextWakeup,
) -> Result<Option<Patch>, ControlError> {
    let tables = draft.base();
    let now = draft.now();
    let Some(policy) = application.patches.as_ref().filter(|_| !tables.is_drill()) else { return Ok(None) };
    let all = findings(tables, application);
    if all.is_empty() {
        return Ok(None);
    }
    let opening = policy.schedule().next_after(now.minus(WINDOW))?;
    if opening > now {
        wakeup.request(opening);
        return Ok(None);
    }

    wakeup.request(now.plus(RECHECK_INTERVAL));
    let repository = git::source_of(tables, application.id);
    let is_due = |found: &OutdatedImage| {
        let may_try = attempt_at(application, found).is_none_or(|last| !last.is_final && now.since(last.at) > WINDOW);
        let may_build = repository.is_some_and(|source| is_settled(tables, application, source));
        may_try && now.since(found.digest_since) >= policy.min_age.duration() && (may_build || !found.is_base)
    };
    let Some(&(first, _)) = all.iter().find(|(found, _)| is_due(found)) else { return Ok(None) };
    if !is_calm(tables, application, now) {
        return Ok(None);
    }

    let source = source_of(first);
    let mut changed = application.clone();
    let reported = attempt_at(application, first).map(|last| last.reported.clone()).unwrap_or_default();
    let mut surplus = (changed.patch_attempts.len() + 1).saturating_sub(ATTEMPTS_MAX);
    changed.patch_attempts.retain(|attempt| {
        let is_forgotten = surplus > 0 && all.iter().all(|(found, _)| source_of(found) != attempt.source);
        surplus -= usize::from(is_forgotten);
        attempt.source != source && !is_forgotten
    });
    changed.patch_attempts.push(PatchAttempt { source: source.clone(), at: now, is_final: false, reported });
    draft.put(changed)?;

    let same = all.iter().filter(|(found, _)| found.is_base == first.is_base && source_of(found) == source);
    if let Some(repository) = repository.filter(|_| first.is_base) {
        let mut changed = GitSource::clone(repository);
        let branch = changed.branches.get_mut(&repository.spec.branch).expect("the repository is settled");
        let services = same.map(|(_, service)| service.spec.name.clone()).collect();
        branch.rebuild = Some(Rebuild { commit: branch.deployed.clone(), source, services });
        branch.run.iter_mut().for_each(|run| run.state = GitRunState::Withdrawn);
        return draft.put(changed).map(|()| None);
    }
    let images = same.map(|(found, service)| {
        let name = found.deployed.split_once('@').map_or(&*found.deployed, |(name, _)| name);
        (service.spec.name.clone(), format!("{name}@{}", found.digest))
    });
    Ok(Some(Patch { images: images.collect(), source }))
}

/// Returns whether an application works as its files describe, and nothing else is going on in it.
fn is_calm(tables: &Tables, application: &Application, now: skep_model::Timestamp) -> bool {
    let is_building = git::source_of(tables, application.id).is_some_and(|source| {
        let run = source.branches.get(&source.spec.branch).and_then(|branch| branch.run.as_ref());
        run.is_some_and(|run| !matches!(run.state, GitRunState::Succeeded(_)))
    });
    let is_free = || {
        matches!(
            operations::admit(&operations::deployment_of(application), &operations::running(tables)),
            Admission::Start
        )
    };
    !is_building
        && reason_to_skip(tables, application).is_none()
        && is_free()
        && problems::first_of(tables, application.owner(), now).is_none()
}

/// Tells the receivers of alerts that a patch has changed nothing, unless they know that already.
pub(super) fn report_failure(
    draft: &mut Draft<'_>,
    application: &Application,
    source: &str,
    cause: &str,
) -> Result<(), ControlError> {
    let Some(found) = draft.tables().applications.get(application.id) else { return Ok(()) };
    let mut changed = Application::clone(found);
    let attempt = changed.patch_attempts.iter_mut().find(|attempt| attempt.source == source);
    let Some(attempt) = attempt.filter(|attempt| attempt.reported != cause) else { return Ok(()) };
    cause.clone_into(&mut attempt.reported);

    let name = &application.name;
    let outlook = if attempt.is_final { "does not try this digest again" } else { "tries again in the next window" };
    let event = Problem {
        evidence: vec![format!("the image is {source}"), format!("nothing was changed, and Skep {outlook}")],
        remedy: Remedy::run("See the releases", format!("skep releases -p {name}")),
        ..Problem::new(cause)
    };
    let title = format!("{name} was not patched");
    alert_events::add(
        draft,
        &event.about(ProblemSubject::Application(application.id), ProblemKind::OutdatedImages, title),
    )?;
    draft.put(changed)
}
