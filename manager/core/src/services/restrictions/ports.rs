//! Restricts the published ports that a rollback restores.

use std::net::Ipv4Addr;

use skep_model::ServiceSpec;
use skep_model::port::PortConfig;

use super::access::{AccessNote, EntryPoint, Policy, Present, covers, is_scaled_to_zero};

/// Limits each port of `earlier` to the clients that the present services admit.
pub(super) fn restrict(present: &Present<'_>, earlier: &mut ServiceSpec) -> Vec<AccessNote> {
    let mut notes = Vec::new();
    let mut ports: Vec<PortConfig> = Vec::new();
    for old in earlier.ports() {
        let entry = entry_point(earlier, old);
        let is_public_database = old.exposure(&earlier.name).is_some();
        let mut limits = successors(&present.services, earlier, old);

        if limits.is_empty() && !is_local(old) {
            if is_public_database {
                notes.push(AccessNote::DatabaseStaysClosed(entry));
                continue;
            }
            if present.policy == Policy::KeepClosed {
                notes.push(AccessNote::StaysClosed(entry));
                continue;
            }
            notes.push(AccessNote::Reopened(entry.clone()));
            let mut past = present.history.iter().map(|services| successors(services, earlier, old));
            limits = past.find(|found| !found.is_empty()).unwrap_or_default();
        } else if !is_local(old) && !limits.iter().any(|new| has_same_number(new, old)) {
            // The same target port is still published under another number, so a warning is enough.
            notes.push(AccessNote::Reopened(entry.clone()));
        }

        if is_local(old) || limits.is_empty() || limits.iter().any(|new| admits_all(new, old)) {
            ports.push(old.clone());
            continue;
        }

        for new in limits {
            let mut port = PortConfig { allow: present.common_addresses(&old.allow, &new.allow), ..old.clone() };
            // The host address of a failed update may be 127.0.0.1 from a file for development, or the cause of the failure.
            if present.has_succeeded() || (is_public_database && is_local(new)) {
                port.host_ip = host_address(new).or(old.host_ip);
            }
            notes.push(match admits_all(new, &port) {
                true => AccessNote::AddressesKept(entry.clone()),
                false => AccessNote::AddressesRestored(entry.clone()),
            });
            // Another port of the earlier spec may already have this address.
            let others = earlier.ports().filter(|&other| other != old);
            if !others.chain(&ports).any(|other| has_same_number(other, &port) && other.addresses_overlap(&port)) {
                ports.push(port);
            }
        }
    }
    if let Some(endpoint) = &mut earlier.endpoint_spec {
        endpoint.ports = ports;
    }
    notes
}

/// Returns the ports of `running` that the `restored` specs do not publish.
pub(super) fn lost(running: &[&ServiceSpec], restored: &[&ServiceSpec]) -> Vec<EntryPoint> {
    let is_lost =
        |new: &&PortConfig| !restored.iter().flat_map(|spec| spec.ports()).any(|old| has_same_number(old, new));
    let mut lost = Vec::new();
    for spec in running {
        lost.extend(spec.ports().filter(is_lost).map(|port| entry_point(spec, port)));
    }
    lost
}

/// Returns the restricted ports of `old` that `new` publishes to all addresses.
pub(super) fn opened(old: &[&ServiceSpec], new: &[&ServiceSpec]) -> Vec<EntryPoint> {
    let is_public = |port: &PortConfig| port.allow.is_empty() && !is_local(port);
    let mut opened = Vec::new();
    for spec in old {
        let is_opened = |port: &&PortConfig| !is_public(port) && successors(new, spec, port).into_iter().any(is_public);
        opened.extend(spec.ports().filter(is_opened).map(|port| entry_point(spec, port)));
    }
    opened
}

fn entry_point(spec: &ServiceSpec, port: &PortConfig) -> EntryPoint {
    let number = if port.published_port == 0 { port.target_port } else { port.published_port };
    EntryPoint::Port { service: spec.name.clone(), port: number }
}

/// Returns `None` for a port on all addresses.
fn host_address(port: &PortConfig) -> Option<Ipv4Addr> {
    port.host_ip.filter(|address| !address.is_unspecified())
}

fn is_local(port: &PortConfig) -> bool {
    port.host_ip.is_some_and(|address| address.is_loopback())
}

/// Returns whether `new` admits each client of `old`.
fn admits_all(new: &PortConfig, old: &PortConfig) -> bool {
    covers(&new.allow, &old.allow) && (host_address(new).is_none() || new.host_ip == old.host_ip)
}

/// Compares the published numbers. Ports whose number is chosen automatically are compared by their target.
fn has_same_number(a: &PortConfig, b: &PortConfig) -> bool {
    a.protocol == b.protocol
        && a.published_port == b.published_port
        && (a.published_port != 0 || a.target_port == b.target_port)
}

/// Returns the ports of `later` that have taken the place of `old`: those of its service with the same published number, or
/// else with a new number and the same target. If the service no longer exists, the port of any running service
/// with that number counts.
fn successors<'a>(later: &[&'a ServiceSpec], earlier: &ServiceSpec, old: &PortConfig) -> Vec<&'a PortConfig> {
    let Some(service) = later.iter().find(|spec| spec.name == earlier.name) else {
        let running = later.iter().filter(|spec| !is_scaled_to_zero(spec));
        return running.flat_map(|spec| spec.ports()).filter(|new| has_same_number(new, old)).collect();
    };
    let same_number = Vec::from_iter(service.ports().filter(|new| has_same_number(new, old)));
    if !same_number.is_empty() {
        return same_number;
    }
    let added = service.ports().filter(|new| !earlier.ports().any(|other| has_same_number(other, new)));
    added.filter(|new| new.target_port == old.target_port && new.protocol == old.protocol).collect()
}
