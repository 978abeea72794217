//! The networks of this host: creates and removes local ones, and connects and disconnects
//! containers, including running ones. A [`NetworkProvider`] connects them to the swarm's networks.

use std::net::{IpAddr, Ipv4Addr};
use std::path::PathBuf;
use std::sync::{Arc, Weak};
use std::time::Duration;
use std::{fmt, io};

use parking_lot::Mutex;
use skep_local_net::{
    ClusterPorts, ConnectParams, ContainerNetConfig, DEFAULT_NETWORK, Endpoint, EndpointSpec, HostRoutes, LocalNetwork,
    LocalNetworks, NetworkProvider, ProvidedNetwork,
};
use skep_model::{IpSubnet, Subnet, SubnetUsage, with_causes};
use skep_process::helper::HelperProgram;
use tokio::sync::watch;
use tokio_util::task::TaskTracker;

use super::config::EngineConfig;
use super::container::Container;
use super::error::{EngineError, disk_error};
use super::events::Events;
use super::links::refresh_links;
use super::network_spec::{LocalNetworkSpec, build_network};
use super::table::ContainerTable;
use crate::container::config::{ContainerConfig, NetworkMode, PublishedPort, TaskNetwork};
use crate::container::egress::{self, OwnDestinations};
use crate::container::id_map::UserRemap;
use crate::container::state::{ContainerState, RunningState};

/// The maximum time that the removal of a network waits for containers that are just exiting.
const EXIT_TIMEOUT: Duration = Duration::from_secs(5);
/// The time to wait after a change of the host's routes, so that the program that makes it can finish.
const ROUTES_SETTLE_DELAY: Duration = Duration::from_millis(200);
/// The maximum number of routes that a node reports. It leaves out the narrowest ones.
const ROUTED_SUBNETS_MAX: usize = 64;

/// The local networks of this host, and the connections of containers to all networks.
pub struct Networks {
    local: LocalNetworks,
    config: Arc<EngineConfig>,
    table: Arc<ContainerTable>,
    events: Arc<Events>,
    /// Held while a network is created, so that two networks never get the same name or subnet.
    creation: Mutex<()>,
    /// Held while a new provider adopts the running containers. `tear_down` waits for it, and then uses that provider.
    provider_change: Mutex<()>,
}

impl fmt::Debug for Networks {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Networks").finish_non_exhaustive()
    }
}

impl Networks {
    pub(super) fn open(
        config: Arc<EngineConfig>,
        helper: Arc<HelperProgram>,
        table: Arc<ContainerTable>,
        events: Arc<Events>,
    ) -> io::Result<Self> {
        let records = config.data_dir.join("networks");
        let local = LocalNetworks::open(
            &config.bridge,
            &config.pools,
            records,
            &config.run_dir,
            helper,
            config.userland_proxy,
        )?;
        Ok(Self { local, config, table, events, creation: Mutex::default(), provider_change: Mutex::default() })
    }

    /// Registers the endpoints and ports of a container that an earlier daemon has started.
    pub(super) fn adopt(&self, container: &Container, running: &RunningState) {
        let id = &container.id;
        let config = container.config();
        let ports = running.ports.clone();
        self.local.set_links(id, &endpoint_specs(&config.network).unwrap_or_default());
        self.local.adopt(id, &running.endpoints, running.forward_address, ports, &config.dns);
    }

    /// Starts to serve the names and ports of the adopted containers, and to guard the firewall
    /// rules.
    pub(super) fn resume(self: &Arc<Self>, tasks: &TaskTracker) {
        let networks = self.clone();
        tasks.spawn(async move {
            networks.local.update_dns().await;
            networks.local.update_port_proxy().await;
        });
        tokio::spawn(skep_local_net::guard(Arc::downgrade(self), |networks| &networks.local));
        tokio::spawn(skep_local_net::repair_interfaces(Arc::downgrade(self), |networks| &networks.local));
        tokio::spawn(follow_routes(Arc::downgrade(self)));
    }

    /// Moves the networks that overlap with a route of the host, together with their running containers.
    async fn avoid_routes(&self) {
        if let Err(error) = self.local.avoid_routes().await {
            tracing::error!(error = with_causes(&error), "cannot move a network away from a route of the host");
        }
        let containers = self.local.containers_to_renumber().into_iter().filter_map(|id| self.table.find(&id).ok());
        let renumber = async |container: Arc<Container>| {
            if let Err(error) = self.renumber(&container).await {
                tracing::error!(container = %container.id, error = with_causes(&error), "cannot give a container an address in the new subnet of its network: restart it");
            }
        };
        futures::future::join_all(containers.map(renumber)).await;
    }

    async fn renumber(&self, container: &Arc<Container>) -> Result<(), EngineError> {
        let Ok(_guard) = container.begin_operation().await else { return Ok(()) };
        let operation = || disk_error(format!("changing the address of container {}", container.id));
        while let Some((network, address)) = self.local.renumber(&container.id).await.map_err(operation())? {
            container.update_running(|running| {
                for endpoint in running.endpoints.iter_mut().filter(|endpoint| endpoint.network == network) {
                    if endpoint.address.replace(address) == Some(running.address) {
                        running.address = address;
                    }
                }
            });
        }
        container.try_save_state();
        refresh_links(&self.table, container);
        self.write_hosts(container)
    }

    /// Describes the overlaps between local networks and routes of the host that remain, with their remedies.
    #[must_use]
    pub fn subnet_conflicts(&self) -> Vec<String> {
        let routes = HostRoutes::read().unwrap_or_default();
        let all = self.local.list();
        let staying = all.iter().filter(|network| routes.replacement(network, &all, &self.config.pools).is_none());
        staying.filter_map(|network| routes.conflict(network)).map(|conflict| conflict.with_remedy()).collect()
    }

    /// Returns the subnets that the host reaches through other interfaces than those of its local networks.
    #[must_use]
    pub fn routed_subnets(&self) -> Vec<Subnet> {
        let mut subnets = HostRoutes::read().unwrap_or_default().foreign_subnets(&self.local.list());
        subnets.truncate(ROUTED_SUBNETS_MAX);
        subnets
    }

    /// Returns all local networks, sorted by id. The id of the default network is `bridge`.
    #[must_use]
    pub fn list(&self) -> Vec<LocalNetwork> {
        self.local.list()
    }

    /// Finds a local network by its id, its name, or a unique prefix of its id.
    pub fn get(&self, name: &str) -> Result<LocalNetwork, EngineError> {
        let all = self.local.list();
        // The name of one network may be the ID of another.
        let by_id = all.iter().find(|network| network.id == name);
        let exact = by_id.or_else(|| all.iter().find(|network| network.name == name));
        let found = exact.cloned().or_else(|| {
            let mut matching = all.iter().filter(|network| !name.is_empty() && network.id.starts_with(name));
            matching.next().filter(|_| matching.next().is_none()).cloned()
        });
        found.ok_or_else(|| EngineError::NoNetwork(name.to_owned()))
    }

    /// Creates a local network and returns its id.
    pub fn create(&self, spec: LocalNetworkSpec) -> Result<String, EngineError> {
        let _creating = self.creation.lock();
        let all = self.local.list();
        if all.iter().any(|network| network.name == spec.name)
            || matches!(spec.name.as_str(), "host" | "none" | "default")
        {
            return Err(EngineError::Conflict(format!("network with name {} already exists", spec.name)));
        }
        let routes = HostRoutes::read().map_err(disk_error("reading the routes of the host"))?;
        let subnet = match spec.subnet {
            _ if spec.ipv6_only => None,
            Some(subnet) => Some(subnet),
            None => Some(routes.free_subnet(&all, &self.config.pools).ok_or_else(|| {
                EngineError::Conflict(
                    "could not find an available address pool among the defaults: choose a subnet with --subnet".into(),
                )
            })?),
        };
        let overlapping = |subnet: &Subnet| {
            let others = all.iter().filter_map(|other| Some((other, other.v4.as_ref()?.subnet)));
            others.into_iter().find(|(_, other)| other.overlaps(*subnet)).map(|found| (*subnet, found))
        };
        if let Some((subnet, (other, other_subnet))) = subnet.as_ref().and_then(overlapping) {
            return Err(EngineError::Forbidden(format!(
                "Pool overlaps with other one on this address space: {subnet} overlaps with {other_subnet} of network {}",
                other.name
            )));
        }
        let v6_of = |network: &LocalNetwork| network.v6.as_ref().map(|v6| v6.subnet);
        if let Some(v6) = &spec.v6
            && let Some(other) = all.iter().find(|other| v6_of(other).is_some_and(|other| other.overlaps(v6.subnet)))
        {
            return Err(EngineError::Forbidden(format!(
                "Pool overlaps with other one on this address space: {} overlaps with network {}",
                v6.subnet, other.name
            )));
        }
        let network = build_network(spec, subnet)?;
        if let Some(conflict) = routes.conflict(&network) {
            return Err(EngineError::Forbidden(conflict.with_remedy()));
        }
        let parent = network.parent.as_ref().map(|parent| &parent.link);
        if let Some(other) = all.iter().find(|other| parent.is_some_and(|link| other.has_parent(link))) {
            return Err(EngineError::Forbidden(format!(
                "network {} is already using parent interface {}",
                other.name,
                parent.map_or("", String::as_str)
            )));
        }
        let id = network.id.clone();
        self.local.add(network.clone()).map_err(disk_error("saving the network"))?;
        self.emit_event("create", &network);
        Ok(id)
    }

    fn emit_event(&self, action: &str, network: &LocalNetwork) {
        let attributes = [("name", network.name.as_str()), ("type", network.driver())];
        let attributes = attributes.map(|(key, value)| (key.to_owned(), value.to_owned())).into();
        self.events.emit("network", action, &network.id, attributes);
    }

    /// Returns the running containers in a network: their ids, names and endpoints.
    #[must_use]
    pub fn members(&self, id: &str) -> Vec<(String, String, Endpoint)> {
        let containers = self.table.lock();
        let mut members = Vec::new();
        for container in containers.values() {
            if let ContainerState::Running(running) = container.state() {
                let endpoint = running.endpoints.iter().find(|endpoint| endpoint.network == id);
                members.extend(endpoint.map(|e| (container.id.clone(), container.name(), e.clone())));
            }
        }
        members
    }

    /// Returns the numbers of used and available addresses in each subnet of a network.
    #[must_use]
    pub fn address_usage(&self, id: &str) -> Vec<(IpSubnet, SubnetUsage)> {
        self.local.usage(id)
    }

    /// Waits until containers that have just exited are disconnected from the network. Without this
    /// wait, a client that removes the network as soon as a container's output ends would get an
    /// error.
    async fn await_exiting_members(&self, network: &str) {
        for (id, ..) in self.members(network) {
            let Ok(container) = self.table.find(&id) else { continue };
            if container.is_alive() {
                continue;
            }
            let mut state = container.watch_state();
            let down = state.wait_for(|state| !matches!(state, ContainerState::Running(_)));
            // Ignore a timeout: the caller then reports that the network still has endpoints.
            drop(tokio::time::timeout(EXIT_TIMEOUT, down).await);
        }
    }

    /// Removes a network. Fails if running containers are connected to it.
    pub async fn remove(&self, name: &str) -> Result<(), EngineError> {
        let network = self.get(name)?;
        if network.id == DEFAULT_NETWORK {
            return Err(EngineError::Forbidden(format!("{name} is a pre-defined network and cannot be removed")));
        }
        self.await_exiting_members(&network.id).await;
        if let Some((_, container, _)) = self.members(&network.id).first() {
            return Err(EngineError::Forbidden(format!(
                "error while removing network: network {} has active endpoints: disconnect {container} first",
                network.name
            )));
        }
        self.local.remove(&network).await.map_err(disk_error(format!("removing network {name}")))?;
        self.emit_event("destroy", &network);
        Ok(())
    }

    /// Connects a container to a network, immediately if the container is running and otherwise at
    /// its next start.
    pub async fn connect(&self, network: &NetworkRef, container: &str, spec: EndpointSpec) -> Result<(), EngineError> {
        let container = self.table.find(container)?;
        let _guard = container.begin_operation().await?;
        let config = container.config();
        if config.is_confined {
            return Err(EngineError::Forbidden(format!(
                "container {} is confined, and cannot join another network",
                config.name
            )));
        }
        let mut specs = endpoint_specs(&config.network).ok_or_else(|| {
            let rule = match &config.network {
                NetworkMode::None => {
                    "container cannot be connected to multiple networks with one of the networks in private (none) mode"
                }
                _ => {
                    "container sharing network namespace with another container or host cannot be connected to any \
                     other network"
                }
            };
            EngineError::Conflict(format!("{rule}: {} uses network {}", config.name, config.network.name()))
        })?;
        let at = specs.iter().position(|other| network.is(&other.network));
        if at.is_some() && container.require_running().is_ok() {
            return Err(EngineError::Forbidden(format!(
                "endpoint with name {} already exists in network {}: the container is already attached to network {}",
                config.name, network.name, network.name
            )));
        }
        if container.require_running().is_ok() {
            container.require_writable()?;
            let net_config = net_config(&container, &config);
            let operation = |error: io::Error| {
                EngineError::Conflict(format!(
                    "cannot connect container {} to network {}: {}",
                    config.name,
                    network.name,
                    with_causes(&error)
                ))
            };
            self.local.set_links(&container.id, &[&specs[..], std::slice::from_ref(&spec)].concat());
            let endpoint = self.create_endpoint(&net_config, &spec).await.map_err(operation)?;
            container.change_endpoints(|endpoints| endpoints.push(endpoint));
            if let Err(error) = self.update_provider(&container, &net_config).await {
                self.remove_failed_endpoint(&container, network).await;
                return Err(operation(error));
            }
        }
        match at {
            Some(at) => specs[at] = spec,
            None => specs.push(spec),
        }
        self.save_endpoint_specs(&container, specs)?;
        self.emit_event_for_endpoint("connect", network, &container.id);
        Ok(())
    }

    async fn create_endpoint(&self, net_config: &ContainerNetConfig<'_>, spec: &EndpointSpec) -> io::Result<Endpoint> {
        if !spec.in_swarm {
            return self.local.join(net_config, spec).await;
        }
        let granted = self.request_endpoints(net_config, std::slice::from_ref(spec)).await?;
        let endpoint =
            granted.into_iter().next().ok_or_else(|| io::Error::other("the network provider returned no endpoint"))?;
        Ok(self.local.reserve_interface(net_config.id, endpoint))
    }

    /// Removes an endpoint whose setup failed. Errors are logged.
    async fn remove_failed_endpoint(&self, container: &Container, network: &NetworkRef) {
        if let Err(error) = self.remove_endpoint(container, network).await {
            tracing::warn!(container = %container.id, network = network.name, error = with_causes(&error), "cannot remove an endpoint after a failed connect");
        }
    }

    /// Disconnects a container from a network. If the container is running, also removes its
    /// endpoint immediately.
    pub async fn disconnect(&self, network: &NetworkRef, container: &str) -> Result<(), EngineError> {
        let container = self.table.find(container)?;
        let _guard = container.begin_operation().await?;
        let config = container.config();
        let not_in = || {
            EngineError::Forbidden(format!("container {} is not connected to network {}", config.name, network.name))
        };
        let mut specs = endpoint_specs(&config.network).ok_or_else(not_in)?;
        let at = specs.iter().position(|spec| network.is(&spec.network)).ok_or_else(not_in)?;
        specs.remove(at);
        if container.require_running().is_ok() {
            container.require_writable()?;
            let operation =
                || disk_error(format!("disconnecting container {} from network {}", config.name, network.name));
            self.remove_endpoint(&container, network).await.map_err(operation())?;
            self.update_provider(&container, &net_config(&container, &config)).await.map_err(operation())?;
        }
        self.save_endpoint_specs(&container, specs)?;
        self.emit_event_for_endpoint("disconnect", network, &container.id);
        Ok(())
    }

    async fn remove_endpoint(&self, container: &Container, network: &NetworkRef) -> io::Result<()> {
        let endpoints = container.endpoints();
        let endpoint = endpoints.iter().find(|endpoint| network.is(&endpoint.network));
        // If this host has left its swarm, there is no network provider, and nothing to release.
        if let (Some(endpoint), Some(provider)) =
            (endpoint.filter(|endpoint| endpoint.grant.is_some()), self.local.provider())
        {
            provider.disconnect(&container.id, &endpoint.network).await?;
        }
        self.local.disconnect_from(&container.id, endpoint.map_or(&network.id, |endpoint| &endpoint.network)).await?;
        container.change_endpoints(|endpoints| endpoints.retain(|endpoint| !network.is(&endpoint.network)));
        Ok(())
    }

    /// Sends a running container's current endpoints to the provider of the swarm's networks. The caller must hold the
    /// container's `operation` lock.
    async fn update_provider(&self, container: &Container, net_config: &ContainerNetConfig<'_>) -> io::Result<()> {
        let ContainerState::Running(running) = container.state() else { return Ok(()) };
        let connected = self.connect_to_provider(net_config, &running.endpoints, &running.ports).await;
        // A container that has exited meanwhile may have left its networks before it joined them here.
        if container.has_exited() {
            self.tear_down(container).await;
        }
        let forward_address = connected?;
        container.update_running(|running| running.forward_address = forward_address);
        Ok(())
    }

    /// Updates the name of a running container in the swarm's networks.
    async fn rename_in_provider(&self, container: &Container, old: &str) {
        if container.endpoints().iter().all(|endpoint| endpoint.grant.is_none()) {
            return;
        }
        let config = container.config();
        container.change_endpoints(|endpoints| {
            for name in endpoints.iter_mut().flat_map(|endpoint| &mut endpoint.names).filter(|name| *name == old) {
                name.clone_from(&config.name);
            }
        });
        if let Err(error) = self.update_provider(container, &net_config(container, &config)).await {
            tracing::warn!(container = %container.id, error = with_causes(&error), "cannot rename a container in the cluster's networks: the old name stays in use there");
        }
    }

    /// Emits a `connect` or `disconnect` event for each local network of a container.
    pub(super) fn emit_event_per_network(&self, action: &str, container: &Container) {
        for spec in endpoint_specs(&container.config().network).unwrap_or_default() {
            if let Some(network) = self.local.get(&spec.network) {
                let id = network.id.clone();
                let kind = network.driver();
                self.emit_event_for_endpoint(
                    action,
                    &NetworkRef { id, name: network.name.clone(), kind },
                    &container.id,
                );
            }
        }
    }

    fn emit_event_for_endpoint(&self, action: &str, network: &NetworkRef, container: &str) {
        let attributes = [("name", network.name.as_str()), ("type", network.kind), ("container", container)];
        let attributes = attributes.map(|(key, value)| (key.to_owned(), value.to_owned())).into();
        self.events.emit("network", action, &network.id, attributes);
    }

    /// Returns the addresses that replace `host-gateway` in `--add-host`: the configured ones, or
    /// else one default address. The default is 127.0.0.1 for a container in the host's network.
    /// For other containers, it is the first of these that exists: the host's end of the link to
    /// the swarm's networks, the gateway of the container's first network, the default bridge's
    /// gateway. If one of these two networks has IPv6, its IPv6 gateway follows.
    pub(super) fn host_gateway(&self, config: &ContainerConfig, forward_address: Option<Ipv4Addr>) -> Vec<IpAddr> {
        if !self.config.host_gateways.is_empty() {
            return self.config.host_gateways.clone();
        }
        if config.network == NetworkMode::Host {
            return vec![Ipv4Addr::LOCALHOST.into()];
        }
        let specs = endpoint_specs(&config.network).unwrap_or_default();
        let first = specs.first().and_then(|spec| self.local.get(&spec.network));
        let bridge = first.filter(|network| !network.internal && network.parent.is_none());
        let default = self.local.get(DEFAULT_NETWORK);
        let v6 = bridge.iter().chain(&default).find_map(|network| Some(IpAddr::V6(network.v6.as_ref()?.gateway)));
        let bridge = bridge.and_then(|network| network.host_address());
        // `forward_address` is one end of the link between the host and the swarm's networks. The
        // host's end has the next lower address.
        let host = forward_address.map(|address| Ipv4Addr::from(u32::from(address) - 1));
        let first = host.map(IpAddr::from).or(bridge).unwrap_or_else(|| self.bridge_gateway());
        std::iter::once(first).chain(v6.filter(|_| first.is_ipv4())).collect()
    }

    /// Returns the address at which containers on the default bridge reach their host.
    #[must_use]
    pub fn bridge_gateway(&self) -> IpAddr {
        let of_bridge = || self.local.get(DEFAULT_NETWORK)?.host_address();
        self.config
            .host_gateways
            .first()
            .copied()
            .or_else(of_bridge)
            .unwrap_or_else(|| self.config.bridge.gateway.into())
    }

    /// Returns whether the network `id` publishes container ports for the given IP version. Always
    /// true for swarm networks.
    #[must_use]
    pub fn publishes_ports(&self, id: &str, v6: bool) -> bool {
        self.local.get(id).is_none_or(|network| network.publishes_ports(v6))
    }

    /// Returns whether connections over IPv6 are forwarded to containers that only have IPv4.
    #[must_use]
    pub fn proxies_ipv6(&self) -> bool {
        self.config.userland_proxy && skep_host_net::has_ipv6()
    }

    /// Returns the default host address for published ports that the container's first network
    /// sets. Returns `None` if that network sets no specific address.
    #[must_use]
    pub fn host_binding(&self, mode: &NetworkMode) -> Option<IpAddr> {
        let specs = endpoint_specs(mode).unwrap_or_default();
        let network = specs.first().and_then(|spec| self.local.get(&spec.network));
        let address = network.and_then(|network| network.host_binding());
        address.filter(|address| !address.is_unspecified()).map(IpAddr::from)
    }

    fn save_endpoint_specs(&self, container: &Arc<Container>, specs: Vec<EndpointSpec>) -> Result<(), EngineError> {
        container.change(|config| config.network = NetworkMode::Local(specs))?;
        self.write_hosts(container)
    }

    /// Updates `/etc/hosts` of a running container.
    fn write_hosts(&self, container: &Container) -> Result<(), EngineError> {
        if let Some(endpoint) = container.endpoints().first() {
            let operation = disk_error(format!("writing /etc/hosts of container {}", container.id));
            let mut config = ContainerConfig::clone(&container.config());
            config.hosts.extend(container.link_hosts_entries());
            let host = self.host_gateway(&config, None);
            container.dirs.write_etc(&config, &endpoint.addresses(), &host).map_err(operation)?;
        }
        Ok(())
    }

    /// Creates a container's network namespace and connects the container to its networks.
    pub(super) async fn set_up(&self, container: &Container, config: &ContainerConfig) -> io::Result<NetworkSetup> {
        let unconnected = || NetworkSetup {
            address: Ipv4Addr::LOCALHOST,
            forward_address: None,
            ports: Vec::new(),
            endpoints: Vec::new(),
        };
        if config.is_confined {
            self.prepare_confinement(&config.network)?;
        }
        match &config.network {
            NetworkMode::Bridge | NetworkMode::Local(_) => {
                let specs = match &config.network {
                    NetworkMode::Local(specs) => specs.clone(),
                    _ => vec![config.bridge_endpoint()],
                };
                let net_config = net_config(container, config);
                self.local.set_links(&container.id, &specs);
                let granted = self.request_endpoints(&net_config, &specs).await?;
                let (endpoints, ports) = self.local.connect(&net_config, &specs, granted).await?;
                let forward_address = self.connect_to_provider(&net_config, &endpoints, &ports).await?;
                let address = endpoints.first().and_then(|endpoint| endpoint.address).unwrap_or(Ipv4Addr::LOCALHOST);
                Ok(NetworkSetup { address, forward_address, ports, endpoints })
            }
            NetworkMode::Host | NetworkMode::Container(_) => Ok(unconnected()),
            NetworkMode::None => self.local.isolate(&net_config(container, config)).await.map(|()| unconnected()),
            NetworkMode::Joined(networks) => {
                let net_config = net_config(container, config);
                let ports = self.local.prepare(&net_config).await?;
                let forward_address =
                    self.connect_to_provider(&net_config, &planned_endpoints(networks), &ports).await?;
                let own = networks.iter().find(|network| !network.is_ingress).or_else(|| networks.first());
                let address = own.map_or(Ipv4Addr::LOCALHOST, |network| network.address);
                Ok(NetworkSetup { address, forward_address, ports, endpoints: Vec::new() })
            }
        }
    }

    /// Blocks the addresses that the budget of a container does not allow. Call it after [`set_up`](Self::set_up).
    pub(super) async fn restrict_egress(&self, id: &str, config: &ContainerConfig) -> io::Result<()> {
        let Some(budget) = &config.budget else { return Ok(()) };
        let joined = match &config.network {
            NetworkMode::Joined(networks) => networks.as_slice(),
            NetworkMode::Container(other) => {
                let owner = self.table.owner_of_network(other).map_err(io::Error::other)?;
                let unrestricted = || io::Error::other(format!("container {} has no budget", owner.name()));
                return owner.config().budget.as_ref().map(drop).ok_or_else(unrestricted);
            }
            NetworkMode::Bridge | NetworkMode::Local(_) | NetworkMode::Host | NetworkMode::None => &[],
        };
        let mut own =
            OwnDestinations { subnets: Vec::new(), name_servers: crate::container::rootfs::name_servers(config) };
        for network in joined.iter().filter(|network| !network.is_ingress) {
            let known = self.local.provider().and_then(|provider| provider.network(&network.id));
            let known = known.ok_or_else(|| io::Error::other(format!("network {} was removed", network.id)))?;
            own.subnets.push((known.subnet.base().into(), known.subnet.prefix_len()));
            own.subnets.extend(known.v6.map(|v6| (v6.subnet.base().into(), v6.subnet.prefix_len())));
        }
        egress::restrict(&self.netns_path(id), budget, &own).await
    }

    /// Fails unless the host can filter the traffic of a confined container in this mode.
    fn prepare_confinement(&self, mode: &NetworkMode) -> io::Result<()> {
        match mode {
            NetworkMode::Bridge => self.local.ensure_confined_network(),
            NetworkMode::None | NetworkMode::Joined(_) => Ok(()),
            NetworkMode::Container(id) => {
                let owner = self.table.owner_of_network(id).map_err(io::Error::other)?;
                if owner.config().is_confined {
                    return Ok(());
                }
                Err(io::Error::other(format!(
                    "a confined container cannot share the network of {}, which is not confined",
                    owner.name()
                )))
            }
            NetworkMode::Host | NetworkMode::Local(_) => {
                Err(io::Error::other(format!("a confined container cannot use the network {}", mode.name())))
            }
        }
    }

    /// Disconnects a container that has exited from all of its networks. Errors are logged.
    pub(super) async fn tear_down(&self, container: &Container) {
        let provider = {
            let _guard = self.provider_change.lock();
            self.local.provider()
        };
        if let Some(provider) = provider
            && let Err(error) = provider.leave(&container.id).await
        {
            tracing::warn!(container = %container.id, error = with_causes(&error), "cannot disconnect a container from the cluster's networks");
        }
        if let Err(error) = self.local.disconnect(&container.id).await {
            tracing::warn!(container = %container.id, error = with_causes(&error), "cannot disconnect a container from its local networks");
        }
    }

    /// Updates the name of a container in all of its networks.
    pub(super) async fn rename_container(&self, container: &Container, old: &str, new: &str) {
        self.local.rename(&container.id, old, new).await;
        self.rename_in_provider(container, old).await;
    }

    /// Returns the path of a container's network namespace, which may not exist.
    pub(super) fn netns_path(&self, id: &str) -> PathBuf {
        self.local.netns_path(id)
    }

    /// Sets the provider of the swarm's networks, or removes it if `provider` is `None`. Tells a
    /// new provider about the running containers that are already connected to those networks.
    pub fn set_provider(&self, provider: Option<Arc<dyn NetworkProvider>>) {
        let _guard = self.provider_change.lock();
        if let Some(provider) = &provider {
            // A container that has exited may have left its networks already, although its state is still `Running`.
            for container in self.table.lock().values().filter(|container| !container.has_exited()) {
                let ContainerState::Running(running) = container.state() else { continue };
                let config = container.config();
                let endpoints = match &config.network {
                    NetworkMode::Joined(networks) => planned_endpoints(networks),
                    _ => running.endpoints.iter().filter(|endpoint| endpoint.grant.is_some()).cloned().collect(),
                };
                if !endpoints.is_empty() {
                    let net_config = net_config(container, &config);
                    provider.adopt(&container.id, self.connect_params(&net_config, endpoints, running.ports.clone()));
                }
            }
        }
        self.local.set_provider(provider);
    }

    /// Returns the reasons why other firewalls on the host may drop the traffic of containers.
    #[must_use]
    pub fn firewall_problems(&self) -> watch::Receiver<Vec<String>> {
        self.local.firewall_problems()
    }

    /// Returns whether containers need IPv6 to reach the internet.
    #[must_use]
    pub fn is_ipv6_only(&self) -> bool {
        self.config.bridge.is_ipv6_only
    }

    /// Returns the command that opens the ports 80 and 443, if a firewall of the host blocks them for all clients.
    #[must_use]
    pub fn closed_web_ports(&self) -> Option<&'static str> {
        self.local.closed_web_ports()
    }

    /// Returns why neighbours can use the host as a router, unless it is meant to be one.
    #[must_use]
    pub fn open_routing(&self) -> Option<String> {
        self.local.routing.problem()
    }

    /// Returns the changes by other programs that the daemon has undone, each with the time of its last repair.
    #[must_use]
    pub fn repairs(&self) -> Vec<(String, std::time::SystemTime)> {
        self.local.repairs()
    }

    /// Returns the ports of the cluster that containers cannot reach.
    pub fn cluster_ports(&self) -> Option<ClusterPorts> {
        self.local.cluster_ports()
    }

    /// Keeps containers away from the ports of a cluster. `None` lifts the restriction.
    pub async fn set_cluster_ports(&self, ports: Option<ClusterPorts>) -> io::Result<()> {
        self.local.set_cluster_ports(ports).await
    }

    /// Returns the properties of a network of the swarm, or `None` if the network is unknown.
    #[must_use]
    pub fn provided_network(&self, id: &str) -> Option<ProvidedNetwork> {
        self.local.provider()?.network(id)
    }

    /// Returns the network provider, or an error if this host is not part of a swarm.
    fn provider(&self) -> io::Result<Arc<dyn NetworkProvider>> {
        self.local.provider().ok_or_else(|| {
            io::Error::other("this host is not part of a cluster: join the cluster again, or disconnect the container from the cluster's networks")
        })
    }

    /// Disconnects all containers from the swarm's networks after this host has left the swarm.
    pub async fn leave_provided_networks(&self) {
        let containers: Vec<_> = self.table.lock().values().cloned().collect();
        for container in containers {
            if let Err(error) = self.leave_provider(&container).await {
                tracing::warn!(
                    container = container.id,
                    error = with_causes(&error),
                    "cannot disconnect a container from the cluster's networks"
                );
            }
        }
    }

    async fn leave_provider(&self, container: &Arc<Container>) -> Result<(), EngineError> {
        let Ok(_guard) = container.begin_operation().await else { return Ok(()) };
        let config = container.config();
        let all = endpoint_specs(&config.network).unwrap_or_default().into_iter();
        let (in_swarm, local): (Vec<_>, Vec<_>) = all.partition(|spec| spec.in_swarm);
        if in_swarm.is_empty() {
            return Ok(());
        }
        let operation = || disk_error(format!("disconnecting container {} from the cluster's networks", config.name));
        for spec in &in_swarm {
            self.local.disconnect_from(&container.id, &spec.network).await.map_err(operation())?;
        }
        container.change_endpoints(|endpoints| endpoints.retain(|endpoint| endpoint.grant.is_none()));
        self.update_provider(container, &net_config(container, &config)).await.map_err(operation())?;
        self.save_endpoint_specs(container, local)
    }

    /// Allocates a container's endpoints in networks of the swarm.
    async fn request_endpoints(
        &self,
        net_config: &ContainerNetConfig<'_>,
        specs: &[EndpointSpec],
    ) -> io::Result<Vec<Endpoint>> {
        let mut granted = Vec::new();
        for spec in specs.iter().filter(|spec| spec.in_swarm) {
            let names = net_config.names.iter().chain(&spec.aliases).cloned().collect();
            granted.push(self.provider()?.allocate_endpoint(net_config.id, spec, names).await?);
        }
        Ok(granted)
    }

    /// Connects a container to those of its networks that belong to the swarm, and publishes its
    /// ports.
    ///
    /// If no local network routes the container's external traffic, the published ports go through
    /// the swarm's networks, and the result is the address to which the host forwards them.
    /// Otherwise, the result is `None`.
    async fn connect_to_provider(
        &self,
        net_config: &ContainerNetConfig<'_>,
        endpoints: &[Endpoint],
        ports: &[PublishedPort],
    ) -> io::Result<Option<Ipv4Addr>> {
        let is_local = |endpoint: &Endpoint| self.local.get(&endpoint.network).is_some();
        let in_swarm: Vec<Endpoint> = endpoints.iter().filter(|endpoint| !is_local(endpoint)).cloned().collect();
        let forward_address = if in_swarm.is_empty() {
            None
        } else {
            // The swarm's network provider runs the container's DNS server from now on. Stop the
            // engine's own server.
            self.local.update_dns().await;
            let connect_params = self.connect_params(net_config, in_swarm, ports.to_vec());
            let is_default_route = connect_params.is_default_route;
            let address = self.provider()?.join(net_config.id, connect_params).await?;
            is_default_route.then_some(address)
        };
        self.local.publish_ports(net_config.id, forward_address).await?;
        Ok(forward_address)
    }

    fn connect_params(
        &self,
        net_config: &ContainerNetConfig<'_>,
        endpoints: Vec<Endpoint>,
        ports: Vec<PublishedPort>,
    ) -> ConnectParams {
        let is_default_route = !self.local.has_external_route(net_config.id);
        ConnectParams {
            netns: self.local.netns_path(net_config.id),
            endpoints,
            // The swarm's networks publish the ports only if they provide the container's external
            // route (`is_default_route`). Otherwise, a local network publishes them.
            ports: if is_default_route { ports } else { Vec::new() },
            resolvers: net_config.resolvers.to_vec(),
            is_default_route,
            neighbours: self.local.neighbours(net_config.id),
            blocks_metadata: net_config.blocks_metadata,
            is_isolated: net_config.is_isolated,
        }
    }
}

/// Keeps the local networks away from the routes of the host, until `networks` is dropped.
async fn follow_routes(networks: Weak<Networks>) {
    let changes = match skep_host_net::routes::watch() {
        Ok(changes) => changes,
        Err(error) => return tracing::warn!(error = with_causes(&error), "cannot watch the routes of the host"),
    };
    while let Some(networks) = networks.upgrade() {
        networks.avoid_routes().await;
        drop(networks);
        let Ok(mut ready) = changes.readable().await else { return };
        tokio::time::sleep(ROUTES_SETTLE_DELAY).await;
        ready.clear_ready();
        skep_host_net::drain_changes(changes.get_ref());
    }
}

/// The result of connecting a container to its networks.
pub(super) struct NetworkSetup {
    pub(super) address: Ipv4Addr,
    pub(super) forward_address: Option<Ipv4Addr>,
    pub(super) ports: Vec<PublishedPort>,
    pub(super) endpoints: Vec<Endpoint>,
}

/// A reference to a local network or a network of the swarm.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NetworkRef {
    pub id: String,
    pub name: String,
    /// The driver, such as `bridge` or `overlay`.
    pub kind: &'static str,
}

impl NetworkRef {
    /// Returns whether `network` is the id or the name of this network.
    fn is(&self, network: &str) -> bool {
        network == self.id || network == self.name
    }
}

/// Returns the networks that a container is connected to. Returns `None` for network modes in which
/// users cannot connect or disconnect networks, such as `host`.
fn endpoint_specs(mode: &NetworkMode) -> Option<Vec<EndpointSpec>> {
    match mode {
        NetworkMode::Bridge => Some(vec![EndpointSpec { network: DEFAULT_NETWORK.into(), ..EndpointSpec::default() }]),
        NetworkMode::Local(specs) => Some(specs.clone()),
        NetworkMode::Host | NetworkMode::None | NetworkMode::Container(_) | NetworkMode::Joined(_) => None,
    }
}

/// Returns the container settings that are needed to connect the container to networks.
fn net_config<'a>(container: &'a Container, config: &'a ContainerConfig) -> ContainerNetConfig<'a> {
    let mut names = vec![config.name.clone(), container.id[..12].to_owned()];
    if !names.contains(&config.hostname) {
        names.push(config.hostname.clone());
    }
    ContainerNetConfig {
        id: &container.id,
        names,
        ports: &config.ports,
        resolvers: &config.dns,
        blocks_metadata: config.is_confined || config.blocks_metadata,
        is_isolated: config.is_isolated,
        user_namespace: container.dirs.remap.as_ref().map(UserRemap::user_namespace),
    }
}

/// Returns the endpoints of a task's container. The scheduler has already allocated their
/// addresses.
fn planned_endpoints(networks: &[TaskNetwork]) -> Vec<Endpoint> {
    let endpoint = |(link, joined): (u32, &TaskNetwork)| Endpoint {
        network: joined.id.clone(),
        address: Some(joined.address),
        address_v6: None,
        link,
        gateway_priority: 0,
        names: Vec::new(),
        mac: None,
        grant: None,
    };
    (0..).zip(networks).map(endpoint).collect()
}

#[cfg(test)]
mod tests;
