//! The errors of all providers.

/// The reason why a call failed. The message is complete, and has no credentials.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// The configuration, a name or a value is not valid. Nothing was sent.
    #[error("{0}")]
    Invalid(String),
    /// The provider does not accept the credentials, or they lack a permission.
    #[error("{0}")]
    Denied(String),
    /// The caller should wait before it sends more requests.
    #[error("{provider} has received too many requests: if other programs share its rate limit, slow them down")]
    RateLimited { provider: &'static str },
    #[error("{0}")]
    Failed(String),
}
