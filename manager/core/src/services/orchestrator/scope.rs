//! Finds the services that a change of the store or the passing of time affects.
//!
//! A service is planned when it, one of its tasks or one of their nodes changes, when its timer expires,
//! and on the [`Event`]s that it has awaited since its last plan.

use std::collections::{BTreeMap, BTreeSet};

use skep_model::container::MountKind;
use skep_model::resources::Resources;
use skep_model::{
    Node, NodeId, NodeState, Object, Service, ServiceId, ServiceMode, Task, TaskSpec, TaskState, Timestamp,
};
use skep_tables::{Change, Key, Tables};

use super::{StoreOperation, TaskChange};
use crate::managed_volumes;

/// A change that may affect a service although it concerns other objects.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Event {
    /// A node was added or removed, or has changed in a way that matters to the scheduler.
    Nodes,
    /// A task has freed resources or host ports.
    Resources,
    /// An address may have become free, or a network has become full.
    Addresses,
    /// Anything about volumes. The services that use volumes are always planned together.
    Volumes,
    /// Anything about the nodes that need a proxy.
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
    /// The message about a volume on a node that is down gets a new duration.
    VolumeOutage,
}

/// The work for the next plan, and the conditions for further work.
#[derive(Debug, Default)]
pub(super) struct Scope {
    pub(super) services: BTreeSet<ServiceId>,
    pub(super) events: BTreeSet<Event>,
    waiting: BTreeMap<Event, BTreeSet<ServiceId>>,
    awaited: BTreeMap<ServiceId, Vec<Event>>,
    timers: BTreeSet<(Timestamp, Timer)>,
    times: BTreeMap<Timer, Timestamp>,
}

impl Scope {
    pub(super) fn set_timer(&mut self, timer: Timer, time: Option<Timestamp>) {
        if let Some(old) = self.times.remove(&timer) {
            self.timers.remove(&(old, timer));
        }
        self.times.extend(time.map(|time| (timer, time)));
        self.timers.extend(time.map(|time| (time, timer)));
    }

    pub(super) fn next_timer(&self) -> Option<Timestamp> {
        self.timers.first().map(|&(time, _)| time)
    }

    /// Replaces the events on which a service is planned.
    pub(super) fn set_awaited(&mut self, service: ServiceId, events: Vec<Event>) {
        for event in self.awaited.remove(&service).unwrap_or_default() {
            if self.waiting.get_mut(&event).is_some_and(|all| all.remove(&service) && all.is_empty()) {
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

    /// Adds what one changed object affects. `tables` is the state after the change.
    pub(super) fn add_change(&mut self, tables: &Tables, change: &Change, now: Timestamp) {
        match (&change.before, &change.after) {
            (Some(Object::Node(before)), Some(Object::Node(after))) if !affects_tasks(before, after) => {
                let is_relevant = before.description.copies != after.description.copies
                    || before.description.answering_down_nodes != after.description.answering_down_nodes
                    || before.evacuation != after.evacuation;
                if is_relevant || before.raft != after.raft || before.takes_standby_copies != after.takes_standby_copies
                {
                    self.events.insert(Event::Volumes);
                }
            }
            (Some(Object::Cluster(_)), Some(Object::Cluster(_))) => drop(self.events.insert(Event::Volumes)),
            (Some(Object::Network(before)), Some(Object::Network(after))) if before.spec == after.spec => {
                if crate::services::allocator::AddressAllocator::new(tables).next_free(after).is_none() {
                    self.events.insert(Event::Addresses);
                }
            }
            (Some(Object::Task(before)), after) => {
                let has_ended = !matches!(after, Some(Object::Task(task)) if !task.status.state.is_terminal());
                if has_ended && !before.status.state.is_terminal() {
                    if competes(before) {
                        self.events.insert(Event::Resources);
                    }
                    if !before.networks.is_empty() {
                        self.events.insert(Event::Addresses);
                    }
                }
                self.add_task(before);
            }
            _ => change.versions().for_each(|object| self.add_object(tables, object, change.before.is_none(), now)),
        }
    }

    fn add_object(&mut self, tables: &Tables, object: &Object, is_new: bool, now: Timestamp) {
        match object {
            Object::Task(task) => self.add_task(task),
            Object::Service(service) => {
                let spec = &service.spec;
                self.services.insert(service.id);
                self.events.insert(Event::Service(spec.name.to_lowercase()));
                self.services.extend(
                    spec.task_template
                        .providers()
                        .filter_map(|name| tables.services.by_name(name))
                        .map(|service| service.id),
                );
                if !is_new && !service.endpoint.virtual_ips.is_empty() {
                    self.events.insert(Event::Addresses);
                }
                if !spec.routes.is_empty() {
                    self.events.insert(Event::Proxies);
                }
                // Copies record the names of their users.
                if service.removed || uses_volumes(tables, service) {
                    self.events.insert(Event::Volumes);
                }
            }
            Object::Node(node) => self.add_node(tables, node.id, now),
            Object::Network(_) | Object::NetworkAttachment(_) | Object::RouteSettings(_) => {
                self.events.extend([Event::Addresses, Event::Proxies]);
            }
            Object::VolumeOperation(operation) => {
                self.services.extend(
                    operation
                        .users
                        .iter()
                        .filter_map(|user| tables.services.by_name(&user.service))
                        .map(|service| service.id),
                );
                self.events.insert(Event::Volumes);
            }
            Object::Cluster(_)
            | Object::CsiVolume(_)
            | Object::ManagedVolume(_)
            | Object::BackupTarget(_)
            | Object::Adoption(_) => {
                self.events.insert(Event::Volumes);
            }
            Object::Application(application) => {
                // The end of a rollback lets the plans for backups change again.
                if tables.managed_volumes.has(Key::Owner(application.owner())) {
                    self.events.insert(Event::Volumes);
                }
                let watched = application.probations.iter().flat_map(|probation| &probation.services);
                self.services
                    .extend(watched.filter_map(|name| tables.services.by_name(name)).map(|service| service.id));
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
                Timer::Service(id) => drop(self.services.insert(id)),
                Timer::Node(id) => self.add_node(tables, id, now),
                Timer::Volumes | Timer::VolumeOutage => drop(self.events.insert(Event::Volumes)),
            }
        }
        self.services.extend(self.events.iter().filter_map(|event| self.waiting.get(event)).flatten());
        let users = self.waiting.get(&Event::Volumes);
        let has_user = users.is_some_and(|users| self.services.iter().any(|id| users.contains(id)));
        if has_user || managed_volumes::unfinished(tables).next().is_some() {
            self.events.insert(Event::Volumes);
            self.services.extend(users.into_iter().flatten());
        }
    }
}

/// Returns whether the orchestrator or the scheduler looks at anything that differs.
fn affects_tasks(before: &Node, after: &Node) -> bool {
    if before.restrictions != after.restrictions {
        return true;
    }
    let [before, after] = [before, after].map(|node| {
        let it = &node.description;
        (
            &node.spec,
            &node.status,
            &it.hostname,
            &it.platform,
            &it.resources,
            &it.engine,
            (&it.csi, &it.devices),
            &it.volumes,
            it.is_shutting_down,
            [node.is_rebooting(), node.is_moving_tasks(), node.is_drained()],
            node.role(),
        )
    });
    before != after
}

/// Returns whether a task takes something on its node that other tasks may wait for.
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

/// Returns whether tasks mount volumes, or follow another service, which may do so.
fn has_volumes(spec: &TaskSpec) -> bool {
    let mut mounts = spec.container.mounts.iter();
    mounts.any(|mount| mount.kind == MountKind::Cluster || mount.local_volume().is_some())
        || spec.providers().next().is_some()
}

fn uses_volumes(tables: &Tables, service: &Service) -> bool {
    let mut specs = std::iter::once(&service.spec).chain(&service.previous_spec);
    specs.any(|spec| has_volumes(&spec.task_template) || spec.protects_data())
        || tables.services.has(Key::Provider(service.spec.name.clone()))
}

/// Returns the events after which a service that has just been planned may need another plan.
pub(super) fn awaited_events(tables: &Tables, service: &Service, changes: &[TaskChange]) -> Vec<Event> {
    let tasks = || changes.iter().map(|change| &*change.task);
    let waiting = |state| tasks().filter(move |task| task.is_runnable() && task.status.state == state);
    let is_global = matches!(service.spec.mode, ServiceMode::Global | ServiceMode::GlobalJob);
    // A running task with an error is on a lost node, and stays until another node can take its place.
    let is_stranded = waiting(TaskState::Running).any(|task| !task.status.error.is_empty());
    let events = [
        (is_global || is_stranded || waiting(TaskState::Pending).next().is_some(), Event::Nodes),
        (waiting(TaskState::Pending).any(competes), Event::Resources),
        (waiting(TaskState::New).next().is_some() || waiting(TaskState::Pending).any(joins_networks), Event::Addresses),
        (uses_volumes(tables, service) || tasks().any(|task| has_volumes(&task.spec)), Event::Volumes),
    ];
    let origin = service
        .one_off
        .as_ref()
        .and_then(|job| tables.services.get(job.origin))
        .map(|service| service.spec.name.as_str());
    let dependencies = service
        .spec
        .depends_on
        .iter()
        .filter(|_| service.awaits_dependencies)
        .map(|dependency| dependency.service.as_str());
    let dependents = service.removed.then(|| super::dependencies::leaving_dependents(tables, service));
    let dependents = dependents.into_iter().flatten().map(|other| other.spec.name.as_str());
    let names: BTreeSet<&str> =
        dependencies.chain(dependents).chain(origin).chain(tasks().flat_map(|task| task.spec.providers())).collect();
    let events = events.into_iter().filter_map(|(is_awaited, event)| is_awaited.then_some(event));
    events.chain(names.into_iter().map(|name| Event::Service(name.to_lowercase()))).collect()
}
