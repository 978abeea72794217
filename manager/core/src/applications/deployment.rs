//! The commands that create a release. Each is one transaction.

use std::collections::BTreeSet;
use std::sync::Arc;

use skep_model::application::{
    ApplicationSpec, Fallback, Origin, RELEASES_MAX, ReleaseFailure, ReleaseReason, ReleaseState, Rollout,
    TIMEOUT_DEFAULT,
};
use skep_model::owner::{Author, Trust};
use skep_model::{Application, Meta, ObjectKey, Release, ReleaseId, Service, Task, TaskState, Timestamp};
use skep_tables::Tables;

use super::request::{self, Deployment, Notes, RolloutOptions};
use super::rollback_access::RestrictedSpec;
use super::services::{self, Direction};
use super::{directories, predecessors, probation, risks, sharing, versions};
use crate::access::ownership::{deployers, ensure_application};
use crate::access::{self, Rights, owned_images};
use crate::managed_volumes::rename;
use crate::outcome::{ControlError, ControlErrorKind};
use crate::plan::draft::Draft;
use crate::queries::releases::{release, releases, services_of};
use crate::services::host_names;
use crate::services::orchestrator::readiness::{self, Readiness};
use crate::services::restrictions::{Policy, is_scaled_to_zero};

/// Creates the release `id`, unless the application already runs this spec, or is on its way to it.
pub(crate) fn deploy(
    draft: &mut Draft<'_>,
    rights: &Rights,
    id: ReleaseId,
    deployment: &Deployment,
    notes: &mut Notes,
) -> Result<(), ControlError> {
    let tables = draft.base();
    let name = &deployment.application;
    let application = match deployment.is_preview {
        true => crate::applications::preview_deployment::find(tables, name)?,
        false => ensure_application(draft, name)?,
    };
    let owner = application.owner();
    rights.require(tables, owner, &format!("application {name}"))?;
    let adapted = crate::applications::preview_deployment::adapt(tables, &application, deployment, notes)?;
    let deployment = adapted.as_ref().unwrap_or(deployment);
    if deployment.trust && application.trust != Trust::Trusted {
        draft.put(Application { trust: Trust::Trusted, ..Application::clone(&application) })?;
    }

    // Change the services.
    let mut spec = request::complete(tables, &application, deployment, rights, notes)?;
    sharing::separate(tables, deployment, &mut spec);
    owned_images::record(draft, application.id, &deployment.images)?;
    if rights.author() == Author::Admin {
        for service in &spec.services {
            access::grant_names(draft, owner, &service.spec)?;
            if service.build_digest.is_some() {
                access::grant_image(draft, owner, &service.spec.task_template.container.image)?;
            }
        }
    }
    versions::resolve_all(draft, owner, rights.author(), &mut spec, &deployment.secrets, &deployment.configs)?;
    let removed = orphans_to_remove(tables, &application, deployment, notes);
    let kept = predecessors::resolve(draft, &application, deployment, &spec, rights.author(), notes)?;
    let mut watched = services::apply(draft, &application, &spec, &removed, Direction::Forward)?;
    if deployment.trust || (application.trust == Trust::Trusted && deployers(tables, owner).next().is_some()) {
        replace_confined_tasks(draft, &spec, &mut watched)?;
    }
    services::check_orphans(tables, draft.tables(), &application, &spec)?;

    // Give the new volumes their data.
    kept.directories.iter().try_for_each(|(volume, place)| directories::adopt(draft, volume, place))?;
    directories::settle(draft, &application, deployment, notes)?;
    sharing::settle(draft, &application, deployment, &spec, rights.author(), notes)?;
    if !deployment.accepts_risks {
        let mut risks = risks::find(tables, draft.tables(), &application, deployment, &spec, notes);
        // A variable that changes no service had the same value as its default.
        if !watched.is_empty() {
            risks.extend(super::values::risks(tables, &application, &spec));
        }
        if deployment.follows_compose && deployment.answers_questions {
            notes.risks = risks;
        } else {
            notes.warnings.extend(risks);
        }
    }
    notes.warnings.extend(risks::early_route_moves(tables, &spec));
    notes.warnings.extend(risks::simultaneous_restarts(tables, draft.tables(), &spec));

    if deployment.follows_compose {
        host_names::keep(draft, application.id)?;
        host_names::follow_data(draft, application.id, &kept.renamed)?;
    }
    if rights.author() == Author::Admin {
        remember_project(draft, &application, &deployment.project.id)?;
    }

    // The release copies its fallback from the state before the renames, so these come last.
    release_changes(draft, id, &application, deployment, &spec, watched)?;
    kept.renamed.iter().try_for_each(|(old, new)| rename::update_specs(draft, old, new))
}

fn remember_project(draft: &mut Draft<'_>, application: &Application, id: &str) -> Result<(), ControlError> {
    match draft.tables().applications.get(application.id) {
        Some(changed) if !id.is_empty() && changed.project_id != id => {
            draft.put(Application { project_id: id.to_owned(), ..Application::clone(changed) })
        }
        Some(_) | None => Ok(()),
    }
}

/// Creates the release `id` if the application needs one. `watched` are the services that `draft` has changed.
fn release_changes(
    draft: &mut Draft<'_>,
    id: ReleaseId,
    application: &Application,
    deployment: &Deployment,
    spec: &ApplicationSpec,
    mut watched: BTreeSet<String>,
) -> Result<(), ControlError> {
    let tables = draft.base();
    // Decide which services the rollout waits for. A problem of an unchanged service must not block the update
    // of another one. It only counts if the application has not worked yet, or if nothing else is to be done.
    let current = release(tables, application, application.current);
    let known: Vec<&ApplicationSpec> = std::iter::once(spec).chain(current.map(|found| &*found.spec)).collect();
    let snapshot = services::snapshot(draft.tables(), application, &known);
    let repeats_jobs = take_undone_jobs(draft, application, spec)?;
    let version = match current {
        Some(current) if !repeats_jobs && watched.is_empty() && current.spec.services == snapshot.services => {
            Version::Same
        }
        Some(_) | None => Version::New,
    };
    let names = spec.services.iter().map(|service| &service.spec.name);
    match (version, current.map(|current| &current.state)) {
        (Version::Same, Some(ReleaseState::Deploying)) if !deployment.force => return Ok(()),
        (Version::Same, Some(ReleaseState::Succeeded)) => {
            restart_stalled(draft, spec, version, &mut watched)?;
            if watched.is_empty() {
                watched.extend(names.filter(|name| !is_up(tables, name, draft.now())).cloned());
            }
            if watched.is_empty() {
                return Ok(());
            }
        }
        (Version::New, Some(ReleaseState::Succeeded)) => restart_stalled(draft, spec, version, &mut watched)?,
        (_, _) => {
            restart_stalled(draft, spec, version, &mut watched)?;
            watched.extend(names.cloned());
        }
    }

    if !deployment.force {
        check_no_rollout(tables, application, "wait until it has ended, or add --replace")?;
        check_no_newer_release(tables, application, deployment.based_on)?;
        if deployment.follows_compose {
            check_no_interrupted_job(draft, application)?;
        }
    }
    let new = NewRelease { id, spec: snapshot, reason: ReleaseReason::Deployment, services: watched };
    start_release(draft, application, new, &deployment.options)
}

/// Returns whether a deployment has a job whose work a restore has undone, and forgets those jobs.
fn take_undone_jobs(
    draft: &mut Draft<'_>,
    application: &Application,
    spec: &ApplicationSpec,
) -> Result<bool, ControlError> {
    let tables = draft.tables();
    let mut changed = tables.applications.get(application.id).map_or(application, AsRef::as_ref).clone();
    changed.undone_jobs.retain(|&id| tables.services.get(id).is_some_and(|job| spec.service(&job.spec.name).is_none()));
    if changed.undone_jobs == application.undone_jobs {
        return Ok(false);
    }
    draft.put(changed).map(|()| true)
}

/// How a deployment compares with the current release and with the services.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Version {
    Same,
    New,
}

/// Returns the names of the services that the user's files no longer have, if they are to be removed.
fn orphans_to_remove(
    tables: &Tables,
    application: &Application,
    deployment: &Deployment,
    notes: &mut Notes,
) -> Vec<String> {
    let names = services_of(tables, application).map(|service| service.spec.name.clone());
    let orphans = names.filter(|name| !deployment.contains(name));
    if deployment.remove_orphans {
        return orphans.collect();
    }
    for name in orphans {
        notes.warnings.push(format!(
            "service {name} is no longer in the Compose files: --remove-orphans removes it (--prune for a stack)"
        ));
    }
    Vec::new()
}

/// Restarts the services of a trusted application whose tasks are still confined. That ends whatever a deployer
/// has started in them. Adds the services to `changed`.
fn replace_confined_tasks(
    draft: &mut Draft<'_>,
    spec: &ApplicationSpec,
    changed: &mut BTreeSet<String>,
) -> Result<(), ControlError> {
    for name in spec.services.iter().map(|service| &service.spec.name) {
        let Some(service) = draft.tables().services.by_name(name).cloned() else { continue };
        let is_confined =
            |task: &Arc<Task>| task.is_runnable() && task.is_confined && task.spec == service.spec.task_template;
        if service.spec.author == Author::Admin
            && !service.spec.mode.is_job()
            && draft.tables().tasks_of_service(service.id).any(is_confined)
        {
            let mut spec = service.spec.clone();
            Arc::make_mut(&mut spec.task_template).force_update = spec.task_template.force_update.wrapping_add(1);
            services::update(draft, &service, spec)?;
            changed.insert(name.clone());
        }
    }
    Ok(())
}

/// Fails if the changes would end a job that a cancelled release has left running. Half a migration cannot be repeated.
fn check_no_interrupted_job(draft: &Draft<'_>, application: &Application) -> Result<(), ControlError> {
    let before = draft.base();
    for job in services_of(before, application).filter(|service| services::runs_once(&service.spec)) {
        let is_running =
            before.tasks_of_service(job.id).any(|task| task.is_runnable() && task.status.state == TaskState::Running);
        let goes_on = draft
            .tables()
            .services
            .get(job.id)
            .is_some_and(|after| !after.removed && after.job_status == job.job_status);
        if is_running && !job.stopped && !goes_on {
            let name = &job.spec.name;
            let message = format!(
                "job {name} of an earlier release still runs: wait until it has ended, or interrupt it with 'skep stop {name}'"
            );
            return Err(ControlError::new(ControlErrorKind::Conflict, message));
        }
    }
    Ok(())
}

fn check_no_newer_release(tables: &Tables, application: &Application, based_on: u64) -> Result<(), ControlError> {
    let Some(newer) = releases(tables, application).pop().filter(|newest| newest.number > based_on) else {
        return Ok(());
    };
    let user = &newer.origin.user;
    let number = newer.number;
    let name = &application.name;
    let message = format!("{user} has deployed release {number} of {name} in the meantime: check 'skep plan'");
    Err(ControlError::new(ControlErrorKind::Conflict, message))
}

fn readiness_of(tables: &Tables, service: &Arc<Service>, now: Timestamp) -> Readiness {
    readiness::assess(tables, service, now, tables.index).readiness
}

fn is_up(tables: &Tables, name: &str, now: Timestamp) -> bool {
    let service = tables.services.by_name(name);
    service.is_some_and(|service| readiness_of(tables, service, now).is_up())
}

/// Starts the services of `spec` that are stopped, have failed for good, or have a paused update.
/// For a new version, also runs all jobs again. Adds the services to `changed`.
fn restart_stalled(
    draft: &mut Draft<'_>,
    spec: &ApplicationSpec,
    version: Version,
    changed: &mut BTreeSet<String>,
) -> Result<(), ControlError> {
    for name in spec.services.iter().map(|service| &service.spec.name) {
        let find = |draft: &Draft<'_>| draft.tables().services.by_name(name).cloned();
        let Some(found) = find(draft) else { continue };
        let was_stopped = found.stopped;
        if was_stopped {
            draft.put(Service { stopped: false, ..Service::clone(&found) })?;
        }
        let Some(service) = find(draft) else { continue };
        let has_failed = readiness_of(draft.tables(), &service, draft.now()) == Readiness::Failed;
        let needs_update = match services::runs_once(&service.spec) {
            true => !changed.contains(name) && (version == Version::New || was_stopped || has_failed),
            false => has_failed,
        };
        if needs_update {
            let mut spec = service.spec.clone();
            if !spec.mode.is_job() {
                Arc::make_mut(&mut spec.task_template).force_update = spec.task_template.force_update.wrapping_add(1);
            }
            services::update(draft, &service, spec)?;
        }
        if needs_update || was_stopped {
            changed.insert(name.clone());
        }
    }
    Ok(())
}

/// Fails while a release of the application is being deployed. `advice` ends the message.
pub(super) fn check_no_rollout(tables: &Tables, application: &Application, advice: &str) -> Result<(), ControlError> {
    let current = release(tables, application, application.current);
    let Some(other) = current.filter(|current| current.state == ReleaseState::Deploying) else { return Ok(()) };
    let user = &other.origin.user;
    let number = other.number;
    let name = &application.name;
    let message =
        format!("another deployment is in progress: {user} is deploying release {number} of {name}; {advice}");
    Err(ControlError::new(ControlErrorKind::Conflict, message))
}

/// Creates the release `id` as a copy of release `to`. For the default,
/// see [`previous_good`]. A rollback replaces any unfinished release.
pub(crate) fn roll_back(
    draft: &mut Draft<'_>,
    id: ReleaseId,
    name: &str,
    to: Option<u64>,
    options: &RolloutOptions,
) -> Result<(), ControlError> {
    let tables = draft.base();
    let application = tables.applications.by_name(name).ok_or_else(|| ControlError::not_found("application", name))?;
    let all = releases(tables, application);
    let target = match to {
        Some(number) => release(tables, application, number),
        None => previous_good(&all, application.current),
    };
    let Some(target) = target else {
        let missing = to.map_or_else(|| "earlier successful release".to_owned(), |number| format!("release {number}"));
        return Err(ControlError::invalid(format!(
            "application {name} has no {missing}: see 'skep releases -p {name}'"
        )));
    };
    let services = if options.restores_access {
        return_to(draft, application, &target.spec)?
    } else {
        let policy = if options.reopens == Some(true) { Policy::Reopen } else { Policy::KeepClosed };
        let restricted = RestrictedSpec::new(tables, application, target.into(), policy);
        if let Some(question) = restricted.question().filter(|_| options.reopens.is_none()) {
            return Err(ControlError::invalid(format!("nothing was changed, because {question}")));
        }
        restricted.check(tables, application).map_err(ControlError::invalid)?;
        if !options.accepts_risks {
            restricted.check_online(options.reopens).map_err(ControlError::invalid)?;
        }
        return_to(draft, application, &restricted.spec)?
    };
    if !options.accepts_risks {
        risks::check_rollback(tables, application, target)?;
    }
    let spec = services::snapshot(draft.tables(), application, &[&target.spec]);
    let new = NewRelease { id, spec, reason: ReleaseReason::Rollback(target.number), services };
    let origin = Origin { user: options.origin.user.clone(), ..target.origin.clone() };
    start_release(draft, application, new, &RolloutOptions { origin, ..options.clone() })
}

/// Returns the last successful release before the one that runs. A rollback counts as the release that it
/// has restored, so each further rollback goes further back, and never to a release that one has left.
fn previous_good<'a>(all: &[&'a Arc<Release>], current: u64) -> Option<&'a Arc<Release>> {
    let find = |number: u64| all.iter().copied().find(|release| release.number == number);
    let mut original = current;
    while let Some(rollback @ Release { reason: ReleaseReason::Rollback(to), .. }) = find(original).map(AsRef::as_ref) {
        // The user repeats a command that has not ended.
        if rollback.state == ReleaseState::Deploying {
            return find(*to);
        }
        original = *to;
    }
    let was_left = |number: u64| {
        let mut rollbacks = all.iter().filter(|release| !matches!(release.state, ReleaseState::Failed(_)));
        rollbacks.any(
            |release| matches!(release.reason, ReleaseReason::Rollback(to) if to < number && number < release.number),
        )
    };
    // A release that has only repeated the migrations after a restore has a twin, to which a return would change nothing.
    let is_twin = |release: &Release| {
        find(original).is_some_and(|running| {
            running.state == ReleaseState::Succeeded && running.spec.services == release.spec.services
        })
    };
    let mut earlier = all.iter().copied().filter(|release| release.number < original && !is_twin(release));
    earlier.rfind(|release| release.state == ReleaseState::Succeeded && !was_left(release.number))
}

/// Changes the services back to an earlier spec. Returns the names of the services that must become ready.
pub(super) fn return_to(
    draft: &mut Draft<'_>,
    application: &Application,
    spec: &ApplicationSpec,
) -> Result<BTreeSet<String>, ControlError> {
    let current = release(draft.tables(), application, application.current);
    let removed = current.iter().flat_map(|current| &current.spec.services).map(|service| service.spec.name.clone());
    let removed: Vec<String> = removed.collect();
    let mut changed = services::apply(draft, application, spec, &removed, Direction::Back)?;
    services::stop_unfinished_jobs(draft, application)?;
    // A service may be returning by itself, because its failure action is `rollback`.
    let is_updating =
        |service: &&Arc<Service>| service.update_status.as_ref().is_some_and(|status| status.state.is_in_progress());
    changed
        .extend(services_of(draft.tables(), application).filter(is_updating).map(|service| service.spec.name.clone()));
    changed.retain(|name| spec.service(name).is_some_and(|service| !service.spec.mode.is_job()));
    Ok(changed)
}

/// The parts of a release that depend on the command.
pub(super) struct NewRelease {
    pub(super) id: ReleaseId,
    pub(super) spec: ApplicationSpec,
    pub(super) reason: ReleaseReason,
    /// See [`Rollout::services`].
    pub(super) services: BTreeSet<String>,
}

/// Stores a release whose services `draft` has already changed, and starts its rollout. `application` is the
/// version without these changes.
pub(super) fn start_release(
    draft: &mut Draft<'_>,
    application: &Application,
    NewRelease { id, spec, reason, mut services }: NewRelease,
    options: &RolloutOptions,
) -> Result<(), ControlError> {
    let before = draft.base();
    let earlier = releases(before, application);
    for unfinished in earlier.iter().filter(|release| release.state == ReleaseState::Deploying) {
        draft.put(Release { state: ReleaseState::Replaced, ..Release::clone(unfinished) })?;
    }
    let number = earlier.last().map_or(1, |newest| newest.number + 1);
    services.retain(|name| spec.service(name).is_some());
    let mut fallback = match reason {
        ReleaseReason::Rollback(_) => None,
        ReleaseReason::Deployment | ReleaseReason::SecretRotation(_) => {
            fail_doubtful_release(draft, application, &services)?
        }
    }
    .or_else(|| fallback(before, application, draft.now()));
    if let Some(fallback) = &mut fallback {
        let stopped = services_of(before, application).filter(|service| service.stopped && !service.spec.mode.is_job());
        fallback.stopped.extend(stopped.map(|service| service.spec.name.clone()));
    }
    let rollout = Rollout {
        started_at: draft.now(),
        timeout: options.timeout.unwrap_or(TIMEOUT_DEFAULT),
        services,
        fallback: fallback.filter(|_| !options.no_rollback),
        undoes: None,
    };
    // The user may repeat the rollback with other options.
    let target = if let ReleaseReason::Rollback(target) = reason { Some(target) } else { None };
    draft.create(Release {
        id,
        meta: Meta::default(),
        application: application.id,
        number,
        spec: Arc::new(spec),
        origin: options.origin.clone(),
        reason,
        state: ReleaseState::Deploying,
        original_meta: None,
    })?;
    let needed = rollout.fallback.as_ref().map(|fallback| fallback.release);
    // The deployment may have changed the application's trust and grants.
    let changed = draft.tables().applications.get(application.id).map_or(application, AsRef::as_ref);
    draft.put(Application {
        current: number,
        rollout: Some(rollout),
        removal: None,
        unavailable_services: BTreeSet::new(),
        last_successful_state: last_successful_state(before, application),
        ..changed.clone()
    })?;

    let last_good = earlier.iter().rfind(|release| release.state == ReleaseState::Succeeded).map(|good| good.number);
    // Once the services are removed, only this release says who has access after a rollback.
    let last_success = earlier.iter().rfind(|release| release.has_ever_succeeded()).map(|release| release.number);
    let old = &earlier[..earlier.len().saturating_sub(RELEASES_MAX - 1)];
    for release in
        old.iter().filter(|release| ![last_good, last_success, needed, target].contains(&Some(release.number)))
    {
        draft.delete(ObjectKey::Release(release.id))?;
        versions::delete_unused(draft, application.owner(), &release.spec);
        owned_images::forget(draft, application.id, &release.spec)?;
    }
    Ok(())
}

/// Returns the value of [`Application::last_successful_state`] for the time after the current release.
fn last_successful_state(tables: &Tables, application: &Application) -> Option<Arc<ApplicationSpec>> {
    match release(tables, application, application.current) {
        Some(current) if current.has_ever_succeeded() => {
            let mut state = services::snapshot(tables, application, &[&current.spec]);
            // A snapshot does not show that an autoscaled service was scaled to 0.
            for service in &mut state.services {
                if let Some(running) = tables.services.by_name(&service.spec.name) {
                    service.spec.mode = running.spec.mode;
                }
            }
            (!state.services.is_empty()).then(|| Arc::new(state))
        }
        _ => application.last_successful_state.clone(),
    }
}

/// Fails the current release if it is on probation and does not work, so that a failed hotfix goes further back. Returns
/// the state before that release. `changed` are the services of the hotfix.
fn fail_doubtful_release(
    draft: &mut Draft<'_>,
    application: &Application,
    changed: &BTreeSet<String>,
) -> Result<Option<Fallback>, ControlError> {
    let before = draft.base();
    let on_probation = application
        .probations
        .iter()
        .find(|probation| probation.release == application.current && probation.fallback.is_some());
    let (Some(on_probation), Some(current)) = (on_probation, release(before, application, application.current)) else {
        return Ok(None);
    };
    let Some(cause) = probation::doubt(before, application, on_probation, changed, draft.now()) else {
        return Ok(None);
    };

    let state = ReleaseState::Failed(ReleaseFailure { cause, is_late: true, ..ReleaseFailure::default() });
    draft.put(Release { state, ..Release::clone(current) })?;
    let mut ended = draft.tables().applications.get(application.id).map_or(application, AsRef::as_ref).clone();
    ended.probations.retain(|probation| probation.release != current.number);
    draft.put(ended)?;
    Ok(on_probation.fallback.clone())
}

/// Returns the last state of an application that is known to have worked.
fn fallback(tables: &Tables, application: &Application, now: Timestamp) -> Option<Fallback> {
    if let Some(inherited) = application.rollout.as_ref().and_then(|rollout| rollout.fallback.clone()) {
        return Some(inherited);
    }
    // After `docker stack rm`, there is nothing to keep running.
    services_of(tables, application).next()?;
    let is_good = |release: &&Arc<Release>| release.state == ReleaseState::Succeeded;
    let good = releases(tables, application).into_iter().rfind(is_good)?;
    if good.number != application.current {
        return Some(Fallback {
            release: good.number,
            spec: good.spec.clone(),
            failing: BTreeSet::new(),
            stopped: BTreeSet::new(),
        });
    }

    // A deployment ends a manual scale to 0. Until it has succeeded, `RestrictedSpec` keeps such a service closed.
    let mut spec = services::snapshot(tables, application, &[&good.spec]);
    for halted in spec.services.iter_mut().filter(|service| is_scaled_to_zero(&service.spec)) {
        if let Some(released) = good.spec.service(&halted.spec.name) {
            halted.spec.mode = released.spec.mode;
        }
    }
    let spec = Arc::new(spec);
    Some(Fallback {
        release: good.number,
        spec,
        failing: probation::failing_services(tables, application, now),
        stopped: BTreeSet::new(),
    })
}
