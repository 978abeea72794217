//! Endpoints for the repositories that the cluster deploys.

use axum::Json;
use axum::extract::Path;
use skep_api_types::git as api;
use skep_git::credentials_for;
use skep_http::json::{JsonBody, parse};
use skep_http::{ApiError, Caller, State};
use skep_manager_core::applications::git::{self, GitCommand};
use skep_manager_core::control::Command;
use skep_manager_core::routes;

async fn execute(state: &State, caller: &Caller, application: String, command: GitCommand) -> Result<(), ApiError> {
    state.swarm.manager().await?.execute(caller.principal(), Command::Git { application, command }).await?;
    Ok(())
}

pub(crate) async fn list(state: State) -> Result<Json<Vec<api::Repository>>, ApiError> {
    let tables = state.swarm.manager().await?.read().await?;
    let mut all: Vec<_> =
        tables.git_sources.iter().map(|source| skep_git::describe_repository(&tables, source)).collect();
    all.sort_by(|one, other| one.application.cmp(&other.application));
    Ok(Json(all))
}

pub(crate) async fn add(
    state: State,
    caller: Caller,
    Path(name): Path<String>,
    body: JsonBody,
) -> Result<Json<api::Added>, ApiError> {
    let request: api::AddRequest = parse(&body)?;
    let spec = request.spec.clone();
    spec.validate().map_err(ApiError::bad_request)?;
    if !spec.uses_https() && (request.token.is_some() || request.ca.is_some()) {
        return Err(ApiError::bad_request("--token-file and --ca-file are only for an address with https://"));
    }
    let manager = state.swarm.manager().await?;
    let tables = manager.read().await?;
    let before = tables.applications.by_name(&name).and_then(|application| git::source_of(&tables, application.id));

    let credentials = credentials_for(&state, &name, before.map(AsRef::as_ref), request).await?;
    let deploy_key = if spec.uses_https() { String::new() } else { credentials.public_key.clone() };
    let webhook_secret = String::from_utf8_lossy(credentials.webhook_secret.expose()).into_owned();
    execute(&state, &caller, name.clone(), GitCommand::Add(Box::new(spec), Box::new(credentials))).await?;

    let webhook_url = routes::dashboard(&tables).map(|route| format!("{}/hooks/git/{name}", route.url()));
    Ok(Json(api::Added { deploy_key, webhook_url: webhook_url.unwrap_or_default(), webhook_secret }))
}

pub(crate) async fn remove(state: State, caller: Caller, Path(name): Path<String>) -> Result<(), ApiError> {
    execute(&state, &caller, name, GitCommand::Remove).await
}

pub(crate) async fn check(state: State, caller: Caller, Path(name): Path<String>) -> Result<(), ApiError> {
    execute(&state, &caller, name, GitCommand::Check).await
}

pub(crate) async fn pause(state: State, caller: Caller, Path(name): Path<String>) -> Result<(), ApiError> {
    execute(&state, &caller, name, GitCommand::Pause(caller.name())).await
}

pub(crate) async fn resume(state: State, caller: Caller, Path(name): Path<String>) -> Result<(), ApiError> {
    execute(&state, &caller, name, GitCommand::Resume).await
}

pub(crate) async fn retry(
    state: State,
    caller: Caller,
    Path(name): Path<String>,
    body: JsonBody,
) -> Result<(), ApiError> {
    let command = match parse(&body)? {
        api::RetryRequest { refresh: true, .. } => GitCommand::Refresh,
        api::RetryRequest { branch, accept, .. } if accept.is_empty() => GitCommand::Retry(branch),
        api::RetryRequest { accept, .. } => GitCommand::Confirm(accept),
    };
    execute(&state, &caller, name, command).await
}
