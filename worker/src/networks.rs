//! Overlay networks on this node: passes the managers' updates to the data plane, and attaches the
//! engine's containers.

use std::sync::Arc;

use skep_engine::{
    ConnectParams, Endpoint, EndpointSpec, NetworkProvider, ProvidedNetwork, ProviderEndpoint, ProviderFuture,
    PublishedPort,
};
use skep_model::overlay::OverlayNetwork;
use skep_model::{AttachmentId, AttachmentRequest, NetworkId, encoding};
use skep_name_server::Zone;
use skep_overlay_net::{HostPublishedPort, NetworkAddress, NetworkObjectsUpdate, Overlay};
use skep_rpc::grpc;

use crate::attachments::NetworkAttachments;

/// A buffer that reassembles a network update that the leader has split into several messages.
#[derive(Debug, Default)]
pub(crate) struct NetworkUpdateAssembler(NetworkObjectsUpdate);

impl NetworkUpdateAssembler {
    /// Adds one message of an update. Returns the reassembled update after the last message, and
    /// `None` before that.
    pub(crate) fn receive(
        &mut self,
        part: grpc::NetworkObjects,
    ) -> Result<Option<NetworkObjectsUpdate>, encoding::DecodeError> {
        self.0.complete |= part.complete;
        self.0.revision = part.revision;
        for bytes in &part.objects {
            self.0.objects.push(encoding::decode(bytes)?);
        }
        for bytes in &part.removed {
            self.0.removed.push(encoding::decode(bytes)?);
        }
        Ok(part.last.then(|| std::mem::take(&mut self.0)))
    }
}

/// Gives the engine access to the cluster's overlay networks.
#[derive(Debug)]
pub struct SwarmNetworks {
    pub overlay: Arc<Overlay>,
    pub attachments: NetworkAttachments,
}

impl NetworkProvider for SwarmNetworks {
    fn allocate_endpoint<'a>(
        &'a self,
        container: &'a str,
        wanted: &'a EndpointSpec,
        names: Vec<String>,
    ) -> ProviderFuture<'a, Endpoint> {
        Box::pin(async move {
            let request = AttachmentRequest {
                id: AttachmentId::random(),
                container: container.to_owned(),
                network: wanted.network.clone(),
                names: names.clone(),
                address: wanted.address,
            };
            let grant = self.attachments.request(request).await?;
            Ok(Endpoint {
                address_v6: None,
                network: grant.network.to_string(),
                address: Some(grant.address),
                link: 0,
                gateway_priority: 0,
                names,
                mac: None,
                grant: Some(ProviderEndpoint {
                    id: grant.id.to_string(),
                    network_name: grant.network_name,
                    prefix_len: grant.subnet.prefix_len(),
                    gateway: (!grant.internal).then_some(grant.gateway),
                }),
            })
        })
    }

    fn join<'a>(&'a self, container: &'a str, joining: ConnectParams) -> ProviderFuture<'a, std::net::Ipv4Addr> {
        self.keep_attachments(container, &joining);
        Box::pin(async move { self.overlay.attach(container, &convert(joining)).await })
    }

    fn adopt(&self, container: &str, joining: ConnectParams) {
        self.keep_attachments(container, &joining);
        self.overlay.adopt(container, &convert(joining));
    }

    fn network(&self, id: &str) -> Option<ProvidedNetwork> {
        let OverlayNetwork { name, subnet, gateway, v6, internal, .. } = self.overlay.network(id.parse().ok()?)?;
        Some(ProvidedNetwork { name, subnet, gateway, v6, internal })
    }

    fn service_with_port(&self, port: &PublishedPort) -> Option<String> {
        self.overlay.service_with_port(port.protocol, port.host_port, port.host_ip)
    }

    fn update_names(&self, container: &str, neighbours: Zone) {
        self.overlay.update_names(container, neighbours);
    }

    fn disconnect<'a>(&'a self, container: &'a str, network: &'a str) -> ProviderFuture<'a, ()> {
        Box::pin(async move {
            let Ok(network) = network.parse() else { return Ok(()) };
            let disconnected = self.overlay.disconnect(container, network).await;
            self.attachments.release(container, Some(network));
            disconnected
        })
    }

    fn leave<'a>(&'a self, container: &'a str) -> ProviderFuture<'a, ()> {
        Box::pin(async move {
            let left = self.overlay.detach(container).await;
            self.attachments.release(container, None);
            left
        })
    }
}

impl SwarmNetworks {
    /// Registers a container's existing attachments, so that the managers do not free their
    /// addresses.
    fn keep_attachments(&self, container: &str, joining: &ConnectParams) {
        for endpoint in &joining.endpoints {
            if let Some(id) = endpoint.grant.as_ref().and_then(|grant| grant.id.parse().ok()) {
                self.attachments.ensure(AttachmentRequest {
                    id,
                    container: container.to_owned(),
                    network: endpoint.network.clone(),
                    names: endpoint.names.clone(),
                    address: endpoint.address,
                });
            }
        }
    }
}

/// Converts the engine's settings for a container to those of the overlay.
fn convert(joining: ConnectParams) -> skep_overlay_net::ContainerNetworkConfig {
    let address = |endpoint: &Endpoint| {
        let network: NetworkId = endpoint.network.parse().ok()?;
        Some(NetworkAddress { network, address: endpoint.address?, link: endpoint.link })
    };
    let port = |port: &PublishedPort| HostPublishedPort {
        protocol: port.protocol,
        host_port: port.host_port,
        container_port: port.container_port,
        on_all_addresses: port.host_ip.is_none_or(|address| address.is_unspecified()),
    };
    skep_overlay_net::ContainerNetworkConfig {
        netns: joining.netns,
        addresses: joining.endpoints.iter().filter_map(address).collect(),
        ports: joining.ports.iter().map(port).collect(),
        resolvers: joining.resolvers.iter().filter_map(|text| text.parse().ok()).collect(),
        is_default_route: joining.is_default_route,
        local_names: joining.neighbours,
        blocks_metadata: joining.blocks_metadata,
        is_isolated: joining.is_isolated,
    }
}
