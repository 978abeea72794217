//! The interface to a certificate authority.

use futures::future::BoxFuture;
use skep_manager_core::routes::certificates::{AcmeError, Reply, Request};

/// The future result of a [`Request`].
pub type AcmeFuture<'a> = BoxFuture<'a, Result<Reply, AcmeError>>;

/// A client of ACME servers (RFC 8555). The caller limits the duration of each request.
pub trait Acme: Send + Sync {
    fn send<'a>(&'a self, request: &'a Request) -> AcmeFuture<'a>;
}
