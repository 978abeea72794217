//! API errors. The response is `{"message": …}` with a status code.

use axum::Json;
use axum::http::{StatusCode, header};
use axum::response::{IntoResponse, Response};
use skep_api_types::ErrorMessage;
use skep_docker::DockerError;
use skep_engine::{EngineError, VolumeError};
use skep_images::pull_error::PullError;
use skep_manager::ReadError;
use skep_manager_core::outcome::{ControlError, ControlErrorKind};
use skep_membership::SwarmError;

/// An error response for a client.
#[derive(Debug)]
pub struct ApiError {
    status: StatusCode,
    message: String,
}

impl ApiError {
    pub fn new(status: StatusCode, message: impl ToString) -> Self {
        Self { status, message: message.to_string() }
    }

    pub fn bad_request(message: impl ToString) -> Self {
        Self::new(StatusCode::BAD_REQUEST, message)
    }

    pub fn forbidden(message: impl ToString) -> Self {
        Self::new(StatusCode::FORBIDDEN, message)
    }

    pub fn not_found(message: impl ToString) -> Self {
        Self::new(StatusCode::NOT_FOUND, message)
    }

    pub fn is_not_found(&self) -> bool {
        self.status == StatusCode::NOT_FOUND
    }

    /// Changes status 404 to 400. Clients would understand a 404 as a missing image and pull it.
    pub fn into_bad_request(mut self) -> Self {
        if self.status == StatusCode::NOT_FOUND {
            self.status = StatusCode::BAD_REQUEST;
        }
        self
    }

    pub fn internal(message: impl ToString) -> Self {
        Self::new(StatusCode::INTERNAL_SERVER_ERROR, message)
    }

    pub fn unavailable(message: impl ToString) -> Self {
        Self::new(StatusCode::SERVICE_UNAVAILABLE, message)
    }

    pub fn is_unavailable(&self) -> bool {
        self.status == StatusCode::SERVICE_UNAVAILABLE
    }

    pub fn unauthorized(message: impl ToString) -> Self {
        Self::new(StatusCode::UNAUTHORIZED, message)
    }

    pub fn conflict(message: impl ToString) -> Self {
        Self::new(StatusCode::CONFLICT, message)
    }

    pub fn unsupported(message: impl ToString) -> Self {
        Self::new(StatusCode::NOT_IMPLEMENTED, message)
    }
}

impl std::fmt::Display for ApiError {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(&self.message)
    }
}

impl IntoResponse for ApiError {
    fn into_response(self) -> Response {
        (self.status, Json(ErrorMessage { message: self.message })).into_response()
    }
}

/// The maximum length of an error text from axum, in bytes.
const TEXT_LEN_MAX: usize = 64 << 10;

/// Converts axum's plain text errors to JSON, for example for an invalid query.
pub(super) async fn as_json(response: Response) -> Response {
    let kind = response.headers().get(header::CONTENT_TYPE);
    let is_text = kind.is_some_and(|kind| kind.as_bytes().starts_with(b"text/plain"));
    let status = response.status();
    if !is_text || !(status.is_client_error() || status.is_server_error()) {
        return response;
    }
    match axum::body::to_bytes(response.into_body(), TEXT_LEN_MAX).await {
        Ok(text) => ApiError::new(status, String::from_utf8_lossy(&text)).into_response(),
        Err(error) => ApiError::internal(error).into_response(),
    }
}

impl From<SwarmError> for ApiError {
    fn from(error: SwarmError) -> Self {
        let status = match error {
            SwarmError::AlreadyMember
            | SwarmError::NotMember
            | SwarmError::NotManager
            | SwarmError::NoSwarm
            | SwarmError::ManagerNotRunning(_)
            | SwarmError::CannotResume(_)
            | SwarmError::Locked
            | SwarmError::Refused(_) => StatusCode::SERVICE_UNAVAILABLE,
            SwarmError::NotLocked => StatusCode::CONFLICT,
            SwarmError::Invalid(_) => StatusCode::BAD_REQUEST,
            SwarmError::Failed { .. } => StatusCode::INTERNAL_SERVER_ERROR,
        };
        Self::new(status, error)
    }
}

impl From<ControlError> for ApiError {
    fn from(error: ControlError) -> Self {
        let status = match error.reason {
            ControlErrorKind::Invalid => StatusCode::BAD_REQUEST,
            ControlErrorKind::NeedsTrust => StatusCode::PRECONDITION_REQUIRED,
            ControlErrorKind::Forbidden => StatusCode::FORBIDDEN,
            ControlErrorKind::NotFound => StatusCode::NOT_FOUND,
            ControlErrorKind::Conflict | ControlErrorKind::TemporarilyInUse => StatusCode::CONFLICT,
            // For an update with an outdated object version, Docker returns status 500, and clients
            // match on the message.
            ControlErrorKind::Stale => StatusCode::INTERNAL_SERVER_ERROR,
            ControlErrorKind::Unsupported => StatusCode::NOT_IMPLEMENTED,
            ControlErrorKind::NotLeader | ControlErrorKind::Unavailable | ControlErrorKind::Unknown => {
                StatusCode::SERVICE_UNAVAILABLE
            }
        };
        Self::new(status, error.message)
    }
}

impl From<DockerError> for ApiError {
    fn from(error: DockerError) -> Self {
        match error {
            DockerError::NotFound(_) => Self::not_found(error),
            DockerError::NotRunning | DockerError::Connection(_) => Self::unavailable(error),
            DockerError::Refused(_) | DockerError::Unexpected(_) => Self::conflict(error),
        }
    }
}

impl From<ReadError> for ApiError {
    fn from(error: ReadError) -> Self {
        Self::new(StatusCode::SERVICE_UNAVAILABLE, error)
    }
}

impl From<EngineError> for ApiError {
    fn from(error: EngineError) -> Self {
        let status = match &error {
            EngineError::NoContainer(_)
            | EngineError::NoImage(_)
            | EngineError::OtherPlatform { .. }
            | EngineError::NoExec(_)
            | EngineError::NoNetwork(_)
            | EngineError::NoFile { .. }
            | EngineError::NoVolume(_) => StatusCode::NOT_FOUND,
            EngineError::NameTaken { .. }
            | EngineError::WrongState { .. }
            | EngineError::Conflict(_)
            | EngineError::Volume(VolumeError::Differs(_)) => StatusCode::CONFLICT,
            EngineError::Forbidden(_) => StatusCode::FORBIDDEN,
            EngineError::LogsNotStored(_) => StatusCode::NOT_IMPLEMENTED,
            EngineError::Volume(VolumeError::Disk(..)) => StatusCode::INTERNAL_SERVER_ERROR,
            EngineError::Signal(_)
            | EngineError::Invalid(_)
            | EngineError::Volume(_)
            | EngineError::Start { .. }
            | EngineError::ExecStart(_)
            | EngineError::Pull(PullError::Name(_)) => StatusCode::BAD_REQUEST,
            EngineError::Pull(PullError::NotFound { .. } | PullError::Push { .. } | PullError::Platform { .. }) => {
                StatusCode::NOT_FOUND
            }
            EngineError::Pull(_) | EngineError::Disk { .. } => StatusCode::INTERNAL_SERVER_ERROR,
        };
        let message = match &error {
            // Use dockerd's text: some programs match on it and then reuse the existing container.
            EngineError::NameTaken { name, id } => format!(
                "Conflict. The container name \"/{name}\" is already in use by container \"{id}\". You have to remove \
                 (or rename) that container to be able to reuse that name."
            ),
            error => skep_model::with_causes(error),
        };
        Self::new(status, message)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn taken_names_are_reported_like_by_dockerd() {
        let error = ApiError::from(EngineError::NameTaken { name: "web".into(), id: "5f4d".into() });
        assert_eq!(error.status, StatusCode::CONFLICT);
        assert!(
            error.message.starts_with(
                r#"Conflict. The container name "/web" is already in use by container "5f4d". You have to remove"#
            ),
            "{}",
            error.message
        );
    }
}
