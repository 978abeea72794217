//! Predicts the effect of a deployment, with the code that would carry it out.

use std::collections::BTreeMap;
use std::sync::Arc;

use skep_model::application::{ApplicationService, ApplicationSpec};
use skep_model::one_off::OneOffSpec;
use skep_model::user::Principal;
use skep_model::{Application, Release, ReleaseId, ServiceId, Timestamp};
use skep_tables::Tables;

use super::deployment::transaction_for;
use super::request::{Deployment, Notes, RolloutOptions};
use super::{preparation, rollback, runs, services};
use crate::access::Rights;
use crate::outcome::ControlError;
use crate::plan::draft::Draft;
use crate::queries::releases::services_of;
use crate::routes;
use crate::services::forecast::{ServiceForecast, forecast};

/// The cluster as it would be right after a deployment.
#[derive(Debug)]
pub struct DryRun {
    /// Whether the deployment would change anything.
    pub is_needed: bool,
    /// The application's services before the deployment.
    pub before: ApplicationSpec,
    pub after: ApplicationSpec,
    pub notes: Notes,
    /// The cluster state after the deployment.
    pub tables: Tables,
    pub application: Arc<Application>,
    now: Timestamp,
}

/// Checks a deployment as the leader would, without changing anything.
///
/// # Errors
///
/// - `Forbidden` if the principal may not deploy this application, or lacks a grant for one of its settings.
/// - `NeedsTrust` if an application with deployers would become trusted, and no admin has confirmed that.
/// - Another [`ControlError`] if a spec is invalid, refers to an object that does not exist, or needs a name, port or
///   route that is taken.
pub fn dry_run(
    tables: &Tables,
    principal: Principal,
    deployment: &Deployment,
    now: Timestamp,
) -> Result<DryRun, ControlError> {
    let id = ReleaseId::random();
    let (transaction, mut notes) = transaction_for(tables, principal, id, deployment, now)?;
    let is_needed = !transaction.is_empty();
    let mut after = tables.clone();
    after.apply_to_copy(transaction)?;
    preparation::describe(tables, &after, id, deployment, &mut notes, now)?;
    let name = &deployment.application;
    let application = after.applications.by_name(name).ok_or_else(|| ControlError::not_found("application", name))?;
    Ok(DryRun {
        is_needed,
        before: services::running_spec(tables, application),
        after: services::running_spec(&after, application),
        notes,
        application: application.clone(),
        tables: after,
        now,
    })
}

/// Checks the run of a deployment's only service as the leader would. [`DryRun::after`] has its job.
///
/// # Errors
///
/// Those of [`dry_run()`]. Also `Conflict` if the container would be a second writer of a running service's files.
pub fn dry_run_one_off(
    tables: &Tables,
    principal: Principal,
    deployment: &Deployment,
    request: &OneOffSpec,
    now: Timestamp,
) -> Result<DryRun, ControlError> {
    let rights = Rights::of(tables, principal, now)?;
    let mut draft = Draft::new(tables, now);
    let mut notes = Notes::default();
    let id = ServiceId::random();
    runs::create(&mut draft, &rights, id, deployment, request, &mut notes)?;
    let mut changed = tables.clone();
    changed.apply_to_copy(rights.finish(draft)?)?;

    let job = changed.services.get(id).expect("the job was just created");
    let application = changed.application(job.owner).expect("the job belongs to an application").clone();
    let before = services::running_spec(tables, &application);
    let mut after = before.clone();
    after.services.push(ApplicationService { spec: job.spec.clone(), ..ApplicationService::default() });
    Ok(DryRun { is_needed: true, before, after, notes, tables: changed, application, now })
}

/// Checks a rollback as the leader would, and returns the release that it would create, with its risks.
///
/// # Errors
///
/// - `NotFound` if the application does not exist.
/// - `Invalid` if it has no release `to`, or, without `to`, no earlier successful release.
/// - `Forbidden` if the principal may not change the application, or may not use a setting of that release.
/// - Another [`ControlError`] if the services of that release are no longer possible, for example because a port or
///   route is now taken.
pub fn dry_run_rollback(
    tables: &Tables,
    principal: Principal,
    name: &str,
    to: Option<u64>,
    options: &RolloutOptions,
    now: Timestamp,
) -> Result<Arc<Release>, ControlError> {
    let rights = Rights::of(tables, principal, now)?;
    let mut draft = Draft::new(tables, now);
    let release = rollback::roll_back(&mut draft, ReleaseId::random(), name, to, options)?;
    routes::check(tables, &rights.finish(draft)?).map(|()| release)
}

impl DryRun {
    /// Runs the orchestrator and the scheduler, and returns their decisions by the name of the
    /// service. This can take seconds in a large cluster.
    #[must_use]
    pub fn forecast(&self) -> BTreeMap<String, ServiceForecast> {
        let services = services_of(&self.tables, &self.application).map(|service| service.id).collect();
        forecast(&self.tables, &services, self.now)
    }
}
