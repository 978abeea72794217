//! Finds the services that the next plan must include.
//!
//! A service is planned again in these cases:
//!
//! - The service, one of its tasks, or the node of one of its tasks has changed.
//! - Its timer has expired, for example at the end of a restart delay.
//! - An [`Event`] has happened that it waits for. For example, a task without a node waits for [`Event::Nodes`].

use std::collections::{BTreeMap, BTreeSet};

use skep_model::container::MountKind;
use skep_model::resources::Resources;
use skep_model::{
    Node, NodeId, NodeState, Object, Service, ServiceId, ServiceMode, Task, TaskSpec, TaskState, Timestamp,
};
use skep_tables::{Change, Key, Tables};

use super::{StoreOperation, TaskChange};
use crate::allocator::AddressAllocator;
use crate::volumes;

/// A change of other objects that may affect a service.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Event {
    /// A node was added or removed, or has changed in a way that matters to the scheduler.
    Nodes,
    /// A task has freed resources or host ports.
    Resources,
    /// An address may have become free, or a network has become full.
    Addresses,
    /// A volume, an operation on volumes, or a user of volumes has changed. The services that use volumes are always planned together.
    Volumes,
    /// The set of nodes that need a proxy may have changed.
    Proxies,
    /// The service with this name in lower case, or one of its tasks, has changed.
    Service(String),
}

/// The owner of a timer.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Timer {
    Service(ServiceId),
    /// The node is down, and counts as lost at this time.
    Node(NodeId),
    /// An operation on volumes is due.
    Volumes,
    /// The message of a task that waits for its volume says how long the node has been down, and needs an update.
    VolumeOutage,
}

/// The services and events for the next plan, and the timers and subscriptions that add more.
#[derive(Debug, Default)]
pub(super) struct Scope {
    pub(super) services: BTreeSet<ServiceId>,
    /// The events that have happened since the last plan.
    pub(super) events: BTreeSet<Event>,
    /// The services that wait for each event.
    waiting: BTreeMap<Event, BTreeSet<ServiceId>>,
    /// The reverse of `waiting`: the events that each service waits for.
    awaited: BTreeMap<ServiceId, Vec<Event>>,
    /// The timers, ordered by the time at which they expire.
    timers: BTreeSet<(Timestamp, Timer)>,
    /// The reverse of `timers`.
    times: BTreeMap<Timer, Timestamp>,
}

impl Scope {
    /// Sets or replaces a timer. `None` cancels it.
    pub(super) fn set_timer(&mut self, timer: Timer, time: Option<Timestamp>) {
        if let Some(old) = self.times.remove(&timer) {
            self.timers.remove(&(old, timer));
        }
        if let Some(time) = time {
            self.times.insert(timer, time);
            self.timers.insert((time, timer));
        }
    }

    pub(super) fn next_timer(&self) -> Option<Timestamp> {
        self.timers.first().map(|&(time, _)| time)
    }

    /// Replaces the events on which a service is planned.
    pub(super) fn set_awaited(&mut self, service: ServiceId, events: Vec<Event>) {
        for event in self.awaited.remove(&service).unwrap_or_default() {
            let Some(services) = self.waiting.get_mut(&event) else { continue };
            services.remove(&service);
            if services.is_empty() {
                self.waiting.remove(&event);
            }
        }
        for event in &events {
            self.waiting.entry(event.clone()).or_default().insert(service);
        }
        if !events.is_empty() {
            self.awaited.insert(service, events);
        }
    }

    /// Adds the services and events that one change of the store affects. `tables` is the state after the change.
    pub(super) fn add_change(&mut self, tables: &Tables, change: &Change, now: Timestamp) {
        // The first arms are shortcuts for frequent changes that affect little.
        match (&change.before, &change.after) {
            (Some(Object::Node(before)), Some(Object::Node(after))) if !affects_tasks(before, after) => {
                if affects_volumes(before, after) {
                    self.events.insert(Event::Volumes);
                }
            }
            // Each allocation of an address moves the network's cursor. That only matters if the network is now full.
            (Some(Object::Network(before)), Some(Object::Network(after))) if before.spec == after.spec => {
                if AddressAllocator::new(tables).next_free(after).is_none() {
                    self.events.insert(Event::Addresses);
                }
            }
            (Some(Object::Task(before)), after) => {
                let is_unfinished = matches!(after, Some(Object::Task(task)) if !task.status.state.is_terminal());
                let has_just_ended = !before.status.state.is_terminal() && !is_unfinished;
                if has_just_ended && competes(before) {
                    self.events.insert(Event::Resources);
                }
                if has_just_ended && !before.networks.is_empty() {
                    self.events.insert(Event::Addresses);
                }
                self.add_task(before);
            }
            _ => {
                for object in change.versions() {
                    self.add_object(tables, object, change.before.is_none(), now);
                }
            }
        }
    }

    /// Adds the services and events that depend on the old or the new version of a changed object.
    fn add_object(&mut self, tables: &Tables, object: &Object, is_new: bool, now: Timestamp) {
        match object {
            Object::Task(task) => self.add_task(task),
            Object::Service(service) => self.add_service(tables, service, is_new),
            Object::Node(node) => self.add_node(tables, node.id, now),
            Object::Network(_) | Object::NetworkAttachment(_) | Object::RouteSettings(_) => {
                self.events.extend([Event::Addresses, Event::Proxies]);
            }
            Object::VolumeOperation(operation) => {
                self.add_by_name(tables, operation.users.iter().map(|user| user.service.as_str()));
                self.events.insert(Event::Volumes);
            }
            Object::Adoption(adoption) => {
                for application in adoption.applications().filter_map(|name| tables.applications.by_name(name)) {
                    self.services
                        .extend(tables.services.find(Key::Owner(application.owner())).map(|service| service.id));
                }
                self.events.insert(Event::Volumes);
            }
            Object::Cluster(_) | Object::CsiVolume(_) | Object::ManagedVolume(_) | Object::BackupTarget(_) => {
                self.events.insert(Event::Volumes);
            }
            Object::Application(application) => {
                // The backup settings of volumes do not change during a rollback, which may just have ended.
                if tables.managed_volumes.has(Key::Owner(application.owner())) {
                    self.events.insert(Event::Volumes);
                }
                // During a monitoring window, services keep a longer history of tasks.
                let monitored = application.monitoring_windows.iter().flat_map(|window| &window.services);
                self.add_by_name(tables, monitored.map(String::as_str));
            }
            Object::Secret(_)
            | Object::Config(_)
            | Object::Release(_)
            | Object::Certificate(_)
            | Object::DnsName(_)
            | Object::GitSource(_)
            | Object::Operation(_)
            | Object::User(_)
            | Object::AlertReceiver(_) => {}
        }
    }

    fn add_service(&mut self, tables: &Tables, service: &Service, is_new: bool) {
        let spec = &service.spec;
        self.services.insert(service.id);
        self.events.insert(Event::Service(spec.name.to_lowercase()));
        // The services whose network or volumes this one shares must stay on the same node.
        self.add_by_name(tables, spec.task_template.providers());

        // The service may have released a VIP.
        if !is_new && !service.endpoint.virtual_ips.is_empty() {
            self.events.insert(Event::Addresses);
        }
        if !spec.routes.is_empty() {
            self.events.insert(Event::Proxies);
        }
        // The copies of volumes record the names of the services that use them.
        if service.removed || uses_volumes(tables, service) {
            self.events.insert(Event::Volumes);
        }
    }

    fn add_by_name<'a>(&mut self, tables: &Tables, names: impl Iterator<Item = &'a str>) {
        self.services.extend(names.filter_map(|name| tables.services.by_name(name)).map(|service| service.id));
    }

    fn add_task(&mut self, task: &Task) {
        self.services.insert(task.service_id);
        self.events.insert(Event::Service(task.service_name.to_lowercase()));
        if has_volumes(&task.spec) {
            self.events.insert(Event::Volumes);
        }
    }

    fn add_node(&mut self, tables: &Tables, id: NodeId, now: Timestamp) {
        self.services.extend(tables.tasks_of_node(id).map(|task| task.service_id));
        self.events.extend([Event::Nodes, Event::Volumes, Event::Proxies]);
        let down = tables.nodes.get(id).filter(|node| node.status.state == NodeState::Down);
        self.set_timer(Timer::Node(id), down.and_then(|node| node.status.end_of_grace(now)));
    }

    /// Adds the services whose timers have expired, and those that await one of the events.
    pub(super) fn complete(&mut self, tables: &Tables, now: Timestamp) {
        while let Some(&(_, timer)) = self.timers.first().filter(|(time, _)| *time <= now) {
            self.set_timer(timer, None);
            match timer {
                Timer::Service(id) => {
                    self.services.insert(id);
                }
                Timer::Node(id) => self.add_node(tables, id, now),
                Timer::Volumes | Timer::VolumeOutage => {
                    self.events.insert(Event::Volumes);
                }
            }
        }
        self.services.extend(self.events.iter().filter_map(|event| self.waiting.get(event)).flatten());

        // Services with volumes are planned either all together or not at all. While an operation on volumes runs, they
        // are in every plan.
        let users = self.waiting.get(&Event::Volumes);
        let has_user = users.is_some_and(|users| self.services.iter().any(|id| users.contains(id)));
        if has_user || volumes::unfinished(tables).next().is_some() {
            self.events.insert(Event::Volumes);
            self.services.extend(users.into_iter().flatten());
        }
    }
}

/// Returns whether a node has changed in anything that the orchestrator or the scheduler reads.
fn affects_tasks(before: &Node, after: &Node) -> bool {
    let (old, new) = (&before.description, &after.description);
    before.spec != after.spec
        || before.status != after.status
        || before.taints != after.taints
        || before.role() != after.role()
        || before.is_rebooting() != after.is_rebooting()
        || before.is_moving_tasks() != after.is_moving_tasks()
        || before.is_drained() != after.is_drained()
        || old.hostname != new.hostname
        || old.platform != new.platform
        || old.resources != new.resources
        || old.engine != new.engine
        || old.csi != new.csi
        || old.devices != new.devices
        || old.volumes != new.volumes
        || old.is_shutting_down != new.is_shutting_down
}

/// Returns whether a node has changed in anything else that the plans for volumes read.
fn affects_volumes(before: &Node, after: &Node) -> bool {
    before.description.copies != after.description.copies
        || before.description.answering_down_nodes != after.description.answering_down_nodes
        || before.evacuation != after.evacuation
        || before.raft != after.raft
        || before.takes_standby_copies != after.takes_standby_copies
}

/// Returns whether a task reserves resources or host ports, for which other tasks may wait.
fn competes(task: &Task) -> bool {
    !task.ports.is_empty() || task.spec.resources.reserved() != Resources::default()
}

fn joins_networks(task: &Task) -> bool {
    !task.mesh_ports.is_empty() || task.named_networks().next().is_some()
}

/// Returns whether a change may give a task an address, resources or a host port.
pub(super) fn takes_something(TaskChange { task, operation }: &TaskChange) -> bool {
    *operation != StoreOperation::Keep && task.is_runnable() && (competes(task) || !task.networks.is_empty())
}

/// Returns whether tasks mount volumes, or must run next to another service, which may have volumes.
fn has_volumes(spec: &TaskSpec) -> bool {
    let mut mounts = spec.container.mounts.iter();
    mounts.any(|mount| mount.kind == MountKind::Cluster || mount.local_volume().is_some())
        || spec.providers().next().is_some()
}

/// Returns whether the current or the previous spec of a service involves volumes, or another service must run next to
/// it.
fn uses_volumes(tables: &Tables, service: &Service) -> bool {
    let mut specs = std::iter::once(&service.spec).chain(&service.previous_spec);
    specs.any(|spec| has_volumes(&spec.task_template) || spec.protects_data())
        || tables.services.has(Key::Provider(service.spec.name.clone()))
}

/// Returns the events after which a service that has just been planned may need another plan.
pub(super) fn awaited_events(tables: &Tables, service: &Service, changes: &[TaskChange]) -> Vec<Event> {
    let tasks = || changes.iter().map(|change| &*change.task);
    let in_state = |state| tasks().filter(move |task| task.is_runnable() && task.status.state == state);
    let mut events = Vec::new();

    let is_global = matches!(service.spec.mode, ServiceMode::Global | ServiceMode::GlobalJob);
    // A running task with an error is on a lost node, and stays until another node can take its place.
    let is_stranded = in_state(TaskState::Running).any(|task| !task.status.error.is_empty());
    let lacks_node = in_state(TaskState::Pending).next().is_some();
    if is_global || is_stranded || lacks_node {
        events.push(Event::Nodes);
    }
    if in_state(TaskState::Pending).any(competes) {
        events.push(Event::Resources);
    }
    // A task stays NEW while one of its networks is full.
    if in_state(TaskState::New).next().is_some() || in_state(TaskState::Pending).any(joins_networks) {
        events.push(Event::Addresses);
    }
    if uses_volumes(tables, service) || tasks().any(|task| has_volumes(&task.spec)) {
        events.push(Event::Volumes);
    }

    // The other services on which this one depends in some way.
    let mut names: BTreeSet<&str> = tasks().flat_map(|task| task.spec.providers()).collect();
    if service.awaits_dependencies {
        names.extend(service.spec.depends_on.iter().map(|dependency| dependency.service.as_str()));
    }
    if service.removed {
        names.extend(super::dependencies::leaving_dependents(tables, service).map(|other| other.spec.name.as_str()));
    }
    if let Some(origin) = service.one_off.as_ref().and_then(|one_off| tables.services.get(one_off.origin)) {
        names.insert(&origin.spec.name);
    }
    events.extend(names.into_iter().map(|name| Event::Service(name.to_lowercase())));
    events
}
