//! Checks that no subnet, address, VIP or port is allocated twice, and that all of them are freed.

use std::collections::BTreeSet;
use std::fmt::Debug;
use std::sync::Arc;
use std::time::Duration;

use skep_manager::Manager;
use skep_manager_core::control::Command;
use skep_model::TaskState;
use skep_model::port::PublishMode;
use skep_model::user::Principal;
use skep_raft_store::Tables;
use tokio::time::Instant;

use crate::services::{self, PORTS, TEMPORARY_SUBNET, WEB_NETWORK};

const TIMEOUT: Duration = Duration::from_secs(30);
const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// Number of addresses in a subnet that no task can get: the first, the last, the gateway and a VIP.
const OTHER_ADDRESSES: u64 = 4;

/// Checks that nothing is allocated twice in one cluster state.
pub(crate) fn check_unique(tables: &Tables) -> Result<(), String> {
    for network in tables.networks.iter() {
        if tables.networks.iter().any(|other| other.id != network.id && other.subnet.overlaps(network.subnet)) {
            return Err(format!("subnet {} overlaps the subnet of another network", network.subnet));
        }
    }
    let live = tables.tasks.iter().filter(|task| !task.status.state.is_terminal());
    let addresses = live.flat_map(|task| &task.networks).map(|at| (at.network, at.address));
    let vips = tables.services.iter().flat_map(|service| &service.endpoint.virtual_ips);
    let vips = vips.map(|vip| (vip.network, vip.address));
    let gateways = tables.networks.iter().map(|network| (network.id, network.gateway));
    let addresses: Vec<_> = addresses.chain(vips).chain(gateways).collect();
    for &(network, address) in &addresses {
        // Otherwise, a new network could get a subnet that contains the address.
        if !tables.networks.get(network).is_some_and(|network| network.subnet.contains(address)) {
            return Err(format!("address {address} is in use, but network {network} does not contain it"));
        }
    }
    require_unique("address", addresses.into_iter())?;
    // The ports of a removed service are free at once, although its tasks may still be stopping.
    let ports = tables.services.iter().filter(|service| !service.removed).flat_map(|service| &service.endpoint.ports);
    let ports = ports.filter(|port| port.publish_mode == PublishMode::Ingress);
    require_unique("port", ports.map(|port| (port.protocol.as_str(), port.published_port)))
}

pub(crate) fn require_unique<T: Ord + Debug>(kind: &str, values: impl Iterator<Item = T>) -> Result<(), String> {
    let mut used = BTreeSet::new();
    for value in values {
        if used.contains(&value) {
            return Err(format!("{kind} {value:?} is used twice"));
        }
        used.insert(value);
    }
    Ok(())
}

/// Removes all services and temporary networks. Then allocates their subnet and ports again, and
/// every address of the network that remains.
pub(crate) async fn check_freed(manager: &Manager) -> Result<(), String> {
    let tables = wait_until(manager, "the cluster state is readable", |_| true).await?;
    for name in tables.applications.iter().map(|application| application.name.clone()) {
        execute(manager, "remove an application", Command::RemoveApplication { name, volumes: [].into() }).await?;
    }
    let tables = wait_until(manager, "the applications are deleted", |tables| tables.releases.is_empty()).await?;
    for service in tables.services.iter().filter(|service| !service.removed) {
        execute(manager, "remove a service", Command::RemoveService { id: service.id }).await?;
    }
    let is_empty = |tables: &Tables| tables.services.iter().next().is_none() && tables.tasks.iter().next().is_none();
    let tables = wait_until(manager, "all services and tasks are deleted", is_empty).await?;
    let web_network = tables.networks.by_name(WEB_NETWORK).ok_or("the network of the service web is missing")?;
    for network in tables.networks.iter().filter(|network| !network.spec.ingress && network.id != web_network.id) {
        execute(manager, "remove an unused network", Command::RemoveNetwork { id: network.id }).await?;
    }
    let spec = services::network("last", Some(TEMPORARY_SUBNET));
    execute(manager, "allocate a subnet again", Command::CreateNetwork { application: None, spec }).await?;

    let replicas = web_network.subnet.len() - OTHER_ADDRESSES;
    let mut spec = services::service("last", replicas);
    services::connect(&mut spec, WEB_NETWORK);
    services::publish(&mut spec, &PORTS);
    // The tasks only need addresses. Running them would make the simulation slower.
    Arc::make_mut(&mut spec.task_template).placement.constraints.push("node.hostname==none".into());
    execute(manager, "allocate the ports and a VIP again", Command::CreateService { application: None, spec }).await?;
    let have_addresses = |tables: &Tables| {
        tables.tasks.iter().filter(|task| task.status.state > TaskState::New).count() as u64 == replicas
    };
    wait_until(manager, "all addresses are allocated again", have_addresses).await.map(drop)
}

async fn execute(manager: &Manager, action: &str, command: Command) -> Result<(), String> {
    manager.execute(Principal::Root, command).await.map(drop).map_err(|error| format!("cannot {action}: {error}"))
}

/// Returns the first cluster state in which `holds` is true.
async fn wait_until(
    manager: &Manager,
    condition: &str,
    holds: impl Fn(&Tables) -> bool,
) -> Result<Arc<Tables>, String> {
    let deadline = Instant::now() + TIMEOUT;
    while Instant::now() < deadline {
        if let Ok(tables) = manager.read().await
            && holds(&tables)
        {
            return Ok(tables);
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
    Err(format!("timed out after {TIMEOUT:?} waiting until {condition}"))
}
