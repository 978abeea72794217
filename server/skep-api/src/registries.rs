//! Endpoints for the cluster's logins for registries.

use axum::Json;
use skep_api_types::registry::{Login, LoginRequest};
use skep_http::json::{JsonBody, parse};
use skep_http::{ApiError, Caller, State};
use skep_image_spec::name::registry_host;
use skep_manager_core::access::registry_logins::{self, LoginCommand};
use skep_manager_core::control::Command;
use skep_model::Application;
use skep_model::registry_login::RegistryLogin;
use skep_upkeep::registries::verified;

pub(crate) async fn list(state: State) -> Result<Json<Vec<Login>>, ApiError> {
    let tables = state.swarm.manager().await?.read().await?;
    let describe = |(application, login): (Option<&Application>, &RegistryLogin)| Login {
        registry: login.registry.clone(),
        application: application.map(|application| application.name.clone()),
        username: login.username.clone(),
        is_for_previews: login.is_for_previews,
        has_command: !login.command.is_empty(),
        renewed_at: login.renewed_at,
        error: login.error.clone(),
    };
    Ok(Json(registry_logins::all(&tables).map(describe).collect()))
}

pub(crate) async fn log_in(state: State, caller: Caller, body: JsonBody) -> Result<(), ApiError> {
    let LoginRequest { registry, application, username, password, command, is_for_previews } = parse(&body)?;
    let manager = state.swarm.manager().await?;
    let registry = registry_host(&registry).to_owned();
    let login = RegistryLogin { registry, username, password, command, is_for_previews, ..RegistryLogin::default() };
    if !login.covers(&format!("{}/image", login.registry)) {
        return Err(ApiError::bad_request(format!(
            "invalid registry {:?}: use a host such as ghcr.io",
            login.registry
        )));
    }
    let command = LoginCommand::Set(verified(&state, login).await.map_err(ApiError::bad_request)?);
    manager.execute(caller.principal(), Command::RegistryLogin { application, command }).await?;
    Ok(())
}

pub(crate) async fn log_out(state: State, caller: Caller, body: JsonBody) -> Result<(), ApiError> {
    let LoginRequest { registry, application, .. } = parse(&body)?;
    let command = LoginCommand::Remove(registry_host(&registry).to_owned());
    state.swarm.manager().await?.execute(caller.principal(), Command::RegistryLogin { application, command }).await?;
    Ok(())
}
