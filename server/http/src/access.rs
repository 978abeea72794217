//! Finds out who sends a request, checks it against the user's role, and records it.
//!
//! - `peer` identifies the caller.
//! - `rules` has the table of the routes that viewers, deployers and the read-only socket may use, and
//!   `redaction` removes from responses what they may not see. The leader checks the changes themselves.
//! - `previews` narrows that table for the deployers that only have previews.
//! - `audit` writes and reads the audit log.
//! - `connections` and `sessions` bring clients and browsers to the API.

pub mod audit;
mod changes;
pub mod connections;
pub mod peer;
mod previews;
mod redaction;
pub mod rules;
pub mod sessions;

use axum::body::Body;
use axum::extract::{FromRequestParts as _, MatchedPath, RawPathParams, Request};
use axum::http::request::Parts;
use axum::http::{StatusCode, header};
use axum::middleware::Next;
use axum::response::{IntoResponse as _, Response};
use futures::StreamExt as _;
use hyper::body::Body as _;
use peer::Peer;
pub use redaction::EventFilter;
use redaction::LimitedClient;
use serde_json::Value;

use skep_model::history::{EventKind, HistoryEvent};
use skep_model::user::Role;

use crate::caller::{Caller, Identity};
use crate::json::{JsonText as _, ParsedBody, unreadable_body};
use crate::{ApiError, BODY_LEN_MAX, State};

/// The ends of the paths whose subject is in the body.
const NAMED_BY_BODY: [&str; 10] = [
    "/alerts",
    "/create",
    "/down",
    "/up",
    "/users",
    "/v1/reboots",
    "/volume-acceptances",
    "/volume-failovers",
    "/volume-recoveries",
    "/volume-removals",
];

/// The parts of a request that decide whether it is allowed, and how it is recorded.
struct Call {
    head: Parts,
    /// The pattern of the route, such as `/services/{id}`. Empty if no route matches.
    route: String,
    /// The values of the pattern's parameters, decoded.
    params: Vec<String>,
    /// The reason why [`body`](Self::body) is missing although it was read.
    body_error: Option<String>,
}

impl Call {
    /// Returns the call without its body, and the body.
    async fn read_head(request: Request) -> (Self, Body) {
        let (mut head, body) = request.into_parts();
        let route = head.extensions.get::<MatchedPath>().map(|path| path.as_str().to_owned()).unwrap_or_default();
        let params = RawPathParams::from_request_parts(&mut head, &()).await;
        let params = params.iter().flatten().map(|(_, value)| value.to_owned()).collect();
        (Self { head, route, params, body_error: None }, body)
    }

    /// Returns the call, and the body that the handler still has to read. Parses a body that describes a command or a
    /// new object.
    async fn read(request: Request) -> Result<(Self, Body), ApiError> {
        let (mut call, body) = Self::read_head(request).await;
        let path = call.head.uri.path();
        let is_named = NAMED_BY_BODY.iter().any(|end| path.ends_with(end));
        if !(path.ends_with("/exec") || path.ends_with("/run") || is_named && !path.contains("/images/")) {
            return Ok((call, body));
        }
        let bytes = axum::body::to_bytes(body, BODY_LEN_MAX)
            .await
            .map_err(|error| ApiError::bad_request(unreadable_body(&error)))?;
        match bytes.to_value() {
            Ok(value) => drop(call.head.extensions.insert(ParsedBody(value))),
            Err(error) => call.body_error = Some(error.to_string()),
        }
        Ok((call, bytes.into()))
    }

    fn body(&self) -> Option<&Value> {
        self.head.extensions.get().map(|ParsedBody(value)| value)
    }

    fn param(&self) -> &str {
        self.params.first().map_or("", String::as_str)
    }
}

/// The middleware around all routes.
pub(super) async fn authorize(state: State, request: Request, next: Next) -> Response {
    let peer = request.extensions().get::<Peer>().cloned().unwrap_or(Peer::Anonymous { uid: None });
    if matches!(peer, Peer::ReadOnly) {
        // Such a client changes nothing, and must not push other entries out of the audit log.
        let (call, body) = Call::read_head(request).await;
        return serve_limited(&state, LimitedClient::ReadOnlySocket, call, body, next).await.into_response();
    }
    let is_change = !request.method().is_safe();
    let read = async {
        let caller = peer.identify(&state, request.headers(), is_change).await?;
        Ok::<_, ApiError>((caller, Call::read(request).await?))
    };
    let (caller, (call, body)) = match read.await {
        Ok(read) => read,
        Err(error) => return error.into_response(),
    };
    let action = audit::describe(&state, &call).await;
    let mut entry = action.map(|action| caller.entry(action));
    let application = if entry.is_some() { audit::history_subject(&state, &call).await } else { None };
    let before = changes::Before::read(&state, &call.route, call.param()).await;
    let response = serve(&state, &peer, caller, call, body, next).await.into_response();
    if let (Some(entry), Some(before)) = (&mut entry, before.filter(|_| response.status().is_success())) {
        entry.changes = before.changes(&state).await.unwrap_or_default();
    }
    match (entry, peer) {
        // The manager has recorded the request, with its user.
        (Some(entry), Peer::Manager) => tracing::info!(entry.action, "served a request of a manager"),
        (Some(entry), _) => {
            let status = response.status();
            let write = move || {
                if let Some(application) = application.filter(|_| status.as_u16() < 400) {
                    let text = format!("{}: {}", entry.user, entry.action);
                    let event = HistoryEvent::new(entry.time, EventKind::Command, text);
                    state.history.add([HistoryEvent { application, ..event }]);
                }
                audit::record(&state, entry, status);
            };
            one_at_a_time(write).await;
        }
        (None, _) => {}
    }
    response
}

/// Runs a short write on this thread. If the disk hangs, further writes wait without taking the runtime's other threads.
async fn one_at_a_time(write: impl FnOnce() + Send + 'static) {
    static TURN: tokio::sync::Mutex<()> = tokio::sync::Mutex::const_new(());
    if let Ok(_turn) = TURN.try_lock() {
        return write();
    }
    // The task also writes if the client leaves.
    let writing = tokio::spawn(async {
        let _turn = TURN.lock().await;
        write();
    });
    drop(writing.await);
}

async fn serve(
    state: &State,
    peer: &Peer,
    caller: Caller,
    mut call: Call,
    body: Body,
    next: Next,
) -> Result<Response, ApiError> {
    let is_direct = matches!(peer, Peer::Anonymous { .. });
    // Only a connection that belongs to one user can be closed when that user is removed.
    if is_direct && call.head.headers.contains_key(header::UPGRADE) && call.route != connections::ROUTE {
        return Err(ApiError::bad_request(format!("send this request through POST {}", connections::ROUTE)));
    }
    call.head.extensions.insert(caller.clone());
    let response = match &caller.identity {
        Identity::User(user) if user.spec.role != Role::Admin => {
            serve_limited(state, LimitedClient::User(user), call, body, next).await?
        }
        Identity::User(_) | Identity::Root => {
            call.head.extensions.insert(EventFilter::ALL);
            next.run(Request::from_parts(call.head, body)).await
        }
    };
    let is_stream =
        response.body().size_hint().exact().is_none() && response.status() != StatusCode::SWITCHING_PROTOCOLS;
    if !(is_direct && is_stream) {
        return Ok(response);
    }
    let revoked = peer::revocation(state.0.clone(), caller.principal());
    Ok(response.map(|body| Body::from_stream(body.into_data_stream().take_until(revoked))))
}

/// Serves a request if the table allows it, and filters the response.
async fn serve_limited(
    state: &State,
    client: LimitedClient<'_>,
    mut call: Call,
    body: Body,
    next: Next,
) -> Result<Response, ApiError> {
    let mut redaction = rules::check(state, client, &call).await?;
    if let LimitedClient::User(user) = client
        && user.spec.previews_only
        && rules::is_for_viewers(&call)
    {
        redaction = previews::check(&*state.swarm.manager().await?.read().await?, user, &call)?.unwrap_or(redaction);
    }
    call.head.extensions.insert(EventFilter::PUBLIC);
    let response = next.run(Request::from_parts(call.head, body)).await;
    if !response.status().is_success() {
        return Ok(response);
    }
    redaction.apply(state, client, response).await
}
