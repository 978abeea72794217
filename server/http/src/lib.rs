//! What all handlers share: the state of the daemon, the caller and its access, errors, streams, and calls to other nodes.
//!
//! The handlers are in `skep-docker-api`, `skep-api` and `skep-dashboard`. This crate runs no background work.

#![warn(clippy::disallowed_methods)]

pub mod access;
pub mod caller;
pub mod error;
pub mod filters;
pub mod json;
pub mod lookup;
pub mod names;
pub mod node_calls;
pub mod predefined_networks;
pub mod query;
pub mod sealing;
pub mod state;
pub mod stream;
mod version;

use std::sync::Arc;

pub use access::connections::connect;
pub use access::peer::{Peer, forwarded_origin, revocation, user_with_token};
pub use access::sessions::SESSION_LIFETIME;
use axum::extract::Request;
use axum::http::{Method, StatusCode, Uri};
use axum::middleware::{Next, from_fn, from_fn_with_state, map_response};
use axum::response::{IntoResponse as _, Response};
use axum::routing::any;
pub use error::ApiError;
pub use state::DaemonState;
use tower::Layer as _;
use tower::util::{BoxCloneSyncService, MapRequestLayer};

use crate::access::rules::{READ_ONLY, RouteTable, Rule};
pub use crate::caller::{Caller, Identity, Source};
pub use crate::state::links::Session;
pub use crate::state::{BrowserConnection, NodeLoads};

/// The newest supported API version. Newer clients downgrade to it.
pub const API_VERSION: &str = "1.57";
/// The version of Docker that has introduced [`API_VERSION`]. Tools decide by it which features they use.
pub const DOCKER_VERSION: &str = "29.10.0";
/// The range of supported minor versions in a request's path.
pub const MINOR_MIN: u32 = 24;
pub const MINOR_MAX: u32 = 57;

/// The maximum size of a request body. A config of 1 MB in base64 must fit.
const BODY_LEN_MAX: usize = 16 << 20;

pub type State = axum::extract::State<Arc<DaemonState>>;
/// Query parameters of requests that remove something and can be forced.
#[derive(serde::Deserialize, Debug)]
pub struct ForceQuery {
    #[serde(default)]
    force: String,
}

impl ForceQuery {
    pub fn is_on(&self) -> bool {
        query::is_on(&self.force)
    }
}

/// The minor API version in the request's path, for behaviour that depends on it.
#[derive(Clone, Copy, Debug)]
pub struct RequestedVersion(pub u32);

/// The HTTP service for one connection.
pub type ApiService = BoxCloneSyncService<Request, Response, !>;

/// Gives a daemon its routes, and puts the checks of access around them. Must be called before the first connection.
pub fn set_routes(daemon: &Arc<DaemonState>, routes: RouteTable) {
    const UNSUPPORTED: &str = "/unsupported-api-version/{version}";
    let RouteTable { router, rules } =
        routes.permit(Method::GET, UNSUPPORTED, &[READ_ONLY]).permit(Method::HEAD, UNSUPPORTED, &[READ_ONLY]);
    let router = router
        .route(UNSUPPORTED, any(version::unsupported_version))
        .fallback(unknown)
        .method_not_allowed_fallback(unknown)
        .layer(axum::extract::DefaultBodyLimit::max(BODY_LEN_MAX))
        .layer(from_fn_with_state(daemon.clone(), node_calls::forward_for_tasks))
        .layer(from_fn_with_state(daemon.clone(), access::authorize))
        .layer(axum::Extension(Arc::<[Rule]>::from(rules)))
        .layer(map_response(version::add_common_headers))
        .layer(from_fn(run_to_completion))
        .layer(map_response(error::as_json))
        .layer(from_fn(allow_options))
        .layer(from_fn(log_request))
        .layer(from_fn(stream::drain_request_body))
        .with_state(daemon.clone());
    daemon.router.set(router).expect("a daemon gets its routes once");
}

/// Returns the API for a connection with this peer.
pub fn service(daemon: &Arc<DaemonState>, peer: Peer) -> ApiService {
    let router = daemon.router.get().expect("the daemon has set its routes").clone();
    let prepare = move |mut request: Request| {
        request.extensions_mut().insert(peer.clone());
        strip_version(request)
    };
    BoxCloneSyncService::new(MapRequestLayer::new(prepare).layer(router))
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

pub async fn unknown(uri: Uri) -> ApiError {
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
