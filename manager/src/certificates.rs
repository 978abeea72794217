//! Obtains and renews the certificates of routes (ADR 50).
//!
//! Each host name has a stored [`Certificate`](skep_model::Certificate) with the progress of its order.
//!
//! - `plan` decides which requests are due, and `record` turns their results into transactions. Both
//!   do no I/O. `schedule` has their rules for back-off and renewal.
//! - `reconciler` runs them in the leader, and sends the requests through the trait [`Acme`].
//! - `client` and `name_check` implement that trait.
//! - [`status`] describes the result to users.

mod acme;
mod client;
mod name_check;
mod plan;
mod reconciler;
mod record;
mod report;
mod schedule;
#[cfg(test)]
mod tests;

pub use acme::{Acme, AcmeError, AcmeFuture, Login, Reply, Request};
pub(crate) use client::AcmeClient;
pub(crate) use reconciler::reconcile;
pub(crate) use record::retry;
pub use report::{CertificateSource, CertificateState, CertificateStatus, root_pem, status};
