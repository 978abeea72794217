//! Endpoints for the tests of backups.

use axum::Json;
use axum::extract::Path;
use skep_api_types::backup as api;
use skep_http::caller::now;
use skep_http::json::{JsonBody, parse};
use skep_http::{ApiError, Caller, State};
use skep_manager_core::applications::backup_tests::{self, TestCommand};
use skep_manager_core::control::Command;
use skep_manager_core::outcome::Outcome;
use skep_model::backup_test::TestResult;
use skep_model::schedule::Schedule;
use skep_monitoring::problems::last_lines;

pub(crate) async fn list(state: State) -> Result<Json<Vec<api::Tests>>, ApiError> {
    let tables = state.swarm.manager().await?.read().await?;
    let applications: Vec<_> = tables.applications.iter().cloned().collect();
    let mut all = Vec::new();
    for application in applications {
        let mut runs = Vec::new();
        for (copy, run) in backup_tests::runs(&tables, &application) {
            let log = match run.failed_task {
                Some(task) => last_lines(&state, &tables, &task.to_string()).await,
                None => Vec::new(),
            };
            let omissions = run.omissions.clone();
            runs.push(api::TestRun {
                id: copy.id.to_string(),
                name: copy.name.clone(),
                phase: run.phase,
                omissions,
                log,
            });
        }
        let tests = &application.backup_tests;
        if !runs.is_empty() || tests.scheduled.is_some() || tests.last.is_some() {
            all.push(api::Tests {
                application: application.name.clone(),
                next_run: backup_tests::next_run(&tables, &application, now()),
                runs,
                last: tests.last.as_ref().map(describe),
                last_success: tests.last_success.as_ref().map(describe),
            });
        }
    }
    all.sort_by(|a, b| a.application.cmp(&b.application));
    Ok(Json(all))
}

fn describe(TestResult { id, ended_at, backup_time, error }: &TestResult) -> api::TestResult {
    api::TestResult { id: id.to_string(), ended_at: *ended_at, backup_time: *backup_time, error: error.clone() }
}

pub(crate) async fn start(
    state: State,
    caller: Caller,
    Path(name): Path<String>,
    body: JsonBody,
) -> Result<Json<api::TestStarted>, ApiError> {
    let api::TestRequest { spec, schedule, time_zone } = parse(&body)?;
    let command = match schedule {
        Some(cron) => TestCommand::Schedule(Schedule { cron, time_zone, ..Schedule::default() }, spec),
        None => TestCommand::Start(spec),
    };
    Ok(Json(match execute(&state, &caller, name, command).await? {
        Outcome::Created(id) => api::TestStarted { id },
        Outcome::Done => api::TestStarted::default(),
    }))
}

pub(crate) async fn unschedule(state: State, caller: Caller, Path(name): Path<String>) -> Result<(), ApiError> {
    execute(&state, &caller, name, TestCommand::Unschedule).await.map(drop)
}

async fn execute(
    state: &State,
    caller: &Caller,
    application: String,
    command: TestCommand,
) -> Result<Outcome, ApiError> {
    Ok(state.swarm.manager().await?.execute(caller.principal(), Command::BackupTest { application, command }).await?)
}
