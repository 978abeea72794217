//! Checks the spec to which `service rollback` and the failure action `rollback` return.

use std::sync::Arc;

use skep_model::{Secret, Service, ServiceSpec};
pub use skep_orchestrator::previous_version::restored_spec;
use skep_tables::Tables;

use super::references::check_rollback;
use crate::outcome::ControlError;
use crate::risks;

/// Fails if a service cannot return to `restored`, or if that has a risk.
pub(crate) fn check(tables: &Tables, service: &Service, restored: &ServiceSpec) -> Result<(), ControlError> {
    check_rollback(tables, restored)?;
    restored.validate().map_err(ControlError::invalid)?;
    let Some(sentences) = risks::describe_open(&risks::of_service_rollback(tables, service, restored)) else {
        return Ok(());
    };
    let application = tables.application_name(service.owner).unwrap_or_default();
    Err(ControlError::invalid(format!(
        "the previous version has a risk. {sentences} Use 'skep rollback -p {application}', which asks about it"
    )))
}

/// Fails if a user's rollback would give a service an earlier version of one of its secrets.
pub(crate) fn check_secrets(tables: &Tables, service: &Service, restored: &ServiceSpec) -> Result<(), ControlError> {
    let secrets = |spec: &ServiceSpec| Vec::from_iter(spec.secret_ids().filter_map(|id| tables.secrets.get(id)));
    let current = secrets(&service.spec);
    for old in secrets(restored).into_iter().filter(|old| current.iter().all(|new| new.id != old.id)) {
        let is_successor = |new: &&Arc<Secret>| {
            (new.owner, &new.series) == (old.owner, &old.series) && new.meta.created_at >= old.meta.created_at
        };
        if !current.iter().any(is_successor) {
            continue;
        }
        let way = match tables.application(service.owner).filter(|application| application.current > 0) {
            Some(application) => format!("Use 'skep rollback -p {}', which asks about it", application.name),
            None => format!("To use that value anyway, give the service the secret {}", old.spec.name),
        };
        let risk = risks::of_earlier_secret(&old.series).description;
        return Err(ControlError::invalid(format!("the previous version has a risk. {risk} {way}")));
    }
    Ok(())
}
