//! Deploys applications from Git repositories (ADR 77). This module has the endpoints.
//!
//! - `leader` checks the repositories, and starts the runs that `skep_manager_core::git` asks for.
//! - `run` deploys one commit: it checks it out, and runs `skep up` on it.
//! - `repository` runs `git`, and `workspace` provides the directory and the sandbox for each program.
//! - `webhooks` receives the notices of Git servers, and `description` shows the state.

mod description;
pub(crate) mod leader;
mod repository;
mod run;
mod webhooks;
mod workspace;

use axum::Json;
use axum::extract::Path;
use skep_api_types::git as api;
use skep_manager_core::control::Command;
use skep_manager_core::git::{self, GitCommand};
use skep_manager_core::routes;
use skep_model::SecretBytes;

pub use self::description::describe_repository;
pub use self::webhooks::webhook;
use crate::json::{JsonBody, parse};
use crate::{ApiError, Caller, State};

async fn execute(state: &State, caller: &Caller, application: String, command: GitCommand) -> Result<(), ApiError> {
    state.swarm.manager().await?.execute(caller.principal(), Command::Git { application, command }).await?;
    Ok(())
}

pub(crate) async fn list(state: State) -> Result<Json<Vec<api::Repository>>, ApiError> {
    let tables = state.swarm.manager().await?.read().await?;
    let mut all: Vec<_> = tables.git_sources.iter().map(|source| describe_repository(&tables, source)).collect();
    all.sort_by(|one, other| one.application.cmp(&other.application));
    Ok(Json(all))
}

pub(crate) async fn add(
    state: State,
    caller: Caller,
    Path(name): Path<String>,
    body: JsonBody,
) -> Result<Json<api::Added>, ApiError> {
    let api::AddRequest { spec, token, ca, new_keys, new_host_key } = parse(&body)?;
    spec.validate().map_err(ApiError::bad_request)?;
    if !spec.uses_https() && (token.is_some() || ca.is_some()) {
        return Err(ApiError::bad_request("--token-file and --ca-file are only for an address with https://"));
    }
    let manager = state.swarm.manager().await?;
    let tables = manager.read().await?;
    let before = tables.applications.by_name(&name).and_then(|application| git::source_of(&tables, application.id));

    let mut credentials = before.map(|source| source.credentials.clone()).unwrap_or_default();
    // Another server must not get the token of this one.
    if before.is_some_and(|source| source.spec.url != spec.url) {
        credentials.login = SecretBytes::default();
        credentials.ca.clear();
        credentials.known_hosts.clear();
    }
    if new_host_key {
        credentials.known_hosts.clear();
    }
    if let Some(token) = token {
        // GitHub, GitLab and Gitea accept a token with any name.
        let user = if token.is_empty() || token.expose().contains(&b':') { "" } else { "x-access-token:" };
        credentials.login = SecretBytes::new([user.as_bytes(), token.expose()].concat());
    }
    credentials.ca = ca.unwrap_or(credentials.ca);
    if new_keys || credentials.webhook_secret.is_empty() {
        credentials.webhook_secret = SecretBytes::new(hex::encode(rand::random::<[u8; 24]>()).into_bytes());
    }
    if !spec.uses_https() && (new_keys || credentials.private_key.is_empty()) {
        let generated = repository::generate_key(&state, &name).await;
        (credentials.private_key, credentials.public_key) = generated.map_err(ApiError::internal)?;
    }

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
    let api::RetryRequest { branch, accepts_risks } = parse(&body)?;
    execute(&state, &caller, name, if accepts_risks { GitCommand::Confirm } else { GitCommand::Retry(branch) }).await
}
