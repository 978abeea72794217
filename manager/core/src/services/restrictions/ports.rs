//! Restricts the published ports that a rollback restores.

use skep_model::ServiceSpec;
use skep_model::port::{PortConfig, Protocol, PublishMode};
use skep_model::route::Route;

use super::access::{AccessNote, Removals, covers, is_protected};

/// Limits each port of `earlier` to the clients that the `present` services admit.
pub(super) fn restrict(present: &[&ServiceSpec], earlier: &mut ServiceSpec, removals: Removals) -> Vec<AccessNote> {
    let mut notes = Vec::new();
    let mut ports: Vec<PortConfig> = Vec::new();
    for old in earlier.ports() {
        let service = earlier.name.clone();
        let port = if old.published_port == 0 { old.target_port } else { old.published_port };
        let mut successors = successors(present, earlier, old);
        successors.retain(|new| removals == Removals::Keep || !may_prevent_start(old, new));
        let limited = Vec::from_iter(successors.into_iter().map(|new| limit(old, new)));

        if is_local(old) || limited.contains(old) {
            ports.push(old.clone());
        } else if !limited.is_empty() {
            notes.push(AccessNote::PortStaysRestricted { service, port });
            for candidate in limited {
                // Another port of the earlier spec may already have this address.
                let others = earlier.ports().filter(|&other| other != old);
                if !others.chain(&ports).any(|other| is_same_socket(other, &candidate)) {
                    ports.push(candidate);
                }
            }
        } else if may_return(present, earlier, old, removals) {
            notes.push(AccessNote::PortRestored { service, port });
            ports.push(old.clone());
        } else {
            notes.push(AccessNote::PortStaysClosed { service, port });
        }
    }
    if let Some(endpoint) = &mut earlier.endpoint_spec {
        endpoint.ports = ports;
    }
    notes
}

fn is_local(port: &PortConfig) -> bool {
    port.host_ip.is_some_and(|address| address.is_loopback())
}

fn has_same_number(a: &PortConfig, b: &PortConfig) -> bool {
    a.published_port != 0 && a.published_port == b.published_port && a.protocol == b.protocol
}

fn is_same_socket(a: &PortConfig, b: &PortConfig) -> bool {
    a == b || (has_same_number(a, b) && a.addresses_overlap(b))
}

/// Returns the present ports that have taken the place of `old`: those that lead to the same port of the same service, or
/// else those with its published number.
fn successors<'a>(present: &[&'a ServiceSpec], earlier: &ServiceSpec, old: &PortConfig) -> Vec<&'a PortConfig> {
    let of_service = present.iter().filter(|spec| spec.name == earlier.name).flat_map(|spec| spec.ports());
    let same_target =
        Vec::from_iter(of_service.filter(|new| new.target_port == old.target_port && new.protocol == old.protocol));
    if !same_target.is_empty() {
        return same_target;
    }
    present.iter().flat_map(|spec| spec.ports()).filter(|new| has_same_number(new, old)).collect()
}

/// Returns whether the only restriction of `new` is a host address that the nodes may lack. In host mode, the earlier
/// version could not start with that address either.
fn may_prevent_start(old: &PortConfig, new: &PortConfig) -> bool {
    old.publish_mode == PublishMode::Host && new.is_public() && limit(old, new).host_ip != old.host_ip
}

/// Returns `old` with the host address and the allowed clients of `new`, unless its own are stricter.
fn limit(old: &PortConfig, new: &PortConfig) -> PortConfig {
    let mut limited = old.clone();
    if new.host_ip.is_some_and(|address| !address.is_unspecified()) {
        limited.host_ip = new.host_ip;
    }
    if !covers(&new.allow, &old.allow) {
        limited.allow.clone_from(&new.allow);
    }
    limited
}

/// Returns whether a removed port is published again.
fn may_return(present: &[&ServiceSpec], earlier: &ServiceSpec, old: &PortConfig, removals: Removals) -> bool {
    if old.exposure(&earlier.name).is_some() {
        return false;
    }
    // If open routes have replaced the port, the rollback removes them, and visitors need the port again.
    let has_same_target = |route: &&Route| route.port == old.target_port && old.protocol == Protocol::Tcp;
    let of_service = present.iter().filter(|spec| spec.name == earlier.name).flat_map(|spec| &spec.routes);
    let routes = Vec::from_iter(of_service.filter(has_same_target));
    let is_open = routes.iter().any(|route| route.path.is_empty()) && !routes.iter().any(|route| is_protected(route));
    let had_route = earlier.routes.iter().any(|route| has_same_target(&route));
    removals == Removals::Undo || (is_open && !had_route)
}
