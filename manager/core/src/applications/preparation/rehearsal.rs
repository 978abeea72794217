//! Tries a release on a copy of the data: first the present version, then the new one, and then the present one again.
//!
//! Each version is one test of backups on the same volumes. Between two of them, all services of the copy are removed, so
//! that each one has to start on the data that the version before has left.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use skep_model::anonymous_volumes::without_replica;
use skep_model::backup_test::{RehearsedVersion, TestPhase, TestRun, TestSpec};
use skep_model::operation::OperationResult;
use skep_model::preparation::{PendingPhase, PendingRelease, Rehearsal, RehearsalResult, RehearsalStep, Stage};
use skep_model::{Application, ApplicationId, ClusterVersion, NodeState, ReleaseId, Service, Task, Timestamp};
use skep_tables::Tables;

use super::change::{self, Change, Traffic};
use crate::applications::backup_tests;
use crate::applications::temporary::{self, TemporaryCopy};
use crate::managed_volumes::{self, stored};
use crate::operations;
use crate::outcome::ControlError;
use crate::plan::draft::Draft;
use crate::queries::releases::services_of;

/// Returns the record of a rehearsal that begins now.
pub(super) fn new(id: ReleaseId, application: &Application, fingerprint: &str, now: Timestamp) -> Rehearsal {
    Rehearsal {
        operation: id,
        present_release: application.current,
        fingerprint: fingerprint.to_owned(),
        stage: Stage::Backup,
        since: now,
        steps: Vec::new(),
        omissions: Vec::new(),
        result: None,
        failed_task: None,
    }
}

/// Returns the record of an earlier rehearsal, for the release `id` that relies on it.
pub(super) fn continued(last: Rehearsal, id: ReleaseId) -> Rehearsal {
    Rehearsal { operation: id, failed_task: None, ..last }
}

fn copy_id(release: ReleaseId) -> ApplicationId {
    let id = operations::preparation_id(release, PendingPhase::Rehearsal);
    ApplicationId::from_u128(u128::from_be_bytes(id.to_bytes()))
}

/// The data of a copy, for both versions.
pub(super) struct Layout {
    /// The name of each volume that is restored, by the name of its clone.
    restored: BTreeMap<String, String>,
    omissions: BTreeSet<String>,
}

/// Plans the copy for a change. Fails with the reason if it could not show whether the change works.
pub(super) fn layout(change: &Change<'_>, now: Timestamp) -> Result<Layout, ControlError> {
    let Change { before, application, .. } = *change;
    let version = before.require_version(ClusterVersion::REHEARSALS, "it");
    version.map_err(|error| ControlError::invalid(error.to_string()))?;
    if temporary::copied_services(before, application).is_empty() {
        return Err(ControlError::invalid("the present release has no running service"));
    }

    let make = |version| {
        let mut draft = Draft::new(before, now);
        let run = TestRun::new(TestSpec::default(), now);
        let empty = temporary::create(&mut draft, application, copy_id(change.release.id), run)?;
        fill(&mut draft, change, &empty, version).map(|(copy, _)| copy)
    };
    let present = make(RehearsedVersion::Present)?;
    let new = make(RehearsedVersion::New(None))?;

    let backed_up = change.backed_up_volumes();
    let clones = present.volumes.iter().chain(&new.volumes).map(|(clone, name)| (clone.clone(), name.clone()));
    let (restored, others): (BTreeMap<_, _>, BTreeMap<_, _>) = clones.partition(|(_, name)| backed_up.contains(name));
    let has_files =
        |name: &String| stored(change.after, name).is_some_and(|volume| volume.has_data() || volume.seed.is_some());
    let lacking = BTreeSet::from_iter(others.into_values().filter(has_files));
    if !lacking.is_empty() && managed_volumes::target(before).is_none_or(|target| target.is_drill) {
        return Err(ControlError::invalid("the cluster makes no backups: run 'skep backup init TARGET'"));
    }
    check_coverage(change, &new, &lacking)?;
    managed_volumes::temporary::check_room(before, &Vec::from_iter(restored.values().cloned()))?;

    let mut omissions = BTreeSet::from_iter(present.omissions.into_iter().chain(new.omissions));
    omissions.extend(lacking.iter().map(|name| format!("volume {name} is not restored, and starts empty")));
    let skipped = change.new_services().filter(|job| change.runs(job) && !new.services.contains_key(&job.spec.name));
    omissions.extend(skipped.map(|job| format!("job {} is left out, because no service waits for it", job.spec.name)));
    Ok(Layout { restored, omissions })
}

/// Fails if the copy omits something that the release changes, or the data on which that works. `lacking` are the volumes
/// that would start empty.
fn check_coverage(change: &Change<'_>, copy: &TemporaryCopy, lacking: &BTreeSet<String>) -> Result<(), ControlError> {
    let is_copied =
        |service: &Service| copy.services.contains_key(&service.spec.name) && !service.spec.is_scaled_to_zero();
    let copied_jobs = change.new_services().filter(|job| job.spec.mode.is_job() && is_copied(job));
    let migrated = change::dependencies(change.after, copied_jobs);

    for service in change.new_services() {
        let name = &service.spec.name;
        let is_changed = change.is_changed(service);
        if !is_copied(service) {
            // A release does not check a service that does not run, but the copy can check its image.
            let shares_image =
                change.new_services().any(|other| is_copied(other) && change::image(other) == change::image(service));
            let reason = match change.runs(service) {
                true if is_changed => "no service waits for it",
                false if change.has_new_image(service) && !shares_image => "it does not run during a release",
                true | false => continue,
            };
            return Err(ControlError::invalid(format!("{name} has changed, but the copy omits it, because {reason}")));
        }

        let is_tested = is_changed || service.spec.mode.is_job();
        let of_hosts = copy.missing_mounts.iter().filter(|(user, _)| user == name).map(|(_, mount)| mount);
        let is_lacking =
            |volume: &String| lacking.iter().any(|other| other == volume || without_replica(other) == volume);
        let empty = service.spec.named_volumes().into_iter().filter(|(volume, _)| is_lacking(volume));
        let mut missing = of_hosts.chain(empty.map(|(_, mount)| mount));
        if let Some(mount) = missing.find(|mount| is_tested || !mount.read_only && migrated.contains(name.as_str())) {
            return Err(ControlError::invalid(format!(
                "the copy of {name} would lack {}, which is in no backup of the application",
                mount.source
            )));
        }
    }
    Ok(())
}

/// Gives an empty copy the services of one version. Returns it with the run that tests them.
fn fill(
    draft: &mut Draft<'_>,
    change: &Change<'_>,
    empty: &Application,
    version: RehearsedVersion,
) -> Result<(TemporaryCopy, TestRun), ControlError> {
    let tables = if version == RehearsedVersion::Present { change.before } else { change.after };
    let original = tables.applications.get(change.application.id).expect("a release keeps its application");
    let mut services = temporary::copied_services(tables, original);
    if version != RehearsedVersion::Present {
        let awaited = change::awaited(tables, original);
        let jobs = change.new_services().filter(|job| change.runs(job) && awaited.contains(job.spec.name.as_str()));
        services.extend(jobs.map(AsRef::as_ref));
    }

    let mut spec = original.backup_tests.scheduled.as_ref().map(|test| test.spec.clone()).unwrap_or_default();
    let tested = if spec.command.is_empty() { None } else { backup_tests::check_spec(tables, original, &spec)? };
    let run =
        |spec| TestRun { phase: TestPhase::Starting, rehearses: Some(version), ..TestRun::new(spec, draft.now()) };
    let marked = empty.with_test_run(run(TestSpec::default()));
    spec.service = tested.map(|service| temporary::service_name(original, &empty.name, &service.spec.name));
    let run = run(spec);

    draft.put(marked.clone())?;
    let copy = temporary::fill_from(draft, tables, original, marked, services)?;
    backup_tests::check_size(draft)?;
    Ok((copy, run))
}

/// Calls `step` with the change that a pending release would make now.
fn with_change<T>(
    draft: &mut Draft<'_>,
    application: &Application,
    pending: &PendingRelease,
    step: impl FnOnce(&mut Draft<'_>, &Change<'_>) -> Result<T, ControlError>,
) -> Result<T, ControlError> {
    let before = draft.base();
    let mut planned = Draft::new(before, draft.now());
    change::carry_out(&mut planned, application, pending, Traffic::AtOnce)?;
    step(draft, &Change::new(before, planned.tables(), application, pending.id).ok_or_else(change::outdated)?)
}

/// Takes a step, whose error makes the rehearsal impossible. Returns the result if the rehearsal has ended.
fn attempt(
    draft: &mut Draft<'_>,
    step: impl FnOnce(&mut Draft<'_>) -> Result<Option<RehearsalResult>, ControlError>,
) -> Option<RehearsalResult> {
    let mut changed = draft.clone();
    match step(&mut changed) {
        Ok(result) => {
            *draft = changed;
            result
        }
        Err(error) => Some(RehearsalResult::Impossible(error.message)),
    }
}

/// Creates the copy after the backup, and starts to restore its volumes. Returns the result if that is impossible.
pub(super) fn begin(
    draft: &mut Draft<'_>,
    application: &Application,
    pending: &PendingRelease,
) -> Option<RehearsalResult> {
    let create = |draft: &mut Draft<'_>, change: &Change<'_>| {
        let now = draft.now();
        let Layout { restored, omissions } = layout(change, now)?;
        if let Some(name) = restored.values().find(|name| !pending.copied_volumes.contains(name)) {
            return Err(ControlError::invalid(format!("volume {name} has got its data after the backup")));
        }
        let id = copy_id(pending.id);
        let empty = temporary::create(draft, application, id, TestRun::new(TestSpec::default(), now))?;
        let (copy, mut run) = fill(draft, change, &empty, RehearsedVersion::Present)?;

        let mut rehearsal = application.rehearsal.clone().ok_or_else(change::outdated)?;
        rehearsal.omissions = omissions.into_iter().collect();
        if restored.is_empty() {
            rehearsal.stage = Stage::Present;
            rehearsal.since = now;
        } else {
            // Only the new version may mount some of them.
            for (clone, name) in &restored {
                let original = stored(change.before, name).map(AsRef::as_ref);
                managed_volumes::temporary::ensure(draft, empty.owner(), clone, original)?;
            }
            managed_volumes::temporary::restore(draft, backup_tests::batch_of(id), &restored)?;
            run.phase = TestPhase::Restoring;
            end_stage(&mut rehearsal, Stage::Restore, now);
        }
        draft.put(copy.application.with_test_run(run))?;

        let pending = PendingRelease { phase: PendingPhase::Rehearsal, since: now, ..pending.clone() };
        draft.put(Application { pending: Some(pending), rehearsal: Some(rehearsal), ..application.clone() })?;
        Ok(None)
    };
    attempt(draft, |draft| with_change(draft, application, pending, create))
}

/// Records that the current stage has succeeded, and enters `next`.
fn end_stage(rehearsal: &mut Rehearsal, next: Stage, now: Timestamp) {
    rehearsal.steps.push(RehearsalStep {
        stage: rehearsal.stage,
        job: None,
        duration: now.since(rehearsal.since).into(),
    });
    rehearsal.stage = next;
    rehearsal.since = now;
}

/// Follows the copy, and gives it the next version when one has passed. Returns the result once there is one.
pub(super) fn advance(
    draft: &mut Draft<'_>,
    application: &Application,
    pending: &PendingRelease,
) -> Option<RehearsalResult> {
    attempt(draft, |draft| {
        let copy = draft.base().applications.get(copy_id(pending.id));
        let run = copy.and_then(|copy| copy.test_run()).filter(|run| run.phase != TestPhase::Removing);
        let (copy, run) = copy.zip(run).ok_or_else(|| ControlError::invalid("its copy was removed"))?;
        let mut rehearsal = application.rehearsal.clone().ok_or_else(change::outdated)?;
        // The node only removes containers. Their volumes go with the copy.
        if let Some(task) = runs(draft.base(), copy).find(|task| task.status.eviction.is_some()) {
            return Err(ControlError::invalid(format!("its copy gave way to production: {}", task.status.error)));
        }
        // A job on a lost node is not started a second time, so waiting would not help.
        let mut nodes = runs(draft.base(), copy).filter_map(|task| draft.base().nodes.get(task.node_id?));
        if let Some(node) = nodes.find(|node| node.status.state == NodeState::Down) {
            return Err(ControlError::invalid(format!("node {} with a task of its copy is down", node.display_name())));
        }

        let mut result = None;
        match (run.phase, &run.result) {
            (TestPhase::Starting, _) if rehearsal.stage == Stage::Restore => {
                end_stage(&mut rehearsal, Stage::Present, draft.now());
            }
            (TestPhase::Switching, Some(outcome)) => {
                result = take_outcome(draft.base(), application, copy, outcome, &mut rehearsal, draft.now());
                draft.put(copy.with_test_run(TestRun { result: None, ..run.clone() }))?;
            }
            (TestPhase::Switching, None) => {
                return switch(draft, application, pending, copy, rehearsal.stage).map(|()| None);
            }
            (TestPhase::Restoring | TestPhase::Starting | TestPhase::Checking | TestPhase::Removing, _) => {
                return Ok(None);
            }
        }
        draft.put(Application { rehearsal: Some(rehearsal), ..application.clone() })?;
        Ok(result)
    })
}

/// Records the outcome of the version that runs in the copy. Returns the result of the rehearsal if that ends it.
fn take_outcome(
    tables: &Tables,
    application: &Application,
    copy: &Application,
    outcome: &OperationResult,
    rehearsal: &mut Rehearsal,
    now: Timestamp,
) -> Option<RehearsalResult> {
    // The user knows the services by the names of their originals.
    let rename = |text: &str| text.replace(&format!("{}_", copy.name), &format!("{}_", application.name));
    let mut jobs = Vec::new();
    for job in services_of(tables, copy).filter(|service| service.spec.mode.is_job()) {
        let done = || tables.tasks_of_service(job.id).filter(|task| task.is_done());
        let start = done().map(|task| task.running_since.unwrap_or(task.meta.updated_at)).min();
        if let Some((start, end)) = start.zip(done().map(|task| task.meta.updated_at).max()) {
            let job = Some(rename(&job.spec.name));
            jobs.push((start, RehearsalStep { stage: rehearsal.stage, job, duration: end.since(start).into() }));
        }
    }
    jobs.sort_by_key(|(start, _)| *start);
    rehearsal.steps.extend(jobs.into_iter().map(|(_, step)| step));

    let cause = match outcome {
        OperationResult::Succeeded => {
            let ended = rehearsal.stage;
            end_stage(rehearsal, if ended == Stage::Present { Stage::New } else { Stage::WayBack }, now);
            return (ended == Stage::WayBack).then_some(RehearsalResult::Passed);
        }
        OperationResult::Failed(cause) => rename(cause),
        OperationResult::Cancelled => return Some(RehearsalResult::Impossible("it was cancelled".to_owned())),
    };
    rehearsal.failed_task = copy.test_run().and_then(|run| run.failed_task);
    Some(match rehearsal.stage {
        _ if is_disturbed(tables, copy) => {
            RehearsalResult::Impossible(format!("a node has disturbed the copy: {cause}"))
        }
        _ if is_stopped(tables, copy) => RehearsalResult::Impossible(cause),
        Stage::Backup | Stage::Restore => RehearsalResult::Impossible(cause),
        Stage::Present => {
            RehearsalResult::Impossible(format!("the present release does not work in the isolated copy: {cause}"))
        }
        // The archive keeps the logs of the copy after its removal.
        Stage::New => RehearsalResult::Failed(format!("{cause} (see 'skep logs -p {}')", copy.name)),
        Stage::WayBack => RehearsalResult::NoWayBack(format!("{cause} (see 'skep logs -p {}')", copy.name)),
    })
}

/// Returns whether a user has stopped or removed services of the copy.
fn is_stopped(tables: &Tables, copy: &Application) -> bool {
    services_of(tables, copy).next().is_none() || services_of(tables, copy).any(|service| service.stopped)
}

/// Returns whether a task of the copy has ended or stopped answering because of its node. Its failure then proves nothing.
fn is_disturbed(tables: &Tables, copy: &Application) -> bool {
    runs(tables, copy).any(|task| {
        let node = task.node_id.and_then(|id| tables.nodes.get(id));
        let is_lost = node.is_some_and(|node| node.status.state != NodeState::Ready);
        task.status.interruption.is_some() || is_lost
    })
}

fn runs<'a>(tables: &'a Tables, copy: &'a Application) -> impl Iterator<Item = Arc<Task>> + 'a {
    services_of(tables, copy).flat_map(|service| tables.runs_of_service(service.id))
}

/// Takes the next step in replacing the services of the copy by those for `stage`.
fn switch(
    draft: &mut Draft<'_>,
    application: &Application,
    pending: &PendingRelease,
    copy: &Application,
    stage: Stage,
) -> Result<(), ControlError> {
    // The nodes must see the old networks go before new ones take their names and addresses.
    if !temporary::clear(draft, copy)? || !draft.transaction().is_empty() {
        return Ok(());
    }
    let timeout = change::request(&pending.change).and_then(|(_, deployment)| deployment.options.timeout);
    let version = if stage == Stage::New { RehearsedVersion::New(timeout) } else { RehearsedVersion::Present };
    with_change(draft, application, pending, |draft, change| {
        let (filled, run) = fill(draft, change, copy, version)?;
        draft.put(filled.application.with_test_run(run))
    })
}

/// Begins to remove a copy once no release waits for it, whatever has ended that release.
pub(super) fn remove_if_unused(draft: &mut Draft<'_>, copy: &Application) -> Result<(), ControlError> {
    let pending = copy.original().and_then(|id| draft.base().applications.get(id)?.pending.as_ref());
    let is_needed =
        pending.is_some_and(|pending| pending.phase == PendingPhase::Rehearsal && copy_id(pending.id) == copy.id);
    match copy.test_run().filter(|run| !is_needed && run.phase != TestPhase::Removing) {
        Some(run) => backup_tests::begin_removal(draft, copy, run, OperationResult::Succeeded, run.failed_task),
        None => Ok(()),
    }
}
