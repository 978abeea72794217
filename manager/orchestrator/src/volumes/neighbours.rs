//! Finds the services that must run on one node because they share volumes, and the nodes that suit all of them.

use std::collections::BTreeSet;
use std::sync::Arc;

use skep_model::managed_volume::{CopyState, VolumeUser};
use skep_model::task::Slot;
use skep_model::{Availability, Node, NodeId, Owner, Service};
use skep_tables::{Key, Tables};

use super::catalog::Catalog;
use super::choice::replicas;
use super::group::Group;
use super::mounts::names_in_spec;
use crate::volumes::bind_mounts;

/// The services that must run on the node of a volume, because they share it or other volumes.
#[derive(Debug)]
pub struct Neighbours<'a> {
    tables: &'a Tables,
    services: Vec<&'a Arc<Service>>,
    /// For each of their volumes that exists, the nodes that have it.
    data_nodes: Vec<BTreeSet<NodeId>>,
}

impl<'a> Neighbours<'a> {
    /// Returns the services of `owner` that are tied to a volume. Global services run on every node, and do not count.
    pub fn of(catalog: &Catalog<'a>, owner: Owner, volume: &str) -> Self {
        let tables = catalog.tables;
        let mut others: Vec<_> = tables.services.find(Key::Owner(owner)).collect();
        others.retain(|service| !service.removed && service.one_off.is_none() && replicas(&service.spec) != usize::MAX);
        let mut volumes = BTreeSet::from([volume.to_owned()]);
        let mut services: Vec<&Arc<Service>> = Vec::new();
        let follows =
            |guest: &Service, host: &Service| guest.spec.task_template.providers().any(|name| name == host.spec.name);
        loop {
            let is_tied = |other: &&Arc<Service>| {
                !names_in_spec(&other.spec).is_disjoint(&volumes)
                    || services.iter().any(|service| follows(service, other) || follows(other, service))
            };
            let Some(index) = others.iter().position(is_tied) else { break };
            let service = others.remove(index);
            volumes.extend(names_in_spec(&service.spec));
            services.push(service);
        }

        let nodes_with = |name: &String| -> BTreeSet<NodeId> {
            let copies = catalog.get(name).into_iter().flat_map(|volume| volume.copies_in(CopyState::Current));
            let nodes = copies.map(|copy| copy.node).chain(catalog.unrecorded(name).into_iter().map(|node| node.id));
            nodes.filter(|node| tables.nodes.contains(*node)).collect()
        };
        let data_nodes = volumes.iter().map(nodes_with).filter(|nodes| !nodes.is_empty()).collect();
        Self { tables, services, data_nodes }
    }

    pub fn services(&self) -> &[&'a Arc<Service>] {
        &self.services
    }

    pub fn names(&self) -> Vec<&str> {
        self.services.iter().map(|service| service.spec.name.as_str()).collect()
    }

    /// Returns whether the constraints, the images and the other data of the services let them run on a node.
    pub fn can_run_on(&self, node: &Node) -> bool {
        let is_allowed = |service: &&Arc<Service>| {
            bind_mounts::allows(self.tables, &service.spec.task_template, node)
                && !crate::platforms::avoids(self.tables, &service.spec.task_template, node)
                && bind_mounts::home(self.tables, service, Slot::Replica(1)).is_none_or(|(home, _)| home == node.id)
        };
        self.services.iter().all(is_allowed) && self.data_nodes.iter().all(|nodes| nodes.contains(&node.id))
    }

    /// Returns whether the volume can start on the node that has its directory.
    pub fn can_stay_on(&self, node: NodeId) -> bool {
        let node = self.tables.nodes.get(node);
        node.is_some_and(|node| node.spec.availability == Availability::Active && self.can_run_on(node))
    }

    /// Returns the nodes on which the first task may create the volume. If all of the services can start on some of
    /// these nodes now, returns only those.
    pub fn candidates(&self) -> BTreeSet<NodeId> {
        let mut nodes: Vec<&Arc<Node>> = self.tables.nodes.iter().filter(|node| self.can_run_on(node)).collect();
        let mut prefer = |is_better: &dyn Fn(&Arc<Node>) -> bool| {
            if nodes.iter().any(|node| is_better(node)) {
                nodes.retain(|node| is_better(node));
            }
        };

        // A service that only provides its network may run already.
        let tasks = self.services.iter().flat_map(|service| self.tables.tasks_of_service(service.id));
        let providing = tasks
            .filter(|task| task.is_runnable() && self.tables.services.has(Key::Provider(task.service_name.clone())));
        let used: BTreeSet<NodeId> = providing.filter_map(|task| task.node_id).collect();
        prefer(&|node| used.contains(&node.id));

        let group = self.group();
        prefer(&|node| group.check_node(self.tables, node).is_ok());
        nodes.into_iter().map(|node| node.id).collect()
    }

    /// Returns all replicas of the services.
    fn group(&self) -> Group {
        let mut group = Group::default();
        for spec in self.services.iter().map(|service| &service.spec) {
            let slots = (1..).map(Slot::Replica).take(replicas(spec));
            group.users.extend(slots.map(|slot| VolumeUser { service: spec.name.clone(), slot }));
        }
        group
    }

    /// Returns the best node for the services: one that has room for them now, with the fewest tasks.
    pub fn best_node(&self) -> Option<NodeId> {
        let group = self.group();
        let best = self.tables.nodes.iter().filter(|node| self.can_run_on(node)).min_by_key(|node| {
            let tasks = self.tables.tasks_of_node(node.id).filter(|task| task.is_runnable()).count();
            (group.check_node(self.tables, node).is_err(), !node.accepts_tasks(), tasks)
        });
        best.map(|node| node.id)
    }
}
