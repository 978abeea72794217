//! Deploys applications, watches their rollouts, and rolls them back (ADR 47).
//!
//! - [`deployment`] turns the commands of clients into releases.
//! - [`services`] changes the services of an application to match a spec.
//! - [`rollout`] decides when a release has succeeded or failed.
//! - [`probation`] finds the services that crash soon after their release has succeeded.
//! - [`removal`] removes an application with its networks, secrets and configs.
//! - [`preview`] predicts the effect of a deployment.
//!
//! All of them are pure functions of the cluster state.

pub(crate) mod deployment;
mod preview;
mod probation;
pub(crate) mod removal;
pub mod rollout;
pub(crate) mod secrets;
mod services;
#[cfg(test)]
mod tests;

pub use deployment::{Deployment, RolloutOptions};
pub use preview::{Preview, preview};
pub use rollout::progress;
use skep_model::Service;
use skep_model::anonymous_volumes::NAMESPACE_LABEL;

pub use crate::orchestrator::forecast::ServiceForecast;
pub use crate::orchestrator::readiness::{Readiness, ServiceProgress};
pub use crate::releases::{release, releases, services_of};

fn application_name(service: &Service) -> Option<&str> {
    service.spec.labels.get(NAMESPACE_LABEL).map(String::as_str)
}
