//! Checks the host, the origin and the session of each request, and adds the headers that protect pages.

use std::sync::Arc;

use axum::Extension;
use axum::extract::Request;
use axum::http::{HeaderMap, HeaderName, HeaderValue, StatusCode, header};
use axum::middleware::Next;
use axum::response::{IntoResponse as _, Redirect, Response};
use skep_http::{Caller, DaemonState, Session};
use skep_manager_core::routes;
use skep_raft_store::Tables;

use crate::State;
use crate::api::Failure;
use crate::visitor::Visitor;

/// Allows nothing but files of the dashboard itself: no inline scripts or styles, and no frames.
pub(crate) const POLICY: &str = "default-src 'none'; script-src 'self'; img-src 'self'; connect-src 'self'; \
    form-action 'self'; base-uri 'none'; frame-ancestors 'none'; style-src 'self'";

/// The way in which a connection has reached the dashboard.
#[derive(Clone)]
pub(crate) enum Entrance {
    /// `skep dashboard` has passed it on.
    Tunnel { caller: Caller, host: String },
    /// It has come through the dashboard's route, or from the account `uid` through the socket for users.
    Users { uid: Option<u32> },
}

/// The address under which a browser sees the dashboard.
#[derive(Clone)]
pub(crate) struct Site {
    /// The name to which sessions are bound. A tunnel's includes the port.
    pub(crate) host: String,
    is_https: bool,
    /// The place from which the browser connects, for the audit log.
    pub(crate) client: String,
    /// The owner of the tunnel. `None` on a route.
    pub(crate) tunnel: Option<Caller>,
}

impl Site {
    /// Returns `None` for a foreign name, under which another site could read the pages (DNS rebinding).
    fn find(tables: &Tables, entrance: Entrance, headers: &HeaderMap) -> Option<Self> {
        let named = text(headers, header::HOST);
        match entrance {
            Entrance::Tunnel { caller, host } => {
                let client = caller.source.describe().1.clone();
                (host == named).then_some(Self { host, is_https: false, client, tunnel: Some(caller) })
            }
            Entrance::Users { uid } => {
                let host = named.split(':').next()?.to_ascii_lowercase();
                let is_https = !routes::dashboard(tables).filter(|route| route.host == host)?.http_only;
                Some(Self { host, is_https, client: skep_http::forwarded_origin(headers, uid), tunnel: None })
            }
        }
    }

    /// Browsers send a cookie to all ports of a host, so each tunnel has its own name.
    fn cookie_name(&self) -> String {
        match self.host.rsplit_once(':') {
            Some((_, port)) => format!("skep-{port}"),
            None if self.is_https => "__Host-skep".to_owned(),
            None => "skep".to_owned(),
        }
    }

    /// Returns the value of `Set-Cookie`.
    pub(crate) fn cookie(&self, value: &str, seconds: u64) -> String {
        let secure = if self.is_https { "; Secure" } else { "" };
        format!("{}={value}; Path=/; Max-Age={seconds}; HttpOnly; SameSite=Lax{secure}", self.cookie_name())
    }

    /// Returns the valid session in the cookies of a request, and its caller.
    pub(crate) fn find_session(&self, tables: &Tables, headers: &HeaderMap) -> Option<(Caller, Session)> {
        let name = self.cookie_name();
        let admit = |cookie: &str| {
            let session = Session::verify(tables, cookie.trim().strip_prefix(&name)?.strip_prefix('=')?)?;
            Some((self.admit(tables, &session)?, session))
        };
        let lists = headers.get_all(header::COOKIE).into_iter().filter_map(|value| value.to_str().ok());
        lists.flat_map(|list| list.split(';')).find_map(admit)
    }

    /// Returns the caller of a session. A tunnel only accepts the sessions of its owner.
    pub(crate) fn admit(&self, tables: &Tables, session: &Session) -> Option<Caller> {
        let caller = session.caller(tables, &self.host, &self.client)?;
        self.tunnel.as_ref().is_none_or(|owner| owner.principal() == caller.principal()).then_some(caller)
    }
}

fn text(headers: &HeaderMap, name: HeaderName) -> &str {
    headers.get(name).and_then(|value| value.to_str().ok()).unwrap_or_default()
}

/// Returns whether a request has a valid token or session, as far as this manager knows.
pub(crate) async fn is_known(daemon: &Arc<DaemonState>, entrance: &Entrance, headers: &HeaderMap) -> bool {
    if matches!(entrance, Entrance::Tunnel { .. }) {
        return true;
    }
    let Ok(manager) = crate::snapshot::manager(daemon).await else { return false };
    let tables = manager.stale_view();
    let token = text(headers, header::AUTHORIZATION).strip_prefix("Bearer ");
    token.is_some_and(|token| skep_http::user_with_token(&tables, token).is_some())
        || Site::find(&tables, entrance.clone(), headers)
            .is_some_and(|site| site.find_session(&tables, headers).is_some())
}

pub(crate) async fn check_host_and_origin(
    state: State,
    Extension(entrance): Extension<Entrance>,
    mut request: Request,
    next: Next,
) -> Result<Response, Failure> {
    let tables = crate::snapshot::manager(&state.daemon).await?.stale_view();
    let headers = request.headers();
    let misdirected = || Failure::new(StatusCode::MISDIRECTED_REQUEST, "the dashboard is not served under this name");
    let site = Site::find(&tables, entrance, headers).ok_or_else(misdirected)?;
    // Browsers name the origin of each change and of each WebSocket (Fetch Standard, section 3.2).
    let own = format!("{}://{}", if site.is_https { "https" } else { "http" }, text(headers, header::HOST));
    if (!request.method().is_safe() || headers.contains_key(header::UPGRADE)) && text(headers, header::ORIGIN) != own {
        return Err(Failure::new(StatusCode::FORBIDDEN, "the request does not come from a page of the dashboard"));
    }
    request.extensions_mut().insert(site);
    Ok(next.run(request).await)
}

pub(crate) async fn require_session(
    state: State,
    Extension(site): Extension<Site>,
    mut request: Request,
    next: Next,
) -> Result<Response, Failure> {
    let tables = crate::snapshot::manager(&state.daemon).await?.stale_view();
    let Some((caller, session)) = site.find_session(&tables, request.headers()) else {
        let is_page = text(request.headers(), header::ACCEPT).starts_with("text/html")
            && !request.headers().contains_key("hx-request");
        let ended = || Failure::new(StatusCode::UNAUTHORIZED, "your session has ended: log in again");
        // After the login, the visitor gets the page that a colleague has sent them.
        let login = match request.uri().path_and_query().map_or("/", |target| target.as_str()) {
            "/" => "/login".to_owned(),
            target => format!("/login?next={}", skep_model::escape(target)),
        };
        return is_page.then(|| Redirect::to(&login).into_response()).ok_or_else(ended);
    };
    request.extensions_mut().insert(Visitor { caller, daemon: state.daemon.clone(), session });
    Ok(next.run(request).await)
}

pub(crate) async fn add_headers(mut response: Response) -> Response {
    for (name, value) in [
        ("content-security-policy", POLICY),
        ("x-frame-options", "DENY"),
        ("x-content-type-options", "nosniff"),
        ("referrer-policy", "same-origin"),
        ("cross-origin-opener-policy", "same-origin"),
        ("cross-origin-resource-policy", "same-origin"),
        ("cache-control", "no-store"),
    ] {
        response.headers_mut().entry(name).or_insert_with(|| HeaderValue::from_static(value));
    }
    response
}
