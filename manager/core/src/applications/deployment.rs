//! Turns a deployment into a release, in one transaction.

use std::collections::BTreeSet;
use std::sync::Arc;

use skep_model::application::{
    ApplicationSpec, Fallback, RELEASES_MAX, ReleaseReason, ReleaseState, Rollout, TIMEOUT_DEFAULT,
};
use skep_model::owner::{Author, Trust};
use skep_model::preparation::{PendingChange, Preparation};
use skep_model::risk::{Risk, RiskKind, RiskState};
use skep_model::user::Principal;
use skep_model::{
    Application, ClusterVersion, Meta, ObjectKey, Release, ReleaseId, Service, Task, TaskState, Timestamp,
};
use skep_tables::{Tables, Transaction};

use super::request::{self, Deployment, Notes, Rehearse, RolloutOptions, ServiceRequest};
use super::services::{self, Direction};
use super::{directories, internal_networks, monitoring, predecessors, sharing, versions};
use crate::access::ownership::{deployers, ensure_application};
use crate::access::{self, Rights, owned_images};
use crate::applications::choices::{Destination, Dialect, OnConflict, Orphans, Questions, TrustChange};
use crate::managed_volumes::rename;
use crate::outcome::{ControlError, ControlErrorKind};
use crate::plan::draft::Draft;
use crate::queries::releases::{applied_releases, is_rolled_back, release, releases, services_of};
use crate::risks::{self, Change, Source};
use crate::{operations, routes};
use skep_orchestrator::host_names;
use skep_orchestrator::readiness::{self, Readiness};
use skep_orchestrator::single_runs;

/// Returns the transaction that carries out a deployment as the release `id`.
pub(crate) fn transaction_for(
    tables: &Tables,
    principal: Principal,
    id: ReleaseId,
    deployment: &Deployment,
    now: Timestamp,
) -> Result<(Transaction, Notes), ControlError> {
    let rights = Rights::of(tables, principal, now)?;
    let mut draft = Draft::new(tables, now);
    let mut notes = Notes::default();
    deploy(&mut draft, &rights, principal, id, deployment, &mut notes)?;
    let transaction = rights.finish(draft)?;
    routes::check(tables, &transaction)?;
    Ok((transaction, notes))
}

/// Creates the release `id`, unless the application already runs this spec, or is on its way to it.
pub(crate) fn deploy(
    draft: &mut Draft<'_>,
    rights: &Rights,
    principal: Principal,
    id: ReleaseId,
    deployment: &Deployment,
    notes: &mut Notes,
) -> Result<(), ControlError> {
    let tables = draft.base();
    let name = &deployment.application;
    let application = match deployment.destination {
        Destination::Preview => crate::applications::preview_deployment::find(tables, name)?,
        Destination::Application => ensure_application(draft, name)?,
    };
    rights.require(tables, application.owner(), &format!("application {name}"))?;
    let adapted = crate::applications::preview_deployment::adapt(tables, &application, deployment, notes)?;
    let deployment = adapted.as_ref().unwrap_or(deployment);
    let mut phases = Phases { draft, rights, application: &application, deployment, notes };

    phases.prepare_application()?;
    let spec = phases.resolve_spec(principal)?;
    let (kept, watched) = phases.change_services(&spec)?;
    phases.give_volumes_their_data(&spec, &kept)?;
    remember_project(phases.draft, &application, deployment, rights.author())?;
    let next = phases.assess_risks(&spec);
    phases.release(id, &spec, next, watched, &kept)
}

/// The state of [`deploy`]. Its methods are the phases, in their order.
struct Phases<'a, 'd> {
    draft: &'a mut Draft<'d>,
    rights: &'a Rights,
    /// The version before the deployment.
    application: &'a Application,
    deployment: &'a Deployment,
    notes: &'a mut Notes,
}

impl Phases<'_, '_> {
    fn prepare_application(&mut self) -> Result<(), ControlError> {
        let Self { ref mut draft, application, deployment, ref mut notes, .. } = *self;
        if deployment.trust == TrustChange::Grant && application.trust != Trust::Trusted {
            draft.put(Application { trust: Trust::Trusted, ..application.clone() })?;
        }
        if let Some(removal) = application.removal.as_ref().filter(|removal| !removal.volumes.is_empty()) {
            let volumes = Vec::from_iter(removal.volumes.iter().cloned()).join(", ");
            notes.warnings.push(format!(
                "this cancels a 'skep down --volumes' that has not ended, so these volumes keep their data: {volumes}"
            ));
        }
        Ok(())
    }

    /// Returns the selected services with all choices made, and stores the images, secrets and configs that they use.
    fn resolve_spec(&mut self, principal: Principal) -> Result<ApplicationSpec, ControlError> {
        let Self { ref mut draft, rights, application, deployment, ref mut notes } = *self;
        let (tables, owner) = (draft.base(), application.owner());
        let mut spec = request::complete(tables, application, deployment, rights, notes)?;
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
        record_authors(tables, application, principal, &mut spec);
        Ok(spec)
    }

    /// Returns the data that the services continue with, and the names of the services that get new tasks.
    fn change_services(
        &mut self,
        spec: &ApplicationSpec,
    ) -> Result<(predecessors::KeptData, BTreeSet<String>), ControlError> {
        let Self { ref mut draft, rights, application, deployment, ref mut notes } = *self;
        let (tables, owner) = (draft.base(), application.owner());
        let removed = orphans_to_remove(tables, application, deployment, notes);
        let kept = predecessors::resolve(draft, application, deployment, spec, rights.author(), notes)?;
        let mut watched = services::apply(draft, application, spec, &removed, Direction::Forward)?;
        for network in internal_networks::switched(draft, owner) {
            let change = if network.spec.internal { "becomes internal" } else { "is no longer internal" };
            notes.files.push(format!("Network {} {change}, so its services get new tasks.", network.spec.name));
        }

        let ends_confinement = deployment.trust == TrustChange::Grant
            || (application.trust == Trust::Trusted && deployers(tables, owner).next().is_some());
        for name in spec.services.iter().map(|service| &service.spec.name) {
            let found = draft.tables().services.by_name(name).filter(|service| !service.spec.mode.is_job());
            let Some(service) = found.cloned() else { continue };
            let is_forced = deployment.force_recreate.contains(name) && tables.services.contains(service.id);
            let needs_restart = is_forced || ends_confinement && has_confined_tasks(tables, &service);
            if needs_restart && !services::gets_new_tasks(draft, &service) {
                services::recreate(draft, &service)?;
                watched.insert(name.clone());
            }
        }
        watched.extend(services::restart_dependents(draft, owner)?);
        services::check_orphans(tables, draft.tables(), application, spec)?;
        Ok((kept, watched))
    }

    fn give_volumes_their_data(
        &mut self,
        spec: &ApplicationSpec,
        kept: &predecessors::KeptData,
    ) -> Result<(), ControlError> {
        let Self { ref mut draft, rights, application, deployment, ref mut notes } = *self;
        let tables = draft.base();
        kept.directories.iter().try_for_each(|(volume, place)| directories::adopt(draft, volume, place))?;
        directories::settle(draft, application, deployment, notes)?;
        sharing::settle(draft, application, deployment, spec, rights.author(), notes)?;
        notes.warnings.extend(sharing::simultaneous_restarts(tables, draft.tables(), spec));

        if deployment.dialect == Dialect::Compose {
            host_names::keep(draft, application.id)?;
            host_names::follow_data(draft, application.id, &kept.renamed)?;
        }
        Ok(())
    }

    /// Notes the risks of the changes. Returns the spec of the whole application after them.
    fn assess_risks(&mut self, spec: &ApplicationSpec) -> ApplicationSpec {
        let Self { ref draft, application, deployment, ref mut notes, .. } = *self;
        let running = services::running_spec(draft.base(), application);
        let next = services::snapshot(draft.tables(), application, &[spec, &running]);
        notes.risks = find_risks(draft, application, deployment, &running, &next);
        if !notes.questions.is_empty() {
            // The answers decide which data the services get.
            notes.risks.retain(|risk| risk.kind != RiskKind::LostMount);
        }
        next
    }

    /// Creates the release `id` of `next`, whose rollout waits for the services in `watched`.
    fn release(
        self,
        id: ReleaseId,
        spec: &ApplicationSpec,
        next: ApplicationSpec,
        watched: BTreeSet<String>,
        kept: &predecessors::KeptData,
    ) -> Result<(), ControlError> {
        let Self { draft, application, deployment, notes, .. } = self;
        if let Some(number) = repeated_held_release(draft, application, deployment, &next) {
            notes.held_release = Some(number);
            *draft = Draft::new(draft.base(), draft.now());
            return Ok(());
        }

        // The release copies its fallback from the state before the renames, so these come last.
        let risks = notes.risks.clone();
        let new = NewRelease { id, spec: next, reason: ReleaseReason::Deployment, services: watched, risks };
        release_changes(draft, application, deployment, spec, new)?;
        skip_unselected_dependencies(draft, deployment)?;
        kept.renamed.iter().try_for_each(|(old, new)| rename::update_specs(draft, old, new))
    }
}

/// Returns the number of the release that waits for its backup or its rehearsal, if the user only wants to watch it.
fn repeated_held_release(
    draft: &Draft<'_>,
    application: &Application,
    deployment: &Deployment,
    next: &ApplicationSpec,
) -> Option<u64> {
    let pending = application.pending.as_ref().filter(|it| matches!(it.change, PendingChange::Deployment(_)))?;
    let asks_for_more = deployment.on_conflict == OnConflict::Replace
        || !deployment.force_recreate.is_empty()
        || deployment.rehearse == Rehearse::Only;
    // `--rehearse` must not seem to succeed through a release that has no rehearsal.
    let is_rehearsed = application.rehearsal.as_ref().is_some_and(|rehearsal| rehearsal.operation == pending.id);
    let is_same = pending.fingerprint == versions::fingerprint(draft.tables(), next);
    let held = draft.base().releases.get(pending.id)?;
    (is_same && !asks_for_more && (is_rehearsed || deployment.rehearse == Rehearse::No)).then_some(held.number)
}

/// Lets a changed service start at once if the user has left out all of its dependencies, as with `--no-deps`.
fn skip_unselected_dependencies(draft: &mut Draft<'_>, deployment: &Deployment) -> Result<(), ControlError> {
    for ServiceRequest { spec, .. } in &deployment.services {
        let Some(service) = draft.tables().services.by_name(&spec.name) else { continue };
        let is_alone = spec.depends_on.iter().all(|dependency| deployment.unselected.contains(&dependency.service));
        if is_alone && service.awaits_dependencies && draft.base().services.get(service.id) != Some(service) {
            draft.put(Service { awaits_dependencies: false, ..Service::clone(service) })?;
        }
    }
    Ok(())
}

/// Sets [`skep_model::ServiceSpec::chosen_by`]. Unchanged code keeps its authors, unless one of them was removed: whoever
/// deploys it again then answers for it.
fn record_authors(tables: &Tables, application: &Application, principal: Principal, spec: &mut ApplicationSpec) {
    for service in &mut spec.services {
        let old = tables.service_of(application.owner(), &service.spec.name).map(|old| &old.spec);
        service.spec.chosen_by = match old.filter(|old| service.spec.has_code_of(old)) {
            Some(old) if !risks::is_from_removed_user(tables, old) => old.chosen_by.clone(),
            Some(_) | None => principal.user().into_iter().chain(service.built_by).collect(),
        };
    }
}

/// Returns the risks of a deployment, with the user's answers.
pub(super) fn find_risks(
    draft: &Draft<'_>,
    application: &Application,
    deployment: &Deployment,
    running: &ApplicationSpec,
    next: &ApplicationSpec,
) -> Vec<Risk> {
    let source =
        Source::Files { project: &deployment.project, answered: &deployment.answers.keys().cloned().collect() };
    let change = Change { before: draft.base(), after: draft.tables(), application, running, next, source };
    let mut found = risks::find(&change);
    if deployment.rehearse == Rehearse::First && deployment.accepts(RiskKind::NoRehearsal) {
        found.push(Risk::new(RiskKind::NoRehearsal, "", "The release is not rehearsed.".to_owned()));
    }
    risks::accept(&mut found, &deployment.options.accepted);
    if deployment.dialect == Dialect::Swarm || deployment.questions == Questions::Warn {
        found.iter_mut().filter(|risk| risk.state == RiskState::Open).for_each(|risk| risk.state = RiskState::Reported);
    }
    found
}

/// Stores what the next deployment needs to compare its project with this one, and its `x-rehearse` and `x-patches`.
fn remember_project(
    draft: &mut Draft<'_>,
    application: &Application,
    deployment: &Deployment,
    author: Author,
) -> Result<(), ControlError> {
    let Some(before) = draft.tables().applications.get(application.id) else { return Ok(()) };
    let project = &deployment.project;
    let mut changed = Application::clone(before);
    if author == Author::Admin && !project.id.is_empty() {
        changed.project_id.clone_from(&project.id);
    }
    if !project.repository.is_empty() && changed.repositories.is_disjoint(&project.repository) {
        changed.repositories.clear();
    }
    changed.repositories.extend(project.repository.iter().cloned());
    let digests = project.directories.iter().filter_map(|found| Some((found.path.clone(), found.digest.clone()?)));
    changed.directory_digests.extend(digests);
    if let Some(policy) = deployment.patches.as_ref().filter(|_| deployment.destination == Destination::Application) {
        let version = draft.base().require_version(ClusterVersion::REHEARSALS, "x-patches");
        version.map_err(|error| ControlError::invalid(error.to_string()))?;
        policy.schedule().next_after(draft.now())?;
    }
    changed.patches = deployment.patches.clone().filter(|_| deployment.destination == Destination::Application);
    changed.requires_rehearsal = deployment.requires_rehearsal && deployment.destination == Destination::Application;
    if changed == **before { Ok(()) } else { draft.put(changed) }
}

/// Creates the release `new` if the application needs one. `spec` has the services that the user has selected.
fn release_changes(
    draft: &mut Draft<'_>,
    application: &Application,
    deployment: &Deployment,
    spec: &ApplicationSpec,
    mut new: NewRelease,
) -> Result<(), ControlError> {
    let tables = draft.base();
    let current = release(tables, application, application.current);
    let repeats_jobs = take_undone_jobs(draft, application, spec)?;
    let has_same_networks = internal_networks::switched(draft, application.owner()).is_empty();
    let has_same_services = current.is_some_and(|current| current.spec.services == new.spec.services);
    // A rollback pauses patches until the next release.
    let resumes_patches =
        deployment.patches.is_some() && application.rollout.is_none() && is_rolled_back(tables, application);
    let is_released = !repeats_jobs && !resumes_patches && has_same_networks && has_same_services;
    let state = current.map(|current| &current.state);
    if is_released
        && state == Some(&ReleaseState::Deploying)
        && deployment.on_conflict == OnConflict::Refuse
        && deployment.force_recreate.is_empty()
    {
        // The user only wants to watch. The services may differ, because the rollout has deferred some changes.
        *draft = Draft::new(tables, draft.now());
        return Ok(());
    }

    // Decide which services the rollout waits for. A problem of an unchanged service must not block the update
    // of another one. It only counts if the application has not worked yet, or if nothing else is to be done.
    let watched = &mut new.services;
    let version = if is_released && watched.is_empty() { Version::Same } else { Version::New };
    let names = spec.services.iter().map(|service| &service.spec.name);
    let changed = watched.clone();
    restart_stalled(draft, spec, version, watched)?;
    if state != Some(&ReleaseState::Succeeded) {
        watched.extend(names.cloned());
    } else if version == Version::Same && watched.is_empty() {
        let is_up = |service| readiness_of(tables, service, draft.now()).is_up();
        watched.extend(names.filter(|name| !tables.services.by_name(name).is_some_and(is_up)).cloned());
        if watched.is_empty() {
            return Ok(());
        }
    }
    if let Some(current) = current.filter(|_| !changed.is_empty()) {
        watched.retain(|name| changed.contains(name) || !has_older_fault(tables, current, name, draft.now()));
    }

    if deployment.on_conflict == OnConflict::Refuse {
        operations::require_claims(tables, &operations::deployment_of(application)).map_err(|error| {
            let is_deploying = application.rollout.is_some() || application.pending.is_some();
            let hint = if is_deploying { ". To deploy anyway, add --replace" } else { "" };
            ControlError::new(error.reason, format!("{error}{hint}"))
        })?;
        check_no_newer_release(tables, application, deployment.based_on)?;
        if deployment.dialect == Dialect::Compose {
            check_no_interrupted_job(draft, application)?;
        }
    }
    start_release(draft, application, new, &deployment.options)
}

/// Returns whether a service has a failure that no unfinished or failed release has caused.
fn has_older_fault(tables: &Tables, current: &Release, name: &str, now: Timestamp) -> bool {
    let Some(service) = tables.services.by_name(name) else { return false };
    let is_older = current.state == ReleaseState::Succeeded || current.failing_before.contains(name);
    let has_failed = readiness_of(tables, service, now) == Readiness::Failed;
    is_older && has_failed && !service.spec.mode.is_job()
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
    if deployment.orphans == Orphans::Remove {
        return orphans.collect();
    }
    for name in orphans {
        notes.warnings.push(format!(
            "service {name} is no longer in the Compose files: --remove-orphans removes it (--prune for a stack)"
        ));
    }
    Vec::new()
}

/// Returns whether an admin's service has tasks that are still confined. A deployer may have started anything in them.
fn has_confined_tasks(tables: &Tables, service: &Service) -> bool {
    let is_confined =
        |task: &Arc<Task>| task.is_runnable() && task.is_confined && task.spec == service.spec.task_template;
    service.spec.author == Author::Admin && tables.tasks_of_service(service.id).any(is_confined)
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
            return Err(ControlError::new(ControlErrorKind::Unavailable, message));
        }
    }
    Ok(())
}

fn check_no_newer_release(tables: &Tables, application: &Application, based_on: u64) -> Result<(), ControlError> {
    let Some(newer) = applied_releases(tables, application).pop().filter(|newest| newest.number > based_on) else {
        return Ok(());
    };
    let user = &newer.origin.user;
    let number = newer.number;
    let name = &application.name;
    let message = format!("{user} has deployed release {number} of {name} in the meantime: check 'skep plan'");
    Err(ControlError::new(ControlErrorKind::Unavailable, message))
}

fn readiness_of(tables: &Tables, service: &Arc<Service>, now: Timestamp) -> Readiness {
    readiness::assess(tables, service, now, tables.index).readiness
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
            false => has_failed || single_runs::is_any_lost(draft.tables(), &service, draft.now()),
        };
        if needs_update && service.spec.mode.is_job() {
            services::update(draft, &service, service.spec.clone())?;
        } else if needs_update {
            services::restart(draft, &service)?;
        }
        if needs_update || was_stopped {
            changed.insert(name.clone());
        }
    }
    Ok(())
}

/// The parts of a release that depend on the command.
pub(super) struct NewRelease {
    pub(super) id: ReleaseId,
    pub(super) spec: ApplicationSpec,
    pub(super) reason: ReleaseReason,
    /// See [`Rollout::services`].
    pub(super) services: BTreeSet<String>,
    pub(super) risks: Vec<Risk>,
}

/// Stores a release whose services `draft` has already changed, and starts its rollout. `application` is the
/// version without these changes.
pub(super) fn start_release(
    draft: &mut Draft<'_>,
    application: &Application,
    NewRelease { id, spec, reason, mut services, risks }: NewRelease,
    options: &RolloutOptions,
) -> Result<(), ControlError> {
    let before = draft.base();
    let earlier = releases(before, application);
    for unfinished in earlier.iter().filter(|release| release.state == ReleaseState::Deploying) {
        draft.put(Release { state: ReleaseState::Replaced, ..Release::clone(unfinished) })?;
    }
    let number = earlier.last().map_or(1, |newest| newest.number + 1);
    services.retain(|name| spec.service(name).is_some());
    let target = reason.rollback_target();
    let fallback = fallback(before, application, draft.now());
    let failing_before = fallback.iter().flat_map(|fallback| fallback.failing.clone()).collect();
    let rollout = Rollout {
        started_at: draft.now(),
        timeout: options.timeout.unwrap_or(TIMEOUT_DEFAULT),
        services,
        fallback: fallback.filter(|_| !options.no_rollback),
        undoes: None,
        has_deadline: options.timeout.is_some(),
        deferred: None,
    };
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
        risks,
        warnings: options.warnings.clone(),
        failing_before,
        preparation: Preparation::default(),
    })?;
    let needed = rollout.fallback.as_ref().map(|fallback| fallback.release);
    // The deployment may have changed the application's trust and grants.
    let changed = draft.tables().applications.get(application.id).map_or(application, AsRef::as_ref);
    draft.put(Application {
        current: number,
        rollout: Some(rollout),
        removal: None,
        pending: None,
        ..changed.clone()
    })?;

    let last_good = earlier.iter().rfind(|release| release.state == ReleaseState::Succeeded).map(|good| good.number);
    // The target stays, so that the user can repeat a rollback in the other way.
    let old = &earlier[..earlier.len().saturating_sub(RELEASES_MAX - 1)];
    for release in old.iter().filter(|release| ![last_good, needed, target].contains(&Some(release.number))) {
        draft.delete(ObjectKey::Release(release.id))?;
        versions::delete_unused(draft, application.owner(), &release.spec);
        owned_images::forget(draft, application.id, &release.spec)?;
    }
    Ok(())
}

/// Returns the state of an application before a new release, unless it has never worked.
fn fallback(tables: &Tables, application: &Application, now: Timestamp) -> Option<Fallback> {
    let stopped = services_of(tables, application).filter(|service| service.stopped && !service.spec.mode.is_job());
    let stopped = BTreeSet::from_iter(stopped.map(|service| service.spec.name.clone()));
    let unfinished = application.rollout.as_ref();
    if let Some(inherited) = unfinished.and_then(|rollout| monitoring::fallback_of(tables, application, rollout)) {
        return Some(Fallback { stopped: &inherited.stopped | &stopped, ..inherited });
    }
    // After `docker stack rm`, there is nothing to keep running.
    services_of(tables, application).next()?;
    releases(tables, application).into_iter().find(|release| release.has_ever_succeeded())?;

    // A snapshot does not show that an autoscaled service was scaled to 0.
    let mut spec = services::running_spec(tables, application);
    for service in &mut spec.services {
        if let Some(halted) = tables.services.by_name(&service.spec.name).filter(|it| it.spec.is_scaled_to_zero()) {
            service.spec.mode = halted.spec.mode;
        }
    }
    Some(Fallback {
        release: application.current,
        spec: Arc::new(spec),
        failing: monitoring::failing_services(tables, application, now),
        stopped,
        jobs: BTreeSet::new(),
        admin_protection: application.admin_protection.clone(),
    })
}
