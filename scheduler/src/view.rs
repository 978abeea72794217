//! The scheduler's view of the cluster. The caller keeps it up to date.

use std::collections::{BTreeMap, BTreeSet};
use std::net::Ipv4Addr;
use std::sync::Arc;

use skep_model::generic_resource::{GenericResource, count_of};
use skep_model::port::{PortConfig, Protocol};
use skep_model::resources::Resources;
use skep_model::task::{TaskSpec, VolumeAttachment};
use skep_model::{ApplicationId, CsiVolume, Node, NodeId, Owner, Service, ServiceId, Task, device};

use crate::volumes::Volumes;

/// The position of a node in the node list of [`ClusterView`]. The scheduler's maps and sets use it
/// instead of the node ID because it takes less memory.
pub(crate) type NodeIndex = u32;

/// A port that a task publishes on its node.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct HostPort {
    protocol: Protocol,
    number: u16,
    /// 0.0.0.0 stands for all addresses of the node.
    address: Ipv4Addr,
}

/// A node with the resources and ports that its tasks use.
#[derive(Clone, Debug)]
pub(crate) struct NodeView {
    pub(crate) node: Arc<Node>,
    /// Reserved CPU and memory.
    pub(crate) reserved: Resources,
    /// Reserved amount of each kind of generic resource.
    generic: BTreeMap<String, i64>,
    /// The named generic resources that tasks have or reserve, such as `gpu=UUID1`, with the number of their users.
    names: BTreeMap<GenericResource, i64>,
    /// The number of requests for each device, by its CDI name, such as `nvidia.com/gpu=0`.
    device_requests: BTreeMap<String, i64>,
    /// The number of tasks of all services: the node's load.
    pub(crate) tasks: u32,
    /// The number of tasks of each application and image.
    pub(crate) app_images: BTreeMap<AppImage, i64>,
    /// The number of tasks that publish each port.
    host_ports: BTreeMap<HostPort, i64>,
    /// Services whose tasks keep failing on this node. Their tasks go to other nodes if possible.
    pub(crate) failing: BTreeSet<ServiceId>,
}

impl NodeView {
    /// Returns whether the node has enough unreserved resources for `wanted`.
    pub(crate) fn fits(&self, wanted: &Resources) -> bool {
        let total = &self.node.description.resources;
        // A task that reserves nothing also fits on a node that is overcommitted.
        let has_room = |wanted: i64, reserved: i64, total: i64| wanted == 0 || reserved + wanted <= total;
        has_room(wanted.nano_cpus.0, self.reserved.nano_cpus.0, total.nano_cpus.0)
            && has_room(wanted.memory_bytes.0, self.reserved.memory_bytes.0, total.memory_bytes.0)
            && wanted.generic.iter().all(|resource| self.has_generic(resource, &wanted.generic))
    }

    /// Returns whether `resource` is free. `all_wanted` contains it, and may ask for more of the same kind.
    fn has_generic(&self, resource: &GenericResource, all_wanted: &[GenericResource]) -> bool {
        let offered = &self.node.description.resources.generic;
        let kind = resource.kind();
        let reserved = self.generic.get(kind).copied().unwrap_or(0);
        if reserved + count_of(all_wanted, kind) > count_of(offered, kind) {
            return false;
        }
        if resource.is_named() {
            // No other resource of the same kind can replace it.
            return offered.contains(resource) && !self.names.contains_key(resource);
        }
        true
    }

    /// Returns with how many tasks the next task would share a device: the number of requests per device, rounded down.
    ///
    /// `wanted` lists the devices of one task, and only the kind of the first counts, such as `nvidia.com/gpu`.
    /// `new_tasks` is the number of such tasks that were placed here, but are not in this view yet.
    pub(crate) fn device_users(&self, wanted: &[&str], new_tasks: u32) -> i64 {
        let Some(first) = wanted.first() else { return 0 };
        let kind = device::kind(first);
        let devices = device::of_kind(&self.node.description.devices, kind).len().max(1);
        let devices = i64::try_from(devices).unwrap_or(1);

        let earlier = self.device_requests.iter().map(|(name, &count)| (name.as_str(), count));
        let new = wanted.iter().map(|&name| (name, i64::from(new_tasks)));
        let mut requests = 0;
        for (name, count) in earlier.chain(new) {
            if device::kind(name) == kind {
                // A request for `all` uses each device of the kind.
                requests += if device::is_all(name) { count * devices } else { count };
            }
        }
        requests / devices
    }

    /// Reserves the resources and ports of `times` identical tasks, or releases them if `times` is negative.
    fn reserve(&mut self, requirements: &TaskRequirements, times: i64) {
        for port in fixed_ports(&requirements.ports) {
            count(&mut self.host_ports, port, times);
        }
        for name in requirements.spec.container.cdi_names() {
            count(&mut self.device_requests, name.to_owned(), times);
        }
        let Some(reserved) = &requirements.spec.resources.reservations else { return };
        self.reserved.nano_cpus.0 += reserved.nano_cpus.0 * times;
        self.reserved.memory_bytes.0 += reserved.memory_bytes.0 * times;
        for resource in &reserved.generic {
            *self.generic.entry(resource.kind().to_owned()).or_default() += resource.count() * times;
        }
        for name in reserved.generic.iter().chain(&requirements.assigned).filter(|resource| resource.is_named()) {
            count(&mut self.names, name.clone(), times);
        }
    }

    fn count_image(&mut self, requirements: &TaskRequirements, change: i64) {
        if let Some(image) = requirements.app_image() {
            count(&mut self.app_images, image, change);
        }
    }

    /// Returns whether no task on this node publishes one of `ports` on an overlapping address.
    pub(crate) fn ports_free(&self, ports: &[PortConfig]) -> bool {
        for wanted in fixed_ports(ports) {
            let on_lowest_address = HostPort { address: Ipv4Addr::UNSPECIFIED, ..wanted };
            let on_highest_address = HostPort { address: Ipv4Addr::BROADCAST, ..wanted };
            for (used, _) in self.host_ports.range(on_lowest_address..=on_highest_address) {
                if used.address == wanted.address || used.address.is_unspecified() || wanted.address.is_unspecified() {
                    return false;
                }
            }
        }
        true
    }
}

/// Changes the number of users of `key`, and removes it when it has none.
fn count<K: Ord + Clone>(users: &mut BTreeMap<K, i64>, key: K, change: i64) {
    let count = users.entry(key.clone()).or_default();
    *count += change;
    if *count <= 0 {
        users.remove(&key);
    }
}

/// Returns the ports with a fixed number. The node chooses a free number for the others, so they never conflict.
fn fixed_ports(ports: &[PortConfig]) -> impl Iterator<Item = HostPort> + '_ {
    ports.iter().filter(|port| port.published_port != 0).map(|port| HostPort {
        protocol: port.protocol,
        number: port.published_port,
        address: port.host_ip.unwrap_or(Ipv4Addr::UNSPECIFIED),
    })
}

/// The data that the scheduler needs about a task: its service, its spec and its host ports.
#[derive(Clone, Debug)]
pub struct TaskRequirements {
    pub service: ServiceId,
    pub owner: Owner,
    pub spec: Arc<TaskSpec>,
    /// The ports that the task publishes directly on its node (host mode), not via the routing
    /// mesh.
    pub ports: Vec<PortConfig>,
    /// The generic resources that were assigned to the task on its node. Empty for a task without a node.
    pub assigned: Vec<GenericResource>,
}

impl TaskRequirements {
    /// Returns the requirements of an existing task.
    #[must_use]
    pub fn of_task(task: &Task) -> Self {
        Self {
            service: task.service_id,
            owner: task.owner,
            spec: task.spec.clone(),
            ports: task.ports.clone(),
            assigned: task.assigned.clone(),
        }
    }

    /// Returns the requirements of a task with the service's current spec.
    #[must_use]
    pub fn of_new_task(service: &Service) -> Self {
        Self {
            service: service.id,
            owner: service.owner,
            spec: service.spec.task_template.clone(),
            ports: service.spec.host_ports().cloned().collect(),
            assigned: Vec::new(),
        }
    }

    /// Returns the task's application and image, or `None` if the task belongs to no application.
    #[must_use]
    pub fn app_image(&self) -> Option<AppImage> {
        let Owner::Application(application) = self.owner else { return None };
        Some(AppImage(application, self.spec.container.image.clone()))
    }
}

/// An application and an image. The scheduler spreads the tasks that have both in common: the members of a replicated
/// database are often separate services.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct AppImage(ApplicationId, String);

/// The cluster state that the scheduler works with: the nodes, their task counts and reserved
/// resources, and the cluster volumes.
#[derive(Clone, Debug, Default)]
pub struct ClusterView {
    nodes: Vec<Option<NodeView>>,
    /// Positions in `nodes` that removed nodes left empty. New nodes reuse them.
    free: Vec<NodeIndex>,
    by_id: BTreeMap<NodeId, NodeIndex>,
    /// The nodes, sorted by their number of tasks. The ID breaks ties, so that the order does not depend on the
    /// history of the view.
    by_load: BTreeSet<(u32, NodeId, NodeIndex)>,
    /// The number of tasks of each service on each node. Contains no zeros.
    by_service: BTreeMap<ServiceId, BTreeMap<NodeIndex, u32>>,
    pub(crate) volumes: Volumes,
}

impl ClusterView {
    /// Adds a node, or updates it if it exists.
    pub fn set_node(&mut self, node: Arc<Node>) {
        if let Some(&index) = self.by_id.get(&node.id) {
            if let Some(view) = &mut self.nodes[index as usize] {
                view.node = node;
            }
            return;
        }
        let id = node.id;
        let view = NodeView {
            node,
            reserved: Resources::default(),
            generic: BTreeMap::new(),
            names: BTreeMap::new(),
            device_requests: BTreeMap::new(),
            tasks: 0,
            app_images: BTreeMap::new(),
            host_ports: BTreeMap::new(),
            failing: BTreeSet::new(),
        };
        let index = self.free.pop().unwrap_or_else(|| {
            self.nodes.push(None);
            u32::try_from(self.nodes.len() - 1).expect("fewer than 2^32 nodes")
        });
        self.nodes[index as usize] = Some(view);
        self.by_id.insert(id, index);
        self.by_load.insert((0, id, index));
    }

    /// Removes a node and its tasks.
    pub fn remove_node(&mut self, id: NodeId) {
        let Some(index) = self.by_id.remove(&id) else { return };
        if let Some(view) = self.nodes[index as usize].take() {
            self.by_load.remove(&(view.tasks, id, index));
            if view.tasks > 0 {
                for counts in self.by_service.values_mut() {
                    counts.remove(&index);
                }
            }
        }
        self.free.push(index);
    }

    /// Removes all cluster volumes.
    pub fn clear_volumes(&mut self) {
        self.volumes = Volumes::default();
    }

    /// Adds a cluster volume that no task uses yet.
    pub fn set_volume(&mut self, volume: Arc<CsiVolume>) {
        self.volumes.set(volume);
    }

    /// Records that a task on `node` uses the cluster volumes in `attachments`. Does not count the
    /// task or reserve its other resources: call [`add_task`](Self::add_task) for that.
    pub fn reserve_volumes(&mut self, node: NodeId, spec: &TaskSpec, attachments: &[VolumeAttachment]) {
        self.volumes.take(node, spec, attachments);
    }

    /// Returns the cluster volumes that a task would use on the node, one for each of its cluster
    /// mounts. `None` if there is no suitable volume for one of them.
    #[must_use]
    pub fn choose_volumes(&self, node: NodeId, spec: &TaskSpec) -> Option<Vec<VolumeAttachment>> {
        self.volumes.choose(&self.node(self.find(node)?).node, spec)
    }

    /// Adds a task that runs on `node`, or is assigned to it.
    pub fn add_task(&mut self, node: NodeId, requirements: &TaskRequirements) {
        if let Some(&index) = self.by_id.get(&node) {
            self.add_tasks(index, requirements, 1);
        }
    }

    /// Reserves the resources and ports of a task that is about to stop. Does not increase the
    /// node's task count, so that the stopping task does not push its replacement to another node.
    pub fn add_stopping_task(&mut self, node: NodeId, requirements: &TaskRequirements) {
        let Some(view) = self.node_mut(node) else { return };
        view.reserve(requirements, 1);
    }

    /// Removes a task that was added by [`add_stopping_task`](Self::add_stopping_task).
    pub fn remove_stopping_task(&mut self, node: NodeId, requirements: &TaskRequirements) {
        let Some(view) = self.node_mut(node) else { return };
        view.reserve(requirements, -1);
    }

    /// Removes a task that was added by [`add_task`](Self::add_task).
    pub fn remove_task(&mut self, node: NodeId, requirements: &TaskRequirements) {
        let Some(&index) = self.by_id.get(&node) else { return };
        let Some(view) = &mut self.nodes[index as usize] else { return };
        view.reserve(requirements, -1);
        view.count_image(requirements, -1);

        self.by_load.remove(&(view.tasks, node, index));
        view.tasks = view.tasks.saturating_sub(1);
        self.by_load.insert((view.tasks, node, index));

        if let Some(counts) = self.by_service.get_mut(&requirements.service) {
            match counts.get_mut(&index) {
                Some(count) if *count > 1 => *count -= 1,
                _ => drop(counts.remove(&index)),
            }
            if counts.is_empty() {
                self.by_service.remove(&requirements.service);
            }
        }
    }

    /// Records whether tasks of `service` keep failing on `node`.
    pub fn set_failing(&mut self, node: NodeId, service: ServiceId, failing: bool) {
        let Some(view) = self.node_mut(node) else { return };
        if failing {
            view.failing.insert(service);
        } else {
            view.failing.remove(&service);
        }
    }

    /// Returns whether tasks of `service` keep failing on `node`.
    #[must_use]
    pub fn is_failing(&self, node: NodeId, service: ServiceId) -> bool {
        self.find(node).is_some_and(|index| self.node(index).failing.contains(&service))
    }

    /// Adds `count` identical tasks to the node at `index`.
    pub(crate) fn add_tasks(&mut self, index: NodeIndex, requirements: &TaskRequirements, count: u32) {
        let Some(view) = &mut self.nodes[index as usize] else { return };
        view.reserve(requirements, i64::from(count));
        view.count_image(requirements, i64::from(count));

        self.by_load.remove(&(view.tasks, view.node.id, index));
        view.tasks += count;
        self.by_load.insert((view.tasks, view.node.id, index));

        *self.by_service.entry(requirements.service).or_default().entry(index).or_default() += count;
    }

    pub(crate) fn node(&self, index: NodeIndex) -> &NodeView {
        self.nodes[index as usize].as_ref().expect("indexes of removed nodes are not used")
    }

    fn node_mut(&mut self, id: NodeId) -> Option<&mut NodeView> {
        let index = self.find(id)?;
        self.nodes[index as usize].as_mut()
    }

    pub(crate) fn find(&self, id: NodeId) -> Option<NodeIndex> {
        self.by_id.get(&id).copied()
    }

    /// Returns the number of tasks of `service` on a node, and the number of all tasks there.
    #[must_use]
    pub fn task_counts(&self, node: NodeId, service: ServiceId) -> (u32, u32) {
        self.find(node).map_or((0, 0), |index| (self.replicas_on(index, service), self.node(index).tasks))
    }

    /// Returns the nodes, those with the fewest tasks first.
    pub(crate) fn by_load(&self) -> impl Iterator<Item = NodeIndex> + '_ {
        self.by_load.iter().map(|&(_, _, index)| index)
    }

    /// Returns the number of tasks of `service` on one node.
    pub(crate) fn replicas_on(&self, index: NodeIndex, service: ServiceId) -> u32 {
        self.by_service.get(&service).and_then(|counts| counts.get(&index)).copied().unwrap_or(0)
    }

    /// Returns the number of tasks of `service` on each node that runs any.
    pub(crate) fn service_tasks(&self, service: ServiceId) -> BTreeMap<NodeIndex, u32> {
        self.by_service.get(&service).cloned().unwrap_or_default()
    }
}
