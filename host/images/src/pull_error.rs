//! The reasons why an image could not be pulled or pushed.

use reqwest::StatusCode;
use skep_errors::with_causes;

use crate::registry::RegistryError;
use crate::unpack::UnpackError;

/// The reason why an image could not be pulled or pushed.
#[derive(Debug, thiserror::Error)]
pub enum PullError {
    #[error("invalid image name {0:?}: use [registry/]name[:tag] in lower case")]
    Name(String),
    #[error("cannot pull image {image:?}: {reason}")]
    Registry { image: String, reason: String },
    /// The registry has no such image, or denies access to it.
    #[error("cannot pull image {image:?}: {reason}")]
    NotFound { image: String, reason: String },
    /// The image could not be fetched from other nodes.
    #[error("cannot get image {image:?} from other nodes: {reason}")]
    Peers { image: String, reason: String },
    #[error("cannot push image {image:?}: {reason}")]
    Push { image: String, reason: String },
    #[error("login attempt to {registry} failed: {reason}")]
    Login {
        registry: String,
        reason: String,
        /// Whether the registry has answered that the credentials are wrong.
        is_refused: bool,
    },
    #[error("image {image} has no variant for {platform}; it has {variants}")]
    Platform { image: String, platform: String, variants: String },
    #[error("image {image} is damaged: {reason}")]
    Damaged { image: String, reason: String },
    #[error(transparent)]
    Unpack(#[from] UnpackError),
    #[error("cannot store image {image:?}")]
    Disk {
        image: String,
        #[source]
        cause: std::io::Error,
    },
}

impl PullError {
    pub(crate) fn from_registry(image: &str, error: &dyn std::error::Error) -> Self {
        Self::Registry { image: image.to_owned(), reason: with_causes(error) }
    }

    /// Converts an error from looking up an image's name, with the texts that Docker's clients expect.
    pub(crate) fn from_lookup(image: &str, error: &RegistryError) -> Self {
        let reason = match error {
            RegistryError::Status { status: StatusCode::NOT_FOUND, code, .. } if code != "NAME_UNKNOWN" => {
                format!("manifest for {image} not found: manifest unknown")
            }
            RegistryError::NoCredentials
            | RegistryError::Status {
                status: StatusCode::UNAUTHORIZED | StatusCode::FORBIDDEN | StatusCode::NOT_FOUND,
                ..
            } => {
                format!(
                    "pull access denied for {image}, repository does not exist or may require 'docker login': {error}"
                )
            }
            _ => return Self::from_registry(image, error),
        };
        Self::NotFound { image: image.to_owned(), reason }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn missing_credentials_are_reported_like_docker() {
        let error = PullError::from_lookup("app", &RegistryError::NoCredentials).to_string();
        assert!(error.contains("repository does not exist or may require 'docker login': no basic auth"), "{error}");
    }
}
