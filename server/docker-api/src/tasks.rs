//! Endpoints for tasks.

use axum::Json;
use axum::extract::Path;
use axum::response::Response;
use serde::Deserialize;
use serde::de::value::StringDeserializer;
use skep_api_types::{Version, task as api};
use skep_http::filters::Filters;
use skep_http::query::Query;
use skep_http::{ApiError, State};
use skep_model::task::TaskAddress;
use skep_model::{Network, Task, TaskState};
use skep_raft_store::Tables;

use super::networks::{subnet, with_ipv6};
use crate::logs::LogParams;

#[derive(Deserialize)]
pub(super) struct ListQuery {
    filters: Option<String>,
}

pub(super) async fn list(state: State, Query(query): Query<ListQuery>) -> Result<Json<Vec<api::Task>>, ApiError> {
    let known = ["desired-state", "id", "label", "name", "node", "service", "_up-to-date", "runtime"];
    let filters = Filters::parse(query.filters.as_deref(), &known).map_err(ApiError::bad_request)?;
    let desired_states = filters.values("desired-state").map(parse_state).collect::<Result<Vec<_>, _>>()?;
    let tables = state.swarm.manager().await?.read().await?;
    let services: Option<Vec<_>> = filters.is_set("service").then(|| {
        filters
            .values("service")
            .filter_map(|name| skep_http::lookup::find_service(&tables, name).ok().map(|s| s.id))
            .collect()
    });
    let nodes: Option<std::collections::BTreeSet<_>> = filters.is_set("node").then(|| {
        filters
            .values("node")
            .filter_map(|name| skep_http::lookup::find_node(&tables, name).ok().map(|n| n.id))
            .collect()
    });
    let mut candidates: Vec<_> = match (&services, &nodes) {
        (Some(services), _) => services.iter().flat_map(|&id| tables.tasks_of_service(id)).collect(),
        (None, Some(nodes)) => nodes.iter().flat_map(|&id| tables.tasks_of_node(id)).collect(),
        (None, None) => tables.tasks.iter().collect(),
    };
    candidates.sort_by_key(|task| task.id);
    candidates.dedup_by_key(|task| task.id);
    let matching = candidates.into_iter().filter(|task| {
        nodes.as_ref().is_none_or(|nodes| task.node_id.is_some_and(|node| nodes.contains(&node)))
            && filters.any("id", |id| task.id.to_string().starts_with(id))
            && filters.any("name", |name| task.slot_name().starts_with(name) || task.service_name == name)
            && filters.labels("label", &task.spec.container.labels)
            && (desired_states.is_empty() || desired_states.iter().any(|&state| desired_matches(task, state)))
            && filters.any("_up-to-date", |state| is_up_to_date(task, &tables) == (state == "true"))
            && filters.any("runtime", |runtime| runtime == "container")
            && task.desired_state != TaskState::Remove
    });
    Ok(Json(skep_raft_store::compute(|| matching.map(|task| describe(task, &tables)).collect())))
}

/// Converts a task for a client. Includes the details of its networks.
fn describe(task: &Task, tables: &Tables) -> api::Task {
    let attachment = |membership: &TaskAddress| {
        let network = tables.networks.get(membership.network)?;
        let v4 = format!("{}/{}", membership.address, network.subnet.prefix_len());
        // Omit IPv6 in the ingress network, as Docker does, because Traefik connects to a task's
        // last address.
        let v6 = network.v6.filter(|_| !network.spec.ingress);
        let v6 =
            v6.map(|ipv6| format!("{}/{}", ipv6.address(network.subnet, membership.address), ipv6.subnet.prefix_len()));
        Some(api::NetworkAttachment {
            network: describe_network(network),
            addresses: std::iter::once(v4).chain(v6).collect(),
        })
    };
    api::Task { networks_attachments: task.networks.iter().filter_map(attachment).collect(), ..task.into() }
}

fn describe_network(network: &Network) -> api::AttachedNetwork {
    let spec = &network.spec;
    api::AttachedNetwork {
        id: network.id.to_string(),
        version: Version { index: network.meta.version },
        created_at: network.meta.created_at,
        updated_at: network.meta.updated_at,
        spec: api::AttachedNetworkSpec {
            name: spec.name.clone(),
            labels: spec.labels.clone(),
            ingress: spec.ingress,
            attachable: spec.attachable,
            internal: spec.internal,
            scope: "swarm".into(),
            driver_configuration: api::DriverName { name: "overlay".into() },
        },
        driver_state: api::DriverState { name: "overlay".into(), options: spec.driver.options.clone() },
        ipam_options: api::IpamOptions {
            driver: api::DriverName { name: "default".into() },
            configs: with_ipv6(subnet(network.subnet, network.gateway), network.v6),
        },
    }
}

fn desired_matches(task: &Task, state: TaskState) -> bool {
    match state {
        TaskState::Running => task.desired_state.is_wanted() && !task.is_done(),
        TaskState::Shutdown => !task.desired_state.is_wanted(),
        other => task.desired_state == other,
    }
}

/// Parses a value of the filter `desired-state`. Like dockerd, accepts each state of a task, in any case.
fn parse_state(text: &str) -> Result<TaskState, ApiError> {
    let name = StringDeserializer::<serde::de::value::Error>::new(text.to_ascii_lowercase());
    TaskState::deserialize(name).map_err(|_| {
        ApiError::bad_request(format!("invalid filter 'desired-state={text}': use a state such as running or shutdown"))
    })
}

fn is_up_to_date(task: &Task, tables: &Tables) -> bool {
    tables.services.get(task.service_id).is_some_and(|service| service.spec.task_template == task.spec)
}

fn find<'a>(tables: &'a Tables, name: &str) -> Result<&'a std::sync::Arc<Task>, ApiError> {
    if let Some(task) = name.parse().ok().and_then(|id| tables.tasks.get(id)) {
        return Ok(task);
    }
    let mut matching = tables.tasks.iter().filter(|task| task.id.to_string().starts_with(name) || task.name() == name);
    match (matching.next(), matching.next()) {
        (Some(task), None) => Ok(task),
        (None, _) => Err(ApiError::not_found(format!("task {name} not found"))),
        (Some(_), Some(_)) => Err(ApiError::bad_request(format!("task {name} is ambiguous: use more of its id"))),
    }
}

pub(super) async fn inspect(state: State, Path(id): Path<String>) -> Result<Json<api::Task>, ApiError> {
    let tables = state.swarm.manager().await?.read().await?;
    Ok(Json(describe(find(&tables, &id)?, &tables)))
}

pub(super) async fn logs(
    state: State,
    Path(id): Path<String>,
    Query(params): Query<LogParams>,
) -> Result<Response, ApiError> {
    let manager = state.swarm.manager().await?;
    let task = find(&*manager.read().await?, &id)?.clone();
    crate::task_logs::collect(&state, manager, vec![task], &params, None)
}
