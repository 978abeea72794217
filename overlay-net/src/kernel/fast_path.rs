//! The fast path: eBPF programs that forward packets directly between a container's interface and
//! the interface that leads to another node.
//!
//! Once nftables has accepted the first packets of a connection, later packets bypass routing and
//! nftables.
//!
//! The fast path needs Linux 6.6 or later and a running daemon. Without the fast path, all packets
//! pass through nftables.

mod program;

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::IpAddr;
use std::os::fd::OwnedFd;
use std::sync::Arc;

use program::{
    BpfMapFds, FLOW_KEY_LEN, FLOW_LEN, LOCAL_KEY_LEN, LOCAL_LEN, REMOTE_KEY_LEN, REMOTE_LEN, RemoteRoute, local_key,
    local_value, remote_key,
};
use skep_bpf::{LinkDirection, Map, MapKind, Program, ProgramKind};
use skep_host_net::Netns;
use skep_model::NetworkId;

use super::links::VethManager;
use super::{next_hop, next_hop_v6, set_sysctls};
use crate::fast_path_state::{FastPathState, PeerTransport};
use crate::path::peers::BY_ADDRESS;

/// Maximum number of addresses of local containers. Further addresses do not use the fast path.
const LOCALS_MAX: u32 = 16_384;
/// Maximum number of addresses on other nodes. Further addresses do not use the fast path.
const REMOTES_MAX: u32 = 65_536;
/// Maximum number of connections in the eBPF flow map (3 MB in total). When the map is full, a new
/// flow evicts the least recently used flow.
const FLOWS_MAX: u32 = 16_384;

/// The state of the eBPF fast path, which forwards packets of known connections without nftables.
#[derive(Debug, Default)]
pub(crate) enum FastPath {
    /// No container has needed the fast path yet.
    #[default]
    Idle,
    Loaded(Box<LoadedFastPath>),
    /// The kernel does not support the fast path.
    Unsupported,
    /// The environment variable `SKEP_NO_EBPF` is set, for benchmarks or debugging.
    Disabled,
}

impl FastPath {
    /// Describes how packets between containers on different nodes are forwarded. Returns `None` if
    /// there are no such containers.
    pub(super) const fn description(&self) -> Option<&'static str> {
        match self {
            Self::Idle => None,
            Self::Disabled => Some("all packets pass through nftables: SKEP_NO_EBPF disables the fast path"),
            Self::Loaded(_) => Some("packets of known flows take the fast path (eBPF), which bypasses nftables"),
            Self::Unsupported => {
                Some("all packets pass through nftables: this kernel has no fast path (eBPF, needs Linux 6.6)")
            }
        }
    }

    /// Applies the desired addresses to the eBPF fast path. On failure, logs the error and leaves
    /// all packets to the nftables rules.
    pub(super) async fn set(
        &mut self,
        links: &VethManager,
        peer_interfaces: InterNodeInterfaces,
        desired: &FastPathState,
    ) {
        let idle = desired.locals.is_empty() || desired.remotes.is_empty();
        let set = match self {
            Self::Unsupported | Self::Disabled => return,
            Self::Idle if idle => return,
            Self::Idle if std::env::var_os("SKEP_NO_EBPF").is_some() => {
                *self = Self::Disabled;
                return;
            }
            Self::Idle => LoadedFastPath::new(links.netns()).await.map(|loaded| *self = Self::Loaded(Box::new(loaded))),
            Self::Loaded(_) => Ok(()),
        };
        let set = match (set, &mut *self) {
            (Ok(()), Self::Loaded(loaded)) => loaded.set(links, peer_interfaces, desired).await,
            (set, _) => set,
        };
        if let Err(error) = set {
            tracing::info!(
                %error,
                "cannot use the fast path (eBPF, needs Linux 6.6): falling back to nftables"
            );
            *self = Self::Unsupported;
        }
    }
}

/// The interfaces that connect to other nodes, if they exist.
#[derive(Clone, Copy, Debug)]
pub(super) struct InterNodeInterfaces {
    pub(super) tunnel: Option<u32>,
    pub(super) vxlan: Option<u32>,
    pub(super) mtu_bytes: u32,
}

/// The loaded eBPF programs of the fast path, and the content of their maps.
#[derive(Debug)]
pub(crate) struct LoadedFastPath {
    locals: Map<LOCAL_KEY_LEN, LOCAL_LEN>,
    remotes: Map<REMOTE_KEY_LEN, REMOTE_LEN>,
    epochs: Map<4, 8>,
    epoch: u64,
    programs: Arc<FastPathPrograms>,
    /// The eBPF attachments, by interface index. Closing a file descriptor detaches its program.
    attached: BTreeMap<u32, Vec<OwnedFd>>,
    applied: ResolvedFastPathState,
}

#[derive(Debug)]
struct FastPathPrograms {
    from_container: Program,
    flow_learner: Program,
    from_peer: Program,
}

/// A [`FastPathState`] in which interface names are resolved to interface indexes.
#[derive(Debug, Default, PartialEq, Eq)]
struct ResolvedFastPathState {
    locals: BTreeMap<(u32, IpAddr), NetworkId>,
    remotes: BTreeMap<IpAddr, RemoteRoute>,
    /// The interfaces that connect to other nodes.
    peer_interfaces: BTreeSet<u32>,
}

impl ResolvedFastPathState {
    /// Resolves interface names to indexes. Omits addresses whose interface does not exist or that
    /// do not fit into the eBPF maps.
    async fn resolve(
        desired: &FastPathState,
        links: &VethManager,
        InterNodeInterfaces { tunnel, vxlan, mtu_bytes }: InterNodeInterfaces,
    ) -> Self {
        let mut locals = BTreeMap::new();
        for ((link, address), network) in desired.locals.iter().take(LOCALS_MAX as usize) {
            if let Some(number) = links.index(link).await {
                locals.insert((number, *address), *network);
            }
        }
        let remotes = desired.remotes.iter().filter_map(|(&address, &(network, via))| {
            let (link, peer) = match via {
                PeerTransport::Tunnel => (tunnel?, BY_ADDRESS),
                PeerTransport::Vxlan(peer) => (vxlan?, peer),
            };
            let next_hop = match address {
                IpAddr::V4(_) => next_hop(peer).into(),
                IpAddr::V6(_) => next_hop_v6(peer).into(),
            };
            Some((address, RemoteRoute { network, link, next_hop, mtu_bytes, tcp_only: via == PeerTransport::Tunnel }))
        });
        let remotes = remotes.take(REMOTES_MAX as usize).collect();
        Self { locals, remotes, peer_interfaces: [tunnel, vxlan].into_iter().flatten().collect() }
    }

    fn links(&self) -> BTreeSet<u32> {
        self.locals.keys().map(|(link, _)| *link).chain(self.peer_interfaces.iter().copied()).collect()
    }
}

impl FastPathPrograms {
    /// Attaches the programs to an interface in the calling thread's namespace.
    fn attach(&self, link: u32, is_peer_interface: bool) -> io::Result<Vec<OwnedFd>> {
        let programs: &[(&Program, LinkDirection)] = if is_peer_interface {
            &[(&self.from_peer, LinkDirection::Ingress), (&self.flow_learner, LinkDirection::Egress)]
        } else {
            &[(&self.from_container, LinkDirection::Ingress)]
        };
        let attached = programs.iter().map(|(program, side)| program.attach_to_link(link, *side)).collect();
        match attached {
            // The interface is gone because its container has just exited, so there is nothing to
            // attach to.
            Err(error) if io::Error::raw_os_error(&error) == Some(libc::ENODEV) => Ok(Vec::new()),
            attached => attached,
        }
    }
}

impl LoadedFastPath {
    /// Loads the eBPF programs of the fast path. The nftables rules of `netns` must already be
    /// active.
    async fn new(netns: &Netns) -> io::Result<Self> {
        // On the eBPF fast path, conntrack only sees the packets that open and close a connection.
        // Liberal mode stops conntrack from treating the closing packets as invalid.
        netns.run(|| set_sysctls(&[("net/netfilter/nf_conntrack_tcp_be_liberal", "1")])).await?;
        let locals = Map::new(MapKind::Hash, LOCALS_MAX)?;
        let remotes = Map::new(MapKind::Hash, REMOTES_MAX)?;
        // The loaded eBPF programs keep this map alive, so the daemon need not store the map's file
        // descriptor.
        let flows: Map<FLOW_KEY_LEN, FLOW_LEN> = Map::new(MapKind::LruHash, FLOWS_MAX)?;
        let epochs = Map::new(MapKind::Array, 1)?;
        let maps = BpfMapFds {
            locals: locals.raw_fd(),
            remotes: remotes.raw_fd(),
            flows: flows.raw_fd(),
            epoch: epochs.raw_fd(),
        };
        let programs = FastPathPrograms {
            from_container: Program::load(ProgramKind::Packets, &program::from_container(maps))?,
            flow_learner: Program::load(ProgramKind::Packets, &program::flow_learner(maps))?,
            from_peer: Program::load(ProgramKind::Packets, &program::from_peer(maps))?,
        };
        Ok(Self {
            locals,
            remotes,
            epochs,
            epoch: 0,
            programs: Arc::new(programs),
            attached: BTreeMap::new(),
            applied: ResolvedFastPathState::default(),
        })
    }

    /// Updates the maps, and attaches or detaches the programs of each interface.
    async fn set(
        &mut self,
        links: &VethManager,
        peer_interfaces: InterNodeInterfaces,
        desired: &FastPathState,
    ) -> io::Result<()> {
        let desired = ResolvedFastPathState::resolve(desired, links, peer_interfaces).await;
        if desired == self.applied {
            return Ok(());
        }
        self.write(&desired)?;
        self.applied = desired;
        let current = self.applied.links();
        self.attached.retain(|link, _| current.contains(link));
        let new: Vec<(u32, bool)> = current
            .into_iter()
            .filter(|link| !self.attached.contains_key(link))
            .map(|link| (link, self.applied.peer_interfaces.contains(&link)))
            .collect();
        if !new.is_empty() {
            let programs = self.programs.clone();
            let attach =
                move |&(link, is_peer_interface): &(u32, bool)| Ok((link, programs.attach(link, is_peer_interface)?));
            let attached = links.netns().run(move || new.iter().map(attach).collect::<io::Result<Vec<_>>>());
            self.attached.extend(attached.await?);
        }
        Ok(())
    }

    fn write(&mut self, desired: &ResolvedFastPathState) -> io::Result<()> {
        let mut removed = false;
        for (key @ (link, address), network) in &self.applied.locals {
            if desired.locals.get(key) != Some(network) {
                self.locals.remove(&local_key(*link, *address))?;
                removed = true;
            }
        }
        for (address, remote) in &self.applied.remotes {
            if desired.remotes.get(address) != Some(remote) {
                self.remotes.remove(&remote_key(*address))?;
                removed = true;
            }
        }
        if removed {
            // The eBPF connection cache may refer to the removed addresses. Invalidate it by
            // incrementing its generation counter, `epoch`.
            self.epoch += 1;
            self.epochs.set(&0_u32.to_ne_bytes(), &self.epoch.to_ne_bytes())?;
        }
        for (key @ (link, address), network) in &desired.locals {
            if self.applied.locals.get(key) != Some(network) {
                self.locals.set(&local_key(*link, *address), &local_value(*network))?;
            }
        }
        for (address, remote) in &desired.remotes {
            if self.applied.remotes.get(address) != Some(remote) {
                self.remotes.set(&remote_key(*address), &remote.bytes())?;
            }
        }
        Ok(())
    }
}
