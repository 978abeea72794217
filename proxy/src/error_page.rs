//! The pages that browsers get instead of the proxy's plain-text errors, and the maintenance page.

use http::header::{ACCEPT, CACHE_CONTROL, CONTENT_TYPE, RETRY_AFTER};
use http::{HeaderMap, HeaderValue, Response, StatusCode};
use skep_model::route::RoutePause;

use crate::response_body::{ResponseBody, text_response};

const DEFAULT_TEMPLATE: &str = include_str!("error_page.html");
/// Search engines keep a page in their index while it answers with status 503 and this header.
const MAINTENANCE_RETRY_SECONDS: u32 = 120;

/// Marks the response of a paused route. It has the route's own page, which may be empty.
#[derive(Clone)]
struct MaintenancePage(String);

/// Returns the response of a paused route.
pub(crate) fn maintenance(pause: &RoutePause) -> Response<ResponseBody> {
    let mut response = text_response(StatusCode::SERVICE_UNAVAILABLE, "503 Down for maintenance\n");
    response.headers_mut().insert(RETRY_AFTER, MAINTENANCE_RETRY_SECONDS.into());
    response.headers_mut().insert(CACHE_CONTROL, HeaderValue::from_static("no-store"));
    response.extensions_mut().insert(MaintenancePage(pause.page.clone()));
    response
}

/// Returns whether a request asks for a page. Browsers name that type first when they navigate.
pub(crate) fn accepts_html(headers: &HeaderMap) -> bool {
    headers.get(ACCEPT).is_some_and(|accept| accept.as_bytes().starts_with(b"text/html"))
}

/// The template for all error pages of the proxy.
pub(crate) struct ErrorPages(String);

impl ErrorPages {
    /// Uses the default template if `template` is empty.
    pub(crate) fn new(template: String) -> Self {
        Self(if template.is_empty() { DEFAULT_TEMPLATE.to_owned() } else { template })
    }

    /// Gives a page to an error of the proxy. The errors of tasks stay as they are.
    pub(crate) fn replace_text(&self, response: &mut Response<ResponseBody>) {
        let status = response.status();
        if status.as_u16() < 400 || response.body().is_from_task() {
            return;
        }
        let page = match response.extensions_mut().remove() {
            Some(MaintenancePage(own)) if !own.is_empty() => own,
            Some(MaintenancePage(_)) => {
                self.fill(status, "Down for maintenance", "We are working on this site. It will be back soon.")
            }
            None => {
                let (title, message) = explain(status);
                self.fill(status, title, message)
            }
        };
        response.body_mut().set_text(page);
        response.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static("text/html; charset=utf-8"));
    }

    /// Returns the page. It contains nothing from the request, so nothing has to be escaped.
    fn fill(&self, status: StatusCode, title: &str, message: &str) -> String {
        self.0.replace("{{status}}", status.as_str()).replace("{{title}}", title).replace("{{message}}", message)
    }
}

/// Returns the title and the message for a visitor.
fn explain(status: StatusCode) -> (&'static str, &'static str) {
    match status {
        StatusCode::UNAUTHORIZED => ("Sign in to continue", "This page needs a user name and a password."),
        StatusCode::FORBIDDEN => ("Access denied", "This page is not available from your network."),
        StatusCode::NOT_FOUND => ("Page not found", "Nothing is served at this address."),
        StatusCode::PAYLOAD_TOO_LARGE => ("Upload too large", "This site does not accept that much data."),
        StatusCode::TOO_MANY_REQUESTS => ("Too many requests", "Please wait a moment, and then try again."),
        StatusCode::GATEWAY_TIMEOUT => {
            ("This is taking too long", "The site has not answered in time. Please try again.")
        }
        _ if status.is_server_error() => {
            ("Temporarily unavailable", "The site cannot answer right now. Please try again in a moment.")
        }
        _ => (status.canonical_reason().unwrap_or("Error"), "The request could not be handled."),
    }
}
