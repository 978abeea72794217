//! Computes the network objects that a node needs for its overlay networks, and the messages that
//! keep the node's copy up to date.
//!
//! Invariant: a node only receives the networks that it takes part in, the services, tasks and
//! containers in these networks, and the peers that it needs. Only nodes with a proxy receive routes and
//! their keys.
//!
//! A node needs the peers that have containers in its networks, and those that all nodes know (see
//! [`Announcement::common_peers`]). If it has a task in the ingress network, it needs all of them.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::sync::Arc;

use skep_manager_core::routes;
use skep_model::expansion::{TemplateContext, TemplateNode};
use skep_model::overlay::{
    Digests, Fingerprint, LastResort, NetworkObject, NetworkObjectKey, OverlayAttachment, OverlayNetwork,
    OverlayService, OverlayTask, Peer, ServiceNetwork,
};
use skep_model::port::PortConfig;
use skep_model::readiness::TaskReadiness;
use skep_model::target::Targets;
use skep_model::{
    Network, NetworkAttachment, NetworkId, Node, NodeId, NodeState, Owner, Service, Task, TaskId, TaskState, encoding,
};
use skep_orchestrator::allocator;
use skep_raft_store::{Key, Tables};
use skep_rpc::grpc;

use super::proxy_objects;
use crate::dispatcher::announcement::{Announcement, is_mesh_in_use};

/// Length of the short form of a container id.
const SHORT_ID_LEN: usize = 12;
/// Approximate maximum size of one message in bytes.
const PART_LEN: usize = 512 << 10;

/// The network objects that may have changed for a node.
#[derive(Debug, Default)]
pub(super) struct NetworkObjectChanges {
    /// True if any object may have changed.
    pub(super) everything: bool,
    pub(super) keys: BTreeSet<NetworkObjectKey>,
}

impl NetworkObjectChanges {
    pub(super) fn everything() -> Self {
        Self { everything: true, ..Self::default() }
    }

    pub(super) fn extend(&mut self, other: &Self) {
        self.everything |= other.everything;
        self.keys.extend(&other.keys);
    }

    pub(super) fn is_empty(&self) -> bool {
        !self.everything && self.keys.is_empty()
    }
}

/// The facts about a node that decide which objects it gets.
#[derive(Debug, Default, PartialEq, Eq)]
struct Interests {
    networks: BTreeSet<NetworkId>,
    has_proxy: bool,
    has_all_peers: bool,
}

impl Interests {
    fn of(announced: &Announcement, node: NodeId) -> Self {
        let tables = &*announced.tables;
        let live = tables.tasks_of_node(node).filter(|task| !task.status.state.is_terminal());
        let mut networks: BTreeSet<NetworkId> = live.flat_map(|task| &task.networks).map(|it| it.network).collect();
        let ingress = allocator::ingress(tables).map(|network| network.id);
        let has_all_peers = announced.common_peers.is_none() || ingress.is_some_and(|id| networks.contains(&id));
        let attachments = || tables.attachments.find(Key::Node(node));
        networks.extend(attachments().map(|stored| stored.network).chain(ingress.filter(|_| is_mesh_in_use(tables))));
        networks.retain(|&id| tables.networks.contains(id));
        Self { networks, has_proxy: attachments().any(|it| routes::is_proxy(tables, it)), has_all_peers }
    }

    /// Returns the keys of all objects that the node may need, apart from the peers in its networks.
    fn keys(&self, announced: &Announcement, node: NodeId) -> BTreeSet<NetworkObjectKey> {
        let tables = &*announced.tables;
        let mut keys = BTreeSet::from([NetworkObjectKey::Peer(node)]);
        match announced.common_peers.as_ref().filter(|_| !self.has_all_peers) {
            Some(common) => keys.extend(common.iter().copied().map(NetworkObjectKey::Peer)),
            None => keys.extend(tables.nodes.iter().map(|node| NetworkObjectKey::Peer(node.id))),
        }
        for network in self.networks.iter().filter_map(|&id| tables.networks.get(id)) {
            let kinds =
                if network.spec.ingress { vec![Key::Ingress, Key::Routes] } else { vec![Key::Network(network.id)] };
            keys.insert(NetworkObjectKey::Network(network.id));
            keys.extend(
                kinds.into_iter().flat_map(|key| tables.services.find(key)).map(|it| NetworkObjectKey::Service(it.id)),
            );
            keys.extend(tables.tasks.in_network(network.id).map(|(_, it)| NetworkObjectKey::Task(it.id)));
            keys.extend(tables.attachments.in_network(network.id).map(|(_, it)| NetworkObjectKey::Attachment(it.id)));
        }
        if self.has_proxy {
            keys.extend(proxy_objects::keys(tables));
        }
        keys
    }
}

/// A record of the network objects that the leader has sent to one node.
#[derive(Debug, Default)]
pub(super) struct SentObjects {
    is_initialized: bool,
    interests: Interests,
    /// Each object's fingerprint, and the node of a task or a container.
    objects: BTreeMap<NetworkObjectKey, (Fingerprint, Option<NodeId>)>,
    /// The number of tasks and containers in `objects` on each node.
    neighbours: BTreeMap<NodeId, usize>,
    /// Digests of the network objects sent to the node. The leader compares them with the node's
    /// own digests to detect differences.
    digests: Digests,
    /// Raft log index up to which the node's network objects have been computed. It also advances
    /// for commits that require no message to the node.
    revision: u64,
    /// The value of `revision` in the last message sent to the node. It is lower than `revision` if
    /// later commits changed nothing for this node.
    sent_revision: u64,
}

impl SentObjects {
    pub(super) const fn revision(&self) -> u64 {
        self.revision
    }

    /// Returns the messages that bring the node up to date, if any are necessary.
    pub(super) fn update(
        &mut self,
        announced: &Announcement,
        node: NodeId,
        changes: NetworkObjectChanges,
    ) -> Vec<grpc::NetworkObjects> {
        let tables = &*announced.tables;
        let interests = Interests::of(announced, node);
        let mut keys = changes.keys;
        // The first message replaces everything that the node holds. It is sent even if it is
        // empty, as the node may have old objects from a session with another manager.
        let complete = !std::mem::replace(&mut self.is_initialized, true);
        if complete || changes.everything || interests != self.interests {
            keys = interests.keys(announced, node);
            keys.extend(self.objects.keys());
        }
        self.interests = interests;
        self.revision = tables.index;
        let mut parts = MessageBuilder::new(complete, self.revision);
        // The peers come last, because the other objects decide which of them the node needs.
        let mut peers = BTreeSet::new();
        for key in keys {
            match key {
                NetworkObjectKey::Peer(id) => drop(peers.insert(id)),
                NetworkObjectKey::NearTask(_) => {}
                _ => peers.extend(self.set(key, object(tables, key, &self.interests), &mut parts)),
            }
            if let NetworkObjectKey::Task(id) = key {
                let near = self.objects.contains_key(&key).then(|| near_task(tables, id, node)).flatten();
                self.set(NetworkObjectKey::NearTask(id), near, &mut parts);
            }
        }
        for id in peers {
            let is_common = announced.common_peers.as_ref().is_some_and(|common| common.contains(&id));
            let is_needed =
                self.interests.has_all_peers || is_common || id == node || self.neighbours.contains_key(&id);
            let found = tables.nodes.get(id).filter(|_| is_needed).and_then(|node| peer(node));
            self.set(NetworkObjectKey::Peer(id), found.map(NetworkObject::Peer), &mut parts);
        }
        let parts = parts.finish();
        self.sent_revision = parts.last().map_or(self.sent_revision, |part| part.revision);
        parts
    }

    /// Sends an object or its removal, unless the node has it so. Returns the nodes that have become
    /// neighbours, or no longer are.
    fn set(&mut self, key: NetworkObjectKey, object: Option<NetworkObject>, parts: &mut MessageBuilder) -> Vec<NodeId> {
        let entry = object.as_ref().map(|object| match object {
            NetworkObject::Task(OverlayTask { node, .. })
            | NetworkObject::Attachment(OverlayAttachment { node, .. }) => (object.fingerprint(), Some(*node)),
            _ => (object.fingerprint(), None),
        });
        let mut changed = Vec::new();
        if self.objects.get(&key) == entry.as_ref() {
            return changed;
        }
        let before = self.objects.remove(&key);
        match object.zip(entry) {
            Some((object, (fingerprint, node))) => {
                parts.push(&object);
                self.digests.add(&fingerprint);
                self.objects.insert(key, (fingerprint, node));
                changed.extend(node.filter(|node| !self.neighbours.contains_key(node)));
                node.into_iter().for_each(|node| *self.neighbours.entry(node).or_default() += 1);
            }
            None => parts.remove(key),
        }
        if let Some((fingerprint, node)) = before {
            self.digests.remove(&fingerprint);
            if let Some((node, count)) = node.and_then(|node| self.neighbours.remove_entry(&node)) {
                if count > 1 {
                    self.neighbours.insert(node, count - 1);
                } else {
                    changed.push(node);
                }
            }
        }
        changed
    }

    /// Panics if the node does not have the objects that a new session would get.
    pub(super) fn verify(&self, announced: &Announcement, node: NodeId) {
        let mut complete = Self::default();
        complete.update(announced, node, NetworkObjectChanges::everything());
        assert_eq!(self.objects, complete.objects, "the incremental network objects differ from the complete ones");
    }

    /// Returns the names of the networks whose state on the node differs from the state that was
    /// sent. `digests` are the node's own digests after it applied `revision`.
    pub(super) fn differences(&self, tables: &Tables, revision: u64, digests: &Digests) -> Vec<String> {
        // Compare the digests only if the node has applied the last message sent to it. Before
        // that, they are expected to differ.
        let ids = if revision == self.sent_revision { self.digests.different(digests) } else { Vec::new() };
        let name = |network: Option<NetworkId>| match network.map(|id| (id, tables.networks.get(id))) {
            Some((_, Some(network))) => format!("network {}", network.spec.name),
            Some((id, None)) => format!("network {id}"),
            None => "the nodes and routes".to_owned(),
        };
        ids.into_iter().map(name).collect()
    }
}

/// Splits objects into messages of limited size.
struct MessageBuilder {
    done: Vec<grpc::NetworkObjects>,
    open: grpc::NetworkObjects,
    len: usize,
}

impl MessageBuilder {
    fn new(complete: bool, revision: u64) -> Self {
        Self {
            done: Vec::new(),
            open: grpc::NetworkObjects { complete, revision, ..grpc::NetworkObjects::default() },
            len: 0,
        }
    }

    fn push(&mut self, object: &NetworkObject) {
        let bytes = encoding::encode(object);
        if self.len > 0 && self.len + bytes.len() > PART_LEN {
            let complete = self.open.complete;
            let revision = self.open.revision;
            let next = grpc::NetworkObjects { complete, revision, ..grpc::NetworkObjects::default() };
            self.done.push(std::mem::replace(&mut self.open, next));
            self.len = 0;
        }
        self.len += bytes.len();
        self.open.objects.push(bytes);
    }

    fn remove(&mut self, key: NetworkObjectKey) {
        self.open.removed.push(encoding::encode(&key));
    }

    fn finish(mut self) -> Vec<grpc::NetworkObjects> {
        let open = &self.open;
        if open.complete || !open.objects.is_empty() || !open.removed.is_empty() || !self.done.is_empty() {
            self.open.last = true;
            self.done.push(self.open);
        }
        self.done
    }
}

/// Returns the object with the given key, other than a peer. Returns `None` if the object does not exist,
/// or if the node does not need it.
fn object(
    tables: &Tables,
    key: NetworkObjectKey,
    Interests { networks, has_proxy, .. }: &Interests,
) -> Option<NetworkObject> {
    match key {
        NetworkObjectKey::Network(id) => tables
            .networks
            .get(id)
            .filter(|_| networks.contains(&id))
            .map(|it| NetworkObject::Network(network_object(it))),
        NetworkObjectKey::Service(id) => {
            service_object(tables, tables.services.get(id)?, networks).map(NetworkObject::Service)
        }
        NetworkObjectKey::Task(id) => task_object(tables, tables.tasks.get(id)?, networks).map(NetworkObject::Task),
        NetworkObjectKey::Attachment(id) => {
            let stored = tables.attachments.get(id).filter(|stored| networks.contains(&stored.network))?;
            Some(NetworkObject::Attachment(attachment_object(tables, stored)))
        }
        _ => has_proxy.then(|| proxy_objects::get(tables, key)).flatten(),
    }
}

/// Returns the mark for a task that `node` should prefer to the other tasks of its service.
fn near_task(tables: &Tables, id: TaskId, node: NodeId) -> Option<NetworkObject> {
    let task = tables.tasks.get(id)?;
    let preferred = tables.services.get(task.service_id)?.spec.prefer?;
    let locality = preferred.between(tables.nodes.get(node)?, tables.nodes.get(task.node_id?)?)?;
    Some(NetworkObject::NearTask(id, locality))
}

pub(super) fn network_object(network: &Network) -> OverlayNetwork {
    OverlayNetwork {
        id: network.id,
        name: network.spec.name.clone(),
        subnet: network.subnet,
        gateway: network.gateway,
        v6: network.v6,
        encrypted: network.is_encrypted(),
        internal: network.spec.internal,
        ingress: network.spec.ingress,
        mtu_bytes: network.mtu_bytes(),
    }
}

pub(super) fn peer(node: &Node) -> Option<Peer> {
    let path = node.description.data_path.as_ref()?;
    let addr = if path.addr.is_empty() { &node.status.addr } else { &path.addr };
    let addr: IpAddr = addr.parse().ok()?;
    let control = node.raft.as_ref().and_then(|raft| raft.addr.parse::<SocketAddr>().ok());
    let used = [Some(addr), node.status.addr.parse().ok(), control.map(|control| control.ip())];
    let addresses: BTreeSet<IpAddr> = used.into_iter().flatten().chain(node.description.addresses.clone()).collect();
    Some(Peer {
        node: node.id,
        hostname: node.description.hostname.clone(),
        keys: path.keys.clone(),
        endpoint: SocketAddr::new(addr, path.port).to_string(),
        addresses: addresses.into_iter().collect(),
        control_port: control.map(|control| control.port()),
        node_key: node.trust.key,
        is_down: node.status.state == NodeState::Down,
    })
}

/// Returns whether all members of a network resolve an alias or a host name of a service. Otherwise, only
/// the tasks of its application do, so that a deployer cannot take over the names that others use.
fn is_public_name(tables: &Tables, service: &Service, name: &str) -> bool {
    tables.application(service.owner).is_none_or(|application| application.grants.names.contains(&name.to_lowercase()))
}

/// Returns the name that Compose gives to the only container of a service, such as `shop-db-1`. People copy it from
/// `docker ps` into their settings.
fn compose_container_name(tables: &Tables, service: &Service) -> Option<String> {
    let application = &tables.application(service.owner)?.name;
    let key = service.spec.name.strip_prefix(&format!("{application}_"))?;
    (service.spec.mode == skep_model::ServiceMode::Replicated { replicas: 1 }).then(|| format!("{application}-{key}-1"))
}

fn service_object(tables: &Tables, service: &Service, networks: &BTreeSet<NetworkId>) -> Option<OverlayService> {
    let spec = &service.spec;
    let vip_in = |network: NetworkId| {
        service.endpoint.virtual_ips.iter().find(|vip| vip.network == network).map(|vip| vip.address)
    };
    let named = spec.task_template.networks.iter().filter_map(|wanted| {
        let network: NetworkId = wanted.target.parse().ok()?;
        let (aliases, mut private_aliases): (Vec<_>, Vec<_>) =
            wanted.aliases.iter().cloned().partition(|alias| is_public_name(tables, service, alias));
        private_aliases.extend(compose_container_name(tables, service));
        let joined = ServiceNetwork { network, vip: vip_in(network), aliases, private_aliases };
        networks.contains(&network).then_some(joined)
    });
    let ports: Vec<PortConfig> = if service.removed { Vec::new() } else { ingress_ports(service) };
    let is_routed = !spec.routes.is_empty();
    let ingress = allocator::ingress(tables).filter(|it| !ports.is_empty() || (is_routed && networks.contains(&it.id)));
    let ingress = ingress.map(|n| ServiceNetwork {
        network: n.id,
        vip: vip_in(n.id),
        aliases: Vec::new(),
        private_aliases: Vec::new(),
    });
    let joined: Vec<_> = named.chain(ingress).collect();
    let object =
        OverlayService { id: service.id, owner: service.owner, name: spec.name.clone(), networks: joined, ports };
    (!object.networks.is_empty()).then_some(object)
}

fn ingress_ports(service: &Service) -> Vec<PortConfig> {
    let ports = service.endpoint.ports.iter();
    ports.filter(|port| port.publish_mode == skep_model::port::PublishMode::Ingress).cloned().collect()
}

fn task_object(tables: &Tables, task: &Task, networks: &BTreeSet<NetworkId>) -> Option<OverlayTask> {
    let node = task.node_id.filter(|_| !task.status.state.is_terminal())?;
    // Published ports and routes reach a task at its address in the ingress network.
    let adoption = tables.adoption_of_owner(task.owner);
    let closed =
        adoption.filter(|adoption| adoption.is_closed()).and_then(|_| allocator::ingress(tables)).map(|it| it.id);
    let joined =
        task.networks.iter().filter(|joined| networks.contains(&joined.network) && Some(joined.network) != closed);
    let addresses = joined.map(|joined| (joined.network, joined.address));
    let addresses: Vec<_> =
        addresses.filter(|&(network, address)| uses_address(tables, task, network, address)).collect();
    let (serving, readiness) = service_state(task, tables.nodes.get(node).map(AsRef::as_ref));
    let service = tables.services.get(task.service_id);
    let mut other_names = Vec::new();
    let mut private_hostname = None;
    match hostname(tables, task, node) {
        Some(name) if service.is_some_and(|service| is_public_name(tables, service, &name)) => other_names.push(name),
        name => private_hostname = name.or_else(|| task.host_name.clone()),
    }
    other_names.extend(short_id(task));
    let object = OverlayTask {
        id: task.id,
        service: task.service_id,
        owner: service.map_or(Owner::Cluster, |service| service.owner),
        name: task.name(),
        node,
        addresses,
        serving,
        other_names,
        private_hostname,
        own_targets: own_targets(tables, task),
        readiness,
        is_replaced: !task.desired_state.is_wanted()
            && tables.nodes.get(node).is_none_or(|node| node.is_down_for(task.id)),
        last_resort: last_resort(tables, task),
    };
    (!object.addresses.is_empty()).then_some(object)
}

/// Returns whether packets for an address go to `task`. The tasks of a service with a fixed address all have that address.
/// The task that may run gets it, or else the oldest one, which may still be answering its last requests.
fn uses_address(tables: &Tables, task: &Task, network: NetworkId, address: Ipv4Addr) -> bool {
    let precedence = |task: &&Arc<Task>| (task.desired_state != TaskState::Running, task.meta.created_at, task.id);
    !task.spec.has_fixed_address()
        || tables
            .tasks
            .find(Key::Address(network, address))
            .min_by_key(precedence)
            .is_none_or(|user| user.id == task.id)
}

/// Returns [`OverlayTask::serving`] and [`OverlayTask::readiness`] for a task and its node.
fn service_state(task: &Task, node: Option<&Node>) -> (bool, Option<TaskReadiness>) {
    let is_down = node.is_none_or(|node| node.is_down_for(task.id));
    let readiness = task.spec.ready.as_ref().map(|_| match task.is_ready() {
        true if is_down => TaskReadiness::Unconfirmed,
        true => TaskReadiness::Ready,
        false => TaskReadiness::NotReady,
    });
    let may_run = node.is_some_and(|node| may_run(task, node));
    // If a ready task's node is down, each node decides by itself whether to use the task.
    let is_reachable = !is_down || readiness.is_some();
    (may_run && is_reachable && task.is_serving() && task.desired_state.is_wanted(), readiness)
}

/// Returns whether nothing says that the container of a task has ended, or soon will.
fn may_run(task: &Task, node: &Node) -> bool {
    !node.description.is_shutting_down && !node.description.exited_tasks.contains(&task.id)
}

/// Returns [`OverlayTask::last_resort`].
fn last_resort(tables: &Tables, task: &Task) -> Option<LastResort> {
    let node = tables.nodes.get(task.node_id?).filter(|node| may_run(task, node))?;
    if !node.is_down_for(task.id) {
        return networks_without_health(tables, task).map(LastResort::Starting);
    }
    // A task with a readiness check has its own rule.
    if task.spec.ready.is_some() {
        return None;
    }

    // Once the cluster has given a task up, another copy of its data may be the current one.
    let is_wanted = |service: &Arc<Service>| !service.stopped && !service.removed;
    let awaits_replacement = task.desired_state == TaskState::Shutdown
        && !task.spec.keeps_data()
        && tables.services.get(task.service_id).is_some_and(is_wanted);
    let may_serve = task.is_ready() && !task.spec.exclusive && !node.taints.is_out_of_service;
    (may_serve && (task.is_runnable() || awaits_replacement)).then_some(LastResort::NodeIsDown)
}

/// Returns the networks in which a container of `skep up` is reachable although it is not healthy, or `None` if it is
/// healthy or must get no connections.
fn networks_without_health(tables: &Tables, task: &Task) -> Option<Vec<NetworkId>> {
    let is_fenced = task.spec.ready.is_some() && !task.is_ready();
    if !task.follows_compose || !task.is_runnable() || !task.has_process() || task.is_up() || is_fenced {
        return None;
    }
    // Only its own application may need a container that has never worked, for example to set it up.
    let is_own = |id: NetworkId| tables.networks.get(id).is_some_and(|network| network.owner == task.owner);
    Some(task.networks.iter().map(|joined| joined.network).filter(|&id| task.has_been_up() || is_own(id)).collect())
}

/// Returns whether the containers of a node can be expected to answer.
fn keeps_containers(node: &Node) -> bool {
    (node.status.state != NodeState::Down || node.taints.is_out_of_service) && !node.description.is_shutting_down
}

/// Returns the targets in which a task differs from its service.
fn own_targets(tables: &Tables, task: &Task) -> Targets {
    let Some(service) = tables.services.get(task.service_id).filter(|_| !task.targets.is_empty()) else {
        return Targets::new();
    };
    let current = service.spec.targets();
    let mut own = task.targets.clone();
    own.retain(|frontend, target| current.get(frontend).is_some_and(|current| current != target));
    own
}

/// Returns the short id of a task's container.
fn short_id(task: &Task) -> Option<String> {
    let id = task.status.container_status.as_ref()?.container_id.get(..SHORT_ID_LEN)?;
    // Accept only hex digits, so that a compromised node cannot register arbitrary DNS names.
    id.bytes().all(|byte| byte.is_ascii_hexdigit()).then(|| id.to_owned())
}

/// Returns the host name of a task's container, if its spec has one.
fn hostname(tables: &Tables, task: &Task, node: NodeId) -> Option<String> {
    let hostname = &task.spec.container.hostname;
    let hostname = match tables.nodes.get(node).filter(|_| hostname.contains("{{")) {
        None => Some(hostname.clone()),
        Some(node) => {
            let node = TemplateNode {
                id: node.id,
                hostname: node.description.hostname.clone(),
                os: node.description.platform.os.clone(),
                architecture: node.description.platform.architecture.clone(),
            };
            // Errors are ignored here, because a service spec with an invalid template is rejected
            // before it is stored.
            TemplateContext::new(task, &node).expand_payload(hostname, &|_, _| None).ok()
        }
    };
    hostname.filter(|name| !name.is_empty())
}

/// Returns the network object for an attachment. It has no DNS names while the container's node is
/// down.
fn attachment_object(tables: &Tables, attachment: &NetworkAttachment) -> OverlayAttachment {
    let NetworkAttachment { id, node, network, address, .. } = *attachment;
    let is_node_up = tables.nodes.get(node).is_some_and(|node| keeps_containers(node));
    OverlayAttachment {
        id,
        node,
        network,
        address,
        names: if is_node_up { attachment.names.clone() } else { Vec::new() },
    }
}

#[cfg(test)]
mod tests;
