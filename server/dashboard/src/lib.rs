//! The dashboard: web pages that show the cluster, served by each manager.
//!
//! - `guard` checks each request, and `login` starts and ends sessions. `budget` limits anonymous clients.
//! - `snapshot` keeps the state that all visitors share, `pages` renders it, and `live` sends the changes
//!   through `push`.
//! - `actions`, `logs` and `terminal` call the API as the visitor, so its rules and its audit log apply.

mod actions;
mod api;
mod assets;
mod budget;
mod guard;
mod live;
mod login;
mod logs;
mod pages;
mod push;
mod site_map;
mod snapshot;
mod terminal;
mod visitor;

use std::sync::Arc;
use std::time::Duration;

use axum::Router;
use axum::body::Body;
use axum::extract::{DefaultBodyLimit, Request};
use axum::http::header;
use axum::middleware::{from_fn_with_state, map_response};
use axum::response::Response;
use axum::routing::{get, post};
use budget::ConnectionBudget;
use guard::Entrance;
use hyper::server::conn::http1;
use hyper_util::rt::{TokioIo, TokioTimer};
use skep_http::{BrowserConnection, DaemonState, Peer};
use skep_manager::transport::AnonymousPeers;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::UnixListener;
use tokio::sync::{Semaphore, mpsc};
use tower::ServiceExt as _;

/// Maximum number of connections to the socket for users. Further ones wait. Anonymous clients can
/// only use half of them.
const CONNECTIONS_MAX: usize = 1024;
/// The time for which a connection may wait for its next request.
const HEADER_TIMEOUT: Duration = Duration::from_secs(120);
/// The delay after a connection could not be accepted, usually for lack of file descriptors.
const ACCEPT_DELAY: Duration = Duration::from_millis(100);
/// Maximum size of the form for a login. Larger ones get status 413.
const LOGIN_LEN_MAX: usize = 4096;
/// The starts of the paths that belong to the API, even if the request has no token.
const API_PREFIXES: [&str; 3] = ["/v1.", "/_ping", "/skep/v1/"];

/// The state that all handlers share.
struct Shared {
    daemon: Arc<DaemonState>,
    snapshots: snapshot::Snapshots,
}

type State = axum::extract::State<Arc<Shared>>;

/// The server of the dashboard.
#[derive(Clone, Debug)]
pub struct Dashboard {
    daemon: Arc<DaemonState>,
    router: Router,
    anonymous: AnonymousPeers,
}

impl Dashboard {
    #[must_use]
    pub fn new(daemon: Arc<DaemonState>) -> Self {
        let shared = Arc::new(Shared { daemon: daemon.clone(), snapshots: snapshot::Snapshots::default() });
        let router = Router::new()
            .route("/applications/{name}/differences", get(actions::differences))
            .route("/applications/{name}/rollback", post(actions::roll_back))
            .route("/audit-log", get(pages::audit::show))
            .route("/events", get(actions::events))
            .route("/history", get(pages::past::history))
            .route("/history/rows", get(pages::past::rows))
            .route("/live", get(live::follow))
            .route("/logs", get(pages::past::logs))
            .route("/metrics", get(actions::metrics))
            .route("/services/{name}/logs", get(logs::follow))
            .route("/services/{name}/restart", post(actions::restart))
            .route("/services/{name}/scale", post(actions::scale))
            .route("/services/{name}/terminal", get(terminal::show))
            .route("/terminal", get(terminal::open))
            .fallback(get(pages::show))
            .layer(from_fn_with_state(shared.clone(), guard::require_session))
            .route("/assets/{name}", get(assets::serve))
            .route("/login", get(login::show).post(login::log_in).layer(DefaultBodyLimit::max(LOGIN_LEN_MAX)))
            .route("/logout", post(login::log_out))
            .layer(from_fn_with_state(shared.clone(), guard::check_host_and_origin))
            // Git servers have no session, and name no origin.
            .route("/hooks/git/{name}", post(receive_webhook))
            .layer(map_response(guard::add_headers))
            .with_state(shared);
        Self { daemon, router, anonymous: AnonymousPeers::default() }
    }

    /// Serves the socket that anybody may open, until the daemon stops. Requests with a token go to the
    /// API. The pages are only served under the host of the dashboard's route.
    pub async fn serve_users(self, listener: UnixListener) {
        let permits = Arc::new(Semaphore::new(CONNECTIONS_MAX));
        let accept = async {
            while let Ok(permit) = permits.clone().acquire_owned().await {
                let Ok((stream, _)) = listener.accept().await else {
                    tokio::time::sleep(ACCEPT_DELAY).await;
                    continue;
                };
                let entrance = Entrance::Users { uid: stream.peer_cred().ok().map(|peer| peer.uid()) };
                let connection = self.clone().serve(stream, entrance);
                tokio::spawn(async move { (connection.await, permit) });
            }
        };
        self.daemon.stop.run_until_cancelled(accept).await;
    }

    /// Serves the connections that proxies pass on, like those of [`serve_users`](Self::serve_users), until the
    /// daemon stops. The sender limits their number.
    pub async fn serve_route(
        self,
        mut connections: mpsc::Receiver<impl AsyncRead + AsyncWrite + Unpin + Send + 'static>,
    ) {
        while let Some(Some(stream)) = self.daemon.stop.run_until_cancelled(connections.recv()).await {
            tokio::spawn(self.clone().serve(stream, Entrance::Users { uid: None }));
        }
    }

    /// Serves the connections that `skep dashboard` passes on, until the daemon stops.
    pub async fn serve_tunnels(self, mut connections: mpsc::Receiver<BrowserConnection>) {
        while let Some(Some(connection)) = self.daemon.stop.run_until_cancelled(connections.recv()).await {
            let BrowserConnection { stream, caller, host } = connection;
            tokio::spawn(self.clone().serve(stream, Entrance::Tunnel { caller, host }));
        }
    }

    async fn serve(self, stream: impl AsyncRead + AsyncWrite + Unpin + Send + 'static, entrance: Entrance) {
        let stop = self.daemon.stop.clone();
        let (budget, exhausted) = ConnectionBudget::new(self.anonymous.clone());
        let answer = move |request: Request<hyper::body::Incoming>| {
            self.clone().answer(request.map(Body::new), entrance.clone(), budget.clone())
        };
        let mut builder = http1::Builder::new();
        builder.timer(TokioTimer::new()).header_read_timeout(HEADER_TIMEOUT);
        let connection = builder.serve_connection(TokioIo::new(stream), hyper::service::service_fn(answer));
        tokio::select! {
            // A refusal is written before its connection is closed.
            biased;
            _ = stop.run_until_cancelled(connection.with_upgrades()) => {}
            () = exhausted => {}
        }
    }

    async fn answer(self, request: Request, entrance: Entrance, budget: ConnectionBudget) -> Result<Response, !> {
        let headers = request.headers().clone();
        let is_known = || guard::is_known(&self.daemon, &entrance, &headers);
        let response = async {
            let Ok(response) = self.clone().route(request, entrance.clone()).await;
            response
        };
        Ok(budget.run(&headers, is_known, response).await)
    }

    /// Passes a request to the API or to the pages.
    async fn route(self, mut request: Request, entrance: Entrance) -> Result<Response, !> {
        let has_token =
            request.headers().get(header::AUTHORIZATION).is_some_and(|it| it.as_bytes().starts_with(b"Bearer skep_"));
        let is_for_api = has_token || API_PREFIXES.iter().any(|prefix| request.uri().path().starts_with(prefix));
        if let (Entrance::Users { uid }, true) = (&entrance, is_for_api) {
            return skep_http::service(&self.daemon, Peer::Anonymous { uid: *uid }).oneshot(request).await;
        }
        request.extensions_mut().insert(entrance);
        self.router.oneshot(request).await
    }
}

async fn receive_webhook(state: State, name: axum::extract::Path<String>, request: Request) -> Response {
    let (head, body) = request.into_parts();
    skep_git::webhook(&state.daemon, name.0, &head.headers, body).await
}
