//! Starts a session with the code of a link or with a user's token, and ends it.

use std::time::Duration;

use askama::Template;
use axum::extract::Query;
use axum::http::{HeaderMap, StatusCode, header};
use axum::response::{IntoResponse as _, Redirect, Response};
use axum::{Extension, Form};
use serde::Deserialize;
use skep_http::{Caller, Identity, SESSION_LIFETIME, Session, Source};

use crate::State;
use crate::api::{Failure, html};
use crate::guard::Site;

/// The time for which a logout waits for the cluster. The session still ends later.
const LOGOUT_TIMEOUT: Duration = Duration::from_secs(5);

#[derive(Template)]
#[template(path = "login.html")]
struct LoginPage {
    takes_token: bool,
    error: &'static str,
    next: String,
}

#[derive(Default, Deserialize)]
#[serde(default)]
pub(crate) struct Credentials {
    /// The part of a link after `#`. The page sends it, so that it appears in no log.
    code: String,
    token: String,
    next: String,
}

#[derive(Default, Deserialize)]
#[serde(default)]
pub(crate) struct LoginQuery {
    /// The path of the page that follows the login.
    next: String,
}

/// Returns `path` if it cannot lead to another site, and else the first page.
fn own_path(path: &str) -> &str {
    let is_own = path.strip_prefix('/').is_some_and(|rest| rest.starts_with(char::is_alphabetic));
    if is_own && path.bytes().all(|byte| byte.is_ascii_graphic()) { path } else { "/" }
}

pub(crate) async fn show(
    Extension(site): Extension<Site>,
    Query(LoginQuery { next }): Query<LoginQuery>,
) -> Result<Response, Failure> {
    html(&LoginPage { takes_token: site.tunnel.is_none(), error: "", next })
}

pub(crate) async fn log_in(
    state: State,
    Extension(site): Extension<Site>,
    Form(form): Form<Credentials>,
) -> Result<Response, Failure> {
    let tables = crate::snapshot::manager(&state.daemon).await?.stale_view();
    let (session, error) = if form.code.is_empty() {
        let user = skep_http::user_with_token(&tables, form.token.trim());
        let caller = user
            .map(|user| Caller { identity: Identity::User(user), source: Source::named(String::new(), String::new()) });
        (caller.map(|caller| Session::new(&caller, &site.host)), "The token is wrong, was revoked, or has expired.")
    } else {
        (Session::redeem(&state.daemon, &form.code).await, "This link was already used, or is older than five minutes.")
    };
    let Some((caller, cookie)) = session.and_then(|it| site.admit(&tables, &it).zip(it.sign(&tables))) else {
        return Ok((
            StatusCode::UNAUTHORIZED,
            html(&LoginPage { takes_token: site.tunnel.is_none(), error, next: form.next })?,
        )
            .into_response());
    };
    Session::record(&state.daemon, &caller, "login");
    Ok(([(header::SET_COOKIE, site.cookie(&cookie, SESSION_LIFETIME.as_secs()))], Redirect::to(own_path(&form.next)))
        .into_response())
}

pub(crate) async fn log_out(
    state: State,
    Extension(site): Extension<Site>,
    headers: HeaderMap,
) -> Result<Response, Failure> {
    let no_cookie = [(header::SET_COOKIE, site.cookie("", 0))];
    let tables = crate::snapshot::manager(&state.daemon).await?.stale_view();
    if let Some((caller, session)) = site.find_session(&tables, &headers) {
        Session::record(&state.daemon, &caller, "logout");
        let ending = tokio::spawn(session.end(state.daemon.clone()));
        if tokio::time::timeout(LOGOUT_TIMEOUT, ending).await.is_err() {
            let error = "The cluster has no leader. Your other pages and terminals stay open until it has one.";
            let page = html(&LoginPage { takes_token: site.tunnel.is_none(), error, next: String::new() })?;
            return Ok((StatusCode::SERVICE_UNAVAILABLE, no_cookie, page).into_response());
        }
    }
    Ok((no_cookie, Redirect::to("/login")).into_response())
}
