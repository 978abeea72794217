//! Refuses services that their networks could never hold.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;

use skep_model::{IpSubnet, Network, Object, Service, ServiceMode};
use skep_tables::{Action, Key, Tables, Transaction};

use crate::outcome::{ControlError, ControlErrorKind};
use skep_orchestrator::allocator::{ingress, networks_of_service};

/// Fails if a transaction asks for more addresses in a network, and for more than it has. `after` is its result.
pub(crate) fn check(before: &Tables, after: &Tables, transaction: &Transaction) -> Result<(), ControlError> {
    let mut grown = BTreeSet::new();
    for action in &transaction.actions {
        let (Action::Create(Object::Service(service)) | Action::Update(Object::Service(service))) = action else {
            continue;
        };
        for network in networks_of_tasks(after, service) {
            let old = before.services.get(service.id).map_or(0, |old| demand(before, old, network));
            if demand(after, service, network) > old {
                grown.insert(network.id);
            }
        }
    }
    for network in grown.into_iter().filter_map(|id| after.networks.get(id)) {
        let (needed, capacity) = (total_demand(after, network), capacity(network));
        if needed > capacity && needed > total_demand(before, network) {
            let (name, range) = (&network.spec.name, network.range());
            let message = format!(
                "network {name} ({range}) has {capacity} addresses, but its services and their replicas would need \
                 {needed}: use fewer, or a network with a larger subnet"
            );
            return Err(ControlError::new(ControlErrorKind::Conflict, message));
        }
    }
    Ok(())
}

fn capacity(network: &Network) -> u64 {
    let reserved = network.reserved().into_iter().map(IpAddr::from);
    IpSubnet::V4(network.subnet).usage(network.spec.ipam.range.map(IpSubnet::V4), reserved).available
}

fn total_demand(tables: &Tables, network: &Network) -> u64 {
    let keys = if network.spec.ingress { vec![Key::Ingress, Key::Routes] } else { vec![Key::Network(network.id)] };
    let services =
        BTreeMap::from_iter(keys.into_iter().flat_map(|key| tables.services.find(key)).map(|it| (it.id, it)));
    services.values().map(|service| demand(tables, service, network)).sum()
}

/// The tasks of a service with a route also join the ingress network.
fn networks_of_tasks<'a>(tables: &'a Tables, service: &'a Service) -> impl Iterator<Item = &'a Arc<Network>> {
    networks_of_service(tables, &service.spec).chain(service.spec.mesh_ports().next().and_then(|_| ingress(tables)))
}

/// Returns the number of addresses that a service certainly needs. The tasks of jobs and of global services come and go.
fn demand(tables: &Tables, service: &Service, network: &Network) -> u64 {
    let spec = &service.spec;
    if service.removed || networks_of_tasks(tables, service).all(|joined| joined.id != network.id) {
        return 0;
    }
    let vip = service.endpoint.virtual_ips.iter().find(|vip| vip.network == network.id);
    let vips = u64::from(vip.is_some_and(|vip| network.range().contains(vip.address)));
    let tasks = match (spec.mode, spec.task_template.placement.max_replicas) {
        _ if service.stopped || spec.gives_address_to_task() => 0,
        (ServiceMode::Replicated { replicas }, 0) => replicas,
        (ServiceMode::Replicated { replicas }, per_node) => {
            replicas.min(per_node.saturating_mul(tables.nodes.len() as u64))
        }
        (ServiceMode::Global | ServiceMode::ReplicatedJob { .. } | ServiceMode::GlobalJob, _) => 0,
    };
    vips + tasks
}
