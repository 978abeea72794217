//! Endpoints that run a service of a Compose file once, without a release.

use axum::Json;
use axum::extract::Path;
use axum::response::Response;
use skep_api_types::application::{Changes, RunRequest};
use skep_docker_api::services::warnings::trust_warnings;
use skep_http::json::{JsonBody, parse};
use skep_http::{ApiError, Caller, State};
use skep_manager_core::applications::{Deployment, dry_run_one_off};
use skep_manager_core::control::Command;
use skep_model::one_off::OneOffSpec;

use super::one_off::create_and_watch;
use crate::applications::{Purpose, docker_conflicts, now, read_deployment};

/// A run that the leader would accept, once the client has provided what `changes` ask for.
struct CheckedRun {
    deployment: Deployment,
    container: OneOffSpec,
    changes: Changes,
}

pub(crate) async fn plan(
    state: State,
    caller: Caller,
    Path(names): Path<(String, String)>,
    body: JsonBody,
) -> Result<Json<Changes>, ApiError> {
    Ok(Json(check(&state, &caller, names, parse(&body)?, Purpose::Plan).await?.changes))
}

pub(crate) async fn run(
    state: State,
    caller: Caller,
    Path(names): Path<(String, String)>,
    body: JsonBody,
) -> Result<Response, ApiError> {
    let CheckedRun { deployment, container, .. } =
        check(&state, &caller, names, parse(&body)?, Purpose::Deploy).await?;
    create_and_watch(&state, &caller, Command::RunService { deployment: Box::new(deployment), spec: container }).await
}

async fn check(
    state: &State,
    caller: &Caller,
    (application, service): (String, String),
    RunRequest { container, deployment: mut request }: RunRequest,
    purpose: Purpose,
) -> Result<CheckedRun, ApiError> {
    // The audit log takes the name from the path.
    match &mut request.services[..] {
        // The container publishes nothing, so its ports may be taken.
        [only] if only.spec.name == service => only.spec.endpoint_spec = None,
        _ => return Err(ApiError::bad_request(format!("the request must have the service {service}, and no other"))),
    }

    let tables = state.swarm.manager().await?.read().await?;
    let ignores_volumes = request.ignores_docker_volumes;
    let deployment = read_deployment(state, caller, &tables, application, request, purpose).await?;
    let dry_run = dry_run_one_off(&tables, caller.principal(), &deployment, &container, now())?;
    docker_conflicts::check(state, &tables, &deployment, &dry_run, ignores_volumes).await?;

    let mut warnings = dry_run.notes.warnings;
    warnings.extend(trust_warnings(&tables, &dry_run.tables));
    let changes = Changes {
        warnings,
        kept_files: dry_run.notes.kept_files,
        notes: dry_run.notes.files,
        questions: dry_run.notes.questions,
        missing_seeds: dry_run.notes.missing_seeds,
        risks: dry_run.notes.risks,
        ..Changes::default()
    };
    Ok(CheckedRun { deployment, container, changes })
}
