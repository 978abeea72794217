//! Requests to the API of this daemon, and its responses.

use askama::Template;
use axum::body::Body;
use axum::http::{Method, Request, StatusCode, header};
use axum::response::{Html, IntoResponse, Response};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

/// The reason why a request cannot be answered. It is shown as a notice.
#[derive(Debug, Template)]
#[template(ext = "html", source = r#"<p class="notice bad" role="alert">{{ message }}</p>"#)]
pub(crate) struct Failure {
    pub(crate) status: StatusCode,
    pub(crate) message: String,
}

impl Failure {
    pub(crate) fn new(status: StatusCode, message: impl Into<String>) -> Self {
        Self { status, message: message.into() }
    }

    pub(crate) fn internal(error: impl std::error::Error) -> Self {
        Self::new(StatusCode::INTERNAL_SERVER_ERROR, skep_model::with_causes(&error))
    }

    /// Passes a successful response of the API on, and turns any other into its message.
    pub(crate) async fn check(response: Response) -> Result<Response, Self> {
        #[derive(Deserialize)]
        struct ErrorBody {
            message: String,
        }
        let status = response.status();
        if status.is_client_error() || status.is_server_error() {
            return Err(Self::new(status, read::<ErrorBody>(response).await?.message));
        }
        Ok(response)
    }
}

impl IntoResponse for Failure {
    fn into_response(self) -> Response {
        (self.status, Html(self.to_string())).into_response()
    }
}

pub(crate) fn html(template: &impl Template) -> Result<Response, Failure> {
    Ok(Html(template.render().map_err(Failure::internal)?).into_response())
}

/// Returns a request whose body is `body` in JSON.
pub(crate) fn post_request(path: &str, body: &impl Serialize) -> Result<Request<Body>, Failure> {
    let request = Request::builder().method(Method::POST).uri(path).header(header::CONTENT_TYPE, "application/json");
    request.body(serde_json::to_vec(body).map_err(Failure::internal)?.into()).map_err(Failure::internal)
}

pub(crate) async fn read<T: DeserializeOwned>(response: Response) -> Result<T, Failure> {
    let bytes = axum::body::to_bytes(response.into_body(), usize::MAX).await.map_err(Failure::internal)?;
    skep_api_types::json::read(&bytes).map_err(Failure::internal)
}
