//! Lets a release wait for a backup and a rehearsal.
//!
//! ```text
//! BackupForCopy ▶ Rehearsal ▶ Backup ▶ rollout
//! ```
//!
//! A command first makes and checks the whole deployment. [`hold`] then stores only the request, and a release that has
//! changed nothing. After the last phase, the leader carries the request out again, with the rights of its user.
//!
//! - `change` compares the application before and after the deployment, and carries a stored one out.
//! - `rehearsal` takes a copy from version to version.
//! - `patches` starts the releases that only replace an image by a newer one.

mod change;
pub(super) mod patches;
mod rehearsal;

use std::collections::BTreeMap;
use std::time::Duration;

use skep_model::application::{ReleaseFailure, ReleaseState};
use skep_model::operation::OperationResult;
use skep_model::preparation::{Patch, PendingChange, PendingPhase, PendingRelease, Preparation, RehearsalResult};
use skep_model::preview::PendingDeployment;
use skep_model::risk::{Risk, RiskKind, RiskState};
use skep_model::user::Principal;
use skep_model::{
    Application, ClusterVersion, ObjectKey, Operation, OperationId, Release, ReleaseId, SecretBytes, Service,
    Timestamp, encoding, with_causes,
};
use skep_tables::{Key, Tables, Transaction};

use self::change::Change;
use super::request::{Deployment, Notes, Rehearse};
use super::{backup_tests, git, versions};
use crate::access::owned_images;
use crate::managed_volumes::{self, release_backups};
use crate::operations;
use crate::outcome::ControlError;
use crate::plan::draft::Draft;
use crate::plan::entry_limits::ENTRY_LEN_MAX;
use crate::plan::wakeup::NextWakeup;
use crate::queries::releases::{releases, services_of};

/// The number of releases that are kept although they have changed nothing.
const HELD_RELEASES_MAX: usize = 3;
/// The time in which a user can accept the risk that a rehearsal has found, without another rehearsal.
const RESULT_LIFETIME: Duration = Duration::from_hours(1);

/// Returns whether a deployment is rehearsed. A first one has neither a release nor data to try it on.
fn is_rehearsed(change: &Change<'_>, deployment: &Deployment) -> bool {
    match deployment.rehearse {
        Rehearse::No => false,
        Rehearse::First => !deployment.accepts(RiskKind::NoRehearsal) && !change.is_first(),
        Rehearse::Only => true,
    }
}

/// Adds to `notes` what a deployment would wait for. `after` is the state with its release `id`.
///
/// # Errors
///
/// `Invalid` if it is only to be rehearsed, and that is impossible.
pub(super) fn describe(
    before: &Tables,
    after: &Tables,
    id: ReleaseId,
    deployment: &Deployment,
    notes: &mut Notes,
    now: Timestamp,
) -> Result<(), ControlError> {
    let Some(change) = Change::of_deployment(before, after, id, deployment) else {
        return match deployment.rehearse {
            Rehearse::Only if after.releases.contains(id) => Err(ControlError::invalid(format!(
                "cannot rehearse: {} has no present release",
                deployment.application
            ))),
            Rehearse::No | Rehearse::First | Rehearse::Only => Ok(()),
        };
    };
    if is_rehearsed(&change, deployment)
        && let Err(error) = rehearsal::layout(&change, now)
    {
        if deployment.rehearse == Rehearse::Only {
            return Err(ControlError::invalid(format!("cannot rehearse: {error}")));
        }
        notes.risks.push(risk_of(&RehearsalResult::Impossible(error.message)).expect("it has a risk"));
    }

    let volumes = change.volumes_to_save().join(", ");
    if !volumes.is_empty() && deployment.rehearse != Rehearse::Only {
        match before.require_version(ClusterVersion::REHEARSALS, "a backup before a release") {
            Ok(()) => {
                notes.files.push(format!("The release can change data, so it begins with a backup of {volumes}."))
            }
            Err(error) => notes.warnings.push(error.to_string()),
        }
    }
    Ok(())
}

/// Returns the changes that replace those of a deployment, if it has to wait. `after` is the state with its release `id`.
pub(crate) fn hold<'a>(
    before: &'a Tables,
    after: &Tables,
    principal: Principal,
    id: ReleaseId,
    deployment: &Deployment,
    now: Timestamp,
) -> Result<Option<Draft<'a>>, ControlError> {
    let mut draft = Draft::new(before, now);
    let found = before.applications.by_name(&deployment.application);
    let rebuild = found.and_then(|application| git::rebuild_by(before, application.id, principal));
    let Some(change) = Change::of_deployment(before, after, id, deployment) else {
        return Ok((deployment.rehearse == Rehearse::Only || rebuild.is_some()).then_some(draft));
    };
    let application = change.application;
    owned_images::record(&mut draft, application.id, &deployment.images)?;

    // Take nothing but the images from the commit, whatever else has changed.
    if let Some(rebuild) = rebuild {
        let image = |name: &String| {
            Some((
                name.clone(),
                after.service_of(application.owner(), name)?.spec.task_template.container.image.clone(),
            ))
        };
        let patch =
            Patch { source: rebuild.source.clone(), images: rebuild.services.iter().filter_map(image).collect() };
        if let Some(reason) = patches::reason_to_skip(before, application) {
            return Err(ControlError::invalid(format!("{} is not patched, because {reason}", application.name)));
        }
        start_patch(&mut draft, application, id, patch)?;
        return Ok(Some(draft));
    }

    let rehearses = is_rehearsed(&change, deployment);
    match before.require_version(ClusterVersion::REHEARSALS, "a rehearsal") {
        Err(error) if rehearses => return Err(ControlError::invalid(error.to_string())),
        Ok(()) if rehearses || !change.volumes_to_save().is_empty() => {}
        Ok(()) | Err(_) => return Ok(None),
    }
    let request = encoding::encode(deployment);
    if request.len() > ENTRY_LEN_MAX {
        return Err(ControlError::invalid(format!(
            "a deployment that waits for a backup or a rehearsal may have {} MiB, with its secrets and configs",
            ENTRY_LEN_MAX >> 20
        )));
    }
    let stored = PendingDeployment { user: principal.user(), request: SecretBytes::new(request) };
    let request = match deployment.rehearse {
        Rehearse::Only => PendingChange::Plan(stored),
        Rehearse::No | Rehearse::First => PendingChange::Deployment(stored),
    };
    start(&mut draft, &change, request, rehearses)?;
    Ok(Some(draft))
}

fn start_patch(
    draft: &mut Draft<'_>,
    application: &Application,
    id: ReleaseId,
    patch: Patch,
) -> Result<(), ControlError> {
    let before = draft.base();
    let mut patched = Draft::new(before, draft.now());
    change::apply_patch(&mut patched, application, id, &patch)?;
    match Change::new(before, patched.tables(), application, id) {
        Some(change) => start(draft, &change, PendingChange::Patch(patch), true),
        None => Ok(()),
    }
}

/// Stores a pending change in place of any earlier one, with its held release.
fn start(
    draft: &mut Draft<'_>,
    change: &Change<'_>,
    request: PendingChange,
    rehearses: bool,
) -> Result<(), ControlError> {
    let now = draft.now();
    let id = change.release.id;
    let mut held = releases(change.before, change.application);
    held.retain(|release| release.preparation.is_held);
    for (newer, release) in held.into_iter().rev().enumerate() {
        if newer + 1 >= HELD_RELEASES_MAX {
            draft.delete(ObjectKey::Release(release.id))?;
        } else if release.state == ReleaseState::Deploying {
            draft.put(Release { state: ReleaseState::Replaced, ..Release::clone(release) })?;
        }
    }

    let mut application = stored(draft, change.application);
    if !matches!(request, PendingChange::Plan(_)) {
        let preparation = Preparation { is_held: true, ..Preparation::default() };
        draft.create(Release { preparation, ..change.release.clone() })?;
        // Like any deployment, this one cancels a `skep down` that has not ended.
        application.removal = None;
    }

    let fingerprint = versions::fingerprint(change.after, &change.release.spec);
    let accepted = application.rehearsal.clone().filter(|last| {
        matches!(last.result, Some(RehearsalResult::NoWayBack(_)))
            && matches!(request, PendingChange::Deployment(_))
            && change::accepts(&request, RiskKind::NoWayBack)
            && (&last.fingerprint, last.present_release) == (&fingerprint, application.current)
            && now.since(last.since) < RESULT_LIFETIME
    });
    let mut phase = PendingPhase::Backup;
    if let Some(last) = accepted.filter(|_| rehearses) {
        application.rehearsal = Some(rehearsal::continued(last, id));
    } else if rehearses {
        application.rehearsal = Some(rehearsal::new(id, &application, &fingerprint, now));
        phase = PendingPhase::BackupForCopy;
    }
    let copied_volumes = change.backed_up_volumes();
    let saved_volumes = change.volumes_to_save();
    application.pending =
        Some(PendingRelease { id, change: request, phase, since: now, fingerprint, copied_volumes, saved_volumes });
    draft.put(application)
}

/// Returns the version of an application that `draft` has.
fn stored(draft: &Draft<'_>, application: &Application) -> Application {
    draft.tables().applications.get(application.id).map_or(application, AsRef::as_ref).clone()
}

fn operation_id(pending: &PendingRelease) -> OperationId {
    operations::id_from(pending.id.to_bytes())
}

/// Returns whether an operation is a release that still waits for its backup or its rehearsal.
pub(crate) fn is_pending(tables: &Tables, header: &Operation) -> bool {
    let pending = tables.application(header.owner).and_then(|application| application.pending.as_ref());
    pending.is_some_and(|pending| operation_id(pending) == header.id)
}

/// Ends such an operation. A backup that it has started goes on.
pub(crate) fn cancel(draft: &mut Draft<'_>, header: &Operation, cause: &str) -> Result<(), ControlError> {
    let Some(application) = draft.base().application(header.owner) else { return Ok(()) };
    application.pending.iter().try_for_each(|pending| stop(draft, application, pending, cause, None))
}

/// Returns the next step of one pending release, patch or test of backups.
pub fn plan(tables: &Tables, now: Timestamp) -> (Transaction, NextWakeup) {
    let mut wakeup = NextWakeup::default();
    for application in tables.applications.find(Key::Testing) {
        let mut draft = Draft::new(tables, now);
        let step = match &application.pending {
            Some(pending) => advance(&mut draft, application, pending).or_else(|error| {
                draft = Draft::new(tables, now);
                stop(&mut draft, application, pending, &error.message, None)
            }),
            None if application.is_rehearsal() => rehearsal::remove_if_unused(&mut draft, application),
            None => start_due_patch(&mut draft, application, &mut wakeup),
        };
        match step.map(|()| operations::transaction_of(&draft)) {
            Ok(transaction) if transaction.is_empty() => {}
            Ok(transaction) => return (transaction, wakeup),
            Err(error) => tracing::error!(application.name, error = with_causes(&error), "cannot prepare a release"),
        }
    }

    let (transaction, next) = backup_tests::plan(tables, now);
    next.time().into_iter().for_each(|time| wakeup.request(time));
    (transaction, wakeup)
}

fn start_due_patch(
    draft: &mut Draft<'_>,
    application: &Application,
    wakeup: &mut NextWakeup,
) -> Result<(), ControlError> {
    let Some(patch) = patches::take_due(draft, application, wakeup)? else { return Ok(()) };
    let source = patch.source.clone();
    let mut attempt = draft.clone();
    match start_patch(&mut attempt, application, ReleaseId::random(), patch) {
        Ok(()) => *draft = attempt,
        Err(error) => patches::report_failure(draft, application, &source, &error.message)?,
    }
    Ok(())
}

/// Ends the current phase if it has a result. An error ends the release.
fn advance(draft: &mut Draft<'_>, application: &Application, pending: &PendingRelease) -> Result<(), ControlError> {
    // A restore is more urgent, and would make the backup and the rehearsal worthless.
    if managed_volumes::unfinished(draft.base()).any(|operation| operation.blocker == Some(operation_id(pending))) {
        return Err(ControlError::invalid("a restore needs the application"));
    }
    // The copy would lack the service, and the release would start it, perhaps in the middle of a recovery.
    if let Some(service) = stopped_since(draft.base(), application, pending) {
        return Err(ControlError::invalid(format!("service {} was stopped in the meantime", service.spec.name)));
    }

    let batch = operations::preparation_id(pending.id, pending.phase);
    let result = match pending.phase {
        PendingPhase::BackupForCopy => match release_backups::ensure(draft, batch, &pending.copied_volumes)? {
            release_backups::Progress::Running(_) => None,
            release_backups::Progress::Failed(cause) => Some(RehearsalResult::Impossible(cause)),
            release_backups::Progress::Done(_) => rehearsal::begin(draft, application, pending),
        },
        PendingPhase::Rehearsal => rehearsal::advance(draft, application, pending),
        PendingPhase::Backup => return await_backup(draft, application, pending, batch),
    };
    result.map_or(Ok(()), |result| end_rehearsal(draft, application, pending, result))
}

/// Returns a service that a user has stopped after the command for `pending`.
fn stopped_since<'a>(tables: &'a Tables, application: &Application, pending: &PendingRelease) -> Option<&'a Service> {
    let is_later = |service: &Service| match tables.releases.get(pending.id) {
        Some(held) => service.meta.version > held.meta.version,
        None => {
            tables.operations.get(operation_id(pending)).is_some_and(|it| service.meta.updated_at > it.meta.created_at)
        }
    };
    let mut services = services_of(tables, application).map(AsRef::as_ref);
    services.find(|service| service.stopped && !service.spec.mode.is_job() && is_later(service))
}

/// Returns the risk of a deployment in spite of this result. A release that has failed can only skip its rehearsal.
fn risk_of(result: &RehearsalResult) -> Option<Risk> {
    match result {
        RehearsalResult::Passed | RehearsalResult::Failed(_) => None,
        RehearsalResult::Impossible(cause) => {
            Some(Risk::new(RiskKind::NoRehearsal, "", format!("Skep cannot rehearse this release: {cause}.")))
        }
        RehearsalResult::NoWayBack(cause) => {
            let sentence = format!(
                "The new release works, but the present one does not work on its data: {cause}. Only a restore could undo \
                 the release, so Skep would not roll it back."
            );
            Some(Risk::new(RiskKind::NoWayBack, "", sentence))
        }
    }
}

fn end_rehearsal(
    draft: &mut Draft<'_>,
    application: &Application,
    pending: &PendingRelease,
    result: RehearsalResult,
) -> Result<(), ControlError> {
    let now = draft.now();
    let mut changed = stored(draft, application);
    if let Some(rehearsal) = &mut changed.rehearsal {
        rehearsal.result = Some(result.clone());
        rehearsal.since = now;
    }
    if let PendingChange::Patch(patch) = &pending.change {
        let attempts = changed.patch_attempts.iter_mut().filter(|attempt| attempt.source == patch.source);
        attempts.for_each(|attempt| {
            attempt.is_final = matches!(result, RehearsalResult::Failed(_) | RehearsalResult::NoWayBack(_))
        });
    }

    let may_go_on = match result {
        RehearsalResult::Passed => true,
        RehearsalResult::NoWayBack(_) => change::accepts(&pending.change, RiskKind::NoWayBack),
        RehearsalResult::Impossible(_) | RehearsalResult::Failed(_) => false,
    };
    if !may_go_on {
        draft.put(changed)?;
        return stop(draft, application, pending, &result.describe(), risk_of(&result));
    }
    if matches!(pending.change, PendingChange::Plan(_)) {
        draft.put(Application { pending: None, ..changed })?;
        return operations::end_in(draft, operation_id(pending), OperationResult::Succeeded);
    }
    let next = PendingRelease { phase: PendingPhase::Backup, since: now, ..pending.clone() };
    draft.put(Application { pending: Some(next), ..changed })
}

fn await_backup(
    draft: &mut Draft<'_>,
    application: &Application,
    pending: &PendingRelease,
    batch: OperationId,
) -> Result<(), ControlError> {
    let is_optional = change::accepts(&pending.change, RiskKind::NoBackup);
    let cause = match release_backups::ensure(draft, batch, &pending.saved_volumes)? {
        release_backups::Progress::Done(backups) => return deploy(draft, application, pending, backups, None),
        release_backups::Progress::Failed(cause) => cause,
        // A user who accepts the risk is in a hurry.
        release_backups::Progress::Running(Some(cause)) if is_optional => cause,
        release_backups::Progress::Running(_) => return Ok(()),
    };
    let risk = Risk::new(RiskKind::NoBackup, "", format!("The release can change data, and {cause}."));
    if is_optional {
        deploy(draft, application, pending, BTreeMap::new(), Some(risk))
    } else {
        stop(draft, application, pending, &cause, Some(risk))
    }
}

/// Carries the change out. `risk` is one that the user has accepted, and that has come true.
fn deploy(
    draft: &mut Draft<'_>,
    application: &Application,
    pending: &PendingRelease,
    backups: BTreeMap<String, String>,
    risk: Option<Risk>,
) -> Result<(), ControlError> {
    let tables = draft.base();
    let held = tables.releases.get(pending.id).ok_or_else(|| ControlError::not_found("release", pending.id))?;
    if let PendingChange::Patch(patch) = &pending.change {
        if let Some(reason) = patches::reason_to_skip(tables, application) {
            return Err(ControlError::invalid(reason));
        }
        let mut changed = stored(draft, application);
        let attempts = changed.patch_attempts.iter_mut().filter(|attempt| attempt.source == patch.source);
        attempts.for_each(|attempt| attempt.is_final = true);
        draft.put(changed)?;
    }

    change::carry_out(draft, application, pending, change::Traffic::Deferred)?;
    let images = |release: &Release| {
        Vec::from_iter(release.spec.services.iter().map(|service| service.spec.task_template.container.image.clone()))
    };
    let release = draft.tables().releases.get(pending.id).filter(|release| images(release) == images(held));
    let mut release = Release::clone(release.ok_or_else(change::outdated)?);

    let rehearsal = application.rehearsal.clone().filter(|rehearsal| rehearsal.operation == pending.id);
    let of_rehearsal = rehearsal.as_ref().and_then(|rehearsal| risk_of(rehearsal.result.as_ref()?));
    release.risks.extend(of_rehearsal.into_iter().chain(risk).map(|risk| Risk { state: RiskState::Accepted, ..risk }));
    release.preparation = Preparation { is_held: false, backups, rehearsal, ended_at: Some(draft.now()) };
    draft.put(release)
}

/// Ends a pending change that has changed nothing. The user can get past `risk` by accepting it.
fn stop(
    draft: &mut Draft<'_>,
    application: &Application,
    pending: &PendingRelease,
    cause: &str,
    risk: Option<Risk>,
) -> Result<(), ControlError> {
    let changed = Application { pending: None, ..stored(draft, application) };
    if let Some(held) = draft.base().releases.get(pending.id) {
        let mut failed = Release::clone(held);
        failed.state = ReleaseState::Failed(ReleaseFailure { cause: cause.to_owned(), ..ReleaseFailure::default() });
        failed.risks.extend(risk);
        failed.preparation.rehearsal = changed.rehearsal.clone().filter(|rehearsal| rehearsal.operation == pending.id);
        draft.put(failed)?;
    }
    draft.put(changed)?;
    if let PendingChange::Patch(patch) = &pending.change {
        patches::report_failure(draft, application, &patch.source, cause)?;
    }
    operations::end_in(draft, operation_id(pending), OperationResult::Failed(cause.to_owned()))
}
