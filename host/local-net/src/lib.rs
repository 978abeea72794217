//! The local networks of one host. Each has a Linux bridge (or, with `macvlan`, uses an interface
//! of the host), and each container is connected to it by a veth pair.
//!
//! This crate also allocates addresses, provides DNS, and publishes ports. All firewall rules are
//! in nftables tables that are always replaced as a whole.

mod cluster_ports;
mod confined;
mod endpoint;
mod firewall_updates;
mod forwarder;
mod guard;
pub mod lease;
mod links;
mod local;
mod names;
pub mod parent;
mod provider;
mod published_port;
mod records;
mod removal;
mod renumbering;
mod repairs;
mod routing;
mod ruleset;
mod subnets;

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::SystemTime;
use std::{fs, io};

use parking_lot::Mutex;

pub use cluster_ports::ClusterPorts;
pub use endpoint::{Endpoint, EndpointSpec, INTERFACE_NAME, MacAddress, ProviderEndpoint};
pub use forwarder::forward_main;
pub use guard::guard;
pub use local::{
    BridgeConfig, CONFINED_NETWORK, DEFAULT_NETWORK, GATEWAY_MODE, GATEWAY_MODE_V6, GatewayMode, HOST_BINDING,
    HOST_SOURCE, HOST_SOURCE_V6, Ipv4Subnet, Ipv6Subnet, LocalNetwork, MTU,
};
pub use parent::Parent;
pub use provider::{ConnectParams, NetworkProvider, ProvidedNetwork, ProviderFuture};
pub use published_port::PublishedPort;
pub use records::load_networks;
pub use removal::remove_all;
pub use repairs::repair_interfaces;
pub use routing::RoutingGuard;
use rtnetlink::{Handle, LinkMessageBuilder, LinkUnspec, RouteMessageBuilder};
use skep_errors::with_causes;
use skep_host_net::conntrack::keep_half_closed_connections;
use skep_host_net::nfnetlink::Batch;
use skep_host_net::nftables::{Family, delete_table};
use skep_host_net::{
    Ipv6Prefix, LOOPBACK_INDEX, Netlink, Netns, add_ipv6_address, allow_ipv6_in, has_ipv6, ignore_already_exists,
    link_index,
};
use skep_ip::{IpSubnet, SubnetUsage};
use skep_name_server::NameServers;
use skep_process::helper::{HelperProgram, pin_network};
pub use subnets::{AddressPool, HostRoutes, SubnetConflict};
use tokio::sync::watch;

use crate::endpoint::interface_name;
use crate::firewall_updates::WrittenRules;
use crate::forwarder::{PortProxy, host_port_problem};
use crate::lease::{AddressLease, LeasedEndpoint, pick_address, pick_address_v6, pick_ports, taken_addresses};
use crate::links::{create_bridge, create_veth, host_link};
use crate::names::LinksByNetwork;
use crate::ruleset::TABLE;

/// The prefix length of link-local addresses (RFC 3927).
const LINK_LOCAL_PREFIX_LEN: u8 = 16;

/// The properties of a container that its networks need.
#[derive(Clone, Debug)]
pub struct ContainerNetConfig<'a> {
    pub id: &'a str,
    /// The DNS names of the container in each network.
    pub names: Vec<String>,
    pub ports: &'a [PublishedPort],
    pub resolvers: &'a [String],
    /// Whether the container must not reach metadata services.
    pub blocks_metadata: bool,
    /// Whether the provider's networks give the container no way to the outside, even if they are not internal.
    pub is_isolated: bool,
    /// The user namespace that owns the container's network namespace. `None` is the host's.
    pub user_namespace: Option<PathBuf>,
}

/// The local networks and the containers connected to them.
#[derive(Debug)]
pub struct LocalNetworks {
    /// The directory with the records of user-defined networks.
    dir: PathBuf,
    netns_dir: PathBuf,
    pools: Vec<AddressPool>,
    all: Mutex<BTreeMap<String, LocalNetwork>>,
    /// The endpoints and published ports of running containers, by container id.
    leases: Mutex<BTreeMap<String, AddressLease>>,
    /// The interfaces that are allowed in other firewalls on the host, such as firewalld.
    allowed_in_firewalls: Mutex<BTreeSet<String>>,
    /// The reasons why other firewalls on the host may drop the traffic of containers.
    firewall_problems: watch::Sender<Vec<String>>,
    /// The command that opens the ports 80 and 443, if a firewall of the host blocks them.
    closed_web_ports: Mutex<Option<&'static str>>,
    /// The changes by other programs that the daemon has undone, each with the time of its last repair.
    repairs: Mutex<BTreeMap<String, SystemTime>>,
    pub routing: Arc<RoutingGuard>,
    opens_firewalls: bool,
    is_ipv6_only: bool,
    /// The interface indexes of the bridges that were set up since the daemon's start, by network
    /// id.
    indexes: tokio::sync::Mutex<BTreeMap<String, u32>>,
    /// Held while firewall rules are written.
    rules: tokio::sync::Mutex<WrittenRules>,
    /// The ports that containers must not reach. `None` outside of a cluster.
    cluster_ports: Mutex<Option<ClusterPorts>>,
    names: tokio::sync::Mutex<NameServers<String>>,
    /// The external DNS servers by container id.
    resolvers: Mutex<BTreeMap<String, Vec<String>>>,
    /// The links (`--link`) by container id.
    links: Mutex<BTreeMap<String, LinksByNetwork>>,
    provider: Mutex<Option<Arc<dyn NetworkProvider>>>,
    helper: Arc<HelperProgram>,
    forwarder: PortProxy,
    /// Whether a proxy process listens on published ports.
    has_port_proxy: bool,
}

impl LocalNetworks {
    pub fn open(
        config: &BridgeConfig,
        pools: &[AddressPool],
        dir: PathBuf,
        run_dir: &Path,
        helper: Arc<HelperProgram>,
        has_port_proxy: bool,
    ) -> io::Result<Self> {
        let netns_dir = run_dir.join("netns");
        fs::create_dir_all(&netns_dir)?;
        let routing = Arc::new(RoutingGuard::open(config, &dir));
        skep_host_files::disk::prepare_store(&dir);
        let all =
            load_networks(config, pools, &dir)?.into_iter().map(|network| (network.id.clone(), network)).collect();
        Ok(Self {
            cluster_ports: Mutex::new(cluster_ports::load(&dir)),
            dir,
            netns_dir,
            pools: pools.to_vec(),
            all: Mutex::new(all),
            leases: Mutex::default(),
            allowed_in_firewalls: Mutex::default(),
            firewall_problems: watch::Sender::default(),
            closed_web_ports: Mutex::default(),
            repairs: Mutex::default(),
            routing,
            opens_firewalls: config.opens_firewalls,
            is_ipv6_only: config.is_ipv6_only,
            indexes: tokio::sync::Mutex::default(),
            rules: tokio::sync::Mutex::default(),
            names: tokio::sync::Mutex::default(),
            resolvers: Mutex::default(),
            links: Mutex::default(),
            provider: Mutex::default(),
            forwarder: PortProxy::new(helper.clone(), run_dir.to_owned()),
            has_port_proxy,
            helper,
        })
    }

    pub fn netns_path(&self, container: &str) -> PathBuf {
        self.netns_dir.join(container)
    }

    fn leases(&self) -> parking_lot::MutexGuard<'_, BTreeMap<String, AddressLease>> {
        self.leases.lock()
    }

    fn all(&self) -> parking_lot::MutexGuard<'_, BTreeMap<String, LocalNetwork>> {
        self.all.lock()
    }

    pub fn provider(&self) -> Option<Arc<dyn NetworkProvider>> {
        self.provider.lock().clone()
    }

    pub fn set_provider(&self, provider: Option<Arc<dyn NetworkProvider>>) {
        *self.provider.lock() = provider;
    }

    /// Returns all local networks, sorted by id.
    pub fn list(&self) -> Vec<LocalNetwork> {
        self.all().values().cloned().collect()
    }

    pub fn get(&self, id: &str) -> Option<LocalNetwork> {
        self.all().get(id).cloned()
    }

    /// Returns the numbers of used and available addresses in each subnet of a network.
    pub fn usage(&self, id: &str) -> Vec<(IpSubnet, SubnetUsage)> {
        self.get(id).map(|network| lease::usage(&network, &self.leases())).unwrap_or_default()
    }

    /// Saves a new network. Its bridge is created when the first container connects.
    pub fn add(&self, network: LocalNetwork) -> io::Result<()> {
        records::save(&self.dir, &network)?;
        self.all().insert(network.id.clone(), network);
        Ok(())
    }

    /// Removes a network. The caller ensures that no container is connected to it.
    pub async fn remove(&self, network: &LocalNetwork) -> io::Result<()> {
        let known_index = self.indexes.lock().await.remove(&network.id);
        records::remove(&self.dir, network)?;
        self.all().remove(&network.id);
        let netlink = Netlink::open()?;
        // `indexes` does not contain bridges that were created before the daemon restarted.
        let own = network.parent.as_ref().is_none_or(|parent| parent.own);
        if let Some(index) = known_index.or(link_index(netlink.handle(), &network.device).await).filter(|_| own) {
            netlink.handle().link().del_ifindex(index).execute().await.map_err(io::Error::other)?;
        }
        // The IPv6 rules are only written if there is a network with IPv6. Delete the table
        // explicitly, in case this was the last one.
        let mut batch = Batch::default();
        if network.v6.is_some() {
            delete_table(Family::V6, TABLE, &mut batch);
        }
        self.write_rules_after(batch).await
    }

    /// Registers the endpoints and published ports of a container that was running when the daemon
    /// restarted.
    pub fn adopt(
        &self,
        container: &str,
        endpoints: &[Endpoint],
        forward_address: Option<Ipv4Addr>,
        ports: Vec<PublishedPort>,
        resolvers: &[String],
    ) {
        let to_leased = |endpoint: &Endpoint| LeasedEndpoint {
            network: endpoint.network.clone(),
            address: endpoint.address,
            address_v6: endpoint.address_v6,
            names: endpoint.names.clone(),
            link: endpoint.link,
            gateway_priority: endpoint.gateway_priority,
        };
        let endpoints = endpoints.iter().map(to_leased).collect();
        self.leases()
            .insert(container.to_owned(), AddressLease { endpoints, forward_address, ports, chosen_links: Vec::new() });
        self.resolvers.lock().insert(container.to_owned(), resolvers.to_vec());
    }

    /// Returns the reason why a port of this host cannot be published, if there is one.
    fn port_conflict(&self, port: &PublishedPort, gateways: &BTreeSet<IpAddr>) -> Option<String> {
        if let Some(service) = self.provider().and_then(|provider| provider.service_with_port(port)) {
            return Some(format!(
                "Bind for {} failed: port is already allocated: the service {service} publishes it on every node",
                port.host_socket()
            ));
        }
        let is_gateway = port.host_ip.is_some_and(|ip| gateways.contains(&ip));
        if is_gateway { None } else { host_port_problem(port, has_ipv6()) }
    }

    /// Returns the reasons why other firewalls on the host may drop the traffic of containers.
    pub fn firewall_problems(&self) -> watch::Receiver<Vec<String>> {
        self.firewall_problems.subscribe()
    }

    /// Returns the gateway addresses of all networks. Some of them are not assigned yet, because
    /// bridges are only created when a container connects.
    fn gateways(&self) -> BTreeSet<IpAddr> {
        let all = self.all();
        let v4 = all.values().filter_map(|network| Some(network.v4.as_ref()?.gateway.into()));
        v4.chain(all.values().filter_map(|network| Some(network.v6.as_ref()?.gateway.into()))).collect()
    }

    /// Creates the network namespace of a container that will only be connected to the swarm's
    /// networks, and reserves its published ports.
    pub async fn prepare(&self, container: &ContainerNetConfig<'_>) -> io::Result<Vec<PublishedPort>> {
        let gateways = self.gateways();
        let leased = {
            let mut leases = self.leases();
            let leased = pick_ports(&leases, container.ports, |port| self.port_conflict(port, &gateways))?;
            leases.insert(container.id.to_owned(), AddressLease { ports: leased.clone(), ..AddressLease::default() });
            leased
        };
        self.create_netns(container).await?;
        Ok(leased)
    }

    async fn create_netns(&self, container: &ContainerNetConfig<'_>) -> io::Result<Netns> {
        let path = self.netns_path(container.id);
        // A daemon that has crashed during a start leaves the namespace behind.
        Netns::remove(&path)?;
        let Some(owner) = container.user_namespace.clone() else { return Netns::create(&path).await };
        let helper = self.helper.clone();
        let pin = path.clone();
        let pinned = tokio::task::spawn_blocking(move || pin_network(&helper, &owner, &pin));
        pinned.await.map_err(io::Error::other)??;
        Netns::open(&path)
    }

    /// Publishes a container's reserved ports. They are forwarded to `forward_address`, or to the
    /// container's own address if `None`.
    pub async fn publish_ports(&self, container: &str, forward_address: Option<Ipv4Addr>) -> io::Result<()> {
        let published = {
            let mut leases = self.leases();
            let lease = leases.get_mut(container);
            lease.is_some_and(|lease| {
                let other = std::mem::replace(&mut lease.forward_address, forward_address) != forward_address;
                other && !lease.ports.is_empty()
            })
        };
        if published { self.write_rules().await } else { Ok(()) }
    }

    /// Creates a network namespace that only has a loopback interface.
    pub async fn isolate(&self, container: &ContainerNetConfig<'_>) -> io::Result<()> {
        let netns = self.create_netns(container).await?;
        let netlink = Netlink::open_in(&netns).await?;
        let up = LinkUnspec::new_with_ifindex(LOOPBACK_INDEX).up().build();
        netlink.handle().link().set(up).execute().await.map_err(io::Error::other)
    }

    /// Creates a container's network namespace and connects it to its local networks. For `granted`
    /// endpoints, only reserves the interface names: the network provider creates these interfaces.
    pub async fn connect(
        &self,
        container: &ContainerNetConfig<'_>,
        specs: &[EndpointSpec],
        granted: Vec<Endpoint>,
    ) -> io::Result<(Vec<Endpoint>, Vec<PublishedPort>)> {
        let connected = self.connect_all(container, specs, granted).await;
        if connected.is_err() {
            // Ignore cleanup errors, and return the error that caused the cleanup.
            let _ = self.disconnect(container.id).await;
        }
        connected
    }

    async fn connect_all(
        &self,
        container: &ContainerNetConfig<'_>,
        specs: &[EndpointSpec],
        granted: Vec<Endpoint>,
    ) -> io::Result<(Vec<Endpoint>, Vec<PublishedPort>)> {
        let gateways = self.gateways();
        let ports = {
            let all = self.all().clone();
            // Reserve host ports even for internal networks: they are published as soon as the
            // container is also connected to a non-internal network.
            let has_host_ports = |spec: &EndpointSpec| {
                let has_host_ports =
                    |network: &LocalNetwork| network.publishes_ports(false) || network.publishes_ports(true);
                all.get(&spec.network).is_none_or(|network| network.internal || has_host_ports(network))
            };
            let mut leases = self.leases();
            let ports = match specs.is_empty() || specs.iter().any(has_host_ports) {
                true => pick_ports(&leases, container.ports, |port| self.port_conflict(port, &gateways))?,
                // The ports are only reachable at the container's own addresses.
                false => container.ports.iter().map(|port| PublishedPort { host_port: 0, ..port.clone() }).collect(),
            };
            let chosen_links = specs.iter().filter_map(EndpointSpec::chosen_link).collect();
            leases.insert(
                container.id.to_owned(),
                AddressLease { ports: ports.clone(), chosen_links, ..AddressLease::default() },
            );
            ports
        };
        let resolvers = container.resolvers.to_vec();
        self.resolvers.lock().insert(container.id.to_owned(), resolvers);
        let netns = self.create_netns(container).await?;
        let inside = Netlink::open_in(&netns).await?;
        let up = LinkUnspec::new_with_ifindex(LOOPBACK_INDEX).up().build();
        inside.handle().link().set(up).execute().await.map_err(io::Error::other)?;
        let mut endpoints = Vec::new();
        let mut granted = granted.into_iter();
        for spec in specs {
            let in_swarm = if spec.in_swarm { granted.next() } else { None };
            endpoints.push(match in_swarm {
                Some(endpoint) => self.reserve_interface(container.id, endpoint),
                None => self.attach(container, spec, &netns, inside.handle()).await?,
            });
        }
        // A confined container must not start before its rules, which another one may still be writing.
        if !ports.is_empty() || specs.iter().any(|spec| spec.network == CONFINED_NETWORK) {
            self.write_rules().await?;
        }
        self.update_dns().await;
        Ok((endpoints, ports))
    }

    /// Reserves an interface name for an endpoint that the network provider creates.
    pub fn reserve_interface(&self, container: &str, endpoint: Endpoint) -> Endpoint {
        let mut leases = self.leases();
        let lease = leases.entry(container.to_owned()).or_default();
        let link = lease.free_interface_number();
        let Endpoint { network, address, names, .. } = endpoint.clone();
        lease.endpoints.push(LeasedEndpoint { network, address, address_v6: None, names, link, gateway_priority: 0 });
        Endpoint { link, ..endpoint }
    }

    /// Returns whether one of a container's local networks routes traffic to the outside.
    pub fn has_external_route(&self, container: &str) -> bool {
        let all = self.all();
        let leases = self.leases();
        let specs = leases.get(container).into_iter().flat_map(|lease| &lease.endpoints);
        specs.filter_map(|spec| all.get(&spec.network)).any(|network| !network.internal)
    }

    /// Connects a running container to another network.
    pub async fn join(&self, container: &ContainerNetConfig<'_>, spec: &EndpointSpec) -> io::Result<Endpoint> {
        let netns = Netns::open(&self.netns_path(container.id))?;
        let inside = Netlink::open_in(&netns).await?;
        let endpoint = self.attach(container, spec, &netns, inside.handle()).await?;
        self.write_rules().await?;
        self.update_dns().await;
        Ok(endpoint)
    }

    /// Disconnects a running container from a network.
    pub async fn disconnect_from(&self, container: &str, network: &str) -> io::Result<()> {
        let link = {
            let mut leases = self.leases();
            let Some(lease) = leases.get_mut(container) else { return Ok(()) };
            let at = lease.endpoints.iter().position(|endpoint| endpoint.network == network);
            at.map(|at| lease.endpoints.remove(at).link)
        };
        if let Some(link) = link {
            let netns = Netns::open(&self.netns_path(container))?;
            let inside = Netlink::open_in(&netns).await?;
            // The interface may already be gone.
            if let Some(index) = link_index(inside.handle(), &interface_name(link)).await {
                inside.handle().link().del_ifindex(index).execute().await.map_err(io::Error::other)?;
            }
            self.set_default_routes(container, inside.handle()).await?;
        }
        self.write_rules().await?;
        self.update_dns().await;
        Ok(())
    }

    /// Disconnects a container from all networks and removes its network namespace. Does nothing if
    /// this has already happened.
    pub async fn disconnect(&self, container: &str) -> io::Result<()> {
        let lease = self.leases().remove(container);
        self.resolvers.lock().remove(container);
        self.set_links(container, &[]);
        let rules = match &lease {
            Some(lease) if !lease.ports.is_empty() => self.write_rules().await,
            _ => Ok(()),
        };
        if let Some(lease) = &lease {
            // If this fails, the interfaces are removed with the namespace.
            drop(self.delete_macvlan_interfaces(container, lease).await);
        }
        if lease.is_some_and(|lease| !lease.endpoints.is_empty()) {
            self.update_dns().await;
        }
        // Removing the namespace also removes the veth pairs.
        let removed = Netns::remove(&self.netns_path(container));
        rules.and(removed)
    }

    /// Stores a container's links to others. The DNS servers use them from the next call of
    /// `update_dns` on.
    pub fn set_links(&self, container: &str, specs: &[EndpointSpec]) {
        let linked = specs.iter().filter(|spec| !spec.links.is_empty());
        let all: BTreeMap<_, _> = linked.map(|spec| (spec.network.clone(), spec.links.clone())).collect();
        let mut links = self.links.lock();
        if all.is_empty() {
            links.remove(container);
        } else {
            links.insert(container.to_owned(), all);
        }
    }

    /// Replaces a container's name in the DNS of its networks.
    pub async fn rename(&self, container: &str, old: &str, new: &str) {
        if let Some(lease) = self.leases().get_mut(container) {
            for name in lease.endpoints.iter_mut().flat_map(|endpoint| &mut endpoint.names).filter(|name| *name == old)
            {
                new.clone_into(name);
            }
        }
        self.update_dns().await;
    }

    /// Creates a container's interface in a network, with its addresses and routes.
    async fn attach(
        &self,
        container: &ContainerNetConfig<'_>,
        spec: &EndpointSpec,
        netns: &Netns,
        inside: &Handle,
    ) -> io::Result<Endpoint> {
        self.avoid_routes().await?;
        let parent_index = self.ensure_parent_interface(&spec.network).await?;
        let network =
            self.get(&spec.network).ok_or_else(|| io::Error::other("the network has been removed in the meantime"))?;
        let leased = {
            let mut leases = self.leases();
            let address = pick_address(&network, &taken_addresses(&leases, &network.id), spec.address)?;
            let address_v6 = pick_address_v6(&network, &leases, spec.address_v6)?;
            let lease = leases.entry(container.id.to_owned()).or_default();
            let link = spec.chosen_link().unwrap_or_else(|| lease.free_interface_number());
            if lease.has_link(link) {
                return Err(io::Error::other(format!(
                    "the container already has an interface {}",
                    interface_name(link)
                )));
            }
            let names = container.names.iter().chain(&spec.aliases).cloned().collect();
            let network = network.id.clone();
            let gateway_priority = spec.gateway_priority;
            let leased = LeasedEndpoint { network, address, address_v6, names, link, gateway_priority };
            lease.endpoints.push(leased.clone());
            leased
        };
        let first = leased.address.map(IpAddr::from).or_else(|| leased.address_v6.map(IpAddr::from));
        let mac = spec
            .mac
            .or_else(|| first.map(MacAddress::from_ip))
            .ok_or_else(|| io::Error::other("the network has no addresses"))?;
        let set_up = async {
            match &network.parent {
                Some(parent) => parent.create_link(parent_index, netns, leased.link, mac).await?,
                None => create_veth(container, &network, parent_index, netns, leased.link, mac).await?,
            }
            let index = link_index(inside, &interface_name(leased.link))
                .await
                .ok_or_else(|| io::Error::other("the container's network interface has disappeared"))?;
            let own = network.v4.as_ref().and_then(|v4| Some((leased.address?, v4.subnet.prefix_len())));
            let link_local = spec.link_local.iter().map(|&address| (address, LINK_LOCAL_PREFIX_LEN));
            for (address, len) in own.into_iter().chain(link_local) {
                inside.address().add_ip(index, address.into(), len).execute().await.map_err(io::Error::other)?;
            }
            if let (Some(address), Some(v6)) = (leased.address_v6, &network.v6) {
                allow_ipv6_in(netns, interface_name(leased.link)).await?;
                let prefix = Ipv6Prefix::WithRoute(v6.subnet.prefix_len());
                add_ipv6_address(inside, index, address, prefix).await.map_err(io::Error::other)?;
            }
            if let Some(name) = spec.custom_name() {
                links::rename(inside, index, leased.link, name).await?;
            }
            let up = LinkUnspec::new_with_ifindex(index).up();
            let up = network.mtu().into_iter().fold(up, LinkMessageBuilder::mtu).build();
            inside.link().set(up).execute().await.map_err(io::Error::other)?;
            self.set_default_routes(container.id, inside).await
        };
        if let Err(error) = set_up.await {
            if let Some(lease) = self.leases().get_mut(container.id) {
                lease.endpoints.retain(|endpoint| endpoint.network != network.id);
            }
            return Err(error);
        }
        let LeasedEndpoint { network, address, address_v6, names, link, gateway_priority } = leased;
        Ok(Endpoint { network, address, address_v6, link, gateway_priority, names, mac: Some(mac), grant: None })
    }

    /// Sets a container's default routes. They use the non-internal network with the highest
    /// gateway priority, or the first such network if the priorities are equal.
    async fn set_default_routes(&self, container: &str, inside: &Handle) -> io::Result<()> {
        let (gateway, gateway_v6, has_priorities) = {
            let all = self.all();
            let leases = self.leases();
            let mut specs = leases.get(container).map(|lease| lease.endpoints.clone()).unwrap_or_default();
            specs.sort_by_key(|spec| std::cmp::Reverse(spec.gateway_priority));
            let has_priorities = specs.iter().any(|spec| spec.gateway_priority != 0);
            let networks = specs.iter().filter_map(|spec| all.get(&spec.network));
            let external: Vec<_> = networks.filter(|network| !network.internal).collect();
            let v6 = external.iter().find_map(|network| network.v6.as_ref()).map(|v6| v6.gateway);
            let v4 = external.iter().find_map(|network| network.v4.as_ref()).map(|v4| v4.gateway);
            (v4, v6, has_priorities)
        };
        let v4 = gateway.map(|gateway| RouteMessageBuilder::<Ipv4Addr>::new_static().gateway(gateway).build());
        let v6 = gateway_v6.map(|gateway| RouteMessageBuilder::<Ipv6Addr>::new_static().gateway(gateway).build());
        for route in v4.into_iter().chain(v6) {
            // Without priorities, an existing default route stays until its interface is removed.
            let request = if has_priorities { inside.route().replace(route) } else { inside.route().add(route) };
            ignore_already_exists(request.execute().await).map_err(io::Error::other)?;
        }
        Ok(())
    }

    /// Deletes a container's macvlan interfaces. The kernel would remove them with the namespace,
    /// but possibly only after some seconds, and their addresses could not be used until then.
    async fn delete_macvlan_interfaces(&self, container: &str, lease: &AddressLease) -> io::Result<()> {
        let on_parent =
            |endpoint: &&LeasedEndpoint| self.get(&endpoint.network).is_some_and(|network| network.parent.is_some());
        let links: Vec<u32> = lease.endpoints.iter().filter(on_parent).map(|endpoint| endpoint.link).collect();
        if links.is_empty() {
            return Ok(());
        }
        let inside = Netlink::open_in(&Netns::open(&self.netns_path(container))?).await?;
        for link in links {
            if let Some(index) = link_index(inside.handle(), &interface_name(link)).await {
                inside.handle().link().del_ifindex(index).execute().await.map_err(io::Error::other)?;
            }
        }
        Ok(())
    }

    /// Returns the interface index of a network's bridge or parent interface. Creates the bridge if
    /// it does not exist.
    async fn ensure_parent_interface(&self, id: &str) -> io::Result<u32> {
        let mut indexes = self.indexes.lock().await;
        if let Some(&index) = indexes.get(id) {
            return Ok(index);
        }
        let network =
            self.get(id).ok_or_else(|| io::Error::new(io::ErrorKind::NotFound, format!("network {id} not found")))?;
        let netlink = Netlink::open()?;
        if let Some(parent) = &network.parent {
            // Not cached, because interfaces of the host may be removed and created again.
            return parent.ensure(netlink.handle()).await;
        }
        // Containers that already run on the bridge may work, because the older route wins.
        let routes = HostRoutes::read()?;
        if let Some(conflict) = routes.conflict(&network).filter(SubnetConflict::is_total)
            && routes.subnet_in_use(&network).is_none()
        {
            return Err(io::Error::other(conflict.with_remedy()));
        }
        let index = create_bridge(netlink.handle(), &network).await.map_err(io::Error::other)?;
        host_link(&network).ensure(netlink.handle()).await?;
        indexes.insert(id.to_owned(), index);
        drop(indexes);
        self.write_rules().await?;
        if let Err(error) = keep_half_closed_connections() {
            tracing::warn!(error = with_causes(&error), "cannot raise the timeout of half-closed connections");
        }
        Ok(index)
    }
}
