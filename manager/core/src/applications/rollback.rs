//! Returns an application to an earlier release, or only to its code, for a user or after a failure.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use skep_model::application::{
    ApplicationService, ApplicationSpec, AutomaticRollback, Fallback, Origin, ReleaseFailure, ReleaseReason,
    ReleaseState, Rollout, TIMEOUT_DEFAULT,
};
use skep_model::preparation::PendingChange;
use skep_model::risk::{Risk, RiskKind, RiskState};
use skep_model::units::Nanos;
use skep_model::{Application, Release, ReleaseId, SecretId, Service, ServiceSpec, TaskState};
use skep_tables::Tables;

use super::deployment::{NewRelease, start_release};
use super::request::RolloutOptions;
use super::services::{self, Direction};
use super::versions;
use crate::access::confinement;
use crate::outcome::ControlError;
use crate::plan::draft::Draft;
use crate::queries::releases::{applied_releases, release, releases, services_of};
use crate::risks::{self, Change, Source};
use crate::services::service_state;

/// Creates the release `id`, which returns to release `to`. For the default, see [`default_target`]. A rollback replaces
/// any unfinished release. The caller must discard the changes unless the risks of the returned release allow them.
pub(crate) fn roll_back(
    draft: &mut Draft<'_>,
    id: ReleaseId,
    name: &str,
    to: Option<u64>,
    options: &RolloutOptions,
) -> Result<Arc<Release>, ControlError> {
    let tables = draft.base();
    let application = tables.applications.by_name(name).ok_or_else(|| ControlError::not_found("application", name))?;
    let number = to.or_else(|| default_target(tables, application, options.code_only));
    let Some(target) = number.and_then(|number| release(tables, application, number)) else {
        let missing = to.map_or_else(|| "earlier successful release".to_owned(), |number| format!("release {number}"));
        return Err(ControlError::invalid(format!(
            "application {name} has no {missing}: see 'skep releases -p {name}'"
        )));
    };
    if target.preparation.is_held {
        let number = target.number;
        return Err(ControlError::invalid(format!(
            "release {number} of {name} has never run: deploy it with 'skep up'"
        )));
    }

    let running = services::running_spec(tables, application);
    let (reason, wanted) = if options.code_only {
        (ReleaseReason::CodeRollback(target.number), with_code_of(&running, &target.spec, |_| true))
    } else {
        (ReleaseReason::Rollback(target.number), ApplicationSpec::clone(&target.spec))
    };
    let services = return_to(draft, application, &wanted)?;
    let spec = services::snapshot(draft.tables(), application, &[&wanted]);
    let mut risks = find_risks(draft, application, &running, &spec);
    for service in spec.services.iter().filter(|service| running.service(&service.spec.name) != Some(service)) {
        let earlier = target.spec.service(&service.spec.name).filter(|_| options.code_only);
        risks.extend(earlier.iter().flat_map(|old| risks::of_earlier_code(draft.tables(), &old.spec, &service.spec)));
    }
    for later in releases(tables, application).iter().filter(|later| later.number > target.number) {
        if let ReleaseReason::SecretRotation(secret) = &later.reason
            && !secret_ids(&spec).is_subset(&secret_ids(&running))
        {
            risks.push(risks::of_earlier_secret(secret));
        }
    }
    // The user may have restored the earlier data, or be about to.
    if let Some(sentence) = without_way_back(tables, application, target.number) {
        let sentence = format!("It may only work after a restore, because {sentence}.");
        risks.push(Risk { state: RiskState::Reported, ..Risk::new(RiskKind::NoWayBack, "", sentence) });
    }
    risks::accept(&mut risks, &options.accepted);

    let origin = Origin { user: options.origin.user.clone(), ..target.origin.clone() };
    let new = NewRelease { id, spec, reason, services, risks };
    start_release(draft, application, new, &RolloutOptions { origin, ..options.clone() })?;
    Ok(draft.tables().releases.get(id).expect("the release was just created").clone())
}

/// Returns the reason if a rehearsal has shown that release `number` cannot work on the data of a later one.
pub(super) fn without_way_back(tables: &Tables, application: &Application, number: u64) -> Option<String> {
    let has_risk = |release: &Release| {
        release.risks.iter().any(|risk| risk.kind == RiskKind::NoWayBack && risk.state == RiskState::Accepted)
    };
    let later = applied_releases(tables, application).into_iter().find(|it| it.number > number && has_risk(it))?;
    Some(format!("in the rehearsal of release {}, the earlier code has failed on the new data", later.number))
}

fn secret_ids(spec: &ApplicationSpec) -> BTreeSet<SecretId> {
    let references = spec.services.iter().flat_map(|service| &service.spec.task_template.container.secrets);
    references.map(|reference| reference.secret_id).collect()
}

/// Returns the last successful release before the one that runs. A rollback counts as the release that it has restored,
/// so each further rollback of the same kind goes further back, and never to a release that one has left.
#[must_use]
pub fn default_target(tables: &Tables, application: &Application, code_only: bool) -> Option<u64> {
    // The user wants to take back the deployment that has yet to begin.
    if application.pending.as_ref().is_some_and(|pending| matches!(pending.change, PendingChange::Deployment(_))) {
        return Some(application.current);
    }
    let all = releases(tables, application);
    let find = |number: u64| release(tables, application, number);
    let mut original = application.current;
    while let Some(rollback) = find(original)
        && let Some(to) = rollback.reason.rollback_target()
        && (code_only || rollback.reason == ReleaseReason::Rollback(to))
    {
        // The user repeats a command that has not ended.
        if rollback.state == ReleaseState::Deploying {
            return Some(to);
        }
        original = to;
    }

    let was_left = |number: u64| {
        let mut later =
            all.iter().filter(|other| other.number > number && !matches!(other.state, ReleaseState::Failed(_)));
        later.any(|other| other.reason.rollback_target().is_some_and(|to| to < number))
    };
    // A return to a release with the running services and networks would change nothing.
    let internal = |release: &Release| {
        let networks = release.spec.networks.iter().filter(|network| network.internal);
        BTreeSet::from_iter(networks.map(|network| network.name.clone()))
    };
    let is_twin = |release: &Release| {
        find(original).is_some_and(|running| {
            running.state == ReleaseState::Succeeded
                && running.spec.services == release.spec.services
                && internal(running) == internal(release)
        })
    };
    let mut earlier = all.iter().filter(|release| release.number < original && !is_twin(release));
    earlier
        .rfind(|release| release.state == ReleaseState::Succeeded && !was_left(release.number))
        .map(|good| good.number)
}

/// Returns `running` with the code that the selected services have in `earlier`.
fn with_code_of(
    running: &ApplicationSpec,
    earlier: &ApplicationSpec,
    is_selected: impl Fn(&str) -> bool,
) -> ApplicationSpec {
    let mut spec = ApplicationSpec { values: earlier.values.clone(), ..running.clone() };
    for service in spec.services.iter_mut().filter(|service| is_selected(&service.spec.name)) {
        if let Some(old) = earlier.service(&service.spec.name) {
            *service = ApplicationService { spec: service.spec.with_code_of(&old.spec), ..old.clone() };
        }
    }
    spec
}

fn find_risks(
    draft: &Draft<'_>,
    application: &Application,
    running: &ApplicationSpec,
    next: &ApplicationSpec,
) -> Vec<Risk> {
    let source = Source::Rollback;
    risks::find(&Change { before: draft.base(), after: draft.tables(), application, running, next, source })
}

/// Changes the services back to an earlier spec. Returns the names of the services that must become ready.
fn return_to(
    draft: &mut Draft<'_>,
    application: &Application,
    spec: &ApplicationSpec,
) -> Result<BTreeSet<String>, ControlError> {
    // An unfinished release may not have removed the services of its predecessors yet.
    let released = applied_releases(draft.tables(), application).into_iter().flat_map(|release| &release.spec.services);
    let removed = Vec::from_iter(released.map(|service| service.spec.name.clone()));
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

/// A release that has failed, while its application has no rollout any more.
pub(super) struct FailedRelease<'a> {
    pub(super) application: &'a Application,
    pub(super) number: u64,
    pub(super) fallback: &'a Fallback,
    /// The names of the services that fail, each with whether its new version serves any request.
    pub(super) failing: BTreeMap<String, bool>,
    /// The progress deadline of the way back.
    pub(super) timeout: Nanos,
}

impl FailedRelease<'_> {
    /// Takes the first step that is safe, and records it in `failure`.
    pub(super) fn respond(&self, draft: &mut Draft<'_>, failure: &mut ReleaseFailure) {
        failure.fallback = Some(self.fallback.release);
        if !self.fallback.jobs.is_empty() {
            let jobs = Vec::from_iter(self.fallback.jobs.iter().map(String::as_str)).join(", ");
            failure.notes.push(format!("These jobs have run since release {}: {jobs}.", self.fallback.release));
        }
        if let Some(reason) = without_way_back(draft.base(), self.application, self.fallback.release) {
            failure.rollback_error = Some(reason);
            return;
        }

        let reason = match attempt(draft, self.application, |draft| self.undo(draft)) {
            Ok(notes) => {
                failure.rollback = AutomaticRollback::Whole;
                return failure.notes.extend(notes);
            }
            Err(reason) => reason,
        };
        failure.fallback = Some(self.way_back(draft.base()));
        if self.failing.is_empty() {
            failure.rollback_error = Some(reason);
            return;
        }
        match attempt(draft, self.application, |draft| self.return_code(draft)) {
            Ok(services) => {
                failure.fallback = Some(self.fallback.release);
                failure.rollback = AutomaticRollback::Code(services);
            }
            Err(other) if other == reason => return failure.rollback_error = Some(reason),
            Err(other) => failure.rollback_error = Some(other),
        }
        failure.notes.push(format!("Skep has not rolled back the whole release: {}.", reason.trim_end_matches('.')));
    }

    /// Returns the number of the release to which a user should go back. The one that ran before may have failed, too.
    fn way_back(&self, tables: &Tables) -> u64 {
        let previous = self.fallback.release;
        let all = releases(tables, self.application);
        let good = all.iter().rfind(|earlier| earlier.number <= previous && earlier.state == ReleaseState::Succeeded);
        good.map_or(previous, |good| good.number)
    }

    /// Returns to the state before the release. Returns a sentence for each change of access and values that this undoes.
    fn undo(&self, draft: &mut Draft<'_>) -> Result<Vec<String>, ControlError> {
        let Self { application, fallback, .. } = *self;
        let all = applied_releases(draft.base(), application);
        if let Some(later) = all.iter().rfind(|other| other.number > fallback.release && other.has_ever_succeeded()) {
            return Err(ControlError::invalid(format!("release {} has already been in use", later.number)));
        }
        if let Some(job) = fallback.jobs.first() {
            return Err(ControlError::invalid(format!(
                "job {job} has run, and the earlier code may not suit its work"
            )));
        }
        self.failing.keys().try_for_each(|name| self.require_working_fallback(name))?;

        let running = services::running_spec(draft.tables(), application);
        if let Some(name) = self.repaired_service(draft.tables(), &running) {
            self.require_working_fallback(name)?;
        }
        let watched = return_to(draft, application, &fallback.spec)?;
        let next = services::snapshot(draft.tables(), application, &[&fallback.spec]);

        // The release's own changes to access and values may come from the wrong file, and nobody relies on them yet.
        let released = release(draft.base(), application, self.number);
        let mut own =
            released.map(|released| find_risks(draft, application, &released.spec, &next)).unwrap_or_default();
        // Protection that a replaced release has added may be somebody else's.
        for replaced in
            all.iter().filter(|other| other.number > fallback.release && other.state == ReleaseState::Replaced)
        {
            let theirs = find_risks(draft, application, &replaced.spec, &next);
            own.retain(|risk| risk.kind != RiskKind::WeakerProtection || !theirs.contains(risk));
        }
        let is_undone = |risk: &Risk| {
            !matches!(risk.kind, RiskKind::LostMount | RiskKind::SecondWriter | RiskKind::RemovedUser)
                && own.iter().any(|own| own.id() == risk.id())
        };
        let (undone, others): (Vec<_>, Vec<_>) =
            find_risks(draft, application, &running, &next).into_iter().partition(is_undone);
        require_no_risk(&others)?;
        let mut notes = Vec::from_iter(undone.into_iter().map(|risk| risk.description));

        if let Some(released) = released {
            notes.extend(versions::describe_unused_values(draft.base(), released, &fallback.spec));
        }

        for name in &fallback.stopped {
            let found = draft.tables().service_of(application.owner(), name);
            let Some(id) = found.filter(|service| !service.stopped).map(|service| service.id) else { continue };
            draft.change(|tables, tx| service_state::stop(tables, tx, id))?;
            notes.push(format!("Service {name} is stopped again. To start it, run 'skep start {name}'."));
        }

        let rollout = Rollout {
            started_at: draft.now(),
            timeout: self.timeout.max(TIMEOUT_DEFAULT),
            services: watched,
            fallback: Some(fallback.clone()),
            undoes: Some(self.number),
            has_deadline: false,
            deferred: None,
        };
        let stored = draft.tables().applications.get(application.id).map_or(application, AsRef::as_ref);
        let admin_protection = fallback.admin_protection.clone();
        draft.put(Application {
            current: fallback.release,
            rollout: Some(rollout),
            admin_protection,
            ..stored.clone()
        })?;
        Ok(notes)
    }

    /// Returns a service that was failing before the release, and whose new version runs. A user's cancellation spares none.
    fn repaired_service(&self, tables: &Tables, running: &ApplicationSpec) -> Option<&String> {
        let template = |spec: &ApplicationSpec, name| spec.service(name).map(|found| found.spec.task_template.clone());
        self.fallback.failing.iter().filter(|_| !self.failing.is_empty()).find(|name| {
            let Some(service) = tables.service_of(self.application.owner(), name) else { return false };
            let mut tasks = tables.tasks_of_service(service.id);
            template(running, name) != template(&self.fallback.spec, name)
                && tasks.any(|task| task.is_up() && task.spec == service.spec.task_template)
        })
    }

    /// Creates a release in which the failing services have their earlier code. Returns their names.
    fn return_code(&self, draft: &mut Draft<'_>) -> Result<Vec<String>, ControlError> {
        let Self { application, fallback, .. } = *self;
        let running = services::running_spec(draft.tables(), application);
        let mut names = BTreeSet::new();
        let mut refusal = None;
        for (name, &serves) in &self.failing {
            match self.require_better_code(draft.tables(), &running, name, serves) {
                Ok(()) => drop(names.insert(name.clone())),
                Err(error) => refusal = refusal.or(Some(error)),
            }
        }
        if let Some(error) = refusal.filter(|_| names.is_empty()) {
            return Err(error);
        }

        let wanted = with_code_of(&running, &fallback.spec, |name| names.contains(name));
        let mut changed = wanted.clone();
        changed.services.retain(|service| names.contains(&service.spec.name));
        services::apply(draft, application, &changed, &[], Direction::Back)?;
        let spec = services::snapshot(draft.tables(), application, &[&wanted]);
        let risks = find_risks(draft, application, &running, &spec);
        require_no_risk(&risks)?;

        // Without a fallback, this release is never rolled back itself.
        let origin = Origin { user: "(cluster)".to_owned(), ..Origin::default() };
        let options = RolloutOptions { origin, no_rollback: true, ..RolloutOptions::default() };
        let reason = ReleaseReason::CodeRollback(fallback.release);
        let new = NewRelease { id: ReleaseId::random(), spec, reason, services: names.clone(), risks };
        start_release(draft, application, new, &options)?;
        Ok(Vec::from_iter(names))
    }

    /// Fails unless the earlier code of a failing service is likely to do better.
    fn require_better_code(
        &self,
        tables: &Tables,
        running: &ApplicationSpec,
        name: &str,
        serves: bool,
    ) -> Result<(), ControlError> {
        self.require_working_fallback(name)?;
        let number = self.fallback.release;
        let reason = match running.service(name).zip(self.fallback.spec.service(name)) {
            None => format!("release {number} has no service {name}"),
            Some((now, _)) if now.spec.mode.is_job() => format!("{name} is a job, which a rollback does not run again"),
            Some((now, old)) if now.spec.has_code_of(&old.spec) && now.spec.with_targets_of(&old.spec) == now.spec => {
                format!("service {name} has the same code as in release {number}")
            }
            Some(_) if serves && !self.fallback.jobs.is_empty() => {
                format!("service {name} still serves, and its earlier code may not suit the work of the jobs")
            }
            Some((now, old)) => match self.missing_part(running, &old.spec, &now.spec) {
                Some(part) => format!("the earlier code of {name} may need {part}, which it no longer has"),
                None => {
                    return require_no_risk(&risks::of_earlier_code(
                        tables,
                        &old.spec,
                        &now.spec.with_code_of(&old.spec),
                    ));
                }
            },
        };
        Err(ControlError::invalid(reason))
    }

    /// Returns a secret, a network or another service that `old` had around it, and that a later release has taken away.
    fn missing_part(&self, running: &ApplicationSpec, old: &ServiceSpec, now: &ServiceSpec) -> Option<String> {
        let parts = |spec: &ServiceSpec, application: &ApplicationSpec| {
            let task = &spec.task_template;
            let secrets = task.container.secrets.iter().map(|secret| format!("secret {}", secret.file.name));
            let networks = task.networks.iter().map(|network| format!("network {}", network.target));
            let services = application.services.iter().filter(|service| !service.spec.mode.is_job());
            BTreeSet::from_iter(secrets.chain(networks).chain(services.map(|it| format!("service {}", it.spec.name))))
        };
        (&parts(old, &self.fallback.spec) - &parts(now, running)).pop_first()
    }

    fn require_working_fallback(&self, name: &str) -> Result<(), ControlError> {
        if self.fallback.failing.contains(name) {
            let number = self.fallback.release;
            return Err(ControlError::invalid(format!("service {name} was already failing in release {number}")));
        }
        Ok(())
    }
}

/// Makes the changes of `step` if it succeeds, if the store would accept them, and if they cut no import off. Otherwise,
/// returns the reason.
fn attempt<T>(
    draft: &mut Draft<'_>,
    application: &Application,
    step: impl FnOnce(&mut Draft<'_>) -> Result<T, ControlError>,
) -> Result<T, String> {
    let mut copy = draft.clone();
    let value = step(&mut copy).map_err(|error| error.message)?;
    confinement::check(copy.base(), &copy.transaction())?;
    if let Some(name) = interrupted_start(&copy, application) {
        return Err(format!("service {name} is still starting, and may be importing or recovering its data"));
    }
    *draft = copy;
    Ok(value)
}

/// Returns the name of a service with data whose start `draft` would interrupt, although it may still succeed.
fn interrupted_start(draft: &Draft<'_>, application: &Application) -> Option<String> {
    let before = draft.base();
    let is_interrupted = |service: &&Arc<Service>| {
        let template = &service.spec.task_template;
        let after = draft.tables().services.get(service.id);
        let is_kept = after.is_some_and(|after| !after.removed && after.spec.task_template == *template);

        let tasks = || before.tasks_of_service(service.id).filter(|task| task.spec == *template);
        let mut runs = before.runs_of_service(service.id).filter(|run| run.spec == *template);
        let has_crashed = runs.any(|run| run.status.state == TaskState::Failed && run.status.interruption.is_none());
        let is_starting = tasks().any(|task| {
            let status = &task.status;
            let has_process = status.container_status.as_ref().is_some_and(|container| container.pid != 0);
            task.keeps_starting && status.state == TaskState::Starting && has_process && !status.has_unusable_check
        });
        is_starting && !has_crashed && !is_kept
    };
    services_of(before, application).find(is_interrupted).map(|service| service.spec.name.clone())
}

fn require_no_risk(found: &[Risk]) -> Result<(), ControlError> {
    match risks::describe_open(found) {
        Some(sentences) => Err(ControlError::invalid(format!("the way back has a risk. {sentences}"))),
        None => Ok(()),
    }
}
