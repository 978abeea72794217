//! The services and networks of a run, and the random changes that clients make to them.
//!
//! The services `web` and `api` exist during the whole run. Other services and networks are
//! temporary: they compete for a few names, ports and addresses. Errors of random changes are
//! ignored, as concurrent changes conflict.

use std::sync::Arc;

use skep_manager::Manager;
use skep_manager_core::control::{Command, ServiceChange};
use skep_manager_core::outcome::{ControlError, Outcome};
use skep_model::container::{ConfigReference, FileTarget, SecretReference};
use skep_model::port::{PortConfig, PublishMode};
use skep_model::service::{EndpointSpec, UpdateConfig, UpdateOrder};
use skep_model::task::NetworkAttachmentConfig;
use skep_model::user::Principal;
use skep_model::{Availability, ConfigSpec, NetworkSpec, SecretBytes, SecretSpec, ServiceMode, ServiceSpec};
use skep_raft_store::Tables;

const PERMANENT_SERVICES: [(&str, UpdateOrder); 2] =
    [("web", UpdateOrder::StartFirst), ("api", UpdateOrder::StopFirst)];
const REPLICAS_MAX: u64 = 4;
/// The network of `web`. Its subnet is small, so that addresses are soon used again.
pub(crate) const WEB_NETWORK: &str = "frontend";
const WEB_SUBNET: &str = "10.0.1.0/28";
/// The subnet that temporary networks may ask for. It is part of the first subnet that the manager
/// would choose, and has just enough addresses for the temporary services.
pub(crate) const TEMPORARY_SUBNET: &str = "10.0.2.0/29";
/// The published ports that services ask for. With 0, the manager chooses a port, from 30000 up.
pub(crate) const PORTS: [u16; 4] = [8080, 30_000, 30_001, 0];

/// Creates the permanent services, each with its own secret and config.
pub(crate) async fn create(manager: &Manager) -> Result<(), ControlError> {
    manager
        .execute(
            Principal::Root,
            Command::CreateNetwork { application: None, spec: network(WEB_NETWORK, Some(WEB_SUBNET)) },
        )
        .await?;
    for (name, order) in PERMANENT_SERVICES {
        let mut spec = service(name, 2);
        if name == "web" {
            connect(&mut spec, WEB_NETWORK);
            publish(&mut spec, &[0]);
        }
        spec.update_config = Some(UpdateConfig { order, ..UpdateConfig::ABSENT });
        spec.rollback_config.clone_from(&spec.update_config);
        add_secret_and_config(manager, &mut spec).await?;
        manager.execute(Principal::Root, Command::CreateService { application: None, spec }).await?;
    }
    Ok(())
}

async fn add_secret_and_config(manager: &Manager, spec: &mut ServiceSpec) -> Result<(), ControlError> {
    let (name, data) = (&spec.name, SecretBytes::new(b"content".to_vec()));
    let file = |name: &str| FileTarget { name: name.into(), uid: "0".into(), gid: "0".into(), mode: 0o444 };
    let container = &mut Arc::make_mut(&mut spec.task_template).container;
    let secret = SecretSpec { name: name.clone(), data: data.clone(), ..SecretSpec::default() };
    if let Outcome::Created(id) =
        manager.execute(Principal::Root, Command::CreateSecret { application: None, spec: secret }).await?
    {
        let secret_id = id.parse().expect("a manager returns an id");
        container.secrets.push(SecretReference { file: file("key"), secret_id, secret_name: name.clone() });
    }
    let config = ConfigSpec { name: name.clone(), data, ..ConfigSpec::default() };
    if let Outcome::Created(id) =
        manager.execute(Principal::Root, Command::CreateConfig { application: None, spec: config }).await?
    {
        let config_id = id.parse().expect("a manager returns an id");
        container.configs.push(ConfigReference { file: file("settings"), config_id, config_name: name.clone() });
    }
    Ok(())
}

pub(crate) fn service(name: &str, replicas: u64) -> ServiceSpec {
    let mut spec =
        ServiceSpec { name: name.into(), mode: ServiceMode::Replicated { replicas }, ..ServiceSpec::default() };
    Arc::make_mut(&mut spec.task_template).container.image = "app:1".into();
    spec
}

pub(crate) fn network(name: &str, subnet: Option<&str>) -> NetworkSpec {
    let mut spec = NetworkSpec { name: name.into(), ..NetworkSpec::default() };
    spec.driver.name = "overlay".into();
    spec.ipam.subnet = subnet.map(|subnet| subnet.parse().expect("the subnet is valid"));
    spec
}

pub(crate) fn connect(spec: &mut ServiceSpec, network: &str) {
    let attachment = NetworkAttachmentConfig { target: network.into(), ..NetworkAttachmentConfig::default() };
    Arc::make_mut(&mut spec.task_template).networks.push(attachment);
}

/// Replaces the published ports of a service.
pub(crate) fn publish(spec: &mut ServiceSpec, published_ports: &[u16]) {
    let ports = published_ports.iter().zip(80..).map(|(&published_port, target_port)| PortConfig {
        target_port,
        published_port,
        publish_mode: PublishMode::Ingress,
        ..PortConfig::default()
    });
    spec.endpoint_spec = Some(EndpointSpec { ports: ports.collect(), ..EndpointSpec::default() });
}

/// Scales, updates or rolls back a permanent service, or drains a node.
pub(crate) async fn change_permanent(manager: &Manager) {
    let Ok(tables) = manager.read().await else { return };
    let (name, _) = PERMANENT_SERVICES[rand::random_range(0..PERMANENT_SERVICES.len())];
    let service = tables.services.by_name(name).expect("permanent services are not removed while clients run");
    let mut spec = service.spec.clone();
    let change = match rand::random_range(0..6) {
        0 => {
            spec.mode = ServiceMode::Replicated { replicas: rand::random_range(0..=REPLICAS_MAX) };
            ServiceChange::Spec(Box::new(spec))
        }
        1 | 2 => {
            Arc::make_mut(&mut spec.task_template).container.image = format!("app:{}", rand::random_range(1..100));
            ServiceChange::Spec(Box::new(spec))
        }
        3 => ServiceChange::RollBack,
        4 => return drop(manager.execute(Principal::Root, Command::Rebalance).await),
        _ => return change_node(manager, &tables).await,
    };
    drop(
        manager
            .execute(Principal::Root, Command::UpdateService { id: service.id, version: service.meta.version, change })
            .await,
    );
}

/// Drains a node, or makes it active again. The first node stays active.
async fn change_node(manager: &Manager, tables: &Tables) {
    let nodes: Vec<_> = tables.nodes.iter().skip(1).collect();
    let Some(node) = nodes.get(rand::random_range(0..nodes.len().max(1))) else { return };
    let mut spec = node.spec.clone();
    spec.availability = if rand::random() { Availability::Active } else { Availability::Drain };
    drop(manager.execute(Principal::Root, Command::UpdateNode { id: node.id, version: node.meta.version, spec }).await);
}

/// Creates or removes a temporary network or service, or changes the port of such a service.
pub(crate) async fn change_temporary(manager: &Manager) {
    let Ok(tables) = manager.read().await else { return };
    let [network_name, name] = ["network", "service"].map(|kind| format!("{kind}-{}", rand::random_range(0..2)));
    let port = PORTS[rand::random_range(0..PORTS.len())];
    let command = match (tables.networks.by_name(&network_name), tables.services.by_name(&name)) {
        (None, _) => Command::CreateNetwork {
            application: None,
            spec: network(&network_name, rand::random::<bool>().then_some(TEMPORARY_SUBNET)),
        },
        (Some(network), _) if rand::random_ratio(1, 4) => Command::RemoveNetwork { id: network.id },
        (Some(_), None) => {
            let mut spec = service(&name, 1);
            connect(&mut spec, &network_name);
            publish(&mut spec, &[port]);
            Command::CreateService { application: None, spec }
        }
        (Some(_), Some(service)) if rand::random() => Command::RemoveService { id: service.id },
        (Some(_), Some(service)) => {
            let mut spec = service.spec.clone();
            publish(&mut spec, &[port]);
            let change = ServiceChange::Spec(Box::new(spec));
            Command::UpdateService { id: service.id, version: service.meta.version, change }
        }
    };
    drop(manager.execute(Principal::Root, command).await);
}
