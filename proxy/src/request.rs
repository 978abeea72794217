//! Validates a request, finds its route, and records its response.

use std::future::poll_fn;
use std::net::IpAddr;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, SystemTime};

use http::header::{AUTHORIZATION, CONNECTION, COOKIE, HOST, TRANSFER_ENCODING};
use http::request::Parts;
use http::uri::PathAndQuery;
use http::{HeaderValue, Method, Request, Response, StatusCode, Uri, Version};
use hyper::body::{Body as _, Incoming};
use skep_model::Timestamp;
use skep_model::route::{CHALLENGE_PATH, HEALTH_PATH, Route};
use tokio::time::Instant;

use crate::activity::Activity;
use crate::exchange::{Exchange, Outcome, Target};
use crate::origin::{Origin, Peer};
use crate::request_feed::{REQUEST_ID, RequestRecord, request_id, truncated};
use crate::response_body::{ResponseBody, status_response, text_response};
use crate::route_table::{Match, host_name};
use crate::routing::{ActiveRoute, Routing};
use crate::state::SharedState;
use crate::task_wait::TaskWait;
use crate::{error_page, path};

/// The time for which an HTTP/2 client may continue an upload that has already been answered.
const DISCARD_TIMEOUT: Duration = Duration::from_secs(2);

/// The status that nginx logs for a request whose client has left before the response.
const CLIENT_CLOSED_REQUEST: u16 = 499;

/// Logs a request when it is dropped, which also happens if the client gives up.
struct LoggedRequest<'a> {
    state: &'a SharedState,
    started: Instant,
    wait: TaskWait,
    id: &'a HeaderValue,
    client: IpAddr,
    method: Method,
    host: &'a str,
    uri: &'a Uri,
    logs_query: bool,
    has_credentials: bool,
    route: Option<&'a ActiveRoute>,
    is_start_page: bool,
    status: u16,
    is_from_task: bool,
}

impl<'a> LoggedRequest<'a> {
    fn set_route(&mut self, active: &'a ActiveRoute, path: &str) {
        self.route = Some(active);
        self.is_start_page = path.trim_end_matches('/') == active.as_ref().path.trim_end_matches('/');
    }

    fn set_response(&mut self, response: &Response<ResponseBody>) {
        self.status = response.status().as_u16();
        self.is_from_task = response.body().is_from_task();
        if let Some(route) = self.counted_route() {
            route.counters.record(response.status(), self.started.elapsed());
        }
    }

    /// Returns the route whose metrics count this request. Maintenance pages are not counted.
    fn counted_route(&self) -> Option<&'a ActiveRoute> {
        let is_answered_by_proxy = self.status != CLIENT_CLOSED_REQUEST && !self.is_from_task;
        self.route.filter(|route| route.pause().is_none() || !is_answered_by_proxy)
    }
}

impl Drop for LoggedRequest<'_> {
    fn drop(&mut self) {
        let uri = self.uri;
        if uri.path() == HEALTH_PATH {
            return;
        }
        let target = uri.path_and_query().filter(|_| self.logs_query).map_or_else(|| uri.path(), PathAndQuery::as_str);
        let address =
            self.counted_route().map(AsRef::as_ref).map_or(["", ""], |route: &Route| [&route.host, &route.path]);
        let (time, latency) = (Timestamp::from_system(SystemTime::now()), self.started.elapsed());
        let task_wait = self.wait.elapsed();
        self.state.feed.publish(|buffers| RequestRecord {
            time,
            id: buffers.join([self.id.to_str().unwrap_or_default()]),
            client: self.client,
            method: buffers.join([truncated(self.method.as_str())]),
            host: buffers.join([truncated(self.host)]),
            path: buffers.join([truncated(target)]),
            status: self.status,
            latency,
            service: buffers.join([self.route.map_or("", |route| &route.service)]),
            counts_for_release: self.route.is_some_and(|route| route.pause().is_none() && !route.as_ref().no_rollback),
            is_from_task: self.is_from_task,
            is_start_page: self.is_start_page,
            has_query: uri.query().is_some(),
            route: buffers.join(address),
            task_wait,
            has_credentials: self.has_credentials,
        });
    }
}

/// The properties of a client's connection that its requests need.
pub(crate) struct Client {
    pub(crate) state: Arc<SharedState>,
    /// The index of the thread that serves the connection.
    pub(crate) thread: usize,
    pub(crate) peer: Peer,
    /// The name in the TLS handshake, which is empty if the client sent none. `None` for plain HTTP.
    pub(crate) tls_name: Option<String>,
    pub(crate) activity: Activity,
    /// The result of the connection's `FramingCheck`, which sees each request before hyper does.
    pub(crate) sent_ambiguous_length: AtomicBool,
}

impl Client {
    pub(crate) async fn handle(self: Arc<Self>, request: Request<Incoming>) -> Result<Response<ResponseBody>, !> {
        let started = Instant::now();
        let (mut head, body) = request.into_parts();
        let has_body = !body.is_end_stream();
        let open_request = self.activity.begin_request(head.version, has_body);
        let routing = self.state.routing.load_full();
        let origin = Origin::new(&head.headers, &self.peer, self.tls_name.is_some(), &routing.trusted_proxies);
        let authority = authority(&head);
        let host = authority.as_ref().and_then(|authority| host_name(authority.to_str().ok()?));
        let is_browser = error_page::accepts_html(&head.headers);
        let id = request_id(head.headers.get(REQUEST_ID).filter(|_| origin.is_peer_trusted));
        let mut body = Some(body);
        let uri = head.uri.clone();
        let mut logged = LoggedRequest {
            state: &self.state,
            started,
            wait: TaskWait::default(),
            id: &id,
            client: origin.address,
            method: head.method.clone(),
            host: host.as_deref().unwrap_or_default(),
            uri: &uri,
            logs_query: routing.logs_queries,
            has_credentials: head.headers.contains_key(COOKIE) || head.headers.contains_key(AUTHORIZATION),
            route: None,
            is_start_page: false,
            status: CLIENT_CLOSED_REQUEST,
            is_from_task: false,
        };
        let outcome = match (&authority, &host, path::normalize(uri.path())) {
            _ if !self.has_plain_length(&head) => Err(StatusCode::BAD_REQUEST),
            // Load balancers send their own name, an address, or no host at all.
            _ if uri.path() == HEALTH_PATH && routing.is_withdrawn => Err(StatusCode::SERVICE_UNAVAILABLE),
            _ if uri.path() == HEALTH_PATH => Ok(text_response(StatusCode::OK, "ok\n")),
            (Some(_), Some(_), Some(_)) if head.method == Method::CONNECT => Err(StatusCode::METHOD_NOT_ALLOWED),
            (Some(_), Some(_), Some(path)) if let Some(answer) = answer_challenge(&routing, &path) => answer,
            (Some(authority), Some(host), Some(path)) => match self.find_route(&routing, origin, host, &uri, &path) {
                Ok((active, path_and_query)) => {
                    logged.set_route(active, &path);
                    let target = Target { authority, host, path_and_query };
                    let peer = &self.peer;
                    let thread = self.thread;
                    let exchange = Exchange {
                        active,
                        target: &target,
                        peer,
                        origin,
                        id: &id,
                        state: &self.state,
                        thread,
                        wait: &logged.wait,
                    };
                    exchange.respond(&mut head, &mut body).await
                }
                Err(status) => Err(status),
            },
            _ => Err(StatusCode::BAD_REQUEST),
        };
        if let Some(body) = body.filter(|_| has_body && head.version == Version::HTTP_2) {
            tokio::spawn(tokio::time::timeout(DISCARD_TIMEOUT, discard(body)));
        }
        let mut response = outcome.unwrap_or_else(status_response);
        if is_browser {
            routing.error_pages.replace_text(&mut response);
        }
        let status = response.status();
        logged.set_response(&response);
        let leaves_body_unread = has_body && !response.body().is_from_task();
        let is_last = leaves_body_unread || self.state.is_draining();
        if is_last && head.version != Version::HTTP_2 && status != StatusCode::SWITCHING_PROTOCOLS {
            response.headers_mut().insert(CONNECTION, HeaderValue::from_static("close"));
        }
        if head.method == Method::HEAD && !response.body().is_from_task() {
            *response.body_mut() = ResponseBody::default();
        }
        response.body_mut().request = Some(open_request);
        response.body().expect_read();
        Ok(response)
    }

    /// Returns whether the body has either no transfer coding, or only `chunked` and no length.
    /// hyper itself refuses conflicting `Content-Length` headers.
    fn has_plain_length(&self, head: &Parts) -> bool {
        let mut codings = head.headers.get_all(TRANSFER_ENCODING).iter();
        let Some(coding) = codings.next() else { return true };
        coding.as_bytes().eq_ignore_ascii_case(b"chunked")
            && codings.next().is_none()
            && !self.sent_ambiguous_length.load(Ordering::Relaxed)
    }

    /// Returns the route for the normalized `path` of `uri`, and the path and query for its tasks.
    fn find_route<'a>(
        &self,
        routing: &'a Routing,
        origin: Origin,
        host: &str,
        uri: &Uri,
        path: &str,
    ) -> Result<(&'a ActiveRoute, PathAndQuery), StatusCode> {
        // Load balancers use one connection for all hosts, and do not repeat a request after a 421.
        if !origin.is_peer_trusted && self.is_misdirected(routing, host) {
            return Err(StatusCode::MISDIRECTED_REQUEST);
        }
        let active = match routing.routes.find(host, path) {
            Match::Route(route) if route.as_ref().http_only && self.tls_name.is_some() => Err(StatusCode::NOT_FOUND),
            Match::Route(route) => Ok(route),
            Match::Ambiguous => Err(StatusCode::BAD_REQUEST),
            Match::None => Err(StatusCode::NOT_FOUND),
        }?;
        let neighbours = routing.routes.of_host(host).filter(|&other| !std::ptr::eq(other, active));
        let forwarded = path::forwarded(uri.path(), path, active.as_ref(), neighbours.map(AsRef::as_ref));
        Ok((active, forwarded.and_then(|path| with_path(uri, path)).ok_or(StatusCode::BAD_REQUEST)?))
    }

    /// Returns whether the client has asked for another certificate than that of `host`. Browsers use
    /// a connection for all names in its certificate. After a 421, they open a new one.
    fn is_misdirected(&self, routing: &Routing, host: &str) -> bool {
        let Some(tls_name) = self.tls_name.as_deref().filter(|&name| name != host && !name.is_empty()) else {
            return false;
        };
        let certificates = routing.certificate(tls_name).zip(routing.certificate(host));
        !certificates.is_some_and(|(presented, needed)| Arc::ptr_eq(presented, needed))
    }
}

/// Reads a body that is not needed. Dropping it at once would reset the stream, and some clients,
/// such as curl 7, would then report an error instead of the response.
async fn discard(mut body: Incoming) {
    while let Some(Ok(_)) = poll_fn(|cx| Pin::new(&mut body).poll_frame(cx)).await {}
}

/// Returns the host and port that a request asks for, unless it names none or different ones.
fn authority(head: &Parts) -> Option<HeaderValue> {
    let mut headers = head.headers.get_all(HOST).iter();
    match (head.uri.authority().map(http::uri::Authority::as_str), headers.next(), headers.next()) {
        (None, Some(header), None) => Some(header.clone()),
        (Some(in_uri), None, _) => in_uri.try_into().ok(),
        (Some(in_uri), Some(header), None) => {
            (host_name(header.to_str().ok()?) == host_name(in_uri)).then(|| header.clone())
        }
        (None, None, _) | (_, _, Some(_)) => None,
    }
}

/// Returns `path` with the query of `uri`.
fn with_path(uri: &Uri, path: &str) -> Option<PathAndQuery> {
    match (uri.path_and_query(), uri.query()) {
        (Some(original), _) if original.path() == path && original.as_str().starts_with('/') => Some(original.clone()),
        (_, Some(query)) => format!("{path}?{query}").try_into().ok(),
        (_, None) => path.try_into().ok(),
    }
}

/// Answers an HTTP-01 challenge. Unknown tokens may belong to the application.
fn answer_challenge(routing: &Routing, path: &str) -> Option<Outcome> {
    let token = path.strip_prefix(CHALLENGE_PATH)?;
    routing.challenges.get(token).map(|answer| Ok(text_response(StatusCode::OK, answer.clone())))
}
