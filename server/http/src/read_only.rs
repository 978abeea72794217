//! The API of the read-only socket, with which proxies such as Traefik find services and containers.
//!
//! Its clients face the internet, and may be compromised. Both the operations and the fields of
//! their responses are therefore allow lists: anything that is added to the main API stays hidden.

pub(crate) mod fields;

use std::sync::Arc;

use axum::extract::Path;
use axum::http::{HeaderMap, Method, Uri};
use axum::response::Response;
use axum::routing::{any, get};
use axum::{Extension, Json, Router};
use fields::PublicFields;
use serde::Deserialize;
use skep_api_types::container::{Container, ContainerSummary};
use skep_api_types::network::Network;
use skep_api_types::node::Node;
use skep_api_types::service::Service;
use skep_api_types::system::Info;
use skep_api_types::task::Task;

use crate::filters::Filters;
use crate::query::{Query, is_on};
use crate::state::DaemonState;
use crate::{ApiError, RequestedVersion, State, containers, events, networks, nodes, services, system, tasks};

/// The filters for containers that do not test a hidden field.
const CONTAINER_FILTERS: [&str; 7] = ["health", "id", "is-task", "label", "name", "network", "status"];

type Reply<T> = Result<Json<T>, ApiError>;

pub(crate) fn router() -> Router<Arc<DaemonState>> {
    Router::new()
        .route("/_ping", get(system::ping))
        .route("/version", get(system::version))
        .route("/info", get(info))
        .route("/events", get(watch_events))
        .route("/containers/json", get(list_containers))
        .route("/containers/{id}/json", get(inspect_container))
        .route("/networks", get(list_networks))
        .route("/networks/", get(list_networks))
        .route("/networks/{id}", get(inspect_network))
        .route("/nodes", get(list_nodes))
        .route("/nodes/{id}", get(inspect_node))
        .route("/services", get(list_services))
        .route("/services/{id}", get(inspect_service))
        .route("/tasks", get(list_tasks))
        .route("/tasks/{id}", get(inspect_task))
        .route("/unsupported-api-version/{version}", any(system::unsupported_version))
        .fallback(refuse)
        .method_not_allowed_fallback(refuse)
}

async fn refuse(method: Method, uri: Uri) -> ApiError {
    ApiError::forbidden(format!("{method} {} is not allowed on the read-only socket", uri.path()))
}

fn public<T: PublicFields>(Json(value): Json<T>) -> Json<T> {
    Json(value.public_fields())
}

async fn info(state: State) -> Json<Info> {
    public(system::info(state).await)
}

async fn watch_events(
    state: State,
    Query(query): Query<events::EventsQuery>,
    headers: HeaderMap,
) -> Result<Response, ApiError> {
    events::subscribe(state, query, headers, fields::public_event).await
}

/// The query parameters for containers that this socket restricts.
#[derive(Deserialize)]
struct ContainerQuery {
    #[serde(default)]
    size: String,
    filters: Option<String>,
}

impl ContainerQuery {
    fn check(&self) -> Result<(), ApiError> {
        // Measuring a container walks through all of its files.
        if is_on(&self.size) {
            return Err(ApiError::forbidden("the read-only socket does not report the sizes of containers"));
        }
        Filters::parse(self.filters.as_deref(), &CONTAINER_FILTERS).map(drop).map_err(ApiError::bad_request)
    }
}

async fn list_containers(
    state: State,
    Query(restricted): Query<ContainerQuery>,
    query: Query<containers::ListQuery>,
) -> Reply<Vec<ContainerSummary>> {
    restricted.check()?;
    containers::list(state, query).await.map(public)
}

async fn inspect_container(
    state: State,
    id: Path<String>,
    Query(restricted): Query<ContainerQuery>,
    query: Query<containers::InspectQuery>,
    version: Option<Extension<RequestedVersion>>,
) -> Reply<Container> {
    restricted.check()?;
    containers::inspect(state, id, query, version).await.map(public)
}

async fn list_networks(state: State, query: Query<networks::ListQuery>) -> Reply<Vec<Network>> {
    networks::list(state, query).await.map(public)
}

async fn inspect_network(state: State, id: Path<String>, query: Query<networks::InspectQuery>) -> Reply<Network> {
    networks::inspect(state, id, query).await.map(public)
}

async fn list_nodes(state: State, query: Query<nodes::ListQuery>) -> Reply<Vec<Node>> {
    nodes::list(state, query).await.map(public)
}

async fn inspect_node(state: State, id: Path<String>) -> Reply<Node> {
    nodes::inspect(state, id).await.map(public)
}

async fn list_services(state: State, query: Query<services::ListQuery>) -> Reply<Vec<Service>> {
    services::list(state, query).await.map(public)
}

async fn inspect_service(state: State, id: Path<String>, query: Query<services::InspectQuery>) -> Reply<Service> {
    services::inspect(state, id, query).await.map(public)
}

async fn list_tasks(state: State, query: Query<tasks::ListQuery>) -> Reply<Vec<Task>> {
    tasks::list(state, query).await.map(public)
}

async fn inspect_task(state: State, id: Path<String>) -> Reply<Task> {
    tasks::inspect(state, id).await.map(public)
}
