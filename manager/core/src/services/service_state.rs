//! Stops and starts services, and starts runs of scheduled jobs.

use std::sync::Arc;

use skep_model::schedule::{ScheduleStatus, Triggers};
use skep_model::{Service, ServiceId, ServiceSpec, Timestamp};
use skep_tables::{Tables, Transaction};

use crate::outcome::{ControlError, ControlErrorKind, Outcome};
use skep_orchestrator::{dependencies, single_runs, start_update};

/// Returns a copy of a service that has not been removed.
pub(crate) fn load(tables: &Tables, id: ServiceId) -> Result<Service, ControlError> {
    let service = tables.services.get(id).filter(|service| !service.removed);
    service.map(|service| Service::clone(service)).ok_or_else(|| ControlError::not_found("service", id))
}

/// Adjusts the status of a service to its new spec. An update runs a job again, unless the job has a
/// schedule.
pub(crate) fn after_update(before: &Service, service: &mut Service, now: Timestamp) {
    if service.spec.schedule.is_none() {
        service.job_status = service.job_status.map(|job| job.next(now));
        service.schedule_status = ScheduleStatus::default();
    } else if service.spec.schedule != before.spec.schedule {
        service.schedule_status.next_run = None;
    }
    // Neither has tasks that a rolling update could replace.
    if service.job_status.is_some() || service.stopped {
        service.update_status = None;
    }
}

pub(crate) fn stop(tables: &Tables, tx: &mut Transaction, id: ServiceId) -> Result<Outcome, ControlError> {
    tx.update(Service { stopped: true, update_status: None, ..load(tables, id)? });
    Ok(Outcome::Done)
}

/// Starts a service that is stopped, whose tasks have all ended, or whose only run is lost with its node.
pub(crate) fn start(
    tables: &Tables,
    tx: &mut Transaction,
    id: ServiceId,
    version: u64,
) -> Result<Outcome, ControlError> {
    let mut service = load(tables, id)?;
    ControlError::check_version("service", version, &service.meta)?;
    // The new spec may need a migration that has failed. The update waits again, and the earlier version runs meanwhile.
    if service.stopped && dependencies::has_interrupted_update(tables, &service) {
        start_update(&mut service, tx.at);
        tx.update(Service { stopped: false, ..service });
        return Ok(Outcome::Done);
    }

    let tasks = || tables.tasks_of_service(id);
    let has_exited =
        tasks().any(|task| single_runs::has_ended_unasked(task)) && !tasks().any(|task| task.is_runnable());
    if (has_exited || single_runs::is_any_lost(tables, &service, tx.at)) && service.spec.schedule.is_none() {
        // The restart policy may forbid another task with the same spec.
        let template = Arc::make_mut(&mut service.spec.task_template);
        service.restarted_since.get_or_insert(template.force_update);
        template.force_update = template.force_update.wrapping_add(1);
        service.job_status = service.job_status.map(|job| job.next(tx.at));
        service.update_status = None;
    }
    tx.update(Service { stopped: false, ..service });
    Ok(Outcome::Done)
}

/// Fails if a job only runs at the times of its schedule.
pub(crate) fn check_manual_run(spec: &ServiceSpec) -> Result<(), ControlError> {
    if spec.schedule.as_ref().is_some_and(|schedule| schedule.triggers == Triggers::TimesOnly) {
        let name = &spec.name;
        return Err(ControlError::invalid(format!("job {name} only runs on its schedule: remove 'manual: false'")));
    }
    Ok(())
}

/// Starts run `number` of a scheduled job, which must be its next one.
pub(crate) fn trigger(
    tables: &Tables,
    tx: &mut Transaction,
    id: ServiceId,
    number: u64,
) -> Result<Outcome, ControlError> {
    let mut service = load(tables, id)?;
    single_runs::give_up_lost_runs(tables, &mut service, tx.at);
    let name = &service.spec.name;
    let conflict = |message: String| Err(ControlError::new(ControlErrorKind::Conflict, message));
    let (Some(schedule), Some(job)) = (&service.spec.schedule, service.job_status) else {
        return Err(ControlError::invalid(format!("service {name} has no schedule: use 'skep start {name}'")));
    };
    check_manual_run(&service.spec)?;
    if service.stopped {
        return conflict(format!("job {name} is stopped: use 'skep start {name}' first"));
    }
    if !service.schedule_status.has_room(schedule) {
        return conflict(format!("job {name} is still running: see 'skep service runs {name}'"));
    }
    if job.iteration + 1 != number {
        return conflict(format!("job {name} has just started another run: try again"));
    }
    service.begin_run(None, tx.at);
    tx.update(service);
    Ok(Outcome::Done)
}
