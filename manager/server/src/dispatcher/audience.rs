//! Finds the nodes that must hear about a change of the store. All other sessions stay asleep.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use skep_manager_core::{managed_volumes, routes};
use skep_model::condition::Taints;
use skep_model::overlay::NetworkObjectKey;
use skep_model::resources::Platform;
use skep_model::scaling::ZONE_LABEL;
use skep_model::{NetworkId, Node, NodeId, NodeState, Object, Service, Task, TaskId};
use skep_orchestrator::allocator;
use skep_raft_store::{Change, Key, Tables};

use super::network_objects::{NetworkObjectChanges, network_object, peer};
use crate::dispatcher::announcement::{Announcement, is_mesh_in_use, members};

impl Announcement {
    /// Returns the announcement of a later state, and the nodes for which it changes something.
    pub(super) fn next(&self, tables: Arc<Tables>) -> (Self, Audience) {
        let next = Self::new(tables);
        let mut audience = Audience::default();
        let before = &*self.tables;
        let tables = &*next.tables;
        audience.are_settings_new = (self.heartbeat_period, &self.managers) != (next.heartbeat_period, &next.managers);
        match (&self.common_peers, &next.common_peers) {
            // Each node knows these peers, so all must learn which were added or removed.
            (Some(old), Some(new)) => audience.for_all.keys.extend((old ^ new).into_iter().map(NetworkObjectKey::Peer)),
            (old, new) => audience.for_all.everything = old.is_some() != new.is_some(),
        }
        audience.for_all.everything |= is_mesh_in_use(before) != is_mesh_in_use(tables);
        let changes = tables.changes_since(before);
        for change in &changes {
            audience.add(before, &next, change);
        }
        // Any change may alter the orders of the nodes that take part in an operation on volumes.
        if !changes.is_empty() {
            for tables in [before, tables] {
                for operation in managed_volumes::unfinished(tables) {
                    audience.assigned.extend(managed_volumes::needed_nodes(tables, operation));
                }
            }
        }
        audience.resolve_networks(tables);
        (next, audience)
    }
}

/// The changes between two announcements, sorted by the nodes that must get them.
#[derive(Debug, Default)]
pub(super) struct Audience {
    /// Whether something has changed that each session sends, such as the list of managers or the root certificate.
    are_settings_new: bool,
    /// The nodes whose tasks, volumes or role may have changed.
    assigned: BTreeSet<NodeId>,
    for_all: NetworkObjectChanges,
    /// The objects for the members of each network. [`resolve_networks`](Self::resolve_networks) finds these nodes.
    for_networks: BTreeMap<NetworkId, BTreeSet<NetworkObjectKey>>,
    for_proxies: BTreeSet<NetworkObjectKey>,
    /// The peers for the nodes with tasks in the ingress network, which get connections from all nodes.
    for_ingress_members: BTreeSet<NetworkObjectKey>,
    for_nodes: BTreeMap<NodeId, NetworkObjectChanges>,
}

impl Audience {
    /// Returns the nodes to wake, or `None` for all.
    pub(super) fn nodes(&self) -> Option<BTreeSet<NodeId>> {
        let nodes = self.assigned.iter().chain(self.for_nodes.keys());
        (!self.are_settings_new && self.for_all.is_empty()).then(|| nodes.copied().collect())
    }

    /// Adds the changes for `node` to `pending`. Returns whether they include network objects.
    pub(super) fn deliver(&self, node: NodeId, pending: &mut Pending) -> bool {
        pending.assignments |= self.are_settings_new || self.assigned.contains(&node);
        let mut has_objects = false;
        for changes in self.for_nodes.get(&node).into_iter().chain([&self.for_all]) {
            if !changes.is_empty() {
                pending.objects.extend(changes);
                has_objects = true;
            }
        }
        has_objects
    }

    /// Adds the nodes that one changed object concerns.
    fn add(&mut self, earlier: &Tables, next: &Announcement, change: &Change) {
        let tables = &*next.tables;
        match (&change.before, &change.after) {
            // The allocation cursor of a network changes with every address, and is not sent to nodes.
            (Some(Object::Network(before)), Some(Object::Network(after)))
                if network_object(before) == network_object(after) =>
            {
                return;
            }
            (Some(Object::Cluster(before)), Some(Object::Cluster(after))) => {
                self.for_all.everything |= before.version != after.version;
                let [before, after] = [before, after].map(|cluster| {
                    (&cluster.spec.encryption_config, cluster.version, &cluster.root_ca, &cluster.next_root)
                });
                self.are_settings_new |= before != after;
                return;
            }
            // The network objects of tasks contain these settings of their service.
            (Some(Object::Service(before)), Some(Object::Service(after)))
                if before.spec.prefer != after.spec.prefer
                    || before.spec.targets() != after.spec.targets()
                    || (before.stopped, before.removed) != (after.stopped, after.removed) =>
            {
                tables.tasks_of_service(after.id).for_each(|task| self.add_task(task));
            }
            (Some(Object::Application(before)), Some(Object::Application(after)))
                if before.grants.names != after.grants.names =>
            {
                for service in tables.services.find(Key::Owner(after.owner())) {
                    self.add_service(tables, service);
                    tables.tasks_of_service(service.id).for_each(|task| self.add_task(task));
                }
            }
            _ => {}
        }
        for object in change.versions() {
            self.add_object(earlier, next, object);
        }
    }

    /// Adds the nodes that the old or the new version of an object concerns.
    fn add_object(&mut self, earlier: &Tables, next: &Announcement, object: &Object) {
        let tables = &*next.tables;
        match object {
            Object::Task(task) => {
                self.assigned.extend(task.node_id);
                self.add_task(task);
                // The address may pass to another task of the service.
                if task.spec.has_fixed_address() {
                    tables.tasks_of_service(task.service_id).for_each(|other| self.add_task(other));
                }
            }
            Object::Service(service) => self.add_service(tables, service),
            Object::NetworkAttachment(attachment) => {
                self.add_member(attachment.node, attachment.network, NetworkObjectKey::Attachment(attachment.id));
            }
            Object::Node(node) => {
                self.add_node(earlier, next, node.id);
                // The settings list the withdrawn nodes, and the managers for the route of the dashboard.
                if (node.raft.is_some() && routes::dashboard(tables).is_some()) || node.taints.gets_no_visitors {
                    self.for_proxies.insert(NetworkObjectKey::ProxySettings);
                }
            }
            Object::Network(network) if network.spec.ingress => self.for_all.everything = true,
            Object::Network(network) => {
                self.for_networks.entry(network.id).or_default().insert(NetworkObjectKey::Network(network.id));
            }
            Object::Cluster(_) => {
                self.are_settings_new = true;
                self.for_all.everything = true;
            }
            Object::Certificate(certificate) => {
                self.for_proxies.insert(NetworkObjectKey::Certificate(certificate.id));
            }
            Object::RouteSettings(_) => {
                self.for_proxies.insert(NetworkObjectKey::ProxySettings);
            }
            Object::CsiVolume(volume) => self.assigned.extend(volume.publish_status.iter().map(|status| status.node)),
            Object::ManagedVolume(volume) => self.assigned.extend(volume.copies.iter().map(|copy| copy.node)),
            Object::Adoption(adoption) => {
                self.assigned.extend(adoption.docker.hosts.keys());
                let applications = adoption.applications().filter_map(|name| tables.applications.by_name(name));
                for service in
                    applications.flat_map(|application| tables.services.find(Key::Owner(application.owner())))
                {
                    tables.tasks_of_service(service.id).for_each(|task| self.add_task(task));
                }
            }
            Object::VolumeOperation(_)
            | Object::BackupTarget(_)
            | Object::Secret(_)
            | Object::Config(_)
            | Object::Application(_)
            | Object::Release(_)
            | Object::User(_)
            | Object::DnsName(_)
            | Object::GitSource(_)
            | Object::Operation(_)
            | Object::AlertReceiver(_) => {}
        }
    }

    fn add_task(&mut self, task: &Task) {
        let Some(node) = task.node_id.filter(|_| !task.status.state.is_terminal()) else { return };
        for joined in &task.networks {
            self.add_member(node, joined.network, NetworkObjectKey::Task(task.id));
        }
    }

    /// Adds an object on `node` for the members of its network. The node may just have left the network.
    fn add_member(&mut self, node: NodeId, network: NetworkId, key: NetworkObjectKey) {
        self.for_networks.entry(network).or_default().insert(key);
        self.for_nodes.entry(node).or_default().keys.insert(key);
    }

    fn add_service(&mut self, tables: &Tables, service: &Service) {
        let named = service.spec.task_template.networks.iter().filter_map(|network| network.target.parse().ok());
        let ingress = allocator::ingress(tables).filter(|_| service.spec.mesh_ports().next().is_some());
        for network in named.chain(ingress.map(|network| network.id)) {
            self.for_networks.entry(network).or_default().insert(NetworkObjectKey::Service(service.id));
        }
        if !service.spec.routes.is_empty() {
            self.for_proxies.insert(NetworkObjectKey::Routes(service.id));
        }
    }

    fn add_node(&mut self, earlier: &Tables, next: &Announcement, id: NodeId) {
        let tables = &*next.tables;
        let key = NetworkObjectKey::Peer(id);
        self.assigned.insert(id);

        // Most changes of a node, such as its disk usage, are not part of any network object.
        let [old_node, new_node] = [earlier, tables].map(|tables| tables.nodes.get(id));
        let [before, after] = [old_node, new_node].map(|node| node.map(|node| NodeFacts::of(node)));
        if before == after && old_node.map(|node| peer(node)) == new_node.map(|node| peer(node)) {
            return;
        }

        let own = self.for_nodes.entry(id).or_default();
        own.keys.insert(key);
        // A node that has moved to another zone gets all its objects again.
        own.everything |= before.map(|facts| facts.zone) != after.map(|facts| facts.zone);

        // The other members of the node's networks need its new state as a peer.
        let mut networks = BTreeSet::new();
        for task in tables.tasks_of_node(id).filter(|task| !task.status.state.is_terminal()) {
            networks.extend(task.networks.iter().map(|joined| joined.network));
            if before != after {
                self.add_task(task);
            }
        }
        for attachment in tables.attachments.find(Key::Node(id)) {
            networks.insert(attachment.network);
            self.add_member(id, attachment.network, NetworkObjectKey::Attachment(attachment.id));
        }
        for network in networks {
            self.for_networks.entry(network).or_default().insert(key);
        }
        self.for_ingress_members.insert(key);
        if next.common_peers.as_ref().is_none_or(|all| all.contains(&id)) {
            self.for_all.keys.insert(key);
        }
    }

    /// Adds the objects for networks and proxies to the nodes that are members of these networks, or have a proxy.
    fn resolve_networks(&mut self, tables: &Tables) {
        let ingress = allocator::ingress(tables).map(|network| network.id);
        let mut add = |nodes: &mut dyn Iterator<Item = NodeId>, keys: &BTreeSet<NetworkObjectKey>| {
            if !keys.is_empty() {
                for node in BTreeSet::from_iter(nodes) {
                    self.for_nodes.entry(node).or_default().keys.extend(keys);
                }
            }
        };
        for (&network, keys) in &self.for_networks {
            // Every node serves the published ports, so every node needs the objects of the ingress network.
            if Some(network) == ingress && is_mesh_in_use(tables) {
                self.for_all.keys.extend(keys);
            } else {
                add(&mut members(tables, network), keys);
            }
        }
        add(&mut routes::proxies(tables).map(|attachment| attachment.node), &self.for_proxies);
        add(&mut ingress.into_iter().flat_map(|network| members(tables, network)), &self.for_ingress_members);
    }
}

/// The facts about a node that are part of the network objects of its tasks.
#[derive(Clone, Copy, PartialEq)]
struct NodeFacts<'a> {
    is_down: bool,
    is_shutting_down: bool,
    zone: Option<&'a String>,
    hostname: &'a str,
    platform: &'a Platform,
    exited_tasks: &'a BTreeSet<TaskId>,
    taints: &'a Taints,
}

impl<'a> NodeFacts<'a> {
    fn of(node: &'a Node) -> Self {
        let description = &node.description;
        Self {
            is_down: node.status.state == NodeState::Down,
            is_shutting_down: description.is_shutting_down,
            zone: node.spec.labels.get(ZONE_LABEL),
            hostname: &description.hostname,
            platform: &description.platform,
            exited_tasks: &description.exited_tasks,
            taints: &node.taints,
        }
    }
}

/// The changes that a session has not handled yet.
#[derive(Debug, Default)]
pub(crate) struct Pending {
    pub(crate) assignments: bool,
    pub(crate) objects: NetworkObjectChanges,
}
