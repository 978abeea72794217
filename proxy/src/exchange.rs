//! Serves a request whose route is known: checks access, forwards it, and adapts the response.

use std::net::Ipv4Addr;

use http::header::{
    CONTENT_LENGTH, COOKIE, EXPECT, HOST, LOCATION, RETRY_AFTER, SET_COOKIE, TE, TRAILER, TRANSFER_ENCODING, UPGRADE,
    WWW_AUTHENTICATE,
};
use http::request::Parts;
use http::uri::{PathAndQuery, Scheme};
use http::{HeaderMap, HeaderName, HeaderValue, Method, Request, Response, StatusCode, Uri, Version};
use hyper::body::{Body as _, Incoming};
use hyper::upgrade::OnUpgrade;
use skep_model::route::Route;
use skep_model::target;
use tokio::time::Instant;

use crate::basic_auth::Refusal;
use crate::client_limits::{CountedRequest, RetryAfter};
use crate::compression::{self, Encoder};
use crate::origin::{self, Origin, Peer};
use crate::request_body::RequestBody;
use crate::response_body::{ResponseBody, status_response};
use crate::routing::{ActiveRoute, AuthService, RouteOptions};
use crate::state::SharedState;
use crate::targets::RouteTargets;
use crate::task_wait::TaskWait;
use crate::tasks::{Lease, Preference, TaskSet};
use crate::upstream::Upstream;
use crate::{entity_tag, error_page, headers, tunnel};

const FORWARDED_METHOD: HeaderName = HeaderName::from_static("x-forwarded-method");
const FORWARDED_URI: HeaderName = HeaderName::from_static("x-forwarded-uri");
const FORWARDED_PREFIX: HeaderName = HeaderName::from_static("x-forwarded-prefix");
/// The usual number of headers that the proxy adds to a request.
const ADDED_HEADERS: usize = 8;

/// A response, or the status of the proxy's error page.
pub(crate) type Outcome = Result<Response<ResponseBody>, StatusCode>;

/// The address that a request asks for.
pub(crate) struct Target<'a> {
    /// The host as the client wrote it, possibly with a port.
    pub(crate) authority: &'a HeaderValue,
    /// The name in `authority`, in lower case.
    pub(crate) host: &'a str,
    /// The path and the query that tasks get. The path starts with the route's.
    pub(crate) path_and_query: PathAndQuery,
}

/// One request to a route.
pub(crate) struct Exchange<'a> {
    pub(crate) active: &'a ActiveRoute,
    pub(crate) target: &'a Target<'a>,
    pub(crate) peer: &'a Peer,
    pub(crate) origin: Origin,
    /// The value of `X-Request-Id`, which is also in the request log.
    pub(crate) id: &'a HeaderValue,
    pub(crate) state: &'a SharedState,
    pub(crate) thread: usize,
    pub(crate) wait: &'a TaskWait,
}

impl Exchange<'_> {
    /// Takes `body` if it sends the request to a task.
    pub(crate) async fn respond(&self, head: &mut Parts, body: &mut Option<Incoming>) -> Outcome {
        let route = self.route();
        if !route.http_only && !self.origin.is_https {
            return redirect(format!("https://{}{}", self.target.host, self.target.path_and_query));
        }
        let options = self.active.options.as_ref().map_err(|_| StatusCode::SERVICE_UNAVAILABLE)?;
        let admitted = options.limits.as_ref().map(|limits| limits.try_admit(self.origin.address, Instant::now()));
        let mut response = match admitted.transpose() {
            Ok(mut counted) => {
                let mut response = self.serve(options, head, body, &mut counted).await.unwrap_or_else(status_response);
                response.body_mut().counted = counted;
                response
            }
            Err(delay) => too_many_requests(&delay),
        };
        options.response_headers.apply(response.headers_mut());
        if let Some(host) = self.active.preview_host() {
            crate::previews::keep_cookies_within(host, response.headers_mut());
        }
        Ok(response)
    }

    fn route(&self) -> &Route {
        self.active.as_ref()
    }

    /// Takes `counted` if the request becomes a tunnel.
    async fn serve(
        &self,
        options: &RouteOptions,
        head: &mut Parts,
        body: &mut Option<Incoming>,
        counted: &mut Option<CountedRequest>,
    ) -> Outcome {
        let route = self.route();
        if !route.allow.is_empty() && !origin::is_in(&route.allow, self.origin.address) {
            return Err(StatusCode::FORBIDDEN);
        }
        if let Some(pause) = self.active.pause().filter(|pause| !origin::is_in(&pause.allow, self.origin.address)) {
            return Ok(error_page::maintenance(pause));
        }
        let upgrade = headers::upgrade(&head.headers).filter(|_| body.as_ref().is_none_or(Incoming::is_end_stream));
        let upgrade = upgrade.and_then(|protocol| Some((protocol, head.extensions.remove::<OnUpgrade>()?)));
        let accepts_trailers = headers::has_item(&head.headers, &TE, "trailers");
        self.clean_headers(&mut head.headers);
        if let Some(users) = &options.users
            && let Err(refusal) = Box::pin(users.check(&head.headers, self.origin.address)).await
        {
            return match refusal {
                Refusal::WrongCredentials => self.ask_for_password(),
                Refusal::TooManyAttempts(delay) => Ok(too_many_requests(&delay)),
            };
        }
        // Other previews may have the same password.
        if options.users.is_some() && self.active.preview_host().is_some() {
            head.headers.remove(http::header::AUTHORIZATION);
        }
        if let Some(service) = &options.auth_service
            && let Some(refusal) = Box::pin(self.ask_auth_service(service, head)).await?
        {
            return Ok(refusal);
        }
        match route.redirect.as_str() {
            "" => {}
            url if url.contains("://") => return redirect(url.to_owned()),
            host => return redirect(format!("{}://{host}{}", self.origin.scheme(), self.target.path_and_query)),
        }
        let is_grpc = head.version == Version::HTTP_2 && headers::is_grpc(&head.headers);
        let accepts_gzip = route.compress && compression::is_accepted(&head.headers);
        let may_compress = accepts_gzip && head.method != Method::HEAD;
        // Clients keep their tags after a route has stopped compressing, so this applies to all routes.
        let cached = entity_tag::translate_conditions(&head.method, &mut head.headers, accepts_gzip);
        let sticky = self.sticky_task(&head.headers);
        let mut request = self.task_request(options, head, body, is_grpc)?;
        if request.headers().contains_key(TRANSFER_ENCODING)
            && let Some(len) = Box::pin(request.body_mut().read_ahead()).await?
        {
            request.headers_mut().remove(TRANSFER_ENCODING);
            request.headers_mut().insert(CONTENT_LENGTH, len.into());
        }
        if accepts_trailers {
            request.headers_mut().insert(TE, HeaderValue::from_static("trailers"));
        }
        if let Some((protocol, _)) = &upgrade {
            headers::set_upgrade(request.headers_mut(), protocol.clone());
        }
        let mut upstream = self.upstream(&self.active.tasks, &self.active.targets, is_grpc, sticky);
        let mut built_for = route.target();
        let adapt = |request: &mut Request<RequestBody>, target| {
            if std::mem::replace(&mut built_for, target) == target { Ok(()) } else { self.retarget(request, target) }
        };
        self.wait.start();
        let (mut response, lease) = upstream.send(request, adapt).await?;
        if !route.sticky_cookie.is_empty() && sticky != Some(lease.task.address) {
            response.headers_mut().append(SET_COOKIE, self.sticky_cookie(&lease)?);
        }
        if response.status() == StatusCode::NOT_MODIFIED && cached.has_compressed(response.headers()) {
            compression::adapt_not_modified(response.headers_mut());
        }
        match upgrade {
            Some((protocol, client)) if response.status() == StatusCode::SWITCHING_PROTOCOLS => {
                self.start_tunnel(response, lease, &protocol, client, counted.take())
            }
            Some(_) | None => {
                // Browsers open such a stream again by themselves. A stream that answers a POST has an end.
                let is_endless = head.method == Method::GET && headers::is_event_stream(response.headers());
                let mut response = self.client_response(response, lease, may_compress)?;
                if is_endless {
                    response.body_mut().end_with_last_task();
                }
                Ok(response)
            }
        }
    }

    /// Removes the headers that applications must not get from a client, and adds the proxy's.
    fn clean_headers(&self, headers: &mut HeaderMap) {
        headers::remove_hop_by_hop(headers, origin::describes_origin);
        // hyper answers `Expect` when the body is first read, and trailers are not forwarded.
        headers.remove(EXPECT);
        headers.remove(TRAILER);
        // HTTP/2 clients send each cookie in a separate header (RFC 9113, section 8.2.3).
        headers::join(headers, COOKIE, "; ");
        // Grow the map once for all headers that the proxy adds. This only fails beyond hyper's limit on their number.
        let _ = headers.try_reserve(ADDED_HEADERS);
        headers.insert(HOST, self.target.authority.clone());
        headers.insert(crate::request_feed::REQUEST_ID, self.id.clone());
        self.origin.set_headers(headers, self.peer, self.target.authority);
    }

    fn ask_for_password(&self) -> Outcome {
        let challenge = format!("Basic realm=\"{}\", charset=\"UTF-8\"", self.route().address());
        let mut response = status_response(StatusCode::UNAUTHORIZED);
        response.headers_mut().insert(WWW_AUTHENTICATE, header_value(challenge)?);
        Ok(response)
    }

    /// Returns the service's response if it refuses the request. Otherwise, copies its headers into
    /// the request.
    async fn ask_auth_service(
        &self,
        service: &AuthService,
        head: &mut Parts,
    ) -> Result<Option<Response<ResponseBody>>, StatusCode> {
        service.headers.iter().for_each(|name| headers::remove_all_spellings(&mut head.headers, name));
        let mut check = Request::new(RequestBody::default());
        *check.uri_mut() = service.uri.clone();
        *check.headers_mut() = head.headers.clone();
        *check.extensions_mut() = head.extensions.clone();
        check.headers_mut().remove(CONTENT_LENGTH);
        check.headers_mut().insert(FORWARDED_METHOD, header_value(head.method.to_string())?);
        check.headers_mut().insert(FORWARDED_URI, header_value(self.target.path_and_query.to_string())?);
        // The service chooses its rules by host, so this must be the host that selected the route.
        let host = header_value(self.target.host.to_owned())?;
        check.headers_mut().insert(HOST, host.clone());
        check.headers_mut().insert(origin::FORWARDED_HOST, host);
        let mut upstream = self.upstream(&service.tasks, &service.targets, false, None);
        self.wait.start();
        let (response, lease) = upstream.send(check, |_, _| Ok(())).await?;
        if !response.status().is_success() {
            return self.client_response(response, lease, false).map(Some);
        }
        for name in &service.headers {
            for value in response.headers().get_all(name) {
                head.headers.append(name, value.clone());
            }
        }
        Ok(None)
    }

    fn upstream<'a>(
        &'a self,
        tasks: &'a TaskSet,
        targets: &'a RouteTargets,
        is_http2: bool,
        sticky: Option<Ipv4Addr>,
    ) -> Upstream<'a> {
        Upstream {
            tasks,
            targets,
            host: self.target.host,
            is_http2,
            preference: Preference { sticky, failed: None },
            timeouts: self.active.timeouts,
            task_timeout: self.state.timeouts.task,
            routing: &self.state.routing,
            thread: self.thread,
        }
    }

    /// Builds the request for the task. Takes the headers out of `head`.
    fn task_request(
        &self,
        options: &RouteOptions,
        head: &mut Parts,
        body: &mut Option<Incoming>,
        is_grpc: bool,
    ) -> Result<Request<RequestBody>, StatusCode> {
        let route = self.route();
        let allowed_bytes = route.max_body.map_or(u64::MAX, |size| u64::try_from(size.0).unwrap_or(0));
        let body =
            body.take_if(|body| body.size_hint().lower() <= allowed_bytes).ok_or(StatusCode::PAYLOAD_TOO_LARGE)?;
        let mut headers = std::mem::take(&mut head.headers);
        // Use the length that hyper has parsed, not the client's header. This prevents request smuggling.
        match body.size_hint().exact() {
            Some(0) if !headers.contains_key(CONTENT_LENGTH) => None,
            Some(len) => headers.insert(CONTENT_LENGTH, len.into()),
            None if is_grpc || body.is_end_stream() => headers.remove(CONTENT_LENGTH),
            None => headers.insert(TRANSFER_ENCODING, HeaderValue::from_static("chunked")),
        };
        let path_and_query = self.task_path(route.strip_prefix, &mut headers)?;
        options.request_headers.apply(&mut headers);
        // The client of a streaming call may be silent for a long time, as with a WebSocket.
        let idle_timeout = if is_grpc { self.active.timeouts.stream_idle } else { self.active.timeouts.client_idle };
        let mut request = Request::new(RequestBody::new(body, allowed_bytes, idle_timeout, self.wait));
        *request.method_mut() = head.method.clone();
        *request.uri_mut() = if is_grpc {
            *request.version_mut() = Version::HTTP_2;
            let authority = headers.remove(HOST).unwrap_or_else(|| self.target.authority.clone());
            let uri = Uri::builder()
                .scheme(if route.container_https { "https" } else { "http" })
                .authority(authority.as_bytes())
                .path_and_query(path_and_query);
            uri.build().map_err(|_| StatusCode::BAD_REQUEST)?
        } else {
            path_and_query.into()
        };
        *request.headers_mut() = headers;
        // hyper keeps the original case of header names there.
        *request.extensions_mut() = std::mem::take(&mut head.extensions);
        Ok(request)
    }

    /// Returns the path and the query for a task. If that lacks the route's path, adds a header with it.
    fn task_path(&self, strips_prefix: bool, headers: &mut HeaderMap) -> Result<PathAndQuery, StatusCode> {
        let whole = &self.target.path_and_query;
        let prefix = &self.route().path;
        if !strips_prefix {
            return Ok(whole.clone());
        }
        headers.insert(FORWARDED_PREFIX, header_value(prefix.clone())?);
        let rest = &whole.as_str()[prefix.len()..];
        format!("/{}", rest.trim_prefix('/')).try_into().map_err(|_| StatusCode::BAD_REQUEST)
    }

    /// Changes a request for a task whose version has other settings.
    fn retarget(&self, request: &mut Request<RequestBody>, target: target::Target) -> Result<(), StatusCode> {
        request.headers_mut().remove(FORWARDED_PREFIX);
        let mut uri = request.uri().clone().into_parts();
        uri.path_and_query = Some(self.task_path(target.strip_prefix, request.headers_mut())?);
        uri.scheme = uri.scheme.map(|_| if target.https { Scheme::HTTPS } else { Scheme::HTTP });
        *request.uri_mut() = Uri::from_parts(uri).map_err(|_| StatusCode::BAD_REQUEST)?;
        if let Ok(options) = &self.active.options {
            options.request_headers.apply(request.headers_mut());
        }
        Ok(())
    }

    fn sticky_task(&self, headers: &HeaderMap) -> Option<Ipv4Addr> {
        let name = Some(&self.route().sticky_cookie).filter(|name| !name.is_empty())?;
        headers::cookies(headers, name).find_map(|value| self.active.tasks.find_sticky(self.active.service_id, value))
    }

    fn sticky_cookie(&self, lease: &Lease) -> Result<HeaderValue, StatusCode> {
        let Route { sticky_cookie: name, path, .. } = self.route();
        let value = lease.task.sticky_value(self.active.service_id);
        let path = if path.is_empty() { "/" } else { path };
        let secure = if self.origin.is_https { "; Secure" } else { "" };
        header_value(format!("{name}={value}; Path={path}; HttpOnly; SameSite=Lax{secure}"))
    }

    fn client_response(&self, response: Response<Incoming>, lease: Lease, may_compress: bool) -> Outcome {
        let (mut head, body) = response.into_parts();
        if head.status.is_informational() {
            return Err(StatusCode::BAD_GATEWAY);
        }
        head.version = Version::HTTP_11;
        headers::remove_hop_by_hop(&mut head.headers, |_| false);
        // hyper accepts a length that is repeated, but many clients do not.
        if headers::items(&head.headers, &CONTENT_LENGTH).nth(1).is_some() {
            head.headers.remove(CONTENT_LENGTH);
        }
        let encoder = match self.route().compress {
            true => Encoder::negotiate(may_compress, head.status, &mut head.headers),
            false => None,
        };
        Ok(Response::from_parts(head, ResponseBody::from_task(body, lease, encoder, self.active.timeouts)))
    }

    fn start_tunnel(
        &self,
        mut response: Response<Incoming>,
        lease: Lease,
        requested: &HeaderValue,
        client: OnUpgrade,
        counted: Option<CountedRequest>,
    ) -> Outcome {
        // Some applications send status 101 without the headers that belong to it.
        let protocol = response.headers().get(UPGRADE).unwrap_or(requested).clone();
        if !headers::may_tunnel(&protocol) {
            return Err(StatusCode::BAD_GATEWAY);
        }
        let task = hyper::upgrade::on(&mut response);
        let tunnel = tunnel::run(client, task, lease, self.active.timeouts.stream_idle);
        tokio::spawn(async move {
            let _counted = counted;
            tunnel.await;
        });
        headers::remove_hop_by_hop(response.headers_mut(), |_| false);
        headers::set_upgrade(response.headers_mut(), protocol);
        Ok(response.map(|_| ResponseBody::default()))
    }
}

fn too_many_requests(RetryAfter(delay): &RetryAfter) -> Response<ResponseBody> {
    let mut response = status_response(StatusCode::TOO_MANY_REQUESTS);
    let seconds = delay.as_secs() + u64::from(delay.subsec_nanos() > 0);
    response.headers_mut().insert(RETRY_AFTER, seconds.into());
    response
}

fn redirect(location: String) -> Outcome {
    let mut response = status_response(StatusCode::PERMANENT_REDIRECT);
    response.headers_mut().insert(LOCATION, header_value(location)?);
    Ok(response)
}

fn header_value(text: String) -> Result<HeaderValue, StatusCode> {
    text.try_into().map_err(|_| StatusCode::BAD_REQUEST)
}
