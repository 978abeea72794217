//! The engine's interface for local networks: creates and removes them, and connects and
//! disconnects containers, including running ones.

use std::net::{IpAddr, Ipv4Addr};
use std::sync::Arc;
use std::time::Duration;

use skep_local_net::{ContainerNetConfig, DEFAULT_NETWORK, Endpoint, EndpointSpec, LocalNetwork};
use skep_model::{IpSubnet, Subnet, SubnetUsage, with_causes};

use super::network_spec::{LocalNetworkSpec, build_network};
use super::pools::free_subnet;
use super::{Container, Engine, EngineError, disk_error};
use crate::container::config::{ContainerConfig, NetworkMode};
use crate::container::id_map::UserRemap;
use crate::container::state::ContainerState;

/// The maximum time that the removal of a network waits for containers that are just exiting.
const EXIT_TIMEOUT: Duration = Duration::from_secs(5);

impl Engine {
    /// Returns all local networks, sorted by id. The id of the default network is `bridge`.
    #[must_use]
    pub fn networks(&self) -> Vec<LocalNetwork> {
        self.networks.list()
    }

    /// Finds a local network by its id, its name, or a unique prefix of its id.
    pub fn network(&self, name: &str) -> Result<LocalNetwork, EngineError> {
        let all = self.networks.list();
        let exact = all.iter().find(|network| network.id == name || network.name == name);
        let found = exact.cloned().or_else(|| {
            let mut matching = all.iter().filter(|network| !name.is_empty() && network.id.starts_with(name));
            matching.next().filter(|_| matching.next().is_none()).cloned()
        });
        found.ok_or_else(|| EngineError::NoNetwork(name.to_owned()))
    }

    /// Creates a local network and returns its id.
    pub fn create_network(&self, spec: LocalNetworkSpec) -> Result<String, EngineError> {
        let all = self.networks.list();
        if all.iter().any(|network| network.name == spec.name)
            || matches!(spec.name.as_str(), "host" | "none" | "default")
        {
            return Err(EngineError::Conflict(format!("network with name {} already exists", spec.name)));
        }
        let subnet = match spec.subnet {
            _ if spec.ipv6_only => None,
            Some(subnet) => Some(subnet),
            None => Some(free_subnet(&all, &self.config.pools).ok_or_else(|| {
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
        let parent = network.parent.as_ref().map(|parent| &parent.link);
        if let Some(other) = all.iter().find(|other| parent.is_some_and(|link| other.has_parent(link))) {
            return Err(EngineError::Forbidden(format!(
                "network {} is already using parent interface {}",
                other.name,
                parent.map_or("", String::as_str)
            )));
        }
        let id = network.id.clone();
        self.networks.add(network.clone()).map_err(disk_error("saving the network"))?;
        self.emit_event_for_network("create", &network);
        Ok(id)
    }

    fn emit_event_for_network(&self, action: &str, network: &LocalNetwork) {
        let attributes = [("name", network.name.as_str()), ("type", network.driver())];
        let attributes = attributes.map(|(key, value)| (key.to_owned(), value.to_owned())).into();
        self.emit_event("network", action, &network.id, attributes);
    }

    /// Returns the running containers in a network: their ids, names and endpoints.
    #[must_use]
    pub fn network_members(&self, id: &str) -> Vec<(String, String, Endpoint)> {
        let containers = self.lock();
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
        self.networks.usage(id)
    }

    /// Waits until containers that have just exited are disconnected from the network. Without this
    /// wait, a client that removes the network as soon as a container's output ends would get an
    /// error.
    async fn await_exiting_members(&self, network: &str) {
        for (id, ..) in self.network_members(network) {
            let Ok(container) = self.find(&id) else { continue };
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
    pub async fn remove_network(&self, name: &str) -> Result<(), EngineError> {
        let network = self.network(name)?;
        if network.id == DEFAULT_NETWORK {
            return Err(EngineError::Forbidden(format!("{name} is a pre-defined network and cannot be removed")));
        }
        self.await_exiting_members(&network.id).await;
        if let Some((_, container, _)) = self.network_members(&network.id).first() {
            return Err(EngineError::Forbidden(format!(
                "error while removing network: network {} has active endpoints: disconnect {container} first",
                network.name
            )));
        }
        self.networks.remove(&network).await.map_err(disk_error(format!("removing network {name}")))?;
        self.emit_event_for_network("destroy", &network);
        Ok(())
    }

    /// Connects a container to a network, immediately if the container is running and otherwise at
    /// its next start.
    pub async fn connect_network(
        &self,
        network: &NetworkRef,
        container: &str,
        spec: EndpointSpec,
    ) -> Result<(), EngineError> {
        let container = self.find(container)?;
        let _guard = container.begin_operation().await?;
        let config = container.config();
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
            let operation = |error: std::io::Error| {
                EngineError::Conflict(format!(
                    "cannot connect container {} to network {}: {}",
                    config.name,
                    network.name,
                    with_causes(&error)
                ))
            };
            self.networks.set_links(&container.id, &[&specs[..], std::slice::from_ref(&spec)].concat());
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

    async fn create_endpoint(
        &self,
        net_config: &ContainerNetConfig<'_>,
        spec: &EndpointSpec,
    ) -> std::io::Result<Endpoint> {
        if !spec.in_swarm {
            return self.networks.join(net_config, spec).await;
        }
        let granted = self.request_endpoints(net_config, std::slice::from_ref(spec)).await?;
        let endpoint = granted
            .into_iter()
            .next()
            .ok_or_else(|| std::io::Error::other("the network provider returned no endpoint"))?;
        Ok(self.networks.reserve_interface(net_config.id, endpoint))
    }

    /// Removes an endpoint whose setup failed. Errors are logged.
    async fn remove_failed_endpoint(&self, container: &Container, network: &NetworkRef) {
        if let Err(error) = self.remove_endpoint(container, network).await {
            tracing::warn!(container = %container.id, network = network.name, error = with_causes(&error), "cannot remove an endpoint after a failed connect");
        }
    }

    /// Disconnects a container from a network. If the container is running, also removes its
    /// endpoint immediately.
    pub async fn disconnect_network(&self, network: &NetworkRef, container: &str) -> Result<(), EngineError> {
        let container = self.find(container)?;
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

    async fn remove_endpoint(&self, container: &Container, network: &NetworkRef) -> std::io::Result<()> {
        let endpoints = container.endpoints();
        let endpoint = endpoints.iter().find(|endpoint| network.is(&endpoint.network));
        // If this host has left its swarm, there is no network provider, and nothing to release.
        if let (Some(endpoint), Some(provider)) =
            (endpoint.filter(|endpoint| endpoint.grant.is_some()), self.networks.provider())
        {
            provider.disconnect(&container.id, &endpoint.network).await?;
        }
        self.networks
            .disconnect_from(&container.id, endpoint.map_or(&network.id, |endpoint| &endpoint.network))
            .await?;
        container.change_endpoints(|endpoints| endpoints.retain(|endpoint| !network.is(&endpoint.network)));
        Ok(())
    }

    /// Sends a running container's current endpoints to the provider of the swarm's networks.
    pub(super) async fn update_provider(
        &self,
        container: &Container,
        net_config: &ContainerNetConfig<'_>,
    ) -> std::io::Result<()> {
        let ContainerState::Running(running) = container.state() else { return Ok(()) };
        let forward_address = self.connect_to_provider(net_config, &running.endpoints, &running.ports).await?;
        container.update_running(|running| running.forward_address = forward_address);
        Ok(())
    }

    /// Updates the name of a running container in the swarm's networks.
    pub(super) async fn rename_in_provider(&self, container: &Container, old: &str) {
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
            tracing::warn!(container = %container.id, error = with_causes(&error), "cannot rename a container in the swarm's networks: the old name stays in use there");
        }
    }

    /// Emits a `connect` or `disconnect` event for each local network of a container.
    pub(super) fn emit_event_per_network(&self, action: &str, container: &Container) {
        for spec in endpoint_specs(&container.config().network).unwrap_or_default() {
            if let Some(network) = self.networks.get(&spec.network) {
                let (id, kind) = (network.id.clone(), network.driver());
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
        self.emit_event("network", action, &network.id, attributes);
    }

    /// Returns the addresses that replace `host-gateway` in `--add-host`: the configured ones, or
    /// else one default address. The default is 127.0.0.1 for a container in the host's network.
    /// For other containers, it is the first of these that exists: the host's end of the link to
    /// the swarm's networks, the gateway of the container's first network, the default bridge's
    /// gateway.
    pub(super) fn host_gateway(&self, config: &ContainerConfig, forward_address: Option<Ipv4Addr>) -> Vec<IpAddr> {
        if !self.config.host_gateways.is_empty() {
            return self.config.host_gateways.clone();
        }
        if config.network == NetworkMode::Host {
            return vec![Ipv4Addr::LOCALHOST.into()];
        }
        let specs = endpoint_specs(&config.network).unwrap_or_default();
        let first = specs.first().and_then(|spec| self.networks.get(&spec.network));
        let bridge = first.filter(|network| !network.internal && network.parent.is_none());
        let bridge = bridge.and_then(|network| network.host_address());
        // `forward_address` is one end of the link between the host and the swarm's networks. The
        // host's end has the next lower address.
        let host = forward_address.map(|address| Ipv4Addr::from(u32::from(address) - 1));
        vec![host.map(IpAddr::from).or(bridge).unwrap_or_else(|| self.bridge_gateway())]
    }

    /// Returns the address at which containers on the default bridge reach their host.
    #[must_use]
    pub fn bridge_gateway(&self) -> IpAddr {
        self.config.host_gateways.first().copied().unwrap_or_else(|| self.config.bridge.gateway.into())
    }

    /// Returns whether the network `id` publishes container ports for the given IP version. Always
    /// true for swarm networks.
    #[must_use]
    pub fn publishes_ports(&self, id: &str, v6: bool) -> bool {
        self.networks.get(id).is_none_or(|network| network.publishes_ports(v6))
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
        let network = specs.first().and_then(|spec| self.networks.get(&spec.network));
        let address = network.and_then(|network| network.host_binding());
        address.filter(|address| !address.is_unspecified()).map(IpAddr::from)
    }

    pub(super) fn save_endpoint_specs(
        &self,
        container: &Arc<Container>,
        specs: Vec<EndpointSpec>,
    ) -> Result<(), EngineError> {
        container.change(|config| config.network = NetworkMode::Local(specs))?;
        if let Some(endpoint) = container.endpoints().first() {
            let operation = disk_error(format!("writing /etc/hosts of container {}", container.id));
            let mut config = ContainerConfig::clone(&container.config());
            config.hosts.extend(container.link_hosts_entries());
            let host = self.host_gateway(&config, None);
            container.dirs.write_etc(&config, &endpoint.addresses(), &host).map_err(operation)?;
        }
        Ok(())
    }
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

impl Container {
    /// Returns the container's network endpoints. The list is empty if the container is not
    /// running.
    fn endpoints(&self) -> Vec<Endpoint> {
        self.state().endpoints().to_vec()
    }

    /// Returns the IPv4 address of a running container in a network.
    pub(super) fn address_in(&self, network: &str) -> Option<Ipv4Addr> {
        self.endpoints().iter().find(|endpoint| endpoint.network == network).and_then(|endpoint| endpoint.address)
    }

    pub(super) fn change_endpoints(&self, change: impl FnOnce(&mut Vec<Endpoint>)) {
        self.update_running(|running| change(&mut running.endpoints));
    }
}

/// Returns the networks that a container is connected to. Returns `None` for network modes in which
/// users cannot connect or disconnect networks, such as `host`.
pub(super) fn endpoint_specs(mode: &NetworkMode) -> Option<Vec<EndpointSpec>> {
    match mode {
        NetworkMode::Bridge => Some(vec![EndpointSpec { network: DEFAULT_NETWORK.into(), ..EndpointSpec::default() }]),
        NetworkMode::Local(specs) => Some(specs.clone()),
        NetworkMode::Host | NetworkMode::None | NetworkMode::Container(_) | NetworkMode::Joined(_) => None,
    }
}

/// Returns the container settings that are needed to connect the container to networks.
pub(super) fn net_config<'a>(container: &'a Container, config: &'a ContainerConfig) -> ContainerNetConfig<'a> {
    let mut names = vec![config.name.clone(), container.id[..12].to_owned()];
    if !names.contains(&config.hostname) {
        names.push(config.hostname.clone());
    }
    ContainerNetConfig {
        id: &container.id,
        names,
        ports: &config.ports,
        resolvers: &config.dns,
        user_namespace: container.dirs.remap.as_ref().map(UserRemap::user_namespace),
    }
}
