//! The interface between the engine and the provider of networks that span several hosts: the
//! swarm's overlay networks.

use std::io;
use std::net::Ipv4Addr;
use std::path::PathBuf;

use skep_ip::Subnet;
use skep_name_server::Zone;

use super::{Endpoint, EndpointSpec};
use crate::PublishedPort;

/// Provides networks that span several hosts. The engine calls this trait to connect containers to
/// them.
pub trait NetworkProvider: std::fmt::Debug + Send + Sync + 'static {
    /// Allocates an endpoint for a container that is not part of a service. The container keeps it
    /// until [`leave`](Self::leave) or [`disconnect`](Self::disconnect).
    fn allocate_endpoint<'a>(
        &'a self,
        container: &'a str,
        desired: &'a EndpointSpec,
        names: Vec<String>,
    ) -> ProviderFuture<'a, Endpoint>;
    /// Connects a container to its networks, except those it is already connected to. Returns the
    /// address to which the host has to forward the container's published ports.
    fn join<'a>(&'a self, container: &'a str, params: ConnectParams) -> ProviderFuture<'a, Ipv4Addr>;
    /// Registers a container that was connected before the daemon restarted.
    fn adopt(&self, container: &str, params: ConnectParams);
    /// Returns the properties of a network, or `None` if the network is unknown.
    fn network(&self, id: &str) -> Option<ProvidedNetwork>;
    /// Returns the name of the service that publishes a host port on every node, if there is one.
    fn service_with_port(&self, port: &PublishedPort) -> Option<String>;
    /// Updates the DNS names that a container can resolve through its local networks.
    fn update_names(&self, container: &str, neighbours: Zone);
    /// Disconnects a running container from one network.
    fn disconnect<'a>(&'a self, container: &'a str, network: &'a str) -> ProviderFuture<'a, ()>;
    /// Disconnects a container from all networks. Succeeds if the container is not connected to
    /// any.
    fn leave<'a>(&'a self, container: &'a str) -> ProviderFuture<'a, ()>;
}

/// The future returned by the asynchronous methods of [`NetworkProvider`].
pub type ProviderFuture<'a, T> = std::pin::Pin<Box<dyn Future<Output = io::Result<T>> + Send + 'a>>;

/// The properties of a network that spans several hosts.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ProvidedNetwork {
    pub name: String,
    pub subnet: Subnet,
    pub gateway: Ipv4Addr,
    pub v6: Option<skep_ip::OverlayIpv6>,
    /// Whether the network is isolated from other networks.
    pub internal: bool,
}

/// The parameters for connecting a container to networks.
#[derive(Clone, Debug)]
pub struct ConnectParams {
    pub netns: PathBuf,
    pub endpoints: Vec<Endpoint>,
    pub ports: Vec<PublishedPort>,
    /// The DNS servers for external names. If empty, the host's DNS servers are used.
    pub resolvers: Vec<String>,
    /// Whether the provider has to route the container's external traffic, because none of its
    /// local networks does.
    pub is_default_route: bool,
    /// The DNS names that the container can resolve through its local networks.
    pub neighbours: Zone,
    /// Whether the container must not reach metadata services.
    pub blocks_metadata: bool,
    /// Whether the provider's networks give the container no way to the outside, even if they are not internal.
    pub is_isolated: bool,
}
