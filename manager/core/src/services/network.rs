//! Creates and removes networks, and resolves the networks in service specs.

use std::collections::BTreeSet;
use std::sync::Arc;

use skep_model::task::NetworkAttachmentConfig;
use skep_model::{Cluster, Meta, Network, NetworkId, NetworkSpec, ObjectKey, Owner, ServiceSpec, Subnet};
use skep_tables::{Tables, Transaction};

use crate::access::ownership::set_label;
use crate::outcome::{ControlError, ControlErrorKind, Outcome};
use crate::queries::releases::follows_compose;
use skep_orchestrator::allocator::{self, networks_of_service};

/// Networks that exist on every node. Services can use them by name.
pub const PREDEFINED: [&str; 3] = ["bridge", "host", "none"];

pub(crate) fn create(
    tables: &Tables,
    tx: &mut Transaction,
    id: NetworkId,
    owner: Owner,
    mut spec: NetworkSpec,
) -> Result<Outcome, ControlError> {
    spec.validate()?;
    set_label(tables, owner, &mut spec.labels);
    if PREDEFINED.contains(&spec.name.as_str()) {
        return Err(ControlError::new(
            ControlErrorKind::Conflict,
            format!("network {} is predefined on every node: choose another name", spec.name),
        ));
    }
    if spec.ingress
        && let Some(other) = allocator::ingress(tables)
    {
        return Err(ControlError::new(
            ControlErrorKind::Conflict,
            format!("ingress network ({}) is already present: remove it first", other.spec.name),
        ));
    }
    let cluster = tables.cluster().ok_or_else(ControlError::no_leader)?;
    let others: Vec<&Network> = tables.networks.iter().map(AsRef::as_ref).collect();
    let routed = tables.nodes.iter().flat_map(|node| &node.description.routed_subnets).copied().collect();
    tx.create(Network { id, owner, ..build_network(&others, &routed, cluster, spec)? });
    // Write an existing object back unchanged, to make concurrent network creations conflict. The
    // store then rejects the second one, so two new networks cannot get the same subnet.
    match tables.networks.iter().next() {
        Some(first) => tx.update((**first).clone()),
        None => tx.update((**cluster).clone()),
    }
    Ok(Outcome::Created(id.to_string()))
}

/// Returns a new network whose subnets do not overlap those of the existing networks, `others`. If possible, it also
/// avoids `routed`, the subnets to which nodes have routes.
///
/// # Errors
///
/// Fails if a requested subnet overlaps another network, if the address pools have no free subnet, or if the subnet has
/// no free address for a gateway.
pub fn build_network(
    others: &[&Network],
    routed: &BTreeSet<Subnet>,
    cluster: &Cluster,
    spec: NetworkSpec,
) -> Result<Network, ControlError> {
    let (subnet, gateway) = allocator::subnet(others, routed, cluster, &spec)?;
    let v6 = if spec.ipv6 { Some(allocator::ipv6_config(others, &spec, subnet, gateway)?) } else { None };
    Ok(Network {
        id: NetworkId::random(),
        meta: Meta::default(),
        owner: Owner::Cluster,
        spec,
        subnet,
        gateway,
        v6,
        cursor: 0,
    })
}

pub(crate) fn remove(tables: &Tables, tx: &mut Transaction, id: NetworkId) -> Result<Outcome, ControlError> {
    let network = tables.networks.get(id).ok_or_else(|| ControlError::not_found("network", id))?;
    let name = &network.spec.name;
    let uses = |service: &&Arc<skep_model::Service>| {
        service.endpoint.virtual_ips.iter().any(|vip| vip.network == id)
            || (network.spec.ingress && !service.spec.routes.is_empty())
            || networks_of_service(tables, &service.spec).any(|wanted| wanted.id == id)
    };
    if let Some(service) = tables.services.iter().filter(|service| !service.removed).find(uses) {
        let user = &service.spec.name;
        let message = match network.spec.ingress {
            true => format!(
                "ingress network cannot be removed because service {user} depends on it: remove the published ports and routes of the service first"
            ),
            false => format!("network {name} is in use by service {user}: disconnect the service first"),
        };
        return Err(ControlError::new(ControlErrorKind::Conflict, message));
    }
    let live = |task: &&Arc<skep_model::Task>| {
        !task.status.state.is_terminal() && task.networks.iter().any(|attachment| attachment.network == id)
    };
    if let Some(task) = tables.tasks.iter().find(live) {
        return Err(ControlError::new(
            ControlErrorKind::TemporarilyInUse,
            format!("network {name} is in use by task {}: wait until it has stopped", task.name()),
        ));
    }
    if let Some(attachment) = tables.attachments.iter().find(|attachment| attachment.network == id) {
        return Err(ControlError::new(
            ControlErrorKind::Conflict,
            format!(
                "network {name} is in use by container {} on node {}: disconnect it first",
                attachment.names.first().unwrap_or(&attachment.container),
                attachment.node
            ),
        ));
    }
    if let Some(service) = tables.services.iter().find(uses) {
        return Err(ControlError::new(
            ControlErrorKind::TemporarilyInUse,
            format!("network {name} is in use by service {}, which is being removed", service.spec.name),
        ));
    }
    tx.delete(ObjectKey::Network(id), network.meta.version);
    Ok(Outcome::Done)
}

/// Returns what a user can do who wants a standalone container in a network that is not attachable.
#[must_use]
pub fn attachment_advice(tables: &Tables, network: &Network) -> &'static str {
    if follows_compose(tables, network.owner) {
        "it belongs to an application, so use 'skep service run SERVICE [COMMAND]'"
    } else {
        "create it with --attachable, or run a service in it"
    }
}

/// Replaces the network names in a service spec with network ids, and checks that the service may
/// join these networks.
pub(crate) fn resolve(tables: &Tables, spec: &mut ServiceSpec) -> Result<(), ControlError> {
    let needs_ingress = spec.ingress_ports().next().is_some() || !spec.routes.is_empty();
    if needs_ingress && allocator::ingress(tables).is_none() {
        return Err(ControlError::invalid(
            "cannot publish ports without an ingress network: create one with 'network create --ingress'",
        ));
    }
    if spec.task_template.networks.is_empty() {
        return Ok(());
    }
    let mut networks = spec.task_template.networks.clone();
    for wanted in &mut networks {
        resolve_one(tables, wanted)?;
    }
    for (index, wanted) in networks.iter().enumerate() {
        if networks[..index].iter().any(|other| other.target == wanted.target) {
            return Err(ControlError::invalid(format!("network {} is listed twice: list it once", wanted.target)));
        }
    }
    let predefined = networks.iter().find(|wanted| PREDEFINED.contains(&wanted.target.as_str()));
    if let Some(predefined) = predefined
        && (networks.len() > 1 || needs_ingress)
    {
        return Err(ControlError::invalid(format!(
            "network {} cannot be combined with other networks, routes, or ports published through the routing mesh",
            predefined.target
        )));
    }
    if networks != spec.task_template.networks {
        Arc::make_mut(&mut spec.task_template).networks = networks;
    }
    Ok(())
}

fn resolve_one(tables: &Tables, wanted: &mut NetworkAttachmentConfig) -> Result<(), ControlError> {
    if PREDEFINED.contains(&wanted.target.as_str()) || wanted.provider().is_some() {
        return Ok(());
    }
    let by_id = wanted.target.parse().ok().and_then(|id| tables.networks.get(id));
    let network = by_id.or_else(|| tables.networks.by_name(&wanted.target)).ok_or_else(|| {
        ControlError::new(
            ControlErrorKind::NotFound,
            format!("network {} not found: create it with 'network create -d overlay' first", wanted.target),
        )
    })?;
    if network.spec.ingress {
        return Err(ControlError::invalid(format!(
            "services cannot be attached to the ingress network ({}) by name: publish a port instead",
            network.spec.name
        )));
    }
    wanted.target = network.id.to_string();
    Ok(())
}
