//! Chooses the spec to which `service rollback` and the failure action `rollback` return.

use skep_model::{Service, ServiceSpec};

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
