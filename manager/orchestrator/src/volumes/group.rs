//! Finds the copies and replicas that must stay on one node, and the nodes that can take them.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use skep_model::container::Mount;
use skep_model::managed_volume::{CopyState, VolumeCopy, VolumeUser};
use skep_model::volume_operation::Part;
use skep_model::volume_policy::{StandbyPolicy, VolumePolicy};
use skep_model::{Availability, CopyId, ManagedVolume, Node, NodeId, NodeRole, NodeState, Service, Task, TaskState};
use skep_scheduler::{ClusterView, TaskRequirements, check_node};
use skep_tables::Tables;

use super::catalog::stored;
use super::choice::{is_replica, violated_constraint};
use super::mounts::{expand_for, names, names_in_spec};
use crate::volumes::bind_mounts;

/// Returns the policies that services have for a volume.
#[must_use]
pub fn policies<'a>(tables: &'a Tables, volume: &ManagedVolume) -> Vec<(&'a Service, &'a VolumePolicy)> {
    let names: BTreeSet<String> = volume.copies.iter().flat_map(VolumeCopy::services).collect();
    let services = names.iter().filter_map(|name| tables.services.by_name(name));
    let all = services.flat_map(|service| service.spec.volume_policies.iter().map(move |policy| (&**service, policy)));
    let applies = |(service, policy): &(&Service, &VolumePolicy)| {
        let mut names = tables.tasks_of_service(service.id).filter_map(|task| expand_for(&policy.volume, task));
        policy.volume == volume.name || policy.volume.contains("{{") && names.any(|name| name == volume.name)
    };
    all.filter(applies).collect()
}

pub fn standby_policy<'a>(tables: &'a Tables, volume: &ManagedVolume) -> Option<&'a StandbyPolicy> {
    policies(tables, volume).into_iter().find_map(|(_, policy)| policy.standby.as_ref())
}

/// Returns the current copy of a volume if it has exactly one.
pub fn only_copy(volume: &ManagedVolume) -> Option<&VolumeCopy> {
    let mut current = volume.copies_in(CopyState::Current);
    current.next().filter(|_| current.next().is_none())
}

/// Returns the tasks of replicas, including those that have ended.
pub fn tasks_of<'a>(tables: &'a Tables, users: &'a BTreeSet<VolumeUser>) -> impl Iterator<Item = &'a Task> {
    let names: BTreeSet<&str> = users.iter().map(|user| user.service.as_str()).collect();
    let services = names.into_iter().filter_map(|name| tables.services.by_name(name));
    let tasks = services.flat_map(|service| tables.tasks_of_service(service.id)).map(AsRef::as_ref);
    tasks.filter(|task| users.contains(&VolumeUser::of(task)))
}

/// Returns the users of a current copy, without those whose service has stopped mounting the volume. A service that
/// was removed may return, so it counts.
pub fn present_users<'a>(tables: &Tables, volume: &str, copy: &'a VolumeCopy) -> impl Iterator<Item = &'a VolumeUser> {
    let may_name_volume = move |source: &str| match source.split_once("{{") {
        Some((before_template, _)) => volume.starts_with(before_template),
        None => source == volume,
    };
    copy.users.iter().filter(move |user| {
        let Some(service) = tables.services.by_name(&user.service) else { return true };
        let mut sources = service.spec.task_template.container.mounts.iter().filter_map(Mount::local_volume);
        let mut unfinished = tables.tasks_of_service(service.id).filter(|task| !task.status.state.is_terminal());
        sources.any(may_name_volume) || unfinished.any(|task| names(task).contains(volume))
    })
}

/// Current copies on one node that belong together, because a task uses several of them or because
/// their services must share a node.
#[derive(Clone, Debug, Default)]
pub struct Group {
    /// The copy of each volume.
    pub copies: BTreeMap<String, CopyId>,
    pub users: BTreeSet<VolumeUser>,
}

impl Group {
    /// Returns the group of a current copy.
    pub fn of(tables: &Tables, volume: &str, copy: &VolumeCopy) -> Self {
        let users = present_users(tables, volume, copy).cloned().collect();
        let mut group = Self { copies: BTreeMap::from([(volume.to_owned(), copy.id)]), users };
        loop {
            let before = (group.copies.len(), group.users.len());
            for volume in tables.managed_volumes.iter() {
                let Some(other) = volume.current_on(copy.node) else { continue };
                // A global service runs on every node, so it ties nothing together.
                let users = || present_users(tables, &volume.name, other);
                if users().any(|user| is_replica(&user.slot) && group.users.contains(user)) {
                    group.copies.insert(volume.name.clone(), other.id);
                    group.users.extend(users().cloned());
                }
            }
            group.add_colocated(tables, copy.node);
            if before == (group.copies.len(), group.users.len()) {
                return group;
            }
        }
    }

    /// Adds the replicas on `node` whose services must run next to a service of the group.
    fn add_colocated(&mut self, tables: &Tables, node: NodeId) {
        let owners: BTreeSet<&str> =
            self.services(tables).flat_map(|service| service.spec.task_template.providers()).collect();
        let is_member = |name: &str| self.users.iter().any(|user| user.service == name && is_replica(&user.slot));
        let tasks = tables.tasks_of_node(node).filter(|task| task.is_runnable() && is_replica(&task.slot));
        let tied =
            tasks.filter(|task| owners.contains(task.service_name.as_str()) || task.spec.providers().any(is_member));
        let tied: Vec<_> = tied.map(|task| VolumeUser::of(task)).collect();
        self.users.extend(tied);
    }

    /// Returns the existing services of the group, except global ones.
    pub fn services<'a>(&self, tables: &'a Tables) -> impl Iterator<Item = &'a Arc<Service>> + use<'a> {
        let replicas = self.users.iter().filter(|user| is_replica(&user.slot));
        let names: BTreeSet<String> = replicas.map(|user| user.service.clone()).collect();
        names.into_iter().filter_map(|name| tables.services.by_name(&name))
    }

    /// Adds the first replicas of the services that mount a volume without a current copy.
    pub fn add_future_users(&mut self, tables: &Tables, volume: &str) {
        let services = tables.services.iter().filter(|service| !service.removed && service.one_off.is_none());
        let services = services.filter(|service| super::choice::replicas(&service.spec) != usize::MAX);
        let mounting = services.filter(|service| names_in_spec(&service.spec).contains(volume));
        let slot = skep_model::task::Slot::Replica(1);
        self.users.extend(mounting.map(|service| VolumeUser { service: service.spec.name.clone(), slot }));
    }

    pub fn parts(&self) -> Vec<Part> {
        self.copies.iter().map(|(volume, &id)| Part { volume: volume.clone(), old: Some(id), new: None }).collect()
    }

    /// Returns why a node cannot get new copies of these volumes.
    pub fn check_names<'a>(
        &self,
        tables: &Tables,
        volumes: impl Iterator<Item = &'a str>,
        node: &Node,
    ) -> Result<(), String> {
        for name in volumes {
            let record = stored(tables, name);
            let current = record.and_then(|volume| volume.current_on(node.id));
            if current.is_some_and(|copy| self.copies.get(name) != Some(&copy.id)) {
                return Err(format!("it has another current copy of volume {name}"));
            }
            let is_recorded = |id| record.is_some_and(|volume| volume.copy(id).is_some());
            if current.is_none()
                && node.description.volume(name).is_some_and(|volume| !volume.copy.is_some_and(is_recorded))
            {
                let command = format!("skep volume rm --on {} {name}", node.display_name());
                return Err(format!("it has another volume named {name}: remove that first, with '{command}'"));
            }
        }
        Ok(())
    }

    /// Returns why a node cannot take the group's copies and run its replicas.
    pub fn check_node(&self, tables: &Tables, node: &Arc<Node>) -> Result<(), String> {
        check_available(node)?;
        self.check_names(tables, self.copies.keys().map(String::as_str), node)?;
        let mut view = ClusterView::default();
        view.set_node(node.clone());
        tables.csi_volumes.iter().for_each(|volume| view.set_volume(volume.clone()));
        let others = tables.tasks_of_node(node.id).filter(|task| !self.users.contains(&VolumeUser::of(task)));
        for task in others.filter(|task| task.is_runnable() && task.status.state >= TaskState::Assigned) {
            view.add_task(node.id, &TaskRequirements::of_task(task));
        }
        let replicas = self.users.iter().filter(|user| is_replica(&user.slot));
        for (service, slot) in replicas.filter_map(|user| Some((tables.services.by_name(&user.service)?, user.slot))) {
            let name = &service.spec.name;
            if let Some((_, source)) = bind_mounts::home(tables, service, slot).filter(|(home, _)| *home != node.id) {
                return Err(format!("service {name} needs the bind mount {source} on another node"));
            }
            if let Some(constraint) = violated_constraint(&service.spec, node) {
                return Err(format!("service {name} has the constraint {constraint}"));
            }
            if service.spec.mode.is_job() {
                continue;
            }
            let requirements = TaskRequirements::of_new_task(service);
            let wanted = skep_scheduler::Group { requirements, tasks: Vec::new(), avoided: BTreeSet::new() };
            check_node(&view, node.id, &wanted).map_err(|reason| format!("service {name}: {reason}"))?;
            view.add_task(node.id, &wanted.requirements);
        }
        Ok(())
    }

    /// Returns the best node for the group, other than `except`. A node with a copy of its volumes
    /// comes first, because it has less to receive. Then the order is that of the scheduler: the fewest tasks of the
    /// same application and image, and the fewest tasks.
    pub fn best_node<'a>(&self, tables: &'a Tables, except: Option<NodeId>) -> Result<&'a Arc<Node>, String> {
        self.best_of(tables, tables.nodes.iter().filter(|node| Some(node.id) != except).collect())
    }

    /// Like [`best_node`](Self::best_node), but only among the managers and the nodes that an admin has chosen. Any
    /// other node could attract the data of all services by being idle.
    pub fn best_standby_node<'a>(&self, tables: &'a Tables, home: NodeId) -> Result<&'a Arc<Node>, String> {
        let others = tables.nodes.iter().filter(|node| node.id != home);
        let (chosen, rest): (Vec<_>, Vec<_>) =
            others.partition(|node| node.role() == NodeRole::Manager || node.takes_standby_copies);
        let hint = "choose a worker with 'skep node update --standby-copies=true NODE'";
        match (chosen.is_empty(), rest.is_empty()) {
            (_, true) => self.best_of(tables, chosen),
            (true, false) => Err(format!("the cluster has no other manager: {hint}")),
            (false, false) => self.best_of(tables, chosen).map_err(|reason| format!("{reason}: {hint}")),
        }
    }

    fn best_of<'a>(&self, tables: &Tables, mut nodes: Vec<&'a Arc<Node>>) -> Result<&'a Arc<Node>, String> {
        let copies = || self.copies.keys().filter_map(|name| stored(tables, name)).flat_map(|volume| &volume.copies);
        let has = |node: &Node, state| copies().any(|copy| copy.node == node.id && copy.state == state);
        let images = self.services(tables).filter_map(|service| TaskRequirements::of_new_task(service).app_image());
        let images = BTreeSet::from_iter(images);
        let has_same_image =
            |task: &Task| TaskRequirements::of_task(task).app_image().is_some_and(|image| images.contains(&image));
        nodes.sort_by_cached_key(|node| {
            let tasks = || tables.tasks_of_node(node.id).filter(|task| task.is_runnable());
            let load = (tasks().filter(|task| has_same_image(task)).count(), tasks().count());
            (!has(node, CopyState::Standby), !has(node, CopyState::Incomplete), load, node.display_name())
        });
        let mut refusals = Vec::new();
        for node in nodes {
            match self.check_node(tables, node) {
                Ok(()) => return Ok(node),
                Err(reason) => refusals.push(format!("{}: {reason}", node.display_name())),
            }
        }
        refusals.truncate(REFUSALS_SHOWN);
        Err(match refusals.is_empty() {
            true => "the cluster has no other node".to_owned(),
            false => format!("no other node is suitable ({})", refusals.join("; ")),
        })
    }
}

/// Number of nodes whose reasons an error lists.
const REFUSALS_SHOWN: usize = 3;

/// Returns why a node takes no new tasks or copies.
pub fn check_available(node: &Node) -> Result<(), String> {
    let reason = match (node.status.state, node.spec.availability) {
        (NodeState::Down | NodeState::Unknown, _) => "it is down",
        (_, Availability::Drain) => "it is drained",
        (_, Availability::Pause) => "it is paused",
        _ if node.drain().is_some() => "it is being drained",
        _ if node.is_rebooting() => "it is being rebooted",
        (NodeState::Ready, Availability::Active) => return Ok(()),
    };
    Err(reason.to_owned())
}

/// Returns whether a node was removed, or has been down for so long that its tasks are replaced.
pub fn is_lost(tables: &Tables, node: NodeId, now: skep_model::Timestamp) -> bool {
    let node = tables.nodes.get(node);
    node.is_none_or(|node| node.status.state == NodeState::Down && node.status.end_of_grace(now).is_none())
}
