//! Endpoints for secrets and configs. Both have the same operations.

use axum::Json;
use axum::extract::Path;
use axum::http::StatusCode;
use serde::Deserialize;
use skep_api_types::CreatedObject;
use skep_api_types::payload::Payload;
use skep_http::filters::Filters;
use skep_http::json::{JsonBody, parse, refuse_sealed};
use skep_http::query::Query;
use skep_http::{ApiError, Caller, ForceQuery, State};
use skep_manager_core::control::Command;
use skep_manager_core::outcome::{ControlError, ControlErrorKind};
use skep_model::owner::requested_application;
use skep_model::{Config, ConfigSpec, Secret, SecretSpec};
use skep_raft_store::Table;

use super::nodes::VersionQuery;
use super::services::created;

#[derive(Deserialize)]
pub(super) struct ListQuery {
    filters: Option<String>,
}

const FILTERS: [&str; 4] = ["id", "name", "names", "label"];

/// The common fields of secrets and configs.
pub trait SecretOrConfig: skep_raft_store::Indexed {
    const KIND: &'static str;
    fn name(&self) -> &str;
    fn labels(&self) -> &std::collections::BTreeMap<String, String>;
    fn id_text(&self) -> String;
}

impl SecretOrConfig for Secret {
    const KIND: &'static str = "secret";
    fn name(&self) -> &str {
        &self.spec.name
    }
    fn labels(&self) -> &std::collections::BTreeMap<String, String> {
        &self.spec.labels
    }
    fn id_text(&self) -> String {
        self.id.to_string()
    }
}

impl SecretOrConfig for Config {
    const KIND: &'static str = "config";
    fn name(&self) -> &str {
        &self.spec.name
    }
    fn labels(&self) -> &std::collections::BTreeMap<String, String> {
        &self.spec.labels
    }
    fn id_text(&self) -> String {
        self.id.to_string()
    }
}

fn select<T: SecretOrConfig>(table: &Table<T>, query: &ListQuery) -> Result<Json<Vec<Payload>>, ApiError>
where
    Payload: for<'a> From<&'a T>,
{
    let filters = Filters::parse(query.filters.as_deref(), &FILTERS).map_err(ApiError::bad_request)?;
    let matching = table.iter().filter(|object| {
        filters.any("id", |id| object.id_text().starts_with(id))
            && filters.any("name", |name| object.name().starts_with(name))
            && filters.any("names", |name| object.name() == name)
            && filters.labels("label", object.labels())
    });
    Ok(Json(matching.map(|object| Payload::from(object)).collect()))
}

/// Finds an object by id, name or unique id prefix.
pub fn find<'a, T: SecretOrConfig>(table: &'a Table<T>, name: &str) -> Result<&'a std::sync::Arc<T>, ApiError> {
    let exact = table.iter().find(|object| object.id_text() == name);
    if let Some(object) = exact.or_else(|| table.by_name(name)) {
        return Ok(object);
    }
    let mut matching = table.iter().filter(|object| object.id_text().starts_with(name));
    match (matching.next(), matching.next()) {
        (Some(object), None) => Ok(object),
        (None, _) => Err(ApiError::not_found(format!("{} {name} not found", T::KIND))),
        (Some(_), Some(_)) => {
            Err(ApiError::bad_request(format!("{} {name} is ambiguous: use more of its id", T::KIND)))
        }
    }
}

/// Converts errors to the exact messages of dockerd, including the prefix of its internal gRPC
/// protocol. Some programs compare them literally.
fn docker_error(error: ControlError, kind: &str, name: &str) -> ApiError {
    match error.reason {
        ControlErrorKind::Conflict => {
            ApiError::conflict(format!("rpc error: code = AlreadyExists desc = {kind} {name} already exists"))
        }
        ControlErrorKind::Invalid => {
            ApiError::bad_request(format!("rpc error: code = InvalidArgument desc = {}", error.message))
        }
        _ => error.into(),
    }
}

#[derive(Deserialize)]
pub(super) struct CreateQuery {
    /// The application that owns the object, although it is no part of its stack. Not part of Docker's API.
    application: Option<String>,
}

pub(super) async fn list_secrets(state: State, Query(query): Query<ListQuery>) -> Result<Json<Vec<Payload>>, ApiError> {
    select(&state.swarm.manager().await?.read().await?.secrets, &query)
}

pub(super) async fn create_secret(
    state: State,
    caller: Caller,
    Query(query): Query<CreateQuery>,
    body: JsonBody,
) -> Result<(StatusCode, Json<CreatedObject>), ApiError> {
    let spec: SecretSpec = parse(&body)?;
    refuse_sealed(spec.data.expose(), "secret")?;
    let name = spec.name.clone();
    let result = state
        .swarm
        .manager()
        .await?
        .execute(
            caller.principal(),
            Command::CreateSecret { application: requested_application(&spec.labels).or(query.application), spec },
        )
        .await;
    let id = created(result.map_err(|error| docker_error(error, "secret", &name))?);
    Ok((StatusCode::CREATED, Json(CreatedObject { id })))
}

pub(super) async fn inspect_secret(state: State, Path(id): Path<String>) -> Result<Json<Payload>, ApiError> {
    let tables = state.swarm.manager().await?.read().await?;
    Ok(Json(Payload::from(&**find(&tables.secrets, &id)?)))
}

pub(super) async fn remove_secret(
    state: State,
    caller: Caller,
    Path(id): Path<String>,
    Query(query): Query<ForceQuery>,
) -> Result<StatusCode, ApiError> {
    let manager = state.swarm.manager().await?;
    let id = find(&manager.read().await?.secrets, &id)?.id;
    manager.execute(caller.principal(), Command::RemoveSecret { id, force: query.is_on() }).await?;
    Ok(StatusCode::NO_CONTENT)
}

pub(super) async fn update_secret(
    state: State,
    caller: Caller,
    Path(id): Path<String>,
    Query(query): Query<VersionQuery>,
    body: JsonBody,
) -> Result<(), ApiError> {
    let manager = state.swarm.manager().await?;
    let id = find(&manager.read().await?.secrets, &id)?.id;
    let changed = manager
        .execute(caller.principal(), Command::UpdateSecret { id, version: query.version, spec: parse(&body)? })
        .await;
    changed.map(drop).map_err(|error| docker_error(error, "secret", ""))
}

pub(super) async fn list_configs(state: State, Query(query): Query<ListQuery>) -> Result<Json<Vec<Payload>>, ApiError> {
    select(&state.swarm.manager().await?.read().await?.configs, &query)
}

pub(super) async fn create_config(
    state: State,
    caller: Caller,
    Query(query): Query<CreateQuery>,
    body: JsonBody,
) -> Result<(StatusCode, Json<CreatedObject>), ApiError> {
    let spec: ConfigSpec = parse(&body)?;
    refuse_sealed(spec.data.expose(), "config")?;
    let name = spec.name.clone();
    let result = state
        .swarm
        .manager()
        .await?
        .execute(
            caller.principal(),
            Command::CreateConfig { application: requested_application(&spec.labels).or(query.application), spec },
        )
        .await;
    let id = created(result.map_err(|error| docker_error(error, "config", &name))?);
    Ok((StatusCode::CREATED, Json(CreatedObject { id })))
}

pub(super) async fn inspect_config(state: State, Path(id): Path<String>) -> Result<Json<Payload>, ApiError> {
    let tables = state.swarm.manager().await?.read().await?;
    Ok(Json(Payload::from(&**find(&tables.configs, &id)?)))
}

pub(super) async fn remove_config(
    state: State,
    caller: Caller,
    Path(id): Path<String>,
    Query(query): Query<ForceQuery>,
) -> Result<StatusCode, ApiError> {
    let manager = state.swarm.manager().await?;
    let id = find(&manager.read().await?.configs, &id)?.id;
    manager.execute(caller.principal(), Command::RemoveConfig { id, force: query.is_on() }).await?;
    Ok(StatusCode::NO_CONTENT)
}

pub(super) async fn update_config(
    state: State,
    caller: Caller,
    Path(id): Path<String>,
    Query(query): Query<VersionQuery>,
    body: JsonBody,
) -> Result<(), ApiError> {
    let manager = state.swarm.manager().await?;
    let id = find(&manager.read().await?.configs, &id)?.id;
    let changed = manager
        .execute(caller.principal(), Command::UpdateConfig { id, version: query.version, spec: parse(&body)? })
        .await;
    changed.map(drop).map_err(|error| docker_error(error, "config", ""))
}
