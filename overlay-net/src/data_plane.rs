//! Applies the overlay configuration to the kernel and the data path process, and saves the state
//! that the daemon needs after a restart.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::path::Path;
use std::sync::Arc;
use std::{fs, io};

use parking_lot::Mutex;
use skep_host_net::RuleWatch;
use skep_host_net::conntrack::{UdpForwards, keep_half_closed_connections};
use skep_host_net::nfnetlink::PacketFilter;
use skep_model::overlay::{NetworkObject, NetworkObjectKey};
use skep_model::{NodeId, with_causes};

use crate::conntrack::ConntrackCleaner;
use crate::kernel::KernelNetwork;
use crate::path::TunnelStatus;
use crate::path::client::DataPathClient;
use crate::path::message::PeerIndex;
use crate::plan::{DataPlaneConfig, Mtus};
use crate::planner::{Plan, Planner};
use crate::rules::{DualStackTables, MESH_TABLE, TABLE};

/// The data plane of this node. It exists as long as the node needs any overlay network.
pub(crate) struct DataPlane {
    pub(crate) kernel: KernelNetwork,
    pub(crate) path: DataPathClient,
    applied: DataPlaneConfig,
    /// Detects when another program changes the nftables rules of the overlay namespace.
    overlay_watch: RuleWatch,
    /// The same for the host's namespace.
    host_watch: RuleWatch,
    conntrack: ConntrackCleaner,
    /// Removed addresses whose conntrack cleanup is not scheduled yet. They survive an interrupted update.
    removed: BTreeSet<IpAddr>,
    /// The forwarded UDP ports at the last cleanup of the host's conntrack table.
    forwarded: UdpForwards,
    /// The netlink socket for changing the nftables rules of the overlay namespace. The blocking thread of an
    /// interrupted update may still use it.
    overlay_filter: Arc<Mutex<PacketFilter>>,
    /// The same for the host's namespace.
    host_filter: Arc<Mutex<PacketFilter>>,
    /// The number by which routes, rules and the data path process know each other node.
    pub(crate) indexes: BTreeMap<NodeId, PeerIndex>,
    pub(crate) mtus: Mtus,
    /// The inputs of the applied configuration. `None` at first, and after an interrupted update.
    pub(crate) planner: Option<Planner>,
}

impl DataPlane {
    /// Creates the data plane without reading the existing network configuration. The first call of
    /// [`apply`](Self::apply) must therefore pass `is_fresh = true` to write the full
    /// configuration.
    pub(crate) async fn new(
        kernel: KernelNetwork,
        path: DataPathClient,
        indexes: BTreeMap<NodeId, PeerIndex>,
    ) -> io::Result<Self> {
        // Each watch ignores the changes that come from the netlink port of this daemon's own socket.
        let overlay_filter = kernel.netns().run(PacketFilter::open).await?;
        let host_filter = PacketFilter::open()?;
        let overlay_port = overlay_filter.port()?;
        let overlay_watch = kernel.netns().run(move || RuleWatch::open(TABLE, overlay_port)).await?;
        let host_watch = RuleWatch::open(MESH_TABLE, host_filter.port()?)?;

        let conntrack = ConntrackCleaner::start(kernel.netns().clone());
        let mut data_plane = Self {
            mtus: Mtus { overlay_bytes: kernel.mtu_bytes(), ..Mtus::default() },
            kernel,
            path,
            conntrack,
            removed: BTreeSet::new(),
            forwarded: UdpForwards::default(),
            applied: DataPlaneConfig::default(),
            overlay_watch,
            host_watch,
            overlay_filter: Arc::new(Mutex::new(overlay_filter)),
            host_filter: Arc::new(Mutex::new(host_filter)),
            indexes,
            planner: None,
        };
        // A data path process that is older than the daemon has already measured the paths.
        let reports = data_plane.path.report().await?;
        data_plane.update_path_mtus(&reports);
        Ok(data_plane)
    }

    /// Stores the measured path MTUs. Returns whether they have changed.
    pub(crate) fn update_path_mtus(&mut self, reports: &[TunnelStatus]) -> bool {
        let now = reports.iter().filter_map(|report| Some((report.node, report.path_mtu_bytes?))).collect();
        std::mem::replace(&mut self.mtus.path_bytes, now) != self.mtus.path_bytes
    }

    /// Changes the data path process and the kernel according to `plan`. With `is_fresh`, assumes nothing about their
    /// current configuration.
    pub(crate) async fn apply(&mut self, plan: Plan, is_fresh: bool) -> io::Result<()> {
        // `self.applied` becomes the complete new configuration. For a partial plan, `before` and `after` only contain
        // the parts that have changed, so comparing them is cheap.
        let (before, partial) = match plan {
            Plan::Complete(config) => (std::mem::replace(&mut self.applied, *config), None),
            Plan::Partial { before, after } => {
                self.applied.replace_parts(&before, &after);
                (*before, Some(after))
            }
        };
        let after = partial.as_deref().unwrap_or(&self.applied);
        self.removed.extend(before.live_addresses.difference(&after.live_addresses));

        // Configure the tunnels and DNS first, so that they are ready when the kernel sends packets there.
        if is_fresh {
            // The data path process may still have an unknown configuration from an earlier daemon,
            // so send the complete configuration instead of a diff.
            self.path.replace(after.path.clone()).await?;
        } else {
            self.path.change(&before.path, &after.path).await?;
        }

        // A new container may reuse an address. The pending cleanup for that address would cut its connections.
        let added: BTreeSet<IpAddr> = after.live_addresses.difference(&before.live_addresses).copied().collect();
        self.conntrack.wait_until_removed(&added).await;

        // Configure the kernel: routes, rules, and then the fast path.
        let peers: BTreeSet<PeerIndex> = self.indexes.values().copied().collect();
        self.kernel.set_routes(peers, after.path.subnets.clone()).await?;
        self.kernel.set_vxlan(self.applied.vxlan.clone()).await?;
        let known = (!is_fresh).then_some(&before);
        change_rules(&self.overlay_filter, &after.overlay_rules, known.map(|before| &before.overlay_rules)).await?;
        change_rules(&self.host_filter, &after.host_rules, known.map(|before| &before.host_rules)).await?;
        if is_fresh {
            let inside = self.kernel.netns().run(keep_half_closed_connections).await;
            if let Err(error) = inside.and_then(|()| keep_half_closed_connections()) {
                tracing::warn!(error = with_causes(&error), "cannot raise the timeout of half-closed connections");
            }
        }
        self.kernel.set_fast_path(&self.applied.fast_path).await;

        // Delete the conntrack entries of deleted containers. Stale entries would direct packets to an unused address,
        // or to a new container with the same address. The same holds for UDP flows to a former backend, but listing
        // all forwarded UDP ports takes milliseconds with hundreds of services. Skip that if the plan changes none.
        let may_change_forwards = partial.is_none()
            || before.overlay_rules.overlay_udp_forwards() != after.overlay_rules.overlay_udp_forwards();
        let forwards = may_change_forwards.then(|| self.applied.overlay_rules.overlay_udp_forwards());
        self.conntrack.schedule(std::mem::take(&mut self.removed), &self.applied, forwards);
        self.delete_stale_host_flows().await;
        Ok(())
    }

    /// Deletes the host's conntrack entries for published UDP ports whose forwarding has changed.
    async fn delete_stale_host_flows(&mut self) {
        let now = self.applied.host_rules.host_udp_forwards();
        if now != self.forwarded {
            let before = std::mem::replace(&mut self.forwarded, now.clone());
            delete_host_connections(move || now.delete_stale_connections(&before)).await;
        }
    }

    /// Returns an error if the data path process does not respond, its TAP device is
    /// missing or was replaced, or another program has changed the nftables rules.
    pub(crate) async fn audit(&mut self) -> io::Result<()> {
        self.path.sync().await?;
        self.kernel.check_tunnel_device().await?;
        // Always query both nftables watchers: a query resets the watcher, so a skipped watcher
        // would report an old change in the next check.
        let has_overlay_changed = self.overlay_watch.changed_externally();
        let has_host_changed = self.host_watch.changed_externally();
        if has_overlay_changed || has_host_changed {
            return Err(io::Error::other("another program has changed the nftables rules"));
        }
        Ok(())
    }
}

/// Runs `delete`, which deletes conntrack entries of the host, on a blocking thread. Logs errors.
pub(crate) async fn delete_host_connections(delete: impl FnOnce() -> io::Result<()> + Send + 'static) {
    if let Err(error) = tokio::task::spawn_blocking(delete).await.map_err(io::Error::other).flatten() {
        tracing::warn!(
            error = with_causes(&error),
            "cannot remove stale conntrack entries: UDP senders may not reach published ports"
        );
    }
}

/// Changes the rules of one namespace. `before` is `None` if the rules in the kernel are unknown.
async fn change_rules(
    filter: &Arc<Mutex<PacketFilter>>,
    desired: &DualStackTables,
    before: Option<&DualStackTables>,
) -> io::Result<()> {
    let batch = match before {
        Some(before) => desired.changes(before),
        None => {
            let desired = desired.clone();
            with_filter(filter, move |filter| desired.changes_since_restart(filter)).await?
        }
    };
    with_filter(filter, |filter| filter.commit(batch)).await
}

/// Runs `work` on a blocking thread. The kernel may delay a commit while it frees objects that earlier
/// batches replaced.
async fn with_filter<T: Send + 'static>(
    filter: &Arc<Mutex<PacketFilter>>,
    work: impl FnOnce(&PacketFilter) -> io::Result<T> + Send + 'static,
) -> io::Result<T> {
    let filter = filter.clone();
    let work = move || work(&filter.lock());
    tokio::task::spawn_blocking(work).await.map_err(io::Error::other)?
}

/// Assigns an unused number (the peer index) to every other node that has none yet.
pub(crate) fn assign_peer_indexes(
    indexes: &mut BTreeMap<NodeId, PeerIndex>,
    objects: &BTreeMap<NetworkObjectKey, NetworkObject>,
    own: NodeId,
) {
    let taken: BTreeSet<PeerIndex> = indexes.values().copied().collect();
    let mut free = (1..PeerIndex::MAX / 2).filter(|index| !taken.contains(index));
    for key in objects.keys() {
        if let NetworkObjectKey::Peer(node) = key
            && *node != own
            && !indexes.contains_key(node)
        {
            indexes.extend(free.next().map(|index| (*node, index)));
        }
    }
}

/// Reads the saved peer indexes. Returns none if the file is missing or damaged.
pub(crate) fn load_indexes(path: &Path) -> BTreeMap<NodeId, PeerIndex> {
    fs::read(path).ok().and_then(|bytes| serde_json::from_slice(&bytes).ok()).unwrap_or_default()
}

/// Saves the peer indexes. They must survive a restart of the daemon, because connection marks in
/// the kernel's conntrack table contain them.
pub(crate) fn save_indexes(path: &Path, indexes: &BTreeMap<NodeId, PeerIndex>) -> io::Result<()> {
    if load_indexes(path) == *indexes {
        return Ok(());
    }
    let new = path.with_extension("new");
    fs::write(&new, serde_json::to_vec(indexes)?)?;
    fs::rename(&new, path)
}
