//! Follows HTTP redirects without passing credentials on to other servers.
//!
//! reqwest compares each redirect only with the previous URL. After a redirect to another server,
//! it sends the `Authorization` header again if that server redirects to itself.

use reqwest::header::{AUTHORIZATION, CONTENT_LENGTH, CONTENT_TYPE, LOCATION};
use reqwest::{Client, Method, Request, Response, StatusCode, Url};

const REDIRECTS_MAX: usize = 10;

/// Sends a request and follows up to 10 redirects (RFC 9110, section 15.4).
///
/// The `Authorization` header is dropped at the first redirect to another scheme, host or port. The
/// body of a `POST` may be a refresh token, and is never sent there. A redirect that is not followed
/// is returned as the response.
pub async fn execute(client: &Client, request: Request) -> reqwest::Result<Response> {
    follow(request, |request| client.execute(request)).await
}

/// Like [`execute`], and calls `send` for each single request.
pub(crate) async fn follow<E, F: Future<Output = Result<Response, E>>>(
    mut request: Request,
    send: impl Fn(Request) -> F,
) -> Result<Response, E> {
    for _ in 0..REDIRECTS_MAX {
        // A request with a streamed body cannot be repeated.
        let copy = request.try_clone();
        let response = send(request).await?;
        let location = response.headers().get(LOCATION).and_then(|location| location.to_str().ok());
        let target = location.and_then(|location| response.url().join(location).ok());
        match copy.zip(target).and_then(|(copy, target)| redirected(copy, response.status(), target)) {
            Some(next) => request = next,
            None => return Ok(response),
        }
    }
    send(request).await
}

/// Returns the request that follows a response with `status` and the location `target`, if any.
fn redirected(mut request: Request, status: StatusCode, target: Url) -> Option<Request> {
    let becomes_get = match status {
        StatusCode::MOVED_PERMANENTLY | StatusCode::FOUND => request.method() == Method::POST,
        StatusCode::SEE_OTHER => request.method() != Method::HEAD,
        StatusCode::TEMPORARY_REDIRECT | StatusCode::PERMANENT_REDIRECT => false,
        _ => return None,
    };
    if becomes_get {
        (*request.method_mut(), *request.body_mut()) = (Method::GET, None);
        request.headers_mut().remove(CONTENT_TYPE);
        request.headers_mut().remove(CONTENT_LENGTH);
    }
    if target.origin() != request.url().origin() {
        if request.method() == Method::POST && request.body().is_some() {
            return None;
        }
        request.headers_mut().remove(AUTHORIZATION);
    }
    *request.url_mut() = target;
    Some(request)
}
