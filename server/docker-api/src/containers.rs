//! Standalone containers on this host.

pub(super) mod attach;
pub(super) mod change;
mod checks;
mod compose;
pub(super) mod create;
mod describe;
mod devices;
pub(super) mod files;
mod limits;
mod modes;
mod mounts;
mod ports;
mod security;
pub(super) mod stats;
mod summary;
pub(super) mod websocket;

use axum::extract::Path;
use axum::response::Response;
use axum::{Extension, Json};
use serde::Deserialize;
use skep_api_types::container::{Container, ContainerSummary};
use skep_engine::{ContainerDetails, ContainerState, Engine, MountSource, NetworkMode};
use skep_http::filters::Filters;
use skep_http::query::{Query, is_on};
use skep_http::{ApiError, RequestedVersion, State};
use skep_images::familiar;

use crate::logs::{self, LogParams};

pub(super) use summary::{add_size, summary};

/// Validates a container's name by the same rules as dockerd.
fn require_name(name: &str) -> Result<(), ApiError> {
    let valid = name.len() > 1
        && name.starts_with(|first: char| first.is_ascii_alphanumeric())
        && name.chars().all(|c| c.is_ascii_alphanumeric() || matches!(c, '_' | '.' | '-'));
    if valid {
        return Ok(());
    }
    Err(ApiError::bad_request(format!(
        "Invalid container name ({name}), only [a-zA-Z0-9][a-zA-Z0-9_.-] are allowed, with at least two characters"
    )))
}

#[derive(Deserialize)]
pub(super) struct ListQuery {
    #[serde(default)]
    all: String,
    #[serde(default)]
    size: String,
    filters: Option<String>,
    limit: Option<i64>,
}

const FILTERS: [&str; 17] = [
    "id",
    "name",
    "label",
    "annotation",
    "status",
    "ancestor",
    "health",
    "exited",
    "before",
    "since",
    "volume",
    "network",
    "publish",
    "expose",
    "is-task",
    "isolation",
    "driver",
];

/// Returns an error for filter values that no container can have.
fn check_filters(filters: &Filters) -> Result<(), ApiError> {
    const STATES: [&str; 7] = ["created", "restarting", "running", "removing", "paused", "exited", "dead"];
    const HEALTH: [&str; 4] = ["none", "starting", "healthy", "unhealthy"];
    for (name, allowed) in [("status", &STATES[..]), ("health", &HEALTH[..])] {
        if let Some(unknown) = filters.values(name).find(|value| !allowed.contains(value)) {
            let allowed = allowed.join(", ");
            return Err(ApiError::bad_request(format!("invalid filter '{name}={unknown}': use one of {allowed}")));
        }
    }
    if let Some(code) = filters.values("exited").find(|code| code.parse::<i32>().is_err()) {
        return Err(ApiError::bad_request(format!("invalid filter 'exited={code}': must be an exit code")));
    }
    filters.flag("is-task").map(drop).map_err(ApiError::bad_request)
}

pub(super) async fn list(
    state: State,
    Query(query): Query<ListQuery>,
) -> Result<Json<Vec<ContainerSummary>>, ApiError> {
    let filters = Filters::parse(query.filters.as_deref(), &FILTERS).map_err(ApiError::bad_request)?;
    check_filters(&filters)?;
    let created_of = |filter: &str| -> Result<_, ApiError> {
        let named = filters.values(filter).next().map(|name| state.engine.containers().inspect(name)).transpose()?;
        Ok(named.map(|container| container.created))
    };
    let (before, since) = (created_of("before")?, created_of("since")?);
    let limit = query.limit.filter(|&limit| limit > 0).and_then(|limit| usize::try_from(limit).ok());
    let all = is_on(&query.all) || limit.is_some() || ["status", "exited"].iter().any(|name| filters.is_set(name));
    let mut containers: Vec<_> = state
        .engine
        .containers()
        .list()
        .into_iter()
        .filter(|c| all || matches!(c.state, ContainerState::Running(_) | ContainerState::Restarting(_)))
        .filter(|c| before.is_none_or(|at| c.created < at) && since.is_none_or(|at| c.created > at))
        .filter(|c| matches_filters(&state.engine, c, &filters))
        .collect();
    containers.sort_by_key(|container| std::cmp::Reverse(container.created));
    containers.truncate(limit.unwrap_or(usize::MAX));
    let linked = state.engine.containers().link_names();
    let mut rows: Vec<_> = containers.iter().map(|container| summary(&state.engine, container, &linked)).collect();
    if is_on(&query.size) {
        rows.iter_mut().zip(&containers).for_each(|(row, container)| add_size(&state, container, row));
    }
    Ok(Json(rows))
}

fn image_size(state: &State, container: &ContainerDetails) -> u64 {
    state.engine.images().get(&container.config.image_id).map_or(0, |image| image.size_bytes)
}

fn matches_filters(engine: &Engine, c: &ContainerDetails, filters: &Filters) -> bool {
    let name = &c.config.name;
    let named =
        |pattern: &str| Engine::name_matches(pattern, name) || Engine::name_matches(pattern, &format!("/{name}"));
    let exited = |code: &str| matches!(&c.state, ContainerState::Exited(exit) if exit.code.to_string() == code);
    let is_task = c.config.labels.contains_key(skep_worker::TASK_ID_LABEL);
    let has_volume = |wanted: &str| {
        c.config.mounts.iter().any(|mount| {
            mount.target == wanted
                || match &mount.source {
                    MountSource::Volume { name, .. } => name == wanted,
                    MountSource::Bind { path, .. } => path == wanted,
                    MountSource::Tmpfs { .. } | MountSource::Image { .. } => false,
                }
        })
    };
    let port = |wanted: &str| {
        let number = wanted.split('/').next().unwrap_or(wanted).to_owned();
        c.config
            .ports
            .iter()
            .any(|port| port.container_port.to_string() == number || port.host_port.to_string() == number)
    };
    let exposes = |wanted: &str| {
        c.config.exposed_ports.iter().any(|port| port == wanted || port.split('/').next() == Some(wanted))
    };
    filters.any("id", |id| c.id.starts_with(id))
        && filters.any("name", named)
        && filters.labels("label", &c.config.labels)
        && filters.labels("annotation", &c.config.options.annotations)
        && filters.any("status", |status| c.state.as_str() == status)
        && filters.any("exited", exited)
        && filters.any("ancestor", |image| {
            is_descendant(engine, c, image)
                || c.config.image == image
                || familiar(&c.config.image) == image
                || c.config.image_id == image
                || c.config.image_id.trim_start_matches("sha256:").starts_with(image)
        })
        && filters.any("health", |health| describe::health_of(c).as_str() == health)
        && filters.any("volume", has_volume)
        && filters.any("network", |network| in_network(engine, c, network))
        && filters.any("publish", port)
        && filters.any("expose", exposes)
        && filters.any("is-task", |wanted| is_on(wanted) == is_task)
}

/// Returns whether a container's image is based on `ancestor`.
fn is_descendant(engine: &Engine, c: &ContainerDetails, ancestor: &str) -> bool {
    match (engine.images().get(&c.config.image_id), engine.images().get(ancestor)) {
        (Ok(own), Ok(below)) => engine.images().is_based_on(&own, &below),
        _ => false,
    }
}

/// Minimum length of an id prefix. Shorter text is only compared with names.
const ID_LEN_MIN: usize = 4;

/// Returns whether a container is connected to a network, given by name or id.
fn in_network(engine: &Engine, c: &ContainerDetails, wanted: &str) -> bool {
    match &c.config.network {
        NetworkMode::Local(specs) => {
            let own = engine.networks().get(wanted).ok();
            let mut granted =
                c.state.endpoints().iter().filter_map(|active| Some((&active.network, active.grant.as_ref()?)));
            specs.iter().any(|spec| own.as_ref().map_or(wanted, |own| &own.id) == spec.network)
                || granted.any(|(id, grant)| id == wanted || grant.network_name == wanted)
        }
        NetworkMode::Joined(specs) => specs.iter().any(|spec| spec.id == wanted),
        other @ (NetworkMode::Bridge | NetworkMode::Host | NetworkMode::None | NetworkMode::Container(_)) => {
            let by_id = wanted.len() >= ID_LEN_MIN && super::networks::predefined_id(&other.name()).starts_with(wanted);
            by_id || skep_http::predefined_networks::predefined_name(wanted).unwrap_or(wanted) == other.name()
        }
    }
}

/// From this minor API version on, a container's network aliases no longer include its short id.
const SHORT_IDS_NO_ALIASES_SINCE: u32 = 44;

#[derive(Deserialize)]
pub(super) struct InspectQuery {
    #[serde(default)]
    size: String,
}

pub(super) async fn inspect(
    state: State,
    Path(id): Path<String>,
    Query(query): Query<InspectQuery>,
    version: Option<Extension<RequestedVersion>>,
) -> Result<Json<Container>, ApiError> {
    let container = state.engine.containers().inspect(&id)?;
    let mut described = describe::describe(&state.engine, &container);
    if version.is_some_and(|Extension(RequestedVersion(minor))| minor < SHORT_IDS_NO_ALIASES_SINCE) {
        describe::add_short_id_to_aliases(&mut described);
    }
    if is_on(&query.size) {
        let own = state.engine.files().size(&container.id);
        described.size_rw = Some(own);
        described.size_root_fs = Some(own + image_size(&state, &container));
    }
    Ok(Json(described))
}

pub(super) async fn logs(
    state: State,
    Path(id): Path<String>,
    Query(params): Query<LogParams>,
) -> Result<Response, ApiError> {
    let mut options = params.options()?;
    let ContainerDetails { config, state: run_state, .. } = state.engine.containers().inspect(&id)?;
    options.follow &= !matches!(run_state, ContainerState::Created);
    if !params.follows() {
        state.engine.containers().wait_for_first_output(&id).await;
    }
    let details = config.log_attributes().iter().map(|(name, value)| format!("{name}={value}")).collect::<Vec<_>>();
    let lines = state.engine.containers().logs(&id, options)?;
    Ok(logs::container_logs(lines, params.raw(config.tty), details.join(",")))
}
