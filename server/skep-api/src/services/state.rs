//! Endpoints that stop and start services, and those for the runs of scheduled jobs.

use axum::Json;
use axum::extract::Path;
use skep_api_types::commands as api;
use skep_http::lookup::find_service;
use skep_http::{ApiError, Caller, State};
use skep_manager_core::control::Command;
use skep_model::schedule::{JobRun, RunState};
use skep_model::{Service, TaskState};
use skep_raft_store::Tables;

pub(crate) async fn stop(state: State, caller: Caller, Path(id): Path<String>) -> Result<(), ApiError> {
    let manager = state.swarm.manager().await?;
    let id = find_service(&*manager.read().await?, &id)?.id;
    manager.execute(caller.principal(), Command::StopService { id }).await?;
    Ok(())
}

pub(crate) async fn start(state: State, caller: Caller, Path(id): Path<String>) -> Result<(), ApiError> {
    let manager = state.swarm.manager().await?;
    let service = find_service(&*manager.read().await?, &id)?.clone();
    manager
        .execute(caller.principal(), Command::StartService { id: service.id, version: service.meta.version })
        .await?;
    Ok(())
}

/// Starts a run of a scheduled job, and returns its number.
pub(crate) async fn trigger(
    state: State,
    caller: Caller,
    Path(id): Path<String>,
) -> Result<Json<api::JobRun>, ApiError> {
    let manager = state.swarm.manager().await?;
    let service = find_service(&*manager.read().await?, &id)?.clone();
    let number = service.job_status.map_or(0, |job| job.iteration) + 1;
    manager.execute(caller.principal(), Command::TriggerJob { id: service.id, number }).await?;
    Ok(Json(api::JobRun { number, ..api::JobRun::default() }))
}

/// Lists the latest runs of a scheduled job, oldest first.
pub(crate) async fn runs(state: State, Path(id): Path<String>) -> Result<Json<Vec<api::JobRun>>, ApiError> {
    let tables = state.swarm.manager().await?.read().await?;
    let service = find_service(&tables, &id)?;
    if service.spec.schedule.is_none() {
        let name = &service.spec.name;
        return Err(ApiError::bad_request(format!("service {name} has no schedule: see 'skep service ps {name}'")));
    }
    Ok(Json(service.schedule_status.runs.iter().map(|run| describe(&tables, service, run)).collect()))
}

fn describe(tables: &Tables, service: &Service, run: &JobRun) -> api::JobRun {
    let mut tasks: Vec<_> =
        tables.tasks_of_service(service.id).filter(|task| task.job_iteration == Some(run.number)).collect();
    tasks.sort_by_key(|task| (task.meta.created_at, task.slot));
    let problem = tasks.iter().map(|task| &task.status).rfind(|status| !status.error.is_empty());
    let problem = problem.filter(|_| run.state != RunState::Succeeded);
    let container =
        problem.filter(|status| status.state == TaskState::Failed).and_then(|status| status.container_status.as_ref());
    api::JobRun {
        number: run.number,
        due: run.due,
        started_at: run.started_at,
        ended_at: run.ended_at,
        state: run.state,
        exit_code: match run.state {
            RunState::Succeeded => Some(0),
            RunState::Failed => container.map(|container| container.exit_code).filter(|code| *code != 0),
            RunState::Active | RunState::Stopped => None,
        },
        error: if run.timed_out {
            "it was stopped at its timeout".to_owned()
        } else if run.is_lost {
            "its node was lost, and the next run has begun".to_owned()
        } else {
            problem.map(|status| status.error.clone()).unwrap_or_default()
        },
        tasks: tasks.iter().map(|task| task.id.to_string()).collect(),
    }
}
