//! Predicts the effect of a deployment, with the code that would carry it out.

use std::collections::BTreeMap;

use skep_model::application::ApplicationSpec;
use skep_model::user::Principal;
use skep_model::{ReleaseId, Timestamp};
use skep_tables::Tables;

use super::deployment::{Deployment, deploy};
use super::{services, services_of};
use crate::orchestrator::forecast::{ServiceForecast, forecast};
use crate::outcome::ControlError;

/// The cluster as it would be right after a deployment.
#[derive(Debug)]
pub struct Preview {
    /// Whether the deployment would create a release.
    pub is_needed: bool,
    /// The application's services before the deployment.
    pub before: ApplicationSpec,
    pub after: ApplicationSpec,
    /// The cluster state after the deployment.
    pub tables: Tables,
    application: String,
    now: Timestamp,
}

/// Checks a deployment as the leader would, without changing anything.
pub fn preview(
    tables: &Tables,
    principal: Principal,
    deployment: Deployment,
    now: Timestamp,
) -> Result<Preview, ControlError> {
    let application = deployment.application.clone();
    crate::access::check_declared(tables, principal, &deployment)?;
    let transaction = deploy(tables, ReleaseId::random(), deployment, now)?;
    if let Principal::User(user) = principal {
        crate::access::check(tables, user, &transaction)?;
    }
    crate::routes::check(tables, &transaction)?;
    let (is_needed, before) = (!transaction.is_empty(), services::snapshot(tables, &application, &[]));
    let mut tables = tables.clone();
    tables.apply_to_copy(transaction)?;
    Ok(Preview { is_needed, before, after: services::snapshot(&tables, &application, &[]), tables, application, now })
}

impl Preview {
    /// Runs the orchestrator and the scheduler, and returns their decisions by the name of the
    /// service. This can take seconds in a large cluster.
    #[must_use]
    pub fn forecast(&self) -> BTreeMap<String, ServiceForecast> {
        let services = services_of(&self.tables, &self.application).map(|service| service.id).collect();
        forecast(&self.tables, &services, self.now)
    }
}
