//! Endpoints for the rotation of secrets.

use axum::Json;
use axum::extract::Path;
use skep_api_types::application::{RotateRequest, Rotation};
use skep_docker_api::payloads::find;
use skep_docker_api::services::created;
use skep_http::json::{JsonBody, parse, refuse_sealed};
use skep_http::{ApiError, Caller, State};
use skep_manager_core::control::Command;

/// Creates the next version of a secret.
pub(super) async fn rotate_secret(
    state: State,
    caller: Caller,
    Path(id): Path<String>,
    body: JsonBody,
) -> Result<Json<Rotation>, ApiError> {
    let RotateRequest { application, data, mut origin } = parse(&body)?;
    refuse_sealed(data.expose(), "secret")?;
    crate::applications::sign(&mut origin, &caller);
    let manager = state.swarm.manager().await?;
    let tables = manager.read().await?;
    let secret = find(&tables.secrets, &id)?;
    if let Some(name) = application.filter(|name| tables.application_name(secret.owner) != Some(name)) {
        return Err(ApiError::not_found(format!("application {name} has no secret {}", secret.spec.name)));
    }
    let id = secret.id;
    let new =
        created(manager.execute(caller.principal(), Command::RotateSecret { id, data, origin }).await?).parse().ok();
    let tables = manager.read().await?;
    let specs = tables.services.iter().filter(|service| !service.removed).map(|service| &service.spec);
    let users = specs.filter(|spec| {
        let mounted = spec.task_template.container.secrets.iter().map(|secret| Some(secret.secret_id));
        mounted.chain(spec.route_secrets().map(|secret| secret.id)).any(|id| id == new)
    });

    // The secret and its operations were created by the same entry of the log.
    let entry = new.and_then(|id| tables.secrets.get(id)).map(|secret| secret.meta.spec_version);
    let started = tables.operations.iter().filter(|operation| Some(operation.meta.spec_version) == entry);
    Ok(Json(Rotation {
        services: users.map(|spec| spec.name.clone()).collect(),
        operations: started.map(|operation| operation.id.to_string()).collect(),
    }))
}
