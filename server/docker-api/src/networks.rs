//! Networks: those of the swarm, and local ones.

mod assigned;
pub mod create;
pub(super) mod endpoints;

use std::collections::BTreeMap;
use std::net::Ipv4Addr;
use std::sync::Arc;
use std::time::Duration;

use axum::Json;
use axum::extract::Path;
use axum::http::StatusCode;
use serde::Deserialize;
use skep_api_types::network as api;
use skep_engine::{ContainerDetails, ContainerState, DEFAULT_NETWORK, Endpoint, Engine, LocalNetwork, NetworkMode};
use skep_http::filters::Filters;
use skep_http::predefined_networks::PREDEFINED;
use skep_http::query::{Query, parse_flag};
use skep_http::{ApiError, Caller, State};
use skep_manager_core::control::Command;
use skep_manager_core::outcome::ControlErrorKind;
use skep_model::overlay::OverlayNetwork;
use skep_model::{IpSubnet, Network, NetworkId, SubnetUsage};
use skep_orchestrator::allocator::address_usage;
use skep_raft_store::Tables;

/// Timeout for removing a network that is still used by tasks that are shutting down.
const REMOVAL_TIMEOUT: Duration = Duration::from_secs(20);
const REMOVAL_RETRY_DELAY: Duration = Duration::from_millis(100);

/// Returns a network's id for clients. The engine uses the names of predefined networks as ids.
pub(super) fn predefined_id(id: &str) -> &str {
    PREDEFINED.iter().find(|(name, ..)| *name == id).map_or(id, |(_, id, _)| id)
}

/// A network that this node knows, by the origin of its definition.
#[derive(Debug)]
pub enum KnownNetwork {
    Predefined(usize),
    /// A local network that a user created.
    Local(Box<LocalNetwork>),
    /// A swarm network from the cluster state. Only on managers.
    Stored(Arc<Network>),
    /// A swarm network that this worker was assigned.
    Assigned(OverlayNetwork),
}

impl KnownNetwork {
    pub fn id(&self) -> String {
        match self {
            Self::Predefined(index) => PREDEFINED[*index].1.to_owned(),
            Self::Local(network) => network.id.clone(),
            Self::Stored(network) => network.id.to_string(),
            Self::Assigned(network) => network.id.to_string(),
        }
    }

    pub fn name(&self) -> &str {
        match self {
            Self::Predefined(index) => PREDEFINED[*index].0,
            Self::Local(network) => &network.name,
            Self::Stored(network) => &network.spec.name,
            Self::Assigned(network) => &network.name,
        }
    }

    const fn scope(&self) -> &'static str {
        match self {
            Self::Predefined(_) | Self::Local(_) => "local",
            Self::Stored(_) | Self::Assigned(_) => "swarm",
        }
    }

    fn driver(&self) -> &str {
        match self {
            Self::Predefined(index) => PREDEFINED[*index].2,
            Self::Local(network) => network.driver(),
            Self::Stored(network) => &network.spec.driver.name,
            Self::Assigned(_) => "overlay",
        }
    }

    fn labels(&self) -> BTreeMap<String, String> {
        match self {
            Self::Stored(network) => network.spec.labels.clone(),
            Self::Local(network) => network.labels.clone(),
            Self::Predefined(_) | Self::Assigned(_) => BTreeMap::new(),
        }
    }

    /// Describes the network for clients.
    fn describe(&self) -> api::Network {
        let mut described = api::Network {
            name: self.name().to_owned(),
            id: self.id(),
            scope: self.scope().to_owned(),
            driver: self.driver().to_owned(),
            enable_ipv4: true,
            ipam: api::Ipam { driver: DEFAULT_IPAM.into(), ..api::Ipam::default() },
            labels: self.labels(),
            ..api::Network::default()
        };
        match self {
            Self::Predefined(_) => {}
            Self::Local(network) => add_local_details(&mut described, network),
            Self::Stored(network) => {
                let ipam = &network.spec.ipam;
                let v4 = api::IpamConfig {
                    ip_range: text(ipam.range.as_ref()),
                    auxiliary_addresses: texts(&ipam.reserved),
                    ..subnet(network.subnet, network.gateway)
                };
                described.created = network.meta.created_at;
                described.ipam.options.clone_from(&ipam.options);
                described.ipam.config = with_ipv6(v4, network.v6);
                described.internal = network.spec.internal;
                described.attachable = network.spec.attachable;
                described.ingress = network.spec.ingress;
                described.options.clone_from(&network.spec.driver.options);
                described.enable_ipv6 = network.v6.is_some();
            }
            Self::Assigned(network) => {
                described.ipam.config = with_ipv6(subnet(network.subnet, network.gateway), network.v6);
                described.internal = network.internal;
                described.ingress = network.ingress;
                described.enable_ipv6 = network.v6.is_some();
            }
        }
        described
    }
}

/// The name of the only driver for address management.
const DEFAULT_IPAM: &str = "default";

fn text(value: Option<&impl ToString>) -> String {
    value.map(ToString::to_string).unwrap_or_default()
}

fn texts(map: &BTreeMap<String, impl ToString>) -> BTreeMap<String, String> {
    map.iter().map(|(name, value)| (name.clone(), value.to_string())).collect()
}

/// Describes a subnet with its gateway.
pub(super) fn subnet(subnet: impl ToString, gateway: impl ToString) -> api::IpamConfig {
    api::IpamConfig { subnet: subnet.to_string(), gateway: gateway.to_string(), ..api::IpamConfig::default() }
}

/// Returns the IPv4 subnet of a network, followed by its IPv6 subnet if it has one.
pub(super) fn with_ipv6(v4: api::IpamConfig, ipv6: Option<skep_model::OverlayIpv6>) -> Vec<api::IpamConfig> {
    std::iter::once(v4).chain(ipv6.map(|ipv6| subnet(ipv6.subnet, ipv6.gateway))).collect()
}

fn add_local_details(described: &mut api::Network, network: &LocalNetwork) {
    let v4 = network.v4.as_ref().map(|v4| api::IpamConfig {
        ip_range: text(v4.range.as_ref()),
        auxiliary_addresses: texts(&v4.reserved),
        ..subnet(v4.subnet, v4.gateway)
    });
    let v6 = network.v6.as_ref().map(|v6| api::IpamConfig {
        subnet: v6.subnet_as_written.clone().unwrap_or_else(|| v6.subnet.to_string()),
        ip_range: text(v6.range.as_ref()),
        auxiliary_addresses: texts(&v6.reserved),
        ..subnet(v6.subnet, v6.gateway)
    });
    described.created = network.created;
    described.internal = network.internal;
    described.attachable = network.attachable;
    described.options.clone_from(&network.options);
    described.enable_ipv4 = v4.is_some();
    described.enable_ipv6 = v6.is_some();
    described.ipam.options.clone_from(&network.ipam_options);
    described.ipam.config = v4.into_iter().chain(v6).collect();
}

/// Returns all networks that this node knows. On managers, the swarm's networks come from a
/// linearizable read.
async fn known(state: &State) -> Result<Vec<KnownNetwork>, ApiError> {
    let mut known: Vec<KnownNetwork> = (0..PREDEFINED.len()).map(KnownNetwork::Predefined).collect();
    known.retain(|network| state.config.networks.has_default_bridge || network.name() != DEFAULT_NETWORK);
    let user_defined = state.engine.networks().list().into_iter().filter(|network| network.id != DEFAULT_NETWORK);
    known.extend(user_defined.map(|network| KnownNetwork::Local(Box::new(network))));
    match state.swarm.manager().await {
        Ok(manager) => known.extend(manager.read().await?.networks.iter().cloned().map(KnownNetwork::Stored)),
        Err(_) => {
            if let Some(node) = state.swarm.active().await {
                known.extend(node.overlay().networks().into_iter().map(KnownNetwork::Assigned));
            }
        }
    }
    Ok(known)
}

#[derive(Deserialize)]
pub(super) struct ListQuery {
    filters: Option<String>,
}

pub(super) async fn list(state: State, Query(query): Query<ListQuery>) -> Result<Json<Vec<api::Network>>, ApiError> {
    let names = ["driver", "id", "label", "name", "scope", "type", "dangling"];
    let filters = Filters::parse(query.filters.as_deref(), &names).map_err(ApiError::bad_request)?;
    let dangling = filters.flag("dangling").map_err(ApiError::bad_request)?;
    if let Some(unknown) = filters.values("type").find(|kind| !matches!(*kind, "builtin" | "custom")) {
        return Err(ApiError::bad_request(format!("invalid filter 'type={unknown}': use builtin or custom")));
    }
    let unused = |network: &KnownNetwork| match network {
        KnownNetwork::Local(network) => state.engine.networks().members(&network.id).is_empty(),
        KnownNetwork::Predefined(_) | KnownNetwork::Stored(_) | KnownNetwork::Assigned(_) => false,
    };
    let matching = |network: &&KnownNetwork| {
        let kind = if matches!(network, KnownNetwork::Predefined(_)) { "builtin" } else { "custom" };
        filters.any("driver", |driver| driver == network.driver())
            && filters.any("id", |id| network.id().starts_with(id))
            && filters.any("name", |pattern| Engine::name_matches(pattern, network.name()))
            && filters.any("scope", |scope| scope == network.scope())
            && filters.any("type", |wanted| wanted == kind)
            && filters.labels("label", &network.labels())
            && dangling.is_none_or(|dangling| unused(network) == dangling)
    };
    Ok(Json(known(&state).await?.iter().filter(matching).map(KnownNetwork::describe).collect()))
}

/// Finds a network by id, name or unique id prefix.
pub async fn find(state: &State, name: &str) -> Result<KnownNetwork, ApiError> {
    let mut networks = known(state).await?;
    let position = networks
        .iter()
        .position(|network| network.id() == name)
        .or_else(|| networks.iter().position(|network| network.name() == name));
    if let Some(position) = position {
        return Ok(networks.swap_remove(position));
    }
    let mut matching: Vec<usize> = (0..networks.len()).filter(|&n| networks[n].id().starts_with(name)).collect();
    match (matching.pop(), matching.is_empty()) {
        (Some(position), true) => Ok(networks.swap_remove(position)),
        (None, _) => Err(ApiError::not_found(format!("network {name} not found"))),
        (Some(_), false) => Err(ApiError::bad_request(format!("network {name} is ambiguous: use more of its id"))),
    }
}

#[derive(Deserialize)]
pub(super) struct InspectQuery {
    #[serde(default)]
    verbose: String,
    #[serde(default)]
    scope: String,
}

pub(super) async fn inspect(
    state: State,
    Path(name): Path<String>,
    Query(query): Query<InspectQuery>,
) -> Result<Json<api::Network>, ApiError> {
    let is_verbose = parse_flag("verbose", &query.verbose)?;
    let network = find(&state, &name).await?;
    // Predefined networks match any scope, because clients look them up with scope "swarm" when a
    // service uses them.
    let in_scope =
        query.scope.is_empty() || query.scope == network.scope() || matches!(network, KnownNetwork::Predefined(_));
    if !in_scope {
        return Err(ApiError::not_found(format!("network {name} not found in scope {}", query.scope)));
    }
    let mut described = network.describe();
    let id = match &network {
        KnownNetwork::Predefined(0) => {
            let bridge = state.engine.networks().get(DEFAULT_NETWORK)?;
            add_local_details(&mut described, &bridge);
            described.options = bridge_options(&state, &bridge);
            described.containers = members(&state, DEFAULT_NETWORK);
            described.status = Some(status(state.engine.networks().address_usage(DEFAULT_NETWORK)));
            return Ok(Json(described));
        }
        KnownNetwork::Predefined(_) => return Ok(Json(described)),
        KnownNetwork::Local(network) => {
            described.containers = members(&state, &network.id);
            described.status = Some(status(state.engine.networks().address_usage(&network.id)));
            return Ok(Json(described));
        }
        KnownNetwork::Stored(network) => network.id,
        KnownNetwork::Assigned(network) => network.id,
    };
    described.containers = containers(&state, id);
    if let Ok(manager) = state.swarm.manager().await {
        let tables = manager.stale_view();
        if let KnownNetwork::Stored(network) = &network {
            described.status = Some(status(address_usage(&tables, network)));
        }
        described.peers = Some(peers(&tables, id));
        described.services = is_verbose.then(|| services(&tables, id));
    } else if let Some(node) = state.swarm.active().await {
        node.overlay().with_objects(|objects, _| {
            described.peers = Some(assigned::peers(objects, id));
            described.services = is_verbose.then(|| assigned::services(objects, id));
        });
    }
    Ok(Json(described))
}

/// Returns the options of the default network, with the values of Docker's default options.
fn bridge_options(state: &State, bridge: &LocalNetwork) -> BTreeMap<String, String> {
    let defaults = [
        ("com.docker.network.bridge.default_bridge", "true".to_owned()),
        ("com.docker.network.bridge.enable_icc", (!bridge.icc_disabled).to_string()),
        ("com.docker.network.bridge.enable_ip_masquerade", bridge.masquerade.to_string()),
        ("com.docker.network.bridge.host_binding_ipv4", "0.0.0.0".to_owned()),
        ("com.docker.network.bridge.name", state.config.networks.bridge.name.clone()),
        ("com.docker.network.driver.mtu", "1500".to_owned()),
    ];
    let defaults = defaults.map(|(name, value)| (name.to_owned(), value));
    defaults.into_iter().chain(bridge.options.clone()).collect()
}

/// Returns the numbers of used and available addresses in each subnet.
fn status(subnets: Vec<(IpSubnet, SubnetUsage)>) -> api::NetworkStatus {
    let subnets = subnets.into_iter().map(|(subnet, usage)| (subnet.to_string(), usage)).collect();
    api::NetworkStatus { ipam: api::IpamStatus { subnets } }
}

/// Returns the containers in a local network.
fn members(state: &State, id: &str) -> BTreeMap<String, api::EndpointResource> {
    let network = state.engine.networks().get(id).ok();
    let v4 = network.as_ref().and_then(|network| network.v4.as_ref()).map_or(32, |v4| v4.subnet.prefix_len());
    let v6 = network.and_then(|network| network.v6).map_or(128, |v6| v6.subnet.prefix_len());
    let member = |(id, name, endpoint): (String, String, Endpoint)| {
        let resource = api::EndpointResource {
            name,
            endpoint_id: endpoint_id(&id, &endpoint.network),
            mac_address: text(endpoint.mac.as_ref()),
            ipv4_address: endpoint.address.map(|address| format!("{address}/{v4}")).unwrap_or_default(),
            ipv6_address: endpoint.address_v6.map(|address| format!("{address}/{v6}")).unwrap_or_default(),
        };
        (id, resource)
    };
    state.engine.networks().members(id).into_iter().map(member).collect()
}

/// Returns the containers on this host in a swarm network.
fn containers(state: &State, network: NetworkId) -> BTreeMap<String, api::EndpointResource> {
    let id = network.to_string();
    let provided = state.engine.networks().provided_network(&id);
    let resource = |container: &ContainerDetails, address: Ipv4Addr| {
        let prefix_len = provided.as_ref().map_or(32, |provided| provided.subnet.prefix_len());
        let v6 = provided.as_ref().and_then(|provided| Some((provided.v6?, provided.subnet)));
        let v6 = v6.map(|(ipv6, v4)| format!("{}/{}", ipv6.address(v4, address), ipv6.subnet.prefix_len()));
        api::EndpointResource {
            name: container.config.name.clone(),
            endpoint_id: endpoint_id(&container.id, &id),
            mac_address: String::new(),
            ipv4_address: format!("{address}/{prefix_len}"),
            ipv6_address: v6.unwrap_or_default(),
        }
    };
    let mut found = BTreeMap::new();
    for container in state.engine.containers().list() {
        let running = matches!(container.state, ContainerState::Running(_));
        let planned = match &container.config.network {
            NetworkMode::Joined(joined) if running => joined.iter().find(|membership| membership.id == id),
            _ => None,
        };
        let active =
            container.state.endpoints().iter().find(|active| active.network == id).and_then(|active| active.address);
        if let Some(address) = active.or_else(|| planned.map(|membership| membership.address)) {
            found.insert(container.id.clone(), resource(&container, address));
        }
    }
    found
}

/// Returns the nodes with tasks or containers in the network.
fn peers(tables: &Tables, network: NetworkId) -> Vec<api::PeerInfo> {
    let joined = |task: &&Arc<skep_model::Task>| {
        !task.status.state.is_terminal() && task.networks.iter().any(|membership| membership.network == network)
    };
    let attached = tables.attachments.iter().filter(|active| active.network == network).map(|active| active.node);
    let of_tasks = tables.tasks.iter().filter(joined).filter_map(|task| task.node_id);
    let nodes: std::collections::BTreeSet<_> = of_tasks.chain(attached).collect();
    let nodes = nodes.into_iter().filter_map(|id| tables.nodes.get(id));
    nodes.map(|node| api::PeerInfo { name: node.description.hostname.clone(), ip: node.status.addr.clone() }).collect()
}

/// Returns the services in the network by name, with their tasks.
fn services(tables: &Tables, network: NetworkId) -> BTreeMap<String, api::ServiceInfo> {
    let task_info = |task: &skep_model::Task| {
        let membership = task.networks.iter().find(|membership| membership.network == network)?;
        let ip = task.node_id.and_then(|id| tables.nodes.get(id)).map(|node| node.status.addr.clone());
        Some(api::TaskInfo {
            name: task.name(),
            endpoint_id: task.id.to_string(),
            endpoint_ip: membership.address.to_string(),
            info: api::TaskHost { ip },
            state: task.status.state,
        })
    };
    let mut found = BTreeMap::new();
    for service in tables.services.iter().filter(|service| !service.removed) {
        let vip = service.endpoint.virtual_ips.iter().find(|vip| vip.network == network);
        let tasks = tables.tasks_of_service(service.id).filter(|task| !task.status.state.is_terminal());
        let tasks: Vec<_> = tasks.filter_map(|task| task_info(task)).collect();
        if vip.is_some() || !tasks.is_empty() {
            let ports = service.endpoint.ports.iter().map(assigned::describe_port).collect();
            let vip = vip.map(|vip| vip.address.to_string());
            found.insert(service.spec.name.clone(), api::ServiceInfo { vip, ports, local_lb_index: 0, tasks });
        }
    }
    found
}

pub(super) async fn remove(state: State, caller: Caller, Path(name): Path<String>) -> Result<StatusCode, ApiError> {
    let id = match find(&state, &name).await? {
        KnownNetwork::Predefined(_) => {
            return Err(ApiError::forbidden(format!("{name} is a pre-defined network and cannot be removed")));
        }
        KnownNetwork::Local(network) => {
            state.engine.networks().remove(&network.id).await?;
            return Ok(StatusCode::NO_CONTENT);
        }
        KnownNetwork::Stored(network) => network.id,
        KnownNetwork::Assigned(network) => network.id,
    };
    // Retry until the deadline: `docker stack rm` removes networks right after the services,
    // without waiting for the tasks to stop.
    let deadline = tokio::time::Instant::now() + REMOVAL_TIMEOUT;
    loop {
        match state.swarm.manager().await?.execute(caller.principal(), Command::RemoveNetwork { id }).await {
            Err(error)
                if error.reason == ControlErrorKind::TemporarilyInUse && tokio::time::Instant::now() < deadline =>
            {
                tokio::time::sleep(REMOVAL_RETRY_DELAY).await;
            }
            // Like dockerd, return status 400 for networks in use.
            Err(error) if matches!(error.reason, ControlErrorKind::Conflict | ControlErrorKind::TemporarilyInUse) => {
                return Err(ApiError::bad_request(error.message));
            }
            other => {
                other?;
                return Ok(StatusCode::NO_CONTENT);
            }
        }
    }
}

/// Removes unused networks.
pub(super) async fn prune(
    state: State,
    caller: Caller,
    Query(query): Query<ListQuery>,
) -> Result<Json<api::PruneResponse>, ApiError> {
    let filters =
        Filters::parse(query.filters.as_deref(), &["label", "label!", "until"]).map_err(ApiError::bad_request)?;
    let until = filters.until().map_err(ApiError::bad_request)?;
    let is_selected = |labels: &BTreeMap<String, String>, created: skep_model::Timestamp| {
        filters.labels("label", labels)
            && !filters.any_label("label!", labels)
            && until.is_none_or(|until| created < until)
    };
    let mut deleted = Vec::new();
    for network in state.engine.networks().list() {
        let is_candidate = network.id != DEFAULT_NETWORK && is_selected(&network.labels, network.created);
        // The engine refuses to remove networks in use, so they are skipped.
        if is_candidate && state.engine.networks().remove(&network.id).await.is_ok() {
            deleted.push(network.name);
        }
    }
    if let Ok(manager) = state.swarm.manager().await {
        let networks: Vec<_> = manager.read().await?.networks.iter().cloned().collect();
        for network in networks {
            let is_candidate = !network.spec.ingress && is_selected(&network.spec.labels, network.meta.created_at);
            // The manager refuses to remove networks in use.
            if is_candidate
                && manager.execute(caller.principal(), Command::RemoveNetwork { id: network.id }).await.is_ok()
            {
                deleted.push(network.spec.name.clone());
            }
        }
    }
    Ok(Json(api::PruneResponse { networks_deleted: deleted }))
}

/// Returns the id of a container's endpoint in a network.
pub(crate) fn endpoint_id(container: &str, network: &str) -> String {
    format!("{:.32}{:.32}", container, format!("{network:0<32}"))
}
