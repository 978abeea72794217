//! Computes the network objects that a node needs for its overlay networks, and the messages that
//! keep the node's copy up to date.
//!
//! Invariant: a node only receives the networks that it takes part in, the services, tasks and
//! containers in these networks, and its peers. It needs the peers even without a network, to keep
//! its containers away from their ports. Only nodes with a proxy receive routes and their keys.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use skep_model::expansion::{TemplateContext, TemplateNode};
use skep_model::overlay::{
    Digests, NetworkObject, NetworkObjectKey, OverlayAttachment, OverlayNetwork, OverlayService, OverlayTask, Peer,
    ServiceNetwork,
};
use skep_model::port::PortConfig;
use skep_model::{
    Network, NetworkAttachment, NetworkId, Node, NodeId, NodeState, Object, ObjectKey, Service, Task, TaskState,
    encoding,
};
use skep_raft_store::{Change, Commit, Tables};
use skep_rpc::grpc;

use super::proxy_objects;
use crate::{allocator, routes};

/// Length of the short form of a container id.
const SHORT_ID_LEN: usize = 12;
/// Approximate maximum size of one message in bytes.
const PART_LEN: usize = 512 << 10;

/// The keys of the network objects that a batch of commits may have changed.
///
/// The dispatcher recomputes only these objects, so the cost does not depend on the size of the
/// cluster.
#[derive(Debug, Default)]
pub(super) struct NetworkObjectChanges {
    /// True if any network object may have changed, so that the dispatcher must recompute them all.
    everything: bool,
    keys: BTreeSet<NetworkObjectKey>,
    /// Nodes that went down or came back. Their tasks and attachments must be recomputed.
    nodes: BTreeSet<NodeId>,
    /// Raft log index of the newest commit whose changes were added to this `NetworkObjectChanges`.
    index: u64,
}

impl NetworkObjectChanges {
    pub(super) fn everything() -> Self {
        Self { everything: true, ..Self::default() }
    }

    /// Adds the changes of a commit. `None` means that commits were missed, so that all objects
    /// must be recomputed.
    pub(super) fn add(&mut self, commit: Option<&Commit>) {
        let Some(commit) = commit else {
            self.everything = true;
            return;
        };
        self.index = self.index.max(commit.index);
        for change in &commit.changes {
            self.add_change(change);
        }
    }

    fn add_change(&mut self, change: &Change) {
        match (change.key, &change.before, &change.after) {
            (ObjectKey::Task(id), before, after) => {
                let joins = |object: &Option<Object>| match object {
                    Some(Object::Task(task)) => !task.networks.is_empty(),
                    _ => false,
                };
                if joins(before) || joins(after) {
                    self.keys.insert(NetworkObjectKey::Task(id));
                }
            }
            (ObjectKey::Service(id), ..) => {
                self.keys.extend([NetworkObjectKey::Service(id), NetworkObjectKey::Routes(id)]);
            }
            (ObjectKey::Certificate(id), ..) => drop(self.keys.insert(NetworkObjectKey::Certificate(id))),
            (ObjectKey::RouteSettings(_), ..) => drop(self.keys.insert(NetworkObjectKey::ProxySettings)),
            (ObjectKey::NetworkAttachment(id), ..) => drop(self.keys.insert(NetworkObjectKey::Attachment(id))),
            (ObjectKey::Node(id), before, after) => {
                let is_down = |object: &Option<Object>| match object {
                    Some(Object::Node(node)) => node.status.state == NodeState::Down,
                    _ => true,
                };
                self.keys.insert(NetworkObjectKey::Peer(id));
                if is_down(before) != is_down(after) {
                    self.nodes.insert(id);
                }
            }
            // Ignore changes of a network that are not sent to nodes. For example, its allocation
            // cursor changes with every allocated address.
            (ObjectKey::Network(_), Some(Object::Network(before)), Some(Object::Network(after)))
                if network_object(before) == network_object(after) => {}
            (ObjectKey::Network(_), ..) => self.everything = true,
            (_, Some(Object::Cluster(before)), Some(Object::Cluster(after))) => {
                self.everything |= before.spec.encryption_config != after.spec.encryption_config;
            }
            _ => {}
        }
    }

    pub(super) fn is_empty(&self) -> bool {
        !self.everything && self.keys.is_empty() && self.nodes.is_empty()
    }

    /// Returns `self.keys`, plus the keys of the tasks and attachments on `self.nodes`. Ignores
    /// `self.everything`, which the caller must check first.
    fn all_keys(&self, tables: &Tables) -> BTreeSet<NetworkObjectKey> {
        let of_nodes = self.nodes.iter().flat_map(|&node| {
            let tasks = tables.tasks_of_node(node).map(|task| NetworkObjectKey::Task(task.id));
            let attachments = tables.attachments.iter().filter(move |stored| stored.node == node);
            tasks.chain(attachments.map(|stored| NetworkObjectKey::Attachment(stored.id)))
        });
        self.keys.iter().copied().chain(of_nodes).collect()
    }
}

/// A record of the network objects that the leader has sent to one node.
#[derive(Debug, Default)]
pub(super) struct SentObjects {
    is_initialized: bool,
    networks: BTreeSet<NetworkId>,
    has_proxy: bool,
    objects: BTreeMap<NetworkObjectKey, NetworkObject>,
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
        tables: &Tables,
        node: NodeId,
        changes: &NetworkObjectChanges,
    ) -> Vec<grpc::NetworkObjects> {
        let networks = networks_of(tables, node);
        let ids: BTreeSet<NetworkId> = networks.iter().map(|network| network.id).collect();
        // The first message replaces everything that the node holds. It is sent even if it is
        // empty, as the node may have old objects from a session with another manager.
        let complete = !self.is_initialized;
        let has_proxy = routes::proxies(tables).any(|attachment| attachment.node == node);
        let all = complete || changes.everything || ids != self.networks || has_proxy != self.has_proxy;
        let now: BTreeMap<NetworkObjectKey, Option<NetworkObject>> = if all {
            let mut objects = all_objects(tables, networks, &ids);
            objects.extend(proxy_objects::all(tables).filter(|_| has_proxy).map(|object| (object.key(), object)));
            let gone = self.objects.keys().filter(|key| !objects.contains_key(key)).map(|&key| (key, None));
            gone.collect::<Vec<_>>()
                .into_iter()
                .chain(objects.into_iter().map(|(key, object)| (key, Some(object))))
                .collect()
        } else if ids.is_empty() {
            let peers = changes.keys.iter().filter(|key| matches!(key, NetworkObjectKey::Peer(_)));
            peers.map(|&key| (key, object(tables, key, &ids))).collect()
        } else {
            let for_proxy = |key| has_proxy.then(|| proxy_objects::get(tables, key)).flatten();
            let keys = changes.all_keys(tables).into_iter();
            keys.map(|key| (key, object(tables, key, &ids).or_else(|| for_proxy(key)))).collect()
        };
        self.is_initialized = true;
        (self.networks, self.has_proxy) = (ids, has_proxy);
        // A full update covers everything up to the log index of `tables`. A partial update covers
        // only the commits in `changes`, even if `tables` is newer.
        self.revision = self.revision.max(if all { tables.index } else { changes.index });
        let mut parts = MessageBuilder::new(complete, self.revision);
        for (key, object) in now {
            match object {
                Some(object) if self.objects.get(&key) != Some(&object) => {
                    parts.push(&object);
                    self.digests.add(&object);
                    if let Some(before) = self.objects.insert(key, object) {
                        self.digests.remove(&before);
                    }
                }
                None => {
                    if let Some(before) = self.objects.remove(&key) {
                        self.digests.remove(&before);
                        parts.remove(key);
                    }
                }
                Some(_) => {}
            }
        }
        let parts = parts.finish();
        self.sent_revision = parts.last().map_or(self.sent_revision, |part| part.revision);
        parts
    }

    /// Returns the names of the networks whose state on the node differs from the state that was
    /// sent. `digests` are the node's own digests after it applied `revision`.
    pub(super) fn differences(&self, revision: u64, digests: &Digests) -> Vec<String> {
        // Compare the digests only if the node has applied the last message sent to it. Before
        // that, they are expected to differ.
        let ids = if revision == self.sent_revision { self.digests.different(digests) } else { Vec::new() };
        let name = |network: Option<NetworkId>| match network
            .map(|id| (id, self.objects.get(&NetworkObjectKey::Network(id))))
        {
            Some((_, Some(NetworkObject::Network(network)))) => format!("network {}", network.name),
            Some((id, _)) => format!("network {id}"),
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
            let (complete, revision) = (self.open.complete, self.open.revision);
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

/// Returns all objects for a node that takes part in `networks`. `ids` are the ids of these
/// networks.
fn all_objects(
    tables: &Tables,
    networks: Vec<OverlayNetwork>,
    ids: &BTreeSet<NetworkId>,
) -> BTreeMap<NetworkObjectKey, NetworkObject> {
    let peers = tables.nodes.iter().filter_map(|node| peer(tables, node)).map(NetworkObject::Peer);
    let mut objects: BTreeMap<_, _> = peers.map(|object| (object.key(), object)).collect();
    if networks.is_empty() {
        return objects;
    }
    let services = tables.services.iter().map(|service| NetworkObjectKey::Service(service.id));
    let tasks = tables.tasks.iter().map(|task| NetworkObjectKey::Task(task.id));
    let attachments = tables.attachments.iter().map(|stored| NetworkObjectKey::Attachment(stored.id));
    let others = services.chain(tasks).chain(attachments).filter_map(|key| object(tables, key, ids));
    objects.extend(networks.into_iter().map(NetworkObject::Network).chain(others).map(|object| (object.key(), object)));
    objects
}

/// Returns the object with the given key. Returns `None` if the object does not exist, or if a node
/// that takes part in `networks` does not need it.
fn object(tables: &Tables, key: NetworkObjectKey, networks: &BTreeSet<NetworkId>) -> Option<NetworkObject> {
    match key {
        NetworkObjectKey::Peer(id) => peer(tables, tables.nodes.get(id)?).map(NetworkObject::Peer),
        NetworkObjectKey::Network(id) => {
            tables.networks.get(id).map(|network| NetworkObject::Network(network_object(network)))
        }
        NetworkObjectKey::Service(id) => {
            service_object(tables, tables.services.get(id)?, networks).map(NetworkObject::Service)
        }
        NetworkObjectKey::Task(id) => task_object(tables, tables.tasks.get(id)?, networks).map(NetworkObject::Task),
        NetworkObjectKey::Attachment(id) => {
            let stored = tables.attachments.get(id).filter(|stored| networks.contains(&stored.network))?;
            Some(NetworkObject::Attachment(attachment_object(tables, stored)))
        }
        NetworkObjectKey::ProxySettings | NetworkObjectKey::Routes(_) | NetworkObjectKey::Certificate(_) => None,
    }
}

/// Returns the networks that a node takes part in: those of its tasks and standalone containers.
/// Adds the ingress network if any service publishes a port through the routing mesh.
fn networks_of(tables: &Tables, node: NodeId) -> Vec<OverlayNetwork> {
    let live = tables.tasks_of_node(node).filter(|task| !task.status.state.is_terminal());
    let mut ids: BTreeSet<NetworkId> = live.flat_map(|task| &task.networks).map(|joined| joined.network).collect();
    ids.extend(tables.attachments.iter().filter(|attachment| attachment.node == node).map(|stored| stored.network));
    let has_ingress_ports = |service: &Arc<Service>| !service.removed && service.spec.ingress_ports().next().is_some();
    if tables.services.iter().any(has_ingress_ports) {
        ids.extend(allocator::ingress(tables).map(|network| network.id));
    }
    ids.into_iter().filter_map(|id| tables.networks.get(id)).map(|network| network_object(network)).collect()
}

fn network_object(network: &Network) -> OverlayNetwork {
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

fn peer(tables: &Tables, node: &Node) -> Option<Peer> {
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
        encryption: tables
            .cluster()
            .and_then(|cluster| cluster.spec.encryption_config.overlay_encryption)
            .unwrap_or_default(),
    })
}

fn service_object(tables: &Tables, service: &Service, networks: &BTreeSet<NetworkId>) -> Option<OverlayService> {
    let spec = &service.spec;
    let vip_in = |network: NetworkId| {
        service.endpoint.virtual_ips.iter().find(|vip| vip.network == network).map(|vip| vip.address)
    };
    let named = spec.task_template.networks.iter().filter_map(|wanted| {
        let network: NetworkId = wanted.target.parse().ok()?;
        let joined = ServiceNetwork { network, vip: vip_in(network), aliases: wanted.aliases.clone() };
        networks.contains(&network).then_some(joined)
    });
    let ports: Vec<PortConfig> = if service.removed { Vec::new() } else { ingress_ports(service) };
    let is_routed = !spec.routes.is_empty();
    let ingress = allocator::ingress(tables).filter(|it| !ports.is_empty() || (is_routed && networks.contains(&it.id)));
    let ingress = ingress.map(|n| ServiceNetwork { network: n.id, vip: vip_in(n.id), aliases: Vec::new() });
    let joined: Vec<_> = named.chain(ingress).collect();
    let object = OverlayService { id: service.id, name: spec.name.clone(), networks: joined, ports };
    (!object.networks.is_empty()).then_some(object)
}

fn ingress_ports(service: &Service) -> Vec<PortConfig> {
    let ports = service.endpoint.ports.iter();
    ports.filter(|port| port.publish_mode == skep_model::port::PublishMode::Ingress).cloned().collect()
}

fn task_object(tables: &Tables, task: &Task, networks: &BTreeSet<NetworkId>) -> Option<OverlayTask> {
    let node = task.node_id.filter(|_| !task.status.state.is_terminal())?;
    let joined = task.networks.iter().filter(|joined| networks.contains(&joined.network));
    let addresses: Vec<_> = joined.map(|joined| (joined.network, joined.address)).collect();
    let is_node_up = tables.nodes.get(node).is_some_and(|node| node.status.state != NodeState::Down);
    let serving = is_node_up && task.status.state == TaskState::Running && task.desired_state.is_wanted();
    let object = OverlayTask {
        id: task.id,
        service: task.service_id,
        name: task.name(),
        node,
        addresses,
        serving,
        other_names: other_names(tables, task, node),
    };
    (!object.addresses.is_empty()).then_some(object)
}

/// Returns the additional DNS names of a task: the host name and the short id of its container.
fn other_names(tables: &Tables, task: &Task, node: NodeId) -> Vec<String> {
    let id = task.status.container_status.as_ref().and_then(|status| status.container_id.get(..SHORT_ID_LEN));
    // Accept only hex digits, so that a compromised node cannot register arbitrary DNS names.
    let id = id.filter(|id| id.bytes().all(|byte| byte.is_ascii_hexdigit()));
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
    hostname.into_iter().filter(|name| !name.is_empty()).chain(id.map(str::to_owned)).collect()
}

/// Returns the network object for an attachment. It has no DNS names while the container's node is
/// down.
fn attachment_object(tables: &Tables, attachment: &NetworkAttachment) -> OverlayAttachment {
    let NetworkAttachment { id, node, network, address, .. } = *attachment;
    let is_node_up = tables.nodes.get(node).is_some_and(|node| node.status.state != NodeState::Down);
    OverlayAttachment {
        id,
        node,
        network,
        address,
        names: if is_node_up { attachment.names.clone() } else { Vec::new() },
    }
}

#[cfg(test)]
mod tests {
    use skep_model::{Meta, NetworkSpec, Subnet, TaskId, TaskStatus, Timestamp};
    use skep_raft_store::Transaction;

    use super::*;
    use crate::fixtures::task;

    /// Applies a change and returns the commit that watchers of the store receive.
    fn commit(tables: &mut Tables, change: impl FnOnce(&Tables, &mut Transaction)) -> Commit {
        let mut tx = Transaction::new(Timestamp::NEVER);
        change(tables, &mut tx);
        let before = tables.clone();
        let index = tables.index + 1;
        let keys: Vec<ObjectKey> = tx
            .actions
            .iter()
            .map(|action| match action {
                skep_raft_store::Action::Create(object) | skep_raft_store::Action::Update(object) => object.key(),
                skep_raft_store::Action::Delete(key, _) => *key,
            })
            .collect();
        tables.apply_for_test(index, tx).unwrap();
        let change = |key: ObjectKey| Change { key, before: before.get(key), after: tables.get(key) };
        Commit { index, at: Timestamp::NEVER, changes: keys.into_iter().map(change).collect() }
    }

    fn network(id: u128) -> Network {
        let subnet: Subnet = format!("10.0.{id}.0/24").parse().unwrap();
        let spec = NetworkSpec { name: format!("n{id}"), ..NetworkSpec::default() };
        let (id, gateway) = (NetworkId::from_u128(id), subnet.nth(1).unwrap());
        Network { id, meta: Meta::default(), spec, subnet, gateway, v6: None, cursor: 0 }
    }

    /// A test helper that updates a node's network objects incrementally, and checks that a full
    /// recomputation gives the same result.
    #[derive(Default)]
    struct Comparison {
        tables: Tables,
        incremental: SentObjects,
    }

    impl Comparison {
        fn apply(&mut self, change: impl FnOnce(&Tables, &mut Transaction)) -> (usize, usize) {
            let commit = commit(&mut self.tables, change);
            let mut changes = NetworkObjectChanges::default();
            changes.add(Some(&commit));
            let node = NodeId::from_u128(1);
            let parts = self.incremental.update(&self.tables, node, &changes);
            let mut whole = SentObjects::default();
            whole.update(&self.tables, node, &NetworkObjectChanges::everything());
            assert_eq!(self.incremental.objects, whole.objects, "both results are the same");
            assert_eq!(self.incremental.digests, self.incremental.objects.values().collect());
            (parts.iter().map(|part| part.objects.len()).sum(), parts.iter().map(|part| part.removed.len()).sum())
        }
    }

    #[test]
    fn node_receives_only_what_a_commit_changed() {
        let mut comparison = Comparison::default();
        comparison.apply(|_, tx| {
            tx.create(network(1));
            tx.create(network(2));
        });
        assert_eq!(comparison.apply(|_, tx| tx.create(task(5, 2, 1))), (0, 0), "the node is in no network yet");
        assert_eq!(comparison.apply(|_, tx| tx.create(task(6, 1, 1))), (3, 0), "the network and both tasks");
        assert_eq!(comparison.apply(|_, tx| tx.create(task(7, 2, 1))), (1, 0));
        assert_eq!(comparison.apply(|_, tx| tx.create(task(8, 2, 2))), (0, 0), "the task is in another network");
        let hint = |tables: &Tables, tx: &mut Transaction| {
            let network = tables.networks.get(NetworkId::from_u128(1)).unwrap();
            tx.update(Network { cursor: 9, ..(**network).clone() });
        };
        assert_eq!(comparison.apply(hint), (0, 0));
        let ended = |tables: &Tables, tx: &mut Transaction| {
            let task = tables.tasks.get(TaskId::from_u128(7)).unwrap();
            let status = TaskStatus { state: TaskState::Failed, ..TaskStatus::default() };
            tx.update(Task { status, ..(**task).clone() });
        };
        assert_eq!(comparison.apply(ended), (0, 1));
        let last = |tables: &Tables, tx: &mut Transaction| {
            let task = tables.tasks.get(TaskId::from_u128(6)).unwrap();
            tx.delete(ObjectKey::Task(task.id), task.meta.version);
        };
        assert_eq!(comparison.apply(last), (0, 3), "the node is in no network any more");
    }

    #[test]
    fn node_without_networks_learns_all_addresses_of_its_peers() {
        let mut node = skep_model::node::testing::node(2);
        let path = skep_model::node::DataPath { keys: Vec::new(), addr: "10.0.0.2".into(), port: 4789 };
        node.description.data_path = Some(path);
        node.description.addresses = vec!["fd00::2".parse().unwrap()];
        node.status.addr = "10.1.0.2".into();
        node.raft = Some(skep_model::node::RaftMember { raft_id: 1, addr: "10.2.0.2:3377".into() });
        let mut comparison = Comparison::default();
        comparison.apply(|_, tx| tx.create(network(1)));
        assert_eq!(comparison.apply(|_, tx| tx.create(node)), (1, 0));
        let Some(NetworkObject::Peer(peer)) = comparison.incremental.objects.values().next() else { panic!("no peer") };
        assert_eq!(format!("{:?}", peer.addresses), "[10.0.0.2, 10.1.0.2, 10.2.0.2, fd00::2]");
        assert_eq!(peer.control_port, Some(3377));
    }

    #[test]
    fn revision_excludes_commits_that_were_not_processed() {
        let mut comparison = Comparison::default();
        comparison.apply(|_, tx| {
            tx.create(network(1));
            tx.create(task(6, 1, 1));
        });
        let stored = comparison.incremental.revision();
        let seen = commit(&mut comparison.tables, |_, tx| tx.create(task(7, 2, 1)));
        commit(&mut comparison.tables, |_, tx| tx.create(task(8, 2, 1)));
        let mut changes = NetworkObjectChanges::default();
        changes.add(Some(&seen));
        let parts = comparison.incremental.update(&comparison.tables, NodeId::from_u128(1), &changes);
        assert_eq!((parts[0].revision, parts[0].objects.len()), (stored + 1, 1));
    }

    #[test]
    fn node_with_wrong_objects_is_detected() {
        let mut comparison = Comparison::default();
        comparison.apply(|_, tx| {
            tx.create(network(1));
            tx.create(task(6, 1, 1));
        });
        let sent = &comparison.incremental;
        let mut stored = sent.digests.clone();
        assert!(sent.differences(sent.sent_revision, &stored).is_empty());
        let wrong =
            OverlayTask { serving: false, ..task_object(&comparison.tables, &task(6, 1, 1), &sent.networks).unwrap() };
        stored.add(&NetworkObject::Task(wrong));
        assert_eq!(sent.differences(sent.sent_revision, &stored), ["network n1"]);
        assert!(
            sent.differences(sent.sent_revision - 1, &stored).is_empty(),
            "the node has not applied the last message yet"
        );
    }
}
