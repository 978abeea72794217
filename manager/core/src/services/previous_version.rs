//! Chooses the spec to which `service rollback` and the failure action `rollback` return (ADR 98).

use std::sync::Arc;

use skep_model::{Secret, Service, ServiceSpec};
use skep_tables::Tables;

use super::references::check_rollback;
use crate::outcome::ControlError;
use crate::risks;

/// Returns the previous spec of a service, with its present routes and with the present protection of its ports.
/// As in Swarm, removed ports return.
#[must_use]
pub fn restored_spec(service: &Service) -> Option<ServiceSpec> {
    let current = &service.spec;
    let mut spec = service.previous_spec.clone()?;
    spec.keep_scaled_replicas(current.mode);
    spec.routes = current.with_targets_of(&spec).routes;

    for port in spec.endpoint_spec.iter_mut().flat_map(|endpoint| &mut endpoint.ports) {
        let with_number = current.ports().find(|now| now.has_number_of(port));
        let with_target =
            current.ports().find(|now| (now.protocol, now.target_port) == (port.protocol, port.target_port));
        if let Some(now) = with_number.or(with_target) {
            port.allow.clone_from(&now.allow);
            port.host_ip = now.host_ip.filter(|_| now.is_local()).or(port.host_ip);
        }
    }
    Some(spec)
}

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
