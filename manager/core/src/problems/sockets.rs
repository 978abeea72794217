//! Warns about tools that look for containers through the daemon's socket, such as Traefik.
//!
//! The socket of a node only lists that node's containers. A Compose file with such a tool therefore
//! works on one host, and loses services as soon as they run on others.

use std::collections::BTreeSet;

use skep_model::container::Mount;
use skep_model::{NodeId, NodeRole, Owner, ServiceMode, ServiceSpec};
use skep_tables::Tables;

/// The beginnings of the labels with which containers register with a proxy.
const PROXY_LABELS: [&str; 2] = ["traefik.", "caddy"];
/// The variable with which containers register with nginx-proxy.
const PROXY_VARIABLE: &str = "VIRTUAL_HOST=";

/// Returns a warning if a service mounts the daemon's socket, and may miss containers on other nodes.
#[must_use]
pub fn socket_warning(tables: &Tables, owner: Owner, spec: &ServiceSpec) -> Option<String> {
    if tables.nodes.len() < 2 || !spec.task_template.container.mounts.iter().any(Mount::binds_daemon_socket) {
        return None;
    }
    let own = allowed_nodes(tables, spec);
    let others = neighbours(tables, owner, spec);
    if own.len() == 1 && !others.is_empty() && others.iter().all(|other| allowed_nodes(tables, other) == own) {
        return None;
    }

    // An agent on each node, or a tool that asks a manager for services, misses nothing. But labels of
    // containers show that a proxy looks for containers, wherever it runs.
    let is_manager = |id: &NodeId| tables.nodes.get(*id).is_some_and(|node| node.role() == NodeRole::Manager);
    let constraints = &spec.task_template.placement.constraints;
    let wants_manager =
        constraints.iter().any(|text| text.trim().starts_with("node.role")) && own.iter().all(is_manager);
    let is_global = matches!(spec.mode, ServiceMode::Global | ServiceMode::GlobalJob);
    if (is_global || wants_manager) && !others.into_iter().any(registers_with_proxy) {
        return None;
    }
    Some(format!(
        "service {} mounts the Docker socket, which only shows the containers of its own node, and the cluster has {} \
         nodes. Instead of a proxy such as Traefik, use x-routes. Or switch the tool to its Swarm mode, with the \
         constraint node.role==manager and the labels under deploy.labels. An agent for each node needs deploy.mode: \
         global. Otherwise, give all services the same constraint node.hostname==NAME",
        spec.name,
        tables.nodes.len()
    ))
}

fn registers_with_proxy(spec: &ServiceSpec) -> bool {
    let container = &spec.task_template.container;
    container.labels.keys().any(|key| PROXY_LABELS.iter().any(|start| key.starts_with(start)))
        || container.env.iter().any(|variable| variable.starts_with(PROXY_VARIABLE))
}

/// Returns the nodes that satisfy the constraints of a service.
fn allowed_nodes(tables: &Tables, spec: &ServiceSpec) -> BTreeSet<NodeId> {
    let allowed = tables
        .nodes
        .iter()
        .filter(|node| crate::managed_volumes::bind_mounts::allows(tables, &spec.task_template, node));
    allowed.map(|node| node.id).collect()
}

/// Returns the other services of the same application, or in one of the same networks.
fn neighbours<'a>(tables: &'a Tables, owner: Owner, spec: &ServiceSpec) -> Vec<&'a ServiceSpec> {
    let networks: BTreeSet<&String> = spec.task_template.networks.iter().map(|network| &network.target).collect();
    let is_neighbour = |other: &&std::sync::Arc<skep_model::Service>| {
        let shares_network = other.spec.task_template.networks.iter().any(|network| networks.contains(&network.target));
        shares_network || (owner != Owner::Cluster && other.owner == owner)
    };
    let services = tables
        .services
        .iter()
        .filter(|service| !service.removed && service.one_off.is_none() && service.spec.name != spec.name);
    services.filter(is_neighbour).map(|service| &service.spec).collect()
}
