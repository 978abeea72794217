//! The overlay networks of one node. [`Overlay`] receives network state from the managers and
//! containers from the worker, and keeps the kernel and the data path process up to date.
//!
//! `docs/design/networks.md` explains the design.

use std::collections::{BTreeMap, BTreeSet};
use std::io::ErrorKind::{BrokenPipe, ConnectionReset, UnexpectedEof};
use std::net::{IpAddr, Ipv4Addr};
use std::num::NonZeroU8;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;
use std::{fs, io};

use parking_lot::{Mutex, MutexGuard};
use skep_host_net::conntrack::{Connection, delete_connections};
use skep_host_net::{Netns, has_ipv6, nfnetlink};
use skep_model::overlay::{Digests, NetworkObject, NetworkObjectKey, OverlayNetwork, Peer};
use skep_model::port::{PortConfig, Protocol};
use skep_model::{NetworkId, NodeId, with_causes};
use skep_name_server::Zone;
use tokio::sync::{Notify, watch};
use tokio_util::sync::CancellationToken;

use crate::conntrack::UNASSIGNED;
use crate::data_plane::{DataPlane, assign_peer_indexes, delete_host_connections, load_indexes, save_indexes};
use crate::diagnosis::{DiagnosticResult, check_tunnels};
use crate::kernel::KernelNetwork;
use crate::kernel::links::{ContainerInterfaceConfig, NetworkAddress, VethManager, add_default_routes, endpoints};
use crate::kernel::uplink::OVERLAY_ADDRESS;
use crate::keys::KeyRing;
use crate::path::client::{DataPathClient, terminate_process};
use crate::path::{DataPathConfig, TunnelStatus};
use crate::plan::{DataPlaneInputs, HostPublishedPort, LocalContainer, egress_ipv6, is_relayed, own_address};
use crate::planner::{Outdated, Planner};
use crate::rules::delete_host_tables;
use crate::silent_nodes::UnresponsiveNodes;

/// Delay before retrying after an error.
const RETRY_DELAY: Duration = Duration::from_millis(500);
/// How often the kernel and the data path are checked for unexpected changes.
const AUDIT_INTERVAL: Duration = Duration::from_secs(2);

/// How long a starting container waits for the managers to send the configuration of its networks.
const ANNOUNCEMENT_TIMEOUT: Duration = Duration::from_secs(30);

/// Configuration of [`Overlay`].
#[derive(Clone, Debug)]
pub struct OverlayConfig {
    pub node: NodeId,
    /// Directory for runtime state, which need not survive a reboot.
    pub run_dir: PathBuf,
    /// File with the node's private WireGuard keys. Created if it does not exist.
    pub keys: PathBuf,
    /// Interval of key rotation; zero disables it.
    pub key_period: Duration,
    /// Path of the Skep binary, which also contains the data path process.
    pub program: PathBuf,
    /// UDP port of the tunnels.
    pub port: u16,
    /// Number of parallel packet queues for the encrypted tunnels, at most 8. Each queue has one
    /// encryption and one decryption thread. Default: half the number of CPUs.
    pub queues: Option<NonZeroU8>,
    /// Whether the host only reaches the internet over IPv6.
    pub is_ipv6_only: bool,
}

/// The networks that a container joins, and its network settings.
#[derive(Clone, Debug)]
pub struct ContainerNetworkConfig {
    pub netns: PathBuf,
    pub addresses: Vec<NetworkAddress>,
    pub ports: Vec<HostPublishedPort>,
    /// DNS servers for names outside the cluster. If empty, the servers of the host are used.
    pub resolvers: Vec<IpAddr>,
    /// Whether the container's default route goes through an overlay network rather than a local
    /// network.
    pub is_default_route: bool,
    /// DNS names that the container can resolve through its other networks, which are not overlay
    /// networks.
    pub local_names: Zone,
    /// Whether the container must not reach metadata services.
    pub blocks_metadata: bool,
    /// Whether the container has no way to the outside, even through a network that is not internal.
    pub is_isolated: bool,
}

impl ContainerNetworkConfig {
    fn local(&self) -> LocalContainer {
        LocalContainer {
            netns: self.netns.clone(),
            addresses: self.addresses.clone(),
            ports: self.ports.clone(),
            resolvers: self.resolvers.clone(),
            is_default_route: self.is_default_route,
            local_names: self.local_names.clone(),
            blocks_metadata: self.blocks_metadata,
            is_isolated: self.is_isolated,
        }
    }
}

/// A change of the network state, as sent by the managers.
#[derive(Clone, Debug, Default)]
pub struct NetworkObjectsUpdate {
    pub revision: u64,
    /// Whether `objects` is the complete state. If so, all objects that it does not contain are
    /// removed.
    pub complete: bool,
    pub objects: Vec<NetworkObject>,
    pub removed: Vec<NetworkObjectKey>,
}

/// The facts from which the configuration of this node is planned.
#[derive(Default)]
struct DesiredOverlayState {
    /// The network state that the managers have announced.
    objects: BTreeMap<NetworkObjectKey, NetworkObject>,
    revision: u64,
    /// The containers on this node that are attached to an overlay network, by their IDs.
    locals: BTreeMap<String, LocalContainer>,
    /// Number of containers that are being attached.
    attaching: usize,
    /// Nodes that do not answer pings through their tunnels.
    silent_nodes: UnresponsiveNodes,
}

/// The overlay networks of this node.
#[derive(skep_thread_safe::ThreadSafe)]
pub struct Overlay {
    config: OverlayConfig,
    relayed_ports: watch::Sender<Option<Vec<PortConfig>>>,
    keys: Mutex<KeyRing>,
    public_keys: watch::Sender<Vec<[u8; 32]>>,
    inputs: Mutex<DesiredOverlayState>,
    wakeup: Notify,
    /// The latest revision of the cluster's network state that this node has applied.
    applied_revision: watch::Sender<u64>,
    /// Revision of the network state that the managers have announced.
    announced_revision: watch::Sender<u64>,
    unreachable: watch::Sender<BTreeSet<NodeId>>,
    peers: watch::Sender<Vec<Peer>>,
    data_plane: tokio::sync::Mutex<Option<DataPlane>>,
}

impl std::fmt::Debug for Overlay {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Overlay").field("config", &self.config).finish_non_exhaustive()
    }
}

impl Overlay {
    /// Creates the overlay, and loads or generates the node's WireGuard keys. The namespace and the
    /// data path process are only created once a network is needed.
    ///
    /// # Errors
    ///
    /// Fails if the key file exists but cannot be read, or if new keys cannot be written. A damaged file is replaced.
    pub fn open(config: OverlayConfig) -> io::Result<Arc<Self>> {
        let keys = KeyRing::open(&config.keys)?;
        Ok(Arc::new(Self {
            config,
            relayed_ports: watch::Sender::default(),
            public_keys: watch::channel(keys.public()).0,
            keys: Mutex::new(keys),
            inputs: Mutex::default(),
            wakeup: Notify::new(),
            applied_revision: watch::channel(0).0,
            announced_revision: watch::channel(0).0,
            unreachable: watch::Sender::default(),
            peers: watch::Sender::default(),
            data_plane: tokio::sync::Mutex::default(),
        }))
    }

    /// Returns the public keys that other nodes use for tunnels to this node. The first is the one
    /// in use.
    #[must_use]
    pub fn public_keys(&self) -> watch::Receiver<Vec<[u8; 32]>> {
        self.public_keys.subscribe()
    }

    fn keys(&self) -> MutexGuard<'_, KeyRing> {
        self.keys.lock()
    }

    /// Begins to rotate the node's key now, without losing packets. Does nothing if rotation is disabled.
    ///
    /// # Errors
    ///
    /// Fails if the key file cannot be written. The keys then stay unchanged.
    pub fn rotate_key(&self) -> io::Result<()> {
        if self.config.key_period.is_zero() { Ok(()) } else { self.change_keys(KeyRing::begin_rotation) }
    }

    /// Replaces the node's key at once, because another host has the same key. Packets are lost until the peers know
    /// the new key.
    ///
    /// # Errors
    ///
    /// Fails if the key file cannot be written. The keys then stay unchanged.
    pub fn replace_key(&self) -> io::Result<()> {
        self.change_keys(KeyRing::replace)
    }

    fn change_keys(&self, change: impl FnOnce(&mut KeyRing) -> io::Result<()>) -> io::Result<()> {
        let mut keys = self.keys();
        change(&mut keys)?;
        tracing::info!(keys = keys.keys().len(), "rotating WireGuard keys");
        self.public_keys.send_replace(keys.public());
        self.wakeup.notify_one();
        Ok(())
    }

    /// Rotates the node's key at the configured interval, forever.
    async fn rotate_keys(&self) {
        let mut changes = self.public_keys();
        loop {
            changes.mark_unchanged();
            let pause = self.keys().next_step_delay(self.config.key_period);
            let Some(pause) = pause else { return std::future::pending().await };
            // Any other change of the keys starts a new pause.
            if tokio::time::timeout(pause, changes.changed()).await.is_err()
                && let Err(error) = self.change_keys(KeyRing::step)
            {
                tracing::error!(path = %self.config.keys.display(), error = with_causes(&error), "cannot rotate the WireGuard keys");
            }
        }
    }

    /// Returns the UDP port of the tunnels.
    #[must_use]
    pub const fn port(&self) -> u16 {
        self.config.port
    }

    /// Returns a watch of the latest network state revision that this node has applied.
    #[must_use]
    pub fn applied_revision(&self) -> watch::Receiver<u64> {
        self.applied_revision.subscribe()
    }

    /// Returns a watch of the nodes that run tasks but do not answer pings through their tunnels.
    #[must_use]
    pub fn unreachable(&self) -> watch::Receiver<BTreeSet<NodeId>> {
        self.unreachable.subscribe()
    }

    /// Returns the nodes to which this node has tunnels, if none of them answers. Otherwise returns an empty set.
    pub fn isolated_from(&self) -> BTreeSet<NodeId> {
        self.inputs().silent_nodes.isolated_from.clone()
    }

    /// Returns the nodes that answer through their tunnels, although the leader has marked them as down.
    pub fn answering_down_nodes(&self) -> BTreeSet<NodeId> {
        self.inputs().silent_nodes.only_down_for_leader.clone()
    }

    /// Returns a watch of this node's peers. It is empty until a manager has sent them.
    #[must_use]
    pub fn peers(&self) -> watch::Receiver<Vec<Peer>> {
        self.peers.subscribe()
    }

    fn inputs(&self) -> MutexGuard<'_, DesiredOverlayState> {
        self.inputs.lock()
    }

    /// Returns a watch of the ports for which the caller must relay IPv6 clients to IPv4. It is `None` before the first
    /// update.
    ///
    /// The list is empty unless the host only has IPv6. On such a host, clients could otherwise not reach a task that
    /// listens on `0.0.0.0` through the routing mesh.
    #[must_use]
    pub fn relayed_ports(&self) -> watch::Receiver<Option<Vec<PortConfig>>> {
        self.relayed_ports.subscribe()
    }

    /// Returns the revision and digests of the applied network state, which managers use to detect
    /// divergence. Returns `None` if there is no state, or if a newer revision is not applied yet.
    #[must_use]
    pub fn digests(&self) -> Option<(u64, Digests)> {
        let applied = *self.applied_revision.borrow();
        let inputs = self.inputs();
        let is_applied = inputs.revision == applied && !inputs.objects.is_empty();
        is_applied.then(|| (applied, inputs.objects.values().collect()))
    }

    /// Calls `read` with the objects that the managers have announced, and the nodes that do not answer.
    pub fn with_objects<T>(
        &self,
        read: impl FnOnce(&BTreeMap<NetworkObjectKey, NetworkObject>, &BTreeSet<NodeId>) -> T,
    ) -> T {
        let inputs = self.inputs();
        read(&inputs.objects, &inputs.silent_nodes.avoided)
    }

    /// Returns whether the overlay namespace exists, possibly from an earlier run of the daemon.
    #[must_use]
    pub fn exists(&self) -> bool {
        Netns::open(&self.netns_path()).is_ok()
    }

    /// Returns the networks that the managers have announced to this node.
    #[must_use]
    pub fn networks(&self) -> Vec<OverlayNetwork> {
        let inputs = self.inputs();
        let networks = inputs.objects.values().filter_map(|object| match object {
            NetworkObject::Network(network) => Some(network.clone()),
            _ => None,
        });
        networks.collect()
    }

    /// Returns the network `id`, if the managers have announced it to this node.
    #[must_use]
    pub fn network(&self, id: NetworkId) -> Option<OverlayNetwork> {
        match self.inputs().objects.get(&NetworkObjectKey::Network(id)) {
            Some(NetworkObject::Network(network)) => Some(network.clone()),
            _ => None,
        }
    }

    /// Returns the name of the service that publishes a port on every node, if there is one.
    /// `address` is the host address of the port; `None` means all addresses.
    #[must_use]
    pub fn service_with_port(&self, protocol: Protocol, port: u16, address: Option<IpAddr>) -> Option<String> {
        self.inputs().objects.values().find_map(|object| match object {
            NetworkObject::Service(service) => service
                .ports
                .iter()
                .any(|other| is_same_port(other, protocol, port, address))
                .then(|| service.name.clone()),
            _ => None,
        })
    }

    /// Stores new network state, and applies it in the background.
    /// [`applied_revision`](Self::applied_revision) reports when that is done.
    pub fn update(&self, update: NetworkObjectsUpdate) {
        let mut inputs = self.inputs();
        if update.complete {
            inputs.objects.clear();
        }
        for key in &update.removed {
            inputs.objects.remove(key);
        }
        let objects = update.objects.into_iter().map(|object| with_ipv6_of_host(object, self.config.is_ipv6_only));
        inputs.objects.extend(objects.map(|object| (object.key(), object)));
        self.publish_relayed_ports(&inputs.objects);
        self.publish_peers(&inputs.objects);
        inputs.revision = update.revision;
        drop(inputs);
        self.announced_revision.send_replace(update.revision);
        self.wakeup.notify_one();
    }

    /// Updates the watch of [`relayed_ports`](Self::relayed_ports), if they have changed.
    fn publish_relayed_ports(&self, objects: &BTreeMap<NetworkObjectKey, NetworkObject>) {
        let mut relayed = Vec::new();
        if self.config.is_ipv6_only {
            for object in objects.values() {
                if let NetworkObject::Service(service) = object {
                    relayed.extend(service.ports.iter().filter(|port| is_relayed(port)).cloned());
                }
            }
        }
        if self.relayed_ports.borrow().as_ref() != Some(&relayed) {
            self.relayed_ports.send_replace(Some(relayed));
        }
    }

    /// Updates the watch of [`peers`](Self::peers), if they have changed.
    fn publish_peers(&self, objects: &BTreeMap<NetworkObjectKey, NetworkObject>) {
        // Peers have the lowest keys, so stop at the first other object.
        let peers = objects.values().map_while(|object| match object {
            NetworkObject::Peer(peer) => Some(peer),
            _ => None,
        });
        if !peers.clone().eq(self.peers.borrow().iter()) {
            self.peers.send_replace(peers.cloned().collect());
        }
    }

    /// Applies changes until `stop` is cancelled, and repairs the configuration if other programs
    /// change it. The networks keep working after this function returns.
    pub async fn run(self: Arc<Self>, stop: CancellationToken) {
        let mut rotating = std::pin::pin!(self.rotate_keys());
        loop {
            tokio::select! {
                () = stop.cancelled() => return,
                () = &mut rotating => {}
                () = self.wakeup.notified() => {}
                () = tokio::time::sleep(AUDIT_INTERVAL) => {
                    if self.is_up_to_date().await {
                        continue;
                    }
                }
            }
            while let Err(error) = self.reconcile().await {
                tracing::error!(error = with_causes(&error), "cannot configure the overlay networks");
                tokio::select! {
                    () = stop.cancelled() => return,
                    () = tokio::time::sleep(RETRY_DELAY) => {}
                }
            }
        }
    }

    /// Returns false if the overlay networks must be reconfigured, because their configuration was
    /// damaged, or the set of reachable nodes or a path MTU has changed.
    async fn is_up_to_date(&self) -> bool {
        let mut guard = self.data_plane.lock().await;
        let Some(data_plane) = guard.as_mut() else { return true };
        let audited = match data_plane.audit().await {
            Ok(()) => data_plane.path.report().await,
            Err(error) => Err(error),
        };
        match audited {
            Ok(reports) => {
                let has_new_mtu = data_plane.update_path_mtus(&reports);
                let has_new_backends = self.update_silent_nodes(&reports);
                let was_interrupted = data_plane.planner.is_none();
                !has_new_mtu && !has_new_backends && !was_interrupted
            }
            Err(error) => {
                tracing::warn!(error = with_causes(&error), "repairing the overlay networks");
                *guard = None;
                false
            }
        }
    }

    /// Updates the set of nodes that do not answer pings. Returns whether the backends of services
    /// must be recomputed.
    fn update_silent_nodes(&self, reports: &[TunnelStatus]) -> bool {
        let mut inputs = self.inputs();
        let silent_nodes = UnresponsiveNodes::new(&inputs.objects, reports);
        for node in silent_nodes.reported.difference(&inputs.silent_nodes.reported) {
            let Some(NetworkObject::Peer(peer)) = inputs.objects.get(&NetworkObjectKey::Peer(*node)) else { continue };
            tracing::warn!(
                node = peer.hostname,
                "no answer from {} over UDP: requests go to other nodes; check the firewalls of both hosts",
                peer.endpoint
            );
        }
        self.unreachable.send_if_modified(|before| {
            let changed = *before != silent_nodes.reported;
            before.clone_from(&silent_nodes.reported);
            changed
        });
        let has_changed = inputs.silent_nodes.avoided != silent_nodes.avoided;
        inputs.silent_nodes = silent_nodes;
        has_changed
    }

    /// Applies the latest network state, and publishes its revision as applied.
    async fn reconcile(&self) -> io::Result<()> {
        let mut data_plane = self.data_plane.lock().await;
        let was_set_up = data_plane.is_some();
        let revision = match self.apply(&mut data_plane).await {
            // The data path process has ended, and the audit has not noticed yet. A second attempt starts a new one.
            Err(error) if was_set_up && matches!(error.kind(), BrokenPipe | ConnectionReset | UnexpectedEof) => {
                tracing::warn!(error = with_causes(&error), "repairing the overlay networks");
                self.apply(&mut data_plane).await?
            }
            applied => applied?,
        };
        drop(data_plane);
        self.applied_revision.send_replace(revision);
        Ok(())
    }

    /// Applies the latest network state and containers, and returns the revision.
    async fn apply(&self, data_plane: &mut Option<DataPlane>) -> io::Result<u64> {
        let revision;
        let address;
        let has_networks;
        let may_tear_down;
        {
            let inputs = self.inputs();
            revision = inputs.revision;
            address = own_address(&inputs.objects, self.config.node);
            has_networks = inputs.objects.keys().any(|key| matches!(key, NetworkObjectKey::Network(_)));
            // At revision 0, no manager has answered since the daemon started. Existing networks may still be in use.
            may_tear_down = revision > 0 && inputs.locals.is_empty() && inputs.attaching == 0;
        }
        if !has_networks {
            if may_tear_down {
                self.tear_down(data_plane).await?;
                self.update_silent_nodes(&[]);
            }
            return Ok(revision);
        }

        let current = match data_plane {
            Some(current) => current,
            None => data_plane.insert(self.set_up(address).await?),
        };
        let applied = self.apply_changes(current).await;
        if applied.is_err() {
            // The failed update may be partially applied. Discard the cached configuration, so that
            // the next attempt reapplies everything.
            *data_plane = None;
        }
        applied.map(|()| revision)
    }

    /// Plans and applies the changes since the last call.
    async fn apply_changes(&self, data_plane: &mut DataPlane) -> io::Result<()> {
        // Only put the planner back at the end. If this future is dropped half-way, the next call then finds no planner,
        // and applies everything again.
        let planner = data_plane.planner.take();
        let keys = self.keys().keys().to_vec();
        let is_fresh = planner.is_none();
        let (planner, outdated) = {
            let DesiredOverlayState { objects, locals, silent_nodes, .. } = &*self.inputs();
            let OverlayConfig { node: own, port, is_ipv6_only, .. } = self.config;
            assign_peer_indexes(&mut data_plane.indexes, objects, own);
            let indexes = &data_plane.indexes;
            let avoided = &silent_nodes.avoided;
            let mtus = &data_plane.mtus;
            let input = DataPlaneInputs {
                own,
                keys: &keys,
                port,
                objects,
                locals,
                indexes,
                avoided,
                mtus,
                is_ipv6_only,
                parts: None,
            };
            match planner {
                Some(mut planner) => {
                    let outdated = planner.update(&input);
                    (planner, outdated)
                }
                None => (Planner::new(&input), Some(Outdated::Everything)),
            }
        };
        if let Some(outdated) = outdated {
            if matches!(outdated, Outdated::Everything) {
                save_indexes(&self.indexes_file(), &data_plane.indexes)?;
            }
            data_plane.apply(planner.plan(outdated), is_fresh).await?;
        }
        data_plane.planner = Some(planner);
        Ok(())
    }

    /// Creates the overlay namespace and starts the data path process, or takes over those of an earlier daemon.
    async fn set_up(&self, address: Option<IpAddr>) -> io::Result<DataPlane> {
        fs::create_dir_all(&self.config.run_dir)?;
        let netns = self.netns_path();
        let mut kernel = KernelNetwork::open(&netns, address).await?;
        let OverlayConfig { port, queues, .. } = self.config;
        let config = DataPathConfig { netns, socket: self.config.run_dir.join("datapath.sock"), port, queues };
        let (mut path, mut new) = DataPathClient::open(&self.config.program, &self.config.run_dir, &config).await?;
        if let Err(error) = kernel.set_up_tunnel_device().await {
            if new {
                return Err(error);
            }
            // The running data path process has its TAP device in the wrong network
            // namespace. This happens if the previous daemon had a private mount namespace, for
            // example because of systemd's PrivateTmp=.
            tracing::info!(%error, "restarting the data path process: it uses the wrong network namespace");
            drop(path);
            terminate_process(&config.socket).await;
            (path, new) = DataPathClient::open(&self.config.program, &self.config.run_dir, &config).await?;
            kernel.set_up_tunnel_device().await?;
        }
        tracing::info!(new, uplink = kernel.uplink(), "overlay packet forwarding is ready");
        let indexes = load_indexes(&self.indexes_file());
        DataPlane::new(kernel, path, indexes).await
    }

    /// Deletes all overlay networks from this host, since no container needs them.
    async fn tear_down(&self, data_plane: &mut Option<DataPlane>) -> io::Result<()> {
        let exists = data_plane.take().is_some() || self.netns_path().exists();
        if !exists {
            return Ok(());
        }
        remove(&self.config.run_dir).await?;
        tracing::info!("deleted all overlay networks: no container on this node needs them");
        Ok(())
    }

    fn netns_path(&self) -> PathBuf {
        self.config.run_dir.join("netns")
    }

    fn indexes_file(&self) -> PathBuf {
        self.config.run_dir.join("peers.json")
    }

    /// Deletes all overlay networks from this node, because it leaves the cluster.
    ///
    /// # Errors
    ///
    /// Those of [`remove`].
    pub async fn close(&self) -> io::Result<()> {
        let mut data_plane = self.data_plane.lock().await;
        {
            let mut inputs = self.inputs();
            *inputs = DesiredOverlayState { attaching: inputs.attaching, ..DesiredOverlayState::default() };
        }
        self.tear_down(&mut data_plane).await
    }

    /// Attaches a container to its networks. Skips networks that the container has already joined.
    /// Returns the address to which the host has to forward the container's published ports.
    ///
    /// # Errors
    ///
    /// Fails with [`io::ErrorKind::TimedOut`] if the managers do not announce all of the container's networks within 30
    /// s. Also fails if:
    ///
    /// - one of the networks is removed in the meantime;
    /// - the container's network namespace cannot be opened;
    /// - the data path process cannot start, for example because its UDP port is in use;
    /// - the kernel refuses an interface, a route or a rule.
    pub async fn attach(&self, container: &str, settings: &ContainerNetworkConfig) -> io::Result<Ipv4Addr> {
        tokio::time::timeout(ANNOUNCEMENT_TIMEOUT, self.wait_for_networks(settings)).await.map_err(|_| {
            io::Error::new(
                io::ErrorKind::TimedOut,
                format!("no manager sent the container's network configuration within {ANNOUNCEMENT_TIMEOUT:?}"),
            )
        })?;
        let _guard = AttachGuard::new(self);
        let (links, mtu_bytes) = self.links().await?;
        let netns = Netns::open(&settings.netns)?;
        let endpoints = endpoints(&self.inputs().objects, &settings.addresses, mtu_bytes)
            .ok_or_else(|| io::Error::other("one of the container's networks has just been removed"))?;

        // Create a veth pair for each network that the container has not joined yet. Undo that after an error.
        let attached = self.inputs().locals.get(container).map(|local| local.addresses.clone()).unwrap_or_default();
        let is_new =
            |endpoint: &&ContainerInterfaceConfig| !attached.iter().any(|interface| interface.link == endpoint.link);
        let new: Vec<ContainerInterfaceConfig> = endpoints.iter().filter(is_new).copied().collect();
        let connected = async {
            links.attach(container, &netns, &new).await?;
            let needs_default_routes = settings.is_default_route && !settings.is_isolated;
            if needs_default_routes { add_default_routes(&netns, &endpoints).await } else { Ok(()) }
        };
        if let Err(error) = connected.await {
            self.delete_links(container, new.iter().map(|endpoint| endpoint.link)).await?;
            return Err(error);
        }

        // Apply the container's rules and DNS before returning, so that its first packet is not lost.
        self.inputs().locals.insert(container.to_owned(), settings.local());
        self.apply(&mut *self.data_plane.lock().await).await?;
        Ok(OVERLAY_ADDRESS)
    }

    /// Applies pending network changes, and returns the [`VethManager`] and the MTU. The caller can
    /// then create veth pairs, which is slow, without holding the data plane lock.
    async fn links(&self) -> io::Result<(Arc<VethManager>, u32)> {
        let mut data_plane = self.data_plane.lock().await;
        self.apply(&mut data_plane).await?;
        let data_plane = data_plane
            .as_ref()
            .ok_or_else(|| io::Error::other("the overlay networks of this node have just been deleted"))?;
        Ok((data_plane.kernel.links(), data_plane.kernel.mtu_bytes()))
    }

    /// Updates the DNS names that a container can resolve through its non-overlay networks.
    pub fn update_names(&self, container: &str, local_names: Zone) {
        if let Some(local) = self.inputs().locals.get_mut(container) {
            local.local_names = local_names;
            self.wakeup.notify_one();
        }
    }

    /// Waits until the managers have announced all networks in `settings`.
    async fn wait_for_networks(&self, settings: &ContainerNetworkConfig) {
        let mut revision = self.announced_revision.subscribe();
        loop {
            let is_known = |interface: &NetworkAddress| {
                self.inputs().objects.contains_key(&NetworkObjectKey::Network(interface.network))
            };
            if settings.addresses.iter().all(is_known) {
                return;
            }
            if revision.changed().await.is_err() {
                std::future::pending::<()>().await;
            }
        }
    }

    /// Registers a container that was attached before the daemon restarted.
    pub fn adopt(&self, container: &str, settings: &ContainerNetworkConfig) {
        self.inputs().locals.insert(container.to_owned(), settings.local());
        self.wakeup.notify_one();
    }

    /// Detaches a container from all its networks. Does nothing if it is not attached.
    ///
    /// # Errors
    ///
    /// Fails if the kernel refuses to delete one of the container's veth pairs.
    pub async fn detach(&self, container: &str) -> io::Result<()> {
        let Some(local) = self.inputs().locals.remove(container) else { return Ok(()) };
        self.delete_links(container, local.addresses.iter().map(|interface| interface.link)).await
    }

    /// Detaches a running container from one network, and stops resolving the names of this network
    /// for it.
    ///
    /// # Errors
    ///
    /// Fails if the kernel refuses to delete the veth pair, or if the kernel or the data path process does not accept
    /// the new configuration. [`run`](Self::run) retries the configuration.
    pub async fn disconnect(&self, container: &str, network: NetworkId) -> io::Result<()> {
        let links: Vec<u32> = {
            let mut inputs = self.inputs();
            let Some(local) = inputs.locals.get_mut(container) else { return Ok(()) };
            let (removed, left): (Vec<NetworkAddress>, _) =
                local.addresses.iter().partition(|interface| interface.network == network);
            local.addresses = left;
            if local.addresses.is_empty() {
                inputs.locals.remove(container);
            }
            removed.iter().map(|interface| interface.link).collect()
        };
        self.delete_links(container, links.into_iter()).await?;
        self.reconcile().await
    }

    async fn delete_links(&self, container: &str, links: impl Iterator<Item = u32>) -> io::Result<()> {
        let interfaces = self.data_plane.lock().await.as_ref().map(|data_plane| data_plane.kernel.links());
        if let Some(interfaces) = interfaces {
            for link in links {
                interfaces.detach(container, link).await?;
            }
        }
        self.wakeup.notify_one();
        Ok(())
    }

    /// Checks the overlay networks of this node, and returns the result of each check.
    pub async fn diagnose(&self) -> Vec<DiagnosticResult> {
        let (objects, revision) = {
            let inputs = self.inputs();
            (inputs.objects.clone(), inputs.revision)
        };
        let applied = *self.applied_revision.borrow();
        let problem = (applied < revision).then(|| {
            format!("this node still uses outdated network configuration (revision {applied}): see the daemon's log")
        });
        let mut findings = vec![DiagnosticResult::new(
            format!("network configuration received from the managers (revision {revision})"),
            problem,
        )];
        let digests: Digests = objects.values().collect();
        findings.extend(objects.values().filter_map(|object| match object {
            NetworkObject::Network(OverlayNetwork { id, name, .. }) => {
                Some(DiagnosticResult::new(format!("network {name}, digest {:016x}", digests.of(Some(*id))), None))
            }
            _ => None,
        }));
        let mut data_plane = self.data_plane.lock().await;
        let Some(data_plane) = data_plane.as_mut() else {
            let needed = objects.keys().any(|key| matches!(key, NetworkObjectKey::Network(_)));
            let problem =
                needed.then(|| "the networks are not set up yet: see the daemon's log if this persists".to_owned());
            findings.push(DiagnosticResult::new("networks of this node", problem));
            return findings;
        };
        let audited = data_plane
            .audit()
            .await
            .err()
            .map(|error| format!("{error}: the daemon will try to repair the overlay networks in a few seconds"));
        findings.push(DiagnosticResult::new("nftables rules, tunnel device and data path process", audited));
        match data_plane.path.report().await {
            Ok(reports) => {
                findings.extend(check_tunnels(self.config.node, &objects, &reports, data_plane.mtus.overlay_bytes))
            }
            Err(error) => findings.push(DiagnosticResult::new("tunnels", Some(error.to_string()))),
        }
        findings.extend(data_plane.kernel.describe_fast_path().map(|path| DiagnosticResult::new(path, None)));
        findings
    }
}

/// Adapts a network to this host. Removes its IPv6 configuration if the kernel does not support IPv6. Adds one if containers
/// could not reach the internet without it.
fn with_ipv6_of_host(object: NetworkObject, is_ipv6_only: bool) -> NetworkObject {
    match object {
        NetworkObject::Network(network) if !has_ipv6() => {
            NetworkObject::Network(OverlayNetwork { v6: None, ..network })
        }
        NetworkObject::Network(network) if is_ipv6_only && network.v6.is_none() && !network.internal => {
            NetworkObject::Network(OverlayNetwork { v6: egress_ipv6(&network), ..network })
        }
        other => other,
    }
}

/// Deletes all overlay networking resources from this host. Idempotent. Must not be called while a
/// daemon uses `run_dir`.
///
/// # Errors
///
/// Fails if the kernel refuses to delete the overlay namespace, its link to the host, or the host's nftables tables.
/// This needs root.
pub async fn remove(run_dir: &Path) -> io::Result<()> {
    let socket = run_dir.join("datapath.sock");
    terminate_process(&socket).await;
    KernelNetwork::remove(&run_dir.join("netns")).await?;
    tokio::task::spawn_blocking(|| nfnetlink::commit(delete_host_tables())).await.map_err(io::Error::other)??;
    let is_forwarded = |connection: &Connection| UNASSIGNED.contains(&connection.translated_destination.ip());
    delete_host_connections(move || delete_connections(is_forwarded).map(drop)).await;
    for file in [socket, run_dir.join("peers.json")] {
        // Ignore errors: the file may never have been created.
        drop(fs::remove_file(file));
    }
    Ok(())
}

/// Returns whether the published port `other` conflicts with the given host port and address.
fn is_same_port(other: &PortConfig, protocol: Protocol, port: u16, address: Option<IpAddr>) -> bool {
    let is_same_address = match (other.host_ip, address) {
        (Some(other), Some(address)) => address == other || address.is_unspecified(),
        _ => true,
    };
    port != 0 && other.published_port == port && other.protocol == protocol && is_same_address
}

/// Prevents the deletion of the overlay namespace while a container is being attached.
struct AttachGuard<'a>(&'a Overlay);

impl<'a> AttachGuard<'a> {
    fn new(overlay: &'a Overlay) -> Self {
        overlay.inputs().attaching += 1;
        Self(overlay)
    }
}

impl Drop for AttachGuard<'_> {
    fn drop(&mut self) {
        let mut inputs = self.0.inputs();
        inputs.attaching -= 1;
        // This node has no attached or attaching containers left. Wake the reconcile loop so that
        // it can delete unused networks.
        if inputs.attaching == 0 && inputs.locals.is_empty() {
            self.0.wakeup.notify_one();
        }
    }
}
