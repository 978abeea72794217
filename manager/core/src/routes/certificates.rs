//! Decides when to obtain and renew the certificates of routes.
//!
//! Each host name has a stored [`Certificate`](skep_model::Certificate) with the progress of its order.
//!
//! - [`plan()`] decides which requests are due, and [`record()`] turns their results into transactions.
//!   `schedule` has their rules for back-off and renewal.
//! - [`status`] describes the result to users.

mod acme;
mod plan;
mod record;
mod report;
mod schedule;
#[cfg(test)]
mod tests;

pub use acme::{AcmeError, Login, Reply, Request};
pub use plan::{Plan, plan};
pub use record::record;
pub(crate) use record::{import, retry};
pub use report::{CertificateSource, CertificateState, CertificateStatus, root_pem, status};
