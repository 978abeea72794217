//! Errors of requests to registries, with the texts that Docker's clients look for.

use std::error::Error;
use std::io;
use std::time::Duration;

use reqwest::StatusCode;
use rustls::CertificateError;
use skep_ip::address_rules::ForbiddenAddress;

/// The reason why a request to a registry or to its token server failed.
#[derive(Debug, thiserror::Error)]
pub(crate) enum RegistryError {
    /// The server responded with an error status. `code` is the error code of the OCI distribution
    /// specification, such as `NAME_UNKNOWN`, or empty if the server sent no code. `retry_after` is
    /// the `Retry-After` header.
    #[error("{message}")]
    Status { status: StatusCode, code: String, message: String, retry_after: Option<Duration> },
    #[error("no basic auth credentials: log in with 'docker login' first")]
    NoCredentials,
    #[error("server gave HTTP response to HTTPS client: add the registry to insecure-registries to allow this")]
    NoTls,
    #[error("certificate signed by unknown authority: copy the CA certificate to /etc/skep/certs.d/{host}/ca.crt")]
    UnknownCa { host: String },
    #[error("the registry did not respond within {0:?}")]
    Timeout(Duration),
    #[error("the request to {} failed", .0.url().map_or("the registry", |url| url.authority()))]
    Connection(#[source] reqwest::Error),
    #[error("{}{}", .0, hint(.0))]
    Forbidden(ForbiddenAddress),
    /// A setting or a response is invalid.
    #[error("{0}")]
    Invalid(String),
}

const fn hint(address: &ForbiddenAddress) -> &'static str {
    match address {
        ForbiddenAddress::Metadata(_) => "",
        ForbiddenAddress::Private(_) => {
            ": an admin can allow it for previews with 'skep preview settings --address-add'"
        }
    }
}

impl From<ForbiddenAddress> for RegistryError {
    fn from(address: ForbiddenAddress) -> Self {
        Self::Forbidden(address)
    }
}

impl From<reqwest::Error> for RegistryError {
    fn from(error: reqwest::Error) -> Self {
        if let Some(&address) = find_cause::<ForbiddenAddress>(&error) {
            return Self::Forbidden(address);
        }
        match find_cause(&error) {
            Some(rustls::Error::InvalidMessage(rustls::InvalidMessage::InvalidContentType)) => Self::NoTls,
            Some(rustls::Error::InvalidCertificate(CertificateError::UnknownIssuer)) => {
                Self::UnknownCa { host: error.url().map_or("HOST", |url| url.authority()).to_owned() }
            }
            _ => Self::Connection(error),
        }
    }
}

/// Returns the first error of type `T` in the chain of causes.
pub(super) fn find_cause<'a, T: Error + 'static>(mut error: &'a (dyn Error + 'static)) -> Option<&'a T> {
    while !error.is::<T>() {
        // Unwrap an `io::Error` explicitly, because its `source` method skips the wrapped error.
        error = match error.downcast_ref::<io::Error>() {
            Some(wrapper) => wrapper.get_ref()?,
            None => error.source()?,
        };
    }
    error.downcast_ref()
}
