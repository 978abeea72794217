//! The Engine API over HTTP.

#![warn(clippy::disallowed_methods)]

mod access;
mod adoptions;
mod alerts;
mod applications;
mod archive;
mod autoscaling;
mod backups;
pub(crate) mod build;
mod caller;
mod cleanup;
mod client_download;
mod containers;
mod disk;
mod dns;
mod docker;
mod error;
mod events;
mod exec;
mod filters;
#[cfg(test)]
mod fuzz;
mod git;
mod hijack;
mod history;
mod images;
mod json;
mod logs;
mod lookup;
mod managed_volumes;
mod metrics;
mod names;
mod networks;
mod node_calls;
mod nodes;
mod operations;
mod payloads;
mod predefined_networks;
mod previews;
mod problems;
pub(crate) mod query;
mod reboots;
mod routes;
mod sealing;
mod services;
mod setting_labels;
mod skep_routes;
mod state;
mod stream;
mod swarm;
mod system;
mod task_logs;
mod tasks;
mod volumes;

use std::sync::Arc;

pub use access::connections::connect;
pub use access::peer::{Peer, forwarded_origin, revocation, user_with_token};
pub use access::sessions::SESSION_LIFETIME;
pub use applications::{describe_application, summarize_release};
use axum::Router;
use axum::extract::Request;
use axum::http::{Method, StatusCode, Uri};
use axum::middleware::{Next, from_fn, from_fn_with_state, map_response};
use axum::response::{IntoResponse as _, Response};
use axum::routing::{any, delete, get, head, post};
pub(crate) use error::ApiError;
pub use git::{describe_repository, webhook};
pub use history::recent_events;
pub use managed_volumes::describe_volumes;
pub use metrics::{node_loads, route_traffic};
pub use previews::describe_previews;
pub use problems::{last_lines, of_services};
pub use routes::describe_routes;
pub use state::DaemonState;
use tower::Layer as _;
use tower::util::{BoxCloneSyncService, MapRequestLayer};

pub use crate::caller::{Caller, Identity, Source};
pub use crate::state::links::Session;
pub use crate::state::{BrowserConnection, NodeLoads};

/// The newest supported API version. Newer clients downgrade to it.
pub(crate) const API_VERSION: &str = "1.56";
/// The range of supported minor versions in a request's path.
const MINOR_MIN: u32 = 24;
const MINOR_MAX: u32 = 56;

/// The maximum size of a request body. A config of 1 MB in base64 must fit.
const BODY_LEN_MAX: usize = 16 << 20;

pub(crate) type State = axum::extract::State<Arc<DaemonState>>;
/// Query parameters of requests that remove something and can be forced.
#[derive(serde::Deserialize)]
pub(crate) struct ForceQuery {
    #[serde(default)]
    force: String,
}

impl ForceQuery {
    fn is_on(&self) -> bool {
        query::is_on(&self.force)
    }
}

/// The minor API version in the request's path, for behaviour that depends on it.
#[derive(Clone, Copy)]
pub(crate) struct RequestedVersion(pub(crate) u32);

/// The HTTP service for one connection.
pub type ApiService = BoxCloneSyncService<Request, Response, std::convert::Infallible>;

/// Returns the API for a connection with this peer.
pub fn service(daemon: &Arc<DaemonState>, peer: Peer) -> ApiService {
    let build = || {
        router()
            .layer(axum::extract::DefaultBodyLimit::max(BODY_LEN_MAX))
            .layer(from_fn_with_state(daemon.clone(), node_calls::forward_for_tasks))
            .layer(from_fn_with_state(daemon.clone(), access::authorize))
            .layer(map_response(system::add_common_headers))
            .layer(from_fn(run_to_completion))
            .layer(map_response(error::as_json))
            .layer(from_fn(allow_options))
            .layer(from_fn(log_request))
            .layer(from_fn(stream::drain_request_body))
            .with_state(daemon.clone())
    };
    let router = daemon.router.get_or_init(build).clone();
    let prepare = move |mut request: Request| {
        request.extensions_mut().insert(peer.clone());
        strip_version(request)
    };
    BoxCloneSyncService::new(MapRequestLayer::new(prepare).layer(router))
}

/// Collects metrics and logs, scales services, sends alerts and cleans up disks, until the daemon stops.
pub async fn run_background_tasks(daemon: Arc<DaemonState>) {
    let tasks = async {
        tokio::join!(
            metrics::collect(daemon.clone()),
            alerts::send(daemon.clone()),
            cleanup::run(daemon.clone()),
            autoscaling::run(daemon.clone()),
            git::leader::run(daemon.clone()),
            history::record(daemon.clone()),
            history::catch_up(daemon.clone()),
            archive::maintain(daemon.clone()),
            archive::distribute_limits(daemon.clone()),
            archive::handover::run(daemon.clone()),
            archive::recorder::run(daemon.clone())
        )
    };
    daemon.stop.run_until_cancelled(tasks).await;
}

fn router() -> Router<Arc<DaemonState>> {
    system_router()
        .merge(swarm_router())
        .merge(containers_router())
        .merge(images_router())
        .merge(networks_router())
        .merge(skep_routes::router())
        .route("/unsupported-api-version/{version}", any(system::unsupported_version))
        .fallback(unknown)
        .method_not_allowed_fallback(unknown)
}

fn system_router() -> Router<Arc<DaemonState>> {
    Router::new()
        .route("/_ping", get(system::ping))
        .route("/_ping", head(system::ping))
        .route("/version", get(system::version))
        .route("/info", get(system::info))
        .route("/system/df", get(disk::usage))
        .route("/auth", post(images::auth))
        .route("/events", get(events::events))
        .route("/plugins", get(system::plugins))
}

fn swarm_router() -> Router<Arc<DaemonState>> {
    Router::new()
        .route("/swarm", get(swarm::inspect))
        .route("/swarm/init", post(swarm::init))
        .route("/swarm/join", post(swarm::join))
        .route("/swarm/leave", post(swarm::leave))
        .route("/swarm/update", post(swarm::update))
        .route("/swarm/unlockkey", get(swarm::unlock_key))
        .route("/swarm/unlock", post(swarm::unlock))
        .route("/nodes", get(nodes::list))
        .route("/nodes/{id}", get(nodes::inspect).delete(nodes::remove))
        .route("/nodes/{id}/update", post(nodes::update))
        .route("/services", get(services::list))
        .route("/services/create", post(services::create))
        .route("/services/{id}", get(services::inspect).delete(services::remove))
        .route("/services/{id}/update", post(services::update))
        .route("/services/{id}/logs", get(services::logs))
        .route("/tasks", get(tasks::list))
        .route("/tasks/{id}", get(tasks::inspect))
        .route("/tasks/{id}/logs", get(tasks::logs))
        .route("/secrets", get(payloads::list_secrets))
        .route("/secrets/create", post(payloads::create_secret))
        .route("/secrets/{id}", get(payloads::inspect_secret).delete(payloads::remove_secret))
        .route("/secrets/{id}/update", post(payloads::update_secret))
        .route("/configs", get(payloads::list_configs))
        .route("/configs/create", post(payloads::create_config))
        .route("/configs/{id}", get(payloads::inspect_config).delete(payloads::remove_config))
        .route("/configs/{id}/update", post(payloads::update_config))
}

fn containers_router() -> Router<Arc<DaemonState>> {
    Router::new()
        .route("/containers/json", get(containers::list))
        .route("/containers/create", post(containers::create::create))
        .route("/containers/prune", post(containers::change::prune))
        .route("/containers/{id}", delete(containers::change::remove))
        .route("/containers/{id}/json", get(containers::inspect))
        .route("/containers/{id}/logs", get(containers::logs))
        .route("/containers/{id}/start", post(containers::change::start))
        .route("/containers/{id}/stop", post(containers::change::stop))
        .route("/containers/{id}/restart", post(containers::change::restart))
        .route("/containers/{id}/kill", post(containers::change::kill))
        .route("/containers/{id}/pause", post(containers::change::pause))
        .route("/containers/{id}/unpause", post(containers::change::unpause))
        .route("/containers/{id}/rename", post(containers::change::rename))
        .route("/containers/{id}/update", post(containers::change::update))
        .route("/containers/{id}/wait", post(containers::attach::wait))
        .route("/containers/{id}/attach", post(containers::attach::attach))
        .route("/containers/{owner}/{alias}", delete(containers::change::remove_link).fallback(unknown))
        .route("/containers/{id}/attach/ws", get(containers::websocket::attach))
        .route("/containers/{id}/resize", post(containers::attach::resize))
        .route("/containers/{id}/top", get(containers::stats::top))
        .route("/containers/{id}/stats", get(containers::stats::stats))
        .route("/containers/{id}/exec", post(exec::create))
        .route("/containers/{id}/changes", get(containers::files::changes))
        .route("/containers/{id}/export", get(containers::files::export))
        .route(
            "/containers/{id}/archive",
            get(containers::files::get).head(containers::files::stat).put(containers::files::put),
        )
        .route("/exec/{id}/start", post(exec::start))
        .route("/exec/{id}/json", get(exec::inspect))
        .route("/exec/{id}/resize", post(exec::resize))
        .route("/volumes", get(volumes::list))
        .route("/volumes/create", post(volumes::create))
        .route("/volumes/prune", post(volumes::prune))
        .route("/volumes/{name}", get(volumes::inspect).put(volumes::update).delete(volumes::remove))
}

fn images_router() -> Router<Arc<DaemonState>> {
    Router::new()
        .route("/images/json", get(images::list))
        .route("/images/create", post(images::create))
        .route("/images/load", post(images::load))
        .route("/images/get", get(images::save_several))
        .route("/images/prune", post(images::prune))
        .route("/images/{*rest}", get(images::get).post(images::post).delete(images::remove))
        .route("/build", post(build::build))
        .route("/build/prune", post(build::prune))
        .route("/grpc", post(build::buildkit::grpc))
        .route("/session", post(build::buildkit::session))
        .route("/commit", post(containers::files::commit))
        .route("/distribution/{*rest}", get(images::distribution))
}

fn networks_router() -> Router<Arc<DaemonState>> {
    Router::new()
        .route("/networks", get(networks::list))
        .route("/networks/", get(networks::list))
        .route("/networks/create", post(networks::create::create))
        .route("/networks/prune", post(networks::prune))
        .route("/networks/{id}", get(networks::inspect).delete(networks::remove))
        .route("/networks/{id}/connect", post(networks::endpoints::connect))
        .route("/networks/{id}/disconnect", post(networks::endpoints::disconnect))
}

/// Runs requests that change something in their own task, so that they complete even if the client
/// disconnects.
async fn run_to_completion(request: Request, next: Next) -> Response {
    let path = request.uri().path();
    // Listing a container's changes may pause it.
    let is_query = matches!(*request.method(), Method::GET | Method::HEAD) && !path.ends_with("/changes");
    let is_read_only = is_query || path.ends_with("/wait");
    if is_read_only {
        return next.run(request).await;
    }
    match tokio::spawn(next.run(request)).await {
        Ok(response) => response,
        Err(error) => match error.try_into_panic() {
            Ok(panic) => std::panic::resume_unwind(panic),
            Err(_) => ApiError::internal("the daemon is shutting down: try again after its restart").into_response(),
        },
    }
}

/// Parts of the Engine API that are not supported. Clients get a clearer error for them.
const UNSUPPORTED: [&str; 2] = ["/plugins/", "/checkpoints"];

async fn unknown(uri: Uri) -> ApiError {
    let path = uri.path();
    if UNSUPPORTED.iter().any(|known| path.contains(known)) {
        return ApiError::unsupported(format!("{path} is not supported yet by this version of skep"));
    }
    ApiError::not_found("page not found")
}

/// Logs each request. Rejects URLs with a NUL character, as no name or path can contain one.
async fn log_request(request: Request, next: Next) -> Response {
    tracing::debug!("Calling {} {}", request.method(), request.uri().path());
    if request.uri().path_and_query().is_some_and(|path| path.as_str().contains("%00")) {
        return ApiError::bad_request("the request's URL contains a NUL character").into_response();
    }
    next.run(request).await
}

/// Answers OPTIONS requests, which browsers send.
async fn allow_options(request: Request, next: Next) -> Response {
    if request.method() == Method::OPTIONS {
        return StatusCode::OK.into_response();
    }
    next.run(request).await
}

/// Removes `/v1.N` from the path. Requests with an unsupported version get an error response.
fn strip_version(mut request: Request) -> Request {
    let path = request.uri().path_and_query().map_or("/", |path| path.as_str());
    let Some((version, rest)) = path.strip_prefix("/v1.").and_then(|rest| rest.split_once('/')) else {
        return request;
    };
    let Ok(minor) = version.parse::<u32>() else { return request };
    let requested = RequestedVersion(minor);
    let target = if (MINOR_MIN..=MINOR_MAX).contains(&minor) {
        format!("/{rest}")
    } else {
        format!("/unsupported-api-version/1.{minor}")
    };
    if let Ok(uri) = target.parse() {
        *request.uri_mut() = uri;
    }
    request.extensions_mut().insert(requested);
    request
}
