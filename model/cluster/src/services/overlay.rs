//! The configuration of overlay networks on a node.
//!
//! It consists of objects, each with its own key, that managers send to the node. A node only gets
//! the peers, and the objects about networks that it uses.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use sha2::{Digest as _, Sha256};
use skep_encoding::Extensible;

use crate::certificate::CertificateId;
use crate::encoding;
use crate::id::{AttachmentId, NetworkId, NodeId, ServiceId, TaskId};
use crate::ipv6::OverlayIpv6;
use crate::node_key::NodeKey;
use crate::owner::Owner;
use crate::port::PortConfig;
use crate::proxy::{ProxySettings, ServedCertificate, ServiceRoutes};
use crate::readiness::TaskReadiness;
use crate::scaling::Locality;
use crate::subnet::Subnet;
use crate::target::Targets;

/// The key of a network object. A new object replaces the previous one with the same key.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Extensible)]
pub enum NetworkObjectKey {
    Peer(NodeId),
    Network(NetworkId),
    Service(ServiceId),
    Task(TaskId),
    Attachment(AttachmentId),
    ProxySettings,
    Routes(ServiceId),
    Certificate(CertificateId),
    NearTask(TaskId),
}

#[derive(Clone, Debug, PartialEq, Eq, Extensible)]
pub enum NetworkObject {
    Peer(Peer),
    Network(OverlayNetwork),
    Service(OverlayService),
    Task(OverlayTask),
    Attachment(OverlayAttachment),
    ProxySettings(ProxySettings),
    Routes(ServiceRoutes),
    Certificate(ServedCertificate),
    /// Marks a task as near to this node. Only sent for services that prefer such tasks.
    NearTask(TaskId, Locality),
}

impl NetworkObject {
    #[must_use]
    pub const fn key(&self) -> NetworkObjectKey {
        match self {
            Self::Peer(peer) => NetworkObjectKey::Peer(peer.node),
            Self::Network(network) => NetworkObjectKey::Network(network.id),
            Self::Service(service) => NetworkObjectKey::Service(service.id),
            Self::Task(task) => NetworkObjectKey::Task(task.id),
            Self::Attachment(attachment) => NetworkObjectKey::Attachment(attachment.id),
            Self::ProxySettings(_) => NetworkObjectKey::ProxySettings,
            Self::Routes(routes) => NetworkObjectKey::Routes(routes.id),
            Self::Certificate(certificate) => NetworkObjectKey::Certificate(certificate.id),
            Self::NearTask(task, _) => NetworkObjectKey::NearTask(*task),
        }
    }
}

impl NetworkObject {
    /// Returns the networks that the object belongs to. Peers and the objects of the
    /// proxy belong to no specific network, represented by `None`.
    fn networks(&self) -> Vec<Option<NetworkId>> {
        match self {
            Self::Peer(_) | Self::ProxySettings(_) | Self::Routes(_) | Self::Certificate(_) | Self::NearTask(..) => {
                vec![None]
            }
            Self::Network(network) => vec![Some(network.id)],
            Self::Service(service) => service.networks.iter().map(|joined| Some(joined.network)).collect(),
            Self::Task(task) => task.addresses.iter().map(|&(network, _)| Some(network)).collect(),
            Self::Attachment(attachment) => vec![Some(attachment.network)],
        }
    }

    #[must_use]
    pub fn fingerprint(&self) -> Fingerprint {
        Fingerprint { digest: self.digest(), networks: self.networks().into() }
    }

    fn digest(&self) -> u64 {
        let bytes = match self {
            // Ignores the IPv6 settings, as nodes without IPv6 support in the kernel remove them.
            Self::Network(network) => encoding::encode(&Self::Network(OverlayNetwork { v6: None, ..network.clone() })),
            other => encoding::encode(other),
        };
        Sha256::digest(bytes).first_chunk().map_or(0, |first| u64::from_le_bytes(*first))
    }
}

/// The contribution of one object to [`Digests`]. It is much smaller than the object.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Fingerprint {
    digest: u64,
    networks: Box<[Option<NetworkId>]>,
}

/// Checksums of a set of objects, one per network.
///
/// Two sets with the same objects have the same checksums, regardless of order. Comparing them
/// shows for which networks a node has outdated objects. Objects without a network (peers) are
/// summed up under `None`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Extensible)]
pub struct Digests(BTreeMap<Option<NetworkId>, u64>);

impl Digests {
    pub fn add(&mut self, object: &Fingerprint) {
        self.change(object, u64::wrapping_add);
    }

    /// Removes a network object that was added before.
    pub fn remove(&mut self, object: &Fingerprint) {
        self.change(object, u64::wrapping_sub);
    }

    fn change(&mut self, &Fingerprint { digest, ref networks }: &Fingerprint, by: fn(u64, u64) -> u64) {
        for &network in networks {
            let sum = by(self.of(network), digest);
            match sum {
                0 => drop(self.0.remove(&network)),
                sum => drop(self.0.insert(network, sum)),
            }
        }
    }

    /// Returns the checksum of the objects in `network`. `None` selects the objects that belong to
    /// no network.
    #[must_use]
    pub fn of(&self, network: Option<NetworkId>) -> u64 {
        self.0.get(&network).copied().unwrap_or(0)
    }

    /// Returns the networks for which `self` and `other` have different checksums. A checksum
    /// covers a network's settings (except IPv6), services, tasks and attachments. `None` in the
    /// result means that the peers differ, as peers belong to no network.
    #[must_use]
    pub fn different(&self, other: &Self) -> Vec<Option<NetworkId>> {
        let all: BTreeSet<_> = self.0.keys().chain(other.0.keys()).copied().collect();
        all.into_iter().filter(|&network| self.of(network) != other.of(network)).collect()
    }
}

impl<'a> FromIterator<&'a NetworkObject> for Digests {
    fn from_iter<I: IntoIterator<Item = &'a NetworkObject>>(objects: I) -> Self {
        let mut digests = Self::default();
        objects.into_iter().for_each(|object| digests.add(&object.fingerprint()));
        digests
    }
}

/// A node in the overlay network, which can be the local one.
#[derive(Clone, Debug, PartialEq, Eq, Extensible)]
pub struct Peer {
    pub node: NodeId,
    pub hostname: String,
    /// Public X25519 keys. Messages are encrypted with the first one. The node also accepts the
    /// others.
    pub keys: Vec<[u8; 32]>,
    /// The address and UDP port of the node's data plane.
    pub endpoint: String,
    /// All addresses of the node that the managers know. Containers must not reach the cluster's
    /// ports there.
    pub addresses: Vec<IpAddr>,
    /// The TCP port of the node's manager. `None` for a worker.
    pub control_port: Option<u16>,
    /// The current key of the node's certificate. Workers need it to refuse replaced keys.
    pub node_key: Option<NodeKey>,
    /// Whether the leader has marked the node as down.
    pub is_down: bool,
}

#[derive(Clone, Debug, PartialEq, Eq, Extensible)]
pub struct OverlayNetwork {
    pub id: NetworkId,
    pub name: String,
    pub subnet: Subnet,
    pub gateway: Ipv4Addr,
    pub v6: Option<OverlayIpv6>,
    pub encrypted: bool,
    pub internal: bool,
    pub ingress: bool,
    pub mtu_bytes: Option<u32>,
}

impl OverlayNetwork {
    /// Returns the IPv6 address of the container with the IPv4 address `host`.
    #[must_use]
    pub fn address_v6(&self, host: Ipv4Addr) -> Option<Ipv6Addr> {
        self.v6.map(|config| config.address(self.subnet, host))
    }
}

#[derive(Clone, Debug, PartialEq, Eq, Extensible)]
pub struct OverlayService {
    pub id: ServiceId,
    pub owner: Owner,
    pub name: String,
    pub networks: Vec<ServiceNetwork>,
    /// Ports that every node publishes for the service.
    pub ports: Vec<PortConfig>,
}

/// The properties of a service in one network.
#[derive(Clone, Debug, PartialEq, Eq, Extensible)]
pub struct ServiceNetwork {
    pub network: NetworkId,
    /// `None`: the DNS names of the service resolve to the addresses of its tasks.
    pub vip: Option<Ipv4Addr>,
    /// The aliases that all members of the network resolve.
    pub aliases: Vec<String>,
    /// The aliases that only the tasks of the service's application resolve.
    pub private_aliases: Vec<String>,
}

/// A task with network addresses. Present from before the task starts until it has ended.
#[derive(Clone, Debug, PartialEq, Eq, Extensible)]
pub struct OverlayTask {
    pub id: TaskId,
    pub service: ServiceId,
    pub owner: Owner,
    /// The full name: `service.slot.task-id`.
    pub name: String,
    pub node: NodeId,
    pub addresses: Vec<(NetworkId, Ipv4Addr)>,
    /// Whether the task gets new connections, unless it is [`cut_off`]. Otherwise, its open connections continue.
    pub serving: bool,
    /// The container's short ID if it is known, and its host name unless that is private.
    pub other_names: Vec<String>,
    /// The container's host name, if only the tasks of the same application resolve it.
    pub private_hostname: Option<String>,
    /// The targets in which the task differs from the current spec of its service. Usually empty.
    pub own_targets: Targets,
    /// `None` if the task has no readiness check.
    pub readiness: Option<TaskReadiness>,
    /// Whether the task's node is down, and the cluster has given the task up. See [`OverlayTask::is_lost`].
    pub is_replaced: bool,
    /// Present if the task is not `serving`, but is better than no task.
    pub last_resort: Option<LastResort>,
}

/// The reason why a task only gets connections if its service has no other, the better one first.
#[derive(Clone, Debug, PartialEq, Eq, Extensible)]
pub enum LastResort {
    /// The task was serving when its node went down. Only the node's daemon may be away.
    NodeIsDown,
    /// The task is not healthy, or not yet. It is reachable in these networks, as under Compose.
    Starting(Vec<NetworkId>),
}

/// Returns the tasks that get no connections through their service because of their readiness, and lose the open ones.
/// `avoided` are the nodes that do not answer.
///
/// A task whose node is down only keeps them if it can still be reached, and no other task is known to be ready. It
/// may be the primary of a database, and only its daemon may be away.
pub fn cut_off<'a>(tasks: impl Iterator<Item = &'a OverlayTask>, avoided: &BTreeSet<NodeId>) -> BTreeSet<TaskId> {
    let checked: Vec<&OverlayTask> = tasks.filter(|task| task.readiness.is_some()).collect();
    let ready = checked.iter().filter(|task| task.serving && task.readiness == Some(TaskReadiness::Ready));
    let served: BTreeSet<ServiceId> = ready.map(|task| task.service).collect();
    let is_cut_off = |task: &&&OverlayTask| match task.readiness {
        Some(TaskReadiness::NotReady) => true,
        Some(TaskReadiness::Unconfirmed) => avoided.contains(&task.node) || served.contains(&task.service),
        Some(TaskReadiness::Ready) | None => false,
    };
    checked.iter().filter(is_cut_off).map(|task| task.id).collect()
}

impl OverlayTask {
    /// Returns whether all connections to and from the task are reset. `avoided` are the nodes that do not answer.
    ///
    /// A dead node closes no connection. If the node still answers, only its daemon is away, and the connections work.
    #[must_use]
    pub fn is_lost(&self, avoided: &BTreeSet<NodeId>) -> bool {
        self.is_replaced && avoided.contains(&self.node)
    }

    /// Returns whether the task can get new connections in a network, if its [rank](Self::rank) allows that.
    #[must_use]
    pub fn can_serve(&self, network: NetworkId, avoided: &BTreeSet<NodeId>) -> bool {
        match &self.last_resort {
            None => self.serving,
            Some(_) if avoided.contains(&self.node) => false,
            Some(LastResort::NodeIsDown) => true,
            Some(LastResort::Starting(networks)) => networks.contains(&network),
        }
    }

    /// Returns the order of the tasks of a service without regard to their distance. Tasks on the nodes `avoided` come last,
    /// and those of last resort before them.
    #[must_use]
    pub fn standing(&self, avoided: &BTreeSet<NodeId>) -> u8 {
        match self.last_resort {
            _ if avoided.contains(&self.node) => 3,
            Some(LastResort::Starting(_)) => 2,
            Some(LastResort::NodeIsDown) => 1,
            None => 0,
        }
    }

    /// Returns the order in which a node uses the tasks of a service: it only sends connections to those
    /// with the lowest rank. Among tasks with the same [standing](Self::standing), near ones come first.
    #[must_use]
    pub fn rank(&self, objects: &BTreeMap<NetworkObjectKey, NetworkObject>, avoided: &BTreeSet<NodeId>) -> (u8, u8) {
        let distance = match objects.get(&NetworkObjectKey::NearTask(self.id)) {
            Some(NetworkObject::NearTask(_, locality)) => *locality as u8,
            _ => u8::MAX,
        };
        (self.standing(avoided), distance)
    }
}

/// Groups values by their keys, and keeps only those with the lowest rank in each group.
pub fn best_ranked<K: Ord, R: Ord, V>(items: impl Iterator<Item = (K, R, V)>) -> BTreeMap<K, Vec<V>> {
    let mut groups: BTreeMap<K, BTreeMap<R, Vec<V>>> = BTreeMap::new();
    for (key, rank, value) in items {
        groups.entry(key).or_default().entry(rank).or_default().push(value);
    }
    groups.into_iter().filter_map(|(key, mut ranks)| Some((key, ranks.pop_first()?.1))).collect()
}

/// A standalone container with an address in a network.
#[derive(Clone, Debug, PartialEq, Eq, Extensible)]
pub struct OverlayAttachment {
    pub id: AttachmentId,
    pub node: NodeId,
    pub network: NetworkId,
    pub address: Ipv4Addr,
    /// The DNS names. Empty while the container's node is unreachable.
    pub names: Vec<String>,
}

#[cfg(test)]
mod tests {
    use super::*;

    fn task(id: u128, networks: &[u128], serving: bool) -> NetworkObject {
        let addresses = networks.iter().map(|&id| (NetworkId::from_u128(id), Ipv4Addr::new(10, 0, 0, 2))).collect();
        let (service, node) = (ServiceId::from_u128(1), NodeId::from_u128(1));
        NetworkObject::Task(OverlayTask {
            id: TaskId::from_u128(id),
            service,
            name: "a".into(),
            node,
            addresses,
            serving,
            other_names: Vec::new(),
            private_hostname: None,
            owner: Owner::Cluster,
            own_targets: Targets::new(),
            readiness: None,
            is_replaced: false,
            last_resort: None,
        })
    }

    #[test]
    fn task_of_a_down_node_only_keeps_its_connections_while_it_answers_and_has_no_successor() {
        use TaskReadiness::{NotReady, Ready, Unconfirmed};
        let is_first_cut_off = |first, second, is_avoided: bool| {
            let tasks = [(1, first), (2, second)].map(|(id, readiness)| {
                let NetworkObject::Task(task) = task(id, &[1], true) else { unreachable!("`task` returns one") };
                OverlayTask { readiness: Some(readiness), ..task }
            });
            let avoided = is_avoided.then_some(tasks[0].node).into_iter().collect();
            cut_off(tasks.iter(), &avoided).contains(&tasks[0].id)
        };
        assert!(is_first_cut_off(NotReady, NotReady, false));
        assert!(!is_first_cut_off(Ready, Ready, false));
        assert!(!is_first_cut_off(Unconfirmed, NotReady, false));
        assert!(is_first_cut_off(Unconfirmed, NotReady, true));
        assert!(is_first_cut_off(Unconfirmed, Ready, false));
    }

    #[test]
    fn digests_identify_the_networks_that_differ() {
        let objects = [task(1, &[1, 2], true), task(2, &[2], true), task(3, &[3], true)];
        let digests: Digests = objects.iter().collect();
        assert_eq!(digests, objects.iter().rev().collect(), "the order does not count");
        let mut other = digests.clone();
        other.remove(&objects[0].fingerprint());
        other.add(&task(1, &[1, 2], false).fingerprint());
        let ids = |ids: &[u128]| ids.iter().map(|&id| Some(NetworkId::from_u128(id))).collect::<Vec<_>>();
        assert_eq!(digests.different(&other), ids(&[1, 2]));
        other.remove(&task(1, &[1, 2], false).fingerprint());
        other.add(&objects[0].fingerprint());
        assert_eq!(digests, other);
        objects.iter().for_each(|object| other.remove(&object.fingerprint()));
        assert_eq!(other, Digests::default(), "removing all objects leaves no checksums");
    }
}
