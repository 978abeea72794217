//! The commands that create a release. Each is one transaction.

use std::collections::BTreeSet;
use std::sync::Arc;

use skep_model::anonymous_volumes::NAMESPACE_LABEL;
use skep_model::application::{
    ApplicationSpec, Fallback, Origin, RELEASES_MAX, ReleaseReason, ReleaseState, Rollout, TIMEOUT_DEFAULT,
};
use skep_model::name::check_object_name;
use skep_model::units::Nanos;
use skep_model::{
    Application, ApplicationId, ConfigSpec, Extensible, Meta, ObjectKey, Release, ReleaseId, SecretSpec, Service,
    Timestamp,
};
use skep_tables::{Tables, Transaction};

use super::services::{self, Direction};
use super::{release, releases, secrets, services_of};
use crate::draft::Draft;
use crate::orchestrator::readiness::{self, Readiness};
use crate::outcome::{ControlError, ControlErrorKind};

/// A request to deploy an application.
#[derive(Clone, Debug, Default, PartialEq, Extensible)]
pub struct Deployment {
    pub application: String,
    /// The services to create or update. They refer to secrets and configs by name, and may have
    /// registry credentials. Other services of the application stay as they are.
    pub spec: ApplicationSpec,
    /// The content of the secrets that are not external.
    pub secrets: Vec<SecretSpec>,
    pub configs: Vec<ConfigSpec>,
    /// The names of the services to remove.
    pub removed: Vec<String>,
    /// The number of the newest release when the client began, or 0. If there is a newer one, the
    /// deployment is refused.
    pub based_on: u64,
    /// Whether to replace a release that is still being deployed.
    pub force: bool,
    pub options: RolloutOptions,
}

/// The settings that all new releases have.
#[derive(Clone, Debug, Default, PartialEq, Extensible)]
pub struct RolloutOptions {
    pub origin: Origin,
    /// See [`Rollout::timeout`]. Default: 5 minutes.
    pub timeout: Option<Nanos>,
    /// Whether the services stay as they are if the release fails.
    pub no_rollback: bool,
}

/// Returns the transaction that creates the release `id`. It is empty if the application already runs
/// this spec, or is on its way to it.
pub(crate) fn deploy(
    tables: &Tables,
    id: ReleaseId,
    deployment: Deployment,
    now: Timestamp,
) -> Result<Transaction, ControlError> {
    let Deployment { application: name, mut spec, secrets, configs, removed, based_on, force, options } = deployment;
    check_names(&name, &spec)?;
    let application = tables.applications.by_name(&name);
    let current = application.and_then(|application| release(tables, application, application.current));

    let mut draft = Draft::new(tables, now);
    secrets::resolve_all(&mut draft, &mut spec, &secrets, &configs)?;
    let mut watched = services::apply(&mut draft, &name, &spec, &removed, Direction::Forward)?;
    services::check_orphans(tables, draft.tables(), &name, &spec)?;
    let known: Vec<&ApplicationSpec> = std::iter::once(&spec).chain(current.map(|found| &*found.spec)).collect();
    let snapshot = services::snapshot(draft.tables(), &name, &known);
    let is_same = watched.is_empty() && current.is_some_and(|current| current.spec.services == snapshot.services);
    let state = current.map(|current| &current.state);
    if is_same && state == Some(&ReleaseState::Deploying) && !force {
        return Ok(Transaction::new(now));
    }
    restart_stalled(&mut draft, &spec, !is_same, &mut watched)?;
    // A problem of an unchanged service must not block the update of another one. It only counts if
    // the application has not worked yet, or if nothing else is to be done.
    let has_worked = state == Some(&ReleaseState::Succeeded);
    if !has_worked || (is_same && watched.is_empty()) {
        let names = spec.services.iter().map(|service| &service.spec.name);
        watched.extend(names.filter(|name| !has_worked || !is_up(tables, name, now)).cloned());
    }
    if is_same && has_worked && watched.is_empty() {
        return Ok(Transaction::new(now));
    }
    if let Some(application) = application.filter(|_| !force) {
        check_no_rollout(tables, application, "wait until it has ended, or add --force to replace it")?;
        if let Some(newer) = releases(tables, application).pop().filter(|newest| newest.number > based_on) {
            let Release { number, origin: Origin { user, .. }, .. } = &**newer;
            let message = format!("{user} has deployed release {number} of {name} in the meantime: check 'skep plan'");
            return Err(ControlError::new(ControlErrorKind::Conflict, message));
        }
    }
    let new = NewRelease { id, spec: snapshot, reason: ReleaseReason::Deployment, services: watched };
    start_release(&mut draft, tables, &name, new, &options)?;
    Ok(draft.finish())
}

fn check_names(application: &str, spec: &ApplicationSpec) -> Result<(), ControlError> {
    check_object_name("application", application.trim_end_matches(['-', '_'])).map_err(ControlError::invalid)?;
    let mut names = BTreeSet::new();
    for service in spec.services.iter().map(|service| &service.spec) {
        let name = &service.name;
        if name.is_empty() || !names.insert(name.to_lowercase()) {
            return Err(ControlError::invalid(format!("invalid service name {name:?}: must be set and unique")));
        }
        if service.labels.get(NAMESPACE_LABEL).is_none_or(|label| label != application) {
            return Err(ControlError::invalid(format!(
                "service {name} needs the label {NAMESPACE_LABEL}={application}"
            )));
        }
    }
    Ok(())
}

fn readiness_of(tables: &Tables, service: &Arc<Service>, now: Timestamp) -> Readiness {
    readiness::assess(tables, service, now, tables.index).readiness
}

fn is_up(tables: &Tables, name: &str, now: Timestamp) -> bool {
    let service = tables.services.by_name(name);
    service.is_some_and(|service| readiness_of(tables, service, now).is_up())
}

/// Starts the services of `spec` that are stopped, have failed for good, or have a paused update.
/// If `is_new_version`, also runs all jobs again. Adds the services to `changed`.
fn restart_stalled(
    draft: &mut Draft<'_>,
    spec: &ApplicationSpec,
    is_new_version: bool,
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
            true => !changed.contains(name) && (is_new_version || was_stopped || has_failed),
            false => has_failed,
        };
        if needs_update {
            let mut spec = service.spec.clone();
            if !spec.mode.is_job() {
                Arc::make_mut(&mut spec.task_template).force_update = spec.task_template.force_update.wrapping_add(1);
            }
            services::update(draft, &service, spec)?;
        }
        changed.extend((needs_update || was_stopped).then(|| name.clone()));
    }
    Ok(())
}

/// Fails while a release of the application is being deployed. `advice` ends the message.
pub(super) fn check_no_rollout(tables: &Tables, application: &Application, advice: &str) -> Result<(), ControlError> {
    let current = release(tables, application, application.current);
    let Some(other) = current.filter(|current| current.state == ReleaseState::Deploying) else { return Ok(()) };
    let (user, number, name) = (&other.origin.user, other.number, &application.name);
    let message =
        format!("another deployment is in progress: {user} is deploying release {number} of {name}; {advice}");
    Err(ControlError::new(ControlErrorKind::Conflict, message))
}

/// Returns the transaction that creates the release `id` as a copy of release `to`. For the default,
/// see [`previous_good`]. A rollback replaces any unfinished release.
pub(crate) fn roll_back(
    tables: &Tables,
    id: ReleaseId,
    name: &str,
    to: Option<u64>,
    options: &RolloutOptions,
    now: Timestamp,
) -> Result<Transaction, ControlError> {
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
    let mut draft = Draft::new(tables, now);
    let services = return_to(&mut draft, application, &target.spec)?;
    let spec = services::snapshot(draft.tables(), &application.name, &[&target.spec]);
    let new = NewRelease { id, spec, reason: ReleaseReason::Rollback(target.number), services };
    let origin = Origin { commit: target.origin.commit.clone(), ..options.origin.clone() };
    start_release(&mut draft, tables, &application.name, new, &RolloutOptions { origin, ..options.clone() })?;
    Ok(draft.finish())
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
    let mut earlier = all.iter().copied().filter(|release| release.number < original);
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
    let mut changed = services::apply(draft, &application.name, spec, &removed, Direction::Back)?;
    services::stop_unfinished_jobs(draft, &application.name)?;
    // A service may be returning by itself, because its failure action is `rollback`.
    let is_updating =
        |service: &&Arc<Service>| service.update_status.as_ref().is_some_and(|it| it.state.is_in_progress());
    changed.extend(services_of(draft.tables(), &application.name).filter(is_updating).map(|it| it.spec.name.clone()));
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

/// Stores a release whose services `draft` has already changed, and starts its rollout. `before` is
/// the state without these changes.
pub(super) fn start_release(
    draft: &mut Draft<'_>,
    before: &Tables,
    name: &str,
    NewRelease { id, spec, reason, mut services }: NewRelease,
    options: &RolloutOptions,
) -> Result<(), ControlError> {
    let existing = before.applications.by_name(name);
    let earlier = existing.map(|existing| releases(before, existing)).unwrap_or_default();
    for unfinished in earlier.iter().filter(|release| release.state == ReleaseState::Deploying) {
        draft.put(Release { state: ReleaseState::Replaced, ..Release::clone(unfinished) })?;
    }
    let application = existing.map_or_else(ApplicationId::random, |existing| existing.id);
    let number = earlier.last().map_or(1, |newest| newest.number + 1);
    services.retain(|name| spec.service(name).is_some());
    let rollout = Rollout {
        started_at: draft.now(),
        timeout: options.timeout.unwrap_or(TIMEOUT_DEFAULT),
        services,
        fallback: existing.filter(|_| !options.no_rollback).and_then(|existing| fallback(before, existing)),
        undoes: None,
    };
    let (meta, origin, state) = (Meta::default(), options.origin.clone(), ReleaseState::Deploying);
    draft.put(Release { id, meta, application, number, spec: Arc::new(spec), origin, reason, state })?;
    let needed = rollout.fallback.as_ref().map(|fallback| fallback.release);
    draft.put(Application {
        id: application,
        meta,
        name: name.to_owned(),
        current: number,
        rollout: Some(rollout),
        removed: false,
        probations: existing.map(|existing| existing.probations.clone()).unwrap_or_default(),
    })?;

    let last_good = earlier.iter().rfind(|release| release.state == ReleaseState::Succeeded).map(|good| good.number);
    let old = &earlier[..earlier.len().saturating_sub(RELEASES_MAX - 1)];
    for release in old.iter().filter(|release| ![last_good, needed].contains(&Some(release.number))) {
        draft.delete(ObjectKey::Release(release.id))?;
        secrets::delete_unused(draft, name, &release.spec);
    }
    Ok(())
}

/// Returns the last state of an application that is known to work.
fn fallback(tables: &Tables, application: &Application) -> Option<Fallback> {
    if let Some(inherited) = application.rollout.as_ref().and_then(|rollout| rollout.fallback.clone()) {
        return Some(inherited);
    }
    // After `docker stack rm`, there is nothing to keep running.
    services_of(tables, &application.name).next()?;
    let is_good = |release: &&Arc<Release>| release.state == ReleaseState::Succeeded;
    let good = releases(tables, application).into_iter().rfind(is_good)?;
    let spec = match good.number == application.current {
        true => Arc::new(services::snapshot(tables, &application.name, &[&good.spec])),
        false => good.spec.clone(),
    };
    Some(Fallback { release: good.number, spec })
}
