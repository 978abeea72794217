//! Takes adoptions from phase to phase. Each step is one transaction.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use skep_model::adoption::{AdoptionPhase as Phase, NodeStep, StepState};
use skep_model::application::ReleaseState;
use skep_model::container::Mount;
use skep_model::managed_volume::{CopyState, TrashId, TrashReason};
use skep_model::operation::OperationResult;
use skep_model::units::Nanos;
use skep_model::{Adoption, NodeState, SecretBytes, Service, ServiceId, TaskState, Timestamp, encoding, with_causes};
use skep_tables::{Key, Tables, Transaction};

use super::applications_of;
use super::takeover::{self, AdoptionRequest};
use crate::applications::{progress, removal};
use crate::managed_volumes::derive_id;
use crate::managed_volumes::edit;
use crate::operations;
use crate::outcome::ControlError;
use crate::plan::draft::Draft;
use crate::plan::wakeup::NextWakeup;
use crate::queries::releases::{release, services_of};
use skep_orchestrator::readiness::ServiceProgress;
use skep_orchestrator::verdict::{Verdict, verdict};

/// How long an adoption waits for a node that is down, before the application goes back.
const NODE_TIMEOUT: Duration = Duration::from_secs(30);
/// The delay before a step is repeated, and the number of times. Together they outlast a restart of Docker.
const RETRY_DELAY: Duration = Duration::from_secs(2);
const RETRIES_MAX: u32 = 15;
/// The delay after that, on the way back. That way has no limit, because nothing else runs the application.
const LATE_RETRY_DELAY: Duration = Duration::from_secs(15);
/// The time that a client gets to read the log of a failed task, before its service is removed.
const LOG_DELAY: Duration = Duration::from_secs(1);
/// How long a task without a health check must run before clients get in. Most that cannot run end sooner.
const OPEN_DELAY: Duration = Duration::from_secs(1);
/// The longest time for which the services that start last wait for the others.
const LAST_START_MAX: Duration = Duration::from_secs(30);

/// Takes the next step of each adoption.
pub fn plan(tables: &Tables, now: Timestamp) -> (Transaction, NextWakeup) {
    let mut draft = Draft::new(tables, now);
    let mut wakeup = NextWakeup::default();
    for adoption in tables.adoptions.iter().filter(|adoption| !adoption.phase.has_ended()) {
        let mut attempt = draft.clone();
        match advance(&mut attempt, Adoption::clone(adoption), &mut wakeup) {
            Ok(()) => draft = attempt,
            Err(error) => {
                tracing::error!(adoption.application, error = with_causes(&error), "cannot continue an adoption")
            }
        }
    }
    (operations::transaction_of(&draft), wakeup)
}

fn advance(draft: &mut Draft<'_>, mut adoption: Adoption, wakeup: &mut NextWakeup) -> Result<(), ControlError> {
    if adoption.phase == Phase::Starting {
        return await_health(draft, adoption, wakeup);
    }
    let before = adoption.clone();
    let result = check_steps(draft.tables(), &mut adoption, draft.now(), wakeup);
    match (result, adoption.phase) {
        (None, _) if adoption == before => Ok(()),
        (None, _) => draft.put(adoption),
        (Some(Ok(())), Phase::Copying) => {
            enter(draft, Adoption { stopped_at: draft.now(), ..adoption }, Phase::Stopping)
        }
        // Docker's containers have stopped, so the next copy has every write.
        (Some(Ok(())), Phase::Stopping) => enter(draft, adoption, Phase::Finishing),
        (Some(Ok(())), Phase::Finishing) => take_over(draft, adoption),
        (Some(Ok(())), Phase::Checking) => go_back(draft, adoption, None),
        // Docker could not run the application, so Skep keeps it.
        (Some(Err(error)), Phase::Checking) => {
            enter(draft, Adoption { error: Some(error), ..adoption }, Phase::Adopted)
        }
        // Skep has only read Docker's data so far, so nothing is lost.
        (Some(Err(error)), Phase::Copying | Phase::Stopping | Phase::Finishing) => {
            go_back(draft, adoption, Some(error))
        }
        (Some(_), Phase::Removing) => await_removal(draft, adoption),
        (Some(result), Phase::Returning) => {
            let incomplete = result.err().map(|error| format!("Docker could not start everything again: {error}"));
            let errors: Vec<String> = adoption.error.take().into_iter().chain(incomplete).collect();
            let error = (!errors.is_empty()).then(|| errors.join(". "));
            enter(draft, Adoption { error, ..adoption }, Phase::Returned)
        }
        (Some(_), Phase::Starting | Phase::Adopted | Phase::Returned) => Ok(()),
    }
}

/// Stores an adoption in a new phase, with the work that the nodes have in it.
pub(super) fn enter(draft: &mut Draft<'_>, mut adoption: Adoption, phase: Phase) -> Result<(), ControlError> {
    adoption.phase = phase;
    adoption.since = draft.now();
    adoption.blocker.clear();
    adoption.steps.clear();
    if phase != Phase::Starting && !phase.has_ended() {
        adoption.last_step += 1;
        let step = NodeStep { number: adoption.last_step, retries: 0, state: StepState::Ordered };
        adoption.steps.extend(adoption.docker.hosts.keys().map(|&node| (node, step.clone())));
    }
    if phase != Phase::Starting {
        adoption.waiting_services.clear();
    }
    if phase > Phase::Finishing {
        adoption.request = SecretBytes::default();
    }
    if phase.has_ended() {
        let result = match &adoption.error {
            Some(cause) => OperationResult::Failed(cause.clone()),
            None if phase == Phase::Adopted || adoption.is_undoing => OperationResult::Succeeded,
            // A user has asked for the way back before the adoption was complete.
            None => OperationResult::Cancelled,
        };
        operations::end_in(draft, operations::adoption_id(&adoption), result)?;
    }
    draft.put(adoption)
}

/// Repeats the steps that have failed, and notes what the phase waits for. Returns the result once the phase has one.
fn check_steps(
    tables: &Tables,
    adoption: &mut Adoption,
    now: Timestamp,
    wakeup: &mut NextWakeup,
) -> Option<Result<(), String>> {
    let can_give_up = !matches!(adoption.phase, Phase::Removing | Phase::Returning);
    let mut errors = Vec::new();
    let mut blocker = None;
    let mut is_waiting = false;
    for (id, step) in adoption.steps.iter_mut().filter(|(_, step)| step.state != StepState::Done) {
        let Some(node) = tables.nodes.get(*id) else {
            errors.push("a node was removed".to_owned());
            continue;
        };
        let name = node.display_name();
        match step.state.clone() {
            StepState::Failed { message, is_temporary, .. }
                if !is_temporary || can_give_up && step.retries >= RETRIES_MAX =>
            {
                errors.push(format!("node {name}: {message}"));
                continue;
            }
            StepState::Failed { message, at, .. } => {
                blocker = Some(format!("node {name}: {message}"));
                let delay = if step.retries < RETRIES_MAX { RETRY_DELAY } else { LATE_RETRY_DELAY };
                if wakeup.has_passed(at, delay, now) {
                    adoption.last_step += 1;
                    *step =
                        NodeStep { number: adoption.last_step, retries: step.retries + 1, state: StepState::Ordered };
                }
            }
            StepState::Ordered if node.status.state == NodeState::Down => {
                blocker = Some(format!("node {name} is down"));
                if can_give_up && wakeup.has_passed(node.status.since, NODE_TIMEOUT, now) {
                    errors.push(format!("node {name} is down"));
                }
            }
            StepState::Ordered if step.retries > 0 => blocker = blocker.or_else(|| Some(adoption.blocker.clone())),
            StepState::Ordered | StepState::Done => {}
        }
        is_waiting = true;
    }
    adoption.blocker = blocker.unwrap_or_default();
    match errors.into_iter().next() {
        Some(error) if can_give_up || !is_waiting => Some(Err(error)),
        _ if is_waiting => None,
        _ => Some(Ok(())),
    }
}

fn trash_id(adoption: &Adoption) -> u128 {
    u128::from_be_bytes(adoption.id.to_bytes())
}

/// Deploys the applications on the copies. If the cluster has changed so that it cannot, they go back.
fn take_over(draft: &mut Draft<'_>, mut adoption: Adoption) -> Result<(), ControlError> {
    let mut attempt = draft.clone();
    let request = encoding::decode::<AdoptionRequest>(adoption.request.expose())
        .map_err(|error| ControlError::invalid(error.to_string()));
    let deployed = request.and_then(|request| {
        takeover::switch(&mut attempt, &adoption.copies, TrashId::from_u128(trash_id(&adoption)))?;
        for part in request.parts() {
            takeover::prepare(&mut attempt, part)?;
            takeover::deploy(&mut attempt, &part.deployment)?;
            takeover::inherit(&mut attempt, part)?;
        }
        Ok(())
    });
    if let Err(error) = deployed {
        return go_back(draft, adoption, Some(error.message));
    }
    *draft = attempt;
    adoption.waiting_services = last_to_start(draft.tables(), &adoption);
    enter(draft, adoption, Phase::Starting)
}

/// Returns the services that look for others through the daemon's socket, unless another one waits for them.
fn last_to_start(tables: &Tables, adoption: &Adoption) -> BTreeSet<ServiceId> {
    let all =
        Vec::from_iter(applications_of(tables, adoption).flat_map(|application| services_of(tables, application)));
    let mut needed = BTreeSet::new();
    for service in &all {
        needed.extend(service.spec.depends_on.iter().map(|dependency| dependency.service.as_str()));
        needed.extend(service.spec.task_template.providers());
    }
    let has_socket =
        |service: &Service| service.spec.task_template.container.mounts.iter().any(Mount::binds_daemon_socket);
    let last = all.iter().filter(|service| has_socket(service) && !needed.contains(service.spec.name.as_str()));
    last.map(|service| service.id).collect()
}

/// Ends the adoption with its releases. Clients only get in once all services answer, because the way back leaves their writes
/// behind. From then on, only a person decides to go back.
fn await_health(draft: &mut Draft<'_>, mut adoption: Adoption, wakeup: &mut NextWakeup) -> Result<(), ControlError> {
    let tables = draft.base();
    let now = draft.now();
    let mut services = Vec::new();
    let mut is_deploying = false;
    let mut failure = None;
    for name in adoption.applications() {
        let application = tables.applications.by_name(name);
        let Some((application, current)) =
            application.and_then(|application| Some((application, release(tables, application, application.current)?)))
        else {
            failure = Some(format!("application {name} was removed"));
            continue;
        };
        match &current.state {
            ReleaseState::Deploying | ReleaseState::Replaced => is_deploying = true,
            ReleaseState::Failed(_) if !wakeup.has_passed(current.meta.updated_at, LOG_DELAY, now) => return Ok(()),
            ReleaseState::Failed(failed) => failure = Some(failed.cause.clone()),
            ReleaseState::Succeeded => {}
        }
        services.extend(progress(tables, application, now));
    }

    if failure.is_some() && !adoption.is_open {
        return go_back(draft, adoption, failure);
    }
    if failure.is_some() || !is_deploying {
        return enter(draft, Adoption { error: failure, ..opened(adoption, now) }, Phase::Adopted);
    }
    if !adoption.waiting_services.is_empty() {
        services.retain(|(service, _)| !adoption.waiting_services.contains(&service.id));
        // A service may need one of the waiting ones without saying so.
        if answer(tables, &services, wakeup) || wakeup.has_passed(adoption.since, LAST_START_MAX, now) {
            adoption.waiting_services.clear();
            return draft.put(adoption);
        }
    } else if !adoption.is_open && may_open(tables, &services, now, wakeup) {
        return draft.put(opened(adoption, now));
    }
    Ok(())
}

fn answer(tables: &Tables, services: &[(Arc<Service>, ServiceProgress)], wakeup: &mut NextWakeup) -> bool {
    matches!(verdict(tables, services, false, wakeup), Verdict::Monitoring | Verdict::Working)
}

/// Returns whether clients may reach services whose releases are only waiting for the end of their monitoring.
fn may_open(
    tables: &Tables,
    services: &[(Arc<Service>, ServiceProgress)],
    now: Timestamp,
    wakeup: &mut NextWakeup,
) -> bool {
    answer(tables, services, wakeup)
        && services.iter().all(|(service, progress)| {
            let is_checked = service.spec.mode.is_job() || service.spec.task_template.container.healthcheck.is_some();
            progress.failed.is_empty() && (is_checked || wakeup.has_passed(progress.last_progress, OPEN_DELAY, now))
        })
}

fn opened(adoption: Adoption, now: Timestamp) -> Adoption {
    let waited = Nanos(now.since(adoption.stopped_at).as_nanos().try_into().unwrap_or(i64::MAX));
    Adoption { downtime: if adoption.is_open { adoption.downtime } else { waited }, is_open: true, ..adoption }
}

/// Starts the way back to Docker. `error` is `None` if the user has asked for it.
pub(super) fn go_back(draft: &mut Draft<'_>, adoption: Adoption, error: Option<String>) -> Result<(), ControlError> {
    let mut adoption = Adoption { error, ..adoption };
    if adoption.phase <= Phase::Finishing {
        // `managed_volumes` deletes the incomplete copies.
        adoption.copies.clear();
        let next = if adoption.phase == Phase::Copying { Phase::Returned } else { Phase::Returning };
        return enter(draft, adoption, next);
    }
    for name in adoption.applications() {
        if draft.tables().applications.by_name(name).is_some() {
            let new = derive_id(draft.tables(), format_args!("removal of {name}"));
            draft.change(|tables, tx| removal::start(tables, tx, new, name, BTreeSet::new()))?;
        }
    }
    enter(draft, adoption, Phase::Removing)
}

/// Lets Docker start once no task is left. The nodes have only confirmed that none ran at one moment.
fn await_removal(draft: &mut Draft<'_>, adoption: Adoption) -> Result<(), ControlError> {
    let tables = draft.base();
    let owners = Vec::from_iter(applications_of(tables, &adoption).map(|application| application.owner()));
    let services = owners.into_iter().flat_map(|owner| tables.services.find(Key::Owner(owner)));
    let mut tasks = services.flat_map(|service| tables.tasks_of_service(service.id));
    let may_run = |task: &Arc<skep_model::Task>| {
        let node = task.node_id.and_then(|id| tables.nodes.get(id));
        // A node without a part in the adoption has none of Docker's data.
        let matters =
            node.is_some_and(|node| node.status.state != NodeState::Down || adoption.steps.contains_key(&node.id));
        matters && (TaskState::Assigned..=TaskState::Running).contains(&task.status.state)
    };
    if tasks.any(may_run) {
        return Ok(());
    }

    // After a failure, a later `skep up` must not continue with these copies as if they were the data.
    let trash = TrashId::from_u128(!trash_id(&adoption));
    let now = draft.now();
    for adopted in adoption.copies.iter().filter(|_| adoption.error.is_some()) {
        edit(draft, &adopted.volume, |volume| {
            if let Some(copy) = volume.copy_mut(adopted.copy).filter(|copy| copy.state == CopyState::Current) {
                copy.put_in_trash(trash, TrashReason::Removed, now);
            }
        })?;
    }
    enter(draft, adoption, Phase::Returning)
}
