//! Endpoints for the rotation of secrets and configs.

use axum::Json;
use axum::extract::Path;
use skep_api_types::application::{RotateRequest, Rotation};
use skep_docker_api::payloads::find;
use skep_docker_api::services::created;
use skep_http::json::{JsonBody, parse, refuse_sealed};
use skep_http::{ApiError, Caller, State};
use skep_manager_core::control::Command;
use skep_model::{Meta, Owner, ServiceSpec};
use skep_raft_store::Tables;

/// Creates the next version of a secret.
pub(super) async fn rotate_secret(
    state: State,
    caller: Caller,
    Path(id): Path<String>,
    body: JsonBody,
) -> Result<Json<Rotation>, ApiError> {
    let RotateRequest { application, data, origin } = read_request(&caller, &body, "secret")?;
    let manager = state.swarm.manager().await?;
    let tables = manager.read().await?;
    let old = find(&tables.secrets, &id)?;
    require_owner(&tables, application, old.owner, &format!("secret {}", old.spec.name))?;
    let new = created(manager.execute(caller.principal(), Command::RotateSecret { id: old.id, data, origin }).await?);

    let tables = manager.read().await?;
    let new = find(&tables.secrets, &new)?;
    Ok(describe(&tables, new.meta, new.id == old.id, |spec| spec.secret_ids().any(|id| id == new.id)))
}

/// Creates the next version of a config.
pub(super) async fn rotate_config(
    state: State,
    caller: Caller,
    Path(id): Path<String>,
    body: JsonBody,
) -> Result<Json<Rotation>, ApiError> {
    let RotateRequest { application, data, origin } = read_request(&caller, &body, "config")?;
    let manager = state.swarm.manager().await?;
    let tables = manager.read().await?;
    let old = find(&tables.configs, &id)?;
    require_owner(&tables, application, old.owner, &format!("config {}", old.spec.name))?;
    let new = created(manager.execute(caller.principal(), Command::RotateConfig { id: old.id, data, origin }).await?);

    let tables = manager.read().await?;
    let new = find(&tables.configs, &new)?;
    let uses = |spec: &ServiceSpec| spec.task_template.container.configs.iter().any(|used| used.config_id == new.id);
    Ok(describe(&tables, new.meta, new.id == old.id, uses))
}

fn read_request(caller: &Caller, body: &JsonBody, kind: &str) -> Result<RotateRequest, ApiError> {
    let mut request: RotateRequest = parse(body)?;
    refuse_sealed(request.data.expose(), kind)?;
    crate::applications::sign(&mut request.origin, caller);
    Ok(request)
}

fn require_owner(tables: &Tables, application: Option<String>, owner: Owner, object: &str) -> Result<(), ApiError> {
    match application.filter(|name| tables.application_name(owner) != Some(name)) {
        Some(name) => Err(ApiError::not_found(format!("application {name} has no {object}"))),
        None => Ok(()),
    }
}

/// `version` is the metadata of the version that has the value.
fn describe(tables: &Tables, version: Meta, is_unchanged: bool, uses: impl Fn(&ServiceSpec) -> bool) -> Json<Rotation> {
    let users = tables.services.iter().filter(|service| !service.removed && uses(&service.spec));
    // The version and its operations were created by the same entry of the log.
    let started = tables.operations.iter().filter(|operation| operation.meta.spec_version == version.spec_version);
    Json(Rotation {
        services: users.map(|service| service.spec.name.clone()).collect(),
        operations: started.map(|operation| operation.id.to_string()).collect(),
        is_unchanged,
    })
}
