//! Connects containers to the swarm's networks through a [`NetworkProvider`].

use std::io;
use std::net::Ipv4Addr;
use std::sync::Arc;

use skep_local_net::{
    ClusterPorts, ConnectParams, ContainerNetConfig, Endpoint, EndpointSpec, NetworkProvider, ProvidedNetwork,
};
use skep_model::with_causes;
use tokio::sync::watch;

use super::networks::{endpoint_specs, net_config};
use super::{Container, Engine, EngineError, disk_error};
use crate::container::config::{NetworkMode, PublishedPort, TaskNetwork};
use crate::container::state::ContainerState;

/// Returns the endpoints of a task's container. The scheduler has already allocated their
/// addresses.
pub(super) fn planned_endpoints(networks: &[TaskNetwork]) -> Vec<Endpoint> {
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

impl Engine {
    /// Sets the provider of the swarm's networks, or removes it if `provider` is `None`. Tells a
    /// new provider about the running containers that are already connected to those networks.
    pub fn set_network_provider(&self, provider: Option<Arc<dyn NetworkProvider>>) {
        if let Some(provider) = &provider {
            for container in self.lock().values() {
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
        self.networks.set_provider(provider);
    }

    /// Returns the reasons why other firewalls on the host may drop the traffic of containers.
    #[must_use]
    pub fn firewall_problems(&self) -> watch::Receiver<Vec<String>> {
        self.networks.firewall_problems()
    }

    /// Returns the ports of the cluster that containers cannot reach.
    pub fn cluster_ports(&self) -> Option<ClusterPorts> {
        self.networks.cluster_ports()
    }

    /// Keeps containers away from the ports of a cluster. `None` lifts the restriction.
    pub async fn set_cluster_ports(&self, ports: Option<ClusterPorts>) -> io::Result<()> {
        self.networks.set_cluster_ports(ports).await
    }

    /// Returns the properties of a network of the swarm, or `None` if the network is unknown.
    #[must_use]
    pub fn provided_network(&self, id: &str) -> Option<ProvidedNetwork> {
        self.networks.provider()?.network(id)
    }

    /// Returns the network provider, or an error if this host is not part of a swarm.
    pub(super) fn network_provider(&self) -> io::Result<Arc<dyn NetworkProvider>> {
        self.networks.provider().ok_or_else(|| {
            io::Error::other("this host is not part of a swarm: join the swarm again, or disconnect the container from the swarm's networks")
        })
    }

    /// Disconnects all containers from the swarm's networks after this host has left the swarm.
    pub async fn leave_provided_networks(&self) {
        let containers: Vec<_> = self.lock().values().cloned().collect();
        for container in containers {
            if let Err(error) = self.leave_provider(&container).await {
                tracing::warn!(
                    container = container.id,
                    error = with_causes(&error),
                    "cannot disconnect a container from the swarm's networks"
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
        let operation = || disk_error(format!("disconnecting container {} from the swarm's networks", config.name));
        for spec in &in_swarm {
            self.networks.disconnect_from(&container.id, &spec.network).await.map_err(operation())?;
        }
        container.change_endpoints(|endpoints| endpoints.retain(|endpoint| endpoint.grant.is_none()));
        self.update_provider(container, &net_config(container, &config)).await.map_err(operation())?;
        self.save_endpoint_specs(container, local)
    }

    /// Allocates a container's endpoints in networks of the swarm.
    pub(super) async fn request_endpoints(
        &self,
        net_config: &ContainerNetConfig<'_>,
        specs: &[EndpointSpec],
    ) -> io::Result<Vec<Endpoint>> {
        let mut granted = Vec::new();
        for spec in specs.iter().filter(|spec| spec.in_swarm) {
            let names = net_config.names.iter().chain(&spec.aliases).cloned().collect();
            granted.push(self.network_provider()?.allocate_endpoint(net_config.id, spec, names).await?);
        }
        Ok(granted)
    }

    /// Connects a container to those of its networks that belong to the swarm, and publishes its
    /// ports.
    ///
    /// If no local network routes the container's external traffic, the published ports go through
    /// the swarm's networks, and the result is the address to which the host forwards them.
    /// Otherwise, the result is `None`.
    pub(super) async fn connect_to_provider(
        &self,
        net_config: &ContainerNetConfig<'_>,
        endpoints: &[Endpoint],
        ports: &[PublishedPort],
    ) -> io::Result<Option<Ipv4Addr>> {
        let is_local = |endpoint: &Endpoint| self.networks.get(&endpoint.network).is_some();
        let in_swarm: Vec<Endpoint> = endpoints.iter().filter(|endpoint| !is_local(endpoint)).cloned().collect();
        let forward_address = if in_swarm.is_empty() {
            None
        } else {
            // The swarm's network provider runs the container's DNS server from now on. Stop the
            // engine's own server.
            self.networks.update_dns().await;
            let connect_params = self.connect_params(net_config, in_swarm, ports.to_vec());
            let is_default_route = connect_params.is_default_route;
            Some(self.network_provider()?.join(net_config.id, connect_params).await?).filter(|_| is_default_route)
        };
        self.networks.publish_ports(net_config.id, forward_address).await?;
        Ok(forward_address)
    }

    fn connect_params(
        &self,
        net_config: &ContainerNetConfig<'_>,
        endpoints: Vec<Endpoint>,
        ports: Vec<PublishedPort>,
    ) -> ConnectParams {
        let is_default_route = !self.networks.has_external_route(net_config.id);
        ConnectParams {
            netns: self.networks.netns_path(net_config.id),
            endpoints,
            // The swarm's networks publish the ports only if they provide the container's external
            // route (`is_default_route`). Otherwise, a local network publishes them.
            ports: if is_default_route { ports } else { Vec::new() },
            resolvers: net_config.resolvers.to_vec(),
            is_default_route,
            neighbours: self.networks.neighbours(net_config.id),
        }
    }
}
